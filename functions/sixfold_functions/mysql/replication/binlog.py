"""MariaDB's binlog events: GTIDs, where a transaction ends, and the events that a binlog server makes itself.

Source: MariaDB Knowledge Base, "Replication Protocol". All events have a CRC32 at their end.
"""

from __future__ import annotations

import re
import struct
import zlib
from typing import NamedTuple

from sixfold_functions.mysql.errors import DatabaseError

QUERY = 2
ROTATE = 4
FORMAT_DESCRIPTION = 15
XID = 16
HEARTBEAT = 27
XA_PREPARE = 38
GTID = 162
_BEFORE_STATEMENT = frozenset((5, 13, 14, 19, 160))
"""INTVAR, RAND, USER_VAR, TABLE_MAP and ANNOTATE_ROWS."""
HEADER = struct.Struct("<IBIIIH")
"""Time in seconds, type, server id, length, end position in the file, flags."""
CHECKSUM_BYTES = 4
STANDALONE = 0x01
"""Flag of a GTID event: one statement follows, and no COMMIT."""
_DDL = 0x20
_COMPLETED_XA = 0x80
"""Further flags of a GTID event."""
_ARTIFICIAL = 0x20
SERVER_ID = 1
"""The server id of binlog servers. MariaDB servers get higher ids."""
VERSION = b"10.11.0-MariaDB-log"


class Gtid(NamedTuple):
    """A global transaction id. Sequence numbers increase in the order of commits."""

    domain: int
    server: int
    sequence: int

    def __str__(self) -> str:
        return f"{self.domain}-{self.server}-{self.sequence}" if self.sequence else ""


START = Gtid(0, 0, 0)
"""The position before the first transaction."""


def parse_gtid(text: str) -> Gtid:
    """Parses a GTID such as `0-1-25`. Raises DatabaseError if `text` is invalid or has several replication domains."""
    if not text:
        return START
    match = re.fullmatch(r"(\d{1,10})-(\d{1,10})-(\d{1,20})", text)
    if match is None:
        raise DatabaseError(f"expected the GTID of one replication domain, such as 0-1-25, found {text[:100]!r}")
    return Gtid(*map(int, match.groups()))


def parse_gtid_event(event: bytes) -> Gtid:
    """Returns the id in a GTID event."""
    sequence, domain = struct.unpack_from("<QI", event, HEADER.size)
    return Gtid(domain, int.from_bytes(event[5:9], "little"), sequence)


def is_standalone(event: bytes) -> bool:
    """Whether the GTID event `event` starts a single statement, such as DDL."""
    return bool(event[HEADER.size + 12] & STANDALONE)


def is_ddl(event: bytes) -> bool:
    """Whether the GTID event `event` starts a statement that each server runs by itself."""
    flags = event[HEADER.size + 12]
    return bool(flags & (STANDALONE | _DDL)) and not flags & _COMPLETED_XA


def parse_statement(event: bytes) -> bytes:
    """Returns the text of a QUERY event."""
    schema_bytes, _, status_bytes = struct.unpack_from("<BHH", event, HEADER.size + 8)
    return event[HEADER.size + 13 + status_bytes + schema_bytes + 1 : -CHECKSUM_BYTES]


def is_transaction_end(event: bytes, *, standalone: bool) -> bool:
    """Whether the binlog event `event` is the last one of its transaction.

    `event` must come after the transaction's GTID event. `standalone` is True for a single statement, such as DDL.
    """
    kind = event[4]
    if standalone:
        return kind not in _BEFORE_STATEMENT
    return kind in (XID, XA_PREPARE) or (kind == QUERY and parse_statement(event) in (b"COMMIT", b"ROLLBACK"))


def pop_events(data: bytearray) -> list[bytes]:
    """Removes all whole events from the start of `data`, and returns them."""
    events = []
    offset = 0
    size = len(data)
    while size >= offset + HEADER.size and size >= (
        end := offset + int.from_bytes(data[offset + 9 : offset + 13], "little")
    ):
        events.append(bytes(data[offset:end]))
        offset = max(end, offset + HEADER.size)
    del data[:offset]
    return events


def build_event(kind: int, body: bytes, *, flags: int = _ARTIFICIAL) -> bytes:
    """Builds a binlog event of type `kind`, with header and checksum, for the binlog server to send."""
    data = HEADER.pack(0, kind, SERVER_ID, HEADER.size + len(body) + CHECKSUM_BYTES, 0, flags) + body
    return data + zlib.crc32(data).to_bytes(CHECKSUM_BYTES, "little")


_EVENT_TYPES = 171
_POST_HEADER_BYTES = (
    {1: 56, 2: 13, 4: 8, 6: 18, 8: 4, 9: 4, 10: 4, 11: 4, 12: 18, 15: 57 + _EVENT_TYPES, 17: 4, 18: 26, 19: 8}
    | {23: 8, 24: 8, 25: 8, 26: 2, 30: 10, 31: 10, 32: 10, 161: 4, 162: 19, 163: 4, 165: 13}
    | {166: 8, 167: 8, 168: 8, 169: 10, 170: 10, 171: 10}
)
"""Length of the fixed part of each type of event, where it is not 0."""


def format_description() -> bytes:
    """Returns the event that tells a replica the format of all following ones."""
    lengths = bytes(_POST_HEADER_BYTES.get(kind, 0) for kind in range(1, _EVENT_TYPES + 1))
    crc32 = b"\x01"
    return build_event(
        FORMAT_DESCRIPTION, struct.pack("<H50sIB", 4, VERSION, 0, HEADER.size) + lengths + crc32, flags=0
    )
