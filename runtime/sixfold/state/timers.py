"""Durable timers: events to publish later, stored in a table with the state of their partition.

A handler's timers are committed with its offset. The worker that owns the partition publishes each timer when it is
due, and deletes its row in the same commit. So timers survive crashes and rebalances. If the partition has no owner at
the due time, they fire later. On the embedded bus, a timer fires once. On Kafka, a commit is not atomic by default, so
after a crash a timer may fire again, with the same event id.

`timer_store.py` describes the rows of the table.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterable, Mapping

import msgspec

from sixfold.bus.base import Header, NewRecord, State
from sixfold.declaration.functions import TIMERS_TABLE

TABLE = TIMERS_TABLE
NAMED_PREFIX = "named/"
"""Prefix of the names that handlers gave to their timers."""
RETRY_PREFIX = "retry/"
"""Prefix of the names of timers that retry a failed record."""
TICK = "tick"
"""Name of the timer that publishes the next tick, the event by which a scheduled function is called."""
FAR_PREFIX = b"\xfc"
SUMMARY_KEY = b"\xfd"
"""The rows of all timers sort before this key."""
INDEX_PREFIX = b"\xfe"


class Timer(msgspec.Struct, frozen=True, array_like=True):
    """A record to publish at a later time, as it is stored in a function's table of timers."""

    due_ms: int
    """Unix milliseconds."""
    topic: str
    key: bytes | None
    value: bytes | None
    headers: list[Header]
    partition: int | None = None
    """Target partition; None selects it by key."""
    set_ms: int = 0
    """The clock's reading when the timer was set with a delay; 0 if it was set to a time."""
    corrections: int = 0
    """For the tick of a schedule: how often it was corrected after the clock was set back."""

    def record(self) -> NewRecord:
        """The record to publish at the due time."""
        return NewRecord(
            topic=self.topic, value=self.value, key=self.key, headers=self.headers, partition=self.partition
        )


_DECODER = msgspec.msgpack.Decoder(Timer)


def create_timer(record: NewRecord, *, due_ms: int, set_ms: int = 0) -> Timer:
    """Creates a timer that publishes `record`. If `due_ms` comes from a delay, `set_ms` is when the delay began."""
    return Timer(
        due_ms=due_ms,
        topic=record.topic,
        key=record.key,
        value=record.value,
        headers=list(record.headers),
        partition=record.partition,
        set_ms=set_ms,
    )


def to_writes(partition: int, timers: Mapping[str, Timer | None]) -> State:
    """Encodes `timers`, given by name, as writes to the table of timers in `partition`.

    A timer replaces the stored one with the same name. None deletes the stored one.
    """
    rows = {name.encode(): None if timer is None else msgspec.msgpack.encode(timer) for name, timer in timers.items()}
    return {(TABLE, partition): rows}


def decode(value: bytes) -> Timer:
    """Decodes a timer from its row."""
    return _DECODER.decode(value)


def list_by_name(stored_rows: Iterable[tuple[bytes, bytes]]) -> list[tuple[bytes, bytes]]:
    """Returns the name and the value of each timer among rows that were read from the table, near or far."""
    return [(key.removeprefix(FAR_PREFIX), value) for key, value in stored_rows if key < SUMMARY_KEY]


class Timers:
    """Timers in memory, which can be found by name and by due time."""

    def __init__(self) -> None:
        self._timers: dict[bytes, Timer] = {}
        self._heap: list[tuple[int, bytes]] = []
        self._set_ms_max = 0
        """No timer was set later than this."""

    def __len__(self) -> int:
        return len(self._timers)

    def get(self, key: bytes) -> Timer | None:
        """Returns the timer whose name is `key`, or None."""
        return self._timers.get(key)

    def all(self) -> Iterable[Timer]:
        return self._timers.values()

    def load(self, rows: Iterable[tuple[bytes, bytes]]) -> None:
        """Adds the timers in `rows`, which were read from the function's table of timers."""
        for key, value in rows:
            self.add(key, decode(value))

    def remove(self, key: bytes) -> bool:
        """Removes the timer whose name is `key`. Returns whether it existed."""
        return self._timers.pop(key, None) is not None

    def add(self, key: bytes, timer: Timer) -> None:
        """Adds or replaces the timer whose name is `key`."""
        self._timers[key] = timer
        self._set_ms_max = max(self._set_ms_max, timer.set_ms)
        heapq.heappush(self._heap, (timer.due_ms, key))
        if len(self._heap) > 2 * len(self._timers) + 1_000:  # most entries belong to replaced or deleted timers
            self._heap = [(pending.due_ms, name) for name, pending in self._timers.items()]
            heapq.heapify(self._heap)

    def find_first(self) -> tuple[int, bytes] | None:
        """Returns the due time and the name of the first timer; None if there is none."""
        while self._heap:
            due_ms, key = first = self._heap[0]
            timer = self._timers.get(key)
            if timer is not None and timer.due_ms == due_ms:
                return first
            heapq.heappop(self._heap)  # the timer was replaced or deleted
        return None

    def list_set_after(self, time_ms: int) -> list[tuple[bytes, Timer]]:
        """Returns the timers whose delay began after `time_ms`. Takes constant time while there are none."""
        if self._set_ms_max <= time_ms:
            return []
        self._set_ms_max = max((timer.set_ms for timer in self._timers.values()), default=0)
        return [(key, timer) for key, timer in self._timers.items() if timer.set_ms > time_ms]


def has_named(keys: Iterable[bytes]) -> bool:
    """Whether one of the timers that a handler has set or cancelled has a name."""
    prefix = NAMED_PREFIX.encode()
    return any(key.startswith(prefix) for key in keys)
