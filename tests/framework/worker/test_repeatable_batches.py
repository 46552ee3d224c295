"""Repeatable batches with new versions, changed logs, dead letters and rewinds. The worker's model has the crashes."""

from __future__ import annotations

import dataclasses
import os
import re
from typing import Any

import pytest
from tests.framework.sample_events import ONE, Bill, Order, create_record, orders
from tests.support.timeouts import HANG_TIMEOUT_S
from tests.support.waiting import deliver, eventually

from sixfold import Batch, BatchContext, PermanentError, Retry, SyncBatchContext, TemporaryError, errors, function
from sixfold.bus import NewRecord, TopicPartition, offset_metadata
from sixfold.declaration.functions import AnyFunction, FunctionDefinitionError
from sixfold.operations import rewind
from sixfold.operations.replay.dry_run import DryRun
from sixfold.testing import LIMITS, Harness
from sixfold.worker.failures.dead_letters import DeadLetters, RedriveResult, create_placeholder

pytestmark = pytest.mark.integrity
PARTITION = TopicPartition("shop.orders", 0)


class Sink:
    """Writes a file for each batch. Afterwards it raises `error`, or fails the numbers in `invalid`."""

    def __init__(self) -> None:
        self.files: dict[str, list[int]] = {}
        self.calls: list[tuple[str, list[int]]] = []
        self.error: Exception | None = None
        self.invalid: set[int] = set()

    def declare(self, size: int = 3, *, repeatable: bool = True, **options: Any) -> AnyFunction:
        async def archive(events: list[Order], ctx: BatchContext) -> None:
            self.calls.append((ctx.batch_id, [event.number for event in events]))
            self.files[ctx.batch_id] = [event.number for event in events if event.number not in self.invalid]
            if self.error is not None:
                raise self.error
            for index, event in enumerate(events):
                if event.number in self.invalid:
                    ctx.fail(index, TemporaryError("invalid"))

        batch = Batch(size=size, window_s=1, repeatable=repeatable)
        return function(on=Order, batch=batch, retry=Retry(attempts_max=2), **options)(archive)

    async def interrupt(self, harness: Harness, *records: NewRecord) -> None:
        """Stops the function after its first batch has written its file."""
        self.error = errors.DeclarationError("interrupted")
        await harness.publish_records(*records)
        with pytest.raises(errors.DeclarationError, match="interrupted"):
            await harness.until_idle()
        await harness.stop()
        self.error = None


def to_records(*bounds: int) -> list[NewRecord]:
    return [create_record(order) for order in orders(*bounds)]


async def run_version(harness: Harness, version: AnyFunction) -> None:
    """Continues with `version` in a stopped harness, until it is idle. Then stops it."""
    runner = harness._runners[0]
    runner.function = version
    harness.start()
    try:
        runner.bug = None
        await harness.until_idle()
    finally:
        await harness.stop()
        runner.bug = None


async def redrive(harness: Harness, archive: AnyFunction, numbers: list[int] | None, **options: Any) -> RedriveResult:
    await harness.stop()
    async with DeadLetters(harness.bus, archive) as letters:
        result = await letters.redrive(numbers, rate_per_s=10_000, **options)
    await run_version(harness, archive)
    return result


async def test_a_version_with_small_batches_repeats_a_large_one_with_all_its_gaps() -> None:
    """The offset cannot list 2,000 gaps, and the batch exceeds the backlog of the new version."""
    sink = Sink()
    limits = dataclasses.replace(LIMITS, backlog_records_max=100, fetch_records_max=100)
    first = sink.declare(4_000, filter={"value": {"text": [""]}})
    async with Harness(first, topics=ONE, limits=limits) as harness:
        await sink.interrupt(harness, *(create_record(Order(number=n, text="x" * (n % 2))) for n in range(4_000)))
        await run_version(harness, sink.declare(100))  # without the filter
    assert sink.calls[0] == sink.calls[1]
    assert len(sink.calls[0][1]) > 1_000
    assert sorted(number for file in sink.files.values() for number in file if number % 2 == 0) == [*range(0, 4_000, 2)]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"filter": {"value": {"number": [0, 2, 3]}}}, "this version leaves out its record 1. Run the version"),
        ({"repeatable": False}, "which this version cannot repeat. Run the version"),
    ],
)
async def test_a_version_that_would_change_a_batch_stops_and_the_old_one_finishes_it(
    options: dict[str, Any], message: str
) -> None:
    sink = Sink()
    async with Harness(sink.declare(), topics=ONE) as harness:
        await sink.interrupt(harness, *to_records(4))
        with pytest.raises(errors.DeclarationError, match=message):
            await run_version(harness, sink.declare(**options))
        await run_version(harness, sink.declare())
    assert list(sink.files.values()) == [[0, 1, 2], [3]]


async def test_a_batch_that_has_lost_records_stops_until_a_rewind_accepts_new_ids() -> None:
    sink = Sink()
    archive = sink.declare()
    released = create_placeholder("archive", ("shop.orders",), None)

    async def apply(request: rewind.Request) -> None:
        offsets = await rewind.read_offsets(harness.bus, released, request.target)
        await rewind.apply(harness.bus, rewind.build_plan(released, request, offsets), harness.clock)

    async with Harness(archive, topics=ONE) as harness:
        await harness.publish(Order(number=0))  # the embedded log deletes what was published together only as a whole
        await sink.interrupt(harness, *to_records(1, 4))
        (old_id,) = sink.files
        await harness.bus.delete_records(PARTITION, 1)
        await apply(rewind.Request("remaining"))
        cure = "sixfold rewind archive --to committed --topic shop.orders --partition 0 --new-batch-ids"
        with pytest.raises(errors.DeclarationError, match=f"{old_id}.*no longer has the same records.*{cure}"):
            await run_version(harness, archive)
        with pytest.raises(errors.UsageError, match="add --new-batch-ids"):
            await apply(rewind.Request("committed"))
        await apply(rewind.Request("committed", "shop.orders", 0, new_batch_ids=True))
        await run_version(harness, archive)
    assert list(sink.files.values()) == [[0, 1, 2], [1, 2, 3]]


@pytest.mark.parametrize(("common_end", "batch_end"), [(10, None), (12, 12), (15, 15), (20, 15)])
def test_a_log_that_has_lost_its_end_keeps_a_batch_only_while_it_has_a_member(common_end: int, batch_end: Any) -> None:
    text = offset_metadata.BATCH_PREFIX + offset_metadata.PendingBatch(15, "0" * 16, "0-10-ab").encode()
    assert offset_metadata.find_end(10, text) == 15
    batch = offset_metadata.decode_batch(offset_metadata.restrict(10, text, start=10, end=common_end))
    assert (batch and batch.end) == batch_end


async def test_ids_are_file_names_and_differ_for_equal_records_in_a_new_topic() -> None:
    sink = Sink()
    archive = sink.declare()
    async with Harness(archive, topics=ONE) as harness:
        await deliver(harness, *orders(3))
        await harness.stop()
        await harness.bus.delete_topic("shop.orders")
        await harness.bus.create_topics(ONE)
        await harness.publish(*orders(3))
        await run_version(harness, archive)
    assert list(sink.files.values()) == [[0, 1, 2], [0, 1, 2]]
    assert all(re.fullmatch("0-000000000000-[0-9a-f]{16}", batch_id) for batch_id in sink.files)


async def test_a_failed_batch_is_redriven_whole_with_its_id_and_only_a_reported_record_enters_another() -> None:
    sink = Sink()
    archive = sink.declare()
    async with Harness(archive, topics=ONE, allow_dead_letters=True) as harness:
        sink.invalid = {1}
        await deliver(harness, *orders(3))
        sink.error = OSError("disk full")
        await deliver(harness, *orders(3, 9))
        letters = await harness.dead_letters(archive)
        assert [(letter.offset, letter.attempts) for letter in letters] == [(1, 1), *((n, 2) for n in range(3, 9))]

        assert (await redrive(harness, archive, [2])).sent == [1, 2, 3]  # they fail again
        sink.error = None
        sink.invalid = {7}
        assert len((await redrive(harness, sink.declare(2), None)).sent) == 7
        sink.invalid = set()
        assert len((await redrive(harness, archive, None)).sent) == 1
    assert list(sink.files.values()) == [[0, 2], [3, 4, 5], [6, 8], [1], [7]]
    assert len({(batch_id, *numbers) for batch_id, numbers in sink.calls}) == len(sink.files)


async def test_a_batch_is_not_redriven_in_part() -> None:
    sink = Sink()
    archive = sink.declare()
    async with Harness(archive, topics=ONE, allow_dead_letters=True) as harness:
        sink.error = PermanentError("broken")
        await deliver(harness, *orders(6))
        sink.error = None
        await deliver(harness, Order(number=4, text="later"))
        for copy in (await harness.records(archive.dead_letter_topic))[3:5]:  # as after a crash on Kafka
            await harness.publish_records(NewRecord(copy.topic, copy.value, copy.key, [*copy.headers, ("copy", b"")]))
        async with DeadLetters(harness.bus, archive) as letters:
            with pytest.raises(errors.UsageError, match=r"found that 0 would stay.*ctx\.fail"):
                await letters.drop([1])
            await letters.drop([1], may_split_batches=True)  # as a rewind does
        sink.calls.clear()

        result = await redrive(harness, archive, None)
        assert (result.sent, result.incomplete) == ([3, 4, 5, 6, 7], [0, 2])
        assert sink.calls == []  # one key has a later event
        await redrive(harness, archive, None, out_of_order=True)
    assert sink.calls == [(list(sink.files)[1], [3, 4, 5])]


@pytest.mark.slow
@pytest.mark.long
async def test_the_dead_letters_of_the_largest_batch_fit_into_one_commit() -> None:
    sink = Sink()
    archive = dataclasses.replace(sink.declare(), batch=Batch(size=10_000, window_s=300, repeatable=True))
    async with Harness(archive, topics=ONE) as harness:
        sink.error = PermanentError("x" * 9_000)
        await harness.publish(*orders(10_000))
        await eventually(
            lambda: sink.calls, "the batch is full"
        )  # `until_idle` would end its window between two fetches
        await harness.until_idle(HANG_TIMEOUT_S)
        letters = await harness.dead_letters(archive)
    assert len(sink.calls) == 1
    assert [bool(letter.error_stack) for letter in letters] == [True] * 100 + [False] * 9_900


async def test_a_canary_that_stops_at_a_reported_record_leaves_the_whole_batch() -> None:
    sink = Sink()
    sink.invalid = {1}
    limits = dataclasses.replace(LIMITS, stops_at_dead_letter=True)
    async with Harness(sink.declare(), topics=ONE, limits=limits) as harness:
        with pytest.raises(errors.DeclarationError, match="would become a dead letter"):
            await deliver(harness, *orders(3))
        await harness.stop()
        sink.invalid = set()
        await run_version(harness, sink.declare())
    assert list(sink.files.values()) == [[0, 1, 2]]


async def test_an_output_that_cannot_be_stored_fails_the_whole_batch() -> None:
    @function(on=Order, emits=Order, batch=Batch(repeatable=True), filter={"value": {"text": [""]}})
    async def grow(events: list[Order], ctx: BatchContext) -> None:
        ctx[0].emit(Order(number=10, text="small"))
        ctx[1].emit(Order(number=11, text="x" * 2_000_000))

    async with Harness(grow, topics=ONE) as harness:
        await harness.publish(*orders(3))
        await harness.advance(1)
        assert [bool(letter.batch) for letter in await harness.dead_letters(grow)] == [True] * 3
        assert len(await harness.emitted(Order)) == 3


@function(on=Order, emits="ids", batch=Batch(repeatable=True), cpu_bound=True)
def report_id(events: list[Order], ctx: SyncBatchContext) -> None:
    ctx[0].emit({"id": ctx.batch_id, "pid": os.getpid()})


@pytest.mark.slow
async def test_a_child_process_gets_the_id() -> None:
    async with Harness(report_id, topics=ONE) as harness:
        await deliver(harness, *orders(2))
        (report,) = await harness.emitted("ids")
    assert report["id"].startswith("0-000000000000-")
    assert report["pid"] != os.getpid()


async def test_a_dry_run_does_not_overwrite_the_file_of_a_batch() -> None:
    sink = Sink()
    archive = sink.declare()
    async with Harness(archive, topics=ONE) as harness:
        await deliver(harness, *orders(2))
        await DryRun(archive, harness.process).call(await harness.records("shop.orders"))
    assert [batch_id.partition("-")[0] for batch_id in sink.files] == ["0", "local"]


@pytest.mark.parametrize("batch", [None, Batch()])
async def test_batch_id_without_the_option_stops_the_function(batch: Batch | None) -> None:
    archive = function(name="archive", on=Order, batch=batch)(lambda events, ctx: ctx.batch_id)
    with pytest.raises(errors.DeclarationError, match=r"Batch\(repeatable=True\)"):
        async with Harness(archive, topics=ONE) as harness:
            await deliver(harness, *orders(1))


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"batch": Batch(repeatable=True, bisect=True)}, "never split"),
        ({"retry": Retry(mode="topic")}, "retried whole"),
        ({"retry": Retry(age_max_s=60)}, "retried whole"),
        ({"batch": Batch(repeatable=True, bytes_max=10**8)}, "one commit"),
        ({"tables": "totals"}, "cannot have tables"),
        ({"ordering": "key"}, "range of one partition"),
        ({"on": [Order, Bill]}, 'ordering="none"'),
        ({"on": "shop.*"}, 'ordering="none"'),
    ],
)
def test_options_that_would_split_a_batch_are_refused(options: dict[str, Any], message: str) -> None:
    with pytest.raises(FunctionDefinitionError, match=message):
        function(**{"name": "archive", "on": Order, "batch": Batch(repeatable=True), **options})(lambda events: None)
