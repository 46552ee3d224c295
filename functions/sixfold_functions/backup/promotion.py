"""Makes a running zone the home zone: claims the role on the bus, and takes the files from the backup.

The claim comes after all that can fail for a lasting reason. The files are final only after it, because the former home
zone may store restore points until its lease ends. An interrupted promotion can be repeated.
"""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Callable
from pathlib import Path

import msgspec

from sixfold import errors
from sixfold.concurrency.waits import Wait
from sixfold.files import private_files
from sixfold.files.lock import FileLock
from sixfold.machine import clock as clocks
from sixfold.machine import platform, times
from sixfold.network import credentials, zones
from sixfold.process import Process
from sixfold.supervisor import control
from sixfold_functions.backup import journal, restore, settings, volumes
from sixfold_functions.backup.errors import BackupError
from sixfold_functions.shared.root_key import file_format, replication
from sixfold_functions.shared.zones import zone_client
from sixfold_functions.volume import client as volume_client

START_TIMEOUT_S = 120.0
_POLL_S = 0.2


class Promotion(msgspec.Struct, frozen=True, kw_only=True):
    """Result of a promotion."""

    zone: str
    former_zone: str
    at: str
    """The time of the restore point."""
    warnings: list[str]


class _Download:
    """The files of a backup's newest restore point, in a directory beside their final place."""

    def __init__(self, data_dir: Path, url: str, open_backup: Callable[[str], restore.Backup]) -> None:
        self.directory = data_dir / settings.DIRECTORY / "promotion"
        self.backup = open_backup(url)
        self.entry: journal.JournalEntry | None = None
        self._is_abandoned = False

    async def update(self) -> None:
        """Downloads the files, unless they are those of the newest point already. Raises SixfoldError and OSError."""
        with Wait("restoring the files of the home zone") as wait:

            def report(text: str) -> None:
                if self._is_abandoned:
                    raise BackupError("the download was stopped")
                wait.update(text)

            try:
                await asyncio.to_thread(self._update, report)
            except asyncio.CancelledError:
                self._is_abandoned = True
                raise

    def _update(self, progress: restore.Progress) -> None:
        backup = restore.refresh_backup(self.backup)
        if self.entry is None or backup.last_sequence != self.backup.last_sequence:
            self.backup = backup
            self.delete()
            private_files.make_directory(self.directory)
            self.entry = restore.write_files(backup, self.directory, progress)

    def delete(self) -> None:
        shutil.rmtree(self.directory, ignore_errors=True)


async def promote(process: Process, open_backup: Callable[[str], restore.Backup]) -> Promotion:
    """Makes the zone of `process` the home zone. Returns when its gateway and its backup run. Raises SixfoldError."""
    data_dir = process.data_dir
    if not zones.is_multi_zone():
        raise errors.UsageError("expected a system in several zones; set the variables of docs/operations/zones.md")
    await control.send_request(data_dir, "status")
    async with FileLock(data_dir / "backup.lock").hold(process.clock, activity="waiting for another promotion here"):
        home = await zone_client.load_home(process.require_bus())
        if home is None or not zones.get_home_url(data_dir):
            raise errors.UsageError("this is the home zone already" if home else "the home zone has never run")
        download = _Download(data_dir, _find_backup_url(data_dir), open_backup)
        replication.require_same_system(data_dir, download.backup.root)
        try:
            if home.zone != zones.get_name():  # otherwise an earlier promotion was interrupted
                await zone_client.take_over(process, home, download.update)
            await download.update()
            other_zones = (await zone_client.load_reports(process.require_bus())).keys() - {zones.get_name()}
            warnings = await asyncio.to_thread(_install, download, data_dir, other_zones, process.clock)
        finally:
            download.delete()
    await zone_client.notify(process)
    await _wait_for_start(process)
    at = times.format_time(download.backup.newest.at_ms)
    return Promotion(zone=zones.get_name(), former_zone=home.zone, at=at, warnings=warnings)


def _find_backup_url(data_dir: Path) -> str:
    """Returns the URL of the system's backup. Each zone knows it, because its databases need their snapshots."""
    volumes_url = volume_client.list_backup_urls(data_dir)[-1]
    url = volumes_url.rpartition("/")[0]
    if volumes_url != volumes.build_volumes_url(url):
        raise BackupError(
            "a takeover needs the backup, which is off, so only the home zone has its files; start that zone if it is "
            "away, and run `sixfold backup start URL` there"
        )
    return url


def _install(download: _Download, data_dir: Path, other_zones: set[str], clock: clocks.Clock) -> list[str]:
    """Moves the downloaded files into their place, and makes this the home zone. Returns warnings."""
    backup = download.backup
    aside = data_dir / settings.DIRECTORY / f"replaced-{clocks.now_ms(clock)}"
    for source in download.directory.iterdir():
        target = data_dir / source.name
        if source.is_dir():
            # A directory may be on a disk of its own, so only its content moves. A zone keeps its own credentials.
            private_files.make_directory(target)
            _move_content(target, aside / source.name, "agent-*" if source.name == credentials.DIRECTORY else "*")
            _move_content(source, target)
        elif not target.exists():
            shutil.move(source, target)
    platform.sync_path(data_dir)

    replication.make_original(data_dir, backup.root, file_format.decode(backup.root_file).clear, other_zones)
    store = volumes.enable_encryption(data_dir, backup.url, backup.root)
    volume_client.back_up_volumes(data_dir, store.url, copy_existing=False)
    settings.remove(data_dir)
    journal.replace(data_dir, download.entry)
    restore.continue_backup(backup, data_dir, clock)
    zones.set_home_url(data_dir, "")
    warnings = [f"later restore points are not restored: {backup.damage}"] if backup.damage else []
    if aside.exists():
        warnings.append(f"this zone's outdated files are in {aside}; delete them when you no longer need them")
    return warnings


def _move_content(source: Path, target: Path, pattern: str = "*") -> None:
    """Moves each entry of the directory `source` that matches `pattern`, and that `target` lacks."""
    for path in list(source.glob(pattern)):
        if path.name != "lost+found" and not (target / path.name).exists():
            private_files.make_directory(target)
            shutil.move(path, target / path.name)
    if target.exists():
        platform.sync_path(target)


async def _wait_for_start(process: Process) -> None:
    """Waits until the backup has stored a point, and the supervisor's new processes are ready."""
    data_dir = process.data_dir
    with Wait("starting the processes of the home zone") as wait:
        deadline_s = process.clock.monotonic() + START_TIMEOUT_S
        while True:
            status = await control.send_request(data_dir, "status")
            backup_status = settings.read_status(data_dir)
            pending = status.describe_pending()
            if backup_status.sequence and not pending:
                return
            reason = pending or backup_status.problem or "the process backup does not run"
            if process.clock.monotonic() > deadline_s:
                raise BackupError(
                    f"this is the home zone now, but {reason}; see `sixfold status`, and check that --only and "
                    "--without of `sixfold up` leave out nothing that the home zone needs"
                )
            wait.update(reason)
            await process.clock.sleep(_POLL_S)
