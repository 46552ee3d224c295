"""How a run ends: an error that nobody has retrieved fails it, and an event that it returns is published."""

from __future__ import annotations

import asyncio
import contextlib
import gc
from collections.abc import Callable
from typing import Any

import msgspec
import pytest
from structlog.testing import capture_logs
from tests.support.workflow_driver import Approved, Driver, Order

from sixfold import Event, PermanentError, Run, RunFailedError, StepContext, StepError, workflow
from sixfold.testing import Faults, Harness
from sixfold.workflows.history import Entry

pytestmark = pytest.mark.integrity


class Report(Event, type="results.report", key="order_id"):
    order_id: str = "o-1"
    pages: int = 0


async def mail() -> None:
    raise PermanentError("no such address")


async def work() -> None: ...


async def forget_task(run: Run) -> None:
    asyncio.create_task(run.step(mail))  # noqa: RUF006


async def forget_gather(run: Run) -> None:
    asyncio.gather(run.step(mail), asyncio.sleep(0))


async def forget_shield(run: Run) -> None:
    asyncio.shield(run.step(mail))  # noqa: TID251


async def abandon_shield(run: Run) -> None:
    asyncio.shield(run.step(mail)).cancel()  # noqa: TID251


async def wait_without_result(run: Run) -> None:
    await asyncio.wait([asyncio.create_task(run.step(mail))])


async def cancel_too_late(run: Run) -> None:
    task = asyncio.create_task(run.step(mail))
    await run.receive(Approved)
    task.cancel()


async def gather_errors(run: Run) -> None:
    await asyncio.gather(run.step(mail), run.receive(Approved), return_exceptions=True)


async def await_later(run: Run) -> None:
    task = asyncio.create_task(run.step(mail))
    await run.receive(Approved)
    with contextlib.suppress(StepError):
        await task


async def catch_gather(run: Run) -> None:
    with contextlib.suppress(StepError):
        await asyncio.gather(asyncio.shield(run.step(mail)), asyncio.sleep(0))  # noqa: TID251


FORGETFUL = (forget_task, forget_gather, forget_shield, abandon_shield, wait_without_result, cancel_too_late)


@pytest.mark.parametrize("calls_again", [False, True])
@pytest.mark.parametrize("begin", [*FORGETFUL, gather_errors, await_later, catch_gather])
def test_a_run_fails_if_and_only_if_it_ends_with_an_unretrieved_error(begin: Any, *, calls_again: bool) -> None:
    @workflow(steps=[mail, work], signals=[Approved], emits=[Report])
    async def flow(order: Order, run: Run) -> Report:
        await begin(run)
        await run.step(work)
        if calls_again:
            run.again(order)
        return Report()

    driver = Driver(flow)
    with capture_logs() as logs:
        driver.start()
        driver.fail("mail", PermanentError("no such address"))
        gc.collect()
        driver.signal(Approved())
        commands = driver.complete("work")
    assert not logs
    if begin in FORGETFUL:
        assert commands == ["end failed"]
        assert "mail: PermanentError: no such address (the body has not retrieved" in str(driver.execution.outcome)
    else:
        assert commands == (["end again"] if calls_again else ["emit results.report", "end completed"])


@workflow(steps=[mail], signals=[Approved])
async def leave(order: Order, run: Run) -> None:
    await forget_task(run)
    await run.receive(Approved)


@workflow(steps=[mail], signals=[Approved])
async def leave_gather(order: Order, run: Run) -> None:
    await forget_gather(run)
    await run.receive(Approved)


@pytest.mark.parametrize("flow", [leave, leave_gather])
@pytest.mark.parametrize(
    ("then", "commands"),
    [
        (lambda driver: driver.complete("mail"), ["end completed"]),
        (lambda driver: driver.fail("mail", PermanentError()), ["end failed"]),
        (lambda driver: driver.apply("cancel") + driver.complete("mail"), ["cancel_step mail", "end cancelled"]),
    ],
)
def test_a_run_waits_for_a_step_that_its_body_has_left_to_a_task(
    flow: Any, then: Callable[[Driver], list[str]], commands: list[str]
) -> None:
    driver = Driver(flow)
    driver.start()
    assert driver.signal(Approved()) == []
    assert then(driver) == commands


def test_a_stored_run_that_has_cancelled_such_a_step_is_replayed() -> None:
    """Version 0.1.0 has written these fields."""
    driver = Driver(leave)
    driver.start()
    cancellation = msgspec.structs.replace(driver.find("mail"), kind="cancel_step")
    signal = Entry("signal", driver.now_ms, name="driver.approved", data=leave.encode_event(Approved()))
    driver.entries.append(
        msgspec.structs.replace(signal, commands=(cancellation,), received=(1,), unfinished_steps=("mail",))
    )
    driver.execution = driver.replay(leave)
    assert driver.complete("mail") == ["end completed"]


@pytest.mark.parametrize(
    ("finish", "pages"),
    [
        (lambda run: Report(pages=1), [1]),
        (lambda run: run.emit(Report(pages=1)) or Report(pages=1), [1]),
        (lambda run: run.emit(Report()) or Report(pages=1), [0, 1]),
        (lambda run: run.emit(Report(pages=2)) or [Report(pages=1), Report(pages=2), Report(pages=1)], [2, 1, 1]),
        (lambda run: (3, Report(pages=1)), [1]),
        (lambda run: Order(), []),
        (lambda run: None, []),
    ],
)
async def test_a_returned_event_is_the_result_and_is_published_once(
    finish: Callable[[Run], Any], pages: list[int]
) -> None:
    results = []

    async def scan(order: Order, run: Run) -> Any:
        results.append(finish(run))
        await asyncio.sleep(7200)  # it is replayed afterwards
        return results[-1]

    sample = finish(type("Silent", (), {"emit": lambda *_: None})())
    scan.__annotations__["return"] = {list: list[Report], tuple: tuple[int, Report]}.get(type(sample), type(sample))
    flow = workflow(emits=[Report])(scan)
    async with Harness(flow, faults=Faults(seed=1, crash_before_commit=0.3)) as harness:
        handle = await harness.client.start(flow, Order())
        await harness.until_idle()
        await harness.advance(7201)
        assert await handle.result() == sample
        assert [report.pages for report in await harness.emitted(Report)] == pages


async def test_an_event_is_published_from_a_step_through_the_body() -> None:
    async def scan() -> Report:
        return Report(pages=3)

    @workflow(steps=[scan], emits=[Report])
    async def flow(order: Order, run: Run) -> Report:
        return await run.step(scan)

    async with Harness(flow) as harness:
        await harness.publish(Order())
        await harness.until_idle()
        assert await harness.emitted(Report) == [Report(pages=3)]


async def test_a_step_that_emits_learns_how_to_publish() -> None:
    async def scan(ctx: StepContext) -> None:
        try:
            ctx.emit(Report())  # type: ignore[attr-defined]
        except AttributeError as error:
            raise PermanentError(str(error)) from error

    @workflow(steps=[scan], emits=[Report])
    async def flow(order: Order, run: Run) -> None:
        await run.step(scan)

    async with Harness(flow) as harness:
        with pytest.raises(RunFailedError, match=r"return the event.*run\.emit"):
            await (await harness.client.start(flow, Order())).result()
