"""Clients of a volume: reads, appends in bulk, and replicas."""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import msgspec
import pytest
from tests.functions.volume import in_process_cluster
from tests.functions.volume.in_process_cluster import FaultyBus, InsideVolume, drawn
from tests.functions.volume.sample_events import E1, E2, ack, batch, truncation
from tests.support.waiting import eventually

from sixfold import capability, errors, publisher
from sixfold import clock as clocks
from sixfold.bus.base import Bus, TopicSpec
from sixfold_events import avro
from sixfold_events.type_registry import TypeRegistry
from sixfold_events.types.volume import VolumeBackupAdvanced, VolumeDurableAdvanced, VolumeReadReplied, VolumeRedoBatch
from sixfold_functions.volume import discovery, disk, metrics, node_client, settings, topics
from sixfold_functions.volume.cli import records as bulk
from sixfold_functions.volume.client import (
    AppendResult,
    ReadPointLostError,
    ReplicaBehindError,
    VolumeClient,
    VolumeReplica,
)
from sixfold_functions.volume.errors import VolumeLimitError
from sixfold_functions.volume.node_client import NodeUnavailableError
from sixfold_functions.volume.protocol import placement
from sixfold_functions.volume.protocol.replica import STAMPS_MAX, ConsistencyPoint, LagMeter, Replica
from sixfold_functions.volume.storage import node


async def test_records_of_one_byte_are_read_in_answers_that_their_topic_takes(volume: InsideVolume) -> None:
    async with volume.writer() as writer, volume.client() as client:
        for _ in range(6):
            await writer.append([b"1"] * 100_000)
        found = await client.read(1, 1_000_000, timeout_s=30.0)
        assert len(found.payloads) == 600_000


async def test_an_answer_that_can_never_be_stored_becomes_an_error_and_the_copy_answers_on(tmp_path: Path) -> None:
    small = TopicSpec(name=placement.topics("default").node_replies, partitions=1, record_bytes_max=3000)
    async with in_process_cluster.opened(tmp_path, small) as volume:
        await volume.start(*placement.COPIES)
        async with volume.writer() as writer, volume.client() as client:
            await writer.append([b"x" * 500] * 10)

            async def known() -> bool:
                return bool((await client.read(10, 1, copy="a1")).payloads)

            await eventually(known, "the copy knows that the records are durable")
            with pytest.raises(node_client.CorruptLogError, match=r"copy a1 cannot send .* request fewer records"):
                await client.read(1, 10, copy="a1", timeout_s=10.0)
            assert (await client.read(1, 2, copy="a1", timeout_s=10.0)).payloads == [b"x" * 500] * 2


async def test_what_is_announced_while_a_client_opens_is_heard(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    load = discovery.load

    async def meanwhile(bus: Bus, registry: TypeRegistry, name: str) -> tuple[discovery.MembershipView, int]:
        event = VolumeDurableAdvanced(volume=name, epoch=1, durable_lsn=7, append_offset=0)
        await bus.publish([publisher.record_of(event, source="/test", clock=clocks.SystemClock(), partition=0)])
        return await load(bus, registry, name)

    monkeypatch.setattr(discovery, "load", meanwhile)
    async with in_process_cluster.opened(tmp_path) as volume, volume.client() as client:
        await eventually(lambda: client.announced is not None, "the announcement is heard")
        assert client.announced is not None
        assert client.announced.durable_lsn == 7


@pytest.mark.parametrize("size", [0, 1, 63, 64, 8191, 8192, 524_288])
def test_the_size_of_an_encoded_record_is_counted_exactly(size: int) -> None:
    def encoded(count: int) -> int:
        event = VolumeReadReplied(
            volume="v", copy="a1", request_id="r", status=ack("a1", 1), payloads=[b"x" * size] * count
        )
        return len(avro.codec(VolumeReadReplied).encode(event))

    assert encoded(3) - encoded(2) == node.encoded_bytes(b"x" * size)


class Copies:
    """Copies that hold records up to their LSNs; those in `lost` have nothing any more when they are read."""

    def __init__(self, held: dict[str, int], lost: tuple[str, ...] = ()) -> None:
        self._held = held
        self._lost = lost
        self.read_from: list[str] = []

    def _answer(self, copy: str, **more: Any) -> VolumeReadReplied:
        return VolumeReadReplied(volume="default", copy=copy, request_id="", status=ack(copy, self._held[copy]), **more)

    async def ask_all(self, copies: list[str] | None = None, *, timeout_s: float) -> dict[str, VolumeReadReplied]:
        return {copy: self._answer(copy) for copy in self._held if copies is None or copy in copies}

    async def ask(self, copy: str, *, from_lsn: int, count: int, **_: Any) -> VolumeReadReplied:
        self.read_from.append(copy)
        last_lsn = 0 if copy in self._lost else min(self._held[copy], from_lsn + count - 1)
        found = [b"%d" % lsn for lsn in range(from_lsn, last_lsn + 1)]
        return self._answer(copy, payloads=found[:4])  # as much as one answer holds


def client(copies: Copies) -> VolumeClient:
    bus = SimpleNamespace(assign=lambda partitions, **_: None)
    made = VolumeClient(cast("Bus", bus), registry=capability.installed().registry)
    made._reader = copies  # type: ignore[assignment]
    return made


LEVEL = {"a1": 3, "a2": 10, "b1": 10, "b2": 10, "c1": 12}


@pytest.mark.parametrize(("lost", "read_from"), [((), {"a2"}), (("a2",), {"a2", "b1"})])
async def test_all_comes_from_one_copy_that_holds_the_read_point(lost: tuple[str, ...], read_from: set[str]) -> None:
    """From the next one where the first has lost what it had."""
    copies = Copies(LEVEL, lost)
    found = await client(copies).read(1, 100)
    assert found.payloads == [b"%d" % lsn for lsn in range(1, 11)]
    assert set(copies.read_from) == read_from


async def test_where_no_copy_holds_the_read_point_that_is_an_error_and_what_is_there_can_be_read() -> None:
    made = client(Copies({"a1": 3, "a2": 7}))
    made._announced = VolumeDurableAdvanced(volume="default", epoch=E1, durable_lsn=10, append_offset=0)
    with pytest.raises(NodeUnavailableError) as unreachable:
        await made.read(1, 100)
    assert "LSN 10 is durable, but no available copy (zone a: a1, a2; zone b: none; " in str(unreachable.value)
    assert "a2 has the most, up to LSN 7" in str(unreachable.value)
    assert len((await made.read(1, 7)).payloads) == 7, "all that is asked for is there"
    assert len((await made.read(1, 100, copy="a1")).payloads) == 3
    with pytest.raises(errors.UsageError, match="'d1' is not a copy of volume default; expected one of a1, a2, b1"):
        await made.read(1, 1, copy="d1")


LAST = 3000


class Batches:
    """All have batches of all sizes, and an answer holds 50 records; they answer when they like."""

    def __init__(self, seed: int, *, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(settings, "ANSWER_BYTES_MAX", 300)
        self._rng = random.Random(seed)
        self.batches: list[VolumeRedoBatch] = []
        while not self.batches or self._last(self.batches[-1]) < LAST:
            first = self._last(self.batches[-1]) + 1 if self.batches else 1
            self.batches.append(batch(first, min(first + self._rng.choice((1, 3, 20, 45)) - 1, LAST)))
        self.asked: list[tuple[int, int]] = []
        self.under_way = 0
        self.under_way_max = 0

    @staticmethod
    def _last(each: VolumeRedoBatch) -> int:
        return each.first_lsn + len(each.payloads) - 1

    async def read(self, first_lsn: int, last_lsn: int, *, turn: int) -> node_client.Part:
        assert first_lsn <= last_lsn
        self.asked.append((first_lsn, last_lsn))
        self.under_way += 1
        self.under_way_max = max(self.under_way, self.under_way_max)
        try:
            for _ in range(self._rng.randrange(9)):
                await asyncio.sleep(0)
        finally:
            self.under_way -= 1
        found: list[VolumeRedoBatch] = []
        for each in self.batches:
            if self._last(each) < first_lsn or each.first_lsn > last_lsn:
                continue
            if found and sum(len(held.payloads) for held in found) + len(each.payloads) > 50:
                break
            found.append(each)
        answer = VolumeReadReplied(volume="default", copy="a1", request_id="r", status=ack("a1", LAST))
        return node_client.Part(answer, found)


@pytest.mark.parametrize("seed", range(20))
async def test_concurrent_reads_return_every_record_in_order(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    copies = Batches(seed, monkeypatch=monkeypatch)
    ahead = node_client.ReadAhead(copies.read, LAST)
    lsn, payloads = 1, []
    while lsn <= LAST:
        part = await ahead.next(lsn)
        assert part is not None
        for each in part.batches:
            assert each.first_lsn <= lsn, "nothing is left out"
            payloads += each.payloads[lsn - each.first_lsn :]
            lsn = max(lsn, each.first_lsn + len(each.payloads))
    await ahead.close()
    assert payloads == [payload for each in copies.batches for payload in each.payloads]
    assert 2 <= copies.under_way_max <= node_client.QUESTIONS_MAX
    assert len(copies.asked) < 4 * LAST / 50, "most answers are about full"


async def test_what_nobody_wants_any_more_is_given_up(monkeypatch: pytest.MonkeyPatch) -> None:
    copies = Batches(1, monkeypatch=monkeypatch)
    ahead = node_client.ReadAhead(copies.read, LAST)
    await ahead.next(1)
    await ahead.next(51)
    await ahead.close()
    assert [task for task in asyncio.all_tasks() if task.get_name() == "volume-read-ahead"] == []


async def test_a_lost_quorum_in_the_middle_hides_nothing_that_was_acknowledged(volume: InsideVolume) -> None:
    records = [f"record {number}".encode() for number in range(1, 4001)]
    await volume.start("writer")
    some = asyncio.Event()

    async def lose() -> None:
        await some.wait()
        await volume.stop("a1", "a2", "b1")

    async with volume.client() as client:
        parts = [bulk.Part(number, [record]) for number, record in enumerate(records, 1)]
        losing = asyncio.create_task(lose())
        done = await bulk.append(client, parts, timeout_s=2.0, progress=lambda count: some.set())
        await losing
        assert 0 < done.skip < len(records)
        assert "3 of 6 copies respond" in done.error
        assert done.acknowledged[0].first_record == 1
        assert sum(each.last_record - each.first_record + 1 for each in done.acknowledged) == done.records
        assert {each.first_record for each in done.unknown} <= set(range(done.skip + 1, done.skip + 5))
        said = str(bulk.ended(done, len(records), "line"))
        assert f"lines 1 to {done.acknowledged[0].last_record} at LSN 1 to {done.acknowledged[0].last_lsn}" in said
        assert f"--skip {done.skip}" in said
        assert f"sixfold volume read --from {done.last_lsn + 1}" in said

        await volume.start("a1", "a2", "b1")
        rest = await bulk.append(client, bulk.parts(records, skip=done.skip), timeout_s=30.0)
        assert (rest.error, rest.skip) == ("", len(records))
        found = (await client.read(1, 10_000, timeout_s=10.0)).payloads
        for each in (*done.acknowledged, *rest.acknowledged):
            assert found[each.first_lsn - 1 : each.last_lsn] == records[each.first_record - 1 : each.last_record]


async def test_who_interrupts_it_is_told_what_is_durable_and_how_to_go_on() -> None:
    stopping = asyncio.Event()

    class Volume:
        appended = 0

        async def append(self, records: Sequence[bytes], *, timeout_s: float = 10.0) -> AppendResult:
            await asyncio.sleep(0)
            first, self.appended = self.appended + 1, self.appended + len(records)
            return AppendResult(first_lsn=first, last_lsn=self.appended)

    volume = Volume()
    parts = [bulk.Part(number, [b"x"]) for number in range(1, 101)]
    done = await bulk.append(volume, parts, timeout_s=1.0, progress=lambda count: stopping.set(), stopping=stopping)
    assert 0 < done.skip == done.records == volume.appended < 100
    assert f"Then: interrupted\nTo continue after record {done.skip}, " in str(bulk.ended(done, 100, "record"))


def test_a_record_that_is_too_large_is_named_before_anything_is_appended() -> None:
    lines = [b"x"] * 500 + [b"x" * 600_000]
    with pytest.raises(
        VolumeLimitError, match=r"line 501 has 600000 bytes; the maximum is 524288. Nothing was appended"
    ):
        bulk.checked(lines, "line")


def test_parts_are_bounded_in_records_and_bytes_and_begin_behind_what_is_skipped() -> None:
    records = [b"x"] * 450 + [b"y" * 200_000] * 3
    parts = bulk.parts(records, skip=50)
    numbers = [(part.first, part.last) for part in parts]
    assert numbers == [(51, 250), (251, 450), (451, 451), (452, 452), (453, 453)]
    assert [record for part in parts for record in part.records] == records[50:]


REFUSED = bulk.Appended(records=0, first_lsn=0, last_lsn=0, acknowledged=[], unknown=[], skip=0, error="no quorum")


def test_only_what_is_perhaps_durable_is_looked_for_and_in_the_volume_that_was_appended_to() -> None:
    assert str(bulk.ended(REFUSED, 5, "record")) == "no quorum"
    unknown = [bulk.Unknown(first_record=1, last_record=200), bulk.Unknown(first_record=201, last_record=300)]
    for last_lsn, said in (
        (0, "sixfold volume status --volume orders shows the last LSN"),
        (7, "sixfold volume read --from 8 --volume orders\n"),
    ):
        done = msgspec.structs.replace(REFUSED, unknown=unknown, last_lsn=last_lsn)
        assert said in str(bulk.ended(done, 300, "record", "orders"))


async def test_six_copies_without_a_writer_are_not_said_to_take_writes(volume: InsideVolume) -> None:
    assert (await volume.status()).writer_silent_s is None
    async with volume.writer() as writer:
        await writer.append([b"x"])
    just_now, later = await volume.status(), await volume.status(600)
    assert (just_now.writable, just_now.lacks_writer) == (True, False)
    assert "writes and reads" in drawn(just_now)
    assert (later.writable, later.lacks_writer) == (True, True)
    assert "no writes: the last batch of a writer came 10 min ago" in drawn(later)
    alarms = [next(iter(metrics.of_state(state))) for state in (just_now, later)]
    assert [(each.name, each.value) for each in alarms] == [
        ("sixfold_volume_writable", 1),
        ("sixfold_volume_writable", 0),
    ]


async def test_a_copy_that_is_down_and_a_lacking_backup_are_shown_while_writes_go_on(volume: InsideVolume) -> None:
    assert "no backup" not in drawn(await volume.status()), "there is nothing to be backed up"
    async with volume.writer() as writer:
        await writer.append([b"x"])
        await volume.stop("b1")
        found = drawn(await volume.status())
    assert "writes and reads; b1 is down: see sixfold status" in found
    assert "no backup has reported any of these records" in found


async def test_a_backup_that_fell_silent_is_seen_long_before_records_go_without_it(volume: InsideVolume) -> None:
    clock = clocks.SystemClock()
    for url, lsn in (("file:///old", 3), ("s3://bucket/x", 7), ("s3://bucket/x", 8)):
        event = VolumeBackupAdvanced(volume=volume.name, backup=url, last_lsn=lsn)
        await volume.bus.publish([publisher.record_of(event, source="/test", clock=clock)])
    just_now = await volume.status()
    assert [(each.url, each.last_lsn) for each in just_now.backups] == [("file:///old", 3), ("s3://bucket/x", 8)]
    assert "no report" not in drawn(just_now)
    assert drawn(await volume.status(5 * 3600)).count("no report for 5 h") == 2


async def test_disks_that_are_nearly_full_are_named(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    free = {"a1": disk.KEPT_BYTES - 1, "b2": disk.KEPT_BYTES + 300_000_000}
    monkeypatch.setattr(disk, "room", lambda folder: (free.get(folder.name, 1 << 40), 1 << 40))
    async with in_process_cluster.opened(tmp_path) as volume:
        await volume.start(*placement.COPIES)
        state = await volume.status()
    found = {copy.copy: (copy.free_bytes, copy.state) for copy in state.copies if copy.copy in free}
    assert found == {"a1": (0, "full"), "b2": (300_000_000, "up")}
    assert "the disks of a1, b2 are nearly full: at least 0 MB are free" in drawn(state)


def announcement(epoch: int, durable_lsn: int) -> VolumeDurableAdvanced:
    return VolumeDurableAdvanced(volume="default", epoch=epoch, durable_lsn=durable_lsn, append_offset=0)


def given(replica: Replica) -> list[tuple[int, int]]:
    """First and last LSN of each consistency point that is new."""
    return [(point.first_lsn, point.last_lsn) for point in replica.take_points()]


def test_a_gap_is_named_once_it_is_durable_and_what_a_copy_has_fills_it() -> None:
    replica = Replica("default")
    replica.on_redo(batch(5, 6, vdl=0))
    assert replica.missing() == (0, 0)
    replica.on_announcement(announcement(E1, 6))
    assert replica.missing() == (1, 4)
    replica.on_answer(ack("a1", 3), [batch(1, 2), batch(3, 3)])
    assert given(replica) == [(1, 2), (3, 3)]
    assert replica.missing() == (4, 4)
    replica.on_redo(batch(4, 4))
    assert given(replica) == [(4, 4), (5, 6)]


def test_a_word_of_a_newer_epoch_does_not_cover_what_is_held_of_an_older_one() -> None:
    replica = Replica("default")
    replica.on_redo(batch(1, 1))
    replica.on_announcement(announcement(E2, 1))
    assert given(replica) == []
    assert replica.missing() == (1, 1)
    replica.on_redo(batch(1, 1))
    assert replica.missing() == (1, 1), "the older writer's batch counts no more"
    behind = ack("a1", 1)
    replica.on_answer(behind, [batch(1, 1)])
    assert replica.missing() == (1, 1), "nor does a copy's that has not heard of the newer one"
    replica.on_answer(msgspec.structs.replace(behind, commit_lsn=1), [batch(1, 1)])
    assert given(replica) == [(1, 1)], "but what the copy knows to be durable does"


def test_a_volume_that_lost_what_was_durable_is_not_followed() -> None:
    replica = Replica("default")
    replica.on_redo(batch(1, 5))
    replica.on_announcement(announcement(E1, 5))
    assert given(replica) == [(1, 5)]
    replica.on_redo(truncation(E2, 3, source=E1))
    assert "began an epoch at LSN 3, but records up to LSN 5 were already durable" in replica.diverged

    other = Replica("default")
    other.on_redo(batch(1, 1))
    other.on_announcement(announcement(E2, 3))
    other.on_answer(ack("a1", 3, epoch=E2), [batch(1, 1, epoch=E2), batch(2, 3, epoch=E2, back=E1)])
    assert given(other) == [(1, 1)]
    assert "LSN 2 does not continue the durable record at LSN 1" in other.diverged


def test_it_begins_behind_what_the_caller_has_even_inside_of_a_batch() -> None:
    replica = Replica("default", start_lsn=2)
    replica.on_answer(msgspec.structs.replace(ack("a1", 4), commit_lsn=4), [batch(1, 4, points=[1, 3, 4])])
    assert given(replica) == [(3, 3), (4, 4)]


def test_what_waits_is_bounded_and_what_is_let_go_is_missing_later() -> None:
    replica = Replica("default", held_records_max=3)
    for lsn in (2, 3, 4, 5, 6):
        replica.on_redo(batch(lsn, lsn))
    assert replica.held()[0] == 3
    replica.on_announcement(announcement(E1, 6))
    replica.on_redo(batch(1, 1))
    assert given(replica) == [(lsn, lsn) for lsn in (1, 2, 3, 4)]
    assert replica.missing() == (5, 6)


def test_another_volume_is_another_volume() -> None:
    replica = Replica("other")
    replica.on_redo(batch(1, 1))
    replica.on_announcement(announcement(E1, 1))
    replica.on_answer(ack("a1", 1), [batch(1, 1)])
    assert (given(replica), replica.durable_lsn, replica.held()) == ([], 0, (0, 0))


def test_the_lag_is_the_time_from_durable_to_visible() -> None:
    lag = LagMeter()
    assert lag.behind_ms(0) is None
    lag.durable(5, 1000)
    lag.durable(9, 1040)
    lag.durable(9, 1060)
    assert lag.behind_ms(1050) == 50
    lag.applied(5, 1052)
    assert (lag.last_ms, lag.behind_ms(1070)) == (52, 30)
    lag.applied(9, 1075)
    assert (lag.last_ms, lag.behind_ms(9999)) == (35, 35)


def test_the_stamps_that_wait_are_bounded_and_the_oldest_stays() -> None:
    lag = LagMeter()
    for lsn in range(1, 10 * STAMPS_MAX):
        lag.durable(lsn, 1000 + lsn)
    assert len(lag._waiting) == STAMPS_MAX
    assert lag.behind_ms(1001 + 60_000) == 60_000


class Applied(list[ConsistencyPoint]):
    """What a replica applied, in order."""

    @property
    def records(self) -> list[bytes]:
        return [record for point in self for record in point.records]


@contextlib.asynccontextmanager
async def following(
    volume: InsideVolume, bus: Bus | FaultyBus | None = None, **given: Any
) -> AsyncIterator[tuple[VolumeReplica, Applied]]:
    """A replica and what it applied."""
    applied = Applied()
    async with VolumeReplica(bus or volume.bus, registry=volume.registry, **{"apply": applied.append, **given}) as made:
        yield made, applied


async def test_a_replica_catches_up_from_a_log_and_then_follows(volume: InsideVolume) -> None:
    async with volume.writer() as writer:
        for number in range(20):
            await writer.append([f"early {number}".encode()])
        large = [b"x" * 1000 for _ in range(2000)]
        await writer.append(large)
        async with following(volume, name="r1") as (replica, applied):
            await replica.reached(writer.durable_lsn, timeout_s=30.0)
            last = await writer.append([b"late", b"later"])
            assert await replica.reached(last.last_lsn, timeout_s=30.0) == last.last_lsn
            assert [len(point.records) for point in applied] == [*[1] * 20, 2000, 2]
            assert applied.records == [*(f"early {n}".encode() for n in range(20)), *large, b"late", b"later"]
            assert replica.read_point == last.last_lsn
            assert replica.lag.records == 0
            assert replica.lag.seconds is not None
        async with following(volume, start_lsn=last.last_lsn - 1) as (_, applied):
            await eventually(lambda: applied.records == [b"later"], "the rest of the last append comes")


async def test_a_quiet_volume_tells_its_replicas_at_once(volume: InsideVolume) -> None:
    async with volume.writer() as writer:
        await writer.succeeded.wait()
        async with following(volume, start_lsn=None) as (replica, applied):
            told_before = writer.outlet.told_lsn
            wrote = await writer.append([b"one"])
            await replica.reached(wrote.last_lsn)
            assert applied.records == [b"one"]
            announced = await topics.last_records(volume.bus, placement.topics("default").durable, 1)
            event = volume.registry.decode(announced[0].value, announced[0].headers)
            assert event.durable_lsn == wrote.last_lsn  # type: ignore[attr-defined]
            assert event.durable_at_ms > 0  # type: ignore[attr-defined]
            assert told_before < wrote.last_lsn


async def test_a_replica_leaves_a_partition_that_falls_silent(volume: InsideVolume) -> None:
    faulty = FaultyBus(volume.bus)
    async with volume.writer() as writer, following(volume, faulty, zone="b") as (replica, applied):
        assert replica.copy == "b1"
        await replica.reached((await writer.append([b"heard"])).last_lsn)
        faulty.silence(placement.topics("default").redo, ["b1"])
        wrote = await writer.append([b"not heard"])
        await replica.reached(wrote.last_lsn)  # announced, and read from a log
        await eventually(lambda: replica.copy == "b2", "another copy is followed")
        await replica.reached((await writer.append([b"heard again"])).last_lsn)
        assert applied.records == [b"heard", b"not heard", b"heard again"]


async def test_a_replica_begins_at_a_copy_that_answers(volume: InsideVolume) -> None:
    async with volume.writer() as writer:
        await volume.stop("b1")
        wrote = await writer.append([b"one"])
        for zone, copy in (("b", "b2"), ("c", "c1"), ("", "a1")):
            async with following(volume, zone=zone) as (replica, applied):
                assert (replica.copy, replica.copies[-1], replica.answering) == (copy, "b1", 5)
                await replica.reached(wrote.last_lsn)
                assert applied.records == [b"one"]


async def test_what_apply_raises_ends_the_replica_and_whoever_waits_learns_it(volume: InsideVolume) -> None:
    async def refuse(point: ConsistencyPoint) -> None:
        raise ArithmeticError(f"LSN {point.last_lsn}")

    async with volume.writer() as writer, following(volume, apply=refuse) as (replica, _):
        wrote = await writer.append([b"one"])
        with pytest.raises(ArithmeticError, match="LSN 1"):
            await replica.reached(wrote.last_lsn)
        with pytest.raises(ArithmeticError):
            await replica.ended()
        assert replica.read_point == 0


async def test_a_replica_that_does_not_reach_an_lsn_says_where_it_is(volume: InsideVolume) -> None:
    async with volume.writer() as writer, following(volume, name="r1") as (replica, _):
        await replica.reached((await writer.append([b"one"])).last_lsn)
        with pytest.raises(ReplicaBehindError, match=r"applied LSN 1 but not LSN 2 after 0.1 s \(known durable LSN: 1"):
            await replica.reached(2, timeout_s=0.1)


async def test_the_writer_counts_where_its_replicas_read_and_they_hear_the_mark(volume: InsideVolume) -> None:
    async with volume.writer() as writer:
        counted = writer.read_points.points
        async with following(volume, name="r1") as (replica, _):
            await replica.reached((await writer.append([b"one"])).last_lsn)
            with replica.reading() as point, writer.read_points.reading(writer.durable_lsn):
                await replica.reached((await writer.append([b"two"])).last_lsn)
                assert point() == 1
                await eventually(lambda: counted.readers().get("r1") == 1, "the writer counts the replica's read")
                assert sorted(counted.readers().values()) == [1, 1]
                writer.outlet.low_water = lambda durable_lsn: 2  # as if it had been silent for ten seconds
                await writer.append([b"three"])
                await eventually(lambda: replica.core.low_water_lsn == 2, "replicas hear of the mark")
                with pytest.raises(ReadPointLostError, match=r"r1 reads at LSN 1, but .* states from LSN 2 on"):
                    point()
            await eventually(lambda: counted.readers() == {"r1": 3}, "the replica reads the newest state again")
        await eventually(lambda: not counted.readers(), "one that stops says so")
