"""The recorder: a semi-synchronous replica that stores the primary's binlog in the volume.

It acknowledges a transaction when four copies have it. Only then does the primary commit it and respond to its client.
Source: MariaDB Knowledge Base, "Semi-Sync Replication" in "Replication Protocol".
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
import struct
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import cast

from sixfold.machine import clock as clocks
from sixfold_functions.mysql.errors import DatabaseError, ProtocolError
from sixfold_functions.mysql.keys import Keys
from sixfold_functions.mysql.replication import binlog, log, protocol
from sixfold_functions.mysql.replication.binlog import HEADER, Gtid
from sixfold_functions.volume import client as volumes

APPEND_BYTES = 4 << 20
"""A transaction that is longer is stored in parts of this size."""
GROUP_WAIT_S = 0.003
"""The longest wait for the rest of a commit group."""
HEARTBEAT_S = 1
_SEMI_SYNC = 0xEF
SERVER_ID = 0xFFFFFFF6
"""The recorder's server id. It is unusual on purpose: if two replicas share an id, a primary disconnects the older."""


class BinlogAssembler:
    """Collects the primary's binlog stream into chunks to store, and prepares the acknowledgements to send back.

    The stream starts after the transaction `gtid`. Does no I/O.
    """

    def __init__(self, gtid: Gtid) -> None:
        self._gtid = gtid
        self._events = bytearray()
        self._complete_bytes = 0
        """Bytes of `_events` up to the end of the transaction `_gtid`."""
        self._open_gtid: Gtid | None = None
        self._standalone = False
        self.file = b""
        """The name of the primary's binlog file that the stream has reached."""
        self.position = 0
        """The offset in that file after the last event."""
        self._is_ack_requested = False
        self._is_first_heartbeat = True
        self._acknowledgement = b""

    @property
    def is_full(self) -> bool:
        """Whether the collected events fill an append."""
        return len(self._events) >= APPEND_BYTES

    @property
    def is_ready(self) -> bool:
        """Whether `pop_ready` has something to return."""
        return bool(self._complete_bytes or self._acknowledgement) or self.is_full

    def add(self, packet: bytes) -> None:
        """Adds the next packet of the binlog stream.

        Raises SqlError or ProtocolError if the stream has ended, and DatabaseError for other problems.
        """
        if len(packet) < 3 + HEADER.size or packet[0] != protocol.OK or packet[1] != _SEMI_SYNC:
            protocol.raise_if_error(packet)
            raise ProtocolError("the primary has ended its semi-synchronous binlog stream")
        event = packet[3:]
        kind = packet[7]
        self._is_ack_requested |= bool(packet[2] & 1)
        if kind == binlog.FORMAT_DESCRIPTION and event[-binlog.CHECKSUM_BYTES - 1] != 1:
            raise DatabaseError("expected a binlog with checksums, found a file without; set binlog_checksum=CRC32")
        if kind == binlog.ROTATE:
            self.file = event[HEADER.size + 8 : -binlog.CHECKSUM_BYTES]
            self.position = 0
            return
        # Positions in events have 32 bits, and a large transaction makes a file longer. Some events have 0.
        position = int.from_bytes(event[13:17], "little")
        step = (position - self.position) & 0xFFFFFFFF
        if position and (position > self.position & 0xFFFFFFFF or step < 1 << 31):
            self.position += step
        if kind == binlog.HEARTBEAT:
            # A commit may still wait, because the previous recorder stored it and died before its acknowledgement.
            self._is_ack_requested |= self._is_first_heartbeat
            self._is_first_heartbeat = False
        elif kind == binlog.GTID:
            self._start_transaction(event)
        elif self._open_gtid is not None:
            self._events += event
            if binlog.is_transaction_end(event, standalone=self._standalone):
                self._gtid, self._open_gtid, self._complete_bytes = self._open_gtid, None, len(self._events)
        if self._is_ack_requested and self._open_gtid is None:
            self._acknowledgement = struct.pack("<BQ", _SEMI_SYNC, self.position) + self.file
            self._is_ack_requested = False

    def _start_transaction(self, event: bytes) -> None:
        gtid = binlog.parse_gtid_event(event)
        last = self._gtid
        if self._open_gtid is not None:
            raise DatabaseError(f"transaction {gtid} begins before {self._open_gtid} has ended; it cannot be recorded")
        if gtid.sequence <= last.sequence or (last.sequence and gtid.domain != last.domain):
            raise DatabaseError(
                f"expected a transaction after {last} in the same replication domain, found {gtid}; keep "
                "gtid_strict_mode on, and do not set gtid_domain_id"
            )
        self._open_gtid = gtid
        self._standalone = binlog.is_standalone(event)
        self._events += event

    def pop_ready(self) -> tuple[bytes, Gtid | None, bytes]:
        """Removes and returns what is ready to be stored: (binlog events, GTID of their last transaction, packet).

        The packet is the acknowledgement to send once the events are durable. Each of the three may be empty.
        """
        size = self._complete_bytes or (len(self._events) if self.is_full else 0)
        ready = bytes(self._events[:size]), self._gtid if self._complete_bytes else None, self._acknowledgement
        del self._events[:size]
        self._complete_bytes = 0
        self._acknowledgement = b""
        return ready


class BinlogReceiver(asyncio.Protocol):
    """Feeds the primary's stream to `assembler`, and wakes the recorder once for each commit group.

    The primary writes a group to its binlog file at once, but sends each transaction by itself. No event marks the last
    one, and no commit of the group ends before that one is acknowledged. So the receiver waits while the file in
    `directory` is longer than what has arrived. The file's size only decides when to append, never what to acknowledge.
    """

    def __init__(self, assembler: BinlogAssembler, directory: Path) -> None:
        self._assembler = assembler
        self._directory = directory
        self._parser = protocol.PacketParser()
        self._loop = asyncio.get_running_loop()
        self._waiter: asyncio.Future[None] | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._file = b""
        self._descriptor = -1
        self.error: DatabaseError | None = None
        """Why the stream has ended."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)

    def data_received(self, data: bytes) -> None:
        if self.error is not None:
            return
        try:
            for packet in self._parser.feed(data):
                self._assembler.add(packet)
        except DatabaseError as error:
            self.error = error
            self._transport.abort()
            return
        if self._assembler.is_full:
            self._transport.pause_reading()  # a full socket slows the primary down
        if self._waiter is not None and self._is_append_due():
            self._wake()

    def connection_lost(self, error: Exception | None) -> None:
        self.error = self.error or protocol.connection_ended_error()
        self._wake()

    async def wait_for_group(self) -> None:
        """Waits until the assembler should be emptied. Raises `error` after all whole transactions were taken."""
        if self.error is None and not self._is_append_due():
            self._transport.resume_reading()
            self._waiter = self._loop.create_future()
            await self._waiter
        self._cancel_timer()
        if self.error is not None and not self._assembler.is_ready:
            raise self.error

    def close(self) -> None:
        """Releases the timer and the binlog file."""
        self._waiter = None
        self._cancel_timer()
        self._close_file()

    def _is_append_due(self) -> bool:
        """Whether to append now. If the rest of a group is missing, starts the timer that ends the wait for it."""
        assembler = self._assembler
        if not assembler.is_ready:
            return False
        if assembler.is_full or self._read_file_size() <= assembler.position:
            return True
        self._timer = self._timer or self._loop.call_later(GROUP_WAIT_S, self._wake)
        return False

    def _wake(self) -> None:
        waiter, self._waiter = self._waiter, None
        if waiter is not None and not waiter.done():
            waiter.set_result(None)

    def _cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _read_file_size(self) -> int:
        """Returns the size of the binlog file that the stream has reached; 0 if it is unknown."""
        if self._file != self._assembler.file:
            self._close_file()
            self._file = self._assembler.file
            with contextlib.suppress(OSError):  # the file was purged
                self._descriptor = os.open(self._directory / os.fsdecode(self._file), os.O_RDONLY)
        return os.lseek(self._descriptor, 0, os.SEEK_END) if self._descriptor >= 0 else 0

    def _close_file(self) -> None:
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1


class Recorder:
    """Stores the primary's binlog in a volume. The attribute `gtid` identifies the last durable transaction there."""

    def __init__(self, writer: volumes.VolumeWriter, keys: Keys, gtid: Gtid) -> None:
        self._writer = writer
        self._keys = keys
        self.gtid = gtid
        """The last durable transaction."""
        self._append_started_s: float | None = None

    @property
    def wait_ms(self) -> int:
        """How long the current append has waited for the volume; 0 if there is none."""
        started_s = self._append_started_s
        return 0 if started_s is None else int(1000 * (self._writer.clock.monotonic() - started_s))

    async def run(
        self, primary: protocol.Connection, binlog_directory: Path, check: Callable[[list[bytes]], Awaitable[None]]
    ) -> None:
        """Appends the binlog of the MariaDB server `primary` to the volume, until cancelled.

        With the sizes of the files in `binlog_directory`, each commit group takes one append. `check` gets all events
        before they are stored, and rejects them with an error.

        This method may be called again with another connection. It waits while the volume has no quorum. Raises
        StaleWriterError if another recorder has taken over. Errors of the method `BinlogAssembler.add` are passed on.
        """
        await primary.execute(
            f"SET @master_heartbeat_period={HEARTBEAT_S * 10**9}, @master_binlog_checksum='CRC32', "
            f"@mariadb_slave_capability=4, @slave_connect_state='{self.gtid}', @slave_gtid_strict_mode=1, "
            "@rpl_semi_sync_slave=1"
        )
        primary.send(struct.pack("<BI3xH8x", protocol.COM_REGISTER_SLAVE, SERVER_ID, 0), first=True)
        await primary.read_packet()
        assembler = BinlogAssembler(self.gtid)
        encoder = log.Encoder(self._keys, self.gtid)
        with contextlib.closing(BinlogReceiver(assembler, binlog_directory)) as receiver:
            primary.set_receiver(receiver)
            primary.send(struct.pack("<BIHI", protocol.COM_BINLOG_DUMP, 4, 0, SERVER_ID), first=True)
            while True:
                # One append at a time: what arrives during an append goes into the next one.
                await receiver.wait_for_group()
                events, gtid, acknowledgement = assembler.pop_ready()
                if events:
                    await check(binlog.pop_events(bytearray(events)))
                    await self._append(encoder, events, gtid)
                if acknowledgement and receiver.error is None:
                    primary.send(acknowledgement, first=True)

    async def _append(self, encoder: log.Encoder, events: bytes, gtid: Gtid | None) -> None:
        records = encoder.encode(events, gtid, clocks.now_ms(self._writer.clock))
        step = 4 * APPEND_BYTES // log.EVENT_BYTES_MAX  # one event may be larger than an append
        for offset in range(0, len(records), step):
            self._append_started_s = self._writer.clock.monotonic()
            try:
                await self._writer.append(records[offset : offset + step], timeout_s=math.inf)
            finally:
                self._append_started_s = None
        self.gtid = gtid or self.gtid
