"""Stores local replicas of changelogs on disk, in one LMDB file per group member on this machine.

The changelog is authoritative and the file may be lost, so nothing is synced to disk. Rows are buffered in memory and
written together, sorted by key, so that neighbours share a page. A killed member loses its last writes. The file stays
after its member has ended, and the next one reads only newer changes. `TABLES/<group>.<n>.lmdb` belongs to the process
that holds the `.lock` file beside it. A new member uses the lowest free number, so a restart finds its own file again.

LMDB was chosen because with a million rows, reads and writes take a third of SQLite's time.
"""

from __future__ import annotations

import contextlib
import functools
import math
import struct
import threading
import uuid
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import lmdb

from sixfold import clock as clocks
from sixfold import platform
from sixfold.bus.base import BusUnavailableError
from sixfold.files.lock import FileLock, LockHeldError

# Rows of many replicas in one LMDB database, sorted by key.
#
# LMDB's keys have at most 511 bytes. Longer keys with a common prefix share one entry, stored at this prefix, which
# preserves the order.

BEGINNING = 480
"""Keys of at least this many bytes are stored in a common entry for all keys with the same first bytes."""
_LENGTHS = struct.Struct(">II")


class Rows:
    """The rows of all local replicas of state tables, in one LMDB database.

    Methods take a parameter `copy`: the key prefix that identifies one replica. All prefixes have the same length.
    """

    def __init__(self, database: Any, copy_bytes: int) -> None:
        self._database = database
        self._copy_bytes = copy_bytes

    def get(self, cursor: Any, copy: bytes, key: bytes) -> bytes | None:
        """Returns the value of `key` in the local replica of a table; None if the key does not exist.

        `copy` is the prefix of all keys of that replica. The caller keeps `cursor` open, because consecutive reads
        often have neighbouring keys.
        """
        if len(key) < BEGINNING:
            found: bytes | None = cursor.get(copy + key)
            return found
        return _unpacked(cursor.get(copy + key[:BEGINNING], b"")).get(key[BEGINNING:])

    def put(self, transaction: Any, copy: bytes, rows: Mapping[bytes, bytes | None]) -> None:
        """Writes `rows` to the replica with the key prefix `copy`, in key order. The value None deletes a row."""
        short = [
            (copy + key, value) for key in sorted(rows) if (value := rows[key]) is not None and len(key) < BEGINNING
        ]
        if short:
            with self.cursor(transaction) as cursor:
                cursor.putmulti(short)
        if len(short) < len(rows):
            self._put_others(transaction, copy, rows)

    def _put_others(self, transaction: Any, copy: bytes, rows: Mapping[bytes, bytes | None]) -> None:
        entries: dict[bytes, dict[bytes, bytes]] = {}
        for key, value in rows.items():
            at = copy + key[:BEGINNING]
            if len(key) < BEGINNING:
                if value is None:
                    transaction.delete(at, db=self._database)
                continue
            if at not in entries:
                entries[at] = self._entry(transaction, at)
            if value is None:
                entries[at].pop(key[BEGINNING:], None)
            else:
                entries[at][key[BEGINNING:]] = value
        for at, entry in entries.items():
            if entry:
                packed = [_LENGTHS.pack(len(rest), len(value)) + rest + value for rest, value in sorted(entry.items())]
                transaction.put(at, b"".join(packed), db=self._database)
            else:
                transaction.delete(at, db=self._database)

    def page(self, transaction: Any, copy: bytes, after: bytes | None, count: int) -> list[tuple[bytes, bytes]]:
        """Returns up to `count` rows of a table replica, sorted by key. Only keys greater than `after` are included.

        `copy` is the key prefix that identifies the replica.
        """
        found: list[tuple[bytes, bytes]] = []
        with self.cursor(transaction) as cursor:
            for at, value in self._entries(cursor, copy, (after or b"")[:BEGINNING]):
                key = at[self._copy_bytes :]
                rows = [(key, value)]
                if len(key) == BEGINNING:
                    rows = [(key + rest, value) for rest, value in _unpacked(value).items()]
                found += [row for row in rows if after is None or row[0] > after]
                if len(found) >= count:
                    break
        return found[:count]

    def delete(self, transaction: Any, copy: bytes, count: int) -> bool:
        """Deletes about `count` rows of the replica with the key prefix `copy`. Returns whether more may remain."""
        with self.cursor(transaction) as cursor:
            for _ in range(count):
                if not cursor.set_range(copy) or not cursor.key().startswith(copy):
                    return False
                cursor.delete()
        return True

    def _entries(self, cursor: Any, copy: bytes, begin: bytes) -> Iterator[tuple[bytes, bytes]]:
        more = cursor.set_range(copy + begin)
        while more and (at := cursor.key()).startswith(copy):
            yield at, cursor.value()
            more = cursor.next()

    def _entry(self, transaction: Any, at: bytes) -> dict[bytes, bytes]:
        return _unpacked(transaction.get(at, b"", db=self._database))

    def cursor(self, transaction: Any) -> Any:
        """Creates a cursor for reading, which is valid until the transaction ends."""
        return transaction.cursor(db=self._database)


def _unpacked(entry: bytes) -> dict[bytes, bytes]:
    """Decodes an LMDB value that holds several table rows, whose long keys begin with the same prefix.

    Each row is stored as two lengths of four bytes, the key's suffix (the part after the prefix), and the row's value.
    Returns a dict from suffix to value.
    """
    found, at = dict[bytes, bytes](), 0
    while at < len(entry):
        key_bytes, value_bytes = _LENGTHS.unpack_from(entry, at)
        at += _LENGTHS.size
        found[entry[at : at + key_bytes]] = entry[at + key_bytes : at + key_bytes + value_bytes]
        at += key_bytes + value_bytes
    return found


# The LMDB file of one member, and its lock.
#
# A file is reused only until the machine reboots. It is never synced to disk, so after a power loss its content is
# undefined.

_FORMAT = "2"


class LmdbFile:
    """The LMDB file in which one group member keeps local replicas of state tables. It is locked while it is open."""

    def __init__(self, path: Path, lock: FileLock, number_bytes: int, bytes_max: int) -> None:
        """Opens the LMDB file at `path`. Raises lmdb.Error if the file is invalid.

        The method `close` will release `lock`.
        """
        self._lock = lock
        # `meminit` prevents that reused memory is written to disk. Read-ahead stays enabled, because many rows are
        # neighbours, and after a start they are read from disk.
        self.store = lmdb.open(
            str(path), map_size=bytes_max, subdir=False, lock=False, sync=False, metasync=False, max_dbs=4, mode=0o600
        )
        try:
            info = self.store.info()
            if (info["last_pgno"] + 1) * self.store.stat()["psize"] > path.stat().st_size:
                raise lmdb.CorruptedError("the file is truncated")  # reading beyond the end would kill the process
            self.copies = self.store.open_db(b"copies")
            self.dropped = self.store.open_db(b"dropped")
            self.reflected = self.store.open_db(b"reflected")
            self.rows = Rows(self.store.open_db(b"rows"), number_bytes)
        except BaseException:
            self.store.close()
            raise
        self.transaction: Any
        """The current transaction. There is always one, also for reads."""
        self.reader: Any
        """A cursor over the rows in this transaction."""
        self._begin()

    def _begin(self) -> None:
        self.transaction = self.store.begin(write=True)
        self.reader = self.rows.cursor(self.transaction)

    def commit(self) -> None:
        """Commits. Raises lmdb.Error if the disk rejects it; the file then has the state of the last commit."""
        try:
            self.transaction.commit()
        finally:
            self._begin()

    def abort(self) -> None:
        """Discards all changes since the last commit."""
        self.transaction.abort()
        self._begin()

    def close(self) -> None:
        """Closes the file and releases the lock."""
        self.transaction.abort()
        self.store.close()
        self._lock.release()


def take(path: Path, number_bytes: int, bytes_max: int) -> LmdbFile | None:
    """Locks and opens the LMDB file at `path`. Returns None if another group member has locked it.

    The file is emptied if it is from before the last reboot. It holds local replicas of tables: each row's key starts
    with the replica's number, `number_bytes` long. Raises OSError, and lmdb.Error if the disk rejects a write.
    """
    try:
        boot_id = platform.boot_id().decode().strip()
    except platform.UnsupportedPlatformError:
        boot_id = str(uuid.uuid4())  # a reboot cannot be ruled out, so the file is never reused
    written_by = f"{_FORMAT} {boot_id}".encode()
    lock, boot = FileLock(path.with_suffix(".lock")), path.with_suffix(".boot")
    try:
        lock.acquire()
    except LockHeldError:
        return None
    try:
        if not boot.exists() or boot.read_bytes() != written_by:
            path.unlink(missing_ok=True)
            boot.write_bytes(written_by)
        try:
            return LmdbFile(path, lock, number_bytes, bytes_max)
        except (lmdb.InvalidError, lmdb.CorruptedError, lmdb.VersionMismatchError):
            path.unlink()
            return LmdbFile(path, lock, number_bytes, bytes_max)
    except BaseException:
        lock.release()
        raise


FOLDER = "tables"
"""Folder in the data directory."""
BYTES_MAX = 1 << 40
"""Maximum size of a file. It reserves address space, not disk space or memory."""
WRITE_S = 1.0
"""Buffered rows are written this long after the last write."""
WAITING_ROWS = 4_096
"""Maximum number of buffered rows. While writing them, each may need a page of 4 KiB in memory."""
WAITING_BYTES = 8 * 1024 * 1024
"""Maximum size of the buffered rows."""
_COPY = struct.Struct(">IQQ")
"""How the state of a replica is stored: number, next offset and `synced_ms`, followed by the topic id, if any."""
_NUMBER = struct.Struct(">I")
_OFFSET = struct.Struct(">Q")
_LAST = b"\0"
"""Key of the number that was last assigned to a replica. The other keys in this database are changelog partitions."""


class Copy(NamedTuple):
    """The position up to which a local copy of a table partition has applied its changelog topic."""

    topic_id: bytes | None
    next_offset: int
    """The changelog offset after the last one that the replica contains."""
    synced_ms: int
    """When the replica was last known to be complete up to there, in Unix milliseconds."""


class Part:
    """The local replica of one partition of a state table: its rows on disk, and changes not yet written there."""

    __slots__ = ("_copies", "copy", "lost", "number", "reflected", "rows")

    def __init__(self, copies: StateStore, number: bytes | None) -> None:
        self._copies = copies
        self.number = number
        """Prefix of its rows in the file; None if it has none there."""
        self.copy: Copy | None = None
        """State to write to the file, together with `rows` and `reflected`; None if nothing is buffered."""
        self.rows: dict[bytes, bytes | None] = {}
        self.reflected: dict[str, int] = {}
        self.lost = False
        """Whether the disk rejected its last changes. The replica is then invalid."""

    def get(self, key: bytes) -> bytes | None:
        """Reads a row. May be called from any thread."""
        waiting = self.rows
        if key in waiting:
            return waiting[key]
        number = self.number
        if number is None:
            return None
        try:
            with self._copies.lock:
                file = self._copies.file
                return file.rows.get(file.reader, number, key)
        except lmdb.Error as error:
            raise self._copies.unavailable(error) from error

    def is_written(self) -> None:
        """Forgets the buffered changes. Call it after they were written to the file."""
        self.copy = None
        self.rows = {}
        self.reflected = {}


class StateStore:
    """Keeps local replicas of state tables in an LMDB file for one member of a consumer group, and buffers writes.

    Its methods take microseconds per row, so they need no separate thread.

    One thread writes. Other threads may read rows at the same time, with the methods `part` and `Part.get`.
    """

    def __init__(self, data_dir: Path, group_prefix: str, clock: clocks.Clock, *, bytes_max: int = BYTES_MAX) -> None:
        self._clock = clock
        self._folder = data_dir / FOLDER
        self._prefix = group_prefix
        self._path = self._folder
        self._bytes_max = bytes_max
        self._parts: dict[tuple[str, int], Part] = {}
        self._waiting_rows = self._waiting_bytes = 0
        self._written_s = -math.inf
        self.lock = threading.RLock()
        """Protects LMDB's transaction, which only one thread may use at a time."""
        self.losses = 0
        """How often buffered changes were lost because the disk rejected them. Replicas read before may then be
        invalid."""

    def close(self) -> None:
        """Writes buffered changes and closes the file. Another member may use it afterwards."""
        if "file" not in vars(self):
            return
        with contextlib.suppress(BusUnavailableError):  # the next member reads the changes again
            self._write()
        with self.lock:  # another thread may be reading a row
            self._parts.clear()
            self.file.close()
            del self.file

    def find(self, topic: str, partition: int) -> Copy | None:
        """Returns how far the local replica of a changelog partition is up to date; None if there is no replica."""
        waiting = self.part(topic, partition).copy
        if waiting is not None:
            return waiting
        with self._failing():
            found = self.file.transaction.get(_name(topic, partition), db=self.file.copies)
        if found is None:
            return None
        _, next_offset, synced_ms = _COPY.unpack_from(found)
        return Copy(found[_COPY.size :] or None, next_offset, synced_ms)

    def drop(self, topic: str, partition: int) -> None:
        """Discards the local replica of a partition. The method `sweep` deletes its rows later."""
        with self._writing() as file:
            part = self.part(topic, partition)
            if part.number is not None:
                file.transaction.put(part.number, b"", db=file.dropped)
                file.transaction.delete(_name(topic, partition), db=file.copies)
                part.number = None

    def store(
        self,
        topic: str,
        partition: int,
        copy: Copy,
        rows: Mapping[bytes, bytes | None],
        reflected: Mapping[str, int],
    ) -> None:
        """Writes `rows` to the local replica of a changelog partition. The value None deletes a row.

        `copy` is the replica's position in the changelog after this write. `reflected` maps each input topic to the
        offset after the last record whose effects are in the rows.

        Changes are buffered and written to disk together. Raises BusUnavailableError if the disk rejects them. All
        buffered changes are then lost, and the counter `self.losses` increases.
        """
        part = self.part(topic, partition)
        part.copy = copy
        before = len(part.rows)
        part.rows.update(rows)
        for name, offset in reflected.items():
            part.reflected[name] = max(offset, part.reflected.get(name, 0))
        self._waiting_rows += len(part.rows) - before
        self._waiting_bytes += sum(map(len, rows)) + sum(map(len, filter(None, rows.values())))
        if (
            self._waiting_rows >= WAITING_ROWS
            or self._waiting_bytes >= WAITING_BYTES
            or self._clock.monotonic() - self._written_s >= WRITE_S
        ):
            self._write()

    def part(self, topic: str, partition: int) -> Part:
        """Returns the local replica of a changelog partition, from which rows can be read.

        The returned object becomes invalid when a write to the disk fails.
        """
        with self._failing():
            part = self._parts.get((topic, partition))
            if part is None:
                found = self.file.transaction.get(_name(topic, partition), db=self.file.copies)
                number = None if found is None else found[: _NUMBER.size]
                part = self._parts[topic, partition] = Part(self, number)
            return part

    def page(self, topic: str, partition: int, after: bytes | None, count: int) -> list[tuple[bytes, bytes]]:
        """Up to `count` rows with keys above `after`, sorted by key."""
        self._write()
        with self._failing():
            number = self.part(topic, partition).number
            return [] if number is None else self.file.rows.page(self.file.transaction, number, after, count)

    def reflected(self, topic: str, partition: int) -> dict[str, int]:
        """Returns how far the local replica of a changelog partition has got in each input topic of the function.

        The result maps each input topic to the offset after the last record whose table changes are in the replica.
        """
        self._write()
        found: dict[str, int] = {}
        with self._failing():
            number = self.part(topic, partition).number
            if number is not None:
                with self.file.transaction.cursor(db=self.file.reflected) as cursor:
                    more = cursor.set_range(number)
                    while more and cursor.key().startswith(number):
                        found[cursor.key()[_NUMBER.size :].decode()] = _OFFSET.unpack(cursor.value())[0]
                        more = cursor.next()
        return found

    def sweep(self, count: int) -> bool:
        """Deletes about `count` rows of local table replicas that were discarded. Returns whether more may be left."""
        with self._writing() as file, file.transaction.cursor(db=file.dropped) as dropped:
            if not dropped.first():
                return False
            number = dropped.key()
            if not file.rows.delete(file.transaction, number, count):
                dropped.delete()
                with file.transaction.cursor(db=file.reflected) as cursor:
                    while cursor.set_range(number) and cursor.key().startswith(number):
                        cursor.delete()
        return True

    def _write(self) -> None:
        """Writes buffered changes to the file."""
        if any(part.copy is not None for part in self._parts.values()):
            with self._writing():
                pass

    @contextlib.contextmanager
    def _writing(self) -> Iterator[LmdbFile]:
        """Writes the buffered changes and runs the `with` block, in one LMDB transaction.

        If the transaction fails, the buffered changes are lost.
        """
        with self._failing():
            file = self.file
            try:
                for (topic, partition), part in self._parts.items():
                    if part.copy is not None:
                        self._put(file, topic, partition, part, part.copy)
                yield file
                file.commit()
                self._written_s = self._clock.monotonic()
            except BaseException:
                self.losses += 1
                for part in self._parts.values():
                    part.lost = True
                self._parts.clear()
                file.abort()
                raise
            finally:
                self._waiting_rows = self._waiting_bytes = 0
                for part in self._parts.values():
                    part.is_written()

    def _put(self, file: LmdbFile, topic: str, partition: int, part: Part, copy: Copy) -> None:
        transaction = file.transaction
        number = part.number = part.number or self._new_number(file)
        packed = _COPY.pack(_NUMBER.unpack(number)[0], copy.next_offset, copy.synced_ms)
        transaction.put(_name(topic, partition), packed + (copy.topic_id or b""), db=file.copies)
        file.rows.put(transaction, number, part.rows)
        for name, offset in part.reflected.items():
            at = number + name.encode()
            before = transaction.get(at, db=file.reflected)
            if before is None or _OFFSET.unpack(before)[0] < offset:
                transaction.put(at, _OFFSET.pack(offset), db=file.reflected)

    @staticmethod
    def _new_number(file: LmdbFile) -> bytes:
        """Returns a new number for a replica, which is the prefix of its keys in the file.

        Numbers are never reused, because rows of a discarded replica may still exist.
        """
        (last,) = _NUMBER.unpack(file.transaction.get(_LAST, bytes(_NUMBER.size), db=file.copies))
        number = _NUMBER.pack(last + 1)
        file.transaction.put(_LAST, number, db=file.copies)
        return number

    @functools.cached_property
    def file(self) -> LmdbFile:
        """The LMDB file in which this consumer keeps its local copies of tables. It is opened at first use."""
        try:
            self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)
            number = 0
            while (taken := take(self._path_of(number), _NUMBER.size, self._bytes_max)) is None:
                number += 1
        except OSError as error:
            raise BusUnavailableError(
                f"cannot use the table replicas in {self._folder}: {error.strerror}; check its path and permissions"
            ) from error
        self._path = self._path_of(number)
        return taken

    def _path_of(self, number: int) -> Path:
        return self._folder / f"{self._prefix}{number}.lmdb"

    @contextlib.contextmanager
    def _failing(self) -> Iterator[None]:
        try:
            with self.lock:
                yield
        except lmdb.Error as error:
            raise self.unavailable(error) from error

    def unavailable(self, error: lmdb.Error) -> BusUnavailableError:
        """Converts an error of LMDB to a bus error."""
        return BusUnavailableError(
            f"cannot use the table replica {self._path}: {error}. If the disk is full, free space. Otherwise "
            "stop the process and delete the file; the tables are restored from the cluster"
        )


def _name(topic: str, partition: int) -> bytes:
    return b"%b\0%d" % (topic.encode(), partition)
