"""Attempts of steps: retries, time limits, threads, concurrency, stops and crashes."""

from __future__ import annotations

import asyncio
import dataclasses
import threading
from typing import Any

import pytest
from structlog.testing import capture_logs
from tests.support.waiting import eventually

from sixfold import Event, Retry, Run, StepContext, StepError, SyncStepContext, TemporaryError, step, workflow
from sixfold.testing import Harness, ManualClock
from sixfold.testing.harness import LIMITS
from sixfold.worker.calls.executor import OverdueThreads
from sixfold.worker.committer import Committer
from sixfold.workflows import inbox, scheduler, store

ONCE = Retry(attempts_max=1)
QUICK_STOP = dataclasses.replace(LIMITS, drain_s=0.05)


class Requested(Event, key="id"):
    id: str


def declare(first: Any, second: Any = None, **options: Any) -> Any:
    """Returns a workflow that calls `first` and then `second`. Its result is that of `first`, or the error's type."""

    @workflow(steps=list(filter(None, (first, second))), **options)
    async def call(event: Requested, run: Run) -> str:
        try:
            return str(await run.step(first))
        except StepError as error:
            return error.error_type
        finally:
            if second is not None:
                await run.step(second)

    return call


async def read_result(harness: Harness, flow: Any, run_id: str = "1") -> Any:
    await harness.until_idle()
    return await harness.client.get_run(flow, run_id).result()


async def read_entries(harness: Harness, flow: Any) -> list[Any]:
    stored = await store.RunReader(harness.bus, harness.clock, flow.name).read_run("1")
    return [] if stored is None else stored.entries


async def test_attempts_and_their_waits_survive_a_restart_and_are_in_the_history() -> None:
    keys = set()

    @step(retry=Retry(attempts_max=3, backoff_s=10, jitter=0), resources=dict)
    def flaky(ctx: SyncStepContext) -> None:
        keys.add(ctx.event_id)
        settings: dict[str, str] = ctx.resource(dict)
        raise TemporaryError(settings["reason"], delay_s=100 if ctx.attempt == 2 else None)

    flow = declare(flaky)
    async with Harness(flow, resources={dict: {"reason": "busy"}}) as harness:
        await harness.publish(Requested(id="1"))

        async def has_failed() -> bool:
            return len(await read_entries(harness, flow)) == 2

        await eventually(has_failed, "the first attempt has failed")
        await harness.stop()
        harness.start()
        assert await read_result(harness, flow) == "TemporaryError"
        start, *attempts = await read_entries(harness, flow)
    assert [(entry.kind, entry.attempt, entry.failure.message) for entry in attempts] == [
        ("retry", 1, "busy"),
        ("retry", 2, "busy"),
        ("error", 3, "busy"),
    ]
    assert [round((entry.started_ms - start.time_ms) / 1000) for entry in attempts] == [0, 10, 110]
    assert [entry.ended_ms for entry in attempts] == [entry.time_ms for entry in attempts]
    assert len(keys) == 1


@pytest.mark.parametrize("result", ["x" * 600_000, 5], ids=["large", "wrong type"])
async def test_a_result_that_cannot_be_stored_makes_the_run_stuck_until_a_fix(result: Any) -> None:
    results = ["fixed", result]
    keys = set()

    async def produce(ctx: StepContext) -> str:
        keys.add(ctx.event_id)
        return results.pop()  # type: ignore[no-any-return]

    flow = declare(produce)
    async with Harness(flow) as harness:
        await harness.publish(Requested(id="1"))
        await harness.until_idle()
        handle = harness.client.get_run(flow, "1")
        assert (await handle.describe()).status == "stuck"
        await handle.resume()
        assert await read_result(harness, flow) == "fixed"
    assert len(keys) == 1


async def test_an_attempt_starts_only_after_the_commit_that_records_it(monkeypatch: pytest.MonkeyPatch) -> None:
    order = []
    send = Committer._send

    async def send_and_note(committer: Committer, batches: Any) -> None:
        await send(committer, batches)
        keys = [key for batch in batches for rows in batch.state.values() for key in rows]
        if any(key.startswith(store.RUNNING.encode()) for key in keys):
            order.append("recorded")

    async def work() -> None:
        order.append("step")

    monkeypatch.setattr(Committer, "_send", send_and_note)
    async with Harness(declare(work)) as harness:
        await harness.publish(Requested(id="1"))
        await harness.until_idle()
    assert order[:2] == ["recorded", "step"]


async def test_blocked_steps_fill_their_slots_and_stop_no_commit() -> None:
    running = set()
    gate = asyncio.Event()

    async def block(ctx: StepContext) -> int:
        running.add(ctx.run_id)
        count = len(running)
        await gate.wait()
        running.remove(ctx.run_id)
        return count

    flow = declare(block, concurrency=3)
    async with Harness(flow) as harness:
        handles = [await harness.client.start(flow, Requested(id=str(number))) for number in range(12)]
        assert {(await handle.describe()).status for handle in handles} == {"running"}
        await eventually(lambda: len(running) == 3, "three steps run")
        gate.set()
        assert max([await handle.result() for handle in handles], key=int) == "3"


async def test_the_next_step_waits_for_a_thread_that_has_timed_out() -> None:
    calls = []
    gate = threading.Event()

    @step(retry=ONCE, timeout_s=5)
    def block() -> None:
        calls.append("started")
        gate.wait(60)
        calls.append("ended")

    async def undo() -> None:
        calls.append("undone")

    flow = declare(block, undo)
    clock = ManualClock()
    with capture_logs() as logs:
        async with Harness(flow, clock=clock) as harness:
            await harness.publish(Requested(id="1"))
            await eventually(lambda: calls, "the step runs")
            clock.advance(6)
            await eventually(lambda: any(log.get("action") == "step.unstoppable" for log in logs), "it is logged")
            await (await harness.client.start(flow, Requested(id="1"))).describe()  # some commits later
            assert len(await read_entries(harness, flow)) == 1
            assert (await harness.process.resources.get(OverdueThreads)).list_reasons()
            gate.set()
            assert await read_result(harness, flow) == "AttemptTimeoutError"
    assert calls == ["started", "ended", "undone"]


@pytest.mark.parametrize("ends_in_time", [True, False])
async def test_a_stop_waits_for_a_step_or_repeats_it_without_an_attempt(*, ends_in_time: bool) -> None:
    attempts = []

    @step(retry=ONCE)
    async def work(ctx: StepContext) -> str:
        attempts.append(ctx.attempt)
        if len(attempts) == 1:
            await (ctx.process.stopping if ends_in_time else asyncio.Event()).wait()
        return "done"

    flow = declare(work)
    async with Harness(flow, limits=LIMITS if ends_in_time else QUICK_STOP) as harness:
        await harness.publish(Requested(id="1"))
        await eventually(lambda: attempts, "the step runs")
        await harness.stop()
        (await harness.process.resources.get(scheduler.ProcessSteps)).id += 1
        harness.start()
        assert await read_result(harness, flow) == "done"
        kinds = [entry.kind for entry in await read_entries(harness, flow)]
    assert kinds == (["start", "result"] if ends_in_time else ["start", "retry", "result"])
    assert attempts == ([1] if ends_in_time else [1, 1])


async def crash(harness: Harness, monkeypatch: pytest.MonkeyPatch) -> None:
    """Ends the workers so that running attempts leave no result, and starts them as another process."""
    with monkeypatch.context() as patch:
        patch.setattr(scheduler.Scheduler, "send", lambda *arguments: None)
        await harness.stop()
    (await harness.process.resources.get(scheduler.ProcessSteps)).id += 1
    harness.start()


async def test_the_late_result_of_a_former_owner_does_not_end_a_running_step(monkeypatch: pytest.MonkeyPatch) -> None:
    calls = []
    gate = asyncio.Event()

    async def work() -> str:
        calls.append("work")
        await gate.wait()
        return "new"

    flow = declare(work)
    async with Harness(flow, limits=QUICK_STOP) as harness:
        await harness.publish(Requested(id="1"))
        await eventually(lambda: calls, "the step runs")
        await crash(harness, monkeypatch)
        await eventually(lambda: len(calls) == 2, "it runs again")
        stored = await store.RunReader(harness.bus, harness.clock, flow.name).read_run("1")
        assert stored is not None
        fields: Any = {"history_id": stored.seed, "number": 1, "starts": 1, "ending": "completed", "data": b"\xa3old"}
        await harness.publish(inbox.get_message_class(flow.name)(run_id="1", kind="attempt", **fields))
        gate.set()
        assert await read_result(harness, flow) == "new"


async def test_long_steps_resume_one_by_one_after_two_crashes_and_lose_no_attempt(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    calls = []
    gate = asyncio.Event()

    @step(retry=ONCE, timeout_s=3600)
    async def work() -> str:
        calls.append(clock.monotonic())
        await gate.wait()
        return "done"

    flow = declare(work)
    clock = ManualClock()
    async with Harness(flow, clock=clock, limits=QUICK_STOP) as harness:
        await harness.publish(*(Requested(id=run_id) for run_id in "123"))
        for count in (3, 6):
            await eventually(lambda: len(calls) == count, "all steps run")  # noqa: B023 (used at once)
            await crash(harness, monkeypatch)
        for count in (7, 8, 9):
            await eventually(lambda: len(calls) >= count, "the next step runs")  # noqa: B023
            clock.advance(scheduler.PROBATION_MS / 1000)
        assert calls[6:] == [0, 5, 10]
        gate.set()
        assert [await read_result(harness, flow, run_id) for run_id in "123"] == ["done"] * 3
