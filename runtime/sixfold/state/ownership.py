"""Decides which rows, windows and named timers an event may use. Free of I/O.

All three belong to a partition, and the record's key selects the partition. So an event may use only the rows of its
key: `KEY`, and the nested rows `KEY/…`. Two cases need more than this rule:

- A record without a key is in any partition. It may use state only if all events like it are in the same one.
- The row `a/b` can be the row of the key `a/b`, or a nested row of the key `a`. So a table rejects nested rows
  together with a key that has more slashes. Each partition of a table stores what it has had so far, as a `Usage`.
  Its first keys are compared exactly, and their majority sets the depth. So one odd key cannot shut out all others.
"""

from __future__ import annotations

import itertools
import threading
import urllib.parse
import zlib
from collections import Counter
from typing import Any

import msgspec

from sixfold.bus.base import Record
from sixfold.bus.partitioner import NULL_KEY_PARTITION
from sixfold.declaration.functions import BY_KEY_SUFFIX, NAMED_TIMERS_TABLE
from sixfold.outcomes import RecordKeyError
from sixfold.row_codec import RowValueError
from sixfold_events import is_event
from sixfold_events.classes.event import NULL_KEY_NAME, find_key_text, get_key
from sixfold_events.records import cloudevents, plain

FIRST_CLAIMS = 8
_SHOWN_MAX = 100
"""Characters of a key in an error message."""
_NEW_NAME = (
    'A function that has handled events then needs a new name= and start="earliest", and handles and emits them again; '
    "its state then lacks those that the input no longer has"
)
_SHARING = (
    "With TableSpec(…, shared=True), each partition has its own rows, which all its events may use. For rows that all keys read, "
    "also give the events that write them sixfold.ALL in key_by="
)


class RowKeyError(RecordKeyError):
    """A handler used a row, a window or a named timer that does not belong to the key of its event alone."""


class Claim(msgspec.Struct, frozen=True, array_like=True):
    """That one key has used its own row, or nested ones."""

    prefixes: tuple[int, ...]
    """The checksums of the key up to each slash, and of the whole key. Its text would outlast an erasure."""
    is_nested: bool

    @property
    def depth(self) -> int:
        return len(self.prefixes) - 1

    def covers(self, prefixes: tuple[int, ...]) -> bool:
        """Whether the row or the key with these `prefixes` is one of those that it claims."""
        return prefixes[: len(self.prefixes)] == self.prefixes and self.is_nested == (prefixes != self.prefixes)


def _hash_prefixes(key: bytes) -> tuple[int, ...]:
    return tuple(map(zlib.crc32, itertools.accumulate(key.split(b"/"), lambda start, part: start + b"/" + part)))


class Usage(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The keys that have used one partition of a table. The depth of a key is the number of its slashes."""

    depth_max: int = 0
    nesting_depth_min: int | None = None
    """The least depth of a key that has used nested rows."""
    first_claims: tuple[Claim, ...] = ()
    """All claims, while they are fewer than `FIRST_CLAIMS`."""
    odd_claims: tuple[Claim, ...] = ()
    """Those of the first claims that do not fit the two depths."""

    @property
    def is_ambiguous(self) -> bool:
        return self.nesting_depth_min is not None and self.nesting_depth_min < self.depth_max

    def widen(self, depth: int, *, is_nested: bool) -> Usage:
        """Returns the depths after a further claim."""
        depth_min = self.nesting_depth_min
        if is_nested and (depth_min is None or depth < depth_min):
            depth_min = depth
        elif depth <= self.depth_max:
            return self
        return msgspec.structs.replace(self, depth_max=max(self.depth_max, depth), nesting_depth_min=depth_min)


def _summarize(claims: tuple[Claim, ...]) -> Usage:
    """Returns the usage after these first claims, which cover no key of each other."""
    [(usual_depth, _)] = Counter(claim.depth for claim in claims).most_common(1)
    usage = Usage(first_claims=claims if len(claims) < FIRST_CLAIMS else ())
    for claim in sorted(claims, key=lambda claim: claim.depth != usual_depth):
        widened = usage.widen(claim.depth, is_nested=claim.is_nested)
        odd_claims = (*usage.odd_claims, claim)
        usage = msgspec.structs.replace(usage, odd_claims=odd_claims) if widened.is_ambiguous else widened
    return usage


_UNUSED = Usage()


class Ownership:
    """The `Usage` of each table in one partition number. The threads of plain handlers share it."""

    def __init__(self, partitions: int = 1) -> None:
        self.partitions = partitions
        """The number of partitions of the function's input."""
        self._usages: dict[str, Usage] = {}
        self._changed: set[str] = set()
        self._lock = threading.Lock()

    def load(self, table: str, row: bytes) -> None:
        """Takes the row `rows.USAGE_KEY` that an earlier owner of the partition has stored."""
        self._usages.setdefault(table, msgspec.json.decode(row, type=Usage))

    def pop_writes(self) -> dict[str, bytes]:
        """Returns the new value of the row `rows.USAGE_KEY` for each table in which it has changed."""
        with self._lock:
            writes = {table: msgspec.json.encode(self._usages[table]) for table in sorted(self._changed)}
            self._changed.clear()
        return writes

    def claim(self, table: str, key: bytes, *, is_nested: bool) -> None:
        """Notes that `key` uses its own row, or a nested one. Raises RowKeyError if another key could mean that row."""
        if not is_nested and b"/" not in key:
            return
        with self._lock:
            usage = self._usages.get(table, _UNUSED)
            if (updated := _add_claim(table, usage, key, is_nested=is_nested)) is not usage:
                self._usages[table] = updated
                self._changed.add(table)


def _add_claim(table: str, usage: Usage, key: bytes, *, is_nested: bool) -> Usage:
    """Raises RowKeyError."""
    has_all_claims = bool(usage.first_claims) or usage == _UNUSED
    if has_all_claims or usage.odd_claims:
        claim = Claim(_hash_prefixes(key), is_nested)
        known_claims = usage.first_claims or usage.odd_claims
        if claim in known_claims:
            return usage
        for other in known_claims:
            outer, inner = (claim, other) if claim.depth < other.depth else (other, claim)
            if outer.is_nested and outer.covers(inner.prefixes):
                raise _ambiguous_owner_error(table, key, outer.depth, inner.depth)
        if has_all_claims:
            return _summarize((*known_claims, claim))
    widened = usage.widen(key.count(b"/"), is_nested=is_nested)
    if widened.is_ambiguous:
        raise _ambiguous_owner_error(table, key, widened.nesting_depth_min or 0, widened.depth_max)
    return widened


class Owner(msgspec.Struct, frozen=True):
    """A handled event, as the owner of rows."""

    record: Record
    event: Any
    ownership: Ownership
    is_broadcast: bool = False
    """Whether each partition gets a copy of the event."""

    def check(self, table: str, row_key: bytes) -> None:
        """Raises RowKeyError unless the event may use the row `row_key`.

        The caller may omit the call for the record's own key, unless that has a slash or is `NULL_KEY_NAME`.
        """
        key = self.record.key
        if key is None:
            self._check_keyless(table, row_key)
        elif key == NULL_KEY_NAME.encode():
            raise RowKeyError(
                f"{_describe(table)}: the key {NULL_KEY_NAME!r} is reserved for the rows of events whose key field is "
                "None; publish the event with None"
            )
        root = self.find_root(row_key)
        if root is not None:
            self.ownership.claim(table, root, is_nested=root != row_key)
        elif key is not None:
            raise self._other_key_error(table, row_key, key)

    def find_root(self, row_key: bytes) -> bytes | None:
        """Returns the event's key as `row_key` begins with it, plain or percent-encoded; None if it does not."""
        key = self.record.key
        return _find_root(row_key, self._get_declared_key() if key is None else key)

    def _get_declared_key(self) -> bytes | None:
        is_copy = self.record.topic.endswith(BY_KEY_SUFFIX)  # it has another key on purpose
        return get_key(self.event) if is_event(self.event) and not is_copy else None

    def _check_keyless(self, table: str, row_key: bytes) -> None:
        record = self.record
        partitions = max(self.ownership.partitions, record.partition + 1)
        if partitions == 1 or self.is_broadcast:
            return
        if not has_null_key(record, self.event):
            raise RowKeyError(
                f"{_describe(table)}: {explain_missing_key(record, self.event, f'the state of {_show(row_key)}')}"
                + ("" if table == NAMED_TIMERS_TABLE else f". {_SHARING}")
            )
        if _find_root(row_key, NULL_KEY_NAME.encode()) is None:
            raise RowKeyError(
                f"{_describe(table)}: expected the name {NULL_KEY_NAME!r} for the rows of an event whose key field is "
                f"None, found {_show(row_key)}. Events with that key are in another partition. Use {NULL_KEY_NAME!r}, or "
                "declare key_by= with a field that is always set"
            )

    def _other_key_error(self, table: str, row_key: bytes, key: bytes) -> Exception:
        option = f'key_by={{{type(self.event).__name__}: "FIELD"}}' if is_event(self.event) else "key_by="
        if key.decode(errors="replace").encode() != key:
            problem = "expected UTF-8 text"
        elif _find_root(row_key, self._get_declared_key()) is not None:
            problem = "expected the value of the event's key field"
        elif table == NAMED_TIMERS_TABLE:
            return RowKeyError(
                f"expected the event's key {_show(key)} as the name of a timer, or a name that begins with "
                f"{_show(key + b'/')}, found {_show(row_key)}. The timers of other keys are in other partitions. To "
                f"give the events this key, declare {option}"
            )
        elif self.record.topic.endswith(BY_KEY_SUFFIX):
            return RowKeyError(
                f"table {table!r}: expected the key {_show(key)} that key_by= gives the event, or a key that begins "
                f"with {_show(key + b'/')}, found {_show(row_key)}. The rows of other keys are in other partitions. Use "
                "ctx.key, or name another field in key_by=. For a computed key, such as a name in lower case, give "
                f"key_by= a function. {_NEW_NAME}"
            )
        else:
            return RowKeyError(
                f"table {table!r}: expected the event's key {_show(key)} or a key that begins with {_show(key + b'/')}, "
                f"found {_show(row_key)}. The rows of other keys are in other partitions. If only this record has a wrong "
                f"key, publish it again with the right one. To give all events this key, "
                f'declare {option}; for a result over all keys, key_by=lambda event: "all". {_SHARING}. {_NEW_NAME}'
            )
        return RowKeyError(
            f"{_describe(table)}: cannot use the row {_show(row_key)}, because the record's key is "
            f"{key[:_SHOWN_MAX]!r}; {problem}. Fix the producer, or declare {option}. {_NEW_NAME}"
        )


def has_null_key(record: Record, event: Any) -> bool:
    """Whether a record lacks its key because the key field is None, and is in partition 0 for that reason."""
    if record.partition != NULL_KEY_PARTITION:
        return False
    if record.topic.endswith(BY_KEY_SUFFIX):
        return True
    is_null = is_event(event) and event.__event__.key is not None and get_key(event) is None
    # A producer that sets no id is not Sixfold, and has selected any partition.
    return is_null and cloudevents.get_identity(record.headers, record.value) is not None


def explain_missing_key(record: Record, event: Any, state: str) -> str:
    """Returns the message for a record without a key that needs `state`, with the cure."""
    field = event.__event__.key if is_event(event) else None
    name = type(event).__name__
    cure = f'declare key_by={{{name}: "{field or "FIELD"}"}}. {_NEW_NAME}'
    source = (
        "set the key in the producer" if field or isinstance(event, plain.PlainEvent) else f'give {name} key="FIELD"'
    )
    return (
        f"expected a record with a key, found none at {record.topic}:{record.partition}:{record.offset}. The topic has "
        f"several partitions, so {state} would be split among them. Publish it again with a key, and {source}. "
        f"If no record has one, {cure}"
    )


def to_key_text(key: object, place: str) -> str:
    """Returns the text of the key of a row, a window or a timer. Raises RowValueError, which begins with `place`."""
    text = find_key_text(key)
    if text is None:
        cure = f"use the name {NULL_KEY_NAME!r} for None" if key is None else "convert it"
        if isinstance(key, bytes | str):
            cure = "it is not UTF-8, so declare key_by=lambda event, record: record.key.hex(), and use ctx.key"
        raise RowValueError(
            f"{place}: expected text, an int, a UUID, an Enum or a date as a key, found {key!r}; {cure}"
        )
    return text


def list_possible_keys(row_key: bytes, usage: Usage | None = None) -> list[bytes]:
    """Returns the keys of the events that may use the row `row_key`. The `usage` of its table tells their depth."""
    parts = row_key.split(b"/")
    keys = [b"/".join(parts[:length]) for length in range(1, len(parts) + 1)]
    decoded = urllib.parse.unquote_to_bytes(parts[0])
    depth = len(parts) - 1
    if odd_claims := usage and [claim for claim in usage.odd_claims if claim.covers(_hash_prefixes(row_key))]:
        depth = odd_claims[0].depth
    elif usage is not None and usage.nesting_depth_min is not None:
        depth = min(depth, usage.nesting_depth_min)
    elif usage is None or depth > usage.depth_max:  # an import can write rows that no key has used
        return [*keys, decoded]
    return [keys[depth]] if depth else [keys[0], decoded]


def _find_root(row_key: bytes, key: bytes | None) -> bytes | None:
    if key is None or row_key == key or row_key.startswith(key + b"/"):
        return key
    encoded = urllib.parse.quote_from_bytes(key, safe="").encode()
    return encoded if row_key.partition(b"/")[0] == encoded else None


def _ambiguous_owner_error(table: str, key: bytes, depth_min: int, depth_max: int) -> RowKeyError:
    return RowKeyError(
        f"{_describe(table)}: the key {_show(key)} could share rows with another key. Keys with {depth_min} slashes use "
        f"rows KEY/…, so expected no key with more slashes, found one with {depth_max}. Begin each row's key with "
        f'urllib.parse.quote(key, safe=""). {_NEW_NAME}. If the keys with {depth_max} slashes are invalid, raise '
        "PermanentError for them before the handler uses state"
    )


def _describe(table: str) -> str:
    return "named timers" if table == NAMED_TIMERS_TABLE else f"table {table!r}"


def _show(key: bytes) -> str:
    return repr(key[:_SHOWN_MAX].decode(errors="backslashreplace"))
