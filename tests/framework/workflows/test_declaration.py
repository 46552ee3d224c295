"""`@workflow` and `@step` reject what cannot work, and say what to do."""

from __future__ import annotations

import collections
import dataclasses
import datetime
from collections.abc import AsyncIterator
from typing import Annotated, Any

import pydantic
import pytest
from tests.support.workflow_driver import Approved, Driver, Order

from sixfold import Event, Field, Retry, Run, function, step, workflow
from sixfold.declaration.functions import FunctionDefinitionError


class Paid(Event, type="declaration.paid"):
    reference: int
    card: Annotated[str, Field(encrypted=True, key="alias/cards")] = ""


class Customer(Event, topic="customers", key="id", rows=True):
    id: str


class Shipped(Event, type="declaration.shipped"):
    parcel: int


class Connection: ...


@dataclasses.dataclass
class Session:
    connection: Connection


class Receipt(pydantic.BaseModel):
    day: datetime.date


async def body(order: Order, run: Run) -> None: ...
def plain_body(order: Order, run: Run) -> None: ...
async def charge(order: Order) -> None: ...
async def takes_two(order: Order, cents: int) -> None: ...
async def takes_session(sessions: list[Session]) -> None: ...
async def takes_card(paid: Paid | None) -> None: ...
async def takes_unknown(value: Unknown) -> None: ...  # type: ignore[name-defined]  # noqa: F821
async def generates() -> AsyncIterator[int]:
    yield 1


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"on": [Order, Approved]}, "expected one event type that starts a run, found 2"),
        ({"on": Approved}, "the body's event has another annotation"),
        ({"signals": [int]}, "signals= contains <class 'int'>, expected an event class"),
        ({"signals": [Order]}, "Order is in on= and in signals="),
        ({"by": "id"}, "by= has 'id' for Order, expected .* one of: order_id, cents"),
        ({"signals": [Shipped]}, "Shipped has no key=, and by= names no field"),
        ({"signals": [Customer]}, "found Customer with rows=True"),
        ({"by": {Shipped: "parcel"}}, "expected a type of on= or signals="),
        ({"signals": [Paid], "by": {Paid: "reference"}}, "encrypted field Paid.card as plaintext"),
        ({"steps": [charge, step(name="charge")(charge)]}, "two steps are named 'charge'"),
        ({"steps": [takes_two]}, "pass several values as one"),
        ({"steps": [takes_session]}, "its argument cannot be stored: Connection is a plain class"),
        ({"steps": [takes_card]}, "encrypted field Paid.card"),
        ({"steps": [takes_unknown]}, "cannot be evaluated .*Unknown"),
        ({"steps": [generates]}, "step generates: it has `yield`"),
        ({"steps": [lambda: None]}, r"use @step\(name="),
        ({"steps": [workflow()(body)]}, "a workflow belongs in children="),
        ({"steps": [function()(charge)]}, "found charge with @function, which reads a topic; remove the decorator"),
        ({"children": [charge]}, "expected a function with @workflow"),
        ({"children": [workflow()(body)]}, "the name 'body' a second time"),
        ({"raises": [KeyboardInterrupt]}, "expected a subclass of Exception"),
        ({"version": 0}, "version is 0"),
        ({"concurrency": "8"}, "concurrency is '8'"),
        ({"retention": 7}, "expected a positive timedelta"),
        ({"name": "a/b"}, "its topics are named after it"),
    ],
)
def test_a_workflow_with_invalid_options_is_rejected(options: dict[str, Any], message: str) -> None:
    with pytest.raises(FunctionDefinitionError, match=message):
        workflow(**options)(body)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"retry": 3}, "expected a Retry"),
        ({"retry": Retry(attempts_max=0)}, "attempts_max is 0"),
        ({"retry": Retry(mode="topic")}, "no mode="),
        ({"timeout_s": 0}, "timeout_s is 0"),
        ({"resources": [Connection()]}, "pass the function and not its result"),
    ],
)
def test_a_step_with_invalid_options_is_rejected(options: dict[str, Any], message: str) -> None:
    with pytest.raises(FunctionDefinitionError, match=message):
        step(**options)(charge)


def test_a_plain_body_and_a_decorator_without_parentheses_are_rejected() -> None:
    decorators: list[Any] = [workflow, step, workflow()]
    for decorator in decorators:
        with pytest.raises(FunctionDefinitionError, match=r"only keyword arguments|expected `async def`"):
            decorator(plain_body)


@pytest.mark.parametrize(
    ("handler", "arguments"),
    [
        (lambda: None, []),
        (lambda value: None, [1]),
        (lambda ctx: None, ["context"]),
        (lambda value, context: None, [1, "context"]),
        (lambda value, factor=2: None, [1]),
    ],
)
def test_the_argument_and_the_context_of_a_step_are_optional(handler: Any, arguments: list[Any]) -> None:
    declared = step(name="any")(handler)
    assert declared.build_arguments(b"\x01") + ["context"] * declared.takes_context == arguments


def test_values_have_their_annotated_types_and_ids_come_from_by() -> None:
    def issue_receipt() -> Receipt:
        raise NotImplementedError

    @workflow(steps=[issue_receipt], signals=[Shipped], by={Shipped: "parcel"})
    async def flow(order: Order, run: Run) -> datetime.date:
        return (await run.step(issue_receipt)).day

    receipt = Receipt(day=datetime.date(2024, 2, 29))
    driver = Driver(flow)
    driver.start()
    driver.complete("issue-receipt", receipt)
    assert driver.result == receipt.day
    assert [flow.get_run_id(Order()), flow.get_run_id(Shipped(parcel=7))] == ["o-1", "7"]


def test_a_collection_that_a_history_lacks_is_rejected_before_the_step_runs() -> None:
    async def count() -> collections.Counter[str]:
        raise NotImplementedError

    with pytest.raises(FunctionDefinitionError, match="a history has no Counter"):
        step()(count)
