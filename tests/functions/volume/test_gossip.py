"""Gossip: a copy gets what it lacks from other copies, with and without a writer; the plan, and on a real bus."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator, Sequence
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.functions.volume import in_process_cluster
from tests.functions.volume.in_process_cluster import PATIENT, InsideVolume
from tests.functions.volume.sample_events import E1, E2, ack, batch
from tests.support.waiting import eventually

from sixfold.bus import reader
from sixfold.bus.base import NewRecord, Position, TopicPartition, TopicSpec
from sixfold.clock import SystemClock
from sixfold_events import Event
from sixfold_events.types.volume import VolumeReadReplied, VolumeRedoBatch
from sixfold_functions.volume.client import QuorumLostError, WriterSettings
from sixfold_functions.volume.node_client import NodeClient
from sixfold_functions.volume.protocol import placement, repair

PEERS = ("b1", "b2", "c1")
TIMING = repair.Timing(patience_s=3.0, retry_s=2.0)
REDO = placement.topics(placement.DEFAULT_VOLUME).redo


def plan() -> repair.GossipPlan:
    return repair.GossipPlan(PEERS, rng=random.Random(1), timing=TIMING)


def own(reached: int, *, missing: int = 0, epoch: int = E1, begun: bool = True, position: int = 5) -> repair.Own:
    return repair.Own(position, epoch, begun, reached, missing)


def asked(made: repair.GossipPlan, mine: repair.Own, *, until: float, start: float = 0.0) -> tuple[float, repair.Ask]:
    """When the first question comes, looking ten times a second; it must come before `until`."""
    for tick in range(round(start * 10), round(until * 10)):
        if (ask := made.due(mine, tick / 10)) is not None:
            return tick / 10, ask
    raise AssertionError(f"nobody was asked until {until}")


def test_a_gap_that_lasts_is_asked_about_one_question_at_a_time_and_then_filled() -> None:
    made = plan()
    made._unheard.clear()
    at, first = asked(made, own(10, missing=20), until=7.0)
    assert at >= TIMING.patience_s
    assert (first.records, first.peer in PEERS) == (0, True)
    assert made.due(own(10, missing=20), at) is None, "one is outstanding"
    made.answered(first, ack(first.peer, 50), own(10, missing=20))
    assert made.due(own(10, missing=20), at) == (first.peer, 11, 10)
    made.answered(repair.Ask(first.peer, 11, 10), ack(first.peer, 50), own(15, missing=20))
    assert made.due(own(15, missing=20), at) == (first.peer, 16, 5), "it goes on at once"
    made.answered(repair.Ask(first.peer, 16, 5), ack(first.peer, 50), own(20))
    assert all(made.due(own(20 + tick), tick / 10) is None for tick in range(600)), "what flows is nobody's gap"


def test_a_copy_whose_partition_still_brings_something_asks_nobody_whether_it_is_behind() -> None:
    made = plan()
    assert all(made.due(own(10 + tick, position=tick), tick / 10) is None for tick in range(600))
    asked(made, own(609, position=599), until=67.0, start=60.0)


@given(
    epoch=st.sampled_from([E1, E2]),
    log_epoch=st.sampled_from([E1, E2]),
    mine_epoch=st.sampled_from([E1, E2]),
    begun=st.booleans(),
    began=st.sampled_from([-1, 3]),
)
def test_only_the_epochs_records_count(epoch: int, log_epoch: int, mine_epoch: int, begun: bool, began: int) -> None:
    answer = VolumeReadReplied(
        volume="default",
        copy="b1",
        request_id="r",
        status=ack("b1", 20, epoch=epoch, log_epoch=log_epoch),
        began_lsn=began,
        began_source_epoch=E1,
        began_upper_lsn=began + 100,
    )
    events = repair.taken(answer, [batch(11, 20, epoch=E1)], own(10, epoch=mine_epoch, begun=begun))
    leads = epoch == log_epoch >= mine_epoch
    needs_beginning = epoch > mine_epoch or not begun
    if not leads or (needs_beginning and began < 0):
        assert events == []
        return
    assert all(event.epoch == epoch for event in events)
    assert len(events) == (3 if needs_beginning else 1)
    again = events[-1]
    assert again.origin_epoch == E1  # type: ignore[union-attr]


async def events(volume: InsideVolume, partition: TopicPartition, start: int) -> list[Event]:
    """What lies in a partition from `start` on."""
    found = []
    end = (await volume.bus.offsets(partition)).end
    async with volume.bus.assign([partition]) as consumer:
        await consumer.seek(partition, max(start, (await volume.bus.offsets(partition)).start))
        async for records in reader.read_to_end(consumer, {partition: end}):
            found += [volume.registry.decode(record.value, record.headers) for record in records]
    return found


@pytest.fixture
async def aged(tmp_path: Path) -> AsyncIterator[InsideVolume]:
    """A volume of 80 records, the first of which no partition has any more; no writer."""
    short = TopicSpec(name=REDO, partitions=len(placement.COPIES), retention_bytes=8_000)
    async with in_process_cluster.running(tmp_path, short) as volume:
        await volume.append_each([b"x" * 200] * 80)

        async def gone() -> bool:
            found = [await volume.bus.offsets(TopicPartition(REDO, place.partition)) for place in placement.PLACES]
            return all(offsets.start > 10 for offsets in found)

        await eventually(gone, "retention took the beginning")
        yield volume


async def test_a_copy_that_lacks_much_gets_it_from_its_peers_and_the_end_from_the_writer(aged: InsideVolume) -> None:
    record = b"x" * 400
    async with aged.writer(settings=PATIENT) as writer:
        for _ in range(15):
            last = await writer.append([record] * 1000)
        await eventually(lambda: aged.is_level(last.last_lsn), "all have all")
        await aged.lose("c1")
        redo = TopicPartition(placement.topics("default").redo, placement.PARTITION["c1"])
        results = TopicPartition(placement.topics("default").node_replies, 0)
        before = (await aged.bus.offsets(redo)).end, (await aged.bus.offsets(results)).end
        sent: list[int] = []

        async def going_on() -> bool:
            sent.append((await writer.append([b"meanwhile"])).last_lsn)
            return await aged.is_level(sent[-1])

        await aged.start("c1")
        await eventually(going_on, "the copy is level and counts", 60.0)
        assert await aged.read("c1", 81) == [record] * 1000
    batches = [each for each in await events(aged, redo, before[0]) if isinstance(each, VolumeRedoBatch)]
    assert sum(len(each.payloads) for each in batches) < 5_000, "it lacked 15,080 records"
    to_all = [each for each in await events(aged, results, before[1]) if isinstance(each, VolumeReadReplied)]
    assert sum(len(batch) for each in to_all for batch in each.batches) < 2_000_000, "it lacked 6,000,000 bytes"
    requests = placement.topics("default").node_requests  # where copies answer each other, too
    asked = [each for number in range(6) for each in await events(aged, TopicPartition(requests, number), 0)]
    answered = {event.copy for event in asked if isinstance(event, VolumeReadReplied) and event.batches}
    assert len(answered) > 1, "several peers served"


def test_a_copy_comes_back_to_peers_that_were_ahead_and_could_not_serve_what_it_lacked() -> None:
    made, now = plan(), 0.0
    for _ in range(2 * len(PEERS)):
        now, ask = asked(made, own(0, missing=20), until=1e3, start=now)
        made.answered(ask, None if ask.records else ack(ask.peer, 50), own(0, missing=20))
    now, ask = asked(made, own(20), until=now + 60.0, start=now)
    assert ask.records == 0
    made.answered(ask, ack(ask.peer, 50), own(20))
    assert made.due(own(20), now) == repair.Ask(ask.peer, 21, 30)


def test_a_copy_comes_back_to_a_peer_that_had_a_gap_itself_and_is_ahead_once_that_is_filled() -> None:
    made, mine, now = plan(), own(12), 0.0
    behind = {"b1": ack("b1", 10, missing=(11, 12))}
    for _ in 2 * PEERS:
        now, ask = asked(made, mine, until=now + 7.0, start=now)
        made.answered(ask, behind.get(ask.peer, ack(ask.peer, 12)), mine)
    now, ask = asked(made, mine, until=now + 60.0, start=now)
    assert ask == repair.Ask("b1"), "the others have no more"
    made.answered(ask, ack("b1", 20), mine)
    assert made.due(mine, now) == repair.Ask("b1", 13, 8)
    made.answered(repair.Ask("b1", 13, 8), ack("b1", 20), own(20))
    now, ask = asked(made, own(20), until=now + 60.0, start=now)
    made.answered(ask, ack("b1", 20), own(20))
    assert all(made.due(own(20), now + tick) is None for tick in range(5000))


@pytest.mark.slow
async def test_an_emptied_copy_is_filled_by_its_peers_and_counts_once_a_writer_admits_it(aged: InsideVolume) -> None:
    """Only a writer can say how far the volume goes."""

    async def filled() -> bool:
        return any(copy.copy == "b1" and copy.complete_lsn == 80 for copy in (await aged.status()).copies)

    await aged.lose("b1")
    await aged.start("b1")
    await eventually(filled, "the copy has everything", 60.0)
    await aged.stop("a1", "a2", "c1")
    with pytest.raises(QuorumLostError) as lost:
        async with aged.writer(settings=WriterSettings(takeover_timeout_s=2.0)):
            pass
    assert lost.value.joining == ("b1",)
    assert "of which b1 lost their logs and do not count until they have caught up" in str(lost.value)
    assert "so the volume allows reads of records on the available copies; no recovery" in str(lost.value)
    status = await aged.status()
    assert (status.answering, status.writable) == (3, False)
    drawn = in_process_cluster.drawn(status)
    assert "joining" in drawn
    assert "3 of 6 copies respond (b1 lost their logs and do not count until they have caught up)" in drawn

    await aged.start("a1")
    async with aged.writer(settings=PATIENT) as writer:
        assert writer.durable_lsn == 80
        last = await writer.append([b"a zone and a disk were lost"])
        assert last.first_lsn == 81
        await aged.start("a2", "c1")
        await eventually(lambda: aged.is_level(81), "all six are level")
    await aged.stop("b1")
    await aged.start("b1")
    assert await aged.is_level(81), "it still counts after a restart"


async def test_an_emptied_copy_joins_although_its_partition_has_the_first_record(volume: InsideVolume) -> None:
    await volume.stop(*placement.COPIES)  # empty logs alone are no loss
    await volume.start(*placement.COPIES[:5])
    async with volume.writer(settings=PATIENT) as writer:
        await writer.append([b"one"])
    await volume.lose("b1")
    await volume.start("b1", "c2")
    assert await volume.state_of("b1") == "joining"
    assert await volume.state_of("c2") != "joining", "it starts late, but has acknowledged nothing"
    async with volume.writer(settings=PATIENT):
        await eventually(lambda: volume.is_level(1), "b1 counts again")


async def test_four_lost_folders_stop_a_volume_until_an_operator_trusts_the_partitions(volume: InsideVolume) -> None:
    await volume.append_each([b"one"])
    lost = placement.COPIES[:4]
    for copy in lost:
        await volume.lose(copy)
    await volume.start(*lost)
    with pytest.raises(QuorumLostError, match="Bring their folders back, or delete the volume and restore it"):
        async with volume.writer(settings=WriterSettings(takeover_timeout_s=2.0)):
            pass
    for copy in lost:
        await volume.lose(copy)
    await volume.close()
    await volume.bus.delete_topic(placement.topics(volume.name).membership)
    await volume.start(*placement.COPIES)
    await volume.append_each([b"two"])
    assert await volume.read() == [b"one", b"two"]


async def test_a_reply_that_waits_for_a_peers_broker_holds_up_no_other(
    volume: InsideVolume, monkeypatch: pytest.MonkeyPatch
) -> None:
    publish, requests = volume.bus.publish, placement.topics(volume.name).node_requests

    async def without_a1(records: Sequence[NewRecord]) -> list[Position]:
        if (records[0].topic, records[0].partition) == (requests, 0):
            await asyncio.Event().wait()
        return await publish(records)

    monkeypatch.setattr(volume.bus, "publish", without_a1)
    a1 = NodeClient(volume.bus, registry=volume.registry, clock=SystemClock(), volume=volume.name, answer_partition=0)
    assert await a1.ask_all(["b1"], timeout_s=0.2) == {}
    assert await volume.read("b1") == []
