"""The pages that search a topic and trace an event. Like all pages with events, they are for the operator only."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from sixfold import errors
from sixfold.bus.base import TopicSpec
from sixfold.cli import topics as topic_commands
from sixfold.dashboard import records
from sixfold.dashboard.blocks import (
    Block,
    Cell,
    Field,
    Note,
    Page,
    Search,
    Status,
    Time,
    Tone,
    Tree,
    TreeNode,
    link,
    shorten,
)
from sixfold.dashboard.panel import View
from sixfold.machine import times
from sixfold.operations.search import scan, topic
from sixfold.operations.search.trace import FunctionInfo, Tracer
from sixfold.operations.search.tree import Node

SEARCH_TIMEOUT_S = 10.0
TRACE_TIMEOUT_S = 20.0
"""Less than the timeout of a page."""
_TIME_EXAMPLE = "2026-01-31T12:00Z"
_TOPIC_FIELDS = (
    Field("Key", "key"),
    Field("Text", "text"),
    Field("From", "from", example=_TIME_EXAMPLE),
    Field("Until", "until", example=_TIME_EXAMPLE),
    Field("Offset", "offset", example="partition:offset"),
    Field("Filter", "filter", example='{"value": {"status": ["paid"]}}'),
)
_TRACE_FIELDS = (Field("Key, id or position", "subject"), Field("From", "from", example=_TIME_EXAMPLE))
_TONES: dict[str, Tone] = {
    "dead letter": "bad",
    "missing": "warning",
    "retry": "warning",
    "waiting": "busy",
    "timer": "busy",
}
_HOUR_MS = 3_600_000


def _fill(fields: Sequence[Field], query: Mapping[str, str]) -> list[Field]:
    return [Field(field.label, field.parameter, query.get(field.parameter, ""), field.example) for field in fields]


def _parse_time_ms(view: View, parameter: str) -> int | None:
    text = view.query.get(parameter, "").strip()
    return topic_commands.parse_time_ms(text, parameter.capitalize()) if text else None


def _render_gaps(gaps: Sequence[scan.Gap]) -> list[Block]:
    return [Note(f"Not searched: {gap.message}.", "warning") for gap in gaps]


def build_topic_form(view: View, name: str) -> Search:
    """Returns the form that searches the topic `name`."""
    return Search(link("Search", "topics", name=name), _fill(_TOPIC_FIELDS, view.query))


def is_topic_search(view: View) -> bool:
    """Whether the request comes from that form."""
    return any(field.parameter in view.query for field in _TOPIC_FIELDS)


async def show_topic_search(view: View, spec: TopicSpec) -> Page:
    """Builds a page of matches. Invalid input is shown below the form, so that the user can correct it."""
    try:
        results = await _search_topic(view, spec)
    except errors.UsageError as error:
        results = [Note(str(error), "bad")]
    trail = [link("Topics", "topics"), link(spec.name, "topics", name=spec.name)]
    return Page(f"Search {spec.name}", [build_topic_form(view, spec.name), *results], trail=trail, refresh_s=None)


async def _search_topic(view: View, spec: TopicSpec) -> list[Block]:
    inputs = {field.parameter: view.query.get(field.parameter, "") for field in _TOPIC_FIELDS}
    query = topic.Query(
        key=inputs["key"].encode() or None,
        text=inputs["text"],
        start_ms=_parse_time_ms(view, "from"),
        end_ms=_parse_time_ms(view, "until"),
        offsets=scan.parse_offsets(inputs["offset"]) if inputs["offset"] else None,
        filter=topic.parse_filter(inputs["filter"]) if inputs["filter"] else None,
    )
    budget = scan.Budget(view.process.clock, SEARCH_TIMEOUT_S)
    search = topic.TopicSearch(view.process, spec, query, budget)
    await search.plan()
    matches = await search.read_page(records.RECORDS_MAX)
    summary: list[Cell] = [f"Read {budget.records_read:,} records."]
    if offsets := search.scan.format_remaining():
        summary.append(link("Continue the search", "topics", name=spec.name, **{**inputs, "offset": offsets}))
    table = await records.render_events(
        view.process, "Matches, oldest first", matches, "No record that was read matches."
    )
    return [*_render_gaps(search.list_gaps()), Note(summary), table]


async def show_trace(view: View, topics: Mapping[str, TopicSpec], functions: Sequence[FunctionInfo]) -> Page:
    """Builds the page of a trace through `topics`."""
    subject = view.query.get("subject", "")
    results: list[Block] = [
        Note("Shows the causes and effects of an event in all topics, with retries and dead letters.")
    ]
    if subject:
        try:
            results = await _trace(view, subject, topics, functions)
        except errors.UsageError as error:
            results = [Note(str(error), "bad")]
    form = Search(link("Trace", "trace"), _fill(_TRACE_FIELDS, view.query))
    return Page(f"Trace of {shorten(subject)}" if subject else "Trace", [form, *results], refresh_s=None)


async def _trace(
    view: View, subject: str, topics: Mapping[str, TopicSpec], functions: Sequence[FunctionInfo]
) -> list[Block]:
    start_ms = _parse_time_ms(view, "from")
    result = await Tracer(view.process, topics, functions, timeout_s=TRACE_TIMEOUT_S, start_ms=start_ms).trace(subject)
    names = {function.name for function in functions}
    nodes = [await _render_node(view, node, names) for node in result.nodes]
    summary: list[Cell] = [f"Read {result.records_read:,} records."]
    if any(gap.reason == "limit" for gap in result.gaps):
        summary.append("The command `sixfold trace` can read for longer.")
        times_ms = [node.time_ms for node in result.nodes if node.time_ms]
        if times_ms and start_ms is None:
            narrower = {"subject": subject, "from": times.format_time(max(0, min(times_ms) - _HOUR_MS), "seconds")}
            summary.append(link("Search from one hour before the first event", "trace", **narrower))
    tree = (
        Tree("Causes and effects", nodes) if nodes else Note("No record that was read has this key or id.", "warning")
    )
    return [tree, *_render_gaps(result.gaps), Note(summary)]


async def _render_node(view: View, node: Node, functions: set[str]) -> TreeNode:
    function: Cell = (
        link(node.function, "functions", name=node.function) if node.function in functions else shorten(node.function)
    )
    summary: list[Cell] = [Status(node.kind, _TONES.get(node.kind, "")), function]
    details: list[Cell] = []
    if node.kind == "run":
        summary.append(link(shorten(node.run_id), "workflows", name=node.function, run=node.run_id))
    elif (record := node.record) is not None:
        event = await records.record_to_json(view.process, record)
        topic_link = link(record.topic, "topics", name=record.topic)
        if node.kind == "event":
            summary = [topic_link, *(["from", function] if function else [])]
        if node.kind == "dead letter" and node.function in functions:
            summary.append(link(f"#{record.offset}", "dead-letters", function=node.function, number=str(record.offset)))
        if node.kind in ("event", "timer"):
            details.append(records.format_data(event))
        place = f"{record.topic}:{record.partition}:{record.offset}" if record.offset >= 0 else record.topic
        key = f", key {records.format_key(event)}" if "partitionkey" in event else ""
        details.append(records.format_headers(record.headers, f"{place}{key}"))
    time = None if node.time_ms is None else Time(node.time_ms)
    return TreeNode(node.depth, time, [*summary, node.detail], details)
