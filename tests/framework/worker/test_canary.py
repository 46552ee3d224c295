"""The worker of a canary: it stops instead of writing a dead letter, and leaves the record to the old version."""

from __future__ import annotations

import dataclasses
from pathlib import Path
from typing import Any

import pytest
from tests.framework.sample_events import ONE, Order, batched, create_record, orders, recording_function
from tests.support.waiting import deliver, eventually

from sixfold import Context, PermanentError, Retry, TemporaryError, function
from sixfold.bus import NewRecord, TopicPartition
from sixfold.bus.base import Placement, Record
from sixfold.declaration.functions import AnyFunction
from sixfold.state.journal import Journal
from sixfold.testing import LIMITS, Harness, ManualClock
from sixfold.worker.failures.dead_letters import CanaryStoppedError

CANARY = dataclasses.replace(LIMITS, version="new", stops_at_dead_letter=True)
RETRY = Retry(attempts_max=3, backoff_s=0.01)


@pytest.mark.parametrize("error", [PermanentError, TemporaryError])
@pytest.mark.parametrize("kind", ["records", "keys", "batches", "failing batches"])
async def test_the_old_version_gets_the_record_in_order_and_with_all_its_attempts(
    tmp_path: Path, kind: str, error: type[Exception]
) -> None:
    calls: list[tuple[str, int]] = []
    options: dict[str, Any] = {"on": Order, "name": "count", "retry": RETRY}

    async def broken(order: Order, ctx: Context) -> None:
        if order.text == "bad":
            raise error("a bug")

    async def working(order: Order, ctx: Context) -> None:
        calls.append((order.text, ctx.attempt))

    async def broken_batch(events: list[Order], ctx: Context) -> None:
        for order in events:
            await broken(order, ctx)

    ordering: dict[str, Any] = {"ordering": "key", "concurrency": 4} if kind == "keys" else {}
    canary: AnyFunction = function(**options, **ordering)(broken)
    if kind.endswith("batches"):
        canary = batched(canary, size=2)
    if kind == "failing batches":
        canary = dataclasses.replace(canary, handler=broken_batch)
    events = [Order(number=1, text=text) for text in ("a", "b", "bad", "c", "d")]
    with pytest.raises(CanaryStoppedError, match=r"shop.orders:0:2 would become a dead letter: .*a bug"):
        async with Harness(canary, topics=ONE, data_dir=tmp_path, limits=CANARY) as harness:
            await deliver(harness, *events)
    async with Harness(stable := function(**options)(working), topics=ONE, data_dir=tmp_path) as harness:
        await harness.until_idle()
        assert await harness.dead_letters(stable) == []
    assert calls == [("bad", 1), ("c", 1), ("d", 1)]


@pytest.mark.parametrize("is_batched", [False, True])
@pytest.mark.parametrize(("is_canary", "attempts_max", "first_attempt"), [(True, 1, 1), (True, 4, 2), (False, 3, 3)])
async def test_a_fix_is_called_although_the_broken_version_has_used_more_attempts_than_it_has(
    tmp_path: Path, attempts_max: int, first_attempt: int, *, is_canary: bool, is_batched: bool
) -> None:
    attempts = []

    @function(on=Order, name="ship", retry=Retry(attempts_max=99))
    async def broken(order: Order, ctx: Context) -> None:
        raise TemporaryError("no truck", delay_s=0 if ctx.attempt < 4 else 86_400)

    @function(on=Order, name="ship", retry=Retry(attempts_max=attempts_max))
    async def fix(order: Order, ctx: Context) -> None:
        attempts.append(ctx.attempt)

    clock = ManualClock()
    async with Harness(broken, topics=ONE, data_dir=tmp_path, clock=clock) as harness:
        await harness.publish(Order(number=1))

        def has_failed_four_times() -> bool:
            clock.advance(1)
            return harness.worker(broken).counters.failures == 4

        await eventually(has_failed_four_times, "four attempts have failed")
    limits = dataclasses.replace(CANARY, stops_at_dead_letter=is_canary)
    async with Harness(batched(fix) if is_batched else fix, topics=ONE, data_dir=tmp_path, limits=limits) as harness:
        await harness.until_idle()
    assert attempts == [first_attempt]


@pytest.mark.parametrize("is_batched", [False, True])
async def test_a_canary_stops_at_a_record_that_it_cannot_decode(*, is_batched: bool) -> None:
    note = recording_function([])
    record = create_record(Order(number=1))

    async def deliver_damaged() -> None:
        async with Harness(batched(note) if is_batched else note, topics=ONE, limits=CANARY) as harness:
            await harness.publish_records(NewRecord(record.topic, b"\xff", record.key, record.headers))
            await harness.until_idle()

    with pytest.raises(CanaryStoppedError):
        await deliver_damaged()


async def test_a_dead_letter_names_its_version_and_a_record_counts_as_one_first_failure() -> None:
    @function(on=Order, retry=RETRY)
    async def fail(order: Order, ctx: Context) -> None:
        raise TemporaryError("a bug")

    async with Harness(fail, topics=ONE, limits=dataclasses.replace(LIMITS, version="new")) as harness:
        await deliver(harness, *orders(2))
        assert [letter.version for letter in await harness.dead_letters(fail)] == ["new", "new"]
        counters = harness.worker(fail).counters
        assert (counters.failures, counters.first_failures) == (6, 2)


async def test_a_worker_that_accepts_no_existing_partition_has_started() -> None:
    note = recording_function([], start="latest")
    limits = dataclasses.replace(LIMITS, placement=Placement(partitions=frozenset({3})))
    async with Harness(note, topics=ONE, limits=limits) as harness:
        await eventually(lambda: harness.worker(note).has_started, "the worker has started")


def test_the_crashes_of_a_version_cost_another_version_no_attempts(tmp_path: Path) -> None:
    partition = TopicPartition("orders", 0)
    for version, interrupted in (("new", {}), ("new", {partition: {7: 2}}), ("old", {})):
        journal = Journal(tmp_path, "worker", "ship", 1, version)
        assert journal.interrupted_attempts == interrupted
        number = journal.assign_numbers([partition])[partition]
        journal.begin_one(0, Record(*partition, 7, 0, None, None, ()), number, 2)
        journal.memory.close()  # as if its process was killed
