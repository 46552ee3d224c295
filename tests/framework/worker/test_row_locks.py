"""Tables with `ordering="key"`: the limits and refusals that the worker's generated test does not reach."""

from __future__ import annotations

import dataclasses
from collections import deque
from pathlib import Path
from unittest import mock

import msgspec
import pytest
from tests.framework.sample_events import ONE, Bill, Order, create_record
from tests.support.waiting import eventually

from sixfold import Context, Retry, TemporaryError, function
from sixfold.bus import Record, TopicPartition, offset_metadata
from sixfold.declaration.functions import AnyFunction, FunctionDefinitionError
from sixfold.declaration.topology import Topology
from sixfold.operations import rewind
from sixfold.testing import Harness
from sixfold.worker.control.settings import DEFAULT
from sixfold.worker.ordering.queues import QueuedRecord, Run, iter_records
from sixfold.worker.ordering.row_locks import DISTANCE_MAX, LockingPartition

FIRST = TopicPartition("shop.orders", 0)
PATIENT = Retry(backoff_s=10)


def submit_records(keys: dict[int, bytes | None]) -> tuple[LockingPartition, deque[QueuedRecord]]:
    """Returns a partition with the `keys` at their offsets, and the queue to which it submits them."""
    submitted: deque[QueuedRecord] = deque()
    partition = LockingPartition(FIRST, mock.Mock())
    partition.attach(lambda runs: submitted.extend(iter_records(runs)), DEFAULT.unfinished_records_max)
    records = [Record(*FIRST, offset, 0, key, b"", []) for offset, key in keys.items()]
    partition.locks.add([Run(partition, list(partition.track(records)))])
    return partition, submitted


@pytest.mark.parametrize("step", [1, 128, 999, 2**14, 2**40])
def test_the_metadata_lists_every_finished_record(step: int) -> None:
    """Every second record never finishes. `step` is the distance between offsets, as after a compaction."""
    partition, submitted = submit_records({number * step: b"%d" % number for number in range(4_000)})
    finished = []
    while submitted:
        record = submitted.popleft().record
        if record.offset // step % 2:
            partition.complete_all([record])
            finished.append((record.offset, record.offset + 1))
    assert offset_metadata.decode(partition.position, partition.encode_metadata()).ranges == finished
    assert finished or step > DISTANCE_MAX


@pytest.mark.parametrize(
    ("keys", "count"),
    [
        ([b"ada", b"adam", b"ada", b"bob/1", b"bob/2"], 5),
        ([b"ada", b"ada/1", None, b"bob"], 2),
        ([None, b"ada"], 1),
        ([None, None], 1),
    ],
)
def test_only_a_record_without_a_key_runs_alone(keys: list[bytes | None], count: int) -> None:
    _, submitted = submit_records(dict(enumerate(keys)))
    assert len(submitted) == count


def declare_counter(failing: set[bytes]) -> AnyFunction:
    @function(on=Order, emits=Bill, tables={"counts": int}, ordering="key", delivery="at-least-once", retry=PATIENT)
    async def count(order: Order, ctx: Context) -> None:
        key = ctx.record.key or b""
        counts = ctx.table("counts", int)
        counts.put(key.decode(), await counts.get(key.decode(), 0) + 1)
        if key in failing:
            raise TemporaryError

    return count


async def test_finished_records_warn_a_rewind_and_are_skipped_by_time_order(tmp_path: Path) -> None:
    failing = {b"slow"}
    count = declare_counter(failing)
    async with Harness(count, topics=ONE, data_dir=tmp_path) as harness:
        record = create_record(Order(number=1), partition=0)
        await harness.publish_records(
            *(msgspec.structs.replace(record, key=key) for key in (b"slow", b"fast", b"fast"))
        )
        worker = harness.worker(count)
        await eventually(lambda: worker.counters.records == 2, "the later records finish")
        await harness.stop()
        offsets = await rewind.read_offsets(harness.bus, count, 1)
    warnings = {
        target: rewind.build_plan(count, rewind.Request(target, tables="keep"), offsets).warnings for target in (1, 3)
    }
    assert "from offset 1 to 2 have finished" in warnings[1][-1]
    assert not any("count twice" in warning for warning in warnings[3])

    failing.clear()
    async with Harness(dataclasses.replace(count, ordering="time"), topics=ONE, data_dir=tmp_path) as harness:
        await harness.until_idle()
        assert await harness.table(count, "counts") == {"slow": 1, "fast": 2}


def test_time_order_cannot_follow_tables_that_are_ordered_by_key() -> None:
    @function(on=Bill, ordering="time")
    async def follow(bill: Bill, ctx: Context) -> None: ...

    with pytest.raises(FunctionDefinitionError, match="a crash would change the order"):
        Topology([declare_counter(set()), follow])
