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
from tests.cloud.volume import in_process_cluster, simulated_nodes
from tests.cloud.volume.backup import sample_backups
from tests.cloud.volume.in_process_cluster import InProcessVolume, get_reader_lsns
from tests.models.volume.world import World
from tests.models.volume.writer import Writer, stabilize
from tests.support import waiting
from tests.support.timeouts import HANG_TIMEOUT_S

from sixfold import errors, publisher
from sixfold.machine import clock as clocks
from sixfold_events.types.volume import VolumeBackupAdvanced, VolumeRedoBatch
from sixfold_functions.volume import settings
from sixfold_functions.volume.backup import uploader
from sixfold_functions.volume.cli import retention as commands
from sixfold_functions.volume.client import ConsistencyPoint, RecordsDeletedError, VolumeReplica, VolumeWriter
from sixfold_functions.volume.nodes.disk import LogDamagedError
from sixfold_functions.volume.nodes.node_client import CompactedError
from sixfold_functions.volume.protocol import gossip
from sixfold_functions.volume.protocol.acceptor import to_entry
from sixfold_functions.volume.protocol.log import LogEnd, LogEntry, PrefixState
from sixfold_functions.volume.protocol.retention import (
    ReadPoints,
    RetentionLimits,
    compute_collectable_lsn,
    find_oldest_needed_segment,
    get_highest_lsn,
)
from sixfold_functions.volume.storage import index, scrub
from sixfold_functions.volume.writer import retention


def test_without_readers_the_mark_follows_the_durable_lsn_at_a_distance() -> None:
    points = ReadPoints(10.0)
    assert points.update_low_water(100, 0.0) == (0, [])
    assert points.update_low_water(200, 5.0) == (0, [])
    assert points.update_low_water(300, 10.0) == (100, [])
    assert points.update_low_water(400, 15.0) == (200, [])


def test_a_reader_that_is_silent_is_dropped_and_comes_too_late_afterwards() -> None:
    points = ReadPoints(10.0)
    points.update_low_water(100, 0.0)
    points.update("r1", 50, 0.0)
    points.update("report", 60, 5.0)
    assert points.update_low_water(100, 10.0) == (50, [])
    assert points.update_low_water(100, 10.1) == (60, ["r1"])
    assert not points.update("r1", 50, 10.2)
    assert get_reader_lsns(points) == {"report": 60}
    assert points.update("r1", 100, 10.3)
    assert not points.update("late", 59, 10.3)
    points.release("report")
    assert points.update_low_water(100, 10.4) == (100, [])


STEPS = st.tuples(
    st.sampled_from(["hold", "release", "look"]), st.sampled_from("abc"), st.integers(0, 30), st.floats(0, 8)
)


@given(st.lists(STEPS, max_size=60))
def test_the_low_water_mark_never_decreases_or_passes_a_reader(steps: list[tuple[str, str, int, float]]) -> None:
    points = ReadPoints(10.0)
    now = 0.0
    durable = 0
    mark = 0
    points.update_low_water(durable, now)
    alive: dict[str, tuple[int, float]] = {}  # each reader's LSN, and when it was last heard
    for action, reader, written, passed_s in steps:
        lsn, reported_at = alive.get(reader, (durable, now))
        now = now + passed_s
        durable = durable + written
        if action == "hold":
            if points.update(reader, lsn, now):
                alive[reader] = lsn, now
            else:
                assert now - reported_at > 10.0, "a reader that is alive is never rejected"
        elif action == "release":
            points.release(reader)
            alive.pop(reader, None)
        new_mark, lost = points.update_low_water(durable, now)
        for name in lost:
            assert now - alive.pop(name)[1] >= 10.0
        assert mark <= new_mark <= min([durable, *(lsn for lsn, _ in alive.values())])
        mark = new_mark


pytestmark = pytest.mark.timeout(120)
CLOCK = clocks.SystemClock()
SEGMENT = 20_000


@pytest.fixture
async def volume(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[InProcessVolume]:
    """Six copies with small segments, and a rule that is looked at ten times a second."""
    in_process_cluster.collect_soon(monkeypatch, SEGMENT)
    monkeypatch.setattr(retention, "POLL_INTERVAL_S", 0.1)
    async with in_process_cluster.running(tmp_path) as cluster:
        yield cluster


async def append_batches(writer: VolumeWriter, times: int) -> None:
    """Ten records and 4,000 bytes each time."""
    for number in range(times):
        await in_process_cluster.append_everywhere(writer, [f"{number}".encode().ljust(400)] * 10)


async def get_log_extents(volume: InProcessVolume) -> dict[str, tuple[int, int]]:
    """Each node's floor, and the bytes of its log."""
    async with volume.client() as client:
        replies = await client.node_client.request_all()
    return {name: (reply.compacted_lsn, reply.log_bytes) for name, reply in replies.items()}


async def floors(volume: InProcessVolume) -> set[int]:
    return {floor for floor, _ in (await get_log_extents(volume)).values()}


async def report_backup(volume: InProcessVolume, lsn: int, *, days_ago: int = 0) -> None:
    """A backup says up to where it has everything."""
    event = VolumeBackupAdvanced(volume=volume.name, backup="file:///away", last_lsn=lsn)
    record = publisher.create_record(event, source="/test", clock=CLOCK)
    stamp = clocks.now_ms(CLOCK) - days_ago * 24 * 3_600_000
    await volume.bus.publish([msgspec.structs.replace(record, timestamp_ms=stamp)])


async def rule(volume: InProcessVolume, *, age_ms: int = 0, bytes_max: int = 0) -> None:
    await commands.set_rule(volume.bus, volume.name, age_ms, bytes_max, clock=CLOCK)


async def trim_all(volume: InProcessVolume, writer: VolumeWriter) -> None:
    """Give up all that is there; returns once the writer knows."""
    lsn = writer.durable_lsn
    await retention.trim(volume.bus, volume.name, lsn, clock=CLOCK)
    await waiting.eventually(lambda: writer.read_points.backups.trimmed_lsn >= lsn, "the writer is told")


async def trim_until_deleted(volume: InProcessVolume, writer: VolumeWriter, *, above: int = 0) -> None:
    """Write and give all of it up until all nodes keep only records above `above`."""

    async def are_records_deleted() -> bool:
        await append_batches(writer, 10)
        await trim_all(volume, writer)
        return min(await floors(volume)) > above

    await waiting.eventually(are_records_deleted, "records are let go of", 60.0)


@pytest.mark.slow
@pytest.mark.integrity
async def test_records_stay_while_a_backup_says_that_it_lacks_them(volume: InProcessVolume) -> None:
    """Over writers, and though it said so days ago."""
    await report_backup(volume, 0, days_ago=30)
    for name in ("first", "next"):
        async with volume.writer(name) as writer:
            await append_batches(writer, 30)
            await trim_all(volume, writer)
            await append_batches(writer, 30)
            assert await floors(volume) == {0}
            if name == "next":
                await report_backup(volume, writer.durable_lsn)
                await trim_until_deleted(volume, writer, above=100)


@pytest.mark.slow
@pytest.mark.integrity
async def test_a_log_deletes_trimmed_records_and_nothing_else(volume: InProcessVolume) -> None:
    async with volume.writer() as writer, volume.client() as client:
        await append_batches(writer, 30)
        first_lsn = writer.durable_lsn + 1
        await append_batches(writer, 30)
        assert await floors(volume) == {0}
        await retention.trim(volume.bus, volume.name, first_lsn - 1, clock=CLOCK)

    async with volume.writer("next") as writer, volume.client() as client:

        async def has_gone() -> bool:
            await append_batches(writer, 1)
            return 100 < (await get_log_extents(volume))["b2"][0] < first_lsn

        await waiting.eventually(has_gone, "records are let go of", 60.0)
        compacted_lsn = (await get_log_extents(volume))["b2"][0]
        with pytest.raises(CompactedError, match=rf"has records from LSN {compacted_lsn + 1} on, .*deleted.*restore"):
            await client.read(compacted_lsn, 5, node="b2")
        assert len((await client.read(compacted_lsn + 1, 5, node="b2")).payloads) == 5
        state = await client.status()
        assert {node.node: node.first_lsn for node in state.nodes}["b2"] == compacted_lsn + 1
        assert "records are kept from LSN" in in_process_cluster.render_status(state)


@pytest.mark.slow
@pytest.mark.integrity
async def test_a_backup_or_a_replica_that_needs_deleted_records_gets_an_error(volume: InProcessVolume) -> None:
    """A backup has every record from the first on; half of one would restore nothing."""
    async with volume.writer() as writer:
        await trim_until_deleted(volume, writer)
        backup = sample_backups.build_archive()
        service = sample_backups.create_service(volume, backup)
        service._former_urls = {"s3://lost"}
        with pytest.raises(uploader.RecordsDeletedError, match="it must have every record"):
            await service.run_once()
        assert not service._former_urls, "the nodes keep no records for the earlier place"
        assert backup.backup_objects == set()
        applied: list[ConsistencyPoint] = []
        async with VolumeReplica(volume.bus, registry=volume.registry, apply=applied.append) as late:
            with pytest.raises(RecordsDeletedError, match=r"needs LSN 1, but .* have records from .*start_lsn=None"):
                await late.wait_for_lsn(1, timeout_s=60.0)
        assert applied == []
        new = VolumeReplica(volume.bus, registry=volume.registry, apply=applied.append, start_lsn=None)
        async with new as replica:
            appended = await writer.append([b"new"])
            await replica.wait_for_lsn(appended.last_lsn, timeout_s=HANG_TIMEOUT_S)
        assert applied[-1].records == [b"new"]


@pytest.mark.slow
@pytest.mark.integrity
async def test_a_log_stays_as_large_as_its_rule_says(volume: InProcessVolume, monkeypatch: pytest.MonkeyPatch) -> None:
    """Over writers, and although a backup lacks the records: it was silent for longer than the writer waits."""
    monkeypatch.setenv("SIXFOLD_VOLUME_BACKUP_WAIT_HOURS", f"{1.0 / 3600}")
    await report_backup(volume, 0)
    largest = 5 * SEGMENT
    await rule(volume, bytes_max=largest)
    for name in ("first", "next"):
        async with volume.writer(name) as writer:
            sizes: list[int] = []

            async def is_trimmed(writer: VolumeWriter = writer, sizes: list[int] = sizes) -> bool:
                await append_batches(writer, 1)
                extents = await get_log_extents(volume)
                sizes.extend(size for floor, size in extents.values() if floor)
                return all(floor > 0 and size < largest + 3 * SEGMENT for floor, size in extents.values())

            await waiting.eventually(is_trimmed, "the logs are as large as they may be", 60.0)
            assert min(sizes) > largest - SEGMENT
    await rule(volume)
    assert await retention.read_rule(volume.bus, volume.registry, volume.name) is None


@pytest.mark.slow
@pytest.mark.integrity
async def test_records_go_once_they_are_older_than_the_rule_says_and_none_before(volume: InProcessVolume) -> None:
    async with volume.writer() as writer:
        await append_batches(writer, 30)
        last_lsn = writer.durable_lsn
        at_ms = clocks.now_ms(CLOCK)
        await rule(volume, age_ms=3_600_000)
        await append_batches(writer, 10)
        assert await floors(volume) == {0}
        await rule(volume, age_ms=700)

        async def has_gone() -> bool:
            await append_batches(writer, 1)
            return min(await floors(volume)) > 0 and writer.read_points.backups.trimmed_lsn >= last_lsn

        await waiting.eventually(has_gone, "all that was old is given up", 60.0)
        assert clocks.now_ms(CLOCK) - at_ms > 700


def test_ages_and_sizes_need_a_unit() -> None:
    assert commands.parse_options("7d", None, forever=False) == (604_800_000, 0)
    assert commands.parse_options("90m", "2GiB", forever=False) == (5_400_000, 2 << 30)
    assert commands.parse_options(None, "512MiB", forever=False) == (0, 512 << 20)
    for age, size in (("7", None), ("0d", None), ("-1d", None), (None, "10GB"), ("week", "1GiB")):
        with pytest.raises(errors.UsageError, match=r"expected .* for example"):
            commands.parse_options(age, size, forever=False)


def test_a_backup_is_waited_for_forever_unless_a_limit_is_set() -> None:
    assert settings.read_writer_settings({"SIXFOLD_VOLUME_BACKUP_WAIT_HOURS": "1.5"}).backup_wait_s == 5400.0
    assert settings.read_writer_settings({}).backup_wait_s == math.inf
    with pytest.raises(errors.UsageError, match="SIXFOLD_VOLUME_BACKUP_WAIT_HOURS=day: expected a number of hours"):
        settings.read_writer_settings({"SIXFOLD_VOLUME_BACKUP_WAIT_HOURS": "day"})


COLLECTED_BYTES = 4_000
ALL = 1 << 40


class TrimmedVolume:
    """Six copies, and writers that tell them what their user gave up and what every backup has."""

    def __init__(self, *, trimmed_lsn: int = ALL, backup_lsn: int = ALL, **options: Any) -> None:
        self.world = World(3, **{"segment_bytes_max": COLLECTED_BYTES, **options})
        self.trimmed_lsn = trimmed_lsn
        self.backup_lsn = backup_lsn
        self.world.on_writer_created = self._configure_writer
        self.follow("w0")

    def _configure_writer(self, writer: Writer) -> None:
        writer.redo.retention = self

    def compute_low_water(self, durable_lsn: int) -> int:
        return durable_lsn

    def compute_retention_limits(self, low_water_lsn: int) -> tuple[int, int]:
        return min(low_water_lsn, self.backup_lsn), self.trimmed_lsn

    def follow(self, name: str) -> None:
        """Another writer comes."""
        self.writer = Writer(self.world, name)
        stabilize(self.world, self.writer)

    def write(self, appends: int = 300) -> None:
        """So many appends, each delivered to the nodes that run."""
        for _ in range(appends):
            self.writer.append(self.world.rng.choice([1, 2, 7]))  # the last takes two batches
            self.world.deliver_all()
            self.writer.listen()
        stabilize(self.world, self.writer, rounds=3)

    def trim(self, lsn: int) -> None:
        """Give up what lies up to there; nodes let go of it once they hear so."""
        self.trimmed_lsn = lsn
        self.write(3)

    def floors(self) -> dict[str, int]:
        return {name: node.compacted_lsn for name, node in self.world.nodes.items()}

    def batches(self, node: str) -> list[VolumeRedoBatch]:
        """All that a node keeps."""
        storage_node = self.world.nodes[node]
        return self.world.batches(node, storage_node.compacted_lsn + 1, storage_node.acceptor.prefix.complete_lsn)

    def records(self, node: str) -> list[bytes]:
        return [payload for batch in self.batches(node) for payload in batch.payloads]

    def directory_bytes(self, node: str) -> int:
        """Of all files in the node's directory."""
        disk = self.world.disks[node]
        directory = Path("/volume") / node
        return sum(disk.size(directory / name) for name in disk.names(directory))

    def is_caught_up(self) -> bool:
        """Whether node a1 has the records that b1 has, as far as both keep them."""
        own = self.records("a1")
        others = self.records("b1")
        shared = min(len(own), len(others))
        ends = {self.world.nodes[node].acceptor.prefix.complete_lsn for node in ("a1", "b1")}
        return own[len(own) - shared :] == others[len(others) - shared :] and len(ends) == 1


NEEDS = RetentionLimits(commit_lsn=90, low_water_lsn=80, backup_lsn=70, trimmed_lsn=60)


@pytest.fixture
def collected() -> TrimmedVolume:
    trimmed_volume = TrimmedVolume(trimmed_lsn=600)
    trimmed_volume.write()
    assert min(trimmed_volume.floors().values()) > 100
    return trimmed_volume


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
    assert compute_collectable_lsn(NEEDS._replace(**changed)) == lsn


def _entry(first: int, last: int) -> LogEntry[int]:
    return LogEntry(first, last, 1, 1, last, 0, 0)


def test_all_that_a_checkpoint_knows_lies_before_it() -> None:
    state = PrefixState(LogEnd(5), [_entry(6, 9)], [], [], None, 99)
    assert get_highest_lsn(state) == 9
    for fields in ({"staged": [_entry(10, 12)]}, {"out_of_order": [_entry(11, 12)]}, {"entries": [_entry(6, 12)]}):
        assert get_highest_lsn(msgspec.structs.replace(state, **fields)) == 12


@pytest.mark.parametrize(("lsn", "first_segment"), [(0, 1), (9, 1), (10, 2), (29, 2), (30, 4), (40, 5), (1000, 5)])
def test_the_log_begins_with_a_segment_before_which_all_may_go(lsn: int, first_segment: int) -> None:
    highest: dict[int, int | None] = {2: 10, 3: None, 4: 30, 5: 40}
    assert find_oldest_needed_segment(1, 5, lsn, lambda segment: highest[segment]) == first_segment


def test_a_volume_whose_user_keeps_little_takes_bounded_room_however_much_is_written() -> None:
    trimmed_volume = TrimmedVolume()
    for _ in range(3):
        trimmed_volume.write(200)
        for node in trimmed_volume.world.nodes:
            assert trimmed_volume.directory_bytes(node) < 20 * COLLECTED_BYTES, node
            assert len(trimmed_volume.world.disks[node].segments()) < 12
            assert trimmed_volume.world.disks[node].size(Path("/volume") / node / "index") < 200 * index.ROW_BYTES
    assert trimmed_volume.is_caught_up()


def test_a_start_reads_from_the_first_kept_segment_and_the_index_can_be_rebuilt(collected: TrimmedVolume) -> None:
    before = collected.records("a1"), collected.floors()["a1"]
    for lost in ("", "index"):
        simulated_nodes.restart(collected.world, lost=lost)
        assert (collected.records("a1"), collected.floors()["a1"]) == before
        assert collected.is_caught_up()
    collected.write(50)
    assert collected.is_caught_up()


async def test_a_damaged_row_of_a_deleted_segment_is_deleted_too() -> None:
    trimmed_volume = TrimmedVolume(trimmed_lsn=0)
    node = trimmed_volume.world.nodes["a1"]
    node.collector.rows_min = ALL
    trimmed_volume.write(100)
    trimmed_volume.trim(200)
    trimmed_volume.world.disks["a1"].damage(simulated_nodes.A1 / "index", index.ROW_BYTES)
    node.create_segment_repair().rows.has_damage = True
    scrubber = scrub.Scrubber(
        node, mock.Mock(), registry=mock.Mock(), clock=trimmed_volume.world.clock, report=mock.AsyncMock()
    )
    await scrubber._repair_found_damage()
    assert (scrubber.damaged, trimmed_volume.is_caught_up()) == (0, True)


def test_a_node_starts_whose_first_record_was_not_committed_when_its_second_segment_started() -> None:
    collected = TrimmedVolume(segment_bytes_max=1 << 20)
    collected.writer.append()
    collected.world.deliver_all()
    a1 = collected.world.nodes["a1"]
    assert (a1.acceptor.prefix.complete_lsn, a1.acceptor.commit_lsn) == (1, 0)
    for floors in (range(1, 2), range(100, 1500)):
        a1._log.roll()
        collected.write()
        collected.world.kill("a1")
        collected.world.start("a1")
        a1 = collected.world.nodes["a1"]
        assert a1.compacted_lsn in floors
        assert collected.is_caught_up()


def test_a_torn_slot_of_the_floor_leaves_the_other(collected: TrimmedVolume) -> None:
    """The segments are there until the newer one is synced."""
    compacted_lsn = collected.floors()["a1"]
    collected.world.nodes["a1"].close()
    path = simulated_nodes.A1 / "floor"
    for position in (3, 515):  # one of them is the newer
        data = collected.world.disks["a1"].open(path).read_at(0, 1024)
        collected.world.disks["a1"].damage(path, position)
        try:
            collected.world.start("a1")
            assert collected.floors()["a1"] == compacted_lsn
        except LogDamagedError:  # the older one names segments that are gone by now: nothing is guessed
            pass
        collected.world.nodes["a1"].close()
        collected.world.disks["a1"].write(path, data)
    collected.world.start("a1")
    assert collected.is_caught_up()


@pytest.mark.slow
@pytest.mark.integrity
def test_a_loss_of_power_at_any_point_of_a_collection_loses_nothing() -> None:
    change = 0
    is_finished = False
    while not is_finished:
        change += 1
        trimmed_volume = TrimmedVolume(backup_lsn=0)
        trimmed_volume.write(120)
        trimmed_volume.backup_lsn = ALL
        a1 = trimmed_volume.world.nodes["a1"]
        disk = trimmed_volume.world.disks["a1"]
        a1.acceptor.backup_lsn = ALL
        simulated_nodes.crash_at(disk, change)
        with contextlib.suppress(simulated_nodes.Crash):
            assert a1.collector.collect()
            is_finished = True
        disk.before = lambda: None
        trimmed_volume.world.lose_power("a1")
        trimmed_volume.world.start("a1")
        trimmed_volume.write(3)
        assert trimmed_volume.is_caught_up()
        assert trimmed_volume.floors()["a1"] > 50
        segment_numbers = [int(path.name[:8]) for path in disk.segments()]
        assert segment_numbers == list(range(segment_numbers[0], segment_numbers[-1] + 1))
        assert trimmed_volume.directory_bytes("a1") < trimmed_volume.directory_bytes("b1") + 5 * COLLECTED_BYTES
    assert change > 9


def test_a_node_whose_disk_is_full_collects_garbage_at_its_start() -> None:
    trimmed_volume = TrimmedVolume()
    trimmed_volume.world.nodes["a1"].collector.collect = lambda: False  # type: ignore[method-assign]
    trimmed_volume.write(200)
    disk = trimmed_volume.world.disks["a1"]
    assert len(disk.segments()) > 8
    disk.room_bytes = 0
    log = trimmed_volume.world.nodes["a1"]._log
    disk.cut(log.path(log.newest), log.get_size(log.newest))  # the zeros are used up
    trimmed_volume.writer.append()
    trimmed_volume.world.deliver("a1")
    assert "a1" not in trimmed_volume.world.nodes  # it ended
    disk.room_bytes = 0
    trimmed_volume.world.start("a1")
    assert len(disk.segments()) <= 3
    trimmed_volume.write(20)
    assert trimmed_volume.is_caught_up()


def test_a_torn_beginning_of_a_segment_is_written_again_with_all_that_the_node_knows(collected: TrimmedVolume) -> None:
    world = collected.world
    disk = collected.world.disks["a1"]
    before = world.nodes["a1"].position
    assert before > 0
    world.nodes["a1"]._log.roll()
    for size in (100, 10, 0):
        world.kill("a1")
        disk.cut(disk.segments()[-1], size)  # the power was lost, or there was no room for the rest
        disk.lose(Path("/volume/a1/acknowledged"))  # so it does not say that the beginning was synced
        for _ in range(2):
            simulated_nodes.restart(world)
            assert (world.nodes["a1"].position, world.nodes["a1"].acceptor.joining) == (before, False)
            assert collected.is_caught_up()


def test_a_node_that_lost_its_directory_begins_where_the_node_begins_that_keeps_most() -> None:
    trimmed_volume = TrimmedVolume(trimmed_lsn=0)
    world = trimmed_volume.world
    c1 = trimmed_volume.world.nodes["c1"]
    trimmed_volume.write(150)
    trimmed_volume.trim(200)
    c1.collector.collect = lambda: False  # type: ignore[method-assign]
    trimmed_volume.trim(400)
    assert 100 < c1.compacted_lsn <= 200 < trimmed_volume.floors()["b1"]
    empty = gossip.summarize(world.nodes["a2"].acceptor, 0)._replace(reached_lsn=0)
    assert gossip.find_reset_sources(empty, [world.request(node) for node in ("a1", "b1", "c1")]) == ["c1", "a1", "b1"]
    world.lose_disk("a1")
    world.start("a1")
    stabilize(world, trimmed_volume.writer, resting=True)
    assert not world.joining()
    assert trimmed_volume.is_caught_up()


def test_where_a_log_begins_is_known_exactly() -> None:
    collected = TrimmedVolume(trimmed_lsn=0)
    world = collected.world
    rng = collected.world.rng
    world.nodes["c2"].collector.collect = lambda: False  # type: ignore[method-assign]
    compacted_lsns: set[int] = set()
    for number in range(8):
        world.unreliable = 0.1
        for _ in range(60):
            collected.writer.append(rng.choice([1, 2, 7]))
            for node in rng.sample(sorted(world.nodes), 4):
                world.deliver(node, rng.choice([1, 3, 50]))
            if rng.random() < 0.5:
                collected.writer.listen()
        world.unreliable = 0.0
        collected.follow(f"w{number + 1}")
        collected.trim(collected.writer.tracker.durable_lsn - 30)
        ends = {0: LogEnd()}
        end = LogEnd()
        for batch in collected.batches("c2"):
            end = end.after(to_entry(batch, None))
            ends[end.last_lsn] = end
        for name, storage_node in world.nodes.items():
            assert storage_node.collector.end() == ends[storage_node.compacted_lsn], name
            compacted_lsns.add(storage_node.compacted_lsn)
    assert len(compacted_lsns) > 5
