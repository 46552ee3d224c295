"""The binlog server: looks like a primary to MariaDB replicas, and sends them the volume's durable transactions.

Replicas must use TLS and GTIDs. Each one reads the volume by itself, so a slow one holds up no other.
"""

from __future__ import annotations

import asyncio
import contextlib
import hmac
import re
import secrets
import socket
import ssl
import struct
from collections.abc import Callable, Mapping

import structlog

from sixfold.concurrency.tasks import cancel_and_wait
from sixfold.errors import SixfoldError
from sixfold_functions.mysql.errors import ER_ACCESS_DENIED, DatabaseError, PositionError, ProtocolError
from sixfold_functions.mysql.replication import binlog, protocol
from sixfold_functions.mysql.replication.binlog import Gtid
from sixfold_functions.mysql.replication.cancelled_commits import Barrier
from sixfold_functions.mysql.replication.log import EventBatch, TransactionLog

LOGIN_TIMEOUT_S = 10.0
"""Time limit from the start of a connection to the replica's request for the binlog."""
CONNECTIONS_MAX = 64
REQUEST_BYTES_MAX = 16_384
HEARTBEAT_S = 5.0
WRITE_BYTES = 256 * 1024
"""Events are collected for one write to the socket until they have this size."""
ER_UNKNOWN_VARIABLE = 1193
ER_CANNOT_READ_BINLOG = 1236
_TLS_REQUEST_BYTES = 36
_FILE = b"sixfold.000001"
_HEARTBEAT = binlog.build_event(binlog.HEARTBEAT, struct.pack("<Q", 1 << 62) + _FILE, flags=0)
"""The heartbeat has a very high position, because a replica rejects one below its own. This server uses only GTIDs."""
_QUERY_RESPONSES = {
    "SERVER_ID": ("server_id", str(binlog.SERVER_ID)),
    "@master_binlog_checksum": ("CRC32",),
    "gtid_domain_id": ("0",),
    "rpl_semi_sync_master_enabled": ("rpl_semi_sync_master_enabled", "OFF"),
    "VERSION()": (binlog.VERSION.decode(),),
}
"""The responses to a replica's queries, by a word that the query contains."""

DeliveryCallback = Callable[[str, EventBatch | PositionError], None]


class EventSender:
    """Sends all events that become durable in one turn of the event loop with one write, so a replica wakes once."""

    def __init__(self, connection: protocol.Connection, prefix: bytes) -> None:
        self._connection = connection
        self._prefix = prefix
        self._loop = asyncio.get_running_loop()
        self._payloads: list[bytes] = []
        self._payload_bytes = 0

    async def send(self, events: list[bytes]) -> None:
        """Queues `events`. Waits while the replica does not read. Raises ProtocolError."""
        if not self._payloads:
            self._loop.call_soon(self._flush)
        self._payloads += [self._prefix + event for event in events]
        self._payload_bytes += sum(map(len, events))
        if self._payload_bytes >= WRITE_BYTES:
            self._flush()
        await self._connection.drain()

    def _flush(self) -> None:
        payloads, self._payloads, self._payload_bytes = self._payloads, [], 0
        if payloads and not self._connection.writer.is_closing():
            self._connection.send(*payloads)


class BinlogServer:
    """Sends a database's transactions to MariaDB replicas, which must log in with a known user name and password.

    It reports each batch of events and each PositionError, with the replica's user name, to the callback `on_delivery`
    that the constructor gets.
    """

    def __init__(
        self, log: TransactionLog, tls: ssl.SSLContext, passwords: Mapping[str, str], on_delivery: DeliveryCallback
    ) -> None:
        self.barrier = Barrier()
        self._log = log
        self._tls = tls
        self._passwords = passwords
        self._on_delivery = on_delivery
        self._logging_in: dict[socket.socket, asyncio.Task[None]] = {}

    async def run(self, listener: socket.socket) -> None:
        """Accepts replicas on the non-blocking socket `listener` until cancelled."""
        tasks: set[asyncio.Task[None]] = set()
        try:
            while True:
                peer, _ = await asyncio.get_running_loop().sock_accept(listener)
                if len(tasks) >= CONNECTIONS_MAX:
                    if not self._logging_in:
                        peer.close()
                        continue
                    self._logging_in.pop(next(iter(self._logging_in))).cancel()  # idle peers must not block replicas
                self._logging_in[peer] = task = asyncio.create_task(self._serve(peer))
                tasks.add(task)
                task.add_done_callback(tasks.discard)
        finally:
            await cancel_and_wait(*tasks)

    async def _serve(self, peer: socket.socket) -> None:
        user = ""
        seed = secrets.token_urlsafe(15).encode()
        connection = None
        try:
            async with asyncio.timeout(LOGIN_TIMEOUT_S):
                connection = await self._greet(peer, seed)
                user = await self._log_in(connection, seed)
                self._logging_in.pop(peer, None)
                after, prefix = await self._read_dump_request(connection)
            await self._dump(connection, user, after, prefix)
        except ProtocolError, OSError, TimeoutError:
            pass  # the replica has disconnected, or the client is not a replica
        except SixfoldError as error:
            structlog.get_logger().warning(
                "cannot serve a replica", action="mysql.binlog.rejected", user=user, error=str(error)
            )
            if isinstance(error, PositionError):
                self._on_delivery(user, error)
            if connection and isinstance(error, DatabaseError):  # after other errors, the replica connects again
                with contextlib.suppress(ProtocolError):
                    code = ER_CANNOT_READ_BINLOG if user else ER_ACCESS_DENIED
                    connection.send(protocol.build_error_packet(code, str(error)))
                    connection.writer.close()
        finally:
            self._logging_in.pop(peer, None)
            if connection is None:
                peer.close()
            elif not connection.writer.is_closing():
                connection.close()

    async def _greet(self, peer: socket.socket, seed: bytes) -> protocol.Connection:
        """Sends the MySQL greeting to a replica and starts TLS.

        It uses the raw socket, because an asyncio stream would read the client's TLS hello too early.
        """
        loop = asyncio.get_running_loop()
        flags = protocol.CAPABILITIES | protocol.CLIENT_SSL
        connection_id = await self.barrier.wait()
        middle = struct.pack(
            "<I8sxHBHHB10x", connection_id, seed[:8], flags & 0xFFFF, protocol.UTF8MB4, 2, flags >> 16, 21
        )
        greeting = b"\x0a" + binlog.VERSION + b"\0" + middle + seed[8:] + b"\0" + protocol.NATIVE_PASSWORD + b"\0"
        await loop.sock_sendall(peer, protocol.build_packet(greeting, 0))
        request = b""
        while len(request) < _TLS_REQUEST_BYTES and (
            more := await loop.sock_recv(peer, _TLS_REQUEST_BYTES - len(request))
        ):
            request += more
        if not int.from_bytes(request[4:6], "little") & protocol.CLIENT_SSL:
            await loop.sock_recv(peer, REQUEST_BYTES_MAX)  # with unread bytes, closing would discard the response
            rejection = protocol.build_error_packet(ER_ACCESS_DENIED, "expected TLS; add MASTER_SSL=1 to CHANGE MASTER")
            await loop.sock_sendall(peer, protocol.build_packet(rejection, 2))
            raise ProtocolError("the replica does not use TLS")
        peer.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        reader = asyncio.StreamReader()
        stream = asyncio.StreamReaderProtocol(reader)  # with TLS, uvloop 0.24 returns a different protocol object
        transport, _ = await loop.connect_accepted_socket(lambda: stream, peer, ssl=self._tls)
        return protocol.Connection(reader, asyncio.StreamWriter(transport, stream, reader, loop), REQUEST_BYTES_MAX)

    async def _log_in(self, connection: protocol.Connection, seed: bytes) -> str:
        name, _, rest = (await connection.receive())[32:].partition(b"\0")
        user = name.decode(errors="replace")
        password = self._passwords.get(user) or secrets.token_hex()
        if not hmac.compare_digest(rest[:21], b"\x14" + protocol.scramble(password, seed)):
            raise DatabaseError("access denied; the user and its password are in the database's replica.cnf")
        connection.send(protocol.OK_PACKET)
        return user

    async def _read_dump_request(self, connection: protocol.Connection) -> tuple[Gtid, bytes]:
        """Responds to a replica's queries until it requests the binlog.

        Returns the GTID after which the replica wants events, and the prefix that it expects before each event.
        """
        after = None
        prefix = b"\0"
        while (packet := await connection.receive())[0] != protocol.COM_BINLOG_DUMP:
            if packet[0] == protocol.COM_QUIT:
                raise ProtocolError("the replica has left")
            text = packet[1:].decode(errors="replace") if packet[0] == protocol.COM_QUERY else "SET"
            if text.upper().startswith("SET"):
                if match := re.search(r"@slave_connect_state ?= ?'([^']*)'", text):
                    after = binlog.parse_gtid(match[1])
                if "@rpl_semi_sync_slave" in text:
                    prefix = b"\0\xef\0"
                connection.send(protocol.OK_PACKET)
            elif "UNIX_TIMESTAMP" in text:
                connection.send(*protocol.build_result_packets([str(self._log.now_ms() // 1000)]))
            elif values := next((values for keyword, values in _QUERY_RESPONSES.items() if keyword in text), None):
                connection.send(*protocol.build_result_packets(values))
            else:
                connection.send(protocol.build_error_packet(ER_UNKNOWN_VARIABLE, "a binlog server runs no queries"))
            await connection.drain()
        if after is None:
            raise DatabaseError("the binlog server has no files; add MASTER_USE_GTID=slave_pos to CHANGE MASTER")
        return after, prefix

    async def _dump(self, connection: protocol.Connection, user: str, after: Gtid, prefix: bytes) -> None:
        rotate = binlog.build_event(binlog.ROTATE, struct.pack("<Q", 4) + _FILE)
        connection.send(prefix + rotate, prefix + binlog.format_description())

        sender = EventSender(connection, prefix)

        async def deliver(batch: EventBatch) -> None:
            self._on_delivery(user, batch)
            await sender.send(batch.events)

        follow_task = asyncio.create_task(self._log.follow(after, deliver))
        receive_task = asyncio.create_task(connection.receive())
        try:
            while not (
                await asyncio.wait([follow_task, receive_task], timeout=HEARTBEAT_S, return_when="FIRST_COMPLETED")
            )[0]:
                connection.send(prefix + _HEARTBEAT)
            if follow_task.done():
                follow_task.result()
        finally:
            await cancel_and_wait(follow_task, receive_task)
