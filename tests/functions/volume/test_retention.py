"""Which records a volume deletes (rules, readers, backups), which segments go with them, and what a crash leaves."""

from __future__ import annotations

import contextlib
import math
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any
from unittest import mock

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.functions.volume import in_process_cluster, simulated_nodes
from tests.functions.volume.backup import sample_backups
from tests.functions.volume.in_process_cluster import InsideVolume
from tests.simulation.world import World
from tests.simulation.writer import Writer, settle
from tests.support import waiting

from sixfold import clock, errors, publisher
from sixfold import clock as clocks
from sixfold_events.types.volume import VolumeBackupAdvanced, VolumeRedoBatch
from sixfold_functions.volume import settings
from sixfold_functions.volume.backup import uploader
from sixfold_functions.volume.cli import retention as commands
from sixfold_functions.volume.client import ConsistencyPoint, ReplicaOvertakenError, VolumeReplica, VolumeWriter
from sixfold_functions.volume.disk import LogDamagedError
from sixfold_functions.volume.node_client import CompactedError
from sixfold_functions.volume.protocol import repair
from sixfold_functions.volume.protocol.acceptor import entry_of
from sixfold_functions.volume.protocol.log import End, Entry, PrefixState
from sixfold_functions.volume.protocol.retention import Needs, ReadPoints, collectable_lsn, first_kept, highest_lsn
from sixfold_functions.volume.storage import index, scrub
from sixfold_functions.volume.writer import retention


def test_without_readers_the_mark_follows_the_durable_lsn_at_a_distance() -> None:
    points = ReadPoints(10.0)
    assert points.low_water(100, 0.0) == (0, [])
    assert points.low_water(200, 5.0) == (0, [])
    assert points.low_water(300, 10.0) == (100, [])
    assert points.low_water(400, 15.0) == (200, [])


def test_a_reader_that_is_silent_is_dropped_and_comes_too_late_afterwards() -> None:
    points = ReadPoints(10.0)
    points.low_water(100, 0.0)
    points.hold("r1", 50, 0.0)
    points.hold_here("report", 60)
    assert points.low_water(100, 10.0) == (50, [])
    assert points.low_water(100, 10.1) == (60, ["r1"])
    assert not points.hold("r1", 50, 10.2)
    assert points.readers() == {"report": 60}
    assert points.hold("r1", 100, 10.3)
    assert not points.hold_here("late", 59)
    points.release("report")
    assert points.low_water(100, 10.4) == (100, [])


STEPS = st.tuples(
    st.sampled_from(["hold", "here", "release", "look"]), st.sampled_from("abc"), st.integers(0, 30), st.floats(0, 8)
)


@given(st.lists(STEPS, max_size=60))
def test_the_low_water_mark_never_decreases_or_passes_a_reader(steps: list[tuple[str, str, int, float]]) -> None:
    points, now, durable, mark = ReadPoints(10.0), 0.0, 0, 0
    points.low_water(durable, now)
    alive: dict[str, tuple[int, float]] = {}  # each reader's LSN, and when it was last heard
    for what, reader, written, passed_s in steps:
        lsn, heard = alive.get(reader, (durable, now))
        now, durable = now + passed_s, durable + written
        if what == "hold":
            if points.hold(reader, lsn, now):
                alive[reader] = lsn, now
            else:
                assert now - heard > 10.0, "a reader that is alive is never refused"
        elif what == "here" and points.hold_here(reader, durable):
            alive[reader] = durable, math.inf
        elif what == "release":
            points.release(reader)
            alive.pop(reader, None)
        found, lost = points.low_water(durable, now)
        for name in lost:
            assert now - alive.pop(name)[1] >= 10.0
        assert mark <= found <= min([durable, *(lsn for lsn, _ in alive.values())])
        mark = found


pytestmark = pytest.mark.timeout(120)
CLOCK = clocks.SystemClock()
SEGMENT = 20_000


@pytest.fixture
async def volume(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[InsideVolume]:
    """Six copies with small segments, and a rule that is looked at ten times a second."""
    in_process_cluster.collect_soon(monkeypatch, SEGMENT)
    monkeypatch.setattr(retention, "LOOK_S", 0.1)
    async with in_process_cluster.running(tmp_path) as made:
        yield made


async def appended(writer: VolumeWriter, times: int) -> None:
    """Ten records and 4,000 bytes each time."""
    for number in range(times):
        await writer.append([f"{number}".encode().ljust(400)] * 10)


async def kept(volume: InsideVolume) -> dict[str, tuple[int, int]]:
    """Each copy's floor, and the bytes of its log."""
    async with volume.client() as client:
        answers = await client.reader.ask_all()
    return {name: (answer.compacted_lsn, answer.log_bytes) for name, answer in answers.items()}


async def floors(volume: InsideVolume) -> set[int]:
    return {floor for floor, _ in (await kept(volume)).values()}


async def say(volume: InsideVolume, lsn: int, *, days_ago: int = 0) -> None:
    """A backup says up to where it has everything."""
    event = VolumeBackupAdvanced(volume=volume.name, backup="file:///away", last_lsn=lsn)
    record = publisher.record_of(event, source="/test", clock=CLOCK)
    stamp = clocks.now_ms(CLOCK) - days_ago * 24 * 3_600_000
    await volume.bus.publish([msgspec.structs.replace(record, timestamp_ms=stamp)])


async def rule(volume: InsideVolume, *, age_ms: int = 0, bytes_max: int = 0) -> None:
    await commands.set_rule(volume.bus, volume.name, age_ms, bytes_max, clock=CLOCK)


async def given_up(volume: InsideVolume, writer: VolumeWriter) -> None:
    """Give up all that is there; returns once the writer knows."""
    lsn = writer.durable_lsn
    await retention.trim(volume.bus, volume.name, lsn, clock=CLOCK)
    await waiting.eventually(lambda: writer.read_points.holders.trimmed_lsn >= lsn, "the writer is told")


async def trimmed(volume: InsideVolume, writer: VolumeWriter, *, above: int = 0) -> None:
    """Write and give all of it up until all copies keep only records above `above`."""

    async def have_let_go() -> bool:
        await appended(writer, 10)
        await given_up(volume, writer)
        return min(await floors(volume)) > above

    await waiting.eventually(have_let_go, "records are let go of", 60.0)


@pytest.mark.slow
async def test_records_stay_while_a_backup_says_that_it_lacks_them(volume: InsideVolume) -> None:
    """Over writers, and though it said so days ago."""
    await say(volume, 0, days_ago=30)
    for name in ("first", "next"):
        async with volume.writer(name) as writer:
            await appended(writer, 30)
            await given_up(volume, writer)
            await appended(writer, 30)
            assert await floors(volume) == {0}
            if name == "next":
                await say(volume, writer.durable_lsn)
                await trimmed(volume, writer, above=100)


@pytest.mark.slow
async def test_a_log_lets_go_of_what_its_user_gives_up_and_of_nothing_else(volume: InsideVolume) -> None:
    async def trim(before: str) -> commands.Trimmed:
        return await commands.give_up(volume.bus, volume.name, before, registry=volume.registry, clock=CLOCK)

    async with volume.writer() as writer, volume.client() as client:
        await appended(writer, 30)
        moment = clock.text(clocks.now_ms(CLOCK) + 1)
        await waiting.eventually(lambda: clocks.now_ms(CLOCK) > clock.ms(moment), "a later stamp")
        first_lsn = writer.durable_lsn + 1
        await appended(writer, 30)
        assert await floors(volume) == {0}
        with pytest.raises(commands.NotTrimmedError, match="expected an LSN from 1 to"):
            await trim("1000000")
        assert (await trim("100")).first_lsn == 100
        assert (await trim(moment)).first_lsn == first_lsn

    async with volume.writer("next") as writer, volume.client() as client:

        async def has_gone() -> bool:
            await appended(writer, 1)
            return 100 < (await kept(volume))["b2"][0] < first_lsn

        await waiting.eventually(has_gone, "records are let go of", 60.0)
        compacted_lsn = (await kept(volume))["b2"][0]
        with pytest.raises(CompactedError, match=rf"has records from LSN {compacted_lsn + 1} on, .*deleted.*restore"):
            await client.read(compacted_lsn, 5, copy="b2")
        assert len((await client.read(compacted_lsn + 1, 5, copy="b2")).payloads) == 5
        state = await client.status()
        assert {copy.copy: copy.first_lsn for copy in state.copies}["b2"] == compacted_lsn + 1
        assert "records are kept from LSN" in in_process_cluster.drawn(state)


@pytest.mark.slow
async def test_a_backup_or_a_replica_that_needs_deleted_records_is_told_so(volume: InsideVolume) -> None:
    """A backup has every record from the first on; half of one would restore nothing."""
    async with volume.writer() as writer:
        await trimmed(volume, writer)
        backup = sample_backups.archive_of()
        service = sample_backups.service(volume, backup)
        service._former = {"s3://lost"}
        with pytest.raises(uploader.OvertakenError, match="it must have every record"):
            await service.once()
        assert not service._former, "the nodes keep no records for the earlier place"
        assert backup.pieces == set()
        applied: list[ConsistencyPoint] = []
        async with VolumeReplica(volume.bus, registry=volume.registry, apply=applied.append) as late:
            with pytest.raises(ReplicaOvertakenError, match=r"needs LSN 1, but .* have records from .*start_lsn=None"):
                await late.reached(1, timeout_s=60.0)
        assert applied == []
        new = VolumeReplica(volume.bus, registry=volume.registry, apply=applied.append, start_lsn=None)
        async with new as replica:
            done = await writer.append([b"new"])
            await replica.reached(done.last_lsn, timeout_s=30.0)
        assert applied[-1].records == [b"new"]


@pytest.mark.slow
async def test_a_log_stays_as_large_as_its_rule_says(volume: InsideVolume, monkeypatch: pytest.MonkeyPatch) -> None:
    """Over writers, and although a backup lacks the records: it was silent for longer than the writer waits."""
    monkeypatch.setenv("SIXFOLD_VOLUME_BACKUP_WAIT_HOURS", f"{1.0 / 3600}")
    await say(volume, 0)
    largest = 5 * SEGMENT
    await rule(volume, bytes_max=largest)
    for name in ("first", "next"):
        async with volume.writer(name) as writer:
            sizes: list[int] = []

            async def is_trimmed(writer: VolumeWriter = writer, sizes: list[int] = sizes) -> bool:
                await appended(writer, 1)
                found = await kept(volume)
                sizes.extend(size for floor, size in found.values() if floor)
                return all(floor > 0 and size < largest + 3 * SEGMENT for floor, size in found.values())

            await waiting.eventually(is_trimmed, "the logs are as large as they may be", 60.0)
            assert min(sizes) > largest - SEGMENT
    await rule(volume)
    assert await retention.rule_of(volume.bus, volume.registry, volume.name) is None


@pytest.mark.slow
async def test_records_go_once_they_are_older_than_the_rule_says_and_none_before(volume: InsideVolume) -> None:
    async with volume.writer() as writer:
        await appended(writer, 30)
        last_lsn, at_ms = writer.durable_lsn, clocks.now_ms(CLOCK)
        await rule(volume, age_ms=3_600_000)
        await appended(writer, 10)
        assert await floors(volume) == {0}
        await rule(volume, age_ms=700)

        async def has_gone() -> bool:
            await appended(writer, 1)
            return min(await floors(volume)) > 0 and writer.read_points.holders.trimmed_lsn >= last_lsn

        await waiting.eventually(has_gone, "all that was old is given up", 60.0)
        assert clocks.now_ms(CLOCK) - at_ms > 700


def test_ages_and_sizes_need_a_unit() -> None:
    assert commands.parsed("7d", None, forever=False) == (604_800_000, 0)
    assert commands.parsed("90m", "2GiB", forever=False) == (5_400_000, 2 << 30)
    assert commands.parsed(None, "512MiB", forever=False) == (0, 512 << 20)
    for age, size in (("7", None), ("0d", None), ("-1d", None), (None, "10GB"), ("week", "1GiB")):
        with pytest.raises(errors.UsageError, match=r"expected .* for example"):
            commands.parsed(age, size, forever=False)


def test_a_backup_is_waited_for_until_somebody_gives_it_up() -> None:
    assert settings.writer_settings({"SIXFOLD_VOLUME_BACKUP_WAIT_HOURS": "1.5"}).backup_wait_s == 5400.0
    assert settings.writer_settings({}).backup_wait_s == math.inf
    with pytest.raises(errors.UsageError, match="SIXFOLD_VOLUME_BACKUP_WAIT_HOURS=day: expected a number of hours"):
        settings.writer_settings({"SIXFOLD_VOLUME_BACKUP_WAIT_HOURS": "day"})


COLLECTED_BYTES = 4_000
ALL = 1 << 40


class TrimmedVolume:
    """Six copies, and writers that tell them what their user gave up and what every backup has."""

    def __init__(self, *, trimmed_lsn: int = ALL, backup_lsn: int = ALL, **given: Any) -> None:
        self.world = World(3, **{"segment_bytes_max": COLLECTED_BYTES, **given})
        self.trimmed_lsn = trimmed_lsn
        self.backup_lsn = backup_lsn
        self.world.writer_made = self._made
        self.follow("w0")

    def _made(self, writer: Writer) -> None:
        writer.outlet.low_water = lambda durable_lsn: durable_lsn
        writer.outlet.held = lambda low_water_lsn: (min(low_water_lsn, self.backup_lsn), self.trimmed_lsn)

    def follow(self, name: str) -> None:
        """Another writer comes."""
        self.writer = Writer(self.world, name)
        settle(self.world, self.writer)

    def write(self, appends: int = 300) -> None:
        """So many appends, each delivered to the copies that run."""
        for _ in range(appends):
            self.writer.append(self.world.rng.choice([1, 2, 7]))  # the last takes two batches
            self.world.deliver_all()
            self.writer.listen()
        settle(self.world, self.writer, rounds=3)

    def trim(self, lsn: int) -> None:
        """Give up what lies up to there; copies let go of it once they hear so."""
        self.trimmed_lsn = lsn
        self.write(3)

    def floors(self) -> dict[str, int]:
        return {name: copy.compacted_lsn for name, copy in self.world.copies.items()}

    def batches(self, copy: str) -> list[VolumeRedoBatch]:
        """All that a copy keeps."""
        made = self.world.copies[copy]
        return self.world.batches(copy, made.compacted_lsn + 1, made.node.prefix.complete_lsn)

    def records(self, copy: str) -> list[bytes]:
        return [payload for batch in self.batches(copy) for payload in batch.payloads]

    def bytes_of(self, copy: str) -> int:
        """Of all files in the copy's folder."""
        disk, folder = self.world.disks[copy], Path("/volume") / copy
        return sum(disk.size(folder / name) for name in disk.names(folder))

    def is_level(self) -> bool:
        """Whether copy a1 has the records that b1 has, as far as both keep them."""
        mine, others = self.records("a1"), self.records("b1")
        shared = min(len(mine), len(others))
        ends = {self.world.copies[copy].node.prefix.complete_lsn for copy in ("a1", "b1")}
        return mine[len(mine) - shared :] == others[len(others) - shared :] and len(ends) == 1


NEEDS = Needs(commit_lsn=90, low_water_lsn=80, backup_lsn=70, trimmed_lsn=60)


@pytest.fixture(params=[False, True], ids=["plain", "encrypted"])
def collected(request: pytest.FixtureRequest) -> TrimmedVolume:
    made = TrimmedVolume(trimmed_lsn=600, encrypted=request.param)
    made.write()
    assert min(made.floors().values()) > 100
    return made


@pytest.mark.parametrize(
    ("changed", "lsn"),
    [
        ({}, 60),
        ({"trimmed_lsn": 100}, 70),
        ({"trimmed_lsn": 100, "backup_lsn": 100}, 80),
        ({"trimmed_lsn": 100, "backup_lsn": 100, "low_water_lsn": 100}, 90),
        ({"trimmed_lsn": 0}, 0),
        ({"trimmed_lsn": 100, "backup_lsn": 0}, 0),
    ],
)
def test_a_record_goes_once_none_of_those_who_need_it_does_any_more(changed: dict[str, int], lsn: int) -> None:
    assert collectable_lsn(NEEDS._replace(**changed)) == lsn


def _entry(first: int, last: int) -> Entry[int]:
    return Entry(first, last, 1, 1, last, 0, 0)


def test_all_that_a_checkpoint_knows_lies_before_it() -> None:
    state = PrefixState(End(5), [_entry(6, 9)], [], [], None, 99)
    assert highest_lsn(state) == 9
    for each in ({"staged": [_entry(10, 12)]}, {"islands": [_entry(11, 12)]}, {"entries": [_entry(6, 12)]}):
        assert highest_lsn(msgspec.structs.replace(state, **each)) == 12


@pytest.mark.parametrize(("lsn", "kept"), [(0, 1), (9, 1), (10, 2), (29, 2), (30, 4), (40, 5), (1000, 5)])
def test_the_log_begins_with_a_segment_before_which_all_may_go(lsn: int, kept: int) -> None:
    highest: dict[int, int | None] = {2: 10, 3: None, 4: 30, 5: 40}
    assert first_kept(1, 5, lsn, lambda segment: highest[segment]) == kept


def test_a_volume_whose_user_keeps_little_takes_bounded_room_however_much_is_written() -> None:
    made = TrimmedVolume()
    for _ in range(3):
        made.write(200)
        for copy in made.world.copies:
            assert made.bytes_of(copy) < 20 * COLLECTED_BYTES, copy
            assert len(made.world.disks[copy].segments()) < 12
            assert made.world.disks[copy].size(Path("/volume") / copy / "index") < 200 * index.ROW_BYTES
    assert made.is_level()


def test_a_start_begins_with_the_floor_and_the_index_can_be_made_anew(collected: TrimmedVolume) -> None:
    before = collected.records("a1"), collected.floors()["a1"]
    for lost in ("", "index"):
        simulated_nodes.restart(collected.world, lost=lost)
        assert (collected.records("a1"), collected.floors()["a1"]) == before
        assert collected.is_level()
    collected.write(50)
    assert collected.is_level()


async def test_a_damaged_row_of_a_deleted_segment_is_deleted_too() -> None:
    made = TrimmedVolume(trimmed_lsn=0)
    copy = made.world.copies["a1"]
    copy.collector.rows_min = ALL
    made.write(100)
    made.trim(200)
    made.world.disks["a1"].damage(simulated_nodes.A1 / "index", index.ROW_BYTES)
    copy.mender().rows.suspect = True
    scrubber = scrub.Scrubber(copy, mock.Mock(), registry=mock.Mock(), clock=made.world.clock, report=mock.AsyncMock())
    await scrubber._repair_found_damage()
    assert (scrubber.damaged, made.is_level()) == (0, True)


def test_a_copy_starts_whose_first_record_was_not_settled_when_its_second_segment_began() -> None:
    collected = TrimmedVolume(encrypted=True, segment_bytes_max=1 << 20)
    collected.writer.append()
    collected.world.deliver_all()
    a1, keys = collected.world.copies["a1"], collected.world.keys["a1"]
    assert (a1.node.prefix.complete_lsn, a1.node.commit_lsn) == (1, 0)
    for floors in (range(1, 2), range(100, 1500)):
        a1.rotate(keys.fresh(), reencrypt=False)
        collected.write()
        collected.world.kill("a1")
        collected.world.start("a1")
        a1 = collected.world.copies["a1"]
        assert a1.compacted_lsn in floors
        assert collected.is_level()


def test_a_torn_slot_of_the_floor_leaves_the_other(collected: TrimmedVolume) -> None:
    """The segments are there until the newer one is synced."""
    compacted_lsn = collected.floors()["a1"]
    collected.world.copies["a1"].close()
    path = simulated_nodes.A1 / "floor"
    for position in (3, 515):  # one of them is the newer
        data = collected.world.disks["a1"].open(path).read_at(0, 1024)
        collected.world.disks["a1"].damage(path, position)
        try:
            collected.world.start("a1")
            assert collected.floors()["a1"] == compacted_lsn
        except LogDamagedError:  # the older one names segments that are gone by now: nothing is guessed
            pass
        collected.world.copies["a1"].close()
        collected.world.disks["a1"].write(path, data)
    collected.world.start("a1")
    assert collected.is_level()


def test_a_loss_of_power_at_any_point_of_a_collection_loses_nothing() -> None:
    change, done = 0, False
    while not done:
        change += 1
        made = TrimmedVolume(backup_lsn=0)
        made.write(120)
        made.backup_lsn = ALL
        a1, disk = made.world.copies["a1"], made.world.disks["a1"]
        a1.node.backup_lsn = ALL
        simulated_nodes.crash_at(disk, change)
        with contextlib.suppress(simulated_nodes.Crash):
            assert a1.collector.collect()
            done = True
        disk.before = lambda: None
        made.world.lose_power("a1")
        made.world.start("a1")
        made.write(3)
        assert made.is_level()
        assert made.floors()["a1"] > 50
        held = [int(path.name[:8]) for path in disk.segments()]
        assert held == list(range(held[0], held[-1] + 1))
        assert made.bytes_of("a1") < made.bytes_of("b1") + 5 * COLLECTED_BYTES
    assert change > 9


def test_a_copy_whose_disk_is_full_lets_go_of_garbage_at_its_start() -> None:
    made = TrimmedVolume()
    made.world.copies["a1"].collector.collect = lambda: False  # type: ignore[method-assign]
    made.write(200)
    disk = made.world.disks["a1"]
    assert len(disk.segments()) > 8
    disk.room_bytes = 0
    made.writer.append()
    made.world.deliver("a1")
    assert "a1" not in made.world.copies  # it ended
    disk.room_bytes = 0
    made.world.start("a1")
    assert len(disk.segments()) <= 3
    made.write(20)
    assert made.is_level()


def test_a_torn_beginning_of_a_segment_is_written_again_with_all_that_the_copy_knows(collected: TrimmedVolume) -> None:
    world, disk = collected.world, collected.world.disks["a1"]
    before = world.copies["a1"].position
    assert before > 0
    world.copies["a1"]._log.roll()
    for size in (100, 10, 0):
        world.kill("a1")
        disk.cut(disk.segments()[-1], size)  # the power was lost, or there was no room for the rest
        for _ in range(2):
            simulated_nodes.restart(world)
            assert (world.copies["a1"].position, world.copies["a1"].node.joining) == (before, False)
            assert collected.is_level()


def test_a_copy_that_lost_its_folder_begins_where_the_copy_begins_that_keeps_most() -> None:
    made = TrimmedVolume(trimmed_lsn=0)
    world, c1 = made.world, made.world.copies["c1"]
    made.write(150)
    made.trim(200)
    c1.collector.collect = lambda: False  # type: ignore[method-assign]
    made.trim(400)
    assert 100 < c1.compacted_lsn <= 200 < made.floors()["b1"]
    empty = repair.own(world.copies["a2"].node, 0)._replace(reached_lsn=0)
    assert repair.sources(empty, [world.ask(copy) for copy in ("a1", "b1", "c1")]) == ["c1", "a1", "b1"]
    world.lose_disk("a1")
    world.start("a1")
    settle(world, made.writer, resting=True)
    assert not world.joining()
    assert made.is_level()


def test_where_a_log_begins_is_known_exactly() -> None:
    collected = TrimmedVolume(trimmed_lsn=0)
    world, rng = collected.world, collected.world.rng
    world.copies["c2"].collector.collect = lambda: False  # type: ignore[method-assign]
    found: set[int] = set()
    for number in range(8):
        world.unreliable = 0.1
        for _ in range(60):
            collected.writer.append(rng.choice([1, 2, 7]))
            for copy in rng.sample(sorted(world.copies), 4):
                world.deliver(copy, rng.choice([1, 3, 50]))
            if rng.random() < 0.5:
                collected.writer.listen()
        world.unreliable = 0.0
        collected.follow(f"w{number + 1}")
        collected.trim(collected.writer.tracker.durable_lsn - 30)
        ends, end = {0: End()}, End()
        for batch in collected.batches("c2"):
            end = end.after(entry_of(batch, None))
            ends[end.last_lsn] = end
        for name, made in world.copies.items():
            assert made.collector.end() == ends[made.compacted_lsn], name
            found.add(made.compacted_lsn)
    assert len(found) > 5
