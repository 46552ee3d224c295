"""A plain handler gets a whole run in its thread, and each of its records is still an attempt of its own."""

import asyncio
import collections
import contextlib
import dataclasses
import gc
import json
import operator
import random
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from unittest import mock

import pytest
from tests.support.buses import BusLocation
from tests.support.examples import seeds
from tests.support.naming import Names
from tests.support.timeouts import HANG_TIMEOUT_S
from tests.support.waiting import eventually

from sixfold import Context, Hopping, PermanentError, Retry, Session, SyncContext, Tumbling, function
from sixfold.bus.base import NewRecord
from sixfold.invocation import effects
from sixfold.invocation.sync_context import Portal
from sixfold.state.window_store import ThreadTables
from sixfold.testing import Harness, ManualClock
from sixfold.testing.harness import LIMITS
from sixfold.worker.calls.executor import HandlerExecutor

OPTIONS: dict[str, Any] = {"name": "count", "on": "numbers", "emits": "counts", "tables": "rows"}


async def publish_backlog(harness: Harness, values: list[dict[str, Any]], key: str = "") -> None:
    await harness.stop()
    records = [NewRecord("numbers", json.dumps(value).encode(), value.get("key", key).encode()) for value in values]
    await harness.publish_records(*records)
    harness.start()


async def test_a_backlog_needs_few_visits_of_the_thread_and_of_the_event_loop() -> None:
    @function(**OPTIONS)
    def count(value: dict[str, Any], ctx: SyncContext) -> dict[str, Any]:
        rows = ctx.table("rows")
        rows.put(ctx.key, rows.get(ctx.key, 0) + 1)
        return {"count": rows.get(ctx.key)}

    with (
        mock.patch.object(HandlerExecutor, "submit", autospec=True, side_effect=HandlerExecutor.submit) as submit,
        mock.patch.object(Portal, "call", autospec=True, side_effect=Portal.call) as call,
    ):
        # On a busy machine, a short time slice could end before the thread has started.
        limits = dataclasses.replace(LIMITS, time_slice_s=HANG_TIMEOUT_S)
        async with Harness(count, clock=ManualClock(), limits=limits) as harness:
            await publish_backlog(harness, [{}] * 1_000, "ada")
            await harness.until_idle()
            assert await harness.emitted("counts") == [{"count": number + 1} for number in range(1_000)]
    assert submit.call_count < 50
    assert call.call_count < 5


async def test_a_short_run_does_not_shorten_the_runs_after_it() -> None:
    @function(name="count", on="numbers")
    def count(value: dict[str, Any]) -> None: ...

    limits = dataclasses.replace(LIMITS, time_slice_s=HANG_TIMEOUT_S)
    async with Harness(count, clock=ManualClock(), limits=limits) as harness:

        async def count_visits(record_count: int) -> int:
            with mock.patch.object(
                HandlerExecutor, "submit", autospec=True, side_effect=HandlerExecutor.submit
            ) as submit:
                await harness.publish_records(*[NewRecord("numbers", b"{}", b"ada")] * record_count)
                await harness.until_idle()
            return submit.call_count

        await count_visits(500)
        first_count = await count_visits(50)
        assert await count_visits(1) == 1
        assert await count_visits(50) == first_count < 5


async def test_the_rows_of_finished_runs_are_freed_without_the_garbage_collector(
    bus_location: BusLocation, names: Names
) -> None:
    """A busy worker collects only after thousands of runs."""

    @function(name=names("count"), on=names("numbers"), tables="rows")
    def count(value: dict[str, Any], ctx: SyncContext) -> None:
        ctx.table("rows").put(ctx.key, value)

    gc.collect()
    gc.disable()
    try:
        async with Harness(count, bus=bus_location.url) as harness:
            await harness.publish_records(*[NewRecord(names("numbers"), b"{}", b"ada")] * 1_000)
            await harness.until_idle()
            assert sum(type(value) is ThreadTables for value in gc.get_objects()) <= 1
    finally:
        gc.enable()


@pytest.fixture
def may_end() -> Iterator[threading.Event]:
    may_end = threading.Event()
    yield may_end
    may_end.set()


async def test_earlier_results_are_committed_while_a_call_blocks_and_only_that_call_times_out(
    may_end: threading.Event,
) -> None:
    calls: list[tuple[int, int]] = []
    clock = ManualClock()

    @function(**OPTIONS, timeout_s=5, retry=Retry(attempts_max=1))
    def count(value: dict[str, Any], ctx: SyncContext) -> dict[str, Any]:
        calls.append((value["number"], ctx.attempt))
        rows = ctx.table("rows")
        rows.put(ctx.key, rows.get(ctx.key, 0) + 1)
        if value["number"] == 25:
            may_end.wait(HANG_TIMEOUT_S)
        return {"count": rows.get(ctx.key)}

    async with Harness(count, clock=clock) as harness:
        await publish_backlog(harness, [{"number": number} for number in range(40)], "ada")

        async def is_committed() -> bool:
            return 25 in (await harness.bus.committed("count")).values()

        await eventually(is_committed, "the records before the blocked one are committed")
        assert len(await harness.records("counts")) == 25
        await eventually(lambda: len(calls) == 26, "the call blocks")
        clock.advance(6)
        await eventually(lambda: not harness.worker(count).list_calls(), "the call has timed out")
        may_end.set()
        await harness.until_idle()
        (letter,) = await harness.dead_letters(count)
        assert (letter.offset, letter.error_type) == (25, "sixfold.worker.failures.retry.AttemptTimeoutError")
        assert await harness.table(count, "rows") == {"ada": 39}
    assert calls == [(number, 1) for number in range(40)]


async def test_a_handler_that_exits_within_a_run_fails_only_its_record() -> None:
    @function(**OPTIONS, retry=Retry(attempts_max=1))
    def count(value: dict) -> dict:
        return sys.exit(0) if value["n"] == 5 else value

    async with Harness(count) as harness:
        await publish_backlog(harness, [{"n": number} for number in range(10)], key="a")
        await harness.until_idle()
        (letter,) = await harness.dead_letters(count)
        assert ("sys.exit(0)" in letter.error_message, len(await harness.emitted("counts"))) == (True, 9)


async def test_the_time_limit_is_for_each_call() -> None:
    clock = ManualClock()

    @function(**OPTIONS, timeout_s=0.004)
    def count(value: dict[str, Any], ctx: SyncContext) -> dict[str, Any]:
        loop.call_soon_threadsafe(clock.advance, 0.003)
        ctx.table("rows").scan(ctx.key)  # it waits for the event loop
        return {"attempt": ctx.attempt}

    loop = asyncio.get_running_loop()
    async with Harness(count, clock=clock) as harness:
        await publish_backlog(harness, [{}] * 50, "ada")
        await harness.until_idle()
        assert await harness.emitted("counts") == [{"attempt": 1}] * 50


def act(command: dict[str, Any], ctx: Context | SyncContext, stored: int, scanned: int) -> None:
    rows: Any = ctx.table("rows")
    row = f"{ctx.key}/{command['row']}"
    if command["action"] == "delete":
        rows.delete(row)
    else:
        rows.put(row, stored + 1, ttl_s=86_400 if command["action"] == "expire" else None)
    ctx.emit({"number": command["number"], "stored": stored, "scanned": scanned})
    if command["action"] == "reject":
        raise PermanentError("rejected")
    if command["action"] == "fail" and ctx.attempt == 1:
        raise ValueError("once")
    if command["action"] == "large":
        ctx.emit("x" * 2_000_000)


@pytest.mark.parametrize("seed", seeds(12))
async def test_a_plain_handler_has_the_results_of_an_async_one(seed: int) -> None:
    rng = random.Random(seed)
    actions = ["add"] * rng.choice([3, 60]) + ["delete", "scan", "expire", "reject", "fail", "filtered", "filtered"]
    commands = [
        {"number": number, "key": rng.choice("abc"), "row": rng.randrange(3), "action": rng.choice(actions)}
        for number in range(300)
    ]
    rng.choice(commands)["action"] = "large"
    options = {**OPTIONS, "ordering": "partition", "filter": {"value": {"action": [{"anything-but": ["filtered"]}]}}}
    options["concurrency"] = rng.choice([1, 3])
    calls: list[collections.Counter[int]] = [collections.Counter(), collections.Counter()]

    @function(**options)
    def plain(command: dict[str, Any], ctx: SyncContext) -> None:
        calls[0][command["number"]] += 1
        rows = ctx.table("rows")
        scanned = rows.scan(ctx.key) if command["action"] == "scan" else []
        act(command, ctx, rows.get(f"{ctx.key}/{command['row']}", 0), sum(value for _, value in scanned))

    @function(**options)
    async def reference(command: dict[str, Any], ctx: Context) -> None:
        calls[1][command["number"]] += 1
        rows = ctx.table("rows")
        scanned = await rows.scan(ctx.key) if command["action"] == "scan" else []
        act(command, ctx, await rows.get(f"{ctx.key}/{command['row']}", 0), sum(value for _, value in scanned))

    results = []
    for declared in (plain, reference):
        async with Harness(declared, clock=ManualClock()) as harness:
            await publish_backlog(harness, commands)
            await harness.until_idle()
            counters = harness.worker(declared).counters
            results.append(
                (
                    sorted(await harness.emitted("counts"), key=lambda output: output["number"]),
                    await harness.table(declared, "rows"),
                    sorted((letter.partition, letter.offset) for letter in await harness.dead_letters(declared)),
                    (counters.handled, counters.skipped, counters.attempts, counters.emitted),
                )
            )
    assert results[0] == results[1]
    assert calls[0] == calls[1]


def to_sum(window: Any) -> dict[str, Any]:
    return {"key": window.key, "start_ms": window.start_ms, "sum": window.value}


@pytest.mark.parametrize("seed", seeds(9))
async def test_windows_close_between_the_same_records_for_a_plain_handler_and_for_an_async_one(seed: int) -> None:
    rng = random.Random(seed)
    common = {"name": "sums", "grace_s": 0.5, "initial": 0, "add": operator.add, "result": to_sum}
    common["idle_s"] = rng.choice([None, 1])
    sums = rng.choice(
        [
            Tumbling(size_s=2, **common),
            Hopping(size_s=2, step_s=1, **common),
            Session(gap_s=0.1, merge=operator.add, **common),
        ]
    )
    time_ms = int(ManualClock().now() * 1000) - 60_000
    records = []
    for number in range(600):
        time_ms += rng.randrange(1, 40)
        command = {"number": number, "at_ms": time_ms - rng.choice([0] * 30 + [400, 3_000])}
        command["action"] = rng.choice(["add"] * 60 + ["get", "reject", "filtered"])
        key = rng.choice([b"ada", b"ada", b"bob"])
        records.append(NewRecord("numbers", json.dumps(command).encode(), key, timestamp_ms=time_ms))
    options = {**OPTIONS, "windows": sums, "filter": {"value": {"action": [{"anything-but": ["filtered"]}]}}}

    def report(command: dict[str, Any], total: int, open_windows: list[Any]) -> dict[str, Any]:
        if command["action"] == "reject":
            raise PermanentError("rejected")
        return {"number": command["number"], "total": total, "open": [list(window) for window in open_windows]}

    @function(**options)
    def plain(command: dict[str, Any], ctx: SyncContext) -> dict[str, Any]:
        total = ctx.window(sums).add(ctx.key, command["at_ms"], 1)
        return report(command, total, ctx.window(sums).get(ctx.key) if command["action"] == "get" else [])

    @function(**options)
    async def reference(command: dict[str, Any], ctx: Context) -> dict[str, Any]:
        total = await ctx.window(sums).add(ctx.key, command["at_ms"], 1)
        return report(command, total, await ctx.window(sums).get(ctx.key) if command["action"] == "get" else [])

    results = []
    limits = dataclasses.replace(LIMITS, time_slice_s=HANG_TIMEOUT_S)
    with mock.patch.object(HandlerExecutor, "submit", autospec=True, side_effect=HandlerExecutor.submit) as submit:
        for declared in (plain, reference):
            async with Harness(declared, clock=ManualClock(), limits=limits) as harness:
                await harness.stop()
                await harness.publish_records(*records)
                harness.start()
                await harness.until_idle()
                outputs = [(record.key, record.value) for record in await harness.records("counts")]
                letters = sorted((letter.partition, letter.offset) for letter in await harness.dead_letters(declared))
                results.append((sorted(outputs, key=operator.itemgetter(0)), letters))
    assert results[0] == results[1]
    assert any(b"sum" in value for _, value in outputs)
    assert submit.call_count < len(records) / 3


SUMS = Tumbling(name="sums", size_s=1, grace_s=0, initial=0, add=operator.add)


async def test_two_threads_of_a_handler_that_open_its_state_together_lose_no_write() -> None:
    both_open = threading.Barrier(2)

    def meet_in(create: Any) -> Any:
        def meet_and_create(*arguments: Any) -> Any:
            with contextlib.suppress(threading.BrokenBarrierError):  # a lock may keep the other one out
                both_open.wait(0.2)
            return create(*arguments)

        return meet_and_create

    @function(on="numbers", tables="rows", windows=SUMS)
    def count(value: dict[str, Any], ctx: SyncContext) -> None:
        def write(name: str) -> None:
            ctx.table("rows").put(f"{ctx.key}/{name}", 1)
            ctx.window(SUMS).add(ctx.key, value["at_ms"], 1)

        with ThreadPoolExecutor(2) as pool:
            list(pool.map(write, "xy"))
        sums.extend(window.value for window in ctx.window(SUMS).get(ctx.key))

    sums: list[int] = []
    with (
        mock.patch.object(effects, "Table", meet_in(effects.Table)),
        mock.patch.object(effects, "WindowChanges", meet_in(effects.WindowChanges)),
    ):
        async with Harness(count) as harness:
            await publish_backlog(harness, [{"at_ms": 1_767_225_600_000}], "ada")
            await harness.until_idle()
            assert (await harness.table(count, "rows"), sums) == ({"ada/x": 1, "ada/y": 1}, [2])
