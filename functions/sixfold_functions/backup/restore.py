"""Unlocks a backup with the secret that protects its root key, and restores or verifies the backup."""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

import msgspec

from sixfold import bus as buses
from sixfold import errors
from sixfold.bus import export_format
from sixfold.files import private_files, system_file
from sixfold.machine import clock as clocks
from sixfold.machine import platform, times
from sixfold.process import Process
from sixfold_events.records.type_registry import TypeRegistry
from sixfold_functions.backup import archive, journal, keys, pauses, settings, volumes, withdrawn_access
from sixfold_functions.backup.archive import Archive, BusPage, Change, Chunk, Directory, Removal, RestorePoint
from sixfold_functions.backup.errors import BackupError, DamagedError
from sixfold_functions.backup.recorder import check_seal
from sixfold_functions.backup.scanner import Scanner
from sixfold_functions.shared.root_key import file_format, root_key
from sixfold_functions.shared.root_key.seals.seal import Seal, UnsealSecret
from sixfold_functions.volume import client as volume_client

SILENCE_MS = 10_000
"""A system counts as lost if it has stored no restore point for this long."""
_ROOTS_MAX = 8
_EMBEDDED = "embedded"
_KEEP_TOPICS_WARNING = (
    "the topics are as they were, so run `sixfold doctor` after the start, which names what the files lack; volumes "
    "whose copies were lost must be restored by hand. See docs/operations/backup.md"
)
_DAMAGE_WARNING = "access that was withdrawn later may be back, so check it:"
_KAFKA_WARNINGS = (
    (
        "functions may handle the events of the last moments again, also `exactly-once` ones; their repeated outputs "
        "have the same ids, so check the consumers that do not skip duplicates"
    ),
    (
        "ACLs, quotas, and settings of topics other than partitions, replication, cleanup policy, retention and record "
        "limit are not in the backup; set them again"
    ),
    "gaps between offsets have empty, aborted records; give other clients isolation.level=read_committed",
)

Progress = Callable[[str], None]
"""A callback that gets a description of the current step. It may be called from any thread."""


class Backup(NamedTuple):
    """A backup that was opened for a restore: its archive, its newest readable restore point, and its root key."""

    url: str
    archive: Archive
    newest: RestorePoint
    """The newest point that can be read."""
    last_sequence: int
    """Number of the newest point, even if it is damaged."""
    damage: str
    """Why later points cannot be read; empty if there are none."""
    root_file: bytes
    root: file_format.KeySet
    seal: Seal

    def list_volumes(self, at_ms: int) -> list[volume_client.VolumeBackup]:
        """Returns the backups of the volumes, in their history at that time. This call blocks."""
        key = volume_client.derive_store_key(self.root)
        return volume_client.list_volume_backups(volumes.build_volumes_url(self.url), at_ms, key=key)


class RestorePlan(NamedTuple):
    """The plan of a restore: the restore point, the volumes that are left out, and warnings."""

    point: RestorePoint
    later_volumes: list[str]
    """Volumes that were made after the point, and are left out."""
    warnings: list[str]


class RestoreResult(msgspec.Struct, frozen=True, kw_only=True):
    """Result of a restore."""

    url: str
    at: str
    at_ms: int
    volumes: list[volume_client.RestoredVolume]
    withdrawn: list[withdrawn_access.Withdrawal]
    warnings: list[str]


class VerificationReport(msgspec.Struct, frozen=True, kw_only=True):
    """The result of checking a system's backup: the times that can be restored, and the problems found."""

    url: str
    points: int
    restorable: list[tuple[str, str]]
    """First and last second of each range that can be restored."""
    volumes: list[str]
    findings: list[str]
    warnings: list[str]
    """What a restore would leave out."""


def open_backup(url: str, get_secret: Callable[[Seal], UnsealSecret]) -> Backup:
    """Opens the backup at `url`: decrypts its root key, and reads its newest restore point.

    This call blocks. Raises SixfoldError.
    """
    store = archive.open_system_store(url)
    sequence = archive.find_newest_sequence(store)
    if not sequence:
        raise BackupError(f"{url}: expected the backup of a system, found no restore point; check the URL")
    roots: dict[str, tuple[bytes, file_format.KeySet, Seal]] = {}
    failure: errors.SixfoldError = DamagedError(f"{url}: the root key in system/roots/ is missing")
    # The store has two root key files after a crash during their replacement.
    for item in store.names("roots")[:_ROOTS_MAX]:
        content = store.read(item.name)
        try:
            if item.name != f"roots/{archive.compute_root_name(content)}":
                raise DamagedError(f"{url}: the object system/{item.name} was changed or truncated")
            document = file_format.decode(content)
            check_seal(document)  # anyone could forge a backup under a key file
            roots[archive.compute_root_name(content)] = (
                content,
                document.decrypt(get_secret(document.seal)),
                document.seal,
            )
        except errors.SixfoldError as error:
            failure = error
        except msgspec.MsgspecError as error:
            failure = DamagedError(f"{url}: the object system/{item.name} is not a root key file: {error}")
    if not roots:
        raise failure
    any_root = next(iter(roots.values()))
    backup_archive = Archive(store, any_root[1])
    newest, damage = _find_newest_readable(backup_archive, sequence)
    if newest.root not in roots and not damage:
        raise failure
    return Backup(url, backup_archive, newest, sequence, damage, *roots.get(newest.root, any_root))


def refresh_backup(backup: Backup) -> Backup:
    """Returns `backup` with the restore point that is the newest now. This call blocks. Raises SixfoldError."""
    sequence = archive.find_newest_sequence(backup.archive.store)
    newest, damage = _find_newest_readable(backup.archive, sequence)
    return backup._replace(newest=newest, last_sequence=sequence, damage=damage)


def _find_newest_readable(backup_archive: Archive, sequence: int) -> tuple[RestorePoint, str]:
    try:
        return backup_archive.read_point(sequence).point, ""
    except DamagedError as error:
        readable = backup_archive.find_readable_point(sequence - 1)
        if readable is None:
            raise
        return readable.point, str(error)


def plan_restore(backup: Backup, at_ms: int | None) -> RestorePlan:
    """Returns the plan for restoring `backup` to the time `at_ms`. This is a blocking call.

    If `at_ms` is None, uses the newest restore point for which every volume's backup has the data.
    """
    newest = backup.newest
    if at_ms is not None and at_ms // 1000 * 1000 > newest.at_ms + archive.IDLE_MS:
        raise BackupError(
            f"{backup.url}: expected a time up to {times.format_time(newest.at_ms)}, found {times.format_time(at_ms)}"
        )
    if at_ms is None and backup.damage:
        raise DamagedError(
            f"{backup.damage}. For the last second before it, use --to {times.format_time(newest.at_ms)}"
        )
    point = newest if at_ms is None else backup.archive.find_point_at(newest, at_ms)
    stored = backup.list_volumes(point.cut_ms)
    while at_ms is None and (behind := volumes.find_lagging(point.volume_lsns, point.cut_ms, stored)):
        if point.sequence == newest.first or newest.at_ms - point.at_ms > 6 * SILENCE_MS:
            raise BackupError(
                f"{backup.url}: the backup of volume {', '.join(behind)} ends at {times.format_time(min(behind.values()))}, "
                f"the rest later; choose a time with --to, such as the last one, {times.format_time(newest.at_ms)}"
            )
        point = backup.archive.read_point(point.sequence - 1).point
    later = [volume_backup for volume_backup in stored if volume_backup.earliest_ms > point.cut_ms]
    for volume_backup in later:
        if volume_backup.volume in point.volume_lsns:
            raise BackupError(
                f"{backup.url}: the backup of volume {volume_backup.volume} begins at {times.format_time(volume_backup.earliest_ms)}; "
                "choose a later time with --to"
            )
    warnings = [
        f"volume {volume} has only the records up to {times.format_time(until_ms)}"
        for volume, until_ms in volumes.find_lagging(point.volume_lsns, point.cut_ms, stored).items()
    ]
    warnings += [
        f"volume {volume_backup.volume} is left out: it begins at {times.format_time(volume_backup.earliest_ms)}"
        for volume_backup in later
    ]
    return RestorePlan(point, [volume_backup.volume for volume_backup in later], warnings)


def _read_changes(backup: Backup, point: RestorePoint, progress: Progress, first: int = 0) -> Iterator[Change]:
    """Yields the data changes that are stored in the backup's restore points, up to the restore point `point`.

    Starts at the restore point with the sequence number `first`; by default, at the full backup on which `point`
    builds.
    """
    first = first or point.base
    for stored_point in backup.archive.read_points(first, point.sequence):
        for change in backup.archive.read_changes(stored_point):
            progress(f"restore point {stored_point.sequence - first + 1} of {point.sequence - first + 1}")
            yield change


def _iter_changes_to_restore(backup: Backup, plan: RestorePlan, progress: Progress) -> Iterator[Change]:
    """Returns the changes to files and topics that restore the system to the point in time that `plan` names.

    KMS keys are an exception: the result has the newest keys, unless the backup is damaged. Adds warnings to `plan`.
    """
    point = plan.point
    newest = backup.newest
    later = keys.LaterKeys(replaces=point.base != newest.base)
    try:
        if later.replaces:
            later.read(_read_changes(backup, newest, progress))
        elif point.sequence != newest.sequence:
            later.find_topic(_read_changes(backup, point, progress))
            later.read(_read_changes(backup, newest, progress, point.sequence + 1))
    except DamagedError as error:
        later = keys.LaterKeys(replaces=False) if later.replaces else later
        plan.warnings.append(
            f"KMS may lack keys or their material, and the restored system may destroy them in the store, because {error}"
        )
    if later.batches:
        plan.warnings.append("keys, aliases and grants do not go back in time; KMS has the newest ones of the backup")
    return later.append_to(_read_changes(backup, point, progress))


def _iter_later_access(backup: Backup, plan: RestorePlan, progress: Progress) -> Iterator[withdrawn_access.AccessState]:
    """Yields the state of each generation that ends after the point of `plan`, the newest first. Adds warnings to it."""

    def warn(problem: str) -> None:
        if not any(warning.startswith(_DAMAGE_WARNING) for warning in plan.warnings):
            plan.warnings.append(f"{_DAMAGE_WARNING} {problem}")

    if backup.damage:
        warn(backup.damage)
    last = backup.archive.find_readable_point(backup.newest.sequence)
    while last is not None and last.point.sequence > plan.point.sequence:
        state = withdrawn_access.AccessState()
        base = sequence = last.point.base
        has_base = True
        while has_base and sequence <= last.point.sequence:
            try:
                for point in backup.archive.read_points(sequence, last.point.sequence):
                    progress(
                        f"later changes of access: point {sequence - base + 1} of {last.point.sequence - base + 1}"
                    )
                    for change in backup.archive.read_changes(point):
                        state.add(change)
                    sequence += 1
            except DamagedError as error:
                warn(str(error))
                has_base = sequence > base
                sequence += 1
        if has_base:
            yield state
        last = backup.archive.find_readable_point(base - 1, plan.point.sequence)


def check_empty(data_dir: Path) -> None:
    """Raises UsageError unless `data_dir` is empty, or has only what an interrupted restore has left."""
    if (data_dir / system_file.RESTORING_FILE).exists() or not data_dir.exists():
        return
    draft_prefix = f".{system_file.RESTORING_FILE}."  # the restore was interrupted while it wrote that file
    names = sorted(name for name in os.listdir(data_dir) if name != "lost+found" and not name.startswith(draft_prefix))
    if names:
        raise errors.UsageError(
            f"a restore needs an empty data directory, found {names[0]} in {data_dir}; choose another --data-dir"
        )


async def check_no_writer(backup: Backup, clock: clocks.Clock) -> None:
    """Raises BackupError if a system still writes to the backup. Waits `SILENCE_MS` at most."""
    before = await asyncio.to_thread(archive.find_newest_sequence, backup.archive.store)
    wait_ms = min(SILENCE_MS, backup.newest.at_ms + SILENCE_MS - clocks.now_ms(clock))
    if wait_ms > 0:
        await clock.sleep(wait_ms / 1000)
    after = await asyncio.to_thread(archive.find_newest_sequence, backup.archive.store)
    if after != (before if backup.damage else backup.newest.sequence):
        raise BackupError(
            f"a running system writes to {backup.url}, and a restored one would take the backup over; stop that "
            "system first, or restore from a copy of the store"
        )


async def restore(
    backup: Backup,
    at_ms: int | None,
    data_dir: Path,
    *,
    registry: TypeRegistry,
    clock: clocks.Clock,
    bus_url: str = "embedded:",
    keeps_topics: bool = False,
    progress: Progress = lambda _: None,
) -> RestoreResult:
    """Restores the system into an empty data directory and an empty bus. The restored system continues the same backup.

    Set `keeps_topics` if the system's Kafka cluster still exists. Then only the files are restored, in their newest
    state. Raises SixfoldError.
    """
    with _translate_errors(data_dir):
        check_empty(data_dir)
        if keeps_topics:
            plan = _plan_for_files(backup, at_ms, bus_url)
        else:
            _check_bus(backup, bus_url)
            plan = await asyncio.to_thread(plan_restore, backup, at_ms)
        point = plan.point
        restore_pause = None
        if buses.has_changelogs(bus_url) and not keeps_topics:
            time_options = [] if at_ms is None else ["--to", times.format_time(at_ms)]
            restore_pause = pauses.RestorePause(pauses.format_command(bus_url, data_dir, backup.url, *time_options))
            plan.warnings.extend(_KAFKA_WARNINGS)
        import_url = "" if keeps_topics else bus_url
        await asyncio.to_thread(_write_all, backup, plan, data_dir, import_url, restore_pause, clock, progress)
        url = (await asyncio.to_thread(volumes.enable_encryption, data_dir, backup.url, backup.root)).url
        restored = []
        async with buses.open_bus(bus_url, data_dir=data_dir, clock=clock, waits_for_restart=True) as bus:
            process = Process(name="restore", data_dir=data_dir, registry=registry, bus=bus, clock=clock)
            if keeps_topics:
                withdrawn = await withdrawn_access.delete_outdated_secrets(process, point.cut_ms)
                # Database servers need their snapshots before the backup service runs.
                await asyncio.to_thread(volume_client.back_up_volumes, data_dir, url, copy_existing=False)
            else:
                withdrawn = await withdrawn_access.withdraw(
                    process, _iter_later_access(backup, plan, progress), point.cut_ms
                )
                restored = await volume_client.restore_volumes(
                    process,
                    url,
                    point.cut_ms,
                    without=plan.later_volumes,
                    progress=lambda volume, lsn, last_lsn: progress(f"volume {volume}: LSN {lsn} of {last_lsn}"),
                )
                if restore_pause is not None:
                    await restore_pause.end(bus)
        remove_mark(data_dir / system_file.RESTORING_FILE)
    at = times.format_time(point.at_ms)
    return RestoreResult(
        url=backup.url, at=at, at_ms=point.at_ms, volumes=restored, withdrawn=withdrawn, warnings=plan.warnings
    )


@contextlib.contextmanager
def _translate_errors(data_dir: Path) -> Iterator[None]:
    try:
        yield
    except export_format.NotEmptyError as error:
        raise BackupError(
            f"{error}. Use an empty cluster; or, if this one has survived the loss of the machine, --keep-topics"
        ) from error
    except OSError as error:
        raise BackupError(f"cannot restore into {data_dir}: {error}; fix that, then try again") from error


def prepare_directory(data_dir: Path) -> Path:
    """Marks a restore as unfinished, and deletes the files of an earlier attempt. Returns the mark."""
    mark = data_dir / system_file.RESTORING_FILE
    private_files.make_directory(data_dir)
    private_files.write_new(mark, b"")
    for name in set(os.listdir(data_dir)) - {mark.name, "lost+found"}:
        _remove(data_dir / name)
    return mark


def remove_mark(mark: Path) -> None:
    """Marks a restore as complete. If that fails, the mark stays, because only then can the restore be repeated."""
    content = mark.read_bytes()
    try:
        mark.unlink()
        platform.sync_path(mark.parent)
    except OSError:
        private_files.write_new(mark, content)
        raise


def _check_bus(backup: Backup, bus_url: str) -> None:
    """Raises UsageError unless `bus_url` is the same kind of bus (embedded or Kafka) as the backed-up system had."""
    if bus_url.partition(":")[0] == backup.newest.bus:
        return
    if backup.newest.bus == _EMBEDDED:
        raise errors.UsageError(
            f"{backup.url}: expected the embedded bus, as the system had; use --bus embedded:. To move it to Kafka, "
            "then run this command with the restored data directory in place of the URL"
        )
    raise errors.UsageError(
        f"{backup.url}: the system ran on Kafka; name an empty cluster with --bus kafka://HOST:PORT, or use "
        "--keep-topics if its cluster still exists"
    )


def _plan_for_files(backup: Backup, at_ms: int | None, bus_url: str) -> RestorePlan:
    if backup.newest.bus == _EMBEDDED:
        raise errors.UsageError(
            f"{backup.url}: the system's topics were in its data directory; leave out --keep-topics"
        )
    if at_ms is not None:
        raise errors.UsageError("topics that are kept cannot go back in time; leave out --to or --keep-topics")
    if not buses.has_changelogs(bus_url):
        raise errors.UsageError(
            "--keep-topics asks the cluster which secrets of the backup are outdated; name it with --bus kafka://HOST:PORT"
        )
    return RestorePlan(backup.newest, [], [*filter(None, [backup.damage]), _KEEP_TOPICS_WARNING])


def _write_all(
    backup: Backup,
    plan: RestorePlan,
    data_dir: Path,
    bus_url: str,
    restore_pause: pauses.RestorePause | None,
    clock: clocks.Clock,
    progress: Progress,
) -> None:
    """Restores the backup's files into `data_dir`. Also restores the topics, unless `bus_url` is empty."""
    mark = prepare_directory(data_dir)
    files = FileTracker()
    with contextlib.ExitStack() as stack:
        importer = None
        if bus_url:
            importer = buses.open_importer(bus_url, data_dir=data_dir, clock=clock, journal=mark)
            stack.callback(importer.close)
        for change in _iter_changes_to_restore(backup, plan, progress):
            if not isinstance(change, BusPage):
                files.check(change)
                _write(data_dir / os.fsdecode(change.path), change)
            elif importer is not None:
                importer.apply(change.page)
                if restore_pause is not None:
                    restore_pause.index.add(change.page)
        if importer is not None:
            for page in () if restore_pause is None else restore_pause.build_pages(clocks.now_ms(clock)):
                importer.apply(page)
            importer.finish(progress)  # after the files, which have the credentials for Kafka
    progress("syncing files")
    for path in files.sizes:
        platform.sync_path(data_dir / os.fsdecode(path))
    private_files.make_directory(root_key.get_file_path(data_dir).parent)
    private_files.replace(root_key.get_file_path(data_dir), backup.root_file)
    continue_backup(backup, data_dir, clock)


def write_files(backup: Backup, directory: Path, progress: Progress) -> journal.JournalEntry:
    """Writes the files of the newest restore point into the empty `directory`. This call blocks.

    Returns the journal's entry with which a system that has these files continues the backup without a full copy.
    """
    files = FileTracker()
    positions: dict[str, int] = {}
    for change in _read_changes(backup, backup.newest, progress):
        if isinstance(change, BusPage):
            for batch in change.page.batches:
                positions[export_format.format_position_key(batch.topic_id, batch.partition)] = batch.last_offset + 1
        else:
            files.check(change)
            _write(directory / os.fsdecode(change.path), change)
    for path in files.sizes:
        platform.sync_path(directory / os.fsdecode(path))
    stamps = Scanner(directory, {}, lambda _: None).stamp(files.sizes)
    sequence = backup.newest.sequence
    return journal.JournalEntry(backup.archive.read_point(sequence).digest, True, positions, stamps, sequence)


def continue_backup(backup: Backup, data_dir: Path, clock: clocks.Clock) -> None:
    """Makes the system in `data_dir` write the next restore point of `backup`. Raises PrivateFileError."""
    backup_settings = settings.SystemBackupSettings(
        url=backup.url,
        started_ms=clocks.now_ms(clock),
        retention_days=backup.newest.retention_days,
        takes_over_after=backup.last_sequence,
        has_points=True,
    )
    settings.write(data_dir, backup_settings)


def _write(path: Path, change: Directory | Chunk | Removal) -> None:
    if isinstance(change, Removal):
        _remove(path)
    elif isinstance(change, Directory):
        path.mkdir(mode=change.mode | 0o700)
    else:
        if not change.offset:
            path.unlink(missing_ok=True)
        with open(path, "ab", opener=lambda name, flags: os.open(name, flags, change.mode | 0o600)) as file:
            file.write(change.data)


def _remove(path: Path) -> None:
    if path.is_dir() and not path.is_symlink():
        shutil.rmtree(path)
    else:
        path.unlink()


class FileTracker:
    """Tracks the paths and sizes of the files that a restore creates from the changes in a backup."""

    def __init__(self) -> None:
        self.sizes: dict[bytes, int | None] = {}
        """The size of each file by its path; None for a directory."""

    def check(self, change: Directory | Chunk | Removal) -> None:
        """Checks the next file change of a backup against the earlier changes, and remembers it.

        Raises DamagedError if the change cannot be applied inside a data directory.
        """
        path = change.path
        sizes = self.sizes
        parent, slash, name = path.rpartition(b"/")
        fits = name not in (b"", b".", b"..") and (not slash or sizes.get(parent, 0) is None)
        if isinstance(change, Directory):
            fits = fits and path not in sizes
            sizes[path] = None
        elif isinstance(change, Chunk):
            fits = fits and sizes.get(path, 0) is not None and change.offset in (0, sizes.get(path))
            sizes[path] = change.offset + len(change.data)
        else:
            fits = fits and path in sizes
            if sizes.pop(path, 0) is None:
                self.sizes = {
                    other_path: size for other_path, size in sizes.items() if not other_path.startswith(path + b"/")
                }
        if not fits:
            raise DamagedError(f"a change of {os.fsdecode(path)!r} does not fit to the changes before it")


async def verify(backup: Backup, progress: Progress = lambda _: None) -> VerificationReport:
    """Reads, decrypts and checks every object that a restore to any time needs. Writes nothing. Raises StoreError."""
    ranges, findings = await asyncio.to_thread(_verify_points, backup, progress)
    progress("volumes")
    key = volume_client.derive_store_key(backup.root)
    reports = await volume_client.verify_volumes(volumes.build_volumes_url(backup.url), key=key)
    findings += [
        f"volume {report.volume}: {finding.object} {finding.problem}"
        for report in reports
        for finding in report.findings
    ]
    warnings: list[str] = []
    try:
        last, _, warnings = await asyncio.to_thread(plan_restore, backup, None)
        since_ms = await asyncio.to_thread(_compute_earliest_ms, backup, last)
        ranges = [(max(first_ms, since_ms), min(last_ms, last.at_ms)) for first_ms, last_ms in ranges]
        ranges = [(first_ms, last_ms) for first_ms, last_ms in ranges if first_ms <= last_ms]
    except BackupError as error:
        findings.append(str(error))
    return VerificationReport(
        url=backup.url,
        points=backup.newest.sequence - backup.newest.first + 1,
        restorable=[(times.format_time(first_ms), times.format_time(last_ms)) for first_ms, last_ms in ranges],
        volumes=[report.volume for report in reports],
        findings=findings,
        warnings=warnings,
    )


def _compute_earliest_ms(backup: Backup, last: RestorePoint) -> int:
    """Returns the earliest time to which all volumes can be restored, rounded to a whole second.

    `last` must be a usable restore point; the result is never later than its time. This call blocks.
    """
    stored = backup.list_volumes(last.cut_ms)
    started_at_ms = max((volume_backup.earliest_ms for volume_backup in stored), default=0)
    return min(last.at_ms, (started_at_ms + archive.IDLE_MS) // 1000 * 1000)  # its point may be IDLE_MS older


def _verify_points(backup: Backup, progress: Progress) -> tuple[list[tuple[int, int]], list[str]]:
    """Checks a backup's restore points. Returns the time ranges that can be restored, and messages about damage."""
    backup_archive = backup.archive
    newest = backup.newest
    ranges: list[tuple[int, int]] = []
    findings: list[str] = []
    sequence = newest.first
    while sequence <= newest.sequence:
        files = None
        first_ms = 0
        try:
            for point in backup_archive.read_points(sequence, newest.sequence):
                progress(f"restore point {sequence - newest.first + 1} of {newest.sequence - newest.first + 1}")
                if point.base == point.sequence:
                    files = FileTracker()
                for change in backup_archive.read_changes(point):
                    if files is not None and not isinstance(change, BusPage):
                        files.check(change)
                if files is not None:  # otherwise its generation has a damaged object before it
                    if first_ms:
                        ranges.pop()
                    first_ms = first_ms or point.at_ms
                    ranges.append((first_ms, point.at_ms))
                sequence += 1
        except DamagedError as error:
            findings.append(str(error))
            sequence += 1
    return ranges, findings
