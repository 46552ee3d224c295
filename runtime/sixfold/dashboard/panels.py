"""The framework's own panels: overview, functions, topics, dead letters and processes.

Only the operator may see events, tables and logs. The command line and the route `/functions` have the same rule.

All open pages share one cache of the functions and topics with their status, so more viewers cause little more work.
"""

from __future__ import annotations

import asyncio
import collections
import contextlib
import datetime
import functools
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from sixfold import errors
from sixfold.bus import reader
from sixfold.bus.base import TopicPartition, TopicSpec
from sixfold.catalog import load_functions
from sixfold.concurrency.single_flight import SingleFlightLock
from sixfold.dashboard import attention, blocks, lag, publishing, records, search, state, workflows
from sixfold.dashboard.blocks import (
    Block,
    Cell,
    Code,
    DescriptionList,
    Link,
    Note,
    Page,
    Table,
    Tile,
    Tiles,
    Time,
    link,
)
from sixfold.dashboard.letter_actions import LetterActions, format_error
from sixfold.dashboard.panel import Panel, View, load_panels
from sixfold.declaration import key_by
from sixfold.declaration.functions import AnyFunction
from sixfold.gateway.attention import describe_error
from sixfold.gateway.dashboard_routes import DashboardContext
from sixfold.gateway.function_status import FunctionStatus, find_last_reports
from sixfold.gateway.problems import Problem
from sixfold.machine import clock as clocks
from sixfold.operations.search.trace import FunctionInfo
from sixfold.process import Process
from sixfold.state import queries
from sixfold.telemetry import failing_records, logs
from sixfold.worker.failures import dead_letters
from sixfold.worker.failures.dead_letters import MESSAGE_CHARS_MAX, ListedDeadLetter
from sixfold_events.types.system import FunctionReport

FUNCTIONS_PER_S = 40
"""Limits how often the system is read, because each function's lag takes several requests: 500 in 12.5 s."""
CACHE_TTL_S = 2.0
_REFRESH_WAIT_S = 0.02
"""How long a page waits for a new reading before it shows the previous one."""
_FIRST_VIEW_S = 1.0
_SNAPSHOT_AGE_S_MAX = 60.0
"""Maximum age of a reading that is shown. A reading gets this old while no page is open, or the bus is down."""
_INVOKER = "lambda.invoke"
"""The function of Lambda's API that runs in the same process as a user's functions."""
YOURS = "yours"


class FunctionEntry(NamedTuple):
    """What the dashboard shows about one function: its status, topics and tables."""

    function: AnyFunction
    """The function. If it is known only from its process's report, this is a placeholder with its topics."""
    owner: str
    """Name of its capability, or `YOURS`."""
    status: FunctionStatus
    consumes: tuple[str, ...]
    emits: tuple[str, ...]
    tables: Mapping[str, queries.TableInfo]


class SystemSnapshot(NamedTuple):
    """A snapshot of the system's functions and topics."""

    entries: Mapping[str, FunctionEntry]
    topics: Mapping[str, TopicSpec]
    sizes: Mapping[str, int]


class Inventory:
    """Reads and caches the state of the system. Each gateway has one inventory."""

    def __init__(self, process: Process) -> None:
        self.dead_letters = records.DeadLetterStore(process)
        self.rates = records.RateHistory(process)
        self._process = process
        self._snapshot: SystemSnapshot | None = None
        self._read_s = 0.0
        """Time of the last attempt to read."""
        self._succeeded_s = 0.0
        self._starting = SingleFlightLock()
        self._task: asyncio.Task[None] | None = None

    async def read(self, context: DashboardContext) -> SystemSnapshot:
        """Returns a cached snapshot of the functions and topics. Starts to refresh the cache if it is too old."""
        async with self._starting:
            now_s = self._process.clock.monotonic()
            if self._snapshot is None or now_s - self._succeeded_s > max(
                _SNAPSHOT_AGE_S_MAX, 2 * self._compute_age_s_max()
            ):
                # The first view must be fast, so it shows the monitor's last result. The next update reads again.
                self._snapshot = await self._read(
                    context, context.monitor.get_cached_statuses() or (await context.monitor.get_statuses())[0]
                )
                self._succeeded_s = self._process.clock.monotonic()
                self._read_s = (
                    now_s
                    - self._compute_age_s_max()
                    + (_FIRST_VIEW_S if self._compute_age_s_max() > CACHE_TTL_S else 0.0)
                )
        if self._task is None and self._process.clock.monotonic() - self._read_s >= self._compute_age_s_max():
            self._task = asyncio.create_task(self._refresh(context), name="dashboard inventory")
            await asyncio.wait([self._task], timeout=_REFRESH_WAIT_S)
        return self._snapshot

    def _compute_age_s_max(self) -> float:
        return max(CACHE_TTL_S, len(self._snapshot.entries) / FUNCTIONS_PER_S if self._snapshot else 0.0)

    async def _refresh(self, context: DashboardContext) -> None:
        try:
            with contextlib.suppress(errors.SixfoldError, TimeoutError):  # pages that read the bus show the error
                self._snapshot = await self._read(context, (await context.monitor.get_statuses())[0])
                self._succeeded_s = self._process.clock.monotonic()
        finally:
            self._task = None
            self._read_s = self._process.clock.monotonic()

    async def _read(self, context: DashboardContext, statuses: list[FunctionStatus]) -> SystemSnapshot:
        topics = await self._process.require_bus().topics()
        catalog = context.catalog
        processes = context.monitor.reports.newest.values()
        if context.monitor.is_scoped:
            own_names = {
                name
                for function in catalog.functions.values()
                for name in (
                    *function.resolve_sources(topics),
                    *function.resolve_outputs(topics),
                    function.dead_letter_topic,
                )
            }
            topics = {name: spec for name, spec in topics.items() if name in own_names}
        owners = {
            owned_function.name: owner.name
            for owner in catalog.capabilities
            for owned_function in key_by.expand(load_functions(owner))
        }
        reports = {name: report for name, (_, report) in find_last_reports(processes).items()}
        entries = {}
        for status in statuses:
            owner = owners.get(status.name, YOURS)
            if function := catalog.functions.get(status.name):
                consumes = function.resolve_sources(topics) if function.topic_patterns else function.topics
                emits = function.resolve_outputs(topics)
                tables = queries.describe_declared(function)
                entries[status.name] = FunctionEntry(function, owner, status, consumes, emits, tables)
            elif report := reports.get(status.name):
                entries[status.name] = _to_function_entry(report, status)
        partition_counts = {name: spec.partitions for name, spec in topics.items()}
        return SystemSnapshot(entries, topics, await reader.read_sizes(self._process.require_bus(), partition_counts))

    async def close(self) -> None:
        """Cancels the background task that reads a new snapshot, if one is running."""
        if (task := self._task) is not None:
            task.cancel()
            await asyncio.wait([task])


def _to_function_entry(report: FunctionReport, status: FunctionStatus) -> FunctionEntry:
    function = dead_letters.create_reported_placeholder(report)
    owner = "lambda" if report.function == _INVOKER else YOURS
    return FunctionEntry(
        function, owner, status, function.topics, tuple(report.emits), queries.describe_reported(report)
    )


async def read_inventory(view: View) -> tuple[Inventory, SystemSnapshot]:
    """Returns the gateway's `Inventory`, and a recent snapshot of the system's functions and topics."""
    inventory = await view.process.resources.get(Inventory)
    return inventory, await inventory.read(view.context)


async def count_dead_letters(view: View) -> dict[str, int]:
    """Returns the number of waiting dead letters of each function that has some."""
    return {name: letters.number for name, letters in (await view.context.attention.dead_letters.read()).items()}


# The panels.

OVERVIEW = "overview"
GRAPH_FUNCTIONS_MAX = 16
GRAPH_TOPICS_MAX = 24
"""Maximum number of inputs of one function in a graph, and of outputs."""
LETTER_TABLES_MAX = 20
"""Maximum number of functions whose dead letters one page lists."""
ROWS_MAX = 200
"""Maximum number of log lines that are shown."""
_LOG_LINES_READ = 2_000
_LOG_COLUMNS = ("timestamp", "process", "level", "event", "reason", "error", "pid", "action")
_TABS = {
    "": "Events",
    "lag": "Lag",
    "dead-letters": "Dead letters",
    "state": "Tables and timers",
    "logs": "Log",
}


def _link_to_function(name: str, tab: str = "", text: str = "") -> Link:
    return link(text or name, "functions", name=name, tab=tab)


def _link_to_topic(name: str) -> Link:
    return link(name, "topics", name=name)


# The overview.


def build_overview(others: Sequence[Panel]) -> Panel:
    """Returns the panel for the dashboard's first page. It begins with what needs attention."""
    return Panel(name=OVERVIEW, title="Overview", group="", show=functools.partial(_show_overview, others))


async def _show_overview(others: Sequence[Panel], view: View) -> Page:
    """Builds the overview page. Errors are shown on the page, not raised.

    The browser gets the menu with this page. Users need the menu even if the bus is down, because some pages still
    work.
    """

    async def system() -> list[Block]:
        try:
            async with asyncio.timeout(attention.TIMEOUT_S):
                return await _render_system(view) if view.is_operator else []
        except Exception as error:
            return [
                Note(
                    [f"The functions cannot be read: {describe_error(error)}. See", link("Processes", "processes")],
                    "bad",
                )
            ]

    problems, notices, page_blocks = await asyncio.gather(
        attention.build_problems_table(view, others), attention.build_progress_table(view, others), system()
    )
    return Page("Overview", [problems, *([notices] if notices.rows else []), *page_blocks])


def count_running(statuses: Iterable[FunctionStatus]) -> int:
    """Counts the functions that a process runs. A process also reports those that have halted or are paused."""
    return sum(bool(status.processes) and status.status not in ("halted", "paused") for status in statuses)


async def _render_system(view: View) -> list[Block]:
    _, snapshot = await read_inventory(view)
    statuses = [entry.status for entry in snapshot.entries.values()]
    letter_counts = await count_dead_letters(view)
    running = count_running(statuses)
    is_down = running < len(statuses) and not all(status.is_healthy for status in statuses)
    tiles = [
        Tile("Functions running", link(f"{running} of {len(statuses)}", "functions"), "bad" if is_down else ""),
        Tile("Events per second", round(sum(status.records_per_s for status in statuses), 1)),
        Tile("Lag", sum(status.lag or 0 for status in statuses)),
        Tile("Dead letters", link(f"{sum(letter_counts.values()):,}", "dead-letters"), "bad" if letter_counts else ""),
    ]
    return [Tiles(tiles), _build_system_graph(view, snapshot, letter_counts)]


def _build_system_graph(view: View, snapshot: SystemSnapshot, letter_counts: dict[str, int]) -> blocks.Graph:
    owners = sorted({entry.owner for entry in snapshot.entries.values()}, key=lambda entry: (entry != YOURS, entry))
    owner = view.query.get("of") or next(iter(owners), "")
    entries = [entry for entry in snapshot.entries.values() if entry.owner == owner]
    entries.sort(
        key=lambda entry: (
            not entry.status.needs_attention,
            entry.status.name not in letter_counts,
            not entry.status.records_per_s,
        )
    )
    drawn_entries = sorted(entries[:GRAPH_FUNCTIONS_MAX], key=lambda entry: entry.status.name)
    suffix = (
        f" ({len(drawn_entries)} of {len(entries)} functions, those with problems first)"
        if len(entries) > len(drawn_entries)
        else ""
    )
    tabs = [link(owner_name, OVERVIEW, of=owner_name if owner_name != owners[0] else "") for owner_name in owners]
    return _build_graph(view, f"Functions and topics{suffix}", drawn_entries, snapshot, letter_counts, tabs)


def _build_graph(
    view: View,
    title: str,
    entries: Sequence[FunctionEntry],
    snapshot: SystemSnapshot,
    letter_counts: dict[str, int],
    tabs: Sequence[Link] = (),
) -> blocks.Graph:
    entries = [
        entry._replace(
            consumes=tuple(view.limit(entry.consumes, GRAPH_TOPICS_MAX, f"inputs of {entry.status.name}")),
            emits=tuple(view.limit(entry.emits, GRAPH_TOPICS_MAX, f"outputs of {entry.status.name}")),
        )
        for entry in entries
    ]
    topics = list(dict.fromkeys(name for entry in entries for name in (*entry.consumes, *entry.emits)))
    nodes = [
        blocks.Node(_link_to_topic(name), f"records: up to {snapshot.sizes.get(name, 0):,}", round=True)
        for name in topics
    ]
    edges: list[tuple[int, int, bool]] = []
    for entry in entries:
        status = entry.status
        letters = letter_counts.get(entry.status.name, 0)
        parts = [
            f"{status.records_per_s:,.1f}/s" if status.status == "ok" else status.status,
            f"lag {status.lag or 0:,}",
            *(["at its rate limit"] if status.rate_limited else []),
        ]
        if letters:
            parts.append(f"{letters:,} dead")
        elif status.retrying:
            parts.append(f"{status.retrying:,} to retry")
        tone: blocks.Tone
        if letters:
            tone = "bad"
        elif status.retrying and status.status == "ok":
            tone = "warning"
        else:
            tone = blocks.status(status.status).tone
        edges += [(topics.index(name), len(nodes), bool(status.records_per_s)) for name in entry.consumes]
        edges += [(len(nodes), topics.index(name), bool(status.records_per_s)) for name in entry.emits]
        nodes.append(blocks.Node(_link_to_function(status.name), " · ".join(parts), tone))
    return blocks.Graph(title, nodes, edges, tabs)


# Functions.


async def _show_functions(view: View) -> Page:
    _, snapshot = await read_inventory(view)
    letter_counts = await count_dead_letters(view)
    if name := view.query.get("name"):
        if name not in snapshot.entries:
            raise errors.unknown_name_error("function", name[:200], snapshot.entries, "the panel Functions lists all")
        return await _show_function(view, snapshot.entries[name], snapshot, letter_counts)
    entries = sorted(
        snapshot.entries.values(), key=lambda entry: (not entry.status.needs_attention, entry.owner != YOURS)
    )
    rows = [
        (
            _link_to_function(status.name),
            blocks.status(status.status),
            round(status.records_per_s, 1),
            status.lag,
            blocks.duration(status.age_s),
            blocks.duration(status.p99_s),
            status.failures,
            _link_to_function(status.name, "dead-letters", f"{letter_counts[status.name]:,}")
            if status.name in letter_counts
            else 0,
        )
        for status in (entry.status for entry in entries)
    ]
    columns = ("Function", "Status", "Events/s", "Lag", "Oldest waits", "p99", "Failed attempts", "Dead letters")
    return Page("Functions", [Table("", columns, rows, "No functions. Start yours with: sixfold run app.py")])


async def _show_function(
    view: View, entry: FunctionEntry, snapshot: SystemSnapshot, letter_counts: dict[str, int]
) -> Page:
    status = entry.status
    tab = view.query.get("tab", "")
    process = view.process
    letters = letter_counts.get(status.name, 0)
    tiles = [
        Tile("Events per second", round(status.records_per_s, 1)),
        Tile("Lag", None if status.lag is None else _link_to_function(status.name, "lag", f"{status.lag:,}")),
        Tile("Duration, p99", blocks.duration(status.p99_s)),
        Tile(f"Failed of {status.attempts:,} attempts", status.failures, "warning" if status.retrying else ""),
        Tile(
            "Dead letters",
            _link_to_function(status.name, "dead-letters", f"{letters:,}"),
            "bad" if letters else "",
        ),
    ]
    if status.stragglers:
        tiles.append(Tile("Stragglers", status.stragglers, "warning"))
    if status.parked_keys:
        tiles.append(Tile("Parked keys", status.parked_keys, "warning"))
    page_blocks: list[Block] = [Note(blocker.description, "warning") for blocker in status.blockers]
    if status.status == "waiting":
        page_blocks.append(Note(f"Its event time stands still. It waits {status.reason}.", "warning"))
    elif status.status == "paused":
        page_blocks.append(Note(blocks.sentence(f"It is paused {status.reason}."), "warning"))
    elif status.status == "skipping":
        page_blocks.append(Note("It has handled no record. Check its filter and its types.", "warning"))
    elif status.reason:
        page_blocks.append(Note(status.reason, "bad"))
    if status.breaker in ("open", "half-open"):
        page_blocks.append(Note(f"Its circuit breaker is {status.breaker}.", "warning"))
    page_blocks += [*await _collect_descriptions(view, status.name), Tiles(tiles)]
    if tab == "lag":
        topics = [name for name in (*entry.consumes, f"{status.name}.retry") if name in snapshot.topics]
        page_blocks.append(await lag.build_table(view, status.name, topics))
    elif tab == "dead-letters":
        page_blocks += await _render_letters(view, entry.function)
    elif tab == "state":
        page_blocks += await state.render(view, status.name, entry.tables, is_searchable=entry.owner == YOURS)
    elif tab == "logs":
        lines = [
            line
            for line in await _read_log(view, status.processes)
            if (line.fields or {}).get("function") == status.name
        ]
        page_blocks.append(_log_table(view, lines))
    else:
        partitions = records.list_partitions(view, snapshot.topics, entry.consumes)
        if status.failing:
            page_blocks.append(_build_failing_table(view, status))
        page_blocks.append(_build_graph(view, entry.function.summary or "Topics", [entry], snapshot, letter_counts))
        outcomes = status.outcomes.list_rows()
        page_blocks.append(Table("Outcomes since its processes started", ("Outcome", "Records"), outcomes, ""))
        page_blocks.append(await (await process.resources.get(Inventory)).rates.build_chart(partitions))
        page_blocks.append(await records.build_events_table(process, partitions))
    tabs = [_link_to_function(status.name, name, text) for name, text in _TABS.items()]
    page = Page(status.name, page_blocks, blocks.status(status.status), [link("Functions", "functions")], tabs)
    if view.query.get("text"):  # each update would search the tables again
        page.refresh_s = None
    return page


def _build_failing_table(view: View, status: FunctionStatus) -> Table:
    now_ms = clocks.now_ms(view.process.clock)
    rows: list[Sequence[Cell]] = [
        (
            None if record.key is None else Code(record.key),
            failing_records.describe_error(record),
            failing_records.describe_attempts(record),
            blocks.Age(record.since_ms),
            failing_records.describe_end(record, now_ms),
            records.link_to_trace(record.topic, record.partition, record.offset),
        )
        for record in status.failing
    ]
    if status.failing_count > len(rows):
        view.omissions.add(f"Only {len(rows):,} of {status.failing_count:,} failing events are listed.")
    title = "Failing events" + (", which hold up their partitions" if status.failing[0].holds_partition else "")
    return Table(title, ("Key", "Newest error", "Attempts", "First failure", "If nobody acts", "Event"), rows)


async def _collect_descriptions(view: View, function: str) -> list[Note]:
    """Returns what the panels of capabilities say about a function."""
    describers = [panel.describe_function for panel in load_panels(view.context.catalog) if panel.describe_function]
    return [Note(line) for describe in describers if (line := await describe(view, function))]


# Logs.


async def _read_log(view: View, processes: Sequence[str]) -> list[logs.LogLine]:
    """Returns the last log lines of `processes`, newest first. Skips processes without a log file on this machine."""

    def read() -> list[logs.LogLine]:
        paths = logs.list_log_files(view.process.data_dir / logs.DIRECTORY)
        lines_per_process = (
            logs.read_last_lines(name, paths[name], _LOG_LINES_READ, lambda _: True)
            for name in processes
            if name in paths
        )
        return sorted((line for lines in lines_per_process for line in lines), key=lambda line: line.at)[::-1]

    return await asyncio.to_thread(read)


def _parse_log_time(line: logs.LogLine) -> Time | None:
    with contextlib.suppress(ValueError):
        return blocks.time(datetime.datetime.fromisoformat(line.at))
    return None


def _log_table(view: View, lines: Sequence[logs.LogLine]) -> Table:
    rows = []
    for line in view.limit(lines, ROWS_MAX, "lines of the log, the newest,"):
        fields = line.fields or {"event": line.text}
        rest = {name: value for name, value in fields.items() if name not in _LOG_COLUMNS}
        parts = [str(fields[name]) for name in ("event", "reason", "error") if fields.get(name)]
        message = blocks.shorten(": ".join(parts), records.VALUE_CHARS_MAX)
        level = blocks.status(str(fields.get("level", "output")))
        rows.append((_parse_log_time(line), level, message, records.format_code(rest) if rest else ""))
    empty = "No recent lines on this machine. A process in the foreground logs to its terminal."
    return Table("Log", ("Time", "Level", "Message", "Fields"), rows, empty)


# Dead letters.


async def _show_dead_letters(view: View) -> Page:
    waiting = await view.context.attention.dead_letters.read()
    functions = {name: letters.function for name, letters in waiting.items()}
    name = view.query.get("function", "")
    if number := view.query.get("number"):
        entry = (await read_inventory(view))[1].entries.get(name)
        if function := entry.function if entry else functions.get(name):
            return await _show_dead_letter(view, function, number)
    names = sorted(functions, key=lambda other: other != name)
    page_blocks: list[Block] = []
    for name in names[:LETTER_TABLES_MAX]:
        page_blocks += await _render_letters(view, functions[name])
    if more := names[LETTER_TABLES_MAX:]:
        page_blocks.append(
            Note(["These have dead letters too:", *(link(name, "dead-letters", function=name) for name in more)], "bad")
        )
    return Page(
        "Dead letters", page_blocks or [Note("No dead letters. An event becomes one after its last attempt.", "good")]
    )


def _link_to_letter(function: AnyFunction, number: int) -> Link:
    return link(f"#{number}", "dead-letters", function=function.name, number=str(number))


async def _render_letters(view: View, function: AnyFunction) -> list[Block]:
    """Returns the counts of all dead letters by error, if there are several letters, and a list of the oldest."""
    store = (await view.process.resources.get(Inventory)).dead_letters
    groups = await view.context.attention.dead_letters.group_by_error(function)
    pending = await store.list_pending(function)
    letters = await _build_letters_table(view, function, pending, LetterActions(view, store, function))
    if len(pending) == records.LETTERS_MAX < groups.count:
        view.omissions.add(f"Only the oldest {len(pending):,} dead letters of a function are listed.")
    if groups.count <= 1:
        return [letters]
    rows = [
        (group.count, group.error, _link_to_letter(function, group.first_number)) for group in groups.list_by_count()
    ]
    title = f"Errors of the {groups.count:,} dead letters of {function.name}"
    return [Table(title, ("Count", "Error", "Oldest"), rows), letters]


async def _build_letters_table(
    view: View, function: AnyFunction, pending: Sequence[ListedDeadLetter], actions: LetterActions
) -> Table:
    events = [await records.record_to_json(view.process, listed.letter.to_record()) for listed in pending]
    rows: list[Sequence[Cell]] = [
        (
            _link_to_letter(function, listed.number),
            None if listed.letter.timestamp_ms < 0 else Time(listed.letter.timestamp_ms),
            Code(records.format_key(event)),
            format_error(listed.letter, 300),
            records.format_data(event),
            records.format_headers(listed.letter.headers),
            listed.letter.attempts,
            records.link_to_trace(function.dead_letter_topic, 0, listed.number),
            [*actions.build_for_letter(listed)],
        )
        for listed, event in zip(pending, events, strict=True)
    ]
    columns = ("Number", "Published", "Key", "Error", "Data", "Headers", "Attempts", "Trace", "Actions")
    return Table(
        f"Dead letters of {function.name}", columns, rows, "No dead letters.", actions.build_for_table(pending)
    )


async def _show_dead_letter(view: View, function: AnyFunction, number: str) -> Page:
    store = (await view.process.resources.get(Inventory)).dead_letters
    bus = view.process.require_bus()
    partition = TopicPartition(function.dead_letter_topic, 0)
    offset = int(number[:18]) if number.isdecimal() else None
    has_topic = bool(await bus.count_partitions([partition.topic]))
    if offset is None or not has_topic or await reader.record_at(bus, partition, offset) is None:
        raise Problem(404, f"{function.name} has no dead letter {number[:20]}; it never existed, or has expired")
    async with store.open(function) as letters:
        listed = await letters.find_waiting(offset)
    title = f"Dead letter {number[:20]}"
    trail = [link("Dead letters", "dead-letters"), _link_to_function(function.name)]
    if listed is None:
        trace = link("Trace", "trace", subject=f"{function.dead_letter_topic}:0:{number}")
        return Page(title, [Note(["This dead letter was redriven or discarded.", trace], "good")], trail=trail)
    letter = listed.letter
    event = await records.record_to_json(view.process, listed.letter.to_record())
    facts: dict[str, Cell] = {
        "Source": [_link_to_topic(letter.topic), f"partition {letter.partition}, offset {letter.offset}"],
        "Published": None if letter.timestamp_ms < 0 else Time(letter.timestamp_ms),
        "Type": event["type"],
        "Key": records.format_key(event),
        "Attempts": letter.attempts,
        "Redrives": letter.redrives,
        "Data": f"only in its topic, because it {letter.missing}" if letter.missing else records.format_data(event),
        "Headers": Code(records.format_headers(letter.headers).text),
        "Causes and effects": records.link_to_trace(function.dead_letter_topic, 0, listed.number),
    }
    page_blocks: list[Block] = [
        Note(format_error(letter, 2 * MESSAGE_CHARS_MAX), "bad"),
        DescriptionList("Event", facts),
    ]
    page_blocks.append(blocks.text("Stack trace", letter.error_stack, "log"))
    return Page(title, page_blocks, trail=trail, actions=LetterActions(view, store, function).build_for_letter(listed))


# Topics.


async def _show_topics(view: View) -> Page:
    inventory, snapshot = await read_inventory(view)
    readers: dict[str, list[FunctionEntry]] = collections.defaultdict(list)
    for entry in snapshot.entries.values():
        for topic in entry.consumes:
            readers[topic].append(entry)
    if not (name := view.query.get("name")):
        yours = {name for entry in snapshot.entries.values() if entry.owner == YOURS for name in entry.emits}
        yours |= {name for name, consumers in readers.items() if any(entry.owner == YOURS for entry in consumers)}
        rows: list[Sequence[Cell]] = [
            (_link_to_topic(name), snapshot.sizes[name], spec.partitions, spec.cleanup.value, len(readers[name]))
            for name, spec in sorted(
                snapshot.topics.items(), key=lambda name_and_spec: (name_and_spec[0] not in yours, name_and_spec[0])
            )
            if snapshot.sizes[name] or not name.endswith(".dlq")
        ]
        return Page("Topics", [Table("", ("Topic", "Records, at most", "Partitions", "Cleanup", "Functions"), rows)])
    if name not in snapshot.topics:
        raise errors.unknown_name_error("topic", name[:200], snapshot.topics, "the panel Topics lists all")
    spec = snapshot.topics[name]
    partitions = records.list_partitions(view, snapshot.topics, [name])
    if search.is_topic_search(view):
        return await search.show_topic_search(view, spec)
    retention = blocks.duration(spec.retention_ms / 1000) if spec.retention_ms else "forever"
    tiles = [
        Tile("Records, at most", snapshot.sizes[name]),
        Tile("Partitions", spec.partitions),
        Tile("Cleanup", spec.cleanup.value),
    ]
    related = [
        *readers[name],
        *(entry for entry in snapshot.entries.values() if name in entry.emits and name not in entry.consumes),
    ]
    page_blocks: list[Block] = [
        Tiles([*tiles, Tile("Retention", retention)]),
        await inventory.rates.build_chart(partitions),
    ]
    page_blocks.append(search.build_topic_form(view, name))
    page_blocks.append(await records.build_events_table(view.process, partitions))
    if related:
        drawn = view.limit(related, GRAPH_FUNCTIONS_MAX, f"of its {len(related):,} functions")
        letter_counts = await count_dead_letters(view)
        page_blocks.append(_build_graph(view, "Its functions", drawn, snapshot, letter_counts))
    return Page(name, page_blocks, trail=[link("Topics", "topics")], actions=await publishing.build_actions(view, name))


async def _show_trace(view: View) -> Page:
    _, snapshot = await read_inventory(view)
    functions = [
        FunctionInfo(
            name,
            entry.consumes,
            (*entry.emits, entry.function.dead_letter_topic),
            [info.name for info in entry.tables.values() if info.kind == "windows"],
            entry.function.dead_letter_topic,
        )
        for name, entry in snapshot.entries.items()
    ]
    # A snapshot may lack a new topic. But a gateway for some functions shows only the topics in its snapshot.
    topics = snapshot.topics if view.context.monitor.is_scoped else await view.process.require_bus().topics()
    return await search.show_trace(view, topics, functions)


# Processes.


def _process_link(name: str) -> Link:
    return link(name, "processes", name=name)


async def _show_processes(view: View) -> Page:
    if name := view.query.get("name"):
        return Page(
            name[:200], [_log_table(view, await _read_log(view, [name]))], trail=[link("Processes", "processes")]
        )
    rows = [
        (
            _process_link(process.name),
            blocks.status(process.state),
            Code(str(process.pid or "")),
            Time(process.started_at_ms) if process.started_at_ms else None,
            process.restarts,
            process.reason,
        )
        for process in await view.context.attention.list_processes()
    ]
    columns = ("Process", "Status", "Pid", "Started", "Restarts", "Last end")
    return Page("Processes", [Table("", columns, rows, "This gateway runs without `sixfold up`.")])


PANELS = (
    Panel(name="functions", title="Functions", group="Events", show=_show_functions),
    workflows.PANEL,
    Panel(name="topics", title="Topics", group="Events", show=_show_topics),
    Panel(name="trace", title="Trace", group="Events", show=_show_trace),
    Panel(name="dead-letters", title="Dead letters", group="Events", show=_show_dead_letters),
    Panel(name="processes", title="Processes", group="Events", show=_show_processes),
)
