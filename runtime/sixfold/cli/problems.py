"""Reads the list of what needs attention for `sixfold status`, and formats problems for a terminal."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

import msgspec
import typer

from sixfold import bus, errors
from sixfold.capability import Problem
from sixfold.catalog import SYSTEM, Catalog
from sixfold.cli import base, output
from sixfold.cli.command import Markup
from sixfold.files import system_file
from sixfold.machine import clock as clocks
from sixfold.machine import times
from sixfold.process import Process
from sixfold_events.types.system import ProcessMetricsReported

PROBLEMS_MAX = 50
"""Problems that are printed. `--json` has all."""
_WAIT_S = 10.0


def may_have_work(settings: base.Settings) -> bool:
    """Whether to open the bus for the checks of work. Raises BusError.

    The first process that opens the embedded log creates it, or writes to it. So a log without an owner is opened only
    if it is complete, has this version's format, and has the topic in which functions report.
    """
    data_dir = settings.data_dir
    if not settings.bus_url.startswith("embedded:") or bus.log_has_owner(data_dir):
        return True
    log = None if (data_dir / system_file.RESTORING_FILE).exists() else bus.inspect_log(data_dir)
    return log is not None and ProcessMetricsReported.__event__.topic in log.topics


async def read(ctx: typer.Context, *, has_gateway: bool) -> list[Problem] | None:
    """Asks the gateway, which has the data in memory, or else the bus. Prints a warning and returns None if that fails."""
    try:
        async with asyncio.timeout(_WAIT_S):
            return await (_fetch(ctx) if has_gateway else _find(ctx))
    except Exception as error:
        failure = output.as_failure(error)
        if failure is None and not isinstance(error, TimeoutError):
            raise
        output.print_note(f"problems are not shown: {failure or 'no response; use `sixfold doctor`'}")
        return None


async def _fetch(ctx: typer.Context) -> list[Problem]:
    async with await base.open_gateway_client(ctx) as client:
        response = await client.get("/problems")
    if response.status_code != 200:
        raise errors.SixfoldError(f"the gateway responded with {response.status_code}; use `sixfold doctor`")
    return msgspec.json.decode(response.content, type=list[Problem])


async def _find(ctx: typer.Context) -> list[Problem]:
    settings = base.get_settings(ctx)
    if not may_have_work(settings):
        return []
    from sixfold.gateway.attention import AttentionList
    from sixfold.gateway.function_monitor import FunctionMonitor

    # The services are slow to import, and only `sixfold up` runs them.
    catalog = base.get_catalog(ctx).events_only if base.find_running_system(ctx) else Catalog([SYSTEM])
    async with bus.open_bus(settings.bus_url, data_dir=settings.data_dir) as event_bus:
        process = Process(name="cli", data_dir=settings.data_dir, registry=catalog.registry, bus=event_bus)
        monitor = FunctionMonitor(process, Catalog([SYSTEM]))
        attention = AttentionList(process, catalog, monitor)
        try:
            await monitor.load()
            return await attention.read()
        finally:
            await attention.close()
            await process.resources.close()


def render(problems: Sequence[Problem]) -> Markup:
    """Returns the list for a terminal."""
    lines = ["[bold]Needs attention[/bold]"]
    for problem in problems[:PROBLEMS_MAX]:
        description, *advice = format_problem(problem)
        lines.append(f"[{'red' if problem.is_failure else 'yellow'}]{problem.status:<13}[/]{description}")
        lines += [" " * 13 + line for line in advice]
    if len(problems) > PROBLEMS_MAX:
        lines.append(f"and {len(problems) - PROBLEMS_MAX:,} more; --json lists all")
    return Markup("\n".join(lines))


def format_problem(problem: Problem) -> list[str]:
    """Returns lines with markup: the cause with its age, the consequence, and the next step."""
    description = problem.description
    if problem.since_ms is not None:
        age_s = max(1, (clocks.now_ms(clocks.SystemClock()) - problem.since_ms) // 1000)
        description += f" (for {times.format_duration(age_s)})"
    lines = [output.escape_markup(description)]
    if problem.consequence:
        lines.append(f"If nobody acts: {output.escape_markup(problem.consequence)}")
    return [*lines, f"[bold]To fix it:[/bold] {output.escape_markup(problem.fix)}"]
