"""MySQL's client/server protocol, as far as replication and administration need it: packets, login, text queries.

Source: MariaDB Knowledge Base, "Client/Server Protocol".
"""

from __future__ import annotations

import asyncio
import hashlib
import ssl
import struct
from collections.abc import Iterable
from pathlib import Path

from sixfold.machine import platform
from sixfold_functions.mysql.errors import ProtocolError, SqlError

PACKET_BYTES_MAX = 0xFFFFFF
"""A longer payload is split into several packets."""
PAYLOAD_BYTES_MAX = (1 << 30) + 1024
"""MariaDB's highest `max_allowed_packet`, plus room for the bytes before a binlog event."""
READ_BYTES = 1 << 20
CAPABILITIES = 0x1 | 0x200 | 0x2000 | 0x8000 | 0x80000
"""CLIENT_MYSQL, PROTOCOL_41, TRANSACTIONS, SECURE_CONNECTION and PLUGIN_AUTH."""
CLIENT_SSL = 0x800
NATIVE_PASSWORD = b"mysql_native_password"
UTF8MB4 = 45
COM_QUIT = 0x01
COM_QUERY = 0x03
COM_BINLOG_DUMP = 0x12
COM_REGISTER_SLAVE = 0x15
OK = 0x00
EOF = 0xFE
ERR = 0xFF

Row = list[bytes | None]


class Connection:
    """The client's or the server's end of a MySQL connection. Waiting methods raise ProtocolError if it closes."""

    def __init__(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, payload_bytes_max: int = PAYLOAD_BYTES_MAX
    ) -> None:
        self._reader = reader
        self.writer = writer
        self._payload_bytes_max = payload_bytes_max
        self._sequence = 0
        self.warnings = 0
        """The number of warnings of the last statement, if it had no result set."""

    def close(self) -> None:
        """Closes the connection at once."""
        self.writer.transport.abort()

    async def receive(self) -> bytes:
        """Returns the payload of the next MySQL packet. Reads nothing after it, so a TLS handshake can follow."""
        parts: list[bytes] = []
        try:
            while not parts or len(parts[-1]) == PACKET_BYTES_MAX:
                head = await self._reader.readexactly(4)
                length = int.from_bytes(head[:3], "little")
                self._sequence = head[3] + 1
                _check_size(length + len(parts) * PACKET_BYTES_MAX, self._payload_bytes_max)
                parts.append(await self._reader.readexactly(length))
        except (asyncio.IncompleteReadError, OSError) as error:
            raise connection_ended_error() from error
        if not parts[0]:
            raise ProtocolError("expected a packet of the MySQL protocol, found an empty one")
        return b"".join(parts)

    def set_receiver(self, receiver: asyncio.Protocol) -> None:
        """Passes all further data, and the end of the connection, to `receiver`. Call it between two commands.

        After this call, only the methods `send` and `close` may be used. Raises ProtocolError.
        """
        has_ended = self._reader.at_eof() or self.writer.is_closing()
        self._reader.feed_eof()
        if has_ended or not self._reader.at_eof():  # a server that closes a connection may send an error first
            raise connection_ended_error()
        self.writer.transport.set_protocol(receiver)
        receiver.connection_made(self.writer.transport)

    def send(self, *payloads: bytes, first: bool = False) -> None:
        """Queues `payloads` as packets. With `first`, they start a new command: sequence numbers start at 0."""
        sequence = 0 if first else self._sequence
        packets = []
        for payload in payloads:
            for offset in range(0, len(payload) + 1, PACKET_BYTES_MAX):
                packets.append(build_packet(payload[offset : offset + PACKET_BYTES_MAX], sequence))
                sequence += 1
        self._sequence = sequence
        if self.writer.is_closing():
            raise connection_ended_error()
        self.writer.write(b"".join(packets))

    async def drain(self) -> None:
        """Waits until most of the queued data has been sent."""
        try:
            await self.writer.drain()
        except OSError as error:
            raise connection_ended_error() from error

    async def read_packet(self) -> bytes:
        """Returns the payload of the next packet. Raises SqlError if the packet reports an error."""
        return raise_if_error(await self.receive())

    async def start_query(self, statement: str | bytes) -> list[str]:
        """Sends one statement. Returns the names of its columns; if it has any, call `read_row`. Raises SqlError."""
        self.send(bytes([COM_QUERY]) + (statement.encode() if isinstance(statement, str) else statement), first=True)
        count, offset = read_length(response := await self.read_packet(), 0)
        self.warnings = 0
        if not count:  # OK: the affected rows, the last insert id, two bytes of status, and the number of warnings
            offset = read_length(response, read_length(response, offset)[1])[1]
            self.warnings = int.from_bytes(response[offset + 2 : offset + 4], "little")
        # A column's definition starts with its catalog, its schema, two names of its table, and its own name.
        names = [(_parse_fields(await self.read_packet(), 5)[4] or b"").decode(errors="replace") for _ in range(count)]
        if names:
            await self.read_packet()  # EOF
        return names

    async def read_row(self) -> Row | None:
        """Returns the next row of the result, or None at its end. Raises SqlError."""
        packet = await self.read_packet()
        return None if packet[0] == EOF and len(packet) < 9 else _parse_fields(packet)

    async def query(self, statement: str) -> list[dict[str, str]]:
        """Runs one statement with a small result. Returns its rows as text, with "" for NULL. Raises SqlError."""
        names = await self.start_query(statement)
        rows = []
        while names and (row := await self.read_row()) is not None:
            rows.append({name: (value or b"").decode(errors="replace") for name, value in zip(names, row, strict=True)})
        return rows

    async def values(self, statement: str) -> list[str]:
        """Runs an SQL statement whose result has exactly one row, and returns the values of that row."""
        return list((await self.query(statement))[0].values())

    async def execute(self, *statements: str) -> None:
        """Runs statements one after the other. Raises SqlError."""
        for statement in statements:
            await self.query(statement)


class PacketParser:
    """Splits the bytes of a connection into the payloads of its packets. Does no I/O."""

    def __init__(self) -> None:
        self._buffer = bytearray()
        self._parts: list[bytes] = []

    def feed(self, data: bytes) -> list[bytes]:
        """Adds `data`, and returns the payloads that are complete now. Raises ProtocolError if one is too long."""
        buffer = self._buffer
        parts = self._parts
        buffer += data
        payloads = []
        offset = 0
        size = len(buffer)
        while size >= offset + 4:
            length = buffer[offset] | buffer[offset + 1] << 8 | buffer[offset + 2] << 16
            end = offset + 4 + length
            if end > size:
                break
            payload, offset = bytes(buffer[offset + 4 : end]), end
            if length == PACKET_BYTES_MAX:
                parts.append(payload)
                _check_size(len(parts) * PACKET_BYTES_MAX, PAYLOAD_BYTES_MAX)
            elif parts:
                payloads.append(b"".join((*parts, payload)))
                parts.clear()
            else:
                payloads.append(payload)
        del buffer[:offset]
        return payloads


def _check_size(size: int, size_max: int) -> None:
    if size > size_max:
        raise ProtocolError(f"expected a packet of at most {size_max:,} bytes, found {size:,}")


def build_packet(part: bytes, sequence: int) -> bytes:
    """Returns a MySQL protocol packet with the payload `part` and the sequence number `sequence`."""
    return (len(part) | (sequence & 255) << 24).to_bytes(4, "little") + part


def connection_ended_error() -> ProtocolError:
    """Returns the error for a connection that has closed."""
    return ProtocolError("the connection to MariaDB has ended")


def raise_if_error(packet: bytes) -> bytes:
    """Returns `packet`. Raises SqlError if it is an error packet."""
    if packet[:1] == b"\xff":
        text = packet[9:] if packet[3:4] == b"#" else packet[3:]
        raise SqlError(int.from_bytes(packet[1:3], "little"), text.decode(errors="replace"))
    return packet


def read_length(data: bytes, offset: int) -> tuple[int, int]:
    """Reads a length-encoded integer. Returns it and the position after it."""
    size = {0xFC: 2, 0xFD: 3, 0xFE: 8}.get(data[offset], 0)
    return (int.from_bytes(data[offset + 1 : offset + 1 + size], "little") if size else data[offset]), offset + 1 + size


def _parse_fields(packet: bytes, count_max: int = 1 << 16) -> Row:
    row: Row = []
    offset = 0
    while offset < len(packet) and len(row) < count_max:
        if packet[offset] == 0xFB:
            row.append(None)
            offset += 1
        else:
            length, offset = read_length(packet, offset)
            row.append(packet[offset : offset + length])
            offset += length
    return row


def scramble(password: str, seed: bytes) -> bytes:
    """Returns the hash that proves the password in MySQL's login method `mysql_native_password`.

    `seed` is the server's random challenge. The method requires SHA-1.
    """
    hashed = hashlib.sha1(password.encode()).digest()  # noqa: S324
    mask = hashlib.sha1(seed + hashlib.sha1(hashed).digest()).digest()  # noqa: S324
    return bytes(a ^ b for a, b in zip(hashed, mask, strict=True)) if password else b""


async def connect(
    address: tuple[str, int] | Path, user: str, password: str, tls: ssl.SSLContext | None = None
) -> Connection:
    """Logs in at a host and port, or at a Unix socket. Raises SqlError or ProtocolError."""
    try:
        if isinstance(address, Path):
            with platform.open_socket_address(address) as path:
                streams = await asyncio.open_unix_connection(path, limit=READ_BYTES)
        else:
            streams = await asyncio.open_connection(*address, limit=READ_BYTES)
    except OSError as error:
        location = address if isinstance(address, Path) else f"{address[0]}:{address[1]}"
        raise ProtocolError(f"cannot connect to {location}: {error.strerror or error}") from error
    connection = Connection(*streams)
    try:
        await _log_in(connection, user, password, tls, "" if isinstance(address, Path) else address[0])
    except BaseException:
        connection.close()
        raise
    return connection


async def _log_in(connection: Connection, user: str, password: str, tls: ssl.SSLContext | None, host: str) -> None:
    greeting = await connection.read_packet()
    rest = greeting[1:].partition(b"\0")[2]
    if greeting[0] != 10 or len(rest) < 43:
        raise ProtocolError("expected the greeting of a MariaDB server, found something else; check the port")
    head = struct.pack("<IIB23x", CAPABILITIES | (CLIENT_SSL if tls else 0), 1 << 30, UTF8MB4)
    if tls:
        if not int.from_bytes(rest[13:15], "little") & CLIENT_SSL:
            raise ProtocolError("expected a server with TLS, found one without; set its ssl_cert and ssl_key")
        connection.send(head)
        try:
            await connection.writer.start_tls(tls, server_hostname=host)
        except OSError as error:
            raise ProtocolError(f"TLS with {host} failed: {error}") from error
    proof = scramble(password, rest[4:12] + rest[31:43])
    connection.send(head + user.encode() + b"\0" + bytes([len(proof)]) + proof + NATIVE_PASSWORD + b"\0")
    while (response := await connection.read_packet())[0] == EOF:
        plugin, _, seed = response[1:].partition(b"\0")
        if plugin != NATIVE_PASSWORD:
            plugin_name = plugin.decode(errors="replace")
            raise ProtocolError(f"expected that {user} logs in with mysql_native_password, found {plugin_name}")
        connection.send(scramble(password, seed[:20]))


def quote(text: str) -> str:
    """Returns `text` as a string literal, for sessions without NO_BACKSLASH_ESCAPES."""
    return "'" + text.replace("\\", "\\\\").replace("'", "''") + "'"


def quote_name(*parts: str) -> str:
    """Returns an SQL identifier; with several `parts`, a qualified one."""
    return ".".join("`" + part.replace("`", "``") + "`" for part in parts)


# Packets of a server.

OK_PACKET = b"\0\0\0\x02\0\0\0"
EOF_PACKET = b"\xfe\0\0\x02\0"


def build_error_packet(code: int, message: str) -> bytes:
    """Returns an error packet."""
    return struct.pack("<BH", ERR, code) + b"#HY000" + message.encode()


def build_result_packets(values: Iterable[str]) -> list[bytes]:
    """Returns the packets of a result with one row of text values, each shorter than 251 bytes."""
    row = [value.encode() for value in values]
    column = b"\x03def\0\0\0\x05value\0\x0c" + struct.pack("<HIBHB2x", UTF8MB4, 255, 253, 0, 0)
    fields = b"".join(bytes([len(value)]) + value for value in row)
    return [bytes([len(row)]), *[column] * len(row), EOF_PACKET, fields, EOF_PACKET]
