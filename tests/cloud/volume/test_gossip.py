"""Gossip: a node gets what it lacks from other nodes, with and without a writer; the plan, and on a real bus."""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections.abc import AsyncIterator, Sequence
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.cloud.volume import in_process_cluster
from tests.cloud.volume.in_process_cluster import LONG_TIMEOUTS, InProcessVolume
from tests.cloud.volume.sample_events import E1, E2, ack, batch
from tests.support.waiting import eventually

from sixfold.bus import reader
from sixfold.bus.base import NewRecord, Position, TopicPartition, TopicSpec
from sixfold.machine.clock import SystemClock
from sixfold_events import Event
from sixfold_events.types.volume import VolumeReadReplied, VolumeRedoBatch
from sixfold_functions.volume.client import QuorumLostError, WriterSettings
from sixfold_functions.volume.nodes.node_client import NodeClient
from sixfold_functions.volume.protocol import gossip, placement
from sixfold_functions.volume.protocol.gossip import GossipPlan, GossipTiming, LogSummary, PeerRequest

PEERS = ("b1", "b2", "c1")
TIMING = GossipTiming(delay_s=3.0, retry_s=2.0)
REDO = placement.topics(placement.DEFAULT_VOLUME).redo


def plan() -> GossipPlan:
    return GossipPlan(PEERS, rng=random.Random(1), timing=TIMING)


def log_summary(
    reached: int, *, missing: int = 0, epoch: int = E1, knows_start: bool = True, position: int = 5
) -> LogSummary:
    return LogSummary(position, epoch, knows_start, reached, missing)


def wait_for_request(
    gossip_plan: GossipPlan, summary: LogSummary, *, until: float, start: float = 0.0
) -> tuple[float, PeerRequest]:
    """When the first question comes, looking ten times a second; it must come before `until`."""
    for tick in range(round(start * 10), round(until * 10)):
        if (request := gossip_plan.poll_request(summary, tick / 10)) is not None:
            return tick / 10, request
    raise AssertionError(f"nobody was asked until {until}")


def test_a_lasting_gap_is_filled_with_one_request_at_a_time() -> None:
    gossip_plan = plan()
    gossip_plan._unchecked_peers.clear()
    at, first = wait_for_request(gossip_plan, log_summary(10, missing=20), until=7.0)
    assert at >= TIMING.delay_s
    assert (first.records, first.peer in PEERS) == (0, True)
    assert gossip_plan.poll_request(log_summary(10, missing=20), at) is None, "one is outstanding"
    gossip_plan.on_reply(first, ack(first.peer, 50), log_summary(10, missing=20))
    assert gossip_plan.poll_request(log_summary(10, missing=20), at) == (first.peer, 11, 10)
    gossip_plan.on_reply(PeerRequest(first.peer, 11, 10), ack(first.peer, 50), log_summary(15, missing=20))
    assert gossip_plan.poll_request(log_summary(15, missing=20), at) == (first.peer, 16, 5), "it goes on at once"
    gossip_plan.on_reply(PeerRequest(first.peer, 16, 5), ack(first.peer, 50), log_summary(20))
    assert all(gossip_plan.poll_request(log_summary(20 + tick), tick / 10) is None for tick in range(600)), (
        "what flows is nobody's gap"
    )


def test_a_node_whose_partition_still_delivers_sends_no_status_requests() -> None:
    gossip_plan = plan()
    assert all(
        gossip_plan.poll_request(log_summary(10 + tick, position=tick), tick / 10) is None for tick in range(600)
    )
    wait_for_request(gossip_plan, log_summary(609, position=599), until=67.0, start=60.0)


@given(
    epoch=st.sampled_from([E1, E2]),
    log_epoch=st.sampled_from([E1, E2]),
    mine_epoch=st.sampled_from([E1, E2]),
    knows_start=st.booleans(),
    start_lsn=st.sampled_from([-1, 3]),
)
def test_only_the_epochs_records_count(
    epoch: int, log_epoch: int, mine_epoch: int, knows_start: bool, start_lsn: int
) -> None:
    reply = VolumeReadReplied(
        volume="default",
        node="b1",
        request_id="r",
        status=ack("b1", 20, epoch=epoch, log_epoch=log_epoch),
        epoch_start_lsn=start_lsn,
        epoch_start_source=E1,
        epoch_start_upper_lsn=start_lsn + 100,
    )
    events = gossip.convert_reply_to_events(
        reply, [batch(11, 20, epoch=E1)], log_summary(10, epoch=mine_epoch, knows_start=knows_start)
    )
    leads = epoch == log_epoch >= mine_epoch
    needs_epoch_start = epoch > mine_epoch or not knows_start
    if not leads or (needs_epoch_start and start_lsn < 0):
        assert events == []
        return
    assert all(event.epoch == epoch for event in events)
    assert len(events) == (3 if needs_epoch_start else 1)
    again = events[-1]
    assert again.origin_epoch == E1  # type: ignore[union-attr]


async def events(volume: InProcessVolume, partition: TopicPartition, start: int) -> list[Event]:
    """What lies in a partition from `start` on."""
    decoded = []
    end = (await volume.bus.offsets(partition)).end
    async with volume.bus.assign([partition]) as consumer:
        await consumer.seek(partition, max(start, (await volume.bus.offsets(partition)).start))
        async for records in reader.read_to_end(consumer, {partition: end}):
            decoded += [volume.registry.decode(record.value, record.headers) for record in records]
    return decoded


@contextlib.asynccontextmanager
async def run_aged_volume(tmp_path: Path) -> AsyncIterator[InProcessVolume]:
    """A volume of 80 records, the first of which no partition has any more; no writer."""
    short = TopicSpec(name=REDO, partitions=len(placement.NODES), retention_bytes=8_000)
    async with in_process_cluster.running(tmp_path, short) as volume:
        volume.bus = in_process_cluster.FaultyBus(volume.bus)  # without links
        await volume.append_each([b"x" * 200] * 80)

        async def is_start_deleted() -> bool:
            all_offsets = [
                await volume.bus.offsets(TopicPartition(REDO, node_placement.partition))
                for node_placement in placement.INITIAL_PLACEMENTS
            ]
            return all(offsets.start > 10 for offsets in all_offsets)

        await eventually(is_start_deleted, "retention took the beginning")
        yield volume


@in_process_cluster.on_virtual_time
async def test_a_node_that_lacks_much_gets_it_from_its_peers_and_the_end_from_the_writer(tmp_path: Path) -> None:
    async with run_aged_volume(tmp_path) as aged:
        record = b"x" * 400
        async with aged.writer(settings=LONG_TIMEOUTS) as writer:
            for _ in range(15):
                last = await writer.append([record] * 1000)
            await eventually(lambda: aged.is_caught_up(last.last_lsn), "all have all")
            await aged.lose("c1")
            redo = TopicPartition(placement.topics("default").redo, placement.PARTITION["c1"])
            results = TopicPartition(placement.topics("default").node_replies, 0)

            async def is_partition_trimmed() -> bool:
                offsets = await aged.bus.offsets(redo)
                return offsets.end - offsets.start <= 3

            await eventually(is_partition_trimmed, "retention took what the node lacks")
            await aged.bus.alter_topic(TopicSpec(name=REDO, partitions=len(placement.NODES)))  # keeps what is counted
            before = (await aged.bus.offsets(redo)).end, (await aged.bus.offsets(results)).end
            sent: list[int] = []

            async def going_on() -> bool:
                sent.append((await writer.append([b"meanwhile"])).last_lsn)
                return await aged.is_caught_up(sent[-1])

            await aged.start("c1")
            await eventually(going_on, "the node is level and counts", 60.0, every_s=0.2)
            assert await aged.read("c1", 81) == [record] * 1000
        to_all = [event for event in await events(aged, results, before[1]) if isinstance(event, VolumeReadReplied)]
        assert sum(len(batch) for event in to_all for batch in event.batches) < 400_000, "it lacked 6,000,000 bytes"
        batches = [event for event in await events(aged, redo, before[0]) if isinstance(event, VolumeRedoBatch)]
        assert sum(len(event.payloads) for event in batches) < 1_000, "it lacked 15,080 records"
        requests = placement.topics("default").node_requests  # where nodes reply to each other, too
        peer_events = [
            event for number in range(6) for event in await events(aged, TopicPartition(requests, number), 0)
        ]
        serving_peers = {event.node for event in peer_events if isinstance(event, VolumeReadReplied) and event.batches}
        assert len(serving_peers) > 1, "several peers served"


def test_a_node_comes_back_to_peers_that_were_ahead_and_could_not_serve_what_it_lacked() -> None:
    gossip_plan = plan()
    now = 0.0
    for _ in range(2 * len(PEERS)):
        now, request = wait_for_request(gossip_plan, log_summary(0, missing=20), until=1e3, start=now)
        gossip_plan.on_reply(request, None if request.records else ack(request.peer, 50), log_summary(0, missing=20))
    now, request = wait_for_request(gossip_plan, log_summary(20), until=now + 60.0, start=now)
    assert request.records == 0
    gossip_plan.on_reply(request, ack(request.peer, 50), log_summary(20))
    assert gossip_plan.poll_request(log_summary(20), now) == PeerRequest(request.peer, 21, 30)


def test_a_node_comes_back_to_a_peer_that_had_a_gap_itself_and_is_ahead_once_that_is_filled() -> None:
    gossip_plan = plan()
    summary = log_summary(12)
    now = 0.0
    behind = {"b1": ack("b1", 10, missing=(11, 12))}
    for _ in 2 * PEERS:
        now, request = wait_for_request(gossip_plan, summary, until=now + 7.0, start=now)
        gossip_plan.on_reply(request, behind.get(request.peer, ack(request.peer, 12)), summary)
    now, request = wait_for_request(gossip_plan, summary, until=now + 60.0, start=now)
    assert request == PeerRequest("b1"), "the others have no more"
    gossip_plan.on_reply(request, ack("b1", 20), summary)
    assert gossip_plan.poll_request(summary, now) == PeerRequest("b1", 13, 8)
    gossip_plan.on_reply(PeerRequest("b1", 13, 8), ack("b1", 20), log_summary(20))
    now, request = wait_for_request(gossip_plan, log_summary(20), until=now + 60.0, start=now)
    gossip_plan.on_reply(request, ack("b1", 20), log_summary(20))
    assert all(gossip_plan.poll_request(log_summary(20), now + tick) is None for tick in range(5000))


@pytest.mark.slow
@pytest.mark.integrity
@in_process_cluster.on_virtual_time
async def test_an_emptied_node_is_filled_by_its_peers_and_counts_once_a_writer_admits_it(tmp_path: Path) -> None:
    """Only a writer can say how far the volume goes."""
    async with run_aged_volume(tmp_path) as aged:

        async def filled() -> bool:
            return any(node.node == "b1" and node.complete_lsn == 80 for node in (await aged.status()).nodes)

        await aged.lose("b1")
        await aged.start("b1")
        await eventually(filled, "the node has everything", 60.0, every_s=0.5)
        await aged.stop("a1", "a2", "c1")
        with pytest.raises(QuorumLostError) as lost:
            async with aged.writer(settings=WriterSettings(takeover_timeout_s=2.0)):
                pass
        assert lost.value.joining == ("b1",)
        assert "of which b1 lost their logs and do not count until they have caught up" in str(lost.value)
        assert "so the volume allows reads of records on the available nodes; no recovery" in str(lost.value)
        status = await aged.status()
        assert (status.responding_nodes, status.writable) == (3, False)
        rendered = in_process_cluster.render_status(status)
        assert "joining" in rendered
        assert "3 of 6 nodes respond (b1 lost their logs and do not count until they have caught up)" in rendered

        await aged.start("a1")
        async with aged.writer(settings=LONG_TIMEOUTS) as writer:
            assert writer.durable_lsn == 80
            last = await writer.append([b"a zone and a disk were lost"])
            assert last.first_lsn == 81
            await aged.start("a2", "c1")
            await eventually(lambda: aged.is_caught_up(81), "all six are level")
        await aged.stop("b1")
        await aged.start("b1")
        assert await aged.is_caught_up(81), "it still counts after a restart"


async def test_an_emptied_node_joins_although_its_partition_has_the_first_record(volume: InProcessVolume) -> None:
    await volume.stop(*placement.NODES)  # empty logs alone are no loss
    await volume.start(*placement.NODES[:5])
    async with volume.writer(settings=LONG_TIMEOUTS) as writer:
        await writer.append([b"one"])
    await volume.lose("b1")
    await volume.start("b1", "c2")
    assert await volume.get_node_state("b1") == "joining"
    assert await volume.get_node_state("c2") != "joining", "it starts late, but has acknowledged nothing"
    async with volume.writer(settings=LONG_TIMEOUTS):
        await eventually(lambda: volume.is_caught_up(1), "b1 counts again")


@in_process_cluster.on_virtual_time
async def test_four_lost_directories_stop_a_volume_until_an_operator_trusts_the_partitions(tmp_path: Path) -> None:
    async with in_process_cluster.running(tmp_path) as volume:
        volume.bus = in_process_cluster.FaultyBus(volume.bus)  # without links, as on Kafka
        await volume.append_each([b"one"])
        lost = placement.NODES[:4]
        for node in lost:
            await volume.lose(node)
        await volume.start(*lost)
        with pytest.raises(
            QuorumLostError, match=r"Bring their directories back .* restore the volume from its backup"
        ):
            async with volume.writer(settings=WriterSettings(takeover_timeout_s=2.0)):
                pass
        for node in lost:
            await volume.lose(node)
        await volume.close()
        await volume.bus.delete_topic(placement.topics(volume.name).membership)
        await volume.start(*placement.NODES)
        await volume.append_each([b"two"])
        assert await volume.read() == [b"one", b"two"]


async def test_a_reply_that_waits_for_a_peers_broker_holds_up_no_other(
    volume: InProcessVolume, monkeypatch: pytest.MonkeyPatch
) -> None:
    publish = volume.bus.publish
    requests = placement.topics(volume.name).node_requests

    async def without_a1(records: Sequence[NewRecord]) -> list[Position]:
        if (records[0].topic, records[0].partition) == (requests, 0):
            await asyncio.Event().wait()
        return await publish(records)

    monkeypatch.setattr(volume.bus, "publish", without_a1)
    a1 = NodeClient(volume.bus, registry=volume.registry, clock=SystemClock(), volume=volume.name, reply_partition=0)
    assert await a1.request_all(["b1"], timeout_s=0.2) == {}
    assert await volume.read("b1") == []
