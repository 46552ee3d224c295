"""`sixfold functions` lists functions, `sixfold top` monitors the running ones."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import os
import signal
import sys
import termios
import tty
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import msgspec
import typer
from rich.console import Group
from rich.markup import escape
from rich.table import Table
from rich.text import Text

from sixfold import clock as clocks
from sixfold import errors
from sixfold.bus import TopicPartition, reader
from sixfold.cli import base, output
from sixfold.files import system_file
from sixfold.files.system_file import DeclaredFunction
from sixfold.process import Process
from sixfold.waits import Wait
from sixfold_events import Event
from sixfold_events.type_registry import TypeRegistry
from sixfold_events.types.system import FunctionReport, ProcessMetricsReported

if TYPE_CHECKING:
    import httpx

    from sixfold.gateway.function_status import Functions, FunctionStatus

_COLOURS = {"ok": "green", "stalled": "red", "halted": "red", "gone": "red"}
_BREAKERS = {"open": "red", "half-open": "yellow"}


async def ask_gateway(client: httpx.AsyncClient) -> Functions:
    """Reads the status of all functions from the gateway.

    Raises SixfoldError, and errors of httpx if it does not respond.
    """
    from sixfold.gateway.function_status import Functions

    answer = await client.get("/functions")
    if answer.status_code != 200:
        raise errors.SixfoldError(
            f"the gateway answered /functions with {answer.status_code}, expected 200: {answer.text[:300]}"
        )
    found = msgspec.json.decode(answer.content, type=Functions)
    return msgspec.structs.replace(found, functions=by_lag(found.functions))


def by_lag(functions: Iterable[FunctionStatus]) -> list[FunctionStatus]:
    """Sorts unhealthy functions first, then by lag, then by name."""
    return sorted(functions, key=lambda each: (each.well, -(each.lag or 0), each.name))


def table_of(functions: Iterable[FunctionStatus]) -> Table:
    """A table with one row per function. Narrow terminals get fewer columns."""
    table = Table()
    table.add_column("Function", no_wrap=True)
    table.add_column("Status")
    for name in ("Rate/s", "Lag", "Age", "p50", "p99", "Attempts", "Dead", "Restarts"):
        table.add_column(name, justify="right", no_wrap=True)
    table.add_column("Breaker")
    table.add_column("Process")
    for each in functions:
        table.add_row(
            escape(each.name),
            _coloured(each.status, _COLOURS)
            + (f" {escape(each.reason)}" if each.reason else "")
            + (f", [yellow]{each.retrying:,} to retry[/yellow]" if each.retrying else ""),
            f"{each.records_per_s:,.1f}" if each.records_per_s else "",
            "?" if each.lag is None else f"{each.lag:,}",
            "?" if each.age_s is None else seconds(each.age_s) if each.age_s else "",
            seconds(each.p50_s),
            seconds(each.p99_s),
            _count(each.attempts),
            _count(each.dead_letters),
            _count(each.restarts),
            _coloured(each.breaker, _BREAKERS),
            escape(", ".join(each.processes)),
        )
    return output.fit(table, "Process", "Attempts", "p50", "p99", "Rate/s")


def seconds(value: float | None) -> str:
    """A duration with a suitable unit: `1.2 ms`, `3.4 s`, `5 min`, `2 h`, `3 d`."""
    if value is None:
        return ""
    if value < 1:
        return f"{value * 1000:.1f} ms"
    for unit, size in (("d", 86400.0), ("h", 3600.0), ("min", 60.0)):
        if value >= 2 * size:
            return f"{value / size:.0f} {unit}"
    return f"{value:.1f} s"


def _count(value: int) -> str:
    return f"{value:,}" if value else ""


def _coloured(text: str, colours: dict[str, str]) -> str:
    colour = colours.get(text)
    return f"[{colour}]{text}[/{colour}]" if colour else text


class Running(msgspec.Struct, frozen=True):
    """The status of a running function, with only the fields that `sixfold functions` shows.

    It is used instead of the complete `FunctionStatus`, which takes longer to import.
    """

    name: str
    status: str
    lag: int | None = None
    records_per_s: float | None = None
    """None if only its process reported it, not the gateway."""


class _Answer(msgspec.Struct):
    functions: list[Running]


def functions(
    ctx: typer.Context,
    everything: Annotated[bool, typer.Option("--all", help="Include the functions of Sixfold's services.")] = False,
    as_json: output.JsonOption = False,
) -> None:
    """List your functions with the events that they consume and emit. If you have none, list those of Sixfold.

    Yours are those of --app or of the running system. Each function that runs on the bus has its status and its lag.
    Without --app, those of `sixfold run` have only their name.

    Example:  sixfold functions --json
    """
    rows = sorted(base.functions(ctx), key=lambda each: not each.own)
    system = base.running_system(ctx)
    running = base.run(_on_bus(ctx)) if system is None else _running(system, base.settings(ctx).data_dir)
    names = {row.name for row in rows}
    others = [each for name, each in sorted(running.items()) if name not in names and each.status != "idle"]
    own_rows = [row for row in rows if row.own]
    if not everything and (own_rows or others):
        rows = own_rows
    told: list[dict[str, Any]] = [{"name": each.name, "own": True, "running": each} for each in others]
    told += [{**msgspec.to_builtins(row), "running": running.get(row.name)} for row in rows]
    no_functions = "no function is running; to list those in your code, add --app FILE or set SIXFOLD_APP"
    output.show(told, as_json=as_json, render=lambda: _declared(others, rows, running) if told else no_functions)
    if not as_json and len(rows) < len(names):
        output.draw(f"--all also lists the {len(names) - len(rows)} functions of Sixfold's services")


async def reported(process: Process) -> dict[str, FunctionReport]:
    """Returns the latest metrics report of each running function, by function name."""
    opened, topic = process.require_bus(), ProcessMetricsReported.__event__.topic
    if topic not in await opened.topics() or not (await opened.offsets(TopicPartition(topic, 0))).end:
        return {}
    from sixfold.gateway.function_status import GONE_S

    newest: dict[str, ProcessMetricsReported] = {}

    def add(event: Event) -> None:
        assert isinstance(event, ProcessMetricsReported)
        newest[event.process] = event

    registry = TypeRegistry([ProcessMetricsReported])  # takes long to import what it needs
    view = reader.TopicView(opened, registry, process.clock, topic, add)
    try:
        await view.catch_up()
    finally:
        await view.close()
    since_ms = clocks.now_ms(process.clock) - GONE_S * 1000
    living = [each for each in newest.values() if not each.stopped and each.reported_at_ms >= since_ms]
    return {each.function: each for report in living for each in report.functions}


async def _on_bus(ctx: typer.Context) -> dict[str, Running]:
    """Returns each running function's status by name, as reported on the bus. Prints a warning if the bus fails."""
    chosen = base.settings(ctx)
    if chosen.bus_url == base.BUS_URL and not (chosen.data_dir / "bus").exists():
        return {}
    found = {}
    try:
        async with base.process(ctx, events=()) as process:
            for name, each in (await reported(process)).items():
                lag = None
                with contextlib.suppress(errors.SixfoldError):
                    lag = sum((await process.require_bus().lag(name, each.topics)).values())
                found[name] = Running(name, "halted" if each.halted else "ok", lag)
    except errors.SixfoldError as error:
        output.errors.print(f"running functions are not shown: {error}", markup=False, soft_wrap=True)
    return found


def _running(system: system_file.System, data_dir: Path) -> dict[str, Running]:
    """Asks the gateway for the status of each function, by name. Returns an empty dict if no gateway responds."""
    if not system.gateway_url:
        return {}
    import http.client

    from sixfold import sigv4
    from sixfold.files import credentials

    host = system.gateway_url.removeprefix("http://")
    secret = credentials.token(data_dir / credentials.FOLDER / credentials.BOOTSTRAP)
    headers = sigv4.signed_headers(
        credentials.BOOTSTRAP.removesuffix(".token"),
        secret,
        sigv4.Request("GET", "/functions", "", [("host", host)]),
        b"",
        "sixfold",
        "local",
        clocks.SystemClock().now(),
    )
    connection = http.client.HTTPConnection(host, timeout=5)
    try:
        connection.request("GET", "/functions", headers=headers)
        answer = msgspec.json.decode(connection.getresponse().read(), type=_Answer)
    except (OSError, http.client.HTTPException, msgspec.DecodeError):
        return {}
    finally:
        connection.close()
    return {each.name: each for each in answer.functions}


def _declared(others: Iterable[Running], rows: Iterable[DeclaredFunction], running: Mapping[str, Running]) -> Table:
    """Builds the table that the command `sixfold functions` prints.

    It first lists `others`, the running functions whose declaration is unknown, and then `rows`, the declared
    functions. `running` maps a function's name to its status.
    """
    table = Table("Function", "Summary, consumes (←) and emits (→)", show_lines=True)
    table.columns[0].no_wrap = True
    if running:
        table.add_column("Status")
        table.add_column("Rate/s", justify="right")
        table.add_column("Lag", justify="right")
    for each in others:
        table.add_row(escape(each.name), "runs on this bus; --app shows its events", *_cells(each))
    for row in rows:
        now = running.get(row.name)
        lines = [escape(row.summary)] if row.summary else []
        lines.append(f"[cyan]← {escape(', '.join(row.on))}[/cyan]")
        if row.emits:
            lines.append(f"[green]→ {escape(', '.join(row.emits))}[/green]")
        table.add_row(escape(row.name), "\n".join(lines), *(() if now is None else _cells(now)))
    return table


def _cells(now: Running) -> tuple[str, str, str]:
    rate = f"{now.records_per_s:,.1f}" if now.records_per_s else ""
    return _coloured(now.status, _COLOURS), rate, "?" if now.lag is None else f"{now.lag:,}"


# `sixfold top`: live status of the running functions, the busiest first.

FOUND_S = 3.0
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
        base.run(_top(ctx, once=once, interval_s=interval, as_json=as_json))


@contextlib.asynccontextmanager
async def _source(ctx: typer.Context) -> AsyncIterator[Callable[[], Awaitable[Functions]]]:
    """Yields a callable that fetches the status of all functions: from the gateway if one runs, else from the bus."""
    recorded = system_file.read(base.settings(ctx).data_dir)
    if recorded is not None and recorded.bus_url == base.settings(ctx).bus_url:
        async with await base.gateway_client(ctx) as client:
            yield functools.partial(ask_gateway, client)
        return
    from sixfold.gateway.function_status import FunctionMonitor, Functions

    async with base.process(ctx, [ProcessMetricsReported]) as process:
        monitor = FunctionMonitor(process, base.known(ctx), fresh_s=0.0)
        await monitor.start()

        async def look() -> Functions:
            found = [each for each in (await monitor.now())[0] if each.processes or each.status == "gone"]
            return Functions(at_ms=clocks.now_ms(process.clock), functions=by_lag(found))

        try:
            deadline = process.clock.monotonic() + FOUND_S
            while not (found := (await look()).functions) or any(each.lag is None for each in found):
                if process.clock.monotonic() >= deadline:
                    break
                await process.clock.sleep(0.1)
            if not found:
                raise errors.UsageError(
                    f"no function runs on {process.bus_url} with data directory {process.data_dir}; start one with "
                    "`sixfold run` or `sixfold up`, or check --data-dir and --bus"
                )
            yield look
        finally:
            await monitor.stop()


async def _top(ctx: typer.Context, *, once: bool, interval_s: float, as_json: bool) -> None:
    async with _source(ctx) as ask:
        found = await ask()
        if once or as_json or not (output.console.is_terminal and sys.stdin.isatty()):
            while True:
                if as_json:
                    output.line(found)
                else:
                    output.draw(table_of(found.functions))
                if once:
                    return
                await clocks.SystemClock().sleep(interval_s)
                found = await ask()
        await _live(ask, found, interval_s)


async def _live(ask: Callable[[], Awaitable[Functions]], found: Functions, interval_s: float) -> None:
    import httpx
    from rich.live import Live

    ended = asyncio.Event()
    with Wait(""), _keys(ended), Live(console=output.console, screen=True, auto_refresh=False) as live:
        note = ""
        while True:
            live.update(_screen(found.functions, note), refresh=True)
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(ended.wait(), interval_s)
            if ended.is_set():
                return
            try:
                found, note = await ask(), ""
            except (httpx.TransportError, errors.SixfoldError) as error:
                note = f"no response: {str(error) or type(error).__name__}"  # the last status stays


def _screen(functions: list[FunctionStatus], note: str) -> Group:
    rows = max(1, output.console.size.height - _HEAD_LINES)
    ill = sum(not each.well for each in functions)
    head = (
        f"{len(functions)} functions, {ill} unhealthy, {sum(each.lag or 0 for each in functions):,} unhandled records"
    )
    more = f"; {len(functions) - rows} more below" if len(functions) > rows else ""
    foot = note or f"q ends{more}"
    return Group(Text(head), table_of(functions[:rows]), Text(foot, style="red" if note else "dim"))


@contextlib.contextmanager
def _keys(ended: asyncio.Event) -> Iterator[None]:
    """Watches the keyboard, and sets `ended` at `q`, Ctrl-C or the end of the input. Restores the terminal on exit."""
    loop, descriptor = asyncio.get_running_loop(), sys.stdin.fileno()
    before = termios.tcgetattr(descriptor)

    def pressed() -> None:
        keys = os.read(descriptor, 64)
        if not keys or b"q" in keys.lower():
            ended.set()

    tty.setcbreak(descriptor)
    loop.add_reader(descriptor, pressed)
    loop.add_signal_handler(signal.SIGINT, ended.set)
    try:
        yield
    finally:
        loop.remove_signal_handler(signal.SIGINT)
        loop.remove_reader(descriptor)
        termios.tcsetattr(descriptor, termios.TCSADRAIN, before)
