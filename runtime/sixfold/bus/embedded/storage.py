"""Storage of the embedded log in SQLite: partitions, batches, committed offsets and state.

A `Store` is used by one thread: the broker's, or the importer's. Every change is made inside `transaction`. Each
partition's range and totals are cached in memory, and restored if the transaction fails.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Generator, Iterator
from pathlib import Path

import apsw
import msgspec

from sixfold.bus.base import BusError, DiskFullError, Record, TopicPartition, TopicSpec
from sixfold.bus.embedded import Settings, integrity, protocol, record_batch
from sixfold.bus.export_format import StoredLog
from sixfold.machine import clock as clocks
from sixfold.machine import platform

# Distinguishes a damaged log from a failed write.
# After a failed write, another owner can continue with the readable data. A damaged log stays damaged for every owner.
# So the process that detects the damage keeps the ownership and rejects all requests; otherwise others would write to
# it or retry forever.

_UNREADABLE = {
    apsw.SQLITE_IOERR_READ,
    apsw.SQLITE_IOERR_SHORT_READ,
    apsw.SQLITE_IOERR_CORRUPTFS,
    apsw.SQLITE_IOERR_DATA,
}


def is_corruption(error: Exception) -> bool:
    """Whether `error` means that the log's content is damaged."""
    if isinstance(error, apsw.IOError):
        # apsw sets it on every error, but its type stubs lack it
        return getattr(error, "extendedresult", 0) in _UNREADABLE
    return isinstance(error, (apsw.CorruptError, apsw.NotADBError, msgspec.DecodeError))


def corruption_error(path: Path, error: object) -> BusError:
    """Creates the error that every request gets after the log at `path` was found to be damaged."""
    is_checksum = getattr(error, "extendedresult", 0) == apsw.SQLITE_IOERR_DATA
    reason = "the checksum of a page does not match" if is_checksum else error
    return BusError(
        f"the log {path} is damaged: {reason}. Stop the processes that use it, then restore the system from its "
        f"backup (`sixfold backup restore`), or move {path.parent} away to start with an empty log"
    )


# The SQLite file: its schema, and the settings that make commits survive a power loss.
# The row id of a batch is `partition id << 40 | base offset`. So one b-tree, clustered by partition and offset, serves
# appends and reads without a second index. Each row has running totals (`bytes_total`, `timestamp_seen`). Therefore,
# the time to get a partition's size or to search a timestamp does not depend on its length.

OFFSET_BITS = 40
"""Allows offsets up to 10^12 (250 days at 50,000 records per second) and 8 million partitions."""
OFFSET_MAX = (1 << OFFSET_BITS) - 1
FILE_NAME = "log.sqlite"
SQLITE_VERSION_MIN = (3, 51, 3)
"""Earlier versions may lose a commit when the write-ahead log is reset (sqlite.org, 3.51.3 release notes)."""
_APPLICATION_ID = 0x36464F4C
_SCHEMA_VERSION = 4
_END_MARKER = f"end_marker INTEGER NOT NULL DEFAULT {integrity.END_MARKER}"
_PAYLOAD = integrity.select_checked("payload")
_SCHEMA = f"""
CREATE TABLE topics(id INTEGER PRIMARY KEY AUTOINCREMENT, name TEXT NOT NULL UNIQUE, spec BLOB NOT NULL) STRICT;
CREATE TABLE partitions(
    id INTEGER PRIMARY KEY AUTOINCREMENT, topic INTEGER NOT NULL REFERENCES topics(id), number INTEGER NOT NULL,
    start_offset INTEGER NOT NULL DEFAULT 0, next_offset INTEGER NOT NULL DEFAULT 0,
    bytes_total INTEGER NOT NULL DEFAULT 0, timestamp_seen INTEGER NOT NULL DEFAULT 0,
    clean_offset INTEGER NOT NULL DEFAULT 0) STRICT;
CREATE TABLE batches(
    position INTEGER PRIMARY KEY, last_offset INTEGER NOT NULL, timestamp_max INTEGER NOT NULL,
    timestamp_seen INTEGER NOT NULL, bytes INTEGER NOT NULL, bytes_total INTEGER NOT NULL,
    producer INTEGER NOT NULL, sequence INTEGER NOT NULL, stored_ms INTEGER NOT NULL, payload BLOB NOT NULL,
    {_END_MARKER}) STRICT;
CREATE TABLE groups(id INTEGER PRIMARY KEY AUTOINCREMENT, name TEXT NOT NULL UNIQUE) STRICT;
CREATE TABLE offsets(
    grp INTEGER NOT NULL, partition INTEGER NOT NULL, offset INTEGER NOT NULL,
    producer INTEGER NOT NULL, sequence INTEGER NOT NULL, PRIMARY KEY(grp, partition)) STRICT, WITHOUT ROWID;
CREATE TABLE state(
    grp INTEGER NOT NULL, name TEXT NOT NULL, partition INTEGER NOT NULL, key BLOB NOT NULL, value BLOB NOT NULL,
    {_END_MARKER}, PRIMARY KEY(grp, name, partition, key)) STRICT, WITHOUT ROWID;
CREATE TABLE trash(partition INTEGER PRIMARY KEY) STRICT;
CREATE TABLE marks(name TEXT PRIMARY KEY, value INTEGER NOT NULL) STRICT, WITHOUT ROWID;
CREATE VIEW contents AS SELECT
    position, last_offset, timestamp_max, timestamp_seen, bytes_total, {_PAYLOAD} AS payload FROM batches;
CREATE VIEW state_rows AS SELECT grp, name, partition, key, {integrity.select_checked("value")} AS value FROM state;
"""  # noqa: S608 (only constants are inserted)


def open_log(directory: Path, settings: Settings) -> apsw.Connection:
    """Opens the log in `directory`, and creates it if necessary.

    Raises BusError for a damaged or foreign file.

    The caller must hold the directory's lock. In addition, the file is locked exclusively. SQLite then keeps the index
    of its write-ahead log in memory and leaves no `-shm` file.
    """
    version = tuple(int(part) for part in apsw.sqlite_lib_version().split("."))
    if version < SQLITE_VERSION_MIN:
        raise BusError(
            f"SQLite {apsw.sqlite_lib_version()} is too old for the log: expected 3.51.3 or newer, as "
            "included in the wheel of apsw; install that wheel"
        )
    path = directory / FILE_NAME
    connection = None
    try:
        if settings.vfs is None:
            integrity.check_size(path)
            _make_private(path)
        connection = apsw.Connection(str(path), vfs=settings.vfs or integrity.load_vfs())
        _prepare(connection, path, settings)
        platform.sync_path(directory)
        platform.sync_path(directory.parent)
    except apsw.Error as error:
        if connection is not None:
            connection.close()
        if isinstance(error, apsw.FullError):
            raise DiskFullError(f"{path}: the disk is full; free space and try again") from error
        if is_corruption(error):
            raise corruption_error(path, error) from error
        raise BusError(f"cannot open {path} as the log of the bus: {error}; check the disk and the file") from error
    except BusError:
        if connection is not None:
            connection.close()
        raise
    return connection


def _prepare(connection: apsw.Connection, path: Path, settings: Settings) -> None:
    connection.config(apsw.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, 1)  # a rejected log stays as it is; see `Store.close`
    integrity.add_functions(connection)
    connection.execute("PRAGMA locking_mode=EXCLUSIVE")
    application = connection.pragma("application_id")
    version = connection.pragma("user_version")
    is_empty = not connection.execute("SELECT count(*) FROM sqlite_schema").get
    if not is_empty and application != _APPLICATION_ID:
        raise BusError(
            f"{path} is an SQLite file, but not a log of this bus (application id {application}, "
            f"expected {_APPLICATION_ID}); move it away or choose another data directory"
        )
    if not is_empty and version != _SCHEMA_VERSION:
        raise BusError(
            f"{path} has format {version}, expected {_SCHEMA_VERSION}; use the version of sixfold that wrote it"
        )
    integrity.check_wal(connection, path)
    if is_empty:
        connection.pragma("page_size", integrity.PAGE_BYTES)
        connection.reserve_bytes("main", integrity.CHECKSUM_BYTES)
    integrity.check_header(connection)
    connection.pragma("fullfsync", True)  # only macOS has it, and needs it: see `platform.sync_file`
    connection.pragma("synchronous", settings.synchronous)
    mode = connection.pragma("journal_mode", "WAL")
    if mode != "wal":
        raise BusError(f"{path}: expected journal mode wal, got {mode}; the file system may not support it")
    connection.pragma("wal_autocheckpoint", 0)
    connection.pragma("cache_size", -4 * 1024)  # KiB; the operating system caches the file too
    if is_empty:
        with connection:
            connection.execute(_SCHEMA)
            connection.pragma("application_id", _APPLICATION_ID)
            connection.pragma("user_version", _SCHEMA_VERSION)


def _make_private(path: Path) -> None:
    os.close(os.open(path, os.O_CREAT | os.O_RDWR | os.O_CLOEXEC, 0o600))


# Reading the file without owning it, for checks that must change nothing.
# No lock is taken, and the write-ahead log is not moved into the file. If an owner moves it meanwhile, a read can fail
# although the log is not damaged.


@contextlib.contextmanager
def open_read_only(path: Path) -> Iterator[apsw.Connection]:
    """Opens the file of a log, and changes nothing. Raises BusError if it is damaged."""
    # Without `immutable`, SQLite would create a write-ahead log. With it, SQLite would ignore an existing one.
    # The VFS without locks verifies no checksums.
    option = "vfs=unix-none" if integrity.get_wal_path(path).exists() else f"immutable=1&vfs={integrity.load_vfs()}"
    flags = apsw.SQLITE_OPEN_READONLY | apsw.SQLITE_OPEN_URI
    try:
        with contextlib.closing(apsw.Connection(f"{path.absolute().as_uri()}?{option}", flags=flags)) as connection:
            connection.config(apsw.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, 1)
            integrity.add_functions(connection)
            connection.execute("PRAGMA locking_mode=EXCLUSIVE")
            yield connection
    except (apsw.Error, msgspec.DecodeError, UnicodeDecodeError) as error:
        raise corruption_error(path, error) from error


def _check_size(path: Path) -> None:
    try:
        integrity.check_size(path)
    except apsw.CorruptError as error:
        raise corruption_error(path, error) from error


def verify(directory: Path, on_progress: Callable[[int, int], None], *, has_owner: bool) -> None:
    """Reads the whole log in `directory`, if there is one. Raises BusError if it is damaged, and OSError.

    While the log has an owner, only the checksums of its pages are verified. `on_progress` gets the bytes that were
    read, and all bytes.
    """
    path = directory / FILE_NAME
    _check_size(path)
    if not path.exists():
        return
    try:
        integrity.check_pages(path, on_progress)
    except apsw.CorruptError as error:
        raise corruption_error(path, error) from error
    if has_owner or inspect(directory) is None:
        return
    with open_read_only(path) as connection:
        integrity.check_header(connection)
        integrity.check_wal(connection, path)
        problem, *_ = connection.execute("PRAGMA quick_check(1)").fetchall()[0]
        if problem != "ok":
            raise apsw.CorruptError(" ".join(str(problem).split()))
        connection.execute("SELECT max(length(payload)) FROM contents").fetchall()
        connection.execute("SELECT max(length(value)) FROM state_rows").fetchall()


def inspect(directory: Path) -> StoredLog | None:
    """Reads the format and the topics of the log in `directory`; None if there is none. Raises BusError."""
    path = directory / FILE_NAME
    _check_size(path)
    if not path.exists() or not path.stat().st_size:
        return None
    with open_read_only(path) as connection:
        if not connection.execute("SELECT count(*) FROM sqlite_schema").get:
            return None
        if connection.pragma("application_id") != _APPLICATION_ID:
            raise BusError(f"{path} is an SQLite file, but not a log of this bus; move it away")
        log = StoredLog(path, connection.pragma("user_version"))
        for name, blob in connection.execute("SELECT name, spec FROM topics") if log.version == _SCHEMA_VERSION else ():
            settings = msgspec.msgpack.decode(blob, type=dict[str, object])
            try:
                log.topics[name] = msgspec.convert(settings, TopicSpec)
            except msgspec.ValidationError as error:
                log.unreadable.append(f"topic {name!r} has a setting that this version cannot read: {error}")
            if unknown := sorted(settings.keys() - set(TopicSpec.__struct_fields__)):
                log.unreadable.append(f"topic {name!r} has the setting {unknown[0]}, which this version does not know")
        return log


def read_stored_records(directory: Path, topic: str) -> Generator[Record]:
    """Reads all records of a topic, one partition after the other. Raises BusError."""
    with open_read_only(directory / FILE_NAME) as connection:
        query = "SELECT p.id, p.number FROM partitions p JOIN topics t ON p.topic = t.id WHERE t.name = ?"
        for partition, index in list(connection.execute(query, (topic,))):
            for row_id, payload in connection.execute(
                "SELECT position, payload FROM contents WHERE position BETWEEN ? AND ?", get_row_id_range(partition)
            ):
                yield from record_batch.decode_records(payload, row_id & OFFSET_MAX, TopicPartition(topic, index))


def measure(directory: Path) -> dict[str, int]:
    """Returns the bytes of each topic's records, and of each table's rows by `<group>/<table>`. Raises BusError."""
    sizes: dict[str, int] = {}
    with open_read_only(directory / FILE_NAME) as connection:
        partitions = connection.execute("SELECT p.id, t.name FROM partitions p JOIN topics t ON p.topic = t.id")
        for partition, topic in list(partitions):
            query = "SELECT coalesce(sum(bytes), 0) FROM batches WHERE position BETWEEN ? AND ?"
            sizes[topic] = sizes.get(topic, 0) + connection.execute(query, get_row_id_range(partition)).get
        for table, size_bytes in connection.execute(
            "SELECT g.name || '/' || s.name, sum(length(s.key) + length(s.value))"
            " FROM state s JOIN groups g ON s.grp = g.id GROUP BY s.grp, s.name"
        ):
            sizes[table] = size_bytes
    return sizes


_INSERT_BATCH = f"INSERT INTO batches VALUES(?,?,?,?,?,?,?,?,?,?,{integrity.END_MARKER})"
RETRY_SLACK_MS = 60_000
"""Tolerated jump of the machine's clock between the first sending of a request and its retry."""


class BatchHead(msgspec.Struct, frozen=True, gc=False):
    """The metadata of a stored batch that is needed to decide whether the batch exceeds the retention limits."""

    last_offset: int
    timestamp_max: int
    bytes_total: int
    """Bytes appended to the partition until the end of this batch."""


class PartitionLog(msgspec.Struct, array_like=True, gc=False):
    """The offset range and the running totals of one partition, kept in memory."""

    id: int
    topic: str
    number: int
    start: int
    end: int
    bytes_total: int
    """Total bytes appended since the partition was created."""
    timestamp_seen: int
    """Newest timestamp of all records."""
    clean: int
    """All records below this offset are compacted."""
    dirty_since_ms: int = 0
    """When the oldest uncompacted record was stored; 0 if there is none, or none since this owner started."""
    head: BatchHead | None = None
    """The first batch; None if it was not read yet."""


class Store:
    """The open SQLite file of the embedded bus. It appends, reads and deletes the record batches of all partitions."""

    def __init__(self, directory: Path, settings: Settings, clock: clocks.Clock) -> None:
        """Opens the log. Raises BusError if the file is damaged."""
        self.path = directory / FILE_NAME
        self.settings = settings
        self._clock = clock
        self.connection = open_log(directory, settings)
        self.execute = self.connection.execute
        self.logs: dict[int, PartitionLog] = {}
        self._undo: dict[int, PartitionLog] = {}
        self._durable = True
        """Whether commits are synced to disk."""
        self._is_closed = False
        self._wal_pages = 0
        self.connection.set_wal_hook(self._on_wal_commit)
        try:
            self._committed = integrity.CommittedFile(directory)
        except OSError as error:
            self.connection.close()
            raise DiskFullError(f"cannot write in {directory}: {error.strerror}; free space and try again") from error
        try:
            # Move what a failed owner left in the write-ahead log into the file, so that later writes do not depend on
            # it. If the disk is too full for this, the log is still complete.
            self.checkpoint(apsw.SQLITE_CHECKPOINT_TRUNCATE)
            self._load()
        except apsw.Error as error:
            self.close()
            raise corruption_error(self.path, error) from error

    def _load(self) -> None:
        rows = self.execute(
            "SELECT p.id, t.name, p.number, p.start_offset, p.next_offset, p.bytes_total, p.timestamp_seen,"
            " p.clean_offset FROM partitions p JOIN topics t ON p.topic = t.id"
        ).fetchall()
        for row in rows:
            self.load_log(msgspec.convert(row, PartitionLog))

    def load_log(self, log: PartitionLog) -> None:
        """Adds the partition `log` to the loaded partitions of this store.

        The partition's end offset and total size are first updated from its newest stored batch.
        """
        for last, total, timestamp_seen in self.execute(
            "SELECT last_offset, bytes_total, timestamp_seen FROM batches WHERE position BETWEEN ? AND ?"
            " ORDER BY position DESC LIMIT 1",
            get_row_id_range(log.id),
        ):
            if last >= log.end:
                log.end = last + 1
                log.bytes_total = total
                log.timestamp_seen = timestamp_seen
        self.logs[log.id] = log

    def _on_wal_commit(self, _connection: apsw.Connection, _database: str, pages: int) -> int:
        self._wal_pages = pages
        if self._durable:
            self._committed.advance(pages)
        return 0

    @property
    def is_checkpoint_due(self) -> bool:
        """Whether SQLite's write-ahead log is long enough to be moved into the database file."""
        return self._wal_pages >= self.settings.checkpoint_pages

    def checkpoint(self, mode: int = apsw.SQLITE_CHECKPOINT_PASSIVE) -> None:
        """Moves SQLite's write-ahead log into the database file. If the disk is full, this is tried again later."""
        self._wal_pages = 0
        if self._committed.try_reset():
            with contextlib.suppress(apsw.FullError):
                self.connection.wal_checkpoint(mode=mode)

    def close(self) -> None:
        """Moves the write-ahead log into the database file, and closes it."""
        if self._is_closed:
            return
        self._is_closed = True
        if self._committed.try_reset():
            self.connection.config(apsw.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, 0)
        self._committed.close()
        self.connection.close()

    @contextlib.contextmanager
    def transaction(self, *, durable: bool = True) -> Iterator[None]:
        """Runs the `with` block as one SQLite transaction, which is synced to disk at its end.

        With `durable=False`, it is synced only with the next durable transaction or checkpoint.
        """
        if durable is not self._durable:
            self.execute(f"PRAGMA synchronous={self.settings.synchronous if durable else 'NORMAL'}")
            self._durable = durable
        self.execute("BEGIN IMMEDIATE")
        try:
            yield
            self.execute("COMMIT")
        except BaseException:
            if self.connection.in_transaction:
                self.execute("ROLLBACK")
            self.logs.update(
                (partition_id, log) for partition_id, log in self._undo.items() if partition_id in self.logs
            )
            self._undo.clear()
            raise
        self._undo.clear()

    def get_for_update(self, partition: int) -> PartitionLog:
        """Returns the state of a partition, to change it in a transaction.

        If the transaction fails, the state is restored.
        """
        log = self.logs[partition]
        if partition not in self._undo:
            self._undo[partition] = msgspec.structs.replace(log)
        return log

    def append(self, batch: protocol.Batch, producer: int, sequence: int) -> int:
        """Appends `batch` to its partition. Returns the offset of its first record."""
        log = self.get_for_update(batch.partition)
        base = log.end
        if base + batch.count > OFFSET_MAX:
            raise BusError(f"{log.topic}:{log.number} has no offsets left; use a new topic")
        size = len(batch.payload)
        now_ms = clocks.now_ms(self._clock)
        log.end += batch.count
        log.bytes_total += size
        log.timestamp_seen = max(log.timestamp_seen, batch.timestamp_max_ms)
        log.dirty_since_ms = log.dirty_since_ms or now_ms
        self.execute(
            _INSERT_BATCH,
            (
                to_row_id(batch.partition, base),
                log.end - 1,
                batch.timestamp_max_ms,
                log.timestamp_seen,
                size,
                log.bytes_total,
                producer,
                sequence,
                now_ms,
                batch.payload,
            ),
        )
        return base

    def find_batch(self, partition: int, producer: int, sequence: int, count: int, since_ms: int) -> int | None:
        """Finds a batch that a write request has stored in `partition`. Returns its first offset, or None.

        `producer` and `sequence` identify the request, which was sent at the time `since_ms`. A request may have
        several batches for one partition; `count` selects one of them, starting at 0.
        """
        base_offsets = []
        first, last = get_row_id_range(partition)
        for row_id, stored_producer, stored_sequence, stored_ms in self.execute(
            "SELECT position, producer, sequence, stored_ms FROM batches WHERE position BETWEEN ? AND ?"
            " ORDER BY position DESC",
            (first, last),
        ):
            if stored_ms < since_ms - RETRY_SLACK_MS:
                break
            if stored_producer == producer:
                if stored_sequence == sequence:
                    base_offsets.append(row_id - first)
                elif stored_sequence < sequence:
                    break
        return base_offsets[-1 - count] if count < len(base_offsets) else None

    def read(self, partition: int, offset: int, bytes_max: int) -> list[protocol.StoredBatch]:
        """Reads a partition's batches, starting with the batch that contains `offset`.

        Stops once they have `bytes_max` bytes. The batch that crosses this limit is included, even if it is the first.
        """
        first, last = get_row_id_range(partition)
        start = first + min(max(offset, 0), OFFSET_MAX)
        batches = []
        for row_id, last_offset, payload in self.execute(
            "SELECT position, last_offset, payload FROM contents WHERE position BETWEEN"
            " coalesce((SELECT max(position) FROM batches WHERE position BETWEEN ?1 AND ?2), ?2) AND ?3"
            " ORDER BY position",
            (first, start, last),
        ):
            if last_offset < offset:
                continue
            batches.append(protocol.StoredBatch(partition, row_id - first, last_offset, payload))
            bytes_max -= len(payload)
            if bytes_max <= 0:
                break
        return batches

    def offset_at(self, partition: int, timestamp_ms: int) -> int:
        """Offset of the first record with `timestamp_ms` or a later timestamp; the end if there is none."""
        log = self.logs[partition]
        first, last = get_row_id_range(partition)
        low = log.start
        high = log.end
        while low < high:  # binary search for the first batch whose running maximum reaches the timestamp
            middle = (low + high) // 2
            row = self.execute(
                "SELECT timestamp_seen, last_offset FROM batches WHERE position BETWEEN ? AND ?"
                " ORDER BY position LIMIT 1",
                (first + middle, last),
            ).fetchone()
            if row is None or row[0] >= timestamp_ms:
                high = middle
            else:
                low = row[1] + 1
        start_row_id = self._find_batch_start(partition, low)
        for row_id, payload in self.execute(
            "SELECT position, payload FROM contents WHERE position BETWEEN ? AND ? AND timestamp_max >= ?"
            " ORDER BY position",
            (start_row_id, last, timestamp_ms),
        ):
            for offset, entry in record_batch.decode_entries(payload, row_id - first):
                if entry[2] >= timestamp_ms and offset >= log.start:
                    return offset
        return log.end

    def _find_batch_start(self, partition: int, offset: int) -> int:
        first, _ = get_row_id_range(partition)
        row_id = self.execute(
            "SELECT max(position) FROM batches WHERE position BETWEEN ? AND ?", (first, first + offset)
        ).get
        return first + offset if row_id is None else int(row_id)

    def iter_heads(self, partition: int, offset: int) -> Iterator[BatchHead]:
        """Yields the metadata of each record batch from `offset` on, without reading its records."""
        first, last = get_row_id_range(partition)
        for last_offset, timestamp_max, bytes_total in self.execute(
            "SELECT last_offset, timestamp_max, bytes_total FROM batches WHERE position BETWEEN ? AND ?"
            " ORDER BY position",
            (first + offset, last),
        ):
            yield BatchHead(last_offset, timestamp_max, bytes_total)

    def truncate(self, partition: int, start: int) -> None:
        """Deletes all batches before the offset `start`, at which a batch must start. Must run in a transaction."""
        log = self.get_for_update(partition)
        log.start = start
        log.head = None
        first, _ = get_row_id_range(partition)
        self.execute("DELETE FROM batches WHERE position >= ? AND position < ?", (first, first + start))
        self.execute(
            "UPDATE partitions SET start_offset = ?, next_offset = ?, bytes_total = ?, timestamp_seen = ? WHERE id = ?",
            (log.start, log.end, log.bytes_total, log.timestamp_seen, partition),
        )

    def mark_compacted(self, partition: int, end: int) -> None:
        """Records that the partition is compacted up to the offset `end`. Call it inside a transaction."""
        log = self.get_for_update(partition)
        log.clean = end
        log.dirty_since_ms = 0
        self.execute("UPDATE partitions SET clean_offset = ? WHERE id = ?", (end, partition))

    def count_bytes_between(self, partition: int, start: int, end: int) -> int:
        """Returns the size in bytes of the batches from offset `start` up to, but not including, offset `end`."""
        first, _ = get_row_id_range(partition)
        key_range = (first + start, first + end)
        return int(self.execute("SELECT total(bytes) FROM batches WHERE position >= ? AND position < ?", key_range).get)


def to_row_id(partition: int, offset: int) -> int:
    """Returns the SQLite row id of the batch that starts at `offset`: the partition id, then 40 bits of offset."""
    return partition << OFFSET_BITS | offset


def get_row_id_range(partition: int) -> tuple[int, int]:
    """Returns the lowest and the highest SQLite row id that a record batch of `partition` can have."""
    return to_row_id(partition, 0), to_row_id(partition, OFFSET_MAX)
