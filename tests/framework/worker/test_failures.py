"""Failed records: time limits, undecodable values, dead-letter topics and CPU-bound handlers."""

from __future__ import annotations

import asyncio
import dataclasses
import datetime
import itertools
import os
import sys
import threading
from pathlib import Path
from typing import Any

import msgspec
import pytest
from structlog.testing import capture_logs
from tests.framework.sample_events import (
    ONE,
    Order,
    batched,
    create_record,
    filter_logs,
    orders,
    recording_function,
    wait_until_committed,
)
from tests.support import cpu_app, leftovers
from tests.support.cpu_app import Done, Job, many, work
from tests.support.timeouts import HANG_TIMEOUT_S
from tests.support.waiting import deliver, eventually, wait_until_equal

from sixfold import Context, Event, Retry, TemporaryError, function
from sixfold.bus import BusRejectedError, Cleanup, NewRecord, TopicPartition, TopicSpec
from sixfold.bus.base import Header, Record
from sixfold.declaration.functions import AnyFunction
from sixfold.errors import DeclarationError
from sixfold.invocation import request_reply
from sixfold.machine.clock import SystemClock
from sixfold.testing import LIMITS, Harness, ManualClock, simulation
from sixfold.worker.failures.dead_letters import DeadLetters
from sixfold.worker.partition import Partition


def valid_record(number: int, partition: int | None = None) -> NewRecord:
    return create_record(Order(number=number), partition=partition)


def test_a_handler_beyond_its_time_limit_is_cancelled() -> None:
    """If it returns nevertheless, its record is done."""
    cancelled: list[int] = []

    @function(on=Order, timeout_s=0.05, retry=Retry(attempts_max=2, backoff_s=0.01))
    async def slow(order: Order, ctx: Context) -> None:
        try:
            if order.number in (1, 3):
                await asyncio.Event().wait()
        except asyncio.CancelledError:
            cancelled.append(order.number)
            await asyncio.sleep(0)
            if order.number == 1:
                raise
        if order.number == 2 and ctx.attempt == 1:
            raise asyncio.CancelledError  # it was not cancelled, so it failed like with any other error

    async def scenario() -> None:
        async with Harness(slow, clock=simulation.VirtualClock(), topics=ONE) as harness:
            await deliver(harness, *orders(5))
            (letter,) = await harness.dead_letters(slow)
            assert "timeout_s=0.05" in letter.error_message
            assert (letter.offset, letter.attempts) == (1, 2)
            assert harness.worker(slow).counters.attempts == 7

    simulation.run(scenario(), seed=0)
    assert cancelled == [1, 1, 3]


async def test_failures_are_logged_at_first_before_long_waits_and_at_the_end() -> None:
    @function(on=Order, retry=Retry(jitter=0))
    async def away(order: Order, ctx: Context) -> None:
        raise TemporaryError("away")

    with capture_logs() as logs:
        async with Harness(away, allow_dead_letters=True) as harness:
            await deliver(harness, *orders(30))
    warnings = [log for log in filter_logs(logs, "retry") if log["log_level"] == "warning"]
    assert [log["reason"] for log in warnings if log["attempt"] == 1] == ["TemporaryError: away"] * 30
    assert (
        warnings[0]["where"]
        == filter_logs(logs, "dead_letter.stored")[0]["where"]
        == f"{__file__}:{away.handler.__code__.co_firstlineno + 2}"
    )
    later = [log for log in warnings if log["attempt"] > 1]
    assert [(log["attempt"], log["wait_s"]) for log in later][:3] == [(7, 12.8), (8, 25.6), (9, 30.0)]
    at_s = [datetime.datetime.fromisoformat(log["next_at"]).timestamp() - log["wait_s"] for log in later]
    assert all(after - before > 9 for before, after in itertools.pairwise(at_s)), "for all records together"


async def test_a_sync_handler_never_runs_twice_at_once() -> None:
    """A thread cannot be stopped, so the next attempt waits for it."""
    release = threading.Event()
    steps = list[tuple[str, int]]()

    @function(on=Order, timeout_s=0.05, retry=Retry(backoff_s=0.001))
    def thread(order: Order, ctx: Context) -> None:
        steps.append(("begun", ctx.attempt))
        if ctx.attempt == 1:
            release.wait(HANG_TIMEOUT_S)
        steps.append(("ended", ctx.attempt))

    async with Harness(thread, clock=SystemClock()) as harness:
        await harness.publish(Order(number=0))
        await eventually(lambda: harness.worker(thread).counters.attempts == 1, "the first attempt takes too long")
        release.set()
        await harness.until_idle()
        attempts = harness.worker(thread).counters.attempts  # a thread that starts late exceeds the limit too
    assert attempts >= 2
    assert steps == [(step, attempt) for attempt in range(1, attempts + 1) for step in ("begun", "ended")]


@pytest.mark.parametrize(
    ("value", "event_type", "expected_message"),
    [
        (b"rubbish", "order", "0x00 and a 4-byte schema id"),
        (b"\0\0\0\0\x07x", "order", "schema id 7"),
        (b"", "order", "nothing"),
        (b"rubbish", None, "0x00 and a 4-byte schema id"),
        (b"rubbish", "invoice", "unknown type 'invoice'"),
    ],
)
@pytest.mark.parametrize("in_batches", [False, True])
async def test_an_undecodable_record_is_dead_lettered_unchanged(
    value: bytes, event_type: str | None, expected_message: str, in_batches: bool
) -> None:
    headers: list[Header] = [("ce_id", b"x"), ("colour", b"blue"), ("empty", None)]
    headers += [("ce_type", event_type.encode())] if event_type else []
    handled: list[int] = []
    strict = recording_function(handled, name="strict")
    async with Harness(batched(strict) if in_batches else strict, topics=ONE) as harness:
        tombstone = NewRecord("shop.orders", None, b"4")
        await deliver(
            harness, valid_record(1), NewRecord("shop.orders", value, b"2", headers), tombstone, valid_record(3)
        )
        (letter,) = await harness.dead_letters(strict)
        assert (letter.value, letter.key, letter.function) == (value, b"2", "strict")
        assert (letter.topic, letter.partition, letter.offset) == ("shop.orders", 0, 1)
        assert {("colour", b"blue"), ("empty", None)} <= {(name, content) for name, content in letter.headers}
        assert expected_message in letter.error_message
    assert handled == [1, 3]


async def test_the_largest_record_can_be_dead_lettered() -> None:
    @function(on=Order, retry=Retry(attempts_max=1))
    async def never(order: Order, ctx: Context) -> None:
        raise ValueError("y" * 100_000)

    async with Harness(never) as harness:
        await deliver(harness, Order(number=1, text="x" * 999_000))
        (letter,) = await harness.dead_letters(never)
        assert len(letter.value or b"") > 999_000
        assert len(letter.error_message) == 2000


async def test_failed_attempts_count_after_a_restart_with_a_lower_attempts_max(tmp_path: Path) -> None:
    async def ship(order: Order, ctx: Context) -> None:
        raise ValueError("no truck")

    many, few = (function(on=Order, retry=Retry(attempts_max=count, backoff_s=600))(ship) for count in (5, 1))
    async with Harness(many, data_dir=tmp_path) as harness:
        await harness.publish(Order(number=1))
        await eventually(lambda: harness.worker(many).counters.failures, "the first attempt has failed")
    async with Harness(few, data_dir=tmp_path) as harness:
        await harness.until_idle()
        [letter] = await harness.dead_letters(few)
    assert (letter.attempts, letter.error_message) == (1, "attempt 1 failed earlier, and attempts_max=1")


FAILURES = "way.failures"
LARGE = TopicSpec(name="shop.orders", partitions=2, record_bytes_max=3_000_000)
LIMITS_QUICK = dataclasses.replace(LIMITS, topics_s=0.05, bus_backoff_s=0.01)


def broken_record(size: int = 2_500_000, key: bytes | None = b"k") -> NewRecord:
    return NewRecord("shop.orders", b"x" * size, key=key, headers=[("ce_type", b"order")], partition=0)


def create_consumer(handled: list[int]) -> AnyFunction:
    return recording_function(handled, name="take", retry=Retry(on_failure=FAILURES))


def reject_changes(harness: Harness, monkeypatch: pytest.MonkeyPatch) -> None:
    """The function may not change settings of topics, as with an ACL."""

    async def rejected(spec: TopicSpec) -> None:
        raise BusRejectedError("no AlterConfigs")

    monkeypatch.setattr(harness.bus, "alter_topic", rejected)


@pytest.mark.parametrize("deleted", [False, True])
async def test_the_dead_letter_topic_accepts_records_of_the_source_size(*, deleted: bool) -> None:
    """Also if it was deleted and is created again."""
    handled: list[int] = []
    take = create_consumer(handled)
    async with Harness(take, topics=[LARGE, TopicSpec(name=FAILURES, partitions=3)]) as harness:
        if deleted:
            await harness.bus.delete_topic(FAILURES)
        await deliver(harness, valid_record(1, 0), broken_record(), valid_record(2, 0))
        (letter,) = await harness.dead_letters(take)
        assert (len(letter.value or b""), letter.offset) == (2_500_000, 1)
        assert harness.worker(take).counters.restarts == 0
    assert handled == [1, 2]


async def test_a_dead_letter_that_is_too_large_refers_to_its_record(monkeypatch: pytest.MonkeyPatch) -> None:
    handled: list[int] = []
    take = create_consumer(handled)
    topics = [LARGE, TopicSpec(name=FAILURES)]
    async with Harness(
        take, topics=topics, limits=LIMITS_QUICK, clock=SystemClock(), allow_dead_letters=True
    ) as harness:
        reject_changes(harness, monkeypatch)
        await deliver(harness, valid_record(1, 0), broken_record(), valid_record(2, 0))
        (letter,) = await harness.dead_letters(take)
        assert (letter.value, letter.key, letter.error_type.rpartition(".")[2]) == (None, b"k", "DecodeError")
        assert (letter.topic, letter.partition, letter.offset) == ("shop.orders", 0, 1)
        assert "way.failures allows 1,000,000" in letter.missing
        async with DeadLetters(harness.bus, take) as letters:
            assert (await letters.redrive(None)).sent == [0]
        (returned,) = await harness.records("take.retry")
        assert returned.value == broken_record().value
    assert handled == [1, 2]


async def test_a_redrive_reports_records_that_no_longer_exist(monkeypatch: pytest.MonkeyPatch) -> None:
    """A new topic of the same name has other records at these offsets."""
    take = create_consumer([])
    clock = ManualClock()
    async with Harness(take, topics=[LARGE, TopicSpec(name=FAILURES)], clock=clock, allow_dead_letters=True) as harness:
        reject_changes(harness, monkeypatch)
        await deliver(harness, broken_record())
        await harness.stop()
        await harness.bus.delete_topic("shop.orders")
        await harness.bus.create_topics([LARGE])
        clock.advance(1)
        await harness.publish_records(valid_record(1, 0))
        async with DeadLetters(harness.bus, take) as letters:
            result = await letters.redrive(None)
            assert (result.sent, result.missing) == ([], [0])
            assert len([listed async for listed in letters.iter_letters()]) == 1


async def test_a_dead_letter_that_cannot_be_stored_delays_only_its_partition() -> None:
    handled: list[int] = []
    take = create_consumer(handled)
    compacted = TopicSpec(name=FAILURES, partitions=1, cleanup=Cleanup.COMPACT)  # takes no record without a key
    with capture_logs() as logs:
        async with Harness(take, topics=[LARGE, compacted], limits=LIMITS_QUICK, clock=SystemClock()) as harness:
            await harness.publish_records(
                broken_record(10, key=None), *(valid_record(number, 1) for number in range(100))
            )
            await eventually(lambda: filter_logs(logs, "dead_letter.waiting"), "the log says that a partition waits")
            await harness.publish_records(*(valid_record(number, 1) for number in range(100, 200)))

            async def committed() -> list[int]:
                offsets = await harness.bus.committed("take")
                return [offsets.get(TopicPartition("shop.orders", number), 0) for number in range(2)]

            await wait_until_equal(committed, [0, 200])
            assert harness.worker(take).counters.restarts == 0
            (waiting,) = filter_logs(logs, "dead_letter.waiting")
            assert waiting["partitions"] == "shop.orders:0"
            assert "has no key" in waiting["reason"]
            assert not filter_logs(logs, "dead_letter.stored")
            await harness.bus.alter_topic(msgspec.structs.replace(compacted, cleanup=Cleanup.DELETE))
            await eventually(lambda: filter_logs(logs, "dead_letter.stored"), "the letter is stored")
            await harness.until_idle()
            assert len(await harness.dead_letters(take)) == 1
            assert await committed() == [1, 200]
    assert handled == list(range(200))


async def test_a_delayed_commit_does_not_store_its_note_with_a_later_offset() -> None:
    @function(on=Order, ordering="none", concurrency=2, retry=Retry(on_failure=FAILURES))
    async def take(order: Order, ctx: Context) -> None:
        await eventually(
            lambda: filter_logs(logs, "dead_letter.waiting"), "the dead letter of the next record is rejected"
        )

    compacted = TopicSpec(name=FAILURES, partitions=1, cleanup=Cleanup.COMPACT)
    first = TopicPartition("shop.orders", 0)
    with capture_logs() as logs:
        async with Harness(
            take, topics=[*ONE, compacted], limits=LIMITS_QUICK, clock=SystemClock(), allow_dead_letters=True
        ) as harness:
            await harness.publish_records(valid_record(0), broken_record(10, key=None))
            await eventually(lambda: harness.worker(take).counters.records == 2, "both are finished")
            await harness.bus.alter_topic(msgspec.structs.replace(compacted, cleanup=Cleanup.DELETE))
            await wait_until_committed(harness, "take", 2)
            await harness.stop()
            async with harness.bus.assign([first], group="take") as consumer:
                parts = (await consumer.metadata(first)).split(";")
                assert [part.partition(":")[0] for part in parts] == ["ids-from", "app-id"]  # those of each commit


async def test_a_class_without_a_key_for_a_compacted_topic_stops_the_function() -> None:
    class Note(Event, topic="notes"):
        number: int

    @function(on=Order, emits=Note)
    async def note(order: Order, ctx: Context) -> None:
        ctx.emit(Note(number=order.number))

    async with Harness(note, topics=[TopicSpec(name="notes", cleanup=Cleanup.COMPACT)]) as harness:
        with pytest.raises(DeclarationError, match="give the class key="):
            await deliver(harness, Order(number=1))
        assert not await harness.dead_letters(note)


def test_an_odd_request_or_error_does_not_prevent_a_dead_letter() -> None:
    def request(partition: bytes) -> Record:
        return Record("t", 0, 0, 0, None, b"", [(request_reply.HEADER, partition)])

    assert (
        request_reply.build_failure_reply(request(b"0"), "f", ValueError("half of \ud83d"), ManualClock()) is not None
    )
    assert request_reply.get_reply_partition(request(b"0" * 10)) is None


@pytest.mark.parametrize("may_change", [True, False])
async def test_a_small_retry_topic_loses_no_record(may_change: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its limit is raised, or the record becomes a dead letter."""
    tries: list[int] = []

    @function(on=Order, retry=Retry(attempts_max=3, backoff_s=60, mode="topic"))
    async def again(order: Order, ctx: Context) -> None:
        tries.append(ctx.attempt)
        if ctx.attempt == 1:
            raise TemporaryError("not yet")

    small = TopicSpec(name="again.retry", partitions=2, record_bytes_max=1_000)
    async with Harness(again, topics=[LARGE, small]) as harness:
        if not may_change:
            reject_changes(harness, monkeypatch)
        await deliver(harness, create_record(Order(number=1), partition=0, headers=[("pad", b"x" * 5_000)]))
        letters = await harness.dead_letters(again)
        assert harness.worker(again).counters.restarts == 0
    assert tries == ([1, 2] if may_change else [1])
    assert [(letter.offset, letter.attempts) for letter in letters] == ([] if may_change else [(0, 1)])


async def test_a_record_that_blocks_its_partition_is_logged() -> None:
    handled: list[int] = []
    retry = Retry(attempts_max=1_000, backoff_s=0.01, backoff_max_s=0.01)

    @function(on=Order, ordering="key", concurrency=2, retry=retry)
    async def stuck(order: Order, ctx: Context) -> None:
        if order.number == 0 and len(handled) < 1_000:
            raise TemporaryError("the warehouse is away")
        handled.append(order.number)

    limits = dataclasses.replace(LIMITS, span_records_max=300, fetch_records_max=50, parked_keys_max=0)
    with capture_logs() as logs:
        async with Harness(stuck, topics=[LARGE], limits=limits, clock=SystemClock()) as harness:
            await harness.publish_records(*(valid_record(number, 0) for number in range(600)))
            (log,) = await eventually(lambda: filter_logs(logs, "fetch.blocked"), "the log names the record")
            assert log["record"] == "shop.orders:0:0"
            assert log["attempt"] is None or log["attempt"] > 1
            handled.extend([-1] * 1_000)
            await eventually(lambda: len(handled) == 1_600, "it goes on once the record is done")
            assert len(filter_logs(logs, "fetch.blocked")) == 1


JOBS = [TopicSpec(name="cpu.jobs", partitions=1)]


@pytest.mark.slow
async def test_concurrency_is_the_number_of_cpu_bound_processes() -> None:
    async with Harness(work, topics=JOBS, clock=SystemClock()) as harness:
        await deliver(harness, *(Job(number=number) for number in range(40)), Job(number=99, kind="later"))
        results = await harness.emitted(Done)
        assert sorted(event.number for event in results) == [*range(40), 99, 99]
        pids = {event.pid for event in results} - {0}
        assert len(pids) == 2
        assert os.getpid() not in pids
    await eventually(lambda: not any(Path(f"/proc/{pid}").exists() for pid in pids), "the processes have ended", 10)


@pytest.mark.slow
async def test_a_cpu_bound_handler_that_fails_crashes_or_blocks_costs_only_an_attempt() -> None:
    async with Harness(work, topics=JOBS, clock=SystemClock()) as harness:
        kinds = ("bad", "odd", "stuck", "crash", *[""] * 8)
        await deliver(harness, *(Job(number=number, kind=kind) for number, kind in enumerate(kinds)))
        bad, odd, stuck = sorted(await harness.dead_letters(work), key=lambda letter: letter.offset)
        assert (bad.attempts, bad.error_message) == (1, "bad job")
        assert (odd.attempts, odd.error_message) == (2, "OddError: oddly")
        assert "cpu_app.py" in odd.error_stack
        assert "timeout_s=3" in stuck.error_message
        assert sorted(event.number for event in await harness.emitted(Done)) == list(range(3, 12))


async def test_cpu_bound_functions_support_batches() -> None:
    async with Harness(many, topics=JOBS) as harness:
        await deliver(harness, Job(number=0), Job(number=1, kind="bad"), Job(number=2, kind="once"), Job(number=3))
        (letter,) = await harness.dead_letters(many)
        assert letter.offset == 1
        assert sorted(event.number for event in await harness.emitted(Done)) == [0, 2, 3]


@pytest.mark.slow
async def test_an_undeclared_use_stops_a_cpu_bound_function() -> None:
    @function(on=Job, cpu_bound=True)
    def hidden(job: Job, ctx: Context) -> None: ...

    for cpu_function, message in ((cpu_app.undeclared, "declares nothing"), (hidden, "define it at the top level")):
        async with Harness(cpu_function, topics=JOBS) as harness:
            await harness.publish(Job(number=0))
            with pytest.raises(DeclarationError, match=message):
                await harness.until_idle()


async def test_a_cpu_bound_process_ends_with_its_parent() -> None:
    script = """
import asyncio
from sixfold.worker.calls import executor
from tests.support.cpu_app import work
async def main():
    print((await executor.HandlerProcess(work)._ensure_started()).pid, flush=True)
    await asyncio.Event().wait()
asyncio.run(main())
"""
    parent = await asyncio.create_subprocess_exec(sys.executable, "-c", script, stdout=asyncio.subprocess.PIPE)
    assert parent.stdout is not None
    pid = int(await parent.stdout.readline())
    os.kill(pid, 0)
    parent.kill()
    await parent.wait()
    await eventually(lambda: not leftovers.is_alive(pid), "the child has ended", 10)


@pytest.mark.parametrize(
    ("attempts_max", "interrupted_attempt", "starts_s"),
    [(10, 1, [0, 20, 30]), (10, 3, [0, 1000, 2000]), (2, 1, [0, 1000, 2000])],
)
def test_a_long_call_that_a_crash_has_interrupted_holds_up_others_only_in_its_late_attempts(
    attempts_max: int, interrupted_attempt: int, starts_s: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    times_s: list[float] = []
    track = Partition.track

    def track_after_crash(partition: Partition, *arguments: Any) -> Any:
        if not times_s:
            partition.mark_suspects(dict.fromkeys((0, 1), interrupted_attempt))
        return track(partition, *arguments)

    @function(on=Order, ordering="none", concurrency=3, timeout_s=2000, retry=Retry(attempts_max=attempts_max))
    async def build(order: Order, ctx: Context) -> None:
        times_s.append(asyncio.get_running_loop().time())
        await asyncio.sleep(1000)

    async def run() -> None:
        async with Harness(build, topics=ONE, limits=LIMITS.fit_to_calls(2000)) as harness:
            await harness.publish(*orders(3))
            await harness.until_idle(within_s=4000)

    monkeypatch.setattr(Partition, "track", track_after_crash)
    simulation.run(run(), seed=0)
    assert [time_s - times_s[0] for time_s in times_s] == pytest.approx(starts_s, abs=2)
