"""The writer and those who append through the log: limits, deadlines, refusals, what a successor owes."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
import structlog
from tests.functions.volume import in_process_cluster
from tests.functions.volume.in_process_cluster import FaultyBus, InsideVolume
from tests.functions.volume.sample_events import E1, E2, ack, batch
from tests.simulation.lossy import StillClock
from tests.support import buses
from tests.support.waiting import eventually

from sixfold import capability
from sixfold import clock as clocks
from sixfold.bus import reader
from sixfold.bus.base import Bus, RecordTooLargeError, TopicPartition
from sixfold.publisher import Publisher
from sixfold_events import Event, avro
from sixfold_events.types.volume import VolumeAppendRequested, VolumeDurableAdvanced, VolumeReadReplied, VolumeRedoBatch
from sixfold_functions.volume import topics
from sixfold_functions.volume.client import (
    AppendResult,
    QuorumLostError,
    RequestRefusedError,
    StaleWriterError,
    VolumeLimitError,
    VolumeWriter,
)
from sixfold_functions.volume.protocol import placement, sequencer
from sixfold_functions.volume.protocol.tracker import QuorumTracker
from sixfold_functions.volume.settings import WriterSettings
from sixfold_functions.volume.writer import redo_sender as senders
from sixfold_functions.volume.writer import repair
from sixfold_functions.volume.writer.append_queue import Deadlines
from sixfold_functions.volume.writer.append_requests import AppendRequests

LOST = ("a1", "a2", "b1")


async def test_a_writer_without_a_quorum_holds_a_bounded_number_of_bytes(volume: InsideVolume) -> None:
    settings = WriterSettings(
        limits=sequencer.Limits(window_bytes_max=1_000_000), waiting_bytes_max=1_000_000, append_timeout_s=2.0
    )
    record = b"x" * 100_000
    async with volume.writer(settings=settings) as writer:
        await writer.append([record])
        await volume.stop(*LOST)
        tasks = [asyncio.create_task(writer.append([record])) for _ in range(60)]

        def held() -> int:
            sent = writer.sequencer.window(1, 1 << 40)
            return sum(batch.payload_bytes for batch in sent) + writer.sequencer.waiting()[1]

        await eventually(lambda: held() >= 2_000_000, "the writer is full")
        assert held() <= 2_300_000
        done = await asyncio.gather(*tasks, return_exceptions=True)
        assert all(isinstance(each, QuorumLostError) for each in done), done
        written = [each for each in done if "None of its records was written" not in str(each)]
        assert len(written) <= 13
        await volume.start(*LOST)
        assert isinstance(await writer.append([record]), AppendResult)
        assert held() == 0


async def test_what_is_larger_than_a_volume_takes_is_refused_at_once(volume: InsideVolume) -> None:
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


async def test_a_request_that_the_writer_comes_to_after_its_deadline_is_refused(volume: InsideVolume) -> None:
    async with volume.client() as client:
        with pytest.raises(QuorumLostError, match="Check that its writer is running"):
            await client.append([b"nobody waits for it"], timeout_s=0.1)
    await volume.start("writer")
    async with volume.client(-3600) as late, volume.client() as client:
        with pytest.raises(RequestRefusedError, match="reached the writer after its deadline; nothing was written"):
            await late.append([b"an hour late"], timeout_s=30.0)
        await client.append([b"in time"], timeout_s=30.0)
        assert (await client.read(1, 10)).payloads == [b"in time"]


async def test_what_the_writer_refuses_is_an_error_to_the_one_who_asked_only(volume: InsideVolume) -> None:
    settings = WriterSettings(limits=sequencer.Limits(record_bytes_max=100))
    async with volume.writer(settings=settings) as writer, volume.client() as client:
        writer.start_task(asyncio.create_task(AppendRequests(writer).run()))
        results = await asyncio.gather(
            *(client.append([b"x" * size], timeout_s=30.0) for size in (1, 200, 2)), return_exceptions=True
        )
        assert (results[0], results[2]) == (AppendResult(1, 1), AppendResult(2, 2))
        assert isinstance(results[1], RequestRefusedError)
        assert "a record has 200 bytes; the maximum is 100" in str(results[1])


async def test_requests_whose_ids_fill_a_batch_do_not_stop_the_writer(volume: InsideVolume) -> None:
    async with volume.client() as client:  # it makes the topics
        requests = [
            VolumeAppendRequested(volume="default", request_id=f"{number}".rjust(size, "i"), records=[b"x"])
            for number, size in enumerate([*[600] * 2100, *[200] * 2100])
        ]
        publisher = Publisher(volume.bus, source="/tests")
        for start in range(0, len(requests), 300):
            await publisher.publish(*requests[start : start + 300])
        await volume.start("writer")
        assert (await client.append([b"behind them"], timeout_s=60.0)).last_lsn == 2101


async def test_a_successor_announces_what_its_predecessor_could_not(volume: InsideVolume) -> None:
    """A writer makes an append durable and dies before it can announce that; its caller still waits."""
    bus = FaultyBus(volume.bus)
    async with volume.client() as client:
        async with VolumeWriter(bus, registry=volume.registry, name="first") as writer:
            await writer.succeeded.wait()
            bus.refused = {writer.topics.durable}
            writer.start_task(asyncio.create_task(AppendRequests(writer).run()))
            asked = asyncio.create_task(client.append([b"once"], timeout_s=60.0))
            await eventually(lambda: writer.durable_lsn == 1, "the append is durable")
        assert not asked.done()
        await volume.start("writer")
        assert await asked == AppendResult(1, 1)
        assert await client.append([b"next"], timeout_s=30.0) == AppendResult(2, 2)
        assert (await client.read(1, 10)).payloads == [b"once", b"next"]


async def test_a_successor_without_any_announcement_announces_the_newest_results_again(volume: InsideVolume) -> None:
    durable = placement.topics(placement.DEFAULT_VOLUME).durable

    async def announced() -> list[int]:
        found: list[int] = []
        for record in await topics.last_records(volume.bus, durable, 100):
            event = volume.registry.decode(record.value, record.headers)
            assert isinstance(event, VolumeDurableAdvanced)
            found.extend(event.last_lsns)
        return found

    await volume.start("writer")
    async with volume.client() as client:
        for number in range(5):
            await client.append([f"record {number}".encode()], timeout_s=30.0)
    await volume.stop("writer")
    await volume.bus.delete_topic(durable)
    await volume.start("writer")
    assert await eventually(announced, "the results are announced") == [1, 2, 3, 4, 5]
    async with volume.client() as client:
        assert await client.append([b"next"], timeout_s=30.0) == AppendResult(6, 6)


async def test_copies_hear_again_of_a_partition_that_was_made_anew(volume: InsideVolume) -> None:
    await volume.append_each([b"before"] * 5)
    await volume.stop(*placement.COPIES)
    await volume.bus.delete_topic(placement.topics(placement.DEFAULT_VOLUME).redo)
    await volume.start(*placement.COPIES)
    async with volume.writer("next") as writer:
        last = await writer.append([b"after"])
        assert last == AppendResult(6, 6)
        await eventually(lambda: volume.is_level(6), "all six are level")


async def test_clients_that_wait_share_a_batch(volume: InsideVolume) -> None:
    clients, rounds = 8, 20
    async with volume.writer() as writer:
        await writer.append([b"first"])
        sizes: list[int] = []
        send = writer.outlet.send

        def counted(event: Event, *copies: str) -> None:
            if isinstance(event, VolumeRedoBatch) and event.payloads:
                sizes.append(len(event.payloads))
            send(event, *copies)

        writer.outlet.send = counted  # type: ignore[method-assign]

        async def client(number: int) -> None:
            for _ in range(rounds):
                await writer.append([b"x"])
                for _ in range(number):  # some come back later than others
                    await asyncio.sleep(0)

        await asyncio.gather(*(client(number) for number in range(clients)))
    assert sum(sizes) == clients * rounds
    assert len(sizes) <= 3 * rounds, sizes


async def test_a_recovery_ignores_a_late_report_of_a_copy_that_has_lost_its_log_since(tmp_path: Path) -> None:
    async with in_process_cluster.opened(tmp_path) as volume:
        writer = VolumeWriter(volume.bus, registry=volume.registry, name="new")
        epoch = writer.recovery.begin()
        before = ack("a1", 0, epoch=epoch)
        for each in (before, ack("a1", 0, epoch=epoch, incarnation=2, joining=True), before):
            writer.on_ack(each)
    assert writer.recovery.reports == {}


async def test_a_lost_acknowledgement_delays_the_next_batch_briefly(volume: InsideVolume) -> None:
    """It may be lost on its way, and then only what follows shows the copies that they lack it."""
    bus = FaultyBus(volume.bus)
    async with VolumeWriter(bus, registry=volume.registry, name="deaf", settings=in_process_cluster.PATIENT) as writer:
        await writer.append([b"heard of"])
        bus.silence(writer.topics.acks, ["a1"])  # its partition is the topic's only one
        appends = [asyncio.create_task(writer.append([data])) for data in (b"one", b"two")]
        await eventually(lambda: writer.sequencer.last_lsn == 3, "both have LSNs")
        appends.append(asyncio.create_task(writer.append([b"three"])))
        await eventually(lambda: writer.sequencer.last_lsn == 4, "the third is sent, too")
        bus._silent.clear()
        assert [(await each).last_lsn for each in appends] == [2, 3, 4]


@pytest.mark.parametrize(
    ("epoch", "log_epoch", "found"),
    [(E1, E1, [batch(1, 1)]), (E2, E1, []), (E2, E2, [])],
    ids=["ours", "moves", "moved"],
)
async def test_a_copy_that_obeys_a_newer_writer_by_now_is_no_source(epoch: int, log_epoch: int, found: object) -> None:
    class Reader:
        """A copy that has the record at LSN 1."""

        async def ask(self, copy: str, **asked: Any) -> VolumeReadReplied:
            status = ack("a1", 1, epoch=epoch, log_epoch=log_epoch)
            value = avro.codec(VolumeRedoBatch).encode(batch(1, 1))
            return VolumeReadReplied(volume="default", copy=copy, request_id="r", status=status, batches=[value])

    made = repair.GapRepair(
        Reader(),  # type: ignore[arg-type]
        QuorumTracker(epoch=E1),
        registry=capability.installed().registry,
        clock=clocks.SystemClock(),
        outlet=None,  # type: ignore[arg-type]
        limits=sequencer.Limits(),
    )
    assert await made.read("a1", 1, 1) == found


def waiters(count: int) -> list[asyncio.Future[int]]:
    return [asyncio.get_running_loop().create_future() for _ in range(count)]


async def test_what_is_not_there_in_time_is_a_timeout_and_the_others_wait_on() -> None:
    deadlines = Deadlines()
    long, short, done, at_once = waiters(4)
    for waiter, timeout_s in ((long, 60.0), (short, 0.01), (done, 0.01), (at_once, 0.0)):
        deadlines.add(waiter, timeout_s)
    done.set_result(7)
    with pytest.raises(TimeoutError):
        await at_once
    with pytest.raises(TimeoutError):
        await short
    assert await done == 7
    assert not long.done()
    again = waiters(1)[0]
    deadlines.add(again, 0.01)
    with pytest.raises(TimeoutError):
        await again
    assert not long.done()
    deadlines.close()


async def test_who_is_done_is_not_kept() -> None:
    deadlines = Deadlines()
    for waiter in waiters(1000):
        deadlines.add(waiter, 60.0)
        waiter.set_result(1)
    assert sum(map(len, deadlines._waiting.values())) == 1
    deadlines.close()


async def test_a_caller_that_is_cancelled_stays_cancelled() -> None:
    deadlines = Deadlines()
    waiter = waiters(1)[0]
    deadlines.add(waiter, 0.01)
    waiter.cancel()
    last = waiters(1)[0]
    deadlines.add(last, 0.02)
    with pytest.raises(TimeoutError):
        await last
    assert waiter.cancelled()
    deadlines.close()


REDO = placement.topics(placement.DEFAULT_VOLUME).redo
ACKS = placement.topics(placement.DEFAULT_VOLUME).acks
ALIVE = ("a1", "a2", "b1", "b2")


class HandClock(StillClock):
    """Its time moves by hand; who sleeps goes on at the loop's next turns."""

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(0.001)


class Rig:
    """A sender, its bus and its clock."""

    def __init__(self, bus: Bus) -> None:
        self.bus = FaultyBus(bus)
        self.clock = HandClock()
        self.rooms: list[int] = []
        self.channel = self.bus.channel(TopicPartition(ACKS, 0))
        self.sender = senders.PartitionSender(self.channel, REDO, b"key", clock=self.clock)
        self.sender.on_room = lambda: self.rooms.append(1)

    def send(self, *names: str) -> None:
        for name in names:
            self.sender.send(senders.EncodedBatch(name.encode(), ()), placement.COPIES)

    async def stored(self, copy: str) -> list[str]:
        """What is in a copy's partition."""
        partition = TopicPartition(REDO, placement.PARTITION[copy])
        end = (await self.bus.offsets(partition)).end
        async with self.bus.assign([partition]) as consumer:
            batches = reader.read_to_end(consumer, {partition: end})
            return [(record.value or b"").decode() async for records in batches for record in records]

    async def has(self, copies: tuple[str, ...], *names: str) -> None:
        for copy in copies:

            async def there(copy: str = copy) -> bool:
                return set(await self.stored(copy)) >= set(names)

            await eventually(there, f"{copy} has {names}")


@pytest.fixture
async def rig(tmp_path: Path) -> AsyncIterator[Rig]:
    structlog.configure(logger_factory=structlog.ReturnLoggerFactory())
    async with buses.open_bus(buses.Place("embedded:", tmp_path)) as bus:
        await bus.create_topics(topics.specs())
        made = Rig(bus)
        async with made.channel:
            yield made
            made.bus.heal()
            await made.sender.close()


async def test_a_call_that_hangs_splits_the_copies_and_the_others_go_on(rig: Rig) -> None:
    rig.send("one")
    await rig.has(placement.COPIES, "one")
    rig.bus.hang(REDO, ("c1", "c2"))
    await eventually(rig.sender.has_room, "the first call is over")
    rig.send("two", "three")
    assert not rig.sender.has_room()
    rig.clock.seconds += senders.STALL_S - 0.1
    rig.sender.check()
    assert not rig.sender.has_room(), "a slow call is not a dead zone yet"
    rig.clock.seconds += 0.2
    before = len(rig.rooms)
    rig.sender.check()
    assert rig.sender.has_room()
    assert len(rig.rooms) == before + 1, "whoever waits for room is told"
    rig.send("four", "five")
    await rig.has(ALIVE, "one", "two", "three", "four", "five")
    assert await rig.stored("c1") == ["one"]


async def test_after_the_zone_is_back_it_gets_what_waited_and_calls_are_joint_again(rig: Rig) -> None:
    rig.bus.hang(REDO, ("c1", "c2"))
    rig.send("one")
    rig.clock.seconds += senders.STALL_S + 1
    rig.sender.check()
    rig.send("two")
    await rig.has(ALIVE, "one", "two")
    rig.bus.heal()
    await rig.has(placement.COPIES, "one", "two")
    assert sorted(await rig.stored("c1")) == ["one", "two"]

    async def joint() -> bool:
        rig.bus.calls.clear()
        rig.send("again")
        await eventually(lambda: rig.bus.calls, "something is sent")
        return len(rig.bus.calls[0]) == len(placement.COPIES)

    await eventually(joint, "all six get it in one call")


async def test_a_full_lane_drops_records_and_delays_nobody(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(senders, "LANE_BYTES_MAX", 1000)
    rig.bus.hang(REDO, ("c1", "c2"))
    rig.send("first")
    rig.clock.seconds += senders.STALL_S + 1
    rig.sender.check()
    names = [f"{number:0100}" for number in range(30)]
    for name in names:
        rig.send(name)
        await rig.has(("a1",), name)
    await rig.has(ALIVE, *names)
    assert rig.sender.dropped == 2 * 20, "each of two lanes holds ten"
    rig.bus.heal()
    await rig.has(placement.COPIES, *names[:10])
    assert set(await rig.stored("c2")) == {"first", *names[:10]}


async def test_what_can_never_be_sent_ends_the_writer_and_what_may_be_is_tried_again(rig: Rig) -> None:
    rig.bus.refused = {REDO}
    rig.send("later")
    await eventually(lambda: rig.sender.last_error, "the bus refused it")
    assert "no broker has volume.redo" in rig.sender.last_error
    rig.bus.refused = set()
    await rig.has(placement.COPIES, "later")
    fatal: list[Exception] = []
    rig.sender.on_fatal = fatal.append
    rig.send("x" * 1_100_000)
    await eventually(lambda: fatal, "the sender gives up")
    assert isinstance(fatal[0], RecordTooLargeError)


async def test_appends_are_acknowledged_without_a_zone_and_it_is_level_once_it_is_back(
    volume: InsideVolume, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(senders, "STALL_S", 0.2)
    monkeypatch.setattr(senders, "LANE_BYTES_MAX", 20_000)
    volume.bus = bus = FaultyBus(volume.bus)
    async with volume.writer(settings=in_process_cluster.PATIENT) as writer:
        await writer.append([b"all six"])
        bus.hang(REDO, ("c1", "c2"))
        for _ in range(60):
            last = await writer.append([b"x" * 1000])
        bus.heal()
        await eventually(lambda: volume.is_level(last.last_lsn), "the zone is level")


async def test_a_writer_confirms_an_empty_volume_rarely(volume: InsideVolume) -> None:
    """Each confirmation costs six copies an fsync. An unused volume has nothing to restore that would need it."""
    settings = WriterSettings(heartbeat_s=0.05, idle_s=0.01, empty_heartbeat_s=3600.0)
    redo = TopicPartition(REDO, placement.PARTITION["a1"])

    async def end() -> int:
        return (await volume.bus.offsets(redo)).end

    async with volume.writer(settings=settings) as writer:
        begun = await end()
        for _ in range(3):
            await writer.wait_change()  # the idle writer's ticks, each ten times as long as `heartbeat_s`
        assert await end() <= begun + 1
        assert (await writer.append([b"first"])).first_lsn == 1
        written = await end()

        async def confirmed() -> bool:
            return await end() >= written + 5

        await eventually(confirmed, "the records are confirmed again and again")


async def test_a_zone_may_stop_and_one_more_copy_stops_writes_only(tmp_path: Path) -> None:
    async with in_process_cluster.opened(tmp_path, name="orders") as volume:
        await volume.start(*placement.COPIES)
        async with volume.writer(settings=in_process_cluster.PATIENT) as writer, volume.client() as client:
            await writer.append([b"one", b"two"])
            await volume.stop("a1", "a2")
            await writer.append([b"three"])
            await volume.stop("b1")
            with pytest.raises(QuorumLostError) as lost:
                await writer.append([b"four"], timeout_s=1.0)
            assert lost.value.answering == ("b2", "c1", "c2")
            assert "3 of 6 copies respond (zone a: none; zone b: b2; zone c: c1, c2)" in str(lost.value)
            assert "Start the others: sixfold volume serve orders" in str(lost.value)
            assert "may still become durable" in str(lost.value)
            assert (await client.read(1, 10, timeout_s=10.0)).payloads == [b"one", b"two", b"three"]
            assert (await client.status()).writable is False
            await volume.start("a1", "a2", "b1")
            last = await writer.append([b"five"])
            await eventually(lambda: volume.is_level(last.last_lsn), "all six copies are level")


async def test_a_second_writer_fences_the_first_which_learns_why(volume: InsideVolume) -> None:
    async with volume.writer("first") as first:
        await first.append([b"kept"])
        async with volume.writer("second") as second, volume.client() as client:
            with pytest.raises(StaleWriterError, match=r"writer first .* was replaced by second") as stale:
                await first.append([b"too late"])
            assert stale.value.successor == "second"
            assert second.epoch > first.epoch
            await second.append([b"new"])
            payloads = (await client.read(1, 10, timeout_s=10.0)).payloads
            assert (payloads[0], payloads[-1]) == (b"kept", b"new")
