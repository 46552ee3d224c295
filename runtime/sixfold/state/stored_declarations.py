"""What a function stores about its own declaration, so that a later version can check whether it fits. Free of I/O.

Each partition of a table has a `Declaration` in the row `rows.DECLARATION_KEY`. It is committed with the first rows, and
it is deleted with them. The function `NAME.key-by` has no table, so it commits its keys with its offsets.
"""

from __future__ import annotations

import datetime
import time
import zlib
from collections.abc import Mapping
from typing import Any

import msgspec

from sixfold import app_imports, errors, topics
from sixfold.bus import offset_metadata
from sixfold.declaration.event_options import Broadcast, KeyFunction
from sixfold.declaration.functions import NAMED_TIMERS_TABLE, AnyFunction
from sixfold.declaration.window_specs import Spec
from sixfold.state import row_types, windows
from sixfold_events import Event

PLAIN_TABLE = "a table"
NAMED_TIMERS = "named timers"


class Input(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """An event type that a function consumes."""

    type: str
    """Empty for records that are not decoded."""
    topic: str
    """The topic of the original records, or a pattern."""
    key: str = ""
    """The field by which the function gets them, in quotes, or `ALL`."""
    is_copied: bool = False
    """Whether the type is in `key_by=`."""


class Declaration(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """What gives the rows of one table their meaning. It is stored as JSON."""

    inputs: tuple[Input, ...]
    kind: str
    """`PLAIN_TABLE`, `NAMED_TIMERS`, or windows such as `Tumbling(size_s=60)`."""
    row_type: row_types.RowType


class Selection(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Which events of its inputs reach the tables of a function. A change gives a warning, and no error."""

    patterns: tuple[str, ...]
    """The `hash_text` of each pattern of its filter."""
    tombstones: bool
    tables: tuple[str, ...]
    code_digest: str = ""
    """See `app_imports.py`. Only a repair reads it."""
    time_zone: str = ""
    """The result of `describe_time_zone`. Only a repair reads it."""


def describe_selection(function: AnyFunction) -> Selection:
    patterns = tuple(hash_text(repr(pattern)) for pattern in function.filter)
    code_digest = app_imports.get_import(function.module).code_digest
    return Selection(
        patterns=patterns,
        tombstones=function.tombstones,
        tables=function.tables,
        code_digest=code_digest,
        time_zone=describe_time_zone(),
    )


def describe_time_zone() -> str:
    """Returns the local time zone of this process, such as `EST/EDT (UTC-05:00)`."""
    if not (time.timezone or time.altzone):
        return "UTC"
    offset = datetime.timezone(datetime.timedelta(seconds=-time.timezone))
    return f"{'/'.join(dict.fromkeys(time.tzname))} ({offset})"


def hash_filter(function: AnyFunction) -> str:
    """Returns the `hash_text` of what decides which records the `NAME.key-by` of `function` copies."""
    types = sorted(cls.__event__.type for cls in function.key_by)
    patterns = sorted(map(repr, function.filter))
    return hash_text(repr((types, patterns, function.tombstones)))


def list_additions(previous: Selection, selection: Selection) -> list[str]:
    """Describes each part of `selection` that earlier events would have reached, and that `previous` lacks."""
    additions = [f"the new table {table!r}" for table in selection.tables if table not in previous.tables]
    is_narrower = bool(selection.patterns) and set(selection.patterns) <= set(previous.patterns)
    if previous.patterns and not is_narrower:
        additions.append("the change of filter=")
    if selection.tombstones and not previous.tombstones:
        additions.append("the handling of deletions")
    return additions


def describe(function: AnyFunction) -> dict[str, Declaration]:
    """Returns the declaration of each table of `function`. A workflow has none: its runs check their own history."""
    if function.extension is not None:
        return {}
    kinds = describe_kinds(function) | ({NAMED_TIMERS_TABLE: NAMED_TIMERS} if function.emits else {})
    inputs = list_inputs(function)
    return {
        table: Declaration(inputs=inputs, kind=kind, row_type=row_types.describe(get_row_type(function, table)))
        for table, kind in kinds.items()
    }


def describe_kinds(function: AnyFunction) -> dict[str, str]:
    """Returns `Declaration.kind` for each table and window that `function` declares."""
    kinds = dict.fromkeys(function.tables, PLAIN_TABLE)
    return kinds | {spec.name: _describe_windows(spec) for spec in function.windows}


def _describe_windows(spec: Spec) -> str:
    sizes = [f"{name}={getattr(spec, name):.15g}" for name in ("size_s", "step_s", "gap_s") if hasattr(spec, name)]
    return f"{type(spec).__name__}({', '.join(sizes)})"


def get_row_type(function: AnyFunction, table: str) -> Any:
    """Returns the type of the rows that hold the handler's values; `Any` if none is declared."""
    spec = next((spec for spec in function.windows if spec.name == table), None)
    return function.table_types.get(table, Any) if spec is None else windows.get_value_type(spec)


def list_inputs(function: AnyFunction) -> tuple[Input, ...]:
    """Returns what `function` consumes, without its schedule and its retries."""
    typed = (item for cls in function.on for item in _list_type_inputs(function, cls))
    return (*typed, *(Input(type="", topic=topic) for topic in function.raw_topics))


def _list_type_inputs(function: AnyFunction, cls: type[Event]) -> list[Input]:
    declared = cls.__event__
    field = function.key_by.get(cls)
    if declared.topic == topics.TICKS.name:  # all schedules share it
        return []
    key = "ALL" if isinstance(field, Broadcast) else repr(field or declared.key)
    if declared.rows and field is not None and not isinstance(field, Broadcast):
        key += f" of rows with the key {declared.key!r}"  # `NAME.key-by` knows the groups only of these
    return [
        Input(type=declared.type, topic=topic, key=key, is_copied=field is not None)
        for topic in ([] if declared.is_plain else function.topic_patterns) or [declared.topic]
    ]


def decode(name: str, table: str, row: bytes) -> Declaration:
    """Reads the row `rows.DECLARATION_KEY` of a table of the function `name`. Raises DeclarationError."""
    try:
        return msgspec.json.decode(row, type=Declaration)
    except msgspec.DecodeError as error:
        raise errors.DeclarationError(
            f"{name}: cannot read the stored declaration of the table {table!r} ({error}); if a newer version of "
            "Sixfold has written it, run that version"
        ) from error


def encode_keys(function: AnyFunction, topic: str) -> str:
    """Returns the parts that `NAME.key-by` commits for `topic`: each type that it copies with its key, and their code."""
    copied = [item for item in list_inputs(function) if item.is_copied and item.topic == topic]
    pairs = sorted(f"{hash_text(item.type)}={hash_text(item.key)}" for item in copied)
    keys = offset_metadata.KEYS_PREFIX + ",".join(pairs) if pairs else ""
    code_hash = hash_key_code(function, topic)
    return f"{keys};{offset_metadata.KEY_CODE_PREFIX}{code_hash}" if code_hash else keys


def hash_key_code(function: AnyFunction, topic: str) -> str:
    """Returns the `hash_text` of the functions in `key_by=` for `topic`; empty if it has none with a source."""
    keys = (key for cls, key in function.key_by.items() if cls.__event__.topic == topic)
    digests = sorted({key.code_digest for key in keys if isinstance(key, KeyFunction)} - {""})
    return hash_text(",".join(digests)) if digests else ""


def decode_keys(text: str) -> Mapping[str, str]:
    """Reads the part `keys:` of an offset's metadata: by the `hash_text` of each type, that of its key."""
    pairs = (pair.partition("=") for pair in offset_metadata.get_part(offset_metadata.KEYS_PREFIX, text).split(","))
    return {event_type: key for event_type, _, key in pairs if key}


def hash_text(text: str) -> str:
    """Returns eight hexadecimal digits that stand for `text`. The metadata of an offset has little room."""
    return f"{zlib.crc32(text.encode()):08x}"
