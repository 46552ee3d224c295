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
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import structlog

from sixfold import capability, errors
from sixfold.bus.base import Record, TopicSpec
from sixfold.dashboard import blocks, records
from sixfold.dashboard.blocks import Block, Cell, Code, Facts, Link, Note, Page, Status, Table, Tile, Tiles, Time, link
from sixfold.dashboard.panel import Panel, View
from sixfold.function import TIMERS_TABLE, AnyFunction
from sixfold.gateway.aws.service import AwsError
from sixfold.gateway.dashboard_routes import DashboardContext
from sixfold.gateway.function_status import FunctionStatus
from sixfold.process import Process
from sixfold.state import timers
from sixfold.supervisor import control
from sixfold.telemetry import logs
from sixfold.worker import dead_letters
from sixfold.worker.dead_letters import ListedDeadLetter
from sixfold_events.types.system import FunctionReport

FUNCTIONS_PER_S = 40
"""Limits how often the system is read, because each function's lag takes several requests: 500 in 12.5 s."""
FRESH_S = 2.0
_PATIENCE_S = 0.02
"""How long a page waits for a new reading before it shows the previous one."""
_FIRST_VIEW_S = 1.0
_READING_S_MAX = 60.0
"""Maximum age of a reading that is shown. A reading gets this old while no page is open, or the bus is down."""
_INVOKER = "lambda.invoke"
"""The framework's function that runs in the same process as a user's functions."""
YOURS = "yours"


class Entry(NamedTuple):
    """What the dashboard shows about one function: its status, topics and tables."""

    function: AnyFunction
    """The function. If it is known only from its process's report, this is a placeholder with its topics."""
    owner: str
    """Name of its capability, or `YOURS`."""
    status: FunctionStatus
    consumes: tuple[str, ...]
    emits: tuple[str, ...]
    tables: tuple[str, ...]


class Reading(NamedTuple):
    """A snapshot of the system's functions and topics."""

    entries: Mapping[str, Entry]
    topics: Mapping[str, TopicSpec]
    sizes: Mapping[str, int]


class Inventory:
    """Reads and caches the state of the system. Each gateway has one inventory."""

    def __init__(self, process: Process) -> None:
        self.dead_letters = records.DeadLetterStore(process)
        self.rates = records.RateHistory(process)
        self._process = process
        self._reading: Reading | None = None
        self._read_s = 0.0
        """Time of the last attempt to read."""
        self._succeeded_s = 0.0
        self._starting = asyncio.Lock()
        self._task: asyncio.Task[None] | None = None

    async def read(self, context: DashboardContext) -> Reading:
        """Returns a cached snapshot of the functions and topics. Starts to refresh the cache if it is too old."""
        async with self._starting:
            now_s = self._process.clock.monotonic()
            if self._reading is None or now_s - self._succeeded_s > max(_READING_S_MAX, 2 * self._age_s_max()):
                # The first view must be fast, so it shows the monitor's last result. The next update reads anew.
                self._reading = await self._read(context, context.monitor.stale() or (await context.monitor.now())[0])
                self._succeeded_s = self._process.clock.monotonic()
                self._read_s = now_s - self._age_s_max() + (_FIRST_VIEW_S if self._age_s_max() > FRESH_S else 0.0)
        if self._task is None and self._process.clock.monotonic() - self._read_s >= self._age_s_max():
            self._task = asyncio.create_task(self._renew(context), name="dashboard inventory")
            await asyncio.wait([self._task], timeout=_PATIENCE_S)
        return self._reading

    def _age_s_max(self) -> float:
        return max(FRESH_S, len(self._reading.entries) / FUNCTIONS_PER_S if self._reading else 0.0)

    async def _renew(self, context: DashboardContext) -> None:
        try:
            with contextlib.suppress(errors.SixfoldError, TimeoutError):  # pages that read the bus show the error
                self._reading = await self._read(context, (await context.monitor.now())[0])
                self._succeeded_s = self._process.clock.monotonic()
        finally:
            self._task, self._read_s = None, self._process.clock.monotonic()

    async def _read(self, context: DashboardContext, statuses: list[FunctionStatus]) -> Reading:
        topics = await self._process.require_bus().topics()
        known, processes = context.known, context.monitor.reports.newest.values()
        owners = {each.name: owner.name for owner in known.capabilities for each in capability.functions_of(owner)}
        reports = {each.function: each for report in processes for each in report.functions}
        entries = {}
        for status in statuses:
            owner = owners.get(status.name, YOURS)
            if function := known.functions.get(status.name):
                consumes = function.sources_among(topics) if function.topic_patterns else function.topics
                emits = tuple(dict.fromkeys(cls.__event__.topic for cls in function.emits))
                entries[status.name] = Entry(function, owner, status, consumes, emits, function.tables)
            elif report := reports.get(status.name):
                entries[status.name] = _reported(report, status)
        return Reading(entries, topics, await records.sizes(self._process, topics))

    async def waiting(self, reading: Reading) -> dict[str, int]:
        """Returns the number of dead letters of each function that has some."""
        found = {}
        for name, entry in reading.entries.items():
            size = reading.sizes.get(entry.function.dead_letter_topic, 0)
            if size and (count := await self.dead_letters.count(entry.function, size)):
                found[name] = count
        return found

    async def close(self) -> None:
        """Cancels the background task that reads a new snapshot, if one is running."""
        if (task := self._task) is not None:
            task.cancel()
            await asyncio.wait([task])


def _reported(report: FunctionReport, status: FunctionStatus) -> Entry:
    topics = tuple(each for each in report.topics if each != f"{report.function}.retry")
    function = dead_letters.placeholder(report.function, topics, report.dead_letter_topic or None)
    owner = "lambda" if report.function == _INVOKER else YOURS
    return Entry(function, owner, status, topics, tuple(report.emits), tuple(report.tables))


async def inventory_of(view: View) -> tuple[Inventory, Reading]:
    """Returns the gateway's `Inventory`, and a recent snapshot of the system's functions and topics."""
    inventory = await view.process.resources.get(Inventory)
    return inventory, await inventory.read(view.context)


# The panels.

OVERVIEW = "overview"
GRAPH_FUNCTIONS_MAX = 16
NOTICES_MAX = 20
"""Maximum number of notices from each panel."""
ROWS_MAX = 200
"""Maximum number of table rows or log lines that are shown."""
_LOG_LINES_READ = 2_000
_NOTICES_S = 15.0
_LOG_COLUMNS = ("timestamp", "process", "level", "event", "pid", "action")
_TABS = {"": "Events", "dead-letters": "Dead letters", "state": "Tables and timers", "logs": "Attempts and logs"}


def _function(name: str, tab: str = "", text: str = "") -> Link:
    return link(text or name, "functions", name=name, tab=tab)


def _topic(name: str) -> Link:
    return link(name, "topics", name=name)


def _count(letters: int) -> str:
    return f"{letters}+" if letters >= records.LETTERS_MAX else str(letters)


# The overview.


def overview(others: Sequence[Panel]) -> Panel:
    """Returns the panel for the dashboard's first page. It lists what needs attention in the panels `others`."""
    return Panel(name=OVERVIEW, title="Overview", group="", show=functools.partial(_overview, others))


async def _notices(view: View, panel: Panel) -> Sequence[Sequence[Cell]]:
    """Returns the rows that `panel` adds to the overview's table "Needs attention".

    An error is returned as such a row, so that it does not hide the rows of other panels.
    """
    try:
        async with asyncio.timeout(_NOTICES_S):
            return (await panel.notices(view))[:NOTICES_MAX] if panel.notices and await view.is_offered(panel) else []
    except Exception as error:
        return [(Status("unknown", "warning"), link(panel.title, panel.name), _reason(error), "")]


def _reason(error: Exception) -> str:
    """Returns why a part of the overview is missing. Logs unexpected errors."""
    if isinstance(error, AwsError | errors.SixfoldError | TimeoutError):
        return str(error) or "no answer"
    structlog.get_logger().error("a part of the overview failed", action="dashboard.failed", exc_info=error)
    return "internal error of the gateway; see its log"


async def _overview(others: Sequence[Panel], view: View) -> Page:
    """Builds the overview page. Errors are shown on the page, not raised.

    The browser gets the menu with this page. Users need the menu even if the bus is down, because some pages still
    work.
    """

    async def system() -> list[Block]:
        try:
            async with asyncio.timeout(_NOTICES_S):
                return await _system(view) if view.is_operator else []
        except Exception as error:
            return [
                Note([f"The functions cannot be read: {_reason(error)}. See", link("Processes", "processes")], "bad")
            ]

    shown, found = await asyncio.gather(system(), asyncio.gather(*(_notices(view, each) for each in others)))
    rows = [row for each in found for row in each]
    notices = Table("Needs attention", ("Status", "Subject", "Detail", "Actions"), rows, "Nothing waits for you.")
    return Page("Overview", [*shown[:1], notices, *shown[1:]])


async def _system(view: View) -> list[Block]:
    store, reading = await inventory_of(view)
    statuses, waiting = [each.status for each in reading.entries.values()], await store.waiting(reading)
    running, ill = sum(bool(each.processes) for each in statuses), sum(not each.well for each in statuses)
    tiles = [
        Tile("Functions running", link(f"{running} of {len(statuses)}", "functions"), "bad" if ill else ""),
        Tile("Events per second", round(sum(each.records_per_s for each in statuses), 1)),
        Tile("Lag", sum(each.lag or 0 for each in statuses)),
        Tile("Dead letters", link(f"{sum(waiting.values()):,}", "dead-letters"), "bad" if waiting else ""),
    ]
    return [Tiles(tiles), _system_graph(view, reading, waiting)]


def _system_graph(view: View, reading: Reading, waiting: dict[str, int]) -> blocks.Graph:
    owners = sorted({each.owner for each in reading.entries.values()}, key=lambda each: (each != YOURS, each))
    owner = view.query.get("of") or next(iter(owners), "")
    found = [each for each in reading.entries.values() if each.owner == owner]
    found.sort(key=lambda each: (each.status.well, each.status.name not in waiting, not each.status.records_per_s))
    shown = sorted(found[:GRAPH_FUNCTIONS_MAX], key=lambda each: each.status.name)
    more = f" ({len(shown)} of {len(found)} functions, those with problems first)" if len(found) > len(shown) else ""
    tabs = [link(each, OVERVIEW, of=each if each != owners[0] else "") for each in owners]
    return _graph(f"Functions and topics{more}", shown, reading, waiting, tabs)


def _graph(
    title: str, entries: Sequence[Entry], reading: Reading, waiting: dict[str, int], tabs: Sequence[Link] = ()
) -> blocks.Graph:
    topics = list(dict.fromkeys(name for each in entries for name in (*each.consumes[:8], *each.emits[:8])))
    nodes = [blocks.Node(_topic(name), f"{reading.sizes.get(name, 0):,} records", round=True) for name in topics]
    edges: list[tuple[int, int, bool]] = []
    for entry in entries:
        now, letters = entry.status, waiting.get(entry.status.name, 0)
        parts = [f"{now.records_per_s:,.1f}/s" if now.status == "ok" else now.status, f"lag {now.lag or 0:,}"]
        parts += [f"{_count(letters)} dead"] if letters else [f"{now.retrying:,} to retry"] if now.retrying else []
        tone = "bad" if letters else "warning" if now.retrying and now.well else blocks.status(now.status).tone
        edges += [(topics.index(name), len(nodes), bool(now.records_per_s)) for name in entry.consumes[:8]]
        edges += [(len(nodes), topics.index(name), bool(now.records_per_s)) for name in entry.emits[:8]]
        nodes.append(blocks.Node(_function(now.name), " · ".join(parts), tone))
    return blocks.Graph(title, nodes, edges, tabs)


# Functions.


async def _functions(view: View) -> Page:
    store, reading = await inventory_of(view)
    waiting = await store.waiting(reading)
    if name := view.query.get("name"):
        if name not in reading.entries:
            raise capability.unknown("function", name[:200], reading.entries, "the panel Functions lists all")
        return await _one_function(view, reading.entries[name], reading, waiting)
    entries = sorted(reading.entries.values(), key=lambda each: (each.status.well, each.owner != YOURS))
    rows = [
        (
            _function(now.name),
            blocks.status(now.status),
            round(now.records_per_s, 1),
            now.lag,
            blocks.duration(now.age_s),
            blocks.duration(now.p99_s),
            now.failures,
            _function(now.name, "dead-letters", _count(waiting[now.name])) if now.name in waiting else 0,
        )
        for now in (each.status for each in entries)
    ]
    columns = ("Function", "Status", "Events/s", "Lag", "Oldest waits", "p99", "Failed attempts", "Dead letters")
    return Page("Functions", [Table("", columns, rows, "No functions. Start yours with: sixfold run app.py")])


async def _one_function(view: View, entry: Entry, reading: Reading, waiting: dict[str, int]) -> Page:
    now, tab, process = entry.status, view.query.get("tab", ""), view.process
    letters = waiting.get(now.name, 0)
    tiles = [
        Tile("Events per second", round(now.records_per_s, 1)),
        Tile("Lag", now.lag),
        Tile("Duration, p99", blocks.duration(now.p99_s)),
        Tile(f"Failed of {now.attempts:,} attempts", now.failures, "warning" if now.retrying else ""),
        Tile("Dead letters", _function(now.name, "dead-letters", _count(letters)), "bad" if letters else ""),
    ]
    shown: list[Block] = [Note(now.reason, "bad")] if now.reason else []
    if now.breaker in ("open", "half-open"):
        shown.append(Note(f"Its circuit breaker is {now.breaker}.", "warning"))
    shown.append(Tiles(tiles))
    partitions = records.partitions_of(reading.topics, entry.consumes)
    if tab == "dead-letters":
        shown.append(await _letters(view, entry.function))
    elif tab == "state":
        shown += await _state(view, entry, 1 + max((each.partition for each in partitions), default=0))
    elif tab == "logs":
        lines = [each for each in await _log(view, now.processes) if (each.fields or {}).get("function") == now.name]
        shown += [_attempts(lines), _log_table(lines)]
    else:
        shown.append(_graph(entry.function.summary or "Topics", [entry], reading, waiting))
        shown.append(await (await process.resources.get(Inventory)).rates.chart(partitions))
        shown.append(await records.events_table(process, partitions))
    tabs = [_function(now.name, name, text) for name, text in _TABS.items()]
    return Page(now.name, shown, blocks.status(now.status), [link("Functions", "functions")], tabs)


async def _state(view: View, entry: Entry, partitions: int) -> list[Block]:
    async def rows(table: str) -> list[tuple[int, str, bytes]]:
        bus, share = view.process.require_bus(), max(1, ROWS_MAX // partitions)
        found = [await bus.sample_rows(entry.function.name, table, number, share) for number in range(partitions)]
        return [
            (number, key[:200].decode(errors="backslashreplace"), value)
            for number, some in enumerate(found)
            for key, value in some
        ]

    shown: list[Block] = []
    for name in entry.tables:
        cells = [(key, records.row_of(value), number) for number, key, value in await rows(name)]
        shown.append(Table(f"Table {name}", ("Key", "Value", "Partition"), cells, "No rows."))
    due = sorted(((timers.decode(value), key) for _, key, value in await rows(TIMERS_TABLE)), key=lambda x: x[0].due_ms)
    timer_rows = []
    for timer, key in due:
        record = Record(timer.topic, 0, 0, 0, timer.key, timer.value, timer.headers)
        data = records.data_of(await records.described(view.process, record))
        timer_rows.append((Time(timer.due_ms), key.removeprefix(timers.NAMED), _topic(timer.topic), data))
    shown.append(Table("Timers", ("Due", "Name", "Topic", "Data"), timer_rows, "No timer is set."))
    return [*shown, Note(f"Of each partition, at most {max(1, ROWS_MAX // partitions)} rows are shown.")]


async def _function_notices(view: View) -> list[Sequence[Cell]]:
    statuses = [each.status for each in (await inventory_of(view))[1].entries.values()]
    return [(blocks.status(each.status), _function(each.name), each.reason, "") for each in statuses if not each.well]


# Logs.


async def _log(view: View, processes: Sequence[str]) -> list[logs.Line]:
    """Returns the last log lines of `processes`, newest first. Skips processes without a log file on this machine."""

    def read() -> list[logs.Line]:
        paths = logs.paths(view.process.data_dir / logs.FOLDER)
        found = (logs.last(name, paths[name], _LOG_LINES_READ, lambda _: True) for name in processes if name in paths)
        return sorted((line for lines in found for line in lines), key=lambda line: line.at)[::-1]

    return await asyncio.to_thread(read)


def _logged_at(line: logs.Line) -> Time | None:
    with contextlib.suppress(ValueError):
        return blocks.time(datetime.datetime.fromisoformat(line.at))
    return None


def _log_table(lines: Sequence[logs.Line]) -> Table:
    rows = []
    for line in lines[:ROWS_MAX]:
        said = line.fields or {"event": line.text}
        rest = {name: value for name, value in said.items() if name not in _LOG_COLUMNS}
        message, level = str(said["event"])[: records.VALUE_CHARS_MAX], blocks.status(str(said.get("level", "output")))
        rows.append((_logged_at(line), level, message, records.code(rest) if rest else ""))
    empty = "No recent lines on this machine. A process in the foreground logs to its terminal."
    return Table("Log", ("Time", "Level", "Message", "Fields"), rows, empty)


def _attempts(lines: Sequence[logs.Line]) -> Table:
    rows = [
        (
            _logged_at(line),
            f"{said.get('topic')}:{said.get('partition')}:{said.get('offset')}",
            str(said.get("attempt", said.get("attempts", ""))),
            str(said.get("why", "")),
            Status("retried", "warning") if said["action"] == "retry" else Status("dead letter", "bad"),
        )
        for line in lines
        if (said := line.fields) and said.get("action") in ("retry", "park")
    ]
    return Table("Failed attempts", ("Time", "Event", "Attempt", "Error", "Outcome"), rows[:ROWS_MAX], "None logged.")


# Dead letters.


async def _dead_letters(view: View) -> Page:
    store, reading = await inventory_of(view)
    name, number = view.query.get("function", ""), view.query.get("number")
    if name in reading.entries and number:
        return await _one_letter(view, reading.entries[name].function, number)
    names = list(await store.waiting(reading))
    shown: list[Block] = [await _letters(view, reading.entries[name].function) for name in names[:NOTICES_MAX]]
    if more := names[NOTICES_MAX:]:
        shown.append(Note(["These have dead letters too:", *(_function(name, "dead-letters") for name in more)], "bad"))
    return Page(
        "Dead letters", shown or [Note("No dead letters. An event becomes one after its last attempt.", "good")]
    )


def _handling(view: View, function: AnyFunction, numbers: Sequence[int], suffix: str = "") -> list[blocks.Action]:
    """Returns the buttons "Redrive" and "Discard" for the dead letters of `function` that have these `numbers`."""

    async def redrive(_text: str) -> str:
        async with (await view.process.resources.get(Inventory)).dead_letters.opened(function) as letters:
            done = await letters.redrive(numbers)
        skipped = len(done.looping) + len(done.gone)
        note = f" {skipped} failed too often or have lost their data; see `sixfold dlq redrive`." if skipped else ""
        return f"Sent {len(done.sent)} back to {function.name}.{note}"

    async def discard(_text: str) -> str:
        async with (await view.process.resources.get(Inventory)).dead_letters.opened(function) as letters:
            return f"Discarded {len(await letters.drop(numbers))}."

    about = f"{function.name} {numbers}"
    what = f"{len(numbers)} dead letters" if len(numbers) > 1 else f"dead letter {numbers[0]}"
    again = f"Send {what} back to {function.name}?" if suffix else ""
    drop = f"Discard {what} of {function.name}? The function will not get them again."
    return [
        view.action(f"Redrive{suffix}", redrive, about=about, confirm=again, tone="good" if suffix else ""),
        view.action(f"Discard{suffix}", discard, about=about, confirm=drop, tone="bad"),
    ]


def _original(each: ListedDeadLetter) -> Record:
    letter = each.letter
    position = (letter.topic, letter.partition, letter.offset, max(letter.timestamp_ms, 0))
    return Record(*position, letter.key, letter.value, letter.headers)


def _error(each: ListedDeadLetter) -> str:
    return f"{each.letter.error_type.rpartition('.')[2]}: {each.letter.error_message}"


async def _letters(view: View, function: AnyFunction) -> Table:
    found = await (await view.process.resources.get(Inventory)).dead_letters.waiting(function)
    rows: list[Sequence[Cell]] = [
        (
            link(f"#{each.number}", "dead-letters", function=function.name, number=str(each.number)),
            Time(max(each.letter.timestamp_ms, 0)),
            _error(each)[:300],
            records.data_of(await records.described(view.process, _original(each))),
            each.letter.attempts,
            [*_handling(view, function, [each.number])],
        )
        for each in found
    ]
    columns = ("Number", "Published", "Error", "Data", "Attempts", "Actions")
    suffix = " all" if len(found) < records.LETTERS_MAX else f" the oldest {len(found)}"
    actions = _handling(view, function, [each.number for each in found], suffix) if found else []
    return Table(f"Dead letters of {function.name}", columns, rows, "No dead letters.", actions)


async def _one_letter(view: View, function: AnyFunction, number: str) -> Page:
    found = await (await view.process.resources.get(Inventory)).dead_letters.waiting(function)
    each = next((each for each in found if str(each.number) == number), None)
    title, trail = f"Dead letter {number[:20]}", [link("Dead letters", "dead-letters"), _function(function.name)]
    if each is None:
        return Page(title, [Note("This dead letter was redriven or discarded.", "good")], trail=trail)
    letter, event = each.letter, await records.described(view.process, _original(each))
    facts: dict[str, Cell] = {
        "Source": [_topic(letter.topic), f"partition {letter.partition}, offset {letter.offset}"],
        "Published": Time(max(letter.timestamp_ms, 0)),
        "Type": event["type"],
        "Key": event.get("partitionkey", "")[:200],
        "Attempts": letter.attempts,
        "Redrives": letter.redrives,
        "Data": f"only in its topic, because it {letter.missing}" if letter.missing else records.data_of(event),
    }
    shown: list[Block] = [Note(_error(each), "bad"), Facts("Event", facts)]
    shown.append(blocks.text("Stack trace", letter.error_stack, "log"))
    return Page(title, shown, trail=trail, actions=_handling(view, function, [each.number]))


async def _letter_notices(view: View) -> list[Sequence[Cell]]:
    store, reading = await inventory_of(view)
    return [
        (Status("dead letters", "bad"), _function(name, "dead-letters"), f"{_count(count)} could not be handled", "")
        for name, count in (await store.waiting(reading)).items()
    ]


# Topics.


async def _topics(view: View) -> Page:
    store, reading = await inventory_of(view)
    readers: dict[str, list[Entry]] = collections.defaultdict(list)
    for entry in reading.entries.values():
        for topic in entry.consumes:
            readers[topic].append(entry)
    if not (name := view.query.get("name")):
        yours = {name for each in reading.entries.values() if each.owner == YOURS for name in each.emits}
        yours |= {name for name, found in readers.items() if any(each.owner == YOURS for each in found)}
        rows: list[Sequence[Cell]] = [
            (_topic(name), reading.sizes[name], spec.partitions, spec.cleanup.value, len(readers[name]))
            for name, spec in sorted(reading.topics.items(), key=lambda each: (each[0] not in yours, each[0]))
            if reading.sizes[name] or not name.endswith(".dlq")
        ]
        return Page("Topics", [Table("", ("Topic", "Records", "Partitions", "Cleanup", "Functions"), rows)])
    if name not in reading.topics:
        raise capability.unknown("topic", name[:200], reading.topics, "the panel Topics lists all")
    spec, partitions = reading.topics[name], records.partitions_of(reading.topics, [name])
    kept = blocks.duration(spec.retention_ms / 1000) if spec.retention_ms else "forever"
    tiles = [
        Tile("Records", reading.sizes[name]),
        Tile("Partitions", spec.partitions),
        Tile("Cleanup", spec.cleanup.value),
    ]
    near = [
        *readers[name],
        *(each for each in reading.entries.values() if name in each.emits and name not in each.consumes),
    ]
    shown: list[Block] = [Tiles([*tiles, Tile("Retention", kept)]), await store.rates.chart(partitions)]
    shown.append(await records.events_table(view.process, partitions))
    if near:
        shown.append(_graph("Its functions", near[:GRAPH_FUNCTIONS_MAX], reading, await store.waiting(reading)))
    return Page(name, shown, trail=[link("Topics", "topics")])


# Processes.


async def _running(view: View) -> Sequence[control.ProcessStatus]:
    try:
        return (await control.ask(view.process.data_dir, "status", timeout_s=_NOTICES_S)).processes
    except control.NoSystemError:
        return ()


def _process(name: str) -> Link:
    return link(name, "processes", name=name)


async def _processes(view: View) -> Page:
    if name := view.query.get("name"):
        return Page(name[:200], [_log_table(await _log(view, [name]))], trail=[link("Processes", "processes")])
    rows = [
        (
            _process(each.name),
            blocks.status(each.state),
            Code(str(each.pid or "")),
            Time(each.started_at_ms) if each.started_at_ms else None,
            each.restarts,
            each.reason,
        )
        for each in await _running(view)
    ]
    columns = ("Process", "Status", "Pid", "Started", "Restarts", "Last end")
    return Page("Processes", [Table("", columns, rows, "This gateway runs without `sixfold up`.")])


async def _process_notices(view: View) -> list[Sequence[Cell]]:
    ill = (each for each in await _running(view) if each.state != "running")
    return [(blocks.status(each.state), _process(each.name), each.reason or "does not run", "") for each in ill]


PANELS = (
    Panel(name="functions", title="Functions", group="Events", show=_functions, notices=_function_notices),
    Panel(name="topics", title="Topics", group="Events", show=_topics),
    Panel(name="dead-letters", title="Dead letters", group="Events", show=_dead_letters, notices=_letter_notices),
    Panel(name="processes", title="Processes", group="Events", show=_processes, notices=_process_notices),
)
