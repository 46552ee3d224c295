"""Moves a stopped system from the embedded log to Kafka and a new data directory. The old directory only gets a mark."""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
from collections.abc import Mapping
from pathlib import Path

import msgspec

from sixfold import bus as buses
from sixfold import errors, topics
from sixfold.bus import Record, TopicPartition, export_format, reader
from sixfold.declaration.functions import PAUSE_SUFFIX
from sixfold.files import system_file
from sixfold.machine import clock as clocks
from sixfold.machine import platform
from sixfold.sql.database import BINDING_TABLE
from sixfold.worker.control import pause
from sixfold_functions.backup import pauses, restore, settings
from sixfold_functions.backup.errors import BackupError
from sixfold_functions.backup.log_conversion import Migration, open_migration
from sixfold_functions.backup.restore import Progress

_NOT_COPIED = {"bus", "backup", "run", "tables", "lost+found", system_file.FILE, system_file.GATEWAY_FILE}
_TAIL_OFFSETS = 100
"""The last record of a partition is among these, also behind the markers of transactions."""
_LINK_DEPTH_MAX = 2
"""Symbolic links down to this level are followed, as in a backup. Otherwise both systems would share their targets."""


class MoveResult(msgspec.Struct, frozen=True, kw_only=True):
    """Result of a move to Kafka."""

    topics: int
    tables: int
    groups: int
    paused: list[str]
    outbox_statement: str
    """SQL that binds an outbox to the new bus. Empty if no relay can have run."""


def move(source: Path, data_dir: Path, bus_url: str, clock: clocks.Clock, progress: Progress) -> MoveResult:
    """Copies the system in `source` to `data_dir` and the cluster at `bus_url`. Blocks. Raises SixfoldError.

    All functions are paused on the cluster until the end. After an interruption, the next call deletes what this one has
    written, and starts again.
    """

    def on_verified(read_bytes: int, size_bytes: int) -> None:
        progress(f"verifying the log, {read_bytes:,} of {size_bytes:,} bytes")

    try:
        _check_locations(source, data_dir, bus_url)
        with open_migration(source, on_verified) as migration:
            mark = restore.prepare_directory(data_dir)
            for name in sorted(set(os.listdir(source)) - _NOT_COPIED - {system_file.MOVED_FILE}):
                _copy(source / name, data_dir / name, 1, progress)

            progress("checking that nothing uses the cluster")
            bus = buses.open_bus(bus_url, data_dir=data_dir, clock=clock)
            asyncio.run(_check_cluster(migration, bus, is_repeated=bool(mark.stat().st_size)))

            now_ms = clocks.now_ms(clock)
            command = pauses.format_command(bus_url, data_dir, str(source.absolute()))
            markers = pauses.build_markers(migration.offsets, command, now_ms)
            importer = buses.open_importer(bus_url, data_dir=data_dir, clock=clock, journal=mark)
            with contextlib.closing(importer):
                for page in migration.read_pages(markers, now_ms, progress):
                    importer.apply(page)
                importer.finish(progress)
            with contextlib.suppress(OSError):  # it may be a read-only copy
                (source / system_file.MOVED_FILE).write_text(f"SIXFOLD_BUS={bus_url} and SIXFOLD_DATA_DIR={data_dir}\n")
                platform.sync_path(source)

            bus = buses.open_bus(bus_url, data_dir=data_dir, clock=clock, waits_for_restart=True)
            states = {group: _read_pause(source, group) for group in migration.offsets}
            result = asyncio.run(_finish_groups(migration, states, bus, progress))
            restore.remove_mark(mark)
    except export_format.NotEmptyError as error:
        raise BackupError(f"{error}. Use another cluster, or delete that topic if nothing needs it") from error
    except OSError as error:
        raise BackupError(f"cannot move {source} to {data_dir}: {error}; fix that, then try again") from error
    return result


def _check_locations(source: Path, data_dir: Path, bus_url: str) -> None:
    if not buses.has_changelogs(bus_url):
        raise errors.UsageError(
            f"expected a backup, found the data directory {source}; to move it to Kafka, add --bus kafka://HOST:PORT"
        )
    if data_dir.resolve().is_relative_to(source.resolve()) or source.resolve().is_relative_to(data_dir.resolve()):
        raise errors.UsageError(
            f"expected a new data directory apart from {source}, found {data_dir}; choose another --data-dir"
        )
    if (source / system_file.RESTORING_FILE).exists():
        raise errors.UsageError(f"the restore of {source} has not finished; run that restore again first")
    if (backup_settings := settings.read(source)) is not None:
        raise errors.UsageError(
            f"the backup to {backup_settings.url} cannot continue on another bus; run `sixfold --data-dir {source} "
            "--bus embedded: backup stop`, and start a backup to a new place after the move"
        )
    restore.check_empty(data_dir)


def _copy(source: Path, target: Path, depth: int, progress: Progress) -> None:
    """Copies a file or a directory durably, without sockets and pipes."""
    if source.is_symlink() and (depth > _LINK_DEPTH_MAX or not source.exists()):
        target.symlink_to(source.readlink())
        return
    progress(f"copying {source}")
    if source.is_dir():
        target.mkdir(mode=0o700)
        for path in source.iterdir():
            _copy(path, target / path.name, depth + 1, progress)
    elif source.is_file():
        shutil.copyfile(source, target)
    else:
        return

    status = source.stat()
    if os.geteuid() == 0:  # services of a system that root runs have users of their own
        os.chown(target, status.st_uid, status.st_gid)
    shutil.copystat(source, target)
    if target.is_dir():
        target.chmod(status.st_mode | 0o700)  # a repeated move must be able to delete it
    platform.sync_path(target)


async def _check_cluster(migration: Migration, bus: buses.Bus, *, is_repeated: bool) -> None:
    async with bus:
        if running := [group for group in migration.offsets if await bus.list_members(group)]:
            raise BackupError(
                f"expected no workers on {bus.url}, found those of {', '.join(running)}; stop them, then try again"
            )
        if is_repeated and (record := await _find_new_record(migration, bus)):
            raise BackupError(
                f"{record.topic}:{record.partition}:{record.offset} was published to {bus.url} after the move began, and "
                "its repetition would delete it. Stop the producers, save the records that you need, and delete that topic"
            )


async def _find_new_record(migration: Migration, bus: buses.Bus) -> Record | None:
    names = [name for name in migration.topics if not name.endswith(PAUSE_SUFFIX)]
    counts = await bus.count_partitions(names)
    partitions = [
        TopicPartition(name, number)
        for name, count in counts.items()
        for number in range(min(count, migration.topics[name].partitions))
    ]
    ends = await reader.end_offsets(bus, partitions)
    records = await reader.read_last_records(
        bus, {partition: end for partition, end in ends.items() if end}, _TAIL_OFFSETS
    )
    last_records = {TopicPartition(record.topic, record.partition): record for record in records}
    for partition, record in last_records.items():
        original = migration.find_record(partition, record.offset)
        if original is None or (original.key, original.value) != (record.key, record.value):
            return record
    return None


def _read_pause(source: Path, group: str) -> pause.Pause | None:
    value = None
    for record in buses.read_stored_records(source, topics.build_pause_spec(group).name):
        value = record.value
    return None if value is None else msgspec.json.decode(value, type=pause.Pause)


async def _finish_groups(
    migration: Migration, states: Mapping[str, pause.Pause | None], bus: buses.Bus, progress: Progress
) -> MoveResult:
    statement = ""
    async with bus:
        for group in migration.offsets:
            progress(f"the offsets of {group}")
            await migration.commit_offsets(bus, group)
        records = []
        for group, state in states.items():
            # Offsets expire on Kafka.
            saved = state and msgspec.structs.replace(state, saved_offsets=await bus.save_offsets(group))
            records.append(pause.create_record(group, saved))
        await bus.publish(records)
        if topics.TICKS.name in migration.topics:
            bus_id = await bus.read_id(topics.TICKS.name)
            statement = f"UPDATE {BINDING_TABLE} SET bus_id = '{bus_id}'"  # noqa: S608 (it is only printed)
    return MoveResult(
        topics=len(migration.topics),
        tables=len(migration.tables),
        groups=len(migration.offsets),
        paused=[group for group, state in states.items() if state is not None],
        outbox_statement=statement,
    )
