"""Compares the events that a function has sent with those of two replays.

They are matched by their cause. Their ids count a handler's emits, so a missing emit shifts them.
"""

from __future__ import annotations

import collections
import contextlib
import functools
from collections.abc import Iterable, Iterator
from typing import NamedTuple

import apsw
import msgspec

from sixfold import errors
from sixfold.bus.base import NewRecord, Record
from sixfold.declaration.functions import AnyFunction
from sixfold.declaration.window_specs import WINDOW_END_HEADER
from sixfold.operations.replay.replay import extract_comparable_fields
from sixfold.operations.tables.row_store import RowStore
from sixfold.process import Process
from sixfold.schema_registry import resolver
from sixfold.state import windows
from sixfold_events import DecodeError
from sixfold_events.records import cloudevents

_UNSENT_TIMERS_MAX = 100
"""How many more indexes of derived ids are tried than a cause has outputs."""
ID_SEPARATOR = "-"
"""It precedes the number that a missing output gets if another output has its id."""
REPAIR_HEADER = "sixfold-repair"
"""In a missing output that a user has published: a time in the period in which it was due, in Unix milliseconds."""


class Output(NamedTuple):
    event_id: str = ""
    content: bytes = b""
    """The result of `Outputs.describe`."""
    record: bytes = b""
    """A `NewRecord` as MessagePack."""
    position: int = 0
    """Of a replayed output: it ascends in the order of the replay."""


class Comparison(NamedTuple):
    """All outputs of an event or a window for which the first replay has other ones than were sent."""

    cause: str
    sent: list[Output]
    first: list[Output]
    second: list[bytes]
    """Only their content."""

    def list_only_sent(self) -> list[Output]:
        return list(_subtract(self.sent, self.first))

    def list_only_corrected(self) -> list[Output]:
        return list(_subtract(self.first, self.sent))


class _Sent(NamedTuple):
    event_id: str
    content: bytes
    record: bytes
    timestamp_ms: int
    window_end_ms: int | None


class Outputs:
    """The outputs since an export that may differ (`spool.py`). The replays have the numbers 0 and 1."""

    def __init__(self, database: apsw.Connection, process: Process, function: AnyFunction) -> None:
        self._execute = database.execute
        self._process = process
        self._function = function
        self._execute(
            "CREATE TABLE sent (cause, id, content, type, timestamp_ms, window_end_ms, record, UNIQUE (cause, id, content));"
            "CREATE TABLE replayed (replay, cause, id, content, is_provisional, record, UNIQUE (replay, cause, id, content));"
            "CREATE TABLE causes (cause, source_key, UNIQUE (cause, source_key));"
            "CREATE TABLE exported_timers (id PRIMARY KEY); CREATE TABLE waiting_timers (id PRIMARY KEY)"
        )

    async def describe(self, record: NewRecord | Record) -> bytes:
        """Returns the topic, type, key and data of an output, as canonical JSON."""
        registry = self._process.registry
        fields = extract_comparable_fields(record, registry)
        if "data" not in fields:
            with contextlib.suppress(DecodeError):
                decode = functools.partial(registry.decode, record.value, record.headers, record.topic)
                await resolver.decode_with_lookup(self._process, decode)
                fields = extract_comparable_fields(record, registry)
        return msgspec.json.encode(fields, order="sorted")

    def clear_provisional(self) -> None:
        """Call it for each new snapshot."""
        self._execute("DELETE FROM replayed WHERE is_provisional; DELETE FROM waiting_timers")

    def discard(self, causes: Iterable[str]) -> None:
        """Leaves the outputs of `causes` out of the comparison."""
        for cause in causes:
            self._execute("DELETE FROM sent WHERE cause = ?", (cause,))
            self._execute("DELETE FROM replayed WHERE replay IN (0, 1) AND cause = ?", (cause,))

    async def add_sent(self, record: Record) -> None:
        """Notes an output of the function."""
        attributes = cloudevents.parse_attributes(record.headers, 0, record.value)
        window_end = dict(record.headers).get(WINDOW_END_HEADER)
        is_window = attributes.causation_id.startswith(tuple(f"{spec.name}/" for spec in self._function.windows))
        end_ms = int(window_end) if window_end and is_window else None
        row = (
            attributes.causation_id,
            attributes.id,
            await self.describe(record),
            attributes.type,
            int(dict(record.headers).get(REPAIR_HEADER) or record.timestamp_ms),
            end_ms,
            _encode(record),
        )
        self._execute("INSERT OR IGNORE INTO sent VALUES (?, ?, ?, ?, ?, ?, ?)", row)

    def add_cause(self, cause: str, source_key: bytes) -> None:
        """Notes a replayed event, or a window that the first replay has closed. That has an empty `source_key`."""
        self._execute("INSERT OR IGNORE INTO causes VALUES (?, ?)", (cause, source_key))

    async def add_replayed(self, replay: int, record: NewRecord, *, is_provisional: bool = False) -> None:
        """Notes an output of a replay. A provisional one counts until `clear_provisional`."""
        attributes = cloudevents.parse_attributes(record.headers, 0, record.value)
        row = replay, attributes.causation_id, attributes.id, await self.describe(record), is_provisional
        self._execute(
            "INSERT INTO replayed VALUES (?, ?, ?, ?, ?5, ?) ON CONFLICT DO UPDATE SET is_provisional = is_provisional AND ?5",
            (*row, None if replay else _encode(record, record.partition)),
        )

    def add_exported_timer(self, record: NewRecord) -> None:
        """Notes a timer whose event counts although its cause is not replayed."""
        self._execute("INSERT OR IGNORE INTO exported_timers VALUES (?)", (get_id(record),))

    def add_waiting_timer(self, record: NewRecord) -> None:
        """Notes a timer that had not fired at the last snapshot."""
        self._execute("INSERT OR IGNORE INTO waiting_timers VALUES (?)", (get_id(record),))

    async def has_fired(self, record: NewRecord) -> bool:
        """Whether the event of a timer was sent, possibly with other data."""
        attributes = cloudevents.parse_attributes(record.headers, 0, record.value)
        matches = self._execute(
            "SELECT count(*) FROM sent WHERE cause = ?1 AND id NOT IN waiting_timers AND (id = ?3 AND type = ?4"
            " OR content = ?2 AND id NOT IN (SELECT id FROM replayed WHERE replay = 0 AND cause = ?1 AND content = ?2))",
            (attributes.causation_id, await self.describe(record), attributes.id, attributes.type),
        )
        return bool(matches.get)

    def count_uncommitted(self, since_ms: int) -> int:
        """Returns how many outputs belong to events and timers that the last snapshot has not finished."""
        count: int = self._execute(
            "SELECT count(*) FROM sent WHERE timestamp_ms > ? AND (id IN waiting_timers OR window_end_ms IS NULL"
            " AND cause NOT IN (SELECT cause FROM causes) AND id NOT IN exported_timers)",
            (since_ms,),
        ).get
        return count

    def compare(self, live: RowStore, corrected: RowStore, period_ms: range) -> Iterator[Comparison]:
        """`period_ms` lasts from the export to the snapshot `live`. Raises UsageError if a window would close again."""
        for (cause,) in self._execute(
            "SELECT DISTINCT cause FROM (SELECT cause, content, 1 AS count FROM sent UNION ALL"
            " SELECT cause, content, -1 FROM replayed WHERE replay = 0) GROUP BY cause, content HAVING sum(count) ORDER BY cause"
        ):
            sent = [
                Output(output.event_id, output.content, output.record)
                for output in self._select_sent(cause, live, corrected, period_ms)
            ]
            first = self._list_replayed(0, cause)
            if sorted(output.content for output in sent) != sorted(output.content for output in first):
                yield Comparison(cause, sent, first, [output.content for output in self._list_replayed(1, cause)])

    def _list_replayed(self, replay: int, cause: str) -> list[Output]:
        query = "SELECT id, content, record, rowid FROM replayed WHERE replay = ? AND cause = ? ORDER BY rowid"
        return list(map(Output._make, self._execute(query, (replay, cause))))

    def _select_sent(self, cause: str, live: RowStore, corrected: RowStore, period_ms: range) -> Iterator[_Sent]:
        """Omits what was sent before the export or after the snapshot, also for another event with this id."""
        query = (
            "SELECT id, content, record, timestamp_ms, window_end_ms FROM sent"
            " WHERE cause = ? AND id NOT IN waiting_timers ORDER BY rowid"
        )
        outputs = list(map(_Sent._make, self._execute(query, (cause,))))
        source_keys = [
            key.decode() for (key,) in self._execute("SELECT source_key FROM causes WHERE cause = ?", (cause,))
        ]
        indexes = range(-len(outputs) - _UNSENT_TIMERS_MAX, len(outputs))
        own_ids = {output.event_id for output in self._list_replayed(0, cause)}  # a user may have published them
        if any(output.event_id not in own_ids for output in outputs):
            name = self._function.name
            own_ids |= {cloudevents.derive_event_id(name, key, index) for key in source_keys for index in indexes}
        for output in outputs:
            if output.window_end_ms is None:
                event_id, _, _ = output.event_id.partition(ID_SEPARATOR)
                if event_id in own_ids or self._execute("SELECT ? IN exported_timers", (event_id,)).get:
                    yield output
                continue
            table, number, start_ms, key = cause.split("/", 3)
            row = table, int(number), windows.format_window_key(key, int(start_ms), output.window_end_ms)
            if live.has(*row):
                continue
            if _has_window_with_same_start(corrected, *row) and output.timestamp_ms >= period_ms.start:
                raise errors.UsageError(
                    f"the window {cause} has closed, but is still open with this code, so its result would be sent again; "
                    "repeat the repair when later events would have closed it"
                )
            if source_keys or output.timestamp_ms in period_ms:
                yield output


def _encode(record: NewRecord | Record, partition: int | None = None) -> bytes:
    return msgspec.msgpack.encode(NewRecord(record.topic, record.value, record.key, list(record.headers), partition))


def _subtract(outputs: Iterable[Output], others: Iterable[Output]) -> Iterator[Output]:
    remaining = collections.Counter(other.content for other in others)
    for output in outputs:
        remaining[output.content] -= 1
        if remaining[output.content] < 0:
            yield output


def _has_window_with_same_start(rows: RowStore, table: str, number: int, window_key: bytes) -> bool:
    """The id of a result does not depend on the window's end, which a bug can change for a session."""
    prefix = window_key.rstrip(b"0123456789")
    return any(key.removeprefix(prefix).isdigit() for key, _ in rows.scan(table, number, prefix, prefix + b"\xff"))


def get_id(record: NewRecord) -> str:
    return cloudevents.parse_attributes(record.headers, 0, record.value).id
