"""Running backups: the service that keeps one up to date, and the volumes that are made from one."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from unittest import mock

import pytest
import structlog
from tests.functions.volume import in_process_cluster
from tests.functions.volume.backup.sample_backups import (
    BEGAN_MS,
    DAY_MS,
    archive_of,
    backing_up,
    batches,
    opened,
    records,
    service,
)
from tests.functions.volume.in_process_cluster import InsideVolume
from tests.support import buses, naming, waiting
from tests.support.object_store import MemoryStore
from tests.support.waiting import eventually

from sixfold import capability, clock, errors
from sixfold import clock as clocks
from sixfold.files import object_store
from sixfold_functions.volume import services
from sixfold_functions.volume.backup import archive, chain, uploader, verify
from sixfold_functions.volume.backup import restore as building
from sixfold_functions.volume.backup.archive import Archive
from sixfold_functions.volume.backup.chain import Batch, Quiet
from sixfold_functions.volume.cli import nodes
from sixfold_functions.volume.disk import OsDisk
from sixfold_functions.volume.encryption.keyring import KeyMissingError
from sixfold_functions.volume.protocol import placement
from sixfold_functions.volume.storage import ancestor
from sixfold_functions.volume.storage.node import StorageNode
from sixfold_functions.volume.writer import retention

CLOCK = clocks.SystemClock()
REGISTRY = capability.installed().registry
Backup = Callable[[], Archive]


@pytest.fixture
def backup(tmp_path: Path) -> Backup:
    return lambda: opened(tmp_path / "backups")


@pytest.mark.slow
async def test_what_is_acknowledged_reaches_the_backup_without_a_zone_and_after_errors_of_the_store(
    volume: InsideVolume, backup: Backup, monkeypatch: pytest.MonkeyPatch
) -> None:
    written, create = [b"%d" % number for number in range(20)], object_store.FolderStore.create

    def lose_the_answer(self: object_store.FolderStore, name: str, data: bytes) -> bool:
        create(self, name, data)
        raise object_store.StoreError("the connection was lost")

    monkeypatch.setattr(object_store.FolderStore, "create", lose_the_answer)
    async with backing_up(volume, backup()):
        await volume.append_each(written[:10])
        monkeypatch.setattr(object_store.FolderStore, "create", create)
        await volume.stop("c1", "c2")
        async with volume.writer("second") as writer:
            await writer.append(written[10:])
            await eventually(lambda: backup().chain.last_lsn >= 20, "all is in the backup")
    assert (records(backup()), verify.verify(backup()).findings) == (written, [])
    async with volume.client() as client:
        found = await verify.compare(volume.bus, backup(), placement.COPIES, client.reader, volume.registry)
    assert found == (["a1", "a2", "b1", "b2"], [])


@pytest.mark.parametrize("is_missing", [True, False], ids=["missing", "damaged"])
async def test_the_records_of_a_bad_object_are_taken_from_the_copies_again(
    volume: InsideVolume, backup: Backup, monkeypatch: pytest.MonkeyPatch, is_missing: bool
) -> None:
    monkeypatch.setattr(chain, "LADDER", (chain.Step(1, 1 << 42),))  # one window, which ends in the year 2109
    async with backing_up(volume, backup()):
        for lsn in (1, 2):
            await volume.append_each([b"%d" % lsn])
            await eventually(lambda lsn=lsn: backup().chain.last_lsn == lsn, "it is backed up")  # type: ignore[misc]
        kept = backup()
        if is_missing:
            kept.store.delete(kept.chain.pieces[0].name)
        else:
            kept.store.replace(kept.chain.pieces[0].name, b"damaged")
            kept.note(Quiet(1 << 43, 2))
        await eventually(lambda: [each.last_lsn for each in backup().chain.pieces] == [2], "one object has both")
    assert records(backup()) == [b"1", b"2"]


async def test_a_missing_data_key_does_not_end_the_service(past: Archive, again: InsideVolume) -> None:
    with mock.patch.object(uploader.BackupService, "step", side_effect=KeyMissingError("an old key")):
        await service(again, past)._try()


@pytest.mark.parametrize("count", [1, 5])
async def test_a_backup_of_another_volume_with_the_same_name_is_left_alone(
    volume: InsideVolume, backup: Backup, tmp_path: Path, count: int
) -> None:
    async with backing_up(volume, backup()):
        await volume.append_each([b"old"] * 3)
        await eventually(lambda: backup().chain.last_lsn >= 3, "all is in the backup")
    async with in_process_cluster.running(tmp_path / "new") as other:
        await other.append_each([b"new"] * count)
        async with backing_up(other, backup()) as task:
            with pytest.raises(uploader.OtherVolumeError, match="another volume named default"):
                async with asyncio.timeout(waiting.DEADLINE_S):
                    await task
    assert records(backup()) == [b"old"] * 3


@pytest.mark.parametrize("days", ["0", "36", "week"])
async def test_a_retention_that_cannot_be_is_refused(tmp_path: Path, days: str) -> None:
    async with in_process_cluster.opened(tmp_path) as volume:
        with pytest.raises(errors.UsageError, match=f"--retention-days {days}: expected a number of 1 to 35"):
            await services.run_backup(volume.process("volume.backup", {"retention-days": days}))


@pytest.mark.slow
async def test_a_trimmed_volume_replaces_a_copy_and_is_restored(
    tmp_path: Path, place: buses.Place, names: naming.Names, monkeypatch: pytest.MonkeyPatch
) -> None:
    structlog.configure(logger_factory=structlog.ReturnLoggerFactory())
    in_process_cluster.collect_soon(monkeypatch, 20_000)
    written: list[bytes] = []
    async with buses.open_bus(place) as bus:
        volume = InsideVolume(bus, tmp_path, names("p"))
        again = InsideVolume(bus, tmp_path, names("r"))
        await volume.start(*placement.COPIES)
        async with volume.writer() as writer:

            async def write(appends: int) -> None:
                for _ in range(appends):
                    records = [f"{len(written) + number}".encode().ljust(500) for number in range(4)]
                    written.extend(records)
                    await writer.append(records)

            async def have_let_go() -> bool:
                await write(10)
                await retention.trim(bus, volume.name, writer.durable_lsn, clock=CLOCK)
                async with volume.client() as client:
                    answers = await client.reader.ask_all()
                last_lsn = backup().chain.last_lsn
                assert all(answer.compacted_lsn <= last_lsn for answer in answers.values())
                return len(answers) == 6 and all(answer.compacted_lsn for answer in answers.values())

            def backup() -> archive.Archive:
                return opened(tmp_path / "backups", volume=volume.name)

            await write(1)
            async with backing_up(volume, backup()):
                await eventually(lambda: backup().chain.last_lsn > 0, "the backup has begun")
                await eventually(have_let_go, "all copies have let go of records")
                at_ms, then = await waiting.passed(), list(written)
                await write(5)
                await eventually(lambda: backup().latest_ms >= at_ms, "the moment is restorable")
            async with volume.client() as client:
                found = await verify.compare(bus, backup(), placement.COPIES, client.reader, volume.registry)
                assert (sorted(found[0]), found[1]) == (sorted(placement.COPIES), []), "what is gone is no fault"
                begun = await nodes.begin(client, "a2", undo=False, timeout_s=30.0)
                await volume.start(begun.replacement)
                await nodes.watch(client, begun, clock=CLOCK)
                assert (await client.reader.ask(begun.replacement)).compacted_lsn > 0
        await volume.close()

        await building.new_volume(bus, backup(), at_ms, volume=again.name, registry=volume.registry, clock=CLOCK)
        await again.start(*placement.COPIES)
        async with again.client() as client:
            assert (await client.read(1, len(written))).payloads == then
        await again.close()
        if place.is_kafka:
            await names.delete_all(place)


@pytest.fixture
def past(tmp_path: Path) -> Archive:
    """Of 60 records, two for each second."""
    return archive_of(batches(15), batches(15, first_lsn=31), kept=object_store.open_store(str(tmp_path / "backups")))


@pytest.fixture
async def again(tmp_path: Path) -> AsyncIterator[InsideVolume]:
    """The volume that is to be made; nothing of it runs."""
    async with in_process_cluster.opened(tmp_path / "data", name="again") as made:
        yield made


async def restore(
    volume: InsideVolume, kept: Archive, at_ms: int | None = None, *, build: bool = True, shared: bool = False
) -> building.Restored:
    return await building.new_volume(
        volume.bus,
        kept,
        at_ms,
        volume=volume.name,
        shared=shared,
        data_dir=volume.data_dir if build else None,
        registry=REGISTRY,
        clock=CLOCK,
    )


def said(last_lsn: int) -> list[bytes]:
    return [f"record {lsn}".encode() for lsn in range(1, last_lsn + 1)]


@pytest.mark.parametrize("build", [True, False], ids=["all at once", "each at its start"])
@pytest.mark.parametrize("shared", [False, True], ids=["restored", "cloned"])
async def test_a_new_volume_has_the_past(past: Archive, again: InsideVolume, build: bool, shared: bool) -> None:
    made = await restore(again, past, BEGAN_MS + 9_500, build=build, shared=shared)
    assert made.origin.last_lsn == 20
    await again.start(*placement.COPIES)
    assert await again.read() == said(20)
    for name, lsn in (("first", 21), ("second", 22)):
        async with again.writer(name) as writer:
            assert (await writer.append([b"new"])).first_lsn == lsn
            await eventually(lambda lsn=lsn: again.is_level(lsn), "all six copies are level")  # type: ignore[misc]
    await again.stop(*placement.COPIES)
    await again.start(*placement.COPIES)
    for copy in placement.COPIES:
        assert await again.read(copy) == [*said(20), b"new", b"new"]


async def test_a_log_is_made_as_a_whole(past: Archive, again: InsideVolume, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(building, "GROUP_BYTES", 100)
    learn, calls = StorageNode.apply_from_peer, 0

    def killed(copy: StorageNode, *group: object) -> None:
        nonlocal calls
        calls += 1
        if calls > 40:
            raise KeyboardInterrupt
        learn(copy, *group)  # type: ignore[arg-type]

    monkeypatch.setattr(StorageNode, "apply_from_peer", killed)
    monkeypatch.setattr(building._Making, "give_up", lambda making: making._lock.close())  # nobody tidies up
    folders = {copy: again.folder(copy) for copy in placement.COPIES}
    with pytest.raises(KeyboardInterrupt):
        building.build(folders, building.find(past, None, volume="again"), past, registry=REGISTRY, now_ms=1)
    assert not any(folder.exists() for folder in folders.values())
    monkeypatch.undo()
    await restore(again, past)
    await again.start(*placement.COPIES)
    assert await again.read() == said(60)


async def test_copies_without_the_past_are_never_taken_for_an_empty_volume(
    past: Archive, again: InsideVolume, tmp_path: Path
) -> None:
    await restore(again, past)
    (tmp_path / "backups").rename(tmp_path / "elsewhere")
    for copy in placement.COPIES[:4]:
        shutil.rmtree(again.folder(copy))
        with pytest.raises(archive.BackupError, match="lacks the record at LSN 1, but should have all up to LSN 60"):
            await again.start(copy)
    await again.start("c1", "c2")
    assert await again.read() == said(60)
    (tmp_path / "elsewhere").rename(tmp_path / "backups")
    await again.start(*placement.COPIES[:4])
    await again.append_each([b"new"])
    assert await again.read("a1") == await again.read("c1") == [*said(60), b"new"]


@pytest.mark.parametrize("how", ["lost", "damaged"])
async def test_a_copy_that_is_restored_again_after_appends_joins(past: Archive, again: InsideVolume, how: str) -> None:
    await restore(again, past)
    await again.start(*placement.COPIES)
    await again.append_each([b"new"])
    if how == "lost":
        await again.lose("a1")
    else:
        await again.stop("a1")
        (again.folder("a1") / "00000001.seg").rename(again.folder("a1") / "00000002.seg")
    await again.start("a1")
    assert await again.state_of("a1") == "joining"
    async with again.writer():
        await eventually(lambda: again.is_level(61), "it counts again")


async def test_a_copy_of_another_moment_is_refused(past: Archive, again: InsideVolume) -> None:
    await restore(again, past)
    shutil.rmtree(again.folder("a1"))
    other = building.find(past, BEGAN_MS + 5_000, volume="again")
    building.build({"a1": again.folder("a1")}, other, past, registry=REGISTRY, now_ms=1)
    await again.start(*placement.COPIES[1:])
    with pytest.raises(ancestor.AncestorMismatchError, match=r"LSN 60 from .* was created from default at LSN 12 from"):
        await again.run_to_end("a1")


async def test_a_copy_that_ran_before_its_volume_was_restored_restarts(past: Archive, again: InsideVolume) -> None:
    early = asyncio.create_task(again.run_to_end("a1"))
    await eventually(lambda: any(again.folder("a1").glob("*.seg")), "a1 runs")
    await restore(again, past, build=False)
    with pytest.raises(ancestor.AncestorMismatchError, match="restart the copy"):
        await early
    await again.start("a1")
    assert await again.read("a1") == said(60)


async def test_a_name_that_a_volume_has_had_is_refused(past: Archive, again: InsideVolume) -> None:
    await again.start(*placement.COPIES)
    await again.append_each([b"mine"])
    with pytest.raises(building.RestoreError, match="volume again already exists"):
        await restore(again, past)
    with pytest.raises(building.RestoreError, match="volume again already has records"):
        await restore(again, past, build=False, shared=True)
    assert (await again.read(), archive.clones(past)) == ([b"mine"], [])


async def test_a_name_of_which_only_a_backup_is_left_is_refused(past: Archive, again: InsideVolume) -> None:
    opened(past.whole_store, volume="again").add(batches(1))
    with pytest.raises(building.RestoreError, match="volume again already has records"):
        await restore(again, past)


async def test_a_moment_that_the_backup_does_not_know_is_refused(past: Archive, again: InsideVolume) -> None:
    for at_ms, why in (
        (BEGAN_MS + DAY_MS, r"later than the latest restorable time, 2025-11-24T16:00:28\.999Z"),
        (BEGAN_MS - 1, r"no records at .*; its first record was committed at 2025-11-24T16:00:00Z"),
    ):
        with pytest.raises(building.RestoreError, match=why):
            await restore(again, past, at_ms)
    with pytest.raises(building.RestoreError, match="no backup of volume other; existing backups: default"):
        await restore(again, Archive(past.whole_store, "other"))
    assert not again.folder("a1").exists()


async def test_a_clone_stays_while_its_source_goes_on(past: Archive, again: InsideVolume, tmp_path: Path) -> None:
    await restore(again, past, shared=True)
    assert archive.clones(past) == ["again"]
    assert sum(path.stat().st_size for path in again.folder("a1").iterdir()) < 10_000
    await again.start(*placement.COPIES)
    async with again.writer() as writer:
        await writer.append([b"mine"])
        past.add(batches(5, first_lsn=61))
        past.add([Batch(71, 1 << 32 | 7, 1 << 32 | 7, BEGAN_MS + DAY_MS, [71], [b"later"])])
        past.compact(retention_ms=DAY_MS)
        assert await again.read() == [*said(60), b"mine"]
        shutil.rmtree(tmp_path / "backups")
        assert (await writer.append([b"more"])).first_lsn == 62
        assert await again.read(first_lsn=61) == [b"mine", b"more"]


def test_a_clone_with_many_segments_starts_from_its_newest_checkpoint(past: Archive, tmp_path: Path) -> None:
    origin = building.find(past, None, volume="again", shared=True)
    folder = tmp_path / "a1"
    building.build({"a1": folder}, origin, past, registry=REGISTRY, now_ms=1)
    for start in range(6):
        if start == 5:
            assert len(list(folder.glob("*.seg"))) >= 3
            (folder / "index").unlink()
        copy = StorageNode(OsDisk(), folder, volume="again", name="a1", registry=REGISTRY, segment_bytes_max=100)
        copy.open(1)
        assert (copy.node.origin, copy.node.commit_lsn, copy.shared.last_lsn) == (origin, 60, 60)
        copy.close()


@pytest.mark.parametrize("number", [1, 2], ids=["in the middle", "the newest"])
def test_a_backup_that_lacks_objects_is_restored_only_to_a_moment_that_is_named(number: int) -> None:
    kept = MemoryStore()
    made = archive_of(*(batches(5, first_lsn=first_lsn) for first_lsn in (1, 11, 21)), kept=kept)
    made.note(Quiet(BEGAN_MS + DAY_MS, 30))
    assert building.find(made, None, volume="again").last_lsn == 30
    del kept.objects[f"default/{sorted(piece.name for piece in made.pieces)[number]}"]
    with pytest.raises(building.RestoreError, match=rf"records after LSN {10 * number} cannot be restored") as refused:
        building.find(made, None, volume="again")
    at_ms = clock.ms(str(refused.value).rpartition("--to ")[2])
    assert building.find(made, at_ms, volume="again").last_lsn == 10 * number - 2, "the last second may lack a record"
