"""The event keys whose rows or timers an import of single rows has changed. A repair leaves their state alone.

Each table has those of its partition in the row `rows.IMPORTED_KEY`, with the time of the import. They are hashed,
because the import may have erased them.
"""

from __future__ import annotations

import collections
import hashlib
import itertools
import urllib.parse

import msgspec

from sixfold.declaration.functions import NAMED_TIMERS_TABLE, AnyFunction
from sixfold.operations.tables.row_store import RowStore
from sixfold.operations.tables.snapshot import Snapshot
from sixfold.state import ownership, rows, timers

KEYS_MAX = 10_000
"""In one partition."""


class ImportedKeys:
    """The keys of the imports after the revision of the time `since_ms`."""

    def __init__(self, live: Snapshot, function: AnyFunction, since_ms: int) -> None:
        times_ms = (_read(live, function, number).items() for number in live.numbers)
        self.digests = {digest for digest, time_ms in itertools.chain(*times_ms) if time_ms > since_ms}

    def owns(self, name: bytes) -> bool:
        """Whether an event's key, a row's key or a timer's stored name may belong to one of them."""
        name = name.removeprefix(timers.NAMED_PREFIX.encode())
        return bool(self.digests) and not self.digests.isdisjoint(map(_hash, ownership.list_possible_keys(name)))


def encode(live: Snapshot, function: AnyFunction, imported: RowStore, time_ms: int) -> dict[int, bytes]:
    """Returns the new value of the row for each partition number.

    Returns none if a repair could not leave the `imported` rows alone: they are too many, or all keys may read them.
    """
    by_number = collections.defaultdict(dict, {number: _read(live, function, number) for number in live.numbers})
    for table, number, key in imported.iterate_keys():
        if table in function.shared_tables or len(by_number[number]) >= KEYS_MAX:
            return {}
        usage = live.read_usage(NAMED_TIMERS_TABLE if table == timers.TABLE else table, number)
        parts = key.removeprefix(timers.NAMED_PREFIX.encode()).split(b"/")
        event_key = b"/".join(parts[: usage.depth_max + 1])
        by_number[number] |= {_hash(event_key): time_ms, _hash(urllib.parse.unquote_to_bytes(event_key)): time_ms}
    return {number: msgspec.msgpack.encode(times_ms) for number, times_ms in by_number.items()}


def _read(live: Snapshot, function: AnyFunction, number: int) -> dict[bytes, int]:
    copies = (live.rows.get_row_nowait(table, number, rows.IMPORTED_KEY) for table in function.tables)
    return msgspec.msgpack.decode(next(filter(None, copies), b"\x80"), type=dict[bytes, int])


def _hash(key: bytes) -> bytes:
    return hashlib.blake2b(key, digest_size=8).digest()
