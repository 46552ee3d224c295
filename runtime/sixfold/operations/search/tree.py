"""Arranges records as a tree of causes and effects. Free of I/O; `trace.py` finds the records."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Literal, NamedTuple

import msgspec

from sixfold.bus import binding
from sixfold.bus.base import Record
from sixfold.declaration.functions import BY_KEY_SUFFIX
from sixfold.declaration.window_specs import WINDOW_END_HEADER
from sixfold.worker.failures import dead_letters, retry
from sixfold_events.records import cloudevents
from sixfold_events.types.aws_lambda import FunctionInvocationRequested

Kind = Literal[
    "event", "duplicate", "copy", "retry", "redrive", "dead letter", "timer", "waiting", "window", "run", "missing"
]
INVOCATIONS_TOPIC = FunctionInvocationRequested.__event__.topic
"""The effects of an asynchronous invocation name its key, the request id, as their cause."""
REPLACED_SUFFIX = " (another record has its position now)"
"""Ends the id of a cause whose position was used again."""
_FUNCTION_SOURCE = "/functions/"
_WINDOW_ID = re.compile(r"(?P<name>[^/]+)/\d+/(?P<start_ms>-?\d{1,14})/(?P<key>.*)", re.DOTALL)
"""The cause of a window's result; see `worker/event_time/triggers.py`."""


class Node(msgspec.Struct, kw_only=True, eq=False):
    """One line of a trace."""

    kind: Kind
    time_ms: int | None = None
    function: str = ""
    """The function that emitted an event, or that the line is about. For other producers, the event's source."""
    detail: str = ""
    record: Record | None = None
    """The record as it is stored. For a timer, the record that it will publish, with the offset -1."""
    ids: tuple[str, ...] = ()
    """The ids by which other records can refer to it."""
    parent_id: str = ""
    cause_ms: int = 0
    """The timestamp of its cause, if the record has it."""
    correlation_id: str = ""
    run_id: str = ""
    depth: int = 0


def list_position_ids(record: Record) -> tuple[str, str]:
    """Returns the ids that handlers and `key_by` give to a record without an id."""
    position = f"{record.topic}-{record.partition}-{record.offset}"
    return position, binding.format_position_id(record)


def to_node(record: Record) -> Node:
    """Describes a record of any topic."""
    is_dead_letter = any(name == f"{dead_letters.PREFIX}function" for name, _ in record.headers)
    if not is_dead_letter:  # its headers were verified before, and it may have been stored without its value
        record = binding.verify(record)
    attributes = cloudevents.parse_attributes(record.headers, record.timestamp_ms, record.value)
    time_ms = None if record.timestamp_ms < 0 else record.timestamp_ms
    node = Node(kind="event", time_ms=time_ms, record=record, correlation_id=attributes.correlation_id)
    original = record
    if record.topic.endswith(".retry") and (retried := retry.parse_retry_record(record)).record is not record:
        original = retried.record
        node.kind = "retry"
        node.function = record.topic.removesuffix(".retry")
        node.detail = f"attempt {retried.attempt}"
        if retried.redrives and retried.attempt == 1:
            node.kind = "redrive"
            node.detail = f"redrive {retried.redrives}"
    elif is_dead_letter:
        letter = dead_letters.parse_dead_letter(record)
        original = Record(letter.topic, letter.partition, letter.offset, letter.timestamp_ms, None, None, ())
        node.kind = "dead letter"
        node.function = letter.function
        node.detail = f"{letter.error_type.rpartition('.')[2]}: {letter.error_message} (attempt {letter.attempts})"
    elif record.topic.endswith(BY_KEY_SUFFIX):
        node.kind = "copy"
        node.function = record.topic.removesuffix(BY_KEY_SUFFIX)
        node.detail = "by key_by"
    else:
        node.function = attributes.source.removeprefix(_FUNCTION_SOURCE)
        node.parent_id = attributes.causation_id
    node.ids = (*filter(None, [attributes.id]), *list_position_ids(original))
    if record.topic == INVOCATIONS_TOPIC and record.key:
        node.ids += (record.key.decode(errors="replace"),)
    if node.kind != "event":
        node.parent_id = node.ids[0]
    if original is not record:
        node.cause_ms = original.timestamp_ms
    return node


class Window(NamedTuple):
    """A closed window, as the headers of its result describe it. `end_ms` is exclusive."""

    id: str
    function: str
    name: str
    key: str
    start_ms: int
    end_ms: int

    def contains(self, record: Record) -> bool:
        """Whether the key and the timestamp of `record` fit. A handler may have given its window another time."""
        key = (record.key or b"").decode(errors="replace")
        return self.start_ms <= record.timestamp_ms < self.end_ms and f"{self.key}/".startswith(f"{key}/")

    def describe(self) -> str:
        """Returns the name, the key and the times."""
        start, end = (cloudevents.format_rfc3339(time_ms).decode() for time_ms in (self.start_ms, self.end_ms))
        return f"{self.name} of the key {self.key}, {start} to {end}"


def parse_window(record: Record) -> Window | None:
    """Returns the window whose result `record` is; None for other records."""
    end = dict(record.headers).get(WINDOW_END_HEADER)
    if end is None or not re.fullmatch(rb"\d{1,14}", end):
        return None
    attributes = cloudevents.parse_attributes(record.headers)
    match = _WINDOW_ID.fullmatch(attributes.causation_id)
    if match is None:
        return None
    function = attributes.source.removeprefix(_FUNCTION_SOURCE)
    return Window(
        attributes.causation_id, function, match["name"], match["key"], max(0, int(match["start_ms"])), int(end)
    )


def arrange(nodes: Iterable[Node]) -> list[Node]:
    """Returns `nodes` in depth-first order, siblings by time, and sets their depths. Adds a node for a missing cause."""
    ordered = sorted(nodes, key=lambda node: (node.time_ms is None, node.time_ms or 0))
    owners = _find_owners(ordered)
    roots: list[Node] = []
    children: dict[Node, list[Node]] = {}
    for node in ordered:
        if node.parent_id and node.parent_id not in owners:
            owners[node.parent_id] = _create_missing_cause(node)
            roots.append(owners[node.parent_id])
        (children.setdefault(owners[node.parent_id], []) if node.parent_id else roots).append(node)
    visited: dict[Node, None] = {}
    for root in (*roots, *ordered):  # other producers' ids can form a cycle, which has no root
        stack = [(root, 0)]
        while stack:
            node, depth = stack.pop()
            if node not in visited:
                visited[node] = None
                node.depth = depth
                stack += [(child, depth + 1) for child in reversed(children.get(node, ()))]
    return list(visited)


def _find_owners(ordered: list[Node]) -> dict[str, Node]:
    """Returns, by id, the node below which the effects of that id belong. Marks duplicates."""
    owners: dict[str, Node] = {}
    for node in ordered:
        if node.kind not in ("event", "window", "run"):
            continue
        first = owners.setdefault(node.ids[0], node)
        if first is not node and node.kind == "event":
            if first.function == node.function:
                node.kind = "duplicate"
                node.parent_id = node.ids[0]
            else:
                first.detail = node.detail = "another source has used this id too, so their effects may be mixed"
        for alias in node.ids:
            owners.setdefault(alias, node if node.kind == "event" else first)
    for node in ordered:
        if node.kind == "copy" and node.parent_id in owners:  # a dead letter may know only the copy's position
            owners |= dict.fromkeys(node.ids[1:], owners[node.parent_id])
    return owners


def _create_missing_cause(effect: Node) -> Node:
    if effect.kind == "event" and effect.record and (window := parse_window(effect.record)):
        return Node(kind="window", function=effect.function, detail=window.describe(), ids=(effect.parent_id,))
    return Node(kind="missing", detail=f"the event {effect.parent_id} was not found", ids=(effect.parent_id,))
