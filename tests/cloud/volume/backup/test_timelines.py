"""A lost volume comes back under its own name: its backup continues, and what is left of the old one is fenced off."""

from __future__ import annotations

import asyncio
import contextlib
import random
import shutil
from collections.abc import AsyncIterator
from pathlib import Path
from unittest import mock

import pytest
from tests.cloud.volume import in_process_cluster
from tests.cloud.volume.backup.sample_backups import (
    DAY_MS,
    START_MS,
    backing_up,
    chunks,
    open_archive,
    read_records,
)
from tests.cloud.volume.in_process_cluster import InProcessVolume
from tests.cloud.volume.sample_events import E1
from tests.support import waiting
from tests.support.examples import seeds
from tests.support.object_store import MemoryStore
from tests.support.timeouts import HANG_TIMEOUT_S
from tests.support.waiting import eventually

from sixfold_functions.volume import client, settings
from sixfold_functions.volume.backup import restore, uploader, verify
from sixfold_functions.volume.backup.chain import BackupBatch
from sixfold_functions.volume.backup.restore import RestoreError
from sixfold_functions.volume.protocol import placement
from sixfold_functions.volume.services.backup import run_backup
from sixfold_functions.volume.storage.ancestor import AncestorMismatchError


@contextlib.asynccontextmanager
async def backup_service(volume: InProcessVolume) -> AsyncIterator[None]:
    """The service as `sixfold up` runs it."""
    process = volume.process("volume.backup", volume.options)
    task = asyncio.create_task(run_backup(process))
    try:
        yield
    finally:
        process.stopping.set()
        await task


async def test_a_lost_volume_is_restored_to_an_earlier_time_and_its_survivors_are_fenced(
    volume: InProcessVolume, tmp_path: Path
) -> None:
    store = tmp_path / "store"
    old = client.Snapshots(volume.process("owner"), url=str(store))
    await volume.append_each([b"1", b"2", b"3"])
    at_ms = await waiting.wait_for_next_ms()
    await volume.append_each([b"lost 4", b"lost 5"])
    for lsn in (2, 5):
        await old.save(lsn, chunks(b"state at %d" % lsn))
    async with in_process_cluster.open_volume(tmp_path / "new") as new:
        async with backing_up(volume, open_archive(store)) as survivor:
            await eventually(lambda: open_archive(store).chain.last_lsn == 5, "all is in the backup")
            with pytest.raises(RestoreError, match="only where nothing of it is left"):
                await client.restore_volumes(volume.process("restore"), str(store), at_ms)
            for _ in range(2):  # as after an interruption
                [restored] = await client.restore_volumes(new.process("restore"), str(store), at_ms)
                assert (restored.volume, restored.last_lsn) == ("default", 3)
            with pytest.raises(client.FencedError, match=r"was restored under its own name.*sixfold backup stop"):
                await asyncio.wait_for(survivor, HANG_TIMEOUT_S)
        with pytest.raises(client.FencedError):
            await old.save(4, chunks(b"state at 4"))
        await new.start(*placement.NODES)
        await new.append_each([b"4"])
        assert await new.read(first_lsn=2) == [b"2", b"3", b"4"]
        assert (await new.status()).epoch.startswith("100002.")
        async with backup_service(new):
            await eventually(
                lambda: client.list_volume_backups(str(store))[0].last_lsn == 4, "the backup continues", 60.0
            )
        assert [snapshot.lsn for snapshot in await client.Snapshots(new.process("owner")).all()] == [2]
        await new.lose("a1")
        await volume.stop("a1")
        shutil.copytree(volume.directory("a1"), new.directory("a1"))
        with pytest.raises(AncestorMismatchError, match="is from the time before"):
            await new.run_to_end("a1")
    assert read_records(open_archive(store)) == [b"1", b"2", b"3", b"4"]
    assert [report.findings for report in await client.verify_volumes(str(store))] == [[]]


@pytest.mark.parametrize("seed", seeds(4))
def test_each_time_gives_the_records_that_the_volume_had_then(seed: int) -> None:
    """Through returns to random times, while survivors add and merge objects. Appends may continue in the next batch."""
    rng = random.Random(seed)
    store = MemoryStore()
    now_ms = START_MS
    epoch = E1
    last_epoch = 0
    log: list[bytes] = []
    expected_by_time: dict[int, list[bytes]] = {}
    for incarnation in range(5):
        backup = open_archive(store)
        for _ in range(4):
            group = []
            for _ in range(rng.randint(1, 3)):
                now_ms += 200_000
                payloads = [b"%d in life %d" % (len(log) + number, incarnation) for number in (1, 2, 3)]
                point = len(log) + rng.randint(1, 3)
                group.append(BackupBatch(len(log) + 1, epoch, last_epoch, now_ms, [point], payloads))
                log = [*log, *payloads]
                last_epoch = epoch
                expected_by_time[now_ms] = log[:point]
            backup.add(group)
            if rng.random() < 0.5:
                backup.compact(retention_ms=DAY_MS)
        del expected_by_time[now_ms]  # a later record may have the same time
        assert (read_records(open_archive(store)), verify.verify(open_archive(store)).findings) == (log, [])
        at_ms = rng.choice(sorted(expected_by_time))
        reopened = open_archive(store)
        now_ms += 1_000
        origin = restore.start_timeline(reopened, restore.choose_time(reopened, at_ms), now_ms)
        assert origin.epoch > epoch
        backup.add([BackupBatch(len(log) + 1, epoch, epoch, now_ms + DAY_MS, [len(log) + 1], [b"of a survivor"])])
        backup.compact(retention_ms=0)
        log = expected_by_time[at_ms]
        epoch = origin.epoch
        last_epoch = origin.last_epoch
        assert open_archive(store).read_tail()[:2] == (len(log), last_epoch)
    for at_ms, expected in expected_by_time.items():
        backup = open_archive(store)
        origin = restore.find_origin(backup, at_ms, volume="again")
        events = restore.to_redo_events(backup.read_batches(1, origin.last_lsn), origin)
        assert [payload for event in events for payload in event.payloads] == expected


async def test_a_running_backup_moves_to_the_configured_location(
    volume: InProcessVolume, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    init = settings.BackupSettings.__init__
    monkeypatch.setattr(init, "__kwdefaults__", {**(init.__kwdefaults__ or {}), "every_s": 0.05, "empty_every_s": 0.05})
    url = str(tmp_path / "store")
    report = mock.AsyncMock(wraps=uploader.report_progress)
    monkeypatch.setattr(uploader, "report_progress", report)
    async with backup_service(volume):
        await eventually(lambda: bool(client.list_volume_backups(str(tmp_path / "backups"))), "the backup has begun")
        client.back_up_volumes(tmp_path, url)
        at_ms = await waiting.wait_for_next_ms()
        await eventually(
            lambda: any(volume_backup.latest_ms > at_ms for volume_backup in client.list_volume_backups(url)),
            "it has moved",
        )
        await volume.append_each([b"1"])
        await eventually(lambda: client.list_volume_backups(url)[0].last_lsn == 1, "the record is in the backup")
    reports = [(Path(call.args[2]).name, call.args[3]) for call in report.call_args_list]
    assert reports.index(("store", 0)) < reports.index(("backups", 1 << 62)), "some place always holds the records"


@pytest.mark.parametrize("has_returned", [False, True])
async def test_the_default_backup_follows_a_moved_data_directory(tmp_path: Path, has_returned: bool) -> None:
    """Nothing is written to the old path, and no records are kept for it. Also after `sixfold backup stop`."""
    old = tmp_path / "old"
    new = tmp_path / "new"

    async def back_up(data_dir: Path, lsn: int) -> None:
        async def read_backups() -> list[tuple[str, int]]:
            return [(backup.url, backup.last_lsn) for backup in (await volume.status()).backups]

        async with in_process_cluster.running(data_dir) as volume:
            await volume.append_each([b"%d" % lsn])
            async with backup_service(volume):
                await waiting.wait_until_equal(read_backups, [((data_dir / "backups").as_uri(), lsn)])

    if has_returned:
        settings.set_backup_url(old, (tmp_path / "store").as_uri())
        settings.set_backup_url(old, (old / "backups").as_uri())
    await back_up(old, 1)
    old.rename(new)
    await back_up(new, 2)

    assert read_records(open_archive(new / "backups")) == [b"1", b"2"]
    assert not old.exists()
