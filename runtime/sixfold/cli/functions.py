"""`sixfold functions list` lists functions, `sixfold top` monitors the running ones."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import itertools
import os
import signal
import sys
import termios
import tty
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import msgspec
import typer
from rich.console import Group
from rich.markup import escape
from rich.table import Table
from rich.text import Text

from sixfold import errors
from sixfold.bus import TopicPartition, open_bus, reader
from sixfold.bus.base import Bus, BusRejectedError
from sixfold.cli import base, output
from sixfold.cli import problems as problem_commands
from sixfold.cli.command import Result, View, command, table
from sixfold.concurrency.waits import Wait
from sixfold.declaration import key_by
from sixfold.declaration.functions import PAUSE_SUFFIX
from sixfold.files import system_file
from sixfold.files.system_file import DeclaredFunction
from sixfold.machine import clock as clocks
from sixfold.machine import platform, times
from sixfold.process import Process
from sixfold.telemetry import failing_records
from sixfold.telemetry.outcome_counts import count_outcomes
from sixfold.worker.control.pause import PauseReader
from sixfold_events import Event
from sixfold_events.records.type_registry import TypeRegistry
from sixfold_events.types.system import Blocker, FailingRecord, FunctionReport, ProcessMetricsReported

if TYPE_CHECKING:
    import httpx

    from sixfold.gateway.function_status import FunctionsResponse, FunctionStatus

_COLOURS = {
    "ok": "green",
    **dict.fromkeys(("skipping", "waiting", "paused", "stopped"), "yellow"),
    **dict.fromkeys(("failing", "blocked", "stalled", "halted", "gone"), "red"),
}
_FAILING_MAX = 3
"""Failing records of each function in a list of functions."""
_BREAKERS = {"open": "red", "half-open": "yellow"}


async def fetch_status(client: httpx.AsyncClient) -> FunctionsResponse:
    """Reads the status of all functions from the gateway.

    Raises SixfoldError, and errors of httpx if it does not respond.
    """
    from sixfold.gateway.function_status import FunctionsResponse

    response = await client.get("/functions")
    if response.status_code != 200:
        raise errors.SixfoldError(
            f"the gateway responded to /functions with {response.status_code}, expected 200: {response.text[:300]}"
        )
    snapshot = msgspec.json.decode(response.content, type=FunctionsResponse)
    return msgspec.structs.replace(snapshot, functions=sort_by_lag(snapshot.functions))


def sort_by_lag(functions: Iterable[FunctionStatus]) -> list[FunctionStatus]:
    """Sorts functions that need attention first, then by lag, then by name."""
    return sorted(functions, key=lambda function: (not function.needs_attention, -(function.lag or 0), function.name))


def render_table(functions: Iterable[FunctionStatus]) -> Table:
    """A table with one row per function. Narrow terminals get fewer columns."""
    table = Table()
    table.add_column("Function", no_wrap=True)
    table.add_column("Status")
    for name in ("Rate/s", "Lag", "Age", "p50", "p99", "Attempts", "Dead", "Restarts"):
        table.add_column(name, justify="right", no_wrap=True)
    table.add_column("Breaker")
    table.add_column("Process")
    for function in functions:
        table.add_row(
            escape(function.name),
            _format_status(function),
            f"{function.records_per_s:,.1f}" if function.records_per_s else "",
            "?" if function.lag is None else f"{function.lag:,}",
            "?" if function.age_s is None else times.format_duration(function.age_s or None),
            times.format_duration(function.p50_s),
            times.format_duration(function.p99_s),
            _format_count(function.attempts),
            _format_count(function.dead_letters),
            _format_count(function.restarts),
            output.colorize(function.breaker, _BREAKERS),
            escape(", ".join(function.processes)),
        )
    return output.fit(table, "Process", "Attempts", "p50", "p99", "Rate/s")


def _format_status(function: FunctionStatus | RunningFunction, failing_max: int = _FAILING_MAX) -> str:
    text = output.colorize(function.status, _COLOURS)
    if function.reason:
        text += f" {escape(function.reason)}"
    if function.retrying:
        text += f", [yellow]{function.retrying:,} to retry[/yellow]"
    if function.rate_limited:
        text += ", at its rate limit"
    if function.stragglers:
        text += f", [yellow]stragglers: {function.stragglers:,}[/yellow]"
    if function.parked_keys:
        text += f", [yellow]parked keys: {function.parked_keys:,}[/yellow]"
    for blocker in function.blockers:
        text += f"\n[yellow]{escape(blocker.description)}[/yellow]"
    now_ms = clocks.now_ms(clocks.SystemClock())
    shown = function.failing[:failing_max]
    for record in shown:
        text += f"\n[yellow]{escape(failing_records.describe(record, now_ms))}[/yellow]"
    if more_count := function.failing_count - len(shown):
        advice = f"; see `sixfold status {escape(function.name)}`" if len(shown) < len(function.failing) else ""
        text += f"\n[yellow]further failing records: {more_count:,}{advice}[/yellow]"
    return text


def _format_count(value: int) -> str:
    return f"{value:,}" if value else ""


class RunningFunction(msgspec.Struct, frozen=True):
    """The status of a running function, with only the fields that `sixfold functions list` shows.

    It is used instead of the complete `FunctionStatus`, which takes longer to import.
    """

    name: str
    status: str
    lag: int | None = None
    records_per_s: float | None = None
    """None if only its process reported it, not the gateway."""
    reason: str = ""
    retrying: int = 0
    rate_limited: int = 0
    stragglers: int = 0
    blockers: tuple[Blocker, ...] = ()
    parked_keys: int = 0
    failing: tuple[FailingRecord, ...] = ()
    failing_count: int = 0


class _FunctionsResponse(msgspec.Struct):
    functions: list[RunningFunction]


app = typer.Typer()


@app.callback(invoke_without_command=True)
def group(ctx: typer.Context) -> None:
    """List functions. See also `sixfold top`, `pause`, `resume`, `rewind` and `invoke`."""
    if ctx.invoked_subcommand is None:
        list_functions(ctx=ctx, include_all=False, as_json=False)


@command(app, "list")
def list_functions(
    ctx: typer.Context,
    include_all: Annotated[bool, typer.Option("--all", help="Include the functions of Sixfold's services.")] = False,
) -> Result:
    """List your functions with the events that they consume and emit. If you have none, list those of Sixfold.

    Yours are those of --app or of the running system. Each function that runs on the bus has its status and its lag.
    Without --app, those of `sixfold run` have only their name.

    Example:  sixfold functions list --json
    """
    rows = sorted(base.functions(ctx), key=lambda function: not function.is_user_function)
    system = base.find_running_system(ctx)
    running = (
        base.run(read_status_from_bus(ctx))
        if system is None
        else _fetch_status_from_gateway(system, base.get_settings(ctx).data_dir)
    )
    names = {row.name for row in rows}
    others = [
        function
        for name, function in sorted(running.items())
        if name not in names and function.status not in ("idle", "stopped")
    ]
    own_rows = [row for row in rows if row.is_user_function]
    if not include_all and (own_rows or others):
        rows = own_rows
    entries: list[dict[str, Any]] = [{"name": function.name, "own": True, "running": function} for function in others]
    entries += [{**msgspec.to_builtins(row), "running": running.get(row.name)} for row in rows]
    no_functions = "no function is running; to list those in your code, add --app FILE or set SIXFOLD_APP"
    views: list[View] = [_render_declarations(others, rows, running) if entries else no_functions]
    if len(rows) < len(names):
        views.append(f"--all also lists the {len(names) - len(rows)} functions of Sixfold's services")
    return Result(entries, views)


async def read_process_reports(bus: Bus) -> list[ProcessMetricsReported]:
    """Returns the latest metrics report of each process, oldest first. Raises BusError."""
    newest: dict[str, ProcessMetricsReported] = {}

    def add(event: Event) -> None:
        assert isinstance(event, ProcessMetricsReported)
        newest[event.process] = event

    registry = TypeRegistry([ProcessMetricsReported])  # takes long to import what it needs
    await reader.read_once(bus, registry, ProcessMetricsReported.__event__.topic, add)
    return sorted(newest.values(), key=lambda report: report.reported_at_ms)


async def read_latest_reports(process: Process, *, include_ended: bool = False) -> dict[str, list[FunctionReport]]:
    """Returns, by function name, the latest metrics report from each process that runs the function, oldest first.

    With `include_ended`, also returns the last reports of processes that have ended. Otherwise it has such a report only
    for a function that has halted within a day, and that no process runs.
    """
    bus = process.require_bus()
    topic = ProcessMetricsReported.__event__.topic
    if topic not in await bus.topics([topic]) or not (await bus.offsets(TopicPartition(topic, 0))).end:
        return {}
    from sixfold.gateway.function_status import FORGOTTEN_S, find_halted

    newest = await read_process_reports(bus)
    by_name: dict[str, list[FunctionReport]] = {}
    for report in newest:
        if _has_ended(report, process) and not include_ended:
            continue
        for function in report.functions:
            reports = by_name.setdefault(function.function, [])
            # Callers take the declaration from the last report. The host lacks it for a function that cannot start.
            reports.insert(len(reports) if function.timeout_s else 0, function)
    for name, (report, function) in find_halted(newest).items():
        if clocks.now_ms(process.clock) - report.reported_at_ms <= FORGOTTEN_S * 1000:
            by_name.setdefault(name, [function])
    return by_name


def _has_ended(report: ProcessMetricsReported, process: Process) -> bool:
    from sixfold.gateway.function_status import LOST_AFTER_S

    is_silent = report.reported_at_ms < clocks.now_ms(process.clock) - LOST_AFTER_S * 1000
    return report.stopped or is_silent or platform.has_process_ended(report.pid, report.pid_namespace)


async def show_outcomes(ctx: typer.Context, name: str, *, has_gateway: bool) -> Result:
    """Implements `sixfold status NAME`. If no process runs the function, it shows the counts of the last ones."""
    advice = "a function is known once it has run on this bus"
    if not problem_commands.may_have_work(base.get_settings(ctx)):
        raise errors.unknown_name_error("function", name, (), advice)
    async with base.process(ctx, [ProcessMetricsReported]) as process:
        bus = process.require_bus()
        topic = ProcessMetricsReported.__event__.topic
        reports = await read_process_reports(bus) if topic in await bus.topics([topic]) else []
        names = {function.function for report in reports for function in report.functions}
        if name not in names:
            raise errors.unknown_name_error("function", name, names, advice)
        running = await read_latest_reports(process)
        paused = await list_paused(process, [name + PAUSE_SUFFIX] if await bus.topics([name + PAUSE_SUFFIX]) else [])
        entries = []
        views: list[View] = []
        for part in [name, *names & {name + key_by.SUFFIX}]:
            own_reports = [report for report in reports if any(entry.function == part for entry in report.functions)]
            last_reports = [entry for entry in own_reports[-1].functions if entry.function == part]
            status = await _summarize(process, part, running.get(part, last_reports))
            if part not in running:
                status = RunningFunction(part, "stopped", status.lag)
            if part in paused:
                status = await _summarize_pause(process, part, status)
            live_reports = [report for report in own_reports if not _has_ended(report, process)]
            counts = count_outcomes(part, live_reports or own_reports)
            entries.append({**msgspec.structs.asdict(status), "outcomes": counts})
            rows = table(counts.list_rows(), {"Outcome": "outcome", "Records": lambda row: f"{row.records:,}"})
            views += [render_running([status], failing_records.RECORDS_MAX), rows]
        problems = await problem_commands.read(ctx, has_gateway=has_gateway)
    problems = problems and [problem for problem in problems if problem.subject in (name, name + key_by.SUFFIX)]
    main, *companion = entries
    views.append("counted by its running processes" if name in running else "counted by its ended processes")
    if problems:
        views.append(problem_commands.render(problems))
    return Result({**main, "key_by": next(iter(companion), None), "problems": problems}, views)


async def read_status_from_bus(ctx: typer.Context) -> dict[str, RunningFunction]:
    """Returns the status of each running or paused function by name. Prints a warning if the bus fails."""
    settings = base.get_settings(ctx)
    if settings.bus_url == base.BUS_URL and not (settings.data_dir / "bus").exists():
        return {}
    statuses = {}
    try:
        # `base.process` would create the data directory.
        async with open_bus(settings.bus_url, data_dir=settings.data_dir) as bus:
            process = Process(name="cli", data_dir=settings.data_dir, registry=TypeRegistry(()), bus=bus)
            for name, reports in (await read_latest_reports(process)).items():
                statuses[name] = await _summarize(process, name, reports)
            for name in await list_paused(process, await bus.count_partitions()):
                statuses[name] = await _summarize_pause(process, name, statuses.get(name))
    except errors.SixfoldError as error:
        output.errors.print(f"running functions are not shown: {error}", markup=False, soft_wrap=True)
    return statuses


async def list_paused(process: Process, topics: Iterable[str]) -> list[str]:
    """Returns the names of the paused functions whose pause topic is among `topics`, and can be read by this user."""
    pauses = await process.resources.get(PauseReader)
    names = sorted(topic.removesuffix(PAUSE_SUFFIX) for topic in topics if topic.endswith(PAUSE_SUFFIX))

    async def is_paused(name: str) -> bool:
        with contextlib.suppress(BusRejectedError):
            return await pauses.is_paused(name)
        return False

    return list(itertools.compress(names, await asyncio.gather(*map(is_paused, names))))


async def _summarize_pause(process: Process, name: str, running: RunningFunction | None) -> RunningFunction:
    from sixfold.gateway.function_status import describe_pause

    if running is not None and running.status == "halted":
        return running
    bus = process.require_bus()
    lag = None if running is None else running.lag
    if running is None:
        with contextlib.suppress(errors.SixfoldError):
            topics = sorted({partition.topic for partition in await bus.committed(name)})
            lag = sum((await bus.lag(name, topics)).values()) if topics else None
    return RunningFunction(name, "paused", lag, reason=describe_pause(name))


async def _summarize(process: Process, name: str, reports: Sequence[FunctionReport]) -> RunningFunction:
    from sixfold.gateway.function_status import select_blockers, summarize_reports

    lag = None
    with contextlib.suppress(errors.SixfoldError):
        lag = sum((await process.require_bus().lag(name, reports[-1].topics)).values())
    status, reason = summarize_reports(reports)
    return RunningFunction(
        name,
        status,
        lag,
        reason=reason,
        retrying=sum(report.retrying for report in reports),
        rate_limited=sum(report.rate_limited for report in reports),
        stragglers=sum(report.stragglers for report in reports),
        blockers=select_blockers(reports),
        failing=failing_records.merge(reports),
        failing_count=sum(report.failing_count for report in reports),
        parked_keys=sum(report.parked_keys for report in reports),
    )


def render_running(functions: Iterable[RunningFunction], failing_max: int = _FAILING_MAX) -> Table:
    """A table with the status and the lag of each function."""
    table = Table("Function", "Status")
    table.add_column("Lag", justify="right")
    for function in functions:
        *_, lag = _format_cells(function)
        table.add_row(escape(function.name), _format_status(function, failing_max), lag)
    return table


def _fetch_status_from_gateway(system: system_file.System, data_dir: Path) -> dict[str, RunningFunction]:
    """Asks the gateway for the status of each function, by name. Returns an empty dict if no gateway responds."""
    if not system.gateway_url:
        return {}
    import httpx  # slow, and `--help` does not need it

    from sixfold.network.gateway_client import OperatorSignature
    from sixfold.network.tls import trust

    signature = OperatorSignature(data_dir)
    context = trust.create_context(system.gateway_url, data_dir)
    try:
        reply = httpx.get(f"{system.gateway_url}/functions", auth=signature, verify=context, trust_env=False)
        response = msgspec.json.decode(reply.content, type=_FunctionsResponse)
    except httpx.HTTPError, msgspec.DecodeError:
        return {}
    return {function.name: function for function in response.functions}


def _render_declarations(
    others: Iterable[RunningFunction], rows: Iterable[DeclaredFunction], running: Mapping[str, RunningFunction]
) -> Table:
    """Builds the table that the command `sixfold functions list` prints.

    It first lists `others`, the running functions whose declaration is unknown, and then `rows`, the declared
    functions. `running` maps a function's name to its status.
    """
    table = Table("Function", "Summary, consumes (←) and emits (→)", show_lines=True)
    table.columns[0].no_wrap = True
    if running:
        table.add_column("Status")
        table.add_column("Rate/s", justify="right")
        table.add_column("Lag", justify="right")
    for function in others:
        table.add_row(escape(function.name), "runs on this bus; --app shows its events", *_format_cells(function))
    for row in rows:
        status = running.get(row.name)
        lines = [escape(row.summary)] if row.summary else []
        lines.append(f"[cyan]← {escape(', '.join(row.on))}[/cyan]")
        if row.emits:
            lines.append(f"[green]→ {escape(', '.join(row.emits))}[/green]")
        table.add_row(escape(row.name), "\n".join(lines), *(() if status is None else _format_cells(status)))
    return table


def _format_cells(status: RunningFunction) -> tuple[str, str, str]:
    rate = f"{status.records_per_s:,.1f}" if status.records_per_s else ""
    return _format_status(status), rate, "?" if status.lag is None else f"{status.lag:,}"


# `sixfold top`: live status of the running functions, the busiest first.

DISCOVERY_TIMEOUT_S = 3.0
"""How long `top` waits for the report of a process if there is no gateway."""
_HEAD_LINES = 6
"""Lines of the screen that are not rows of functions."""


def top(
    ctx: typer.Context,
    once: Annotated[bool, typer.Option("--once", help="Print the current status and exit.")] = False,
    interval: Annotated[float, typer.Option("--interval", min=0.1, help="Seconds between updates.")] = 2.0,
    as_json: output.JsonOption = False,
) -> None:
    """Monitor the running functions: rate, lag, age, durations, failures. Quit with q or Ctrl-C.

    Without a terminal, prints a table at each update; with --json, one line of JSON.

    Example:  sixfold top      sixfold top --once --json
    """
    with Wait(
        "measuring the functions" if once else f"updating every {interval:g} s; stop with Ctrl-C", is_endless=not once
    ):
        base.run(_run_top(ctx, once=once, interval_s=interval, as_json=as_json))


@contextlib.asynccontextmanager
async def _source(ctx: typer.Context) -> AsyncIterator[Callable[[], Awaitable[FunctionsResponse]]]:
    """Yields a callable that fetches the status of all functions: from the gateway if one runs, else from the bus."""
    system = system_file.read(base.get_settings(ctx).data_dir)
    if system is not None and system.bus_url == base.get_settings(ctx).bus_url:
        async with await base.open_gateway_client(ctx) as client:
            yield functools.partial(fetch_status, client)
        return
    from sixfold.gateway.function_monitor import FunctionMonitor
    from sixfold.gateway.function_status import FunctionsResponse

    async with base.process(ctx, [ProcessMetricsReported]) as process:
        monitor = FunctionMonitor(process, base.get_catalog(ctx), cache_ttl_s=0.0)
        await monitor.start()

        async def poll() -> FunctionsResponse:
            statuses = [
                function
                for function in (await monitor.get_statuses())[0]
                if function.processes or function.status not in ("idle", "stopped")
            ]
            return FunctionsResponse(at_ms=clocks.now_ms(process.clock), functions=sort_by_lag(statuses))

        try:
            deadline = process.clock.monotonic() + DISCOVERY_TIMEOUT_S
            while not (statuses := (await poll()).functions) or any(function.lag is None for function in statuses):
                if process.clock.monotonic() >= deadline:
                    break
                await process.clock.sleep(0.1)
            if not statuses:
                raise errors.UsageError(
                    f"no function runs on {process.bus_url} with data directory {process.data_dir}; start one with "
                    "`sixfold run` or `sixfold up`, or check --data-dir and --bus"
                )
            yield poll
        finally:
            await monitor.stop()


async def _run_top(ctx: typer.Context, *, once: bool, interval_s: float, as_json: bool) -> None:
    async with _source(ctx) as fetch:
        snapshot = await fetch()
        if once or as_json or not (output.console.is_terminal and sys.stdin.isatty()):
            while True:
                if as_json:
                    output.print_json(snapshot)
                else:
                    output.print_view(render_table(snapshot.functions))
                if once:
                    return
                await clocks.SystemClock().sleep(interval_s)
                snapshot = await fetch()
        await _show_live(fetch, snapshot, interval_s)


async def _show_live(
    fetch: Callable[[], Awaitable[FunctionsResponse]], snapshot: FunctionsResponse, interval_s: float
) -> None:
    import httpx
    from rich.live import Live

    stop_event = asyncio.Event()
    with Wait(""), _watch_keys(stop_event), Live(console=output.console, screen=True, auto_refresh=False) as live:
        note = ""
        while True:
            live.update(_render_screen(snapshot.functions, note), refresh=True)
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(stop_event.wait(), interval_s)
            if stop_event.is_set():
                return
            try:
                snapshot = await fetch()
                note = ""
            except (httpx.TransportError, errors.SixfoldError) as error:
                note = f"no response: {str(error) or type(error).__name__}"  # the last status stays


def _render_screen(functions: list[FunctionStatus], note: str) -> Group:
    rows = max(1, output.console.size.height - _HEAD_LINES)
    unhealthy_count = sum(not function.is_healthy for function in functions)
    head = f"{len(functions)} functions, {unhealthy_count} unhealthy, {sum(function.lag or 0 for function in functions):,} unhandled records"
    suffix = f"; {len(functions) - rows} more below" if len(functions) > rows else ""
    foot = note or f"q ends{suffix}"
    return Group(Text(head), render_table(functions[:rows]), Text(foot, style="red" if note else "dim"))


@contextlib.contextmanager
def _watch_keys(stop_event: asyncio.Event) -> Iterator[None]:
    """Watches the keyboard, and sets `stop_event` at `q`, Ctrl-C or the end of the input. Restores the terminal on exit."""
    loop = asyncio.get_running_loop()
    descriptor = sys.stdin.fileno()
    saved_attributes = termios.tcgetattr(descriptor)

    def on_key_press() -> None:
        keys = os.read(descriptor, 64)
        if not keys or b"q" in keys.lower():
            stop_event.set()

    tty.setcbreak(descriptor)
    loop.add_reader(descriptor, on_key_press)
    loop.add_signal_handler(signal.SIGINT, stop_event.set)
    try:
        yield
    finally:
        loop.remove_signal_handler(signal.SIGINT)
        loop.remove_reader(descriptor)
        termios.tcsetattr(descriptor, termios.TCSADRAIN, saved_attributes)
