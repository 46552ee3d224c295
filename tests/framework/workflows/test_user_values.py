"""No text, value or renamed type of the user's code is lost silently, or stops other runs."""

from __future__ import annotations

import asyncio
import dataclasses
from typing import Any

import msgspec
import pydantic
import pytest
from structlog.testing import capture_logs
from tests.support.timeouts import HANG_TIMEOUT_S
from tests.support.workflow_driver import Approved, Driver, Order

from sixfold import Event, PermanentError, Run, StepError, workflow
from sixfold.testing import Harness
from sixfold.workflows import check, failures, history, transition
from sixfold.workflows.failures import StuckError

FILE_NAME = "caf\udce9.csv"


async def charge() -> Any: ...


async def describe(harness: Harness, flow: Any, run_id: str = "o-1") -> Any:
    await harness.until_idle()
    return await harness.client.get_run(flow, run_id).describe()


@pytest.mark.parametrize(
    ("place", "status"), [("bug", "stuck"), ("path", "stuck"), ("state", "completed"), ("attribute", "failed")]
)
async def test_a_lone_surrogate_does_not_block_the_partition(place: str, status: str) -> None:
    async def read() -> None:
        error = ValueError(FILE_NAME)
        setattr(error, FILE_NAME, 1)
        raise error

    @workflow(steps=[read], raises=[ValueError])
    async def load(order: Order, run: Run) -> None:
        if place == "bug":
            raise OSError(FILE_NAME)
        if place == "path":
            exec(compile("1 / 0", f"/{FILE_NAME}", "exec"))
        if place == "attribute":
            await run.step(read)
        run.set_state(FILE_NAME, 1)

    async with asyncio.timeout(HANG_TIMEOUT_S), Harness(load) as harness:
        await harness.publish(Order())
        description = await describe(harness, load)
    assert description.status == status
    assert r"caf\\udce9.csv" in repr(description)


async def test_a_message_that_cannot_even_wait_leaves_only_its_run_stuck(monkeypatch: pytest.MonkeyPatch) -> None:
    @workflow(signals=[Approved])
    async def wait(order: Order, run: Run) -> None:
        await run.receive(Approved)

    monkeypatch.setattr(transition.Transition, "_accept_signal", lambda self: 1 / 0)
    async with asyncio.timeout(HANG_TIMEOUT_S), Harness(wait, allow_dead_letters=True) as harness:
        await harness.publish(Order())
        await harness.until_idle()
        await harness.publish(Approved())
        description = await describe(harness, wait)
        assert description.status == "stuck"
        assert "dead letter" in repr(description)
        await harness.client.get_run(wait, "o-1").terminate()
        assert (await describe(harness, wait)).status == "cancelled"


async def test_a_step_without_an_argument_gets_its_default_or_is_stuck() -> None:
    async def count(limit: int | None = 3) -> int | None:
        return limit

    async def pack(box: Any) -> None: ...

    @workflow(steps=[count, pack])
    async def call(order: Order, run: Run) -> None:
        run.set_state("limits", [await run.step(count), await run.step(count, None)])
        await asyncio.sleep(1)
        await run.step(pack)

    async with Harness(call) as harness:
        handle = await harness.client.start(call, Order())
        await harness.until_idle()
        assert await handle.query("limits") == [3, None]
        await harness.advance(2)
        assert "pack takes an argument, but got none" in repr(await describe(harness, call))


def test_an_unretrieved_error_is_named_in_a_deadlock() -> None:
    @workflow(steps=[charge], signals=[Approved])
    async def forget(order: Order, run: Run) -> None:
        tasks = [asyncio.create_task(run.step(charge), name=name) for name in ("forgotten", "awaited")]
        await asyncio.gather(tasks[1], return_exceptions=True)
        await run.receive(Approved)
        await asyncio.Event().wait()

    driver = Driver(forget)
    driver.start()
    driver.fail("charge", PermanentError("first"))
    driver.fail("charge", PermanentError("second"))
    with pytest.raises(StuckError, match=r"deadlock.*error of forgotten.*first"):
        driver.signal(Approved())


@dataclasses.dataclass
class Car:
    plate: str


class RentalError(OSError):
    car: Car
    spare: Any


async def test_an_error_keeps_its_attributes_or_the_log_names_them() -> None:
    async def rent() -> None:
        error = RentalError(2, "no contract", "contract.pdf")
        error.car = error.spare = Car("a")
        raise error

    @workflow(steps=[rent], raises=[RentalError])
    async def call(order: Order, run: Run) -> None:
        await run.step(rent)

    with capture_logs() as logs:
        async with Harness(call) as harness:
            with pytest.raises(RentalError) as raised:
                await (await harness.client.start(call, Order())).result()
    assert (str(raised.value), raised.value.car) == ("[Errno 2] no contract: 'contract.pdf'", Car("a"))
    assert [log["attributes"] for log in logs if log.get("action") == "error.attributes_dropped"] == [["spare"]]


def test_a_failure_says_that_it_was_in_a_group() -> None:
    @workflow(steps=[charge])
    async def saga(order: Order, run: Run) -> None:
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(run.step(charge))
        except StepError:
            return

    driver = Driver(saga)
    driver.start()
    driver.fail("charge", PermanentError())
    assert "inside an ExceptionGroup" in repr(driver.execution.outcome)


class StructQuote(msgspec.Struct, tag=True, rename="camel"):
    item_name: str = ""
    cents: int = 0


@dataclasses.dataclass
class DataclassQuote:
    itemName: str = ""  # noqa: N815
    cents: int = 0


class ModelQuote(pydantic.BaseModel):
    itemName: str = pydantic.Field("", alias="item")  # noqa: N815
    cents: int = 0


@pytest.mark.parametrize("cls", [StructQuote, DataclassQuote, ModelQuote])
@pytest.mark.parametrize("fields", [["itemName"], ["itemName", "cents", "price"], ["itemName", "price"]], ids=str)
def test_a_field_can_be_added_or_removed_but_not_renamed(cls: Any, fields: list[str]) -> None:
    async def quote() -> Any: ...

    quote.__annotations__["return"] = dict[str, list[cls | None]]

    @workflow(steps=[quote])
    async def call(order: Order, run: Run) -> None:
        await run.step(quote)

    names = [name.replace("itemName", "item_name") if cls is StructQuote else name for name in fields]
    stored = dataclasses.make_dataclass(cls.__name__, [(name, Any) for name in names])(
        *("a" if name == "itemName" else 5 for name in fields)
    )
    driver = Driver(call)
    driver.start()
    if fields == ["itemName", "price"]:
        with pytest.raises(StuckError, match=r"has the field price, which \w+Quote lacks, and lacks its field cents"):
            driver.complete("quote", {"a": [None, stored]})
    else:
        assert driver.complete("quote", {"a": [None, stored]}) == ["end completed"]


class Accepted(Event, key="order_id"):
    order_id: str


class Noted(Event, type="driver.approved", key="order_id"):
    order_id: str
    remark: str = ""


def declare_waiting(signal: Any) -> Any:
    @workflow(signals=[signal])
    async def wait(order: Order, run: Run) -> None:
        await asyncio.sleep(60)
        await run.receive(signal)

    return wait


async def test_a_renamed_signal_is_found_by_the_check_and_makes_the_run_stuck() -> None:
    flow = declare_waiting(Approved)
    async with Harness(flow) as harness:
        await harness.publish(Order(), Approved(), Approved(order_id="early"))
        await harness.until_idle()
        for signal, problem in (
            (Approved, ""),
            (Accepted, 'type="driver.approved"'),
            (Noted, "lacks its field remark"),
        ):
            (result,) = await check.check_runs(harness.bus, harness.clock, [declare_waiting(signal)])
            assert [run.run_id for run in result.problems if problem in run.reason] == ["early", "o-1"] * bool(problem)
    driver = Driver(declare_waiting(Accepted))
    driver.start()
    with pytest.raises(StuckError, match="signals= has accepted"):
        driver.signal(Approved())


async def test_signals_for_the_backlog_cause_no_replay(monkeypatch: pytest.MonkeyPatch) -> None:
    calls = []

    @workflow(signals=[Approved])
    async def wait(order: Order, run: Run) -> None:
        calls.append(order)
        await asyncio.sleep(60)

    monkeypatch.setattr(history, "SIGNALS_MAX", 1)
    async with Harness(wait) as harness:
        await harness.publish(Order())
        await harness.until_idle()
        await harness.publish(*[Approved()] * 5)
        await harness.until_idle()
    assert len(calls) == 1


def test_a_renamed_error_class_makes_the_run_stuck() -> None:
    @workflow(steps=[charge], raises=[ValueError])
    async def call(order: Order, run: Run) -> None:
        await run.step(charge)

    driver = Driver(call)
    driver.start()
    with pytest.raises(StuckError, match="charge has raised KeyError, which raises= no longer has"):
        driver.apply("error", number=1, failure=failures.to_failure(KeyError(), [KeyError]))


def test_the_method_of_another_instance_and_a_missing_id_are_named() -> None:
    class Bank:
        async def pay(self) -> None: ...

    @workflow(steps=[Bank().pay])
    async def call(order: Order, run: Run) -> None:
        await run.step(Bank().pay)

    with pytest.raises(StuckError, match="steps= has another object with this name"):
        Driver(call).start()
    with pytest.raises(PermanentError, match="found None"):
        call.get_run_id(Order(order_id=None))  # type: ignore[arg-type]
