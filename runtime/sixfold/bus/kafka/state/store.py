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
import zlib
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import lmdb
import msgspec

from sixfold.bus.base import BusUnavailableError, TopicPartition
from sixfold.files.lock import FileLock, LockHeldError
from sixfold.files.state_file import StateFile
from sixfold.machine import clock as clocks
from sixfold.machine import platform

# Rows of many replicas in one LMDB database, sorted by key.
# LMDB's keys have at most 511 bytes. Longer keys with a common prefix share one entry, stored at this prefix, which
# preserves the order. Each entry ends with the CRC-32 of its key and its value.

KEY_PREFIX_BYTES = 480
"""Keys of at least this many bytes are stored in a common entry for all keys with the same first bytes."""
_LENGTHS = struct.Struct(">II")
_CRC_BYTES = 4
_CRC_RESIDUE = 0x2144DF1C
"""The CRC-32 of any data that ends with its own CRC-32 in little-endian order."""


def _add_checksum(lmdb_key: bytes, value: bytes) -> bytes:
    return value + zlib.crc32(lmdb_key + value).to_bytes(_CRC_BYTES, "little")


def _remove_checksum(lmdb_key: bytes, stored: bytes) -> bytes:
    if zlib.crc32(lmdb_key + stored) != _CRC_RESIDUE:
        raise lmdb.CorruptedError("the checksum of a row does not match")
    return stored[:-_CRC_BYTES]


class ReplicaRows:
    """The rows of all local replicas of state tables, in one LMDB database.

    Methods take a parameter `prefix`: the key prefix that identifies one replica. All prefixes have the same length.
    """

    def __init__(self, database: Any, prefix_bytes: int) -> None:
        self._database = database
        self._prefix_bytes = prefix_bytes

    def get(self, cursor: Any, prefix: bytes, key: bytes) -> bytes | None:
        """Returns the value of `key` in the local replica of a table; None if the key does not exist.

        `prefix` is the prefix of all keys of that replica. The caller keeps `cursor` open, because consecutive reads
        often have neighbouring keys.
        """
        lmdb_key = prefix + key[:KEY_PREFIX_BYTES]
        stored = cursor.get(lmdb_key)
        if stored is None:
            return None
        value = _remove_checksum(lmdb_key, stored)
        return value if len(key) < KEY_PREFIX_BYTES else _unpack_entry(value).get(key[KEY_PREFIX_BYTES:])

    def put(self, transaction: Any, prefix: bytes, rows: Mapping[bytes, bytes | None]) -> None:
        """Writes `rows` to the replica with the key prefix `prefix`, in key order. The value None deletes a row."""
        short = [
            (prefix + key, _add_checksum(prefix + key, value))
            for key in sorted(rows)
            if (value := rows[key]) is not None and len(key) < KEY_PREFIX_BYTES
        ]
        if short:
            with self.cursor(transaction) as cursor:
                cursor.putmulti(short)
        if len(short) < len(rows):
            self._put_others(transaction, prefix, rows)

    def _put_others(self, transaction: Any, prefix: bytes, rows: Mapping[bytes, bytes | None]) -> None:
        entries: dict[bytes, dict[bytes, bytes]] = {}
        for key, value in rows.items():
            lmdb_key = prefix + key[:KEY_PREFIX_BYTES]
            if len(key) < KEY_PREFIX_BYTES:
                if value is None:
                    transaction.delete(lmdb_key, db=self._database)
                continue
            if lmdb_key not in entries:
                entries[lmdb_key] = self._read_entry(transaction, lmdb_key)
            if value is None:
                entries[lmdb_key].pop(key[KEY_PREFIX_BYTES:], None)
            else:
                entries[lmdb_key][key[KEY_PREFIX_BYTES:]] = value
        for lmdb_key, entry in entries.items():
            if entry:
                packed = [_LENGTHS.pack(len(rest), len(value)) + rest + value for rest, value in sorted(entry.items())]
                transaction.put(lmdb_key, _add_checksum(lmdb_key, b"".join(packed)), db=self._database)
            else:
                transaction.delete(lmdb_key, db=self._database)

    def read_page(
        self, transaction: Any, prefix: bytes, start: bytes, end: bytes | None, count: int
    ) -> list[tuple[bytes, bytes]]:
        """Returns up to `count` rows of a table replica with keys from `start` to before `end`, sorted by key.

        `prefix` is the key prefix that identifies the replica.
        """
        page_rows: list[tuple[bytes, bytes]] = []
        with self.cursor(transaction) as cursor:
            for lmdb_key, value in self._iter_entries(cursor, prefix, start[:KEY_PREFIX_BYTES]):
                key = lmdb_key[self._prefix_bytes :]
                if end is not None and key >= end:
                    break
                rows = [(key, value)]
                if len(key) == KEY_PREFIX_BYTES:
                    rows = [(key + rest, value) for rest, value in _unpack_entry(value).items()]
                page_rows += [row for row in rows if start <= row[0] and (end is None or row[0] < end)]
                if len(page_rows) >= count:
                    break
        return page_rows[:count]

    def delete(self, transaction: Any, prefix: bytes, count: int) -> bool:
        """Deletes about `count` rows of the replica with the key prefix `prefix`. Returns whether more may remain."""
        with self.cursor(transaction) as cursor:
            for _ in range(count):
                if not cursor.set_range(prefix) or not cursor.key().startswith(prefix):
                    return False
                cursor.delete()
        return True

    def _iter_entries(self, cursor: Any, prefix: bytes, start_key: bytes) -> Iterator[tuple[bytes, bytes]]:
        has_row = cursor.set_range(prefix + start_key)
        while has_row and (lmdb_key := cursor.key()).startswith(prefix):
            yield lmdb_key, _remove_checksum(lmdb_key, cursor.value())
            has_row = cursor.next()

    def _read_entry(self, transaction: Any, lmdb_key: bytes) -> dict[bytes, bytes]:
        stored = transaction.get(lmdb_key, db=self._database)
        return {} if stored is None else _unpack_entry(_remove_checksum(lmdb_key, stored))

    def cursor(self, transaction: Any) -> Any:
        """Creates a cursor for reading, which is valid until the transaction ends."""
        return transaction.cursor(db=self._database)


def _unpack_entry(entry: bytes) -> dict[bytes, bytes]:
    """Decodes an LMDB value that holds several table rows, whose long keys start with the same prefix.

    Each row is stored as two lengths of four bytes, the key's suffix (the part after the prefix), and the row's value.
    Returns a dict from suffix to value.
    """
    rows = dict[bytes, bytes]()
    position = 0
    while position < len(entry):
        key_bytes, value_bytes = _LENGTHS.unpack_from(entry, position)
        position += _LENGTHS.size
        rows[entry[position : position + key_bytes]] = entry[position + key_bytes : position + key_bytes + value_bytes]
        position += key_bytes + value_bytes
    return rows


# The LMDB file of one member, and its lock.
# A file is reused only until the machine reboots. It is never synced to disk, so after a power loss its content is
# undefined. A file that was closed also has a checksum as a whole, which covers the pages that lead to the rows.

_FORMAT = "4"
CHECKSUM_BYTES_MAX = 1 << 30
"""Larger files have no checksum as a whole, because reading them would delay a stop and a start by over a second."""
MAP_BYTES_MIN = 16 * 1024 * 1024
"""LMDB reserves addresses for the whole map at once, and a process may have few. So it starts small, and doubles."""


class _FileState(msgspec.Struct, frozen=True):
    """The content of the `.boot` file beside an LMDB file."""

    written_by: str
    """The format and the boot id."""
    checksum: int | None = None
    """CRC-32 of the closed file; None while it is open, and after its member was killed."""


FILE_STATE = StateFile("tables/*.boot", _FileState, on_damage="recreate")


def _compute_checksum(path: Path) -> int | None:
    """Returns the CRC-32 of a file; None if it is missing or too large."""
    if not path.exists() or path.stat().st_size > CHECKSUM_BYTES_MAX:
        return None
    checksum = 0
    with path.open("rb") as file:
        while chunk := file.read(1 << 20):
            checksum = zlib.crc32(chunk, checksum)
    return checksum


def _write_state(path: Path, state: _FileState) -> None:
    """Writes the `.boot` file of the LMDB file at `path`, without a sync. If that is torn, both are re-created."""
    path.with_suffix(".boot").write_bytes(FILE_STATE.encode(state))


class LmdbFile:
    """The LMDB file in which one group member keeps local replicas of state tables. It is locked while it is open."""

    def __init__(self, path: Path, lock: FileLock, written_by: str, number_bytes: int) -> None:
        """Opens the LMDB file at `path`. Raises lmdb.Error if the file is invalid.

        The method `close` will release `lock`.
        """
        self._path = path
        self._lock = lock
        self._written_by = written_by
        self._number_bytes = number_bytes
        self._open(MAP_BYTES_MIN, checks_size=True)

    def _open(self, map_bytes: int, *, checks_size: bool = False) -> None:
        """The map of a file that is larger than `map_bytes` gets the size of its content."""
        path = self._path
        # `meminit` prevents that reused memory is written to disk. Read-ahead stays enabled, because many rows are
        # neighbours, and after a start they are read from disk.
        self.environment = lmdb.open(
            str(path), map_size=map_bytes, subdir=False, lock=False, sync=False, metasync=False, max_dbs=4, mode=0o600
        )
        try:
            info = self.environment.info()
            if checks_size and (info["last_pgno"] + 1) * self.environment.stat()["psize"] > path.stat().st_size:
                raise lmdb.CorruptedError("the file is truncated")  # reading beyond the end would kill the process
            self.checkpoints = self.environment.open_db(b"copies")
            self.dropped = self.environment.open_db(b"dropped")
            self.rows = ReplicaRows(self.environment.open_db(b"rows"), self._number_bytes)
        except BaseException:
            self.environment.close()
            raise
        self.transaction: Any
        """The current transaction. There is always one, also for reads."""
        self.reader: Any
        """A cursor over the rows in this transaction."""
        self._begin()

    def _begin(self) -> None:
        self.transaction = self.environment.begin(write=True)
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

    def grow(self) -> None:
        """Doubles the map, and discards all changes since the last commit. Raises lmdb.Error."""
        map_bytes = self.environment.info()["map_size"]
        self.environment.close()  # `set_mapsize` would leave no map at all if it failed
        try:
            self._open(2 * map_bytes)
        except lmdb.Error:
            self._open(map_bytes)
            raise

    def close(self) -> None:
        """Closes the file and releases the lock."""
        self.transaction.abort()
        self.environment.close()
        with contextlib.suppress(OSError):
            _write_state(self._path, _FileState(self._written_by, _compute_checksum(self._path)))
        self._lock.release()


def try_open(path: Path, number_bytes: int) -> LmdbFile | None:
    """Locks and opens the LMDB file at `path`. Returns None if another group member has locked it.

    The file is emptied if it is damaged, or from before the last reboot. It holds local replicas of tables: each row's key starts
    with the replica's number, `number_bytes` long. Raises OSError, and lmdb.Error if the disk rejects a write.
    """
    try:
        boot_id = platform.read_boot_id().decode().strip()
    except platform.UnsupportedPlatformError:
        boot_id = str(uuid.uuid4())  # a reboot cannot be ruled out, so the file is never reused
    written_by = f"{_FORMAT} {boot_id}"
    lock = FileLock(path.with_suffix(".lock"))
    boot = path.with_suffix(".boot")
    try:
        lock.acquire()
    except LockHeldError:
        return None
    try:
        state = FILE_STATE.read(boot) or _FileState("")
        is_changed = state.checksum is not None and state.checksum != _compute_checksum(path)
        if state.written_by != written_by or is_changed:
            path.unlink(missing_ok=True)
        _write_state(path, _FileState(written_by))
        try:
            return LmdbFile(path, lock, written_by, number_bytes)
        except lmdb.InvalidError, lmdb.CorruptedError, lmdb.VersionMismatchError:
            path.unlink()
            return LmdbFile(path, lock, written_by, number_bytes)
    except BaseException:
        lock.release()
        raise


DIRECTORY = "tables"
"""Directory in the data directory."""
FLUSH_INTERVAL_S = 1.0
"""Buffered rows are written this long after the last write."""
BUFFERED_ROWS_MAX = 4_096
"""Maximum number of buffered rows. While writing them, each may need a page of 4 KiB in memory."""
BUFFERED_BYTES_MAX = 8 * 1024 * 1024
"""Maximum size of the buffered rows."""
_CHECKPOINT = struct.Struct(">IQQi")
"""How the state of a replica is stored: number, next offset, `synced_ms` and leader epoch, then the topic id, if any."""
_NUMBER = struct.Struct(">I")
_LAST = b"\0"
"""Key of the number that was last assigned to a replica. The other keys in this database are changelog partitions."""


class Checkpoint(NamedTuple):
    """The position up to which a local copy of a table partition has applied its changelog topic."""

    topic_id: bytes | None
    next_offset: int
    """The changelog offset after the last one that the replica contains."""
    synced_ms: int
    """When the replica was last known to be complete up to there, in Unix milliseconds."""
    leader_epoch: int = -1
    """The epoch of a leader whose log has these records; -1 if it is unknown."""


class PartitionStore:
    """The local replica of one partition of a state table: its rows on disk, and changes not yet written there."""

    __slots__ = ("_store", "checkpoint", "lost", "number", "rows")

    def __init__(self, state_store: StateStore, number: bytes | None) -> None:
        self._store = state_store
        self.number = number
        """Prefix of its rows in the file; None if it has none there."""
        self.checkpoint: Checkpoint | None = None
        """State to write to the file, together with `rows`; None if nothing is buffered."""
        self.rows: dict[bytes, bytes | None] = {}
        self.lost = False
        """Whether the disk rejected its last changes. The replica is then invalid."""

    def get(self, key: bytes) -> bytes | None:
        """Reads a row. May be called from any thread."""
        buffered_rows = self.rows
        if key in buffered_rows:
            return buffered_rows[key]
        number = self.number
        if number is None:
            return None
        try:
            with self._store.lock:
                file = self._store.file
                return file.rows.get(file.reader, number, key)
        except lmdb.Error as error:
            raise self._store.unavailable_error(error) from error

    def clear_buffer(self) -> None:
        """Forgets the buffered changes. Call it after they were written to the file."""
        self.checkpoint = None
        self.rows = {}


class StateStore:
    """Keeps local replicas of state tables in an LMDB file for one member of a consumer group, and buffers writes.

    Its methods take microseconds per row, so they need no separate thread.

    One thread writes. Other threads may read rows at the same time, with the methods `get_partition` and
    `PartitionStore.get`.
    """

    def __init__(self, data_dir: Path, group_prefix: str, clock: clocks.Clock) -> None:
        self._clock = clock
        self.directory = data_dir / DIRECTORY
        self._prefix = group_prefix
        self._path = self.directory
        self._partitions: dict[tuple[str, int], PartitionStore] = {}
        self._buffered_rows = self._buffered_bytes = 0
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
            self._partitions.clear()
            self.file.close()
            del self.file

    def find(self, topic: str, partition: int) -> Checkpoint | None:
        """Returns how far the local replica of a changelog partition is up to date; None if there is no replica."""
        buffered = self.get_partition(topic, partition).checkpoint
        if buffered is not None:
            return buffered
        with self._translate_errors():
            packed = self.file.transaction.get(_encode_partition_key(topic, partition), db=self.file.checkpoints)
        if packed is None:
            return None
        _, next_offset, synced_ms, leader_epoch = _CHECKPOINT.unpack_from(packed)
        return Checkpoint(packed[_CHECKPOINT.size :] or None, next_offset, synced_ms, leader_epoch)

    def list_partitions(self) -> list[TopicPartition]:
        """Returns the changelog partitions that have a replica. It opens no file, so the result is empty before that."""
        if "file" not in vars(self):
            return []
        self._write()
        with self._translate_errors(), self.file.transaction.cursor(db=self.file.checkpoints) as cursor:
            pairs = [key.decode().split("\0") for key in cursor.iternext(values=False) if key != _LAST]
        return [TopicPartition(topic, int(number)) for topic, number in pairs]

    def drop(self, topic: str, partition: int) -> None:
        """Discards the local replica of a partition. The method `sweep` deletes its rows later."""

        def mark_dropped(file: LmdbFile) -> None:
            replica = self.get_partition(topic, partition)
            if replica.number is not None:
                file.transaction.put(replica.number, b"", db=file.dropped)
                file.transaction.delete(_encode_partition_key(topic, partition), db=file.checkpoints)

        with self.lock:
            self._transact(mark_dropped)
            self.get_partition(topic, partition).number = None

    def store(self, topic: str, partition: int, checkpoint: Checkpoint, rows: Mapping[bytes, bytes | None]) -> None:
        """Writes `rows` to the local replica of a changelog partition. The value None deletes a row.

        `checkpoint` is the replica's position in the changelog after this write.

        Changes are buffered and written to disk together. Raises BusUnavailableError if the disk rejects them. All
        buffered changes are then lost, and the counter `self.losses` increases.
        """
        replica = self.get_partition(topic, partition)
        replica.checkpoint = checkpoint
        before = len(replica.rows)
        replica.rows.update(rows)
        self._buffered_rows += len(replica.rows) - before
        self._buffered_bytes += sum(map(len, rows)) + sum(map(len, filter(None, rows.values())))
        if (
            self._buffered_rows >= BUFFERED_ROWS_MAX
            or self._buffered_bytes >= BUFFERED_BYTES_MAX
            or self._clock.monotonic() - self._written_s >= FLUSH_INTERVAL_S
        ):
            self._write()

    def get_partition(self, topic: str, partition: int) -> PartitionStore:
        """Returns the local replica of a changelog partition, from which rows can be read.

        The returned object becomes invalid when a write to the disk fails.
        """
        with self._translate_errors():
            replica = self._partitions.get((topic, partition))
            if replica is None:
                packed = self.file.transaction.get(_encode_partition_key(topic, partition), db=self.file.checkpoints)
                number = None if packed is None else packed[: _NUMBER.size]
                replica = self._partitions[topic, partition] = PartitionStore(self, number)
            return replica

    def read_page(
        self, topic: str, partition: int, start: bytes, end: bytes | None, count: int
    ) -> list[tuple[bytes, bytes]]:
        """Up to `count` rows with keys from `start` to before `end`, sorted by key."""
        self._write()
        with self._translate_errors():
            number = self.get_partition(topic, partition).number
            return [] if number is None else self.file.rows.read_page(self.file.transaction, number, start, end, count)

    def sweep(self, count: int) -> bool:
        """Deletes about `count` rows of local table replicas that were discarded. Returns whether more may be left."""

        def delete_rows(file: LmdbFile) -> bool:
            with file.transaction.cursor(db=file.dropped) as dropped:
                if not dropped.first():
                    return False
                if not file.rows.delete(file.transaction, dropped.key(), count):
                    dropped.delete()
            return True

        return self._transact(delete_rows)

    def _write(self) -> None:
        """Writes buffered changes to the file."""
        if any(replica.checkpoint is not None for replica in self._partitions.values()):
            self._transact(lambda _: None)

    def _transact[T](self, change: Callable[[LmdbFile], T]) -> T:
        """Writes the buffered changes and calls `change`, in one LMDB transaction. Repeats that if the map is full.

        If the transaction fails, the buffered changes are lost. Other threads cannot read while the map is replaced.
        """
        with self._translate_errors():
            file = self.file
            unnumbered = [replica for replica in self._partitions.values() if replica.number is None]
            try:
                while True:
                    try:
                        return self._commit(file, change)
                    except lmdb.MapFullError:
                        for replica in unnumbered:
                            replica.number = None
                        file.grow()
            except BaseException:
                self.losses += 1
                for replica in self._partitions.values():
                    replica.lost = True
                self._partitions.clear()
                file.abort()
                raise
            finally:
                self._buffered_rows = self._buffered_bytes = 0
                for replica in self._partitions.values():
                    replica.clear_buffer()

    def _commit[T](self, file: LmdbFile, change: Callable[[LmdbFile], T]) -> T:
        for (topic, partition), replica in self._partitions.items():
            if replica.checkpoint is not None:
                self._put(file, topic, partition, replica, replica.checkpoint)
        result = change(file)
        file.commit()
        self._written_s = self._clock.monotonic()
        return result

    def _put(self, file: LmdbFile, topic: str, partition: int, replica: PartitionStore, checkpoint: Checkpoint) -> None:
        transaction = file.transaction
        number = replica.number = replica.number or self._new_number(file)
        packed = _CHECKPOINT.pack(
            _NUMBER.unpack(number)[0], checkpoint.next_offset, checkpoint.synced_ms, checkpoint.leader_epoch
        )
        transaction.put(
            _encode_partition_key(topic, partition), packed + (checkpoint.topic_id or b""), db=file.checkpoints
        )
        file.rows.put(transaction, number, replica.rows)

    @staticmethod
    def _new_number(file: LmdbFile) -> bytes:
        """Returns a new number for a replica, which is the prefix of its keys in the file.

        Numbers are never reused, because rows of a discarded replica may still exist.
        """
        (last,) = _NUMBER.unpack(file.transaction.get(_LAST, bytes(_NUMBER.size), db=file.checkpoints))
        number = _NUMBER.pack(last + 1)
        file.transaction.put(_LAST, number, db=file.checkpoints)
        return number

    @functools.cached_property
    def file(self) -> LmdbFile:
        """The LMDB file in which this consumer keeps its local copies of tables. It is opened at first use."""
        try:
            self.directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            number = 0
            while (file := try_open(self._build_path(number), _NUMBER.size)) is None:
                number += 1
        except OSError as error:
            raise BusUnavailableError(
                f"cannot use the table replicas in {self.directory}: {error.strerror}; check its path and permissions"
            ) from error
        self._path = self._build_path(number)
        return file

    def _build_path(self, number: int) -> Path:
        return self.directory / f"{self._prefix}{number}.lmdb"

    @contextlib.contextmanager
    def _translate_errors(self) -> Iterator[None]:
        try:
            with self.lock:
                yield
        except lmdb.Error as error:
            raise self.unavailable_error(error) from error

    def unavailable_error(self, error: lmdb.Error) -> BusUnavailableError:
        """Converts an error of LMDB to a bus error."""
        cure = (
            "If the disk is full, free space. Otherwise stop the process and delete the file; the tables are restored "
            "from the cluster"
        )
        if isinstance(error, lmdb.MemoryError):
            cure = (
                "The process needs address space for up to twice the size of the file; raise its limit (`ulimit -v`, "
                "LimitAS= of systemd), or spread the partitions over more processes"
            )
        return BusUnavailableError(f"cannot use the table replica {self._path}: {error}. {cure}")


def _encode_partition_key(topic: str, partition: int) -> bytes:
    return b"%b\0%d" % (topic.encode(), partition)
