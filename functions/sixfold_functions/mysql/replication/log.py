"""A database's transactions on its volume: the format of the records, and reading them from a GTID on.

A *run* is a sequence of records with whole transactions. Most runs are one record. A large transaction takes several
appends. If its recorder dies before the end, the next run starts, and readers drop the unfinished one.

Each record has a plain header with the GTIDs before and after it, so a binary search finds any transaction. The events
are encrypted before they reach the bus.
"""

from __future__ import annotations

import contextlib
import os
import struct
import tempfile
from collections.abc import Awaitable, Callable, Iterator
from typing import IO, NamedTuple

import structlog
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from sixfold.machine import clock as clocks
from sixfold.process import Process
from sixfold_functions.mysql.errors import DatabaseError, PositionError
from sixfold_functions.mysql.keys import SALT_BYTES, Keys
from sixfold_functions.mysql.replication import binlog
from sixfold_functions.mysql.replication.binlog import START, Gtid
from sixfold_functions.volume import client as volumes

EVENT_BYTES_MAX = 500_000
"""Maximum bytes of events in one record. A volume accepts records of up to 512 KiB."""
RETRY_S = 0.2
_FORMAT = 1
_HEADER = struct.Struct(f">B?I{SALT_BYTES}s12sQIIQIIQ")
"""The fields are: format, `last`, `run_index`, salt of the key, nonce, `at_ms`, `before` and `after`."""


class RecordHeader(NamedTuple):
    """The unencrypted header of a volume record that holds binlog events."""

    last: bool
    """Whether the record is the last one of its run."""
    run_index: int
    """Number of the records before it in its run."""
    at_ms: int
    """When it was recorded."""
    before: Gtid
    """The last transaction before its run."""
    after: Gtid
    """The last transaction of its run if it is `last`, else `before`."""


def parse_header(record: bytes) -> RecordHeader:
    """Reads the header of a record. Raises DatabaseError."""
    if len(record) < _HEADER.size or record[0] != _FORMAT:
        raise DatabaseError("the database's volume has a record that no recorder of this version wrote")
    _, last, run_index, _, _, at_ms, *gtids = _HEADER.unpack_from(record)
    return RecordHeader(last, run_index, at_ms, Gtid(*gtids[:3]), Gtid(*gtids[3:]))


class SnapshotLabel(NamedTuple):
    """What a snapshot contains, and how it was made."""

    gtid: Gtid
    """Its last transaction."""
    copied_at: Gtid = START
    """The transaction at which its files were copied from the primary. The later ones were applied from the log."""

    def __str__(self) -> str:
        return f"{self.gtid} from {self.copied_at}" if self.copied_at.sequence else str(self.gtid)


def parse_label(text: str) -> SnapshotLabel:
    """Parses the label of a snapshot, such as `0-1-25 from 0-1-20`. Raises DatabaseError."""
    gtid, _, copied_at = text.partition(" from ")
    return SnapshotLabel(binlog.parse_gtid(gtid), binlog.parse_gtid(copied_at))


class Encoder:
    """Turns the binlog events that follow a given GTID into encrypted records for the volume."""

    def __init__(self, keys: Keys, gtid: Gtid) -> None:
        self._salt = os.urandom(SALT_BYTES)
        self._cipher = AESGCM(keys.derive("log", self._salt))
        self._count = 0
        self._run_index = 0
        self._before = gtid

    def encode(self, events: bytes, after: Gtid | None, at_ms: int) -> list[bytes]:
        """Splits the binlog `events` into encrypted records, for one append to the volume.

        `after` is the GTID of the last transaction in `events`; None if they end in the middle of a transaction.
        """
        records = []
        for offset in range(0, len(events) or 1, EVENT_BYTES_MAX):
            end_gtid = after if offset + EVENT_BYTES_MAX >= len(events) else None
            self._count += 1
            nonce = self._count.to_bytes(12)
            gtids = (*self._before, *(end_gtid or self._before))
            header = _HEADER.pack(_FORMAT, end_gtid is not None, self._run_index, self._salt, nonce, at_ms, *gtids)
            records.append(header + self._cipher.encrypt(nonce, events[offset : offset + EVENT_BYTES_MAX], header))
            self._run_index += 1
        if after is not None:
            self._run_index = 0
            self._before = after
        return records


class EventBatch(NamedTuple):
    """Durable binlog events in the order of commits. Each transaction starts with its GTID event."""

    events: list[bytes]
    gtid: Gtid | None
    """The last transaction, if the events end with it. None if a transaction continues in the next batch."""
    lsn: int
    """The LSN of the run's last record. A snapshot of the state after `gtid` gets this LSN."""
    at_ms: int
    """When the run was recorded."""


Deliver = Callable[[EventBatch], Awaitable[None]]


class Decoder:
    """Decrypts a volume's records into batches of binlog events.

    Of the constructor's arguments, `start_after` is the GTID after which the output starts, and `position` is the GTID
    before the first record. If a transaction spans several records, they are kept in the file `spool`, still encrypted,
    until the last one arrives.
    """

    def __init__(self, keys: Keys, position: Gtid, start_after: Gtid, spool: IO[bytes]) -> None:
        self._keys = keys
        self._start_after = start_after
        self._spool = spool
        self._salt = b""
        self._cipher = AESGCM(bytes(32))
        self.is_verified = False
        """Whether `start_after` is known to be a durable transaction."""
        self._is_skipping = True
        self._check(position)

    def _check(self, gtid: Gtid) -> None:
        """Checks the GTID of a transaction that is skipped on the way to the reader's start position.

        Sets the attribute `is_verified` if `gtid` is exactly that position. Raises PositionError if the log has a
        different transaction there.
        """
        if gtid.sequence >= self._start_after.sequence and gtid != self._start_after:
            raise PositionError(
                f"expected transaction {str(self._start_after) or 'number 1'} in the durable log, found {gtid} in its place; "
                "re-create this server from a snapshot"
            )
        self.is_verified = gtid == self._start_after

    def decode(self, record: bytes, lsn: int) -> Iterator[EventBatch]:
        """Decrypts a volume's `record` and yields batches of binlog events.

        If a transaction takes several records, nothing is yielded until its last record. Raises PositionError, or
        DatabaseError if a record was altered.
        """
        header = parse_header(record)
        if header.last and not header.run_index:
            yield EventBatch(self._select(bytearray(self._decrypt(record))), header.after, lsn, header.at_ms)
            return
        if not header.run_index:
            self._spool.seek(0)
        self._spool.write(len(record).to_bytes(4) + record)
        if header.last:
            self._spool.seek(0)
            data = bytearray()
            for run_index in range(header.run_index + 1):
                data += self._decrypt(self._spool.read(int.from_bytes(self._spool.read(4))))
                yield EventBatch(
                    self._select(data), header.after if run_index == header.run_index else None, lsn, header.at_ms
                )
            self._spool.truncate(0)

    def _decrypt(self, record: bytes) -> bytes:
        salt, nonce = _HEADER.unpack_from(record)[3:5]
        if salt != self._salt:
            self._cipher = AESGCM(self._keys.derive("log", salt))
            self._salt = salt
        try:
            return self._cipher.decrypt(nonce, record[_HEADER.size :], record[: _HEADER.size])
        except InvalidTag:
            raise DatabaseError("the database's volume has a record that was not made with its key") from None

    def _select(self, data: bytearray) -> list[bytes]:
        events = binlog.pop_events(data)
        if not self._is_skipping:
            return events
        for index, event in enumerate(events):
            if event[4] == binlog.GTID:
                if self.is_verified:
                    self._is_skipping = False
                    return events[index:]
                self._check(binlog.parse_gtid_event(event))
        return []


class TransactionLog:
    """Reads a database's durable transactions from the volume that stores its log."""

    def __init__(self, process: Process, volume: str, keys: Keys) -> None:
        self.volume = volume
        self._process = process
        self._keys = keys

    def now_ms(self) -> int:
        """The time of the process's clock."""
        return clocks.now_ms(self._process.clock)

    async def follow(self, after: Gtid, deliver: Deliver) -> None:
        """Calls `deliver` with each batch of transactions that follow the GTID `after`.

        Runs until it is cancelled or `deliver` raises an error. The first call of `deliver` proves that the GTID
        `after` is durable; the first batch may be empty. Waits while the volume is unavailable or does not have that
        GTID yet. Raises PositionError and the errors of the class `VolumeReplica`.
        """
        process = self._process
        lsn, position = await self.find(after)
        with tempfile.TemporaryFile(dir=process.data_dir) as spool:
            decoder = Decoder(self._keys, position, after, spool)
            if decoder.is_verified:
                await deliver(EventBatch([], after, lsn, self.now_ms()))

            async def apply(point: volumes.ConsistencyPoint) -> None:
                for record_lsn, record in enumerate(point.records, point.first_lsn):
                    for batch in decoder.decode(record, record_lsn):
                        if decoder.is_verified:
                            await deliver(batch)

            async with volumes.VolumeReplica(
                process.require_bus(),
                registry=process.registry,
                apply=apply,
                volume=self.volume,
                start_lsn=lsn,
                name=f"{process.name}-{os.urandom(2).hex()}",
                clock=process.clock,
            ) as replica:
                await replica.wait_closed()

    async def find(self, gtid: Gtid | None = None) -> tuple[int, Gtid]:
        """Returns the position (LSN, GTID) after which to read the log, to get all transactions after `gtid`.

        The position is the end of a record that completes a transaction: the latest such end at or before `gtid`. If
        the volume has deleted that position, returns the start of the log. Without `gtid`, returns the end of the log.
        Waits while the volume is unavailable.
        """
        process = self._process
        async with volumes.VolumeClient(
            process.require_bus(), registry=process.registry, volume=self.volume, clock=process.clock
        ) as client:
            last_error = ""
            while True:
                try:
                    return await self.search(client.node_client, *await client.fetch_durable_point(), gtid)
                except volumes.NodeUnavailableError as error:
                    if str(error) != last_error:
                        last_error = str(error)
                        structlog.get_logger().warning(
                            "cannot search the log; retrying", action="mysql.log.unavailable", error=last_error
                        )
                await process.clock.sleep(RETRY_S)

    async def find_last_ms(self, sequence: int) -> int:
        """Returns the last time at which the volume had no transaction after the one with the number `sequence`.

        Waits while the volume is unavailable.
        """
        process = self._process
        async with volumes.VolumeClient(
            process.require_bus(), registry=process.registry, volume=self.volume, clock=process.clock
        ) as client:
            while True:
                with contextlib.suppress(volumes.NodeUnavailableError):
                    now_ms = self.now_ms()
                    nodes = client.node_client
                    epoch, durable_lsn = await client.fetch_durable_point()
                    lsn, _ = await self.search(nodes, epoch, durable_lsn, Gtid(0, 0, sequence))
                    if lsn == durable_lsn:
                        return now_ms
                    record = await nodes.read_one(lsn + 1, epoch=epoch, durable_lsn=durable_lsn)
                    return parse_header(record).at_ms - 1 if record else 0
                await process.clock.sleep(RETRY_S)

    async def search(
        self, nodes: volumes.NodeClient, epoch: int, durable_lsn: int, gtid: Gtid | None = None
    ) -> tuple[int, Gtid]:
        """Returns the LSN and the GTID after which to read the log, to get all transactions after `gtid`.

        Uses a binary search in the records up to `durable_lsn`. Raises NodeUnavailableError.
        """

        async def read_header(lsn: int) -> RecordHeader | None:
            record = await nodes.read_one(lsn, epoch=epoch, durable_lsn=durable_lsn)
            return None if record is None else parse_header(record)

        if not durable_lsn:
            return 0, START
        high_header = await read_header(durable_lsn)
        if high_header is None:
            return durable_lsn, await self._read_snapshot_gtid(durable_lsn)
        if high_header.last and (gtid is None or high_header.after.sequence <= gtid.sequence):
            return durable_lsn, high_header.after
        low = 0
        high = durable_lsn  # `high_header` is at `high`; no record up to `low` has a later transaction
        while gtid is not None and high_header.before.sequence > gtid.sequence and high - low > 1:
            middle = (low + high) // 2
            probe = await read_header(middle)
            if probe is None or probe.after.sequence <= gtid.sequence:
                low = middle
            else:
                high = middle
                high_header = probe
        return high - high_header.run_index - 1, high_header.before

    async def _read_snapshot_gtid(self, lsn: int) -> Gtid:
        """Returns the GTID of the log record at `lsn` after that record was deleted.

        The GTID is read from the label of the snapshot that was taken at `lsn`.
        """
        return parse_label((await volumes.Snapshots(self._process, self.volume).get(lsn)).label).gtid
