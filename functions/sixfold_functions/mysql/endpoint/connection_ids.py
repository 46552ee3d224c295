"""Keeps the connection ids of an endpoint's clients distinct, so that `KILL` cannot reach the wrong client.

Drivers cancel a statement with `KILL QUERY id` on a second connection, which may go to another server. Each MariaDB
counts its ids from 1 at each start, and has no setting for that. But its greeting names the id before TLS starts. So the
endpoint discards a connection whose id another client has, and opens the next one.
"""

from __future__ import annotations

import collections
import contextlib
from collections.abc import Callable, Iterator

LINGER_S = 15.0
"""How long an id stays reserved after its connection has ended. The `KILL` may be waiting for a failover."""
LIFETIME_S_MIN = 0.5
"""The id of a shorter connection is free as soon as its server is known to have outlived it. Otherwise, many short
connections would cause as many discards."""
_PROTOCOL_VERSION = b"\x0a"


def parse_greeting(packet: bytes) -> int | None:
    """Returns the connection id in a server's first packet; None if that is an error.

    Source: MariaDB Knowledge Base, "Initial Handshake Packet".
    """
    if packet[4:5] != _PROTOCOL_VERSION:
        return None
    _, _, after_server_version = packet[5:].partition(b"\0")
    return int.from_bytes(after_server_version[:4], "little")


class Reservations:
    """The ids that clients have, or had recently. None stands for a connection without an id. Does no I/O."""

    def __init__(self) -> None:
        self._open: set[int] = set()
        self._expiries_s: collections.OrderedDict[int, float] = collections.OrderedDict()
        """When the ids of closed connections become free, the earliest first."""
        self._short: dict[int, str] = {}
        """The servers of those closed connections that were short. A crash of the server may have ended them."""

    def list_short_ids(self, server: str) -> list[int]:
        """Returns the reserved ids of short connections to `server`. Call it before connecting, for `release`."""
        return [short_id for short_id, short_server in self._short.items() if short_server == server]

    def release(self, short_ids: list[int], next_id: int | None) -> None:
        """Frees `short_ids` if `next_id`, the id of a later connection, shows that their server has not restarted."""
        for short_id in short_ids:
            if next_id is not None and short_id < next_id and short_id in self._short:
                del self._short[short_id], self._expiries_s[short_id]

    def is_reserved(self, connection_id: int | None, now_s: float) -> bool:
        """Whether a `KILL` with `connection_id` may be meant for an earlier connection."""
        while self._expiries_s and next(iter(self._expiries_s.values())) <= now_s:
            expired_id, _ = self._expiries_s.popitem(last=False)
            self._short.pop(expired_id, None)
        return connection_id in self._open or connection_id in self._expiries_s

    @contextlib.contextmanager
    def reserve(self, server: str, connection_id: int | None, read_time_s: Callable[[], float]) -> Iterator[None]:
        """Reserves a free id for a connection to `server` that lasts as long as the `with` block."""
        if connection_id is None:
            yield
            return
        opened_s = read_time_s()
        self._open.add(connection_id)
        try:
            yield
        finally:
            self._open.remove(connection_id)
            closed_s = read_time_s()
            self._expiries_s[connection_id] = closed_s + LINGER_S
            if closed_s - opened_s < LIFETIME_S_MIN:
                self._short[connection_id] = server
