"""Stores and restores snapshots of a database: MariaDB's data files at a position in the transaction log.

The label of a snapshot names its last transaction (`SnapshotLabel`). The machine that checked the newest snapshot keeps a
local copy of its files.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
import re
import shutil
import tempfile
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import NamedTuple

import msgspec

from sixfold.concurrency.tasks import race
from sixfold.errors import SixfoldError
from sixfold.machine import platform
from sixfold.process import Process
from sixfold_events.types.mysql import DatabaseDefined
from sixfold_functions.mysql import topics
from sixfold_functions.mysql.backup import gaps
from sixfold_functions.mysql.engine.engine import Engine
from sixfold_functions.mysql.errors import DatabaseError, EngineError
from sixfold_functions.mysql.keys import Keys
from sixfold_functions.mysql.member import BinlogFeed
from sixfold_functions.mysql.replication.binlog import Gtid
from sixfold_functions.mysql.replication.log import (
    RETRY_S,
    Decoder,
    Deliver,
    SnapshotLabel,
    TransactionLog,
    parse_header,
)
from sixfold_functions.mysql.replication.protocol import quote_name
from sixfold_functions.volume import client as volumes

SPARE_BYTES = 512 << 20
"""Free space that a snapshot leaves for the servers and the copies on the same disk."""
PRIMARY_FAILED = "the snapshot of the primary's files failed"
"""The start of the error that the primary publishes as the result of a check."""
_LOCAL_COPY_PREFIX = "snapshot-"
_TABLES = (
    "SELECT table_schema AS s, table_name AS t FROM information_schema.tables "
    "WHERE table_type NOT LIKE '%VIEW' AND table_schema != 'performance_schema'"
)


class LogPosition(NamedTuple):
    """A position between two transactions in a database's log, as an LSN and as a GTID."""

    lsn: int
    gtid: Gtid


def _format_local_copy_name(snapshot: volumes.Snapshot) -> str:
    """Returns the name of the directory for the local copy of `snapshot`.

    The name contains the random part of the snapshot's upload id, which stays the same in clones and restored volumes.
    """
    return f"{_LOCAL_COPY_PREFIX}{snapshot.lsn}-{snapshot.upload.partition('-')[2]}"


async def start_scratch(scratch: Engine, database: DatabaseDefined) -> None:
    """Starts a MariaDB whose files become a snapshot of `database`."""
    await scratch.start(database=database, options=["--log-slave-updates=0"])


def check_free_space(directory: Path, size_bytes: int) -> None:
    """Raises DatabaseError unless `directory` has room for `SPARE_BYTES` plus twice `size_bytes` (files, snapshot)."""
    needed = 2 * size_bytes + SPARE_BYTES
    free = shutil.disk_usage(directory).free
    if free < needed:
        raise DatabaseError(
            f"expected {needed >> 20:,} MiB of free space in {directory}, found {free >> 20:,}; make room"
        )


def check_free_space_for_copy(data: Path) -> None:
    """Raises DatabaseError unless there is room for a copy of the data directory `data` and its snapshot. Blocks."""
    size_bytes = 0
    for path in data.rglob("*"):
        with contextlib.suppress(FileNotFoundError):  # the server may be running
            size_bytes += 0 if _SERVER_LOCAL_FILES.fullmatch(path.name) else path.stat().st_size
    check_free_space(data.parent, size_bytes)


async def check_tables(engine: Engine) -> None:
    """Checks the rows and indexes of all tables. Raises DatabaseError if a table is damaged.

    Only MariaDB's log names the damaged tables. The error does not, because it is published on a topic.
    """
    admin = engine.admin
    damaged = 0
    for table in await admin.query(_TABLES):
        name = quote_name(*table.values())
        damaged += any(row["Msg_type"].lower() == "error" for row in await admin.query(f"CHECK TABLE {name}"))
    if damaged:
        raise DatabaseError(f"{damaged} restored tables are damaged; see {engine.directory / 'mariadb.log'}")


async def check_primary_attempt(process: Process, volume: str, since_ms: int) -> None:
    """Raises DatabaseError if the primary has failed to take a snapshot since the time `since_ms`."""
    check = await topics.load_last_check(process, volume)
    if check and check.at_ms >= since_ms and check.error.startswith(PRIMARY_FAILED):
        raise DatabaseError(check.error)


def clear_directory(directory: Path) -> None:
    """Deletes everything in `directory`. Blocks."""
    shutil.rmtree(directory)
    directory.mkdir(mode=0o700)


def remove_subdirectories(directory: Path) -> None:
    """Deletes the files of the temporary server in `directory`, but not MariaDB's log. Blocks."""
    for subdirectory in list(directory.glob("*/")):
        shutil.rmtree(subdirectory, ignore_errors=True)


def _restore_local_copy(data_dir: Path, snapshot: volumes.Snapshot, data: Path) -> bool:
    """Copies the files of `snapshot` into the directory `data`, if a database on this machine has kept a copy of them.

    Returns whether the files were copied.
    """
    for directory in topics.get_database_directory(data_dir, "").glob("*/"):
        if (local_copy := directory / _format_local_copy_name(snapshot)).is_dir():
            with contextlib.suppress(OSError):
                copy_files(local_copy, data)
                if local_copy.is_dir():  # `save_local_copy` renames it before it deletes a file
                    return True
            clear_directory(data)
    return False


def save_local_copy(directory: Path, snapshot: volumes.Snapshot, engine: Engine) -> None:
    """Moves the data directory of the MariaDB server `engine` into `directory`, to keep it as a local copy of `snapshot`.

    `directory` is the database's directory. Deletes the local copies of earlier snapshots. This call blocks.
    """
    for former in list(directory.glob(f"{_LOCAL_COPY_PREFIX}*")):
        shutil.rmtree(former.rename(engine.directory / former.name))
    engine.data.rename(directory / _format_local_copy_name(snapshot))


async def unpack_newest(process: Process, database: DatabaseDefined, keys: Keys, data: Path) -> bool:
    """Fills the empty directory `data` with the newest right snapshot. Returns False if there is none."""
    backup = volumes.Backup(process, database.volume)
    for snapshot in gaps.filter_right(await gaps.load(process, database.volume), await backup.all())[-1:]:
        if not await asyncio.to_thread(_restore_local_copy, process.data_dir, snapshot, data):
            await unpack(backup.read(snapshot), keys, snapshot.label, data)
        return True
    return False


async def save(
    process: Process, database: DatabaseDefined, keys: Keys, engine: Engine, lsn: int, label: SnapshotLabel
) -> volumes.Snapshot:
    """Stores the data files of the MariaDB server `engine` in the backup, as the snapshot at `lsn`.

    Call `Engine.stop` first. The server's `gtid_slave_pos` must be `label.gtid`, because a snapshot has no binlog.
    Raises SixfoldError or OSError.
    """
    if not engine.is_shut_down:
        raise EngineError(f"MariaDB did not shut down in an orderly way; see {engine.directory / 'mariadb.log'}")
    chunks = pack(engine.data, keys, str(label))
    return await volumes.Backup(process, database.volume).save(lsn, chunks, label=str(label))


async def can_start_empty(backup: volumes.Backup) -> bool:
    """Whether the database can be restored without a snapshot, from an empty server and the log in `backup`."""
    return (await backup.window()).first_lsn <= 1


async def read_end_position(backup: volumes.Backup) -> LogPosition | None:
    """Returns the position after the last complete transaction in `backup`; None if the backup has no records."""
    window = await backup.window()
    if window.last_lsn < window.first_lsn:
        return None
    [header] = [parse_header(record) async for _, record in backup.records(window.last_lsn, window.last_lsn)]
    return LogPosition(window.last_lsn - (0 if header.last else header.run_index + 1), header.after)


class _StoredLog(TransactionLog):
    """The database's transactions between two log positions, read from the backup instead of the storage nodes."""

    def __init__(self, process: Process, volume: str, keys: Keys, start: LogPosition, end: LogPosition) -> None:
        super().__init__(process, volume, keys)
        self._start = start
        self._end = end
        self._failures: asyncio.Queue[Exception] = asyncio.Queue()

    async def follow(self, after: Gtid, deliver: Deliver) -> None:
        start = self._start
        backup = volumes.Backup(self._process, self.volume)
        try:
            with tempfile.TemporaryFile(dir=self._process.data_dir) as spool:
                decoder = Decoder(self._keys, start.gtid, after, spool)
                async for lsn, record in backup.records(start.lsn + 1, self._end.lsn):
                    for batch in decoder.decode(record, lsn):
                        if decoder.is_verified:
                            await deliver(batch)
        except (SixfoldError, OSError) as error:
            self._failures.put_nowait(error)
        await asyncio.Event().wait()

    async def wait_for_failure(self) -> None:
        """Waits until reading the backup fails, and raises that error.

        This is needed because MariaDB would not report the failure; it would only reconnect.
        """
        raise await self._failures.get()


async def replay(
    process: Process, volume: str, keys: Keys, engine: Engine, start: LogPosition, end: LogPosition
) -> None:
    """Makes the running MariaDB server `engine` apply the backed-up log up to the position `end`.

    The server must already be at the position `start` or later. Raises ApplyError if it rejects a transaction, and
    DivergedError if a comparison in the log shows that it differs from the primary.
    """
    log = _StoredLog(process, volume, keys, start, end)
    feed = BinlogFeed(log, keys, "127.0.0.1")

    async def apply() -> None:
        await feed.attach(engine)
        await engine.wait_for_gtid(end.gtid)
        (await engine.read_verification()).check(end.gtid.sequence)

    with feed.listener:
        await race(log.wait_for_failure(), engine.wait(), apply(), feed.run())


async def catch_up_and_save(
    process: Process, database: DatabaseDefined, keys: Keys, engine: Engine, bad: int
) -> volumes.Snapshot:
    """Brings the running MariaDB server `engine` up to date with the log, stops it, and stores it as a snapshot.

    The server must have the primary's data. Its last transaction must be in the log, or directly before the log's start.
    Waits until the log's backup has that transaction, and the one with the number `bad`, at which another copy failed.
    Raises SixfoldError or OSError; then the server may still run.
    """
    backup = volumes.Backup(process, database.volume)
    gtid = await engine.read_gtid()
    while True:
        await backup.update()
        if (end := await read_end_position(backup)) and end.lsn and end.gtid.sequence >= max(gtid.sequence, bad):
            break
        await process.clock.sleep(RETRY_S)
    start = LogPosition(*await TransactionLog(process, database.volume, keys).find(gtid))
    await replay(process, database.volume, keys, engine, start, end)
    await engine.stop()
    copied_at = gtid if gtid.sequence >= bad else end.gtid  # it has passed the comparisons that the other copy failed
    return await save(process, database, keys, engine, end.lsn, SnapshotLabel(end.gtid, copied_at))


# The bytes of a snapshot: the files of a stopped MariaDB as one encrypted stream.
# The stream is a random id, then frames with their lengths. The first frame lists the files, and the others have their
# contents. The key of a frame derives from the id, the snapshot's GTID and the frame's number. So a frame that was
# changed, moved, left out or taken from another snapshot is noticed.

CHUNK_BYTES = 1 << 20
FRAME_BYTES_MAX = 64 << 20
"""Enough for the list of half a million tables."""
_ID_BYTES = 16
_DIRECTORY = -1
_ZEROS = bytes(CHUNK_BYTES)
_SERVER_LOCAL_FILES = re.compile(r"(binlog|relay)\..*|.*\.(info|sock|pid)|ibtmp1")
"""Files that only the server that wrote them needs. They are at the top of the data directory."""


class DamagedSnapshotError(DatabaseError):
    """A snapshot was changed or truncated after it was stored."""


class FileEntry(NamedTuple):
    """A file or directory of a data directory."""

    name: str
    size_bytes: int
    """-1 for a directory."""


def list_entries(data: Path) -> list[FileEntry]:
    """Returns the files and directories of `data` that go into a snapshot. Each directory comes before its files."""
    return [
        FileEntry(name, _DIRECTORY if path.is_dir() else path.stat().st_size)
        for path in sorted(data.rglob("*"))
        if (name := str(path.relative_to(data)))
        and (path.is_dir() or "/" in name or not _SERVER_LOCAL_FILES.fullmatch(name))
    ]


def _iter_purposes(identity: bytes, gtid: str) -> Iterator[str]:
    return (f"frame {number} of the snapshot {identity.hex()} at {gtid}" for number in itertools.count())


def _read_plaintexts(data: Path) -> Iterator[bytes]:
    entries = list_entries(data)
    yield msgspec.json.encode(entries)
    for name, size_bytes in entries:
        if size_bytes > 0:
            with (data / name).open("rb") as file:
                for offset in range(0, size_bytes, CHUNK_BYTES):
                    if len(chunk := file.read(CHUNK_BYTES)) != min(CHUNK_BYTES, size_bytes - offset):
                        raise DatabaseError(f"{data / name} changed while it was stored; stop the server first")
                    yield b"" if chunk == _ZEROS else chunk  # a new redo log is mostly zeros


async def pack(data: Path, keys: Keys, gtid: str) -> AsyncIterator[bytes]:
    """Yields the bytes of an encrypted snapshot of MariaDB's data directory `data`. Raises OSError.

    `gtid` is the last transaction in that directory.
    """
    yield (identity := os.urandom(_ID_BYTES))
    frames = map(keys.seal, _iter_purposes(identity, gtid), _read_plaintexts(data))
    while frame := await asyncio.to_thread(next, frames, b""):
        yield len(frame).to_bytes(4) + frame


class _Reader:
    def __init__(self, parts: AsyncIterator[bytes]) -> None:
        self._parts = parts
        self._buffer = bytearray()

    async def has(self, count: int) -> bool:
        while len(self._buffer) < count and (part := await anext(self._parts, None)) is not None:
            self._buffer += part
        return len(self._buffer) >= count

    async def read(self, count: int) -> bytes:
        if count > FRAME_BYTES_MAX or not await self.has(count):
            raise DamagedSnapshotError("the snapshot ends too early")
        chunk = bytes(memoryview(self._buffer)[:count])
        del self._buffer[:count]
        return chunk


async def unpack(parts: AsyncIterator[bytes], keys: Keys, gtid: str, data: Path) -> None:
    """Decrypts the `parts` of a snapshot, and writes its files into the empty directory `data`.

    Raises DamagedSnapshotError or OSError.
    """
    reader = _Reader(parts)
    purposes = _iter_purposes(await reader.read(_ID_BYTES), gtid)

    async def read_frame() -> bytes:
        sealed = await reader.read(int.from_bytes(await reader.read(4)))
        try:
            return keys.unseal(next(purposes), sealed)
        except DatabaseError as error:
            raise DamagedSnapshotError(str(error)) from None

    for name, size_bytes in msgspec.json.decode(await read_frame(), type=list[FileEntry]):
        if {"", ".", ".."} & set(name.split("/")):
            raise DamagedSnapshotError(f"expected names inside the data directory, found {name[:200]!r}")
        if size_bytes == _DIRECTORY:
            (data / name).mkdir(mode=0o700)
            continue
        with (data / name).open("xb") as file:
            for offset in range(0, size_bytes, CHUNK_BYTES):
                file.seek(offset)
                await asyncio.to_thread(file.write, await read_frame())
            file.truncate(size_bytes)
    if await reader.has(1):
        raise DamagedSnapshotError("the snapshot has bytes after its last file")


def copy_files(source: Path, data: Path) -> None:
    """Copies the files of `source` that go into a snapshot to the empty directory `data`. Blocks. Raises OSError.

    On a file system with reflinks, such as XFS and Btrfs, no bytes are copied.
    """
    for name, size_bytes in list_entries(source):
        if size_bytes == _DIRECTORY:
            (data / name).mkdir(mode=0o700)
            continue
        with (source / name).open("rb") as old, (data / name).open("wb") as new:
            if platform.clone_file(old.fileno(), new.fileno()):
                continue
        shutil.copyfile(source / name, data / name)
