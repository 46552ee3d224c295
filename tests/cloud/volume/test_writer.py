"""The writer and those who append through the log: limits, deadlines, rejections, what a successor owes."""

from __future__ import annotations

import asyncio
import math
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from tests.cloud.volume import in_process_cluster
from tests.cloud.volume.in_process_cluster import LONG_TIMEOUTS, FaultyBus, InProcessVolume
from tests.cloud.volume.sample_events import E1, E2, ack, batch
from tests.support.timeouts import HANG_TIMEOUT_S
from tests.support.waiting import eventually

from sixfold.bus.base import NewRecord, RecordTooLargeError, TopicSpec
from sixfold.catalog import load_catalog
from sixfold.machine import clock as clocks
from sixfold.publisher import Publisher
from sixfold_events.formats import avro
from sixfold_events.types.volume import VolumeAppendRequested, VolumeReadReplied, VolumeRedoBatch
from sixfold_functions.volume import topics
from sixfold_functions.volume.client import (
    AppendResult,
    QuorumLostError,
    RequestRejectedError,
    StaleWriterError,
    VolumeLimitError,
    VolumeWriter,
)
from sixfold_functions.volume.nodes.node_client import NodeUnavailableError
from sixfold_functions.volume.protocol import placement, sequencer
from sixfold_functions.volume.protocol.tracker import QuorumTracker
from sixfold_functions.volume.settings import WriterSettings
from sixfold_functions.volume.writer import announcer, repair, retention
from sixfold_functions.volume.writer import redo_sender as senders
from sixfold_functions.volume.writer.append_queue import Deadlines
from sixfold_functions.volume.writer.append_requests import AppendRequests

LOST = ("a1", "a2", "b1")
REDO = placement.topics(placement.DEFAULT_VOLUME).redo


@in_process_cluster.on_virtual_time
async def test_a_writer_without_a_quorum_holds_a_bounded_number_of_bytes(tmp_path: Path) -> None:
    async with in_process_cluster.running(tmp_path) as volume:
        settings = WriterSettings(
            limits=sequencer.WriterLimits(window_bytes_max=1_000_000), waiting_bytes_max=1_000_000, append_timeout_s=2.0
        )
        record = b"x" * 100_000
        async with volume.writer(settings=settings) as writer:
            await writer.append([record])
            await volume.stop(*LOST)
            tasks = [asyncio.create_task(writer.append([record])) for _ in range(60)]

            def buffered_bytes() -> int:
                sent = writer.sequencer.window(1, 1 << 40)
                return sum(batch.payload_bytes for batch in sent) + writer.sequencer.count_waiting()[1]

            await eventually(lambda: buffered_bytes() >= 2_000_000, "the writer is full")
            assert buffered_bytes() <= 2_300_000
            outcomes = await asyncio.gather(*tasks, return_exceptions=True)
            assert all(isinstance(outcome, QuorumLostError) for outcome in outcomes), outcomes
            written = [outcome for outcome in outcomes if "None of its records was written" not in str(outcome)]
            assert len(written) <= 13
            await volume.start(*LOST)
            assert isinstance(await writer.append([record]), AppendResult)
            assert buffered_bytes() == 0


async def test_what_is_larger_than_a_volume_takes_is_rejected_at_once(volume: InProcessVolume) -> None:
    async with volume.writer() as writer, volume.client() as client:
        for append in (writer.append, client.append):
            with pytest.raises(VolumeLimitError, match="a record has 600000 bytes; the maximum is 524288"):
                await append([b"x" * 600_000])
            with pytest.raises(VolumeLimitError, match="an append needs at least one record"):
                await append([])
            with pytest.raises(VolumeLimitError, match=r"has 100001 records .* split it into several appends"):
                await append([b"x"] * 100_001)
        with pytest.raises(VolumeLimitError, match=r"over the bus has 900000 bytes; the maximum is 800000"):
            await client.append([b"x" * 450_000] * 2)
        assert (await writer.append([b"first"])).first_lsn == 1


async def test_a_request_that_the_writer_comes_to_after_its_deadline_is_rejected(volume: InProcessVolume) -> None:
    async with volume.client() as client:
        with pytest.raises(QuorumLostError, match="Check that its writer is running"):
            await client.append([b"nobody waits for it"], timeout_s=0.1)
    await volume.start("writer")
    async with volume.client(-3600) as late, volume.client() as client:
        with pytest.raises(RequestRejectedError, match="reached the writer after its deadline; nothing was written"):
            await late.append([b"an hour late"], timeout_s=30.0)
        await client.append([b"in time"], timeout_s=HANG_TIMEOUT_S)
        assert (await client.read(1, 10)).payloads == [b"in time"]


async def test_a_rejected_request_is_an_error_only_to_its_sender(volume: InProcessVolume) -> None:
    settings = WriterSettings(limits=sequencer.WriterLimits(record_bytes_max=100))
    async with volume.writer(settings=settings) as writer, volume.client() as client:
        writer.start_task(asyncio.create_task(AppendRequests(writer).run()))
        results = await asyncio.gather(
            *(client.append([b"x" * size], timeout_s=HANG_TIMEOUT_S) for size in (1, 200, 2)), return_exceptions=True
        )
        assert (results[0], results[2]) == (AppendResult(1, 1), AppendResult(2, 2))
        assert isinstance(results[1], RequestRejectedError)
        assert "a record has 200 bytes; the maximum is 100" in str(results[1])


async def test_requests_whose_ids_fill_a_batch_do_not_stop_the_writer(volume: InProcessVolume) -> None:
    async with volume.client() as client:  # it makes the topics
        requests = [
            VolumeAppendRequested(volume="default", request_id=f"{number}".rjust(size, "i"), records=[b"x"])
            for number, size in enumerate([*[600] * 2100, *[200] * 2100])
        ]
        publisher = Publisher(volume.bus, source="/tests")
        for start in range(0, len(requests), 300):
            await publisher.publish(*requests[start : start + 300])
        await volume.start("writer")
        assert (await client.append([b"behind them"], timeout_s=HANG_TIMEOUT_S)).last_lsn == 2101


async def test_a_successor_announces_what_its_predecessor_could_not(volume: InProcessVolume) -> None:
    """A writer makes an append durable and dies before it can announce that; its caller still waits."""
    bus = FaultyBus(volume.bus)
    async with volume.client() as client:
        async with VolumeWriter(bus, registry=volume.registry, name="first") as writer:
            await writer.recovered.wait()
            bus.rejected = {writer.topics.durable}
            writer.start_task(asyncio.create_task(AppendRequests(writer).run()))
            pending_append = asyncio.create_task(client.append([b"once"], timeout_s=HANG_TIMEOUT_S))
            await eventually(lambda: writer.durable_lsn == 1, "the append is durable")
        assert not pending_append.done()
        await volume.start("writer")
        assert await pending_append == AppendResult(1, 1)
        assert await client.append([b"next"], timeout_s=HANG_TIMEOUT_S) == AppendResult(2, 2)
        assert (await client.read(1, 10)).payloads == [b"once", b"next"]


async def test_a_successor_without_any_announcement_announces_the_newest_results_again(volume: InProcessVolume) -> None:
    durable = placement.topics(placement.DEFAULT_VOLUME).durable

    async def announced() -> list[int]:
        records = await topics.read_last_records(volume.bus, durable, 100)
        events: list[Any] = [volume.registry.decode(record.value, record.headers) for record in records]
        return [lsn for event in events for lsn in event.last_lsns]

    await volume.start("writer")
    async with volume.client() as client:
        for number in range(5):
            await client.append([f"record {number}".encode()], timeout_s=HANG_TIMEOUT_S)
    await volume.stop("writer")
    await volume.bus.delete_topic(durable)
    await volume.start("writer")
    assert await eventually(announced, "the results are announced") == [1, 2, 3, 4, 5]
    async with volume.client() as client:
        assert await client.append([b"next"], timeout_s=HANG_TIMEOUT_S) == AppendResult(6, 6)


async def test_a_foreign_record_among_the_announcements_does_not_stop_a_new_writer(volume: InProcessVolume) -> None:
    await volume.bus.publish([NewRecord(topic=placement.topics("default").durable, value=b"no event", partition=0)])
    async with volume.writer(settings=LONG_TIMEOUTS) as writer:
        await eventually(lambda: writer.recovered.is_set() or writer.failure, "the takeover ends")
        assert writer.failure is None


def unstarted() -> VolumeWriter:
    """A writer whose bus is a mock."""
    return VolumeWriter(mock.Mock(), registry=load_catalog().registry, name="test")


async def test_an_append_that_becomes_durable_at_its_deadline_is_not_called_unwritten() -> None:
    writer = unstarted()
    appending = asyncio.create_task(writer.appender.append([b"x"], timeout_s=math.inf))
    await asyncio.sleep(0)
    writer.sequencer.next_batch()
    [append] = writer.sequencer.on_durable(1)
    assert append.waiter is not None
    append.waiter.set_exception(TimeoutError())
    with pytest.raises(QuorumLostError, match="LSNs 1 to 1 may still become durable"):
        await appending


async def test_a_writer_that_closes_while_it_announces_publishes_each_result_once() -> None:
    async def publish(records: list[NewRecord]) -> None:
        await asyncio.sleep(0)

    writer = unstarted()
    writer.announcer.add([announcer.RequestResult("request", 1, 1)])
    with mock.patch.object(writer.bus, "publish", side_effect=publish) as published:
        await asyncio.gather(writer.announcer.flush(), writer.announcer.flush())
    assert published.call_count == 1


async def test_a_node_that_loses_its_log_during_the_search_for_old_records_counts_as_unavailable() -> None:
    empty = VolumeReadReplied(volume="default", node="a1", request_id="r", status=ack("a1", 0))
    before = mock.Mock(compacted_lsn=0, status=mock.Mock(commit_lsn=9))
    with pytest.raises(NodeUnavailableError, match="no longer has LSN 5"):
        await retention.find_first_lsn_since(
            mock.Mock(request=mock.AsyncMock(return_value=empty)), mock.Mock(), before, 0
        )


async def test_nodes_read_a_partition_that_was_recreated(volume: InProcessVolume) -> None:
    await volume.append_each([b"before"] * 5)
    await volume.stop(*placement.NODES)
    await volume.bus.delete_topic(REDO)
    await volume.start(*placement.NODES)
    async with volume.writer("next") as writer:
        last = await writer.append([b"after"])
        assert last == AppendResult(6, 6)
        await eventually(lambda: volume.is_caught_up(6), "all six are level")


async def test_clients_that_wait_share_a_batch(volume: InProcessVolume) -> None:
    clients = 8
    rounds = 20

    async def client(number: int) -> None:
        for _ in range(rounds):
            await writer.append([b"x"])
            for _ in range(number):  # some come back later than others
                await asyncio.sleep(0)

    volume.bus = FaultyBus(volume.bus)  # without links
    async with volume.writer() as writer:
        with mock.patch.object(writer.redo, "send", wraps=writer.redo.send) as send:
            await asyncio.gather(*(client(number) for number in range(clients)))
    sent = [call.args[0] for call in send.call_args_list]
    assert (
        rounds <= len([event for event in sent if isinstance(event, VolumeRedoBatch) and event.payloads]) <= 3 * rounds
    )


async def test_a_recovery_ignores_a_late_report_of_a_node_that_has_lost_its_log_since(tmp_path: Path) -> None:
    async with in_process_cluster.open_volume(tmp_path) as volume:
        writer = VolumeWriter(volume.bus, registry=volume.registry, name="new")
        epoch = writer.recovery.start()
        before = ack("a1", 0, epoch=epoch)
        for node_ack in (before, ack("a1", 0, epoch=epoch, incarnation=2, joining=True), before):
            writer.appender.on_ack(node_ack)
    assert writer.recovery.reports == {}


async def test_a_lost_acknowledgement_delays_the_next_batch_briefly(volume: InProcessVolume) -> None:
    """It may be lost on its way, and then only what follows shows the nodes that they lack it."""
    bus = FaultyBus(volume.bus)
    async with VolumeWriter(bus, registry=volume.registry, name="deaf", settings=LONG_TIMEOUTS) as writer:
        await writer.append([b"heard of"])
        bus.silence(writer.topics.acks, ["a1"])  # its partition is the topic's only one
        appends = [asyncio.create_task(writer.append([data])) for data in (b"one", b"two")]
        await eventually(lambda: writer.sequencer.last_lsn == 3, "both have LSNs")
        appends.append(asyncio.create_task(writer.append([b"three"])))
        await eventually(lambda: writer.sequencer.last_lsn == 4, "the third is sent, too")
        bus._silent.clear()
        assert [(await append).last_lsn for append in appends] == [2, 3, 4]


@pytest.mark.parametrize(
    ("epoch", "log_epoch", "expected"),
    [(E1, E1, [batch(1, 1)]), (E2, E1, []), (E2, E2, [])],
    ids=["ours", "moves", "moved"],
)
async def test_a_node_that_obeys_a_newer_writer_by_now_is_no_source(
    epoch: int, log_epoch: int, expected: object
) -> None:
    class Reader:
        """A node that has the record at LSN 1."""

        async def request(self, node: str, **options: Any) -> VolumeReadReplied:
            status = ack("a1", 1, epoch=epoch, log_epoch=log_epoch)
            value = avro.codec(VolumeRedoBatch).encode(batch(1, 1))
            return VolumeReadReplied(volume="default", node=node, request_id="r", status=status, batches=[value])

    gap_repair = repair.GapRepair(
        Reader(),  # type: ignore[arg-type]
        QuorumTracker(epoch=E1),
        registry=load_catalog().registry,
        clock=clocks.SystemClock(),
        redo=None,  # type: ignore[arg-type]
        limits=sequencer.WriterLimits(),
    )
    assert await gap_repair.read("a1", 1, 1) == expected


async def test_each_wait_ends_at_its_own_deadline_and_a_finished_one_is_not_kept() -> None:
    deadlines = Deadlines()
    finished, long, cancelled, short, at_once = (asyncio.Future[int]() for _ in range(5))
    finished.set_result(7)
    for waiter, timeout_s in ((finished, 60.0), (long, 60.0), (cancelled, 0.01), (short, 0.01), (at_once, 0.0)):
        deadlines.add(waiter, timeout_s)
    assert sum(map(len, deadlines._waiting.values())) == 4
    cancelled.cancel()
    for waiter in (at_once, short):
        with pytest.raises(TimeoutError):
            await waiter
    assert (cancelled.cancelled(), long.done()) == (True, False)
    deadlines.close()


async def test_what_may_be_sent_later_is_tried_again_and_what_can_never_be_ends_the_writer(tmp_path: Path) -> None:
    small = TopicSpec(name=REDO, partitions=len(placement.NODES), record_bytes_max=3000)
    async with in_process_cluster.running(tmp_path, small) as volume:
        volume.bus = bus = FaultyBus(volume.bus)
        async with volume.writer(settings=LONG_TIMEOUTS) as writer:
            bus.rejected = {REDO}
            later = asyncio.create_task(writer.append([b"later"]))
            await eventually(lambda: "no broker has volume.redo" in writer.sender.last_error, "the bus rejected it")
            bus.rejected = set()
            assert await later == AppendResult(1, 1)
            with pytest.raises(RecordTooLargeError):
                await writer.append([b"x" * 4000])


async def test_appends_are_acknowledged_without_a_zone_and_it_is_level_once_it_is_back(
    volume: InProcessVolume, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(senders, "STALL_S", 0.2)
    monkeypatch.setattr(senders, "QUEUE_BYTES_MAX", 20_000)
    volume.bus = bus = FaultyBus(volume.bus)
    async with volume.writer(settings=LONG_TIMEOUTS) as writer:
        await writer.append([b"all six"])
        bus.hang(REDO, ("c1", "c2"))
        for _ in range(15):
            last = await writer.append([b"x" * 2000])
        assert writer.sender.dropped > 0, "what waits for the zone is bounded"
        bus.heal()
        await eventually(lambda: volume.is_caught_up(last.last_lsn), "the zone is level")

        async def is_joint() -> bool:
            await writer.append([b"again"])
            return len(bus.calls[-1]) == len(placement.NODES)

        await eventually(is_joint, "all six get a batch in one call again")


async def test_a_writer_that_takes_over_without_a_zone_waits_for_no_stall(
    volume: InProcessVolume, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with volume.writer(settings=LONG_TIMEOUTS) as writer:
        await writer.append([b"all six"])
    monkeypatch.setattr(senders, "STALL_S", 3600)
    volume.bus = bus = FaultyBus(volume.bus)
    bus.hang(REDO, ("c1", "c2"))
    async with volume.writer(settings=LONG_TIMEOUTS) as writer:
        await eventually(writer.sender.has_capacity, "the writer may send")
        assert await writer.append([b"four"]) == AppendResult(2, 2)
        bus.heal()


@pytest.mark.slow
@pytest.mark.integrity
@in_process_cluster.on_virtual_time
async def test_a_zone_may_stop_and_one_more_node_stops_writes_only(tmp_path: Path) -> None:
    async with (
        in_process_cluster.running(tmp_path, name="orders") as volume,
        volume.writer(settings=LONG_TIMEOUTS) as writer,
        volume.client() as client,
    ):
        await writer.append([b"one", b"two"])
        await volume.stop("a1", "a2")
        await writer.append([b"three"])
        await volume.stop("b1")
        with pytest.raises(QuorumLostError) as lost:
            await writer.append([b"four"], timeout_s=1.0)
        assert lost.value.responding_nodes == ("b2", "c1", "c2")
        assert "3 of 6 nodes respond (zone a: none; zone b: b2; zone c: c1, c2)" in str(lost.value)
        assert "Start the others: sixfold volume serve orders" in str(lost.value)
        assert "may still become durable" in str(lost.value)
        assert (await client.read(1, 10, timeout_s=HANG_TIMEOUT_S)).payloads == [b"one", b"two", b"three"]
        assert (await client.status()).writable is False
        await volume.start("a1", "a2", "b1")
        last = await writer.append([b"five"])
        await eventually(lambda: volume.is_caught_up(last.last_lsn), "all six copies are level")


async def test_a_second_writer_fences_the_first_which_learns_why(volume: InProcessVolume) -> None:
    async with volume.writer("first") as first:
        await first.append([b"kept"])
        async with volume.writer("second") as second, volume.client() as client:
            with pytest.raises(StaleWriterError, match=r"writer first .* was replaced by second"):
                await first.append([b"too late"])
            assert second.epoch > first.epoch
            await second.append([b"new"])
            payloads = (await client.read(1, 10, timeout_s=HANG_TIMEOUT_S)).payloads
            assert (payloads[0], payloads[-1]) == (b"kept", b"new")


async def test_one_of_two_simultaneous_takeovers_succeeds_while_a_zone_is_down(volume: InProcessVolume) -> None:
    """A takeover then waits for the missing nodes. A writer that retries sooner would interrupt the other one forever."""
    await volume.stop("c1", "c2")
    settings = WriterSettings(grace_s=0.6)
    writers = [volume.writer(name, settings) for name in ("first", "second")]
    try:
        await asyncio.gather(*(writer.start() for writer in writers))
        await eventually(lambda: any(writer.recovered.is_set() for writer in writers), "a writer has taken over", 30.0)
    finally:
        for writer in writers:
            await writer.close()
