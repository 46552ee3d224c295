"""Volumes in the backup of a system: their snapshots move with it, and no restore spoils a later one."""

from __future__ import annotations

import dataclasses
import re
import shutil
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from tests.cloud.backup.test_backup import System, running, set_up
from tests.cloud.volume import in_process_cluster
from tests.cloud.volume.backup import sample_backups
from tests.support.shifted_clock import ShiftedClock
from tests.support.waiting import eventually

from sixfold import errors, publisher
from sixfold.bus import TopicSpec
from sixfold.catalog import load_catalog
from sixfold.machine import clock as clocks
from sixfold_events.types.volume import VolumeDurableAdvanced
from sixfold_functions.backup import cli, restore, settings
from sixfold_functions.shared.stores import object_store
from sixfold_functions.volume import client
from sixfold_functions.volume.backup import archive, snapshots
from sixfold_functions.volume.protocol import placement

NAME = "ledger"


@pytest.fixture
async def system(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[System]:
    async with running(set_up(tmp_path, monkeypatch), tmp_path / "store", ShiftedClock()) as system:
        system.process.registry = load_catalog().events_only.registry
        yield system


def open_current_backup(data_dir: Path) -> archive.Archive:
    """The volume's backup, where its services would look for it."""
    return sample_backups.open_archive(client.VolumeStore(client.list_backup_urls(data_dir)[-1], data_dir), volume=NAME)


def states(data_dir: Path) -> list[bytes]:
    backup = open_current_backup(data_dir)
    return [snapshots.read_part(backup, snapshot, 1) for snapshot in snapshots.list_snapshots(backup)]


async def append(system: System, first_lsn: int, count: int = 1) -> None:
    """Backs up batches of two records, as the services of a volume that stops afterwards."""
    now_ms = clocks.now_ms(system.clock)
    open_current_backup(system.data_dir).add(
        sample_backups.batches(count, first_lsn=first_lsn, every_ms=0, start_ms=now_ms)
    )
    topic = placement.topics(NAME).durable
    event = VolumeDurableAdvanced(volume=NAME, epoch=1, durable_lsn=first_lsn + 2 * count - 1, append_offset=0)
    await system.bus.create_topics([TopicSpec(name=name, partitions=1) for name in placement.topics(NAME)])
    await system.bus.publish([publisher.create_record(event, source="/test", clock=system.clock, topic=topic)])


async def create_pruned_volume(system: System) -> None:
    """Makes a volume whose first records exist only as a snapshot."""
    await append(system, 1)
    await append(system, 3)
    backup = open_current_backup(system.data_dir)
    sample_backups.store_snapshot_at(backup, 4)
    backup.mark_log_start(2, 0)
    backup.delete(min(backup.stored))


@pytest.mark.parametrize("kind", ["directory", pytest.param("seaweedfs", marks=pytest.mark.slow)])
@pytest.mark.integrity
async def test_snapshots_move_to_the_store_come_back_with_the_system_and_move_home(
    system: System, request: pytest.FixtureRequest, kind: str
) -> None:
    system.url = request.getfixturevalue("real_s3_url") if kind == "seaweedfs" else system.store.as_uri()
    settings.write(system.data_dir, settings.SystemBackupSettings(url=system.url, started_ms=0))
    await create_pruned_volume(system)
    await system.step()
    await system.restart()
    await system.step()
    verified = await restore.verify(system.open_backup())
    assert (verified.volumes, verified.findings) == ([NAME], [])
    assert system.backup.status.warnings == verified.warnings == []
    shutil.rmtree(system.data_dir / "backups")
    target = await system.run_restore()
    async with in_process_cluster.running(target, name=NAME) as volume:
        assert await volume.read(first_lsn=3) == [b"record 3", b"record 4"]
    assert states(target) == [b"state at 4"]
    async with running(target, system.store, system.clock) as successor:
        await successor.step()
    assert not await system.backup.step(), "the old system has lost the backup"
    for data_dir, timeline in ((target, 1), (system.data_dir, 0)):
        await cli._stop(data_dir, force=False)
        backup = open_current_backup(data_dir)
        assert (backup.url, backup.timeline, backup.chain.last_lsn) == ((data_dir / "backups").as_uri(), timeline, 4)
        assert states(data_dir) == [b"state at 4"]


def find_plaintext(store: Path) -> list[Path]:
    files = (path for path in store.rglob("*") if path.is_file())
    return [path for path in files if re.search(rb"record \d|state at|committed_ms", path.read_bytes())]


async def test_the_store_gets_no_record_or_snapshot_in_plaintext(system: System) -> None:
    await create_pruned_volume(system)
    assert len(find_plaintext(system.data_dir / "backups")) == 3
    await system.step()
    await append(system, 5)
    sample_backups.store_snapshot_at(open_current_backup(system.data_dir), 6)
    assert find_plaintext(system.store) == []
    assert states(system.data_dir) == [b"state at 4", b"state at 6"]


@pytest.mark.integrity
async def test_an_older_backup_restores_before_while_and_after_it_is_encrypted(
    system: System, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    async def check_copy(name: str, last_lsn: int) -> None:
        copy = dataclasses.replace(system, store=shutil.copytree(system.store, tmp_path / name))
        assert not (await restore.verify(copy.open_backup())).findings
        target = await copy.run_restore()
        async with in_process_cluster.running(target, name=NAME) as volume:
            assert await volume.read(first_lsn=4) == [b"record %d" % lsn for lsn in range(4, last_lsn + 1)]
        assert states(target) == [b"state at 4"]

    with monkeypatch.context() as patched:
        patched.setattr(client.VolumeStore, "encrypt_old_objects", lambda _: iter(()))
        with monkeypatch.context() as older_version:
            older_version.setattr(client.VolumeStore, "enable_encryption", lambda _: None)
            await create_pruned_volume(system)
            await system.step()
        await check_copy("old", 4)

        await system.restart()
        await system.step()
        await append(system, 5)
        await system.step()
        assert len(find_plaintext(system.store)) == 3
        await check_copy("mixed", 6)

    await system.restart()
    await system.step()
    await eventually(lambda: (system.store / "volumes/_all-encrypted").exists(), "the old objects are encrypted")
    assert find_plaintext(system.store) == []
    await check_copy("new", 6)


async def test_a_move_that_fails_at_any_write_is_finished_later(
    system: System, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each attempt gets one write further. Meanwhile a snapshot arrives, just before the place changes."""
    await create_pruned_volume(system)
    home = open_current_backup(system.data_dir)
    writes = [0]

    def replace(store: Any, name: str, data: bytes, real: Any = object_store.DirectoryStore.replace) -> None:
        if name.endswith("_backup-urls"):
            home.add(sample_backups.batches(1, first_lsn=5, every_ms=0, start_ms=clocks.now_ms(system.clock)))
            sample_backups.store_snapshot_at(home, 6)
        elif not name.endswith("_backup-move") and store.url != home.url:
            writes[0] += 1
            if writes[0] % 2 == 0:
                raise object_store.StoreError("the connection was lost")
        real(store, name, data)

    def has_moved() -> bool:
        try:
            client.back_up_volumes(system.data_dir, str(system.store))
        except object_store.StoreError:
            assert b"state at 4" in states(system.data_dir)
            return False
        return True

    monkeypatch.setattr(object_store.DirectoryStore, "replace", replace)
    await eventually(has_moved, "the move is done")
    assert (open_current_backup(system.data_dir).chain.last_lsn, states(system.data_dir)) == (
        6,
        [b"state at 4", b"state at 6"],
    )


async def test_a_snapshot_that_is_stored_during_a_move_arrives(tmp_path: Path) -> None:
    async def chunks() -> AsyncIterator[bytes]:
        client.back_up_volumes(tmp_path, str(tmp_path / "store"))
        yield b"state"

    async with in_process_cluster.running(tmp_path, name=NAME) as volume:
        await volume.append_each([b"1"])
        await client.Snapshots(volume.process("owner"), NAME).save(1, chunks())
    assert (open_current_backup(tmp_path).url, states(tmp_path)) == ((tmp_path / "store").as_uri(), [b"state"])


async def test_stop_rejects_a_store_that_is_missing_and_a_place_with_another_volume(system: System) -> None:
    await create_pruned_volume(system)
    await system.step()
    unmounted = system.store.rename(system.store.with_name("unmounted"))
    with pytest.raises(errors.SixfoldError, match=r"found no restore point.*--force"):
        await cli._stop(system.data_dir, force=False)
    unmounted.rename(system.store)
    shutil.rmtree(system.store / "volumes" / NAME)
    await append(system, 1, count=2)  # the volume was deleted and made again
    with pytest.raises(errors.SixfoldError, match="another volume with this name"):
        await cli._stop(system.data_dir, force=False)
    await cli._stop(system.data_dir, force=True)
    assert states(system.data_dir) == [b"state at 4"]


async def test_going_back_in_time_costs_no_later_restore_a_record(system: System) -> None:
    async def last_lsn(at_ms: int | None) -> int:
        system.clock.ahead_s += 5
        return open_current_backup(await system.run_restore(at_ms)).chain.last_lsn

    await append(system, 1)
    early_ms = await system.step()
    system.clock.ahead_s += 5
    await append(system, 3)
    late_ms = await system.step()
    assert [await last_lsn(at_ms) for at_ms in (early_ms, None, early_ms, late_ms)] == [2, 4, 2, 4]


async def test_a_later_volume_with_a_snapshot_does_not_prevent_a_restore(system: System) -> None:
    before_ms = await system.step()
    system.clock.ahead_s += 5
    await create_pruned_volume(system)
    await system.step()
    assert not (await system.run_restore(before_ms) / "volume" / NAME).exists()
    assert (await system.run_restore() / "volume" / NAME).exists()


async def test_a_deleted_volume_whose_backup_is_behind_holds_up_no_later_second(system: System) -> None:
    await append(system, 1)
    shutil.rmtree(system.data_dir / "backups")
    assert not await system.step()
    await system.bus.delete_topic(placement.topics(NAME).durable)
    assert await system.step()
