"""The options of `@function` and of the other declarations."""

from __future__ import annotations

import inspect
import types
from decimal import Decimal
from typing import Any, assert_type

import pytest

from sixfold import (
    Breaker,
    Context,
    EffectivelyOnce,
    Event,
    ExactlyOnce,
    Retry,
    TableSpec,
    TimeOrder,
    Tombstone,
    event_type,
    function,
    service,
    step,
    workflow,
)
from sixfold.declaration.functions import FunctionDefinitionError
from sixfold_events import EventDefinitionError


class Sale(Event, topic="options.sales", key="id"):
    id: str
    shop: str


class Shop(Event, topic="options.shops", key="id", rows=True):
    id: str


class Price(Event, topic="options.prices", key="id", compact=True):
    id: str


def ignore(event: Sale, ctx: Context) -> None: ...


def test_function_has_at_most_25_parameters() -> None:
    assert len(inspect.signature(function).parameters) <= 25


def test_function_needs_no_parentheses() -> None:
    @function
    def count(sale: Sale, ctx: object) -> int:
        return 1

    assert count.on == (Sale,)
    assert assert_type(count(Sale(id="a", shop="b"), None), int) == 1


def test_an_unknown_option_gets_the_nearest_name() -> None:
    with pytest.raises(FunctionDefinitionError, match=r"no option `rate_limit=`; did you mean `rate=`\?"):
        function(rate_limit="1/s")  # type: ignore[call-overload]
    with pytest.raises(EventDefinitionError, match=r"Paid has no option `keys=`; did you mean `key=`\?"):
        types.new_class("Paid", (Event,), {"keys": "id"})
    cases: list[tuple[Any, str, str]] = [
        (function, "window", "did you mean `windows=`"),
        (function, "zzz", "expected one of on, emits"),
        (step, "timeout", "did you mean `timeout_s=`"),
        (workflow, "signal", "did you mean `signals=`"),
        (service, "read", "did you mean `reads=`"),
        (event_type, "topics", "did you mean `topic=`"),
    ]
    for decorator, name, advice in cases:
        with pytest.raises(TypeError, match=advice):
            decorator(**{name: 1})


def test_the_parts_of_a_declaration_have_their_own_options() -> None:
    declared = function(
        tables=["totals", TableSpec("rates", Decimal, shared=True, standby=True)],
        ordering=TimeOrder(delay_s=5),
        delivery=ExactlyOnce(dedupe_s=60),
        retry=Retry(breaker=Breaker(), on_failure="failed"),
    )(ignore)
    assert (declared.tables, declared.shared_tables, declared.standby) == (("totals", "rates"), ("rates",), True)
    assert declared.table_types == {"rates": Decimal}
    assert (declared.ordering, declared.delay_s) == ("time", 5)
    assert (declared.delivery, declared.dedupe_s) == ("exactly-once", 60)
    assert (declared.breaker, declared.dead_letter_topic) == (Breaker(), "failed")
    assert function(delivery=EffectivelyOnce())(ignore).delivery == "effectively-once"


@pytest.mark.parametrize("retry", [Retry(breaker=Breaker()), Retry(on_failure="failed")])
def test_a_step_rejects_the_retry_options_of_functions(retry: Retry) -> None:
    with pytest.raises(FunctionDefinitionError, match="no breaker= and no on_failure="):
        step(name="charge", retry=retry)(lambda: None)


@pytest.mark.parametrize(
    ("on", "annotation", "has_tombstones"),
    [
        ([Sale], Sale, False),
        ([Sale], Sale | Tombstone, True),
        ([Sale], "NotImported | Tombstone", True),
        ([Sale, Shop], Sale | Shop | Tombstone, False),
        ([Price, Shop], Price | Shop | Tombstone, True),
    ],
)
def test_tombstones_follow_from_the_annotation(on: list[type[Event]], annotation: object, has_tombstones: bool) -> None:
    def handle(event: Any, ctx: Context) -> None: ...

    handle.__annotations__["event"] = annotation
    assert function(on=on)(handle).tombstones is has_tombstones
