"""A compensation finishes, or its run waits for an operator. The generated test cancels it in many more ways."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import datetime
from collections.abc import AsyncIterator
from typing import Any

import pytest
from structlog.testing import capture_logs
from tests.framework.workflows.test_execution import DECLINED, DeclinedError, charge, drive, pack, release
from tests.support.workflow_driver import Order

from sixfold import PermanentError, Retry, Run, StepContext, StepError, step, workflow
from sixfold.testing import Harness
from sixfold.workflows import check, timeline
from sixfold.workflows.failures import OperatorRequiredError, StuckError, UnfinishedCompensationError

pytestmark = pytest.mark.integrity


async def undo(run: Run) -> None:
    async with run.compensation():
        await asyncio.gather(run.step(pack))
        await run.step(release)


async def undo_with_timeout(run: Run) -> None:
    async with asyncio.timeout(1):
        await undo(run)


async def undo_beside_failure(run: Run) -> None:
    async with asyncio.TaskGroup() as group:
        group.create_task(undo(run))
        group.create_task(run.step(charge))


async def undo_in_failing_group(run: Run) -> None:
    async with asyncio.TaskGroup() as group:
        group.create_task(run.step(charge))
        await undo(run)


async def undo_in_tasks_of_failing_group(run: Run) -> None:
    async with asyncio.TaskGroup() as group:
        group.create_task(run.step(charge))
        async with run.compensation():
            group.create_task(asyncio.Event().wait())  # is cancelled after the block
            await group.create_task(run.step(pack))
            await run.step(release)


async def undo_beside_again(run: Run) -> None:
    task = asyncio.create_task(undo(run))
    await asyncio.sleep(1)
    assert not task.done()
    run.again(Order())


async def undo_and_cancel_all(run: Run) -> None:
    task = asyncio.create_task(undo(run))
    await asyncio.sleep(1)
    for other in asyncio.all_tasks() - {asyncio.current_task()}:
        other.cancel()
    await asyncio.wait([task])


@pytest.mark.parametrize(
    ("body", "cause", "status"),
    [
        (undo, "user", "cancelled"),
        (undo_with_timeout, "timer", "failed"),
        (undo_beside_failure, "error", "failed"),
        (undo_in_failing_group, "error", "failed"),
        (undo_in_tasks_of_failing_group, "error", "failed"),
        (undo_beside_again, "timer", "again"),
        (undo_and_cancel_all, "timer", "completed"),
    ],
)
def test_each_cancellation_waits_for_the_end_of_the_block(body: Any, cause: str, status: str) -> None:
    @drive
    async def driver(order: Order, run: Run) -> None:
        await body(run)

    driver.start()
    causes = {"user": lambda: driver.apply("cancel"), "timer": driver.fire_timer}
    assert causes.get(cause, lambda: driver.fail("charge", DECLINED))() == []
    assert driver.complete("pack") == ["step release"]
    assert driver.complete("release") == [f"end {status}"]


@pytest.mark.parametrize("goes_on_with", ["step", "again"])
def test_a_task_group_that_fails_does_not_drop_the_cancellation(goes_on_with: str) -> None:
    @drive
    async def driver(order: Order, run: Run) -> None:
        with contextlib.suppress(DeclinedError):
            await undo_beside_failure(run)
        await (run.step(charge) if goes_on_with == "step" else run.again(order))

    driver.start()
    driver.fail("charge", DECLINED)
    driver.apply("cancel")
    driver.complete("pack")
    assert driver.complete("release") == ["end cancelled"]


def test_timeouts_context_variables_and_a_bare_raise_work_inside_the_block() -> None:
    variable = contextvars.ContextVar("variable", default="")

    @contextlib.asynccontextmanager
    async def compensate(run: Run) -> AsyncIterator[None]:
        async with run.compensation():
            yield

    @drive
    async def driver(order: Order, run: Run) -> None:
        token = variable.set("set")
        try:
            await run.step(charge)
        except DeclinedError:
            async with compensate(run):
                variable.reset(token)
                with pytest.raises(TimeoutError):
                    async with asyncio.timeout(1):
                        await asyncio.sleep(2)
                await run.step(release)
                raise

    driver.start()
    driver.fail("charge", DECLINED)
    assert driver.fire_timer() == ["cancel_timer", "step release"]
    assert driver.complete("release") == ["end failed"]


@pytest.mark.parametrize(
    ("error", "problem"),
    [(DECLINED, r"step pack has failed \(DeclinedError"), (PermanentError("no"), "step pack has failed")],
)
def test_a_deferred_cancellation_does_not_hide_a_failed_compensation(error: Exception, problem: str) -> None:
    @drive
    async def driver(order: Order, run: Run) -> None:
        await undo(run)

    driver.start()
    driver.apply("cancel")
    with pytest.raises(OperatorRequiredError, match=problem):
        driver.fail("pack", error)


def test_resume_is_not_offered_for_a_step_outside_the_block() -> None:
    @drive
    async def driver(order: Order, run: Run) -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(run.step(charge))
            sleep = group.create_task(asyncio.sleep(1))
            async with run.compensation():
                await sleep

    driver.start()
    with pytest.raises(UnfinishedCompensationError, match="create the tasks that it awaits inside it"):
        driver.fail("charge", DECLINED)


def test_a_block_that_its_task_does_not_leave_is_reported() -> None:
    @drive
    async def driver(order: Order, run: Run) -> None:
        await run.compensation().__aenter__()

    with pytest.raises(StuckError, match="was not left by the task that entered it"):
        driver.start()


async def test_a_compensation_without_attempts_waits_for_an_operator() -> None:
    keys: list[str] = []
    outages = ["bank"]

    @step(retry=Retry(attempts_max=2))
    async def refund(item: str, ctx: StepContext) -> None:
        keys.append(ctx.event_id)
        if outages:
            raise ConnectionError("down")

    @workflow(steps=[refund])
    async def saga(order: Order, run: Run) -> None:
        async with run.compensation():
            with contextlib.suppress(StepError):
                await asyncio.gather(run.step(refund, "goods"), run.step(refund, "postage"))
        raise PermanentError("declined")

    async with Harness(saga) as harness:
        handle = await harness.client.start(saga, Order())
        await harness.until_idle()
        await handle.cancel()
        await harness.stop()
        harness.start()
        await harness.until_idle()
        assert ((await handle.describe()).status, len(keys)) == ("stuck", 4)
        assert (await check.check_runs(harness.bus, harness.clock, [saga]))[0].has_passed
        outages.clear()
        assert await handle.resume()
        await harness.until_idle()
        assert ((await handle.describe()).status, len(keys), len(set(keys))) == ("cancelled", 6, 2)
        assert sum(bool(entry.started_ms) for entry in await handle.history()) == 6


@pytest.mark.parametrize("is_terminated", [False, True])
async def test_a_run_that_ends_during_a_step_says_so(*, is_terminated: bool) -> None:
    @step(retry=Retry(backoff_s=1000, backoff_max_s=1000))
    async def notify() -> None:
        raise ConnectionError

    @workflow(steps=[notify])
    async def leave(order: Order, run: Run) -> None:
        await asyncio.wait([asyncio.create_task(run.step(notify))], timeout=None if is_terminated else 0.001)

    with capture_logs() as logs:
        async with Harness(leave) as harness:
            handle = await harness.client.start(leave, Order())
            await handle.describe()
            await (handle.terminate() if is_terminated else harness.advance(1))
            await harness.until_idle()
            assert timeline.build_spans(await handle.read())[-1].error.endswith("in progress: notify")
    assert [log["steps"] for log in logs if log.get("action") == "run.unfinished_steps"] == [["notify"]]


@pytest.mark.parametrize("is_in_task", [False, True])
async def test_again_in_a_task_group_names_the_step_whose_result_is_dropped(*, is_in_task: bool) -> None:
    @step(retry=Retry(backoff_s=1000, backoff_max_s=1000))
    async def notify() -> None:
        raise ConnectionError

    @workflow(steps=[notify])
    async def repeat(order: Order, run: Run) -> None:
        if run.now() > started_at + datetime.timedelta(seconds=5):
            return

        async def start_again() -> None:
            await asyncio.sleep(10)
            run.again(order)

        async with asyncio.TaskGroup() as group:
            group.create_task(run.step(notify))
            await (group.create_task(start_again()) if is_in_task else start_again())

    with capture_logs() as logs:
        async with Harness(repeat) as harness:
            started_at = datetime.datetime.fromtimestamp(harness.clock.now(), datetime.UTC)
            handle = await harness.client.start(repeat, Order())
            await handle.describe()
            await harness.advance(11)
    assert [log["steps"] for log in logs if log.get("action") == "run.unfinished_steps"] == [["notify"]]
