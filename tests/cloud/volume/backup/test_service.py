"""Running backups: the service that keeps one up to date, and the volumes that are made from one."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from unittest import mock

import pytest
import structlog
from tests.cloud.volume import in_process_cluster
from tests.cloud.volume.backup.sample_backups import (
    DAY_MS,
    START_MS,
    backing_up,
    batches,
    build_archive,
    create_service,
    open_archive,
    read_records,
)
from tests.cloud.volume.in_process_cluster import InProcessVolume
from tests.support import buses, naming, waiting
from tests.support.object_store import MemoryStore
from tests.support.timeouts import HANG_TIMEOUT_S
from tests.support.waiting import eventually

from sixfold import errors
from sixfold.catalog import load_catalog
from sixfold.machine import clock as clocks
from sixfold.machine import times
from sixfold_functions.shared.stores import object_store
from sixfold_functions.volume.backup import archive, chain, restore_plan, uploader, verify
from sixfold_functions.volume.backup import restore as building
from sixfold_functions.volume.backup.ancestor import AncestorBackup
from sixfold_functions.volume.backup.archive import Archive
from sixfold_functions.volume.backup.chain import BackupBatch, IdleMarker
from sixfold_functions.volume.cli import nodes
from sixfold_functions.volume.nodes.disk import OsDisk
from sixfold_functions.volume.protocol import placement
from sixfold_functions.volume.services.backup import run_backup
from sixfold_functions.volume.storage import ancestor
from sixfold_functions.volume.storage.node import StorageNode
from sixfold_functions.volume.writer import retention

CLOCK = clocks.SystemClock()
REGISTRY = load_catalog().registry
Backup = Callable[[], Archive]


@pytest.fixture
def backup(tmp_path: Path) -> Backup:
    return lambda: open_archive(tmp_path / "backups")


@pytest.mark.slow
@pytest.mark.integrity
async def test_what_is_acknowledged_reaches_the_backup_without_a_zone_and_after_errors_of_the_store(
    volume: InProcessVolume, backup: Backup, monkeypatch: pytest.MonkeyPatch
) -> None:
    written = [b"%d" % number for number in range(20)]
    create = object_store.DirectoryStore.create

    def lose_the_response(self: object_store.DirectoryStore, name: str, data: bytes) -> bool:
        create(self, name, data)
        raise object_store.StoreError("the connection was lost")

    monkeypatch.setattr(object_store.DirectoryStore, "create", lose_the_response)
    async with backing_up(volume, backup()):
        await volume.append_each(written[:10])
        monkeypatch.setattr(object_store.DirectoryStore, "create", create)
        await volume.stop("c1", "c2")
        async with volume.writer("second") as writer:
            await writer.append(written[10:])
            await eventually(lambda: backup().chain.last_lsn >= 20, "all is in the backup")
    assert (read_records(backup()), verify.verify(backup()).findings) == (written, [])
    async with volume.client() as client:
        comparison = await verify.compare(backup(), placement.NODES, client.node_client)
    assert comparison == (["a1", "a2", "b1", "b2"], [])


@pytest.mark.slow
@pytest.mark.integrity
@pytest.mark.parametrize("is_missing", [True, False], ids=["missing", "damaged"])
async def test_the_records_of_a_bad_object_are_read_from_the_nodes_again(
    volume: InProcessVolume, backup: Backup, monkeypatch: pytest.MonkeyPatch, is_missing: bool
) -> None:
    monkeypatch.setattr(chain, "MERGE_RULES", (chain.MergeRule(1, 1 << 42),))  # one window, which ends in the year 2109
    async with backing_up(volume, backup()):
        for lsn in (1, 2):
            await volume.append_each([b"%d" % lsn])
            await eventually(lambda lsn=lsn: backup().chain.last_lsn == lsn, "it is backed up")  # type: ignore[misc]
        source = backup()
        if is_missing:
            source.store.delete(source.chain.objects[0].name)
        else:
            source.store.replace(source.chain.objects[0].name, b"damaged")
            source.store_idle_marker(IdleMarker(1 << 43, 2))
        await eventually(
            lambda: [backup_object.last_lsn for backup_object in backup().chain.objects] == [2], "one object has both"
        )
    assert read_records(backup()) == [b"1", b"2"]


@pytest.mark.slow
@pytest.mark.integrity
@pytest.mark.parametrize("stopped_nodes", [(), placement.NODES], ids=["with nodes", "without nodes"])
async def test_a_stopping_service_stores_the_last_records_of_a_stopped_writer(
    volume: InProcessVolume, backup: Backup, monkeypatch: pytest.MonkeyPatch, stopped_nodes: tuple[str, ...]
) -> None:
    monkeypatch.setattr(uploader, "STOP_TIMEOUT_S", 0.1 if stopped_nodes else waiting.DEADLINE_S)
    async with volume.writer(settings=in_process_cluster.LONG_TIMEOUTS) as writer:
        await writer.append([b"last"])
    await volume.stop(*stopped_nodes)
    stopping = asyncio.Event()
    stopping.set()
    await create_service(volume, backup()).run(stopping)
    assert backup().chain.last_lsn == (0 if stopped_nodes else 1)


@pytest.mark.slow
@pytest.mark.parametrize("count", [1, 5])
async def test_a_backup_of_another_volume_with_the_same_name_is_left_alone(
    volume: InProcessVolume, backup: Backup, tmp_path: Path, count: int
) -> None:
    async with backing_up(volume, backup()):
        await volume.append_each([b"old"] * 3)
        await eventually(lambda: backup().chain.last_lsn >= 3, "all is in the backup")
    async with in_process_cluster.running(tmp_path / "new") as other:
        await other.append_each([b"new"] * count)
        async with backing_up(other, backup()) as task:
            with pytest.raises(uploader.OtherVolumeError, match="another volume named default"):
                async with asyncio.timeout(HANG_TIMEOUT_S):
                    await task
    assert read_records(backup()) == [b"old"] * 3


@pytest.mark.parametrize("days", ["0", "36", "week"])
async def test_an_invalid_retention_is_rejected(tmp_path: Path, days: str) -> None:
    async with in_process_cluster.open_volume(tmp_path) as volume:
        with pytest.raises(errors.UsageError, match=f"--retention-days {days}: expected a number of 1 to 35"):
            await run_backup(volume.process("volume.backup", {"retention-days": days}))


@pytest.mark.slow
@pytest.mark.integrity
async def test_a_trimmed_volume_replaces_a_node_and_is_restored(
    tmp_path: Path, bus_location: buses.BusLocation, names: naming.Names, monkeypatch: pytest.MonkeyPatch
) -> None:
    structlog.configure(logger_factory=structlog.ReturnLoggerFactory())
    in_process_cluster.collect_soon(monkeypatch, 20_000)
    written: list[bytes] = []
    async with buses.open_bus(bus_location) as bus:
        volume = InProcessVolume(bus, tmp_path, names("p"))
        again = InProcessVolume(bus, tmp_path, names("r"))
        await volume.start(*placement.NODES)
        async with volume.writer() as writer:

            async def write(appends: int) -> None:
                for _ in range(appends):
                    records = [f"{len(written) + number}".encode().ljust(500) for number in range(4)]
                    written.extend(records)
                    await writer.append(records)

            async def have_compacted() -> bool:
                await write(10)
                await retention.trim(bus, volume.name, writer.durable_lsn, clock=CLOCK)
                async with volume.client() as client:
                    replies = await client.node_client.request_all()
                last_lsn = backup().chain.last_lsn
                assert all(reply.compacted_lsn <= last_lsn for reply in replies.values())
                return len(replies) == 6 and all(reply.compacted_lsn for reply in replies.values())

            def backup() -> archive.Archive:
                return open_archive(tmp_path / "backups", volume=volume.name)

            await write(1)
            async with backing_up(volume, backup()):
                await eventually(lambda: backup().chain.last_lsn > 0, "the backup has begun")
                await eventually(have_compacted, "all nodes have let go of records")
                at_ms = await waiting.wait_for_next_ms()
                expected = list(written)
                await write(5)
                await eventually(lambda: backup().latest_ms >= at_ms, "the moment is restorable")
            async with volume.client() as client:
                comparison = await verify.compare(backup(), placement.NODES, client.node_client)
                assert (sorted(comparison[0]), comparison[1]) == (sorted(placement.NODES), []), (
                    "what is gone is no fault"
                )
                replacement = await nodes.start_replacement(client, "a2", undo=False, timeout_s=HANG_TIMEOUT_S)
                await volume.start(replacement.replacement)
                await nodes.watch(client, replacement, clock=CLOCK)
                assert (await client.node_client.request(replacement.replacement)).compacted_lsn > 0
        await volume.close()

        await building.create_volume(bus, backup(), at_ms, volume=again.name, registry=volume.registry, clock=CLOCK)
        await again.start(*placement.NODES)
        async with again.client() as client:
            assert (await client.read(1, len(written))).payloads == expected
        await again.close()
        if bus_location.is_kafka:
            await names.delete_all(bus_location)


@pytest.fixture
def past(tmp_path: Path) -> Archive:
    """Of 60 records, two for each second."""
    return build_archive(
        batches(15), batches(15, first_lsn=31), store=object_store.open_store(str(tmp_path / "backups"))
    )


@pytest.fixture
async def again(tmp_path: Path) -> AsyncIterator[InProcessVolume]:
    """The volume that is to be made; nothing of it runs."""
    async with in_process_cluster.open_volume(tmp_path / "data", name="again") as new_volume:
        yield new_volume


async def restore(
    volume: InProcessVolume, source: Archive, at_ms: int | None = None, *, build: bool = True, shared: bool = False
) -> building.RestoreResult:
    return await building.create_volume(
        volume.bus,
        source,
        at_ms,
        volume=volume.name,
        shared=shared,
        data_dir=volume.data_dir if build else None,
        registry=REGISTRY,
        clock=CLOCK,
    )


def expected_records(last_lsn: int) -> list[bytes]:
    return [f"record {lsn}".encode() for lsn in range(1, last_lsn + 1)]


@pytest.mark.slow
@pytest.mark.integrity
@pytest.mark.parametrize("build", [True, False], ids=["all at once", "each at its start"])
@pytest.mark.parametrize("shared", [False, True], ids=["restored", "cloned"])
async def test_a_new_volume_has_the_restored_records(
    past: Archive, again: InProcessVolume, build: bool, shared: bool
) -> None:
    restored = await restore(again, past, START_MS + 9_500, build=build, shared=shared)
    assert restored.origin.last_lsn == 20
    await again.start(*placement.NODES)
    assert await again.read() == expected_records(20)
    for name, lsn in (("first", 21), ("second", 22)):
        async with again.writer(name) as writer:
            assert (await writer.append([b"new"])).first_lsn == lsn
            await eventually(lambda lsn=lsn: again.is_caught_up(lsn), "all six copies are level")  # type: ignore[misc]
    await again.stop(*placement.NODES)
    await again.start(*placement.NODES)
    for node in placement.NODES:
        assert await again.read(node) == [*expected_records(20), b"new", b"new"]


@pytest.mark.slow
async def test_a_log_is_created_atomically(
    past: Archive, again: InProcessVolume, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(building, "GROUP_BYTES", 100)
    apply_from_peer = StorageNode.apply_from_peer
    calls = 0

    def killed(node: StorageNode, *group: object) -> None:
        nonlocal calls
        calls += 1
        if calls > 40:
            raise KeyboardInterrupt
        apply_from_peer(node, *group)  # type: ignore[arg-type]

    monkeypatch.setattr(StorageNode, "apply_from_peer", killed)
    monkeypatch.setattr(building._LogBuilder, "abort", lambda builder: builder._lock.close())  # nobody tidies up
    directories = {node: again.directory(node) for node in placement.NODES}
    with pytest.raises(KeyboardInterrupt):
        building.build_logs(
            directories, building.find_origin(past, None, volume="again"), past, registry=REGISTRY, now_ms=1
        )
    assert not any(directory.exists() for directory in directories.values())
    monkeypatch.undo()
    await restore(again, past)
    await again.start(*placement.NODES)
    assert await again.read() == expected_records(60)


@pytest.mark.slow
@pytest.mark.integrity
async def test_nodes_without_the_restored_records_never_form_an_empty_volume(
    past: Archive, again: InProcessVolume, tmp_path: Path
) -> None:
    await restore(again, past)
    (tmp_path / "backups").rename(tmp_path / "elsewhere")
    for node in placement.NODES[:4]:
        shutil.rmtree(again.directory(node))
        with pytest.raises(archive.BackupError, match="lacks the record at LSN 1, but should have all up to LSN 60"):
            await again.start(node)
    await again.start("c1", "c2")
    assert await again.read() == expected_records(60)
    (tmp_path / "elsewhere").rename(tmp_path / "backups")
    await again.start(*placement.NODES[:4])
    await again.append_each([b"new"])
    assert await again.read("a1") == await again.read("c1") == [*expected_records(60), b"new"]


@pytest.mark.slow
@pytest.mark.integrity
@pytest.mark.parametrize("fault", ["lost", "damaged"])
async def test_a_node_that_is_restored_again_after_appends_joins(
    past: Archive, again: InProcessVolume, fault: str
) -> None:
    await restore(again, past)
    await again.start(*placement.NODES)
    await again.append_each([b"new"])
    if fault == "lost":
        await again.lose("a1")
    else:
        await again.stop("a1")
        (again.directory("a1") / "00000001.seg").rename(again.directory("a1") / "00000002.seg")
    await again.start("a1")
    assert await again.get_node_state("a1") == "joining"
    async with again.writer():
        await eventually(lambda: again.is_caught_up(61), "it counts again")


@pytest.mark.slow
async def test_a_node_restored_to_another_time_is_rejected(past: Archive, again: InProcessVolume) -> None:
    await restore(again, past)
    shutil.rmtree(again.directory("a1"))
    other = building.find_origin(past, START_MS + 5_000, volume="again")
    building.build_logs({"a1": again.directory("a1")}, other, past, registry=REGISTRY, now_ms=1)
    await again.start(*placement.NODES[1:])
    with pytest.raises(ancestor.AncestorMismatchError, match=r"LSN 60 from .* was created from default at LSN 12 from"):
        await again.run_to_end("a1")


@pytest.mark.slow
@pytest.mark.integrity
async def test_a_node_that_ran_before_its_volume_was_restored_restarts(past: Archive, again: InProcessVolume) -> None:
    early = asyncio.create_task(again.run_to_end("a1"))
    await eventually(lambda: any(again.directory("a1").glob("*.seg")), "a1 runs")
    await restore(again, past, build=False)
    with pytest.raises(ancestor.AncestorMismatchError, match="restart the node"):
        await early
    await again.start("a1")
    assert await again.read("a1") == expected_records(60)


@pytest.mark.slow
async def test_a_name_that_a_volume_has_had_is_rejected(past: Archive, again: InProcessVolume) -> None:
    await again.start(*placement.NODES)
    await again.append_each([b"mine"])
    with pytest.raises(building.RestoreError, match="volume again already exists"):
        await restore(again, past)
    with pytest.raises(building.RestoreError, match="volume again already has records"):
        await restore(again, past, build=False, shared=True)
    assert (await again.read(), archive.list_clones(past)) == ([b"mine"], [])


@pytest.mark.slow
async def test_a_name_of_which_only_a_backup_is_left_is_rejected(past: Archive, again: InProcessVolume) -> None:
    open_archive(past.root_store, volume="again").add(batches(1))
    with pytest.raises(building.RestoreError, match="volume again already has records"):
        await restore(again, past)


@pytest.mark.slow
async def test_a_time_outside_the_backup_is_rejected(past: Archive, again: InProcessVolume) -> None:
    for at_ms, reason in (
        (START_MS + DAY_MS, r"later than the latest restorable time, 2025-11-24T16:00:28\.999Z"),
        (START_MS - 1, r"no records at .*; its first record was committed at 2025-11-24T16:00:00Z"),
    ):
        with pytest.raises(building.RestoreError, match=reason):
            await restore(again, past, at_ms)
    with pytest.raises(building.RestoreError, match="no backup of volume other; existing backups: default"):
        await restore(again, Archive(past.root_store, "other"))
    assert not again.directory("a1").exists()


@pytest.mark.slow
async def test_a_clone_is_unchanged_while_its_source_continues(
    past: Archive, again: InProcessVolume, tmp_path: Path
) -> None:
    await restore(again, past, shared=True)
    assert archive.list_clones(past) == ["again"]
    assert sum(path.stat().st_size for path in again.directory("a1").iterdir()) < 10_000
    await again.start(*placement.NODES)
    async with again.writer() as writer:
        await writer.append([b"mine"])
        past.add(batches(5, first_lsn=61))
        past.add([BackupBatch(71, 1 << 32 | 7, 1 << 32 | 7, START_MS + DAY_MS, [71], [b"later"])])
        past.compact(retention_ms=DAY_MS)
        assert await again.read() == [*expected_records(60), b"mine"]
        shutil.rmtree(tmp_path / "backups")
        assert (await writer.append([b"more"])).first_lsn == 62
        assert await again.read(first_lsn=61) == [b"mine", b"more"]


@pytest.mark.slow
def test_a_clone_with_many_segments_starts_from_its_newest_checkpoint(past: Archive, tmp_path: Path) -> None:
    origin = building.find_origin(past, None, volume="again", shared=True)
    directory = tmp_path / "a1"
    building.build_logs({"a1": directory}, origin, past, registry=REGISTRY, now_ms=1)
    for start in range(6):
        if start == 5:
            assert len(list(directory.glob("*.seg"))) >= 3
            (directory / "index").unlink()
        node = StorageNode(OsDisk(), directory, volume="again", name="a1", registry=REGISTRY, segment_bytes_max=100)
        node.open(1)
        assert (node.acceptor.origin, node.acceptor.commit_lsn, node.shared.last_lsn) == (origin, 60, 60)
        node.close()


def test_a_clone_converts_only_the_batches_that_are_read(past: Archive) -> None:
    """Otherwise a reply takes quadratic time, and readers time out and ask again without an end."""
    reader = AncestorBackup(past, building.find_origin(past, None, volume="again", shared=True))
    with mock.patch.object(restore_plan, "to_redo_batch", wraps=restore_plan.to_redo_batch) as convert:
        assert [event.first_lsn for event in reader.between(28, 33)] == [27, 29, 31, 33]
    assert convert.call_count == 4


def test_a_backup_without_records_is_not_called_missing() -> None:
    source = Archive(MemoryStore(), "default")
    source.refresh()
    source.store_idle_marker(IdleMarker(START_MS, 0))
    with pytest.raises(building.RestoreError, match=r"backup of volume default in .* has no records yet"):
        building.choose_time(source, None)


@pytest.mark.parametrize("number", [1, 2], ids=["in the middle", "the newest"])
def test_a_backup_with_missing_objects_is_restored_only_to_an_explicit_time(number: int) -> None:
    store = MemoryStore()
    source = build_archive(*(batches(5, first_lsn=first_lsn) for first_lsn in (1, 11, 21)), store=store)
    source.store_idle_marker(IdleMarker(START_MS + DAY_MS, 30))
    assert building.find_origin(source, None, volume="again").last_lsn == 30
    del store.objects[f"default/{sorted(backup_object.name for backup_object in source.backup_objects)[number]}"]
    with pytest.raises(building.RestoreError, match=rf"records after LSN {10 * number} cannot be restored") as rejected:
        building.find_origin(source, None, volume="again")
    at_ms = times.parse_time(str(rejected.value).rpartition("--to ")[2])
    assert building.find_origin(source, at_ms, volume="again").last_lsn == 10 * number - 2, (
        "the last second may lack a record"
    )
