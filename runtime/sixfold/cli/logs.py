"""`sixfold logs`: prints the logs of all processes on this machine, sorted by time."""

from __future__ import annotations

import asyncio
import enum
import functools
import re
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Annotated

import typer
from rich.text import Text

from sixfold.cli import base, output, topics
from sixfold.concurrency.waits import Wait
from sixfold.errors import SixfoldError, UsageError
from sixfold.machine import clock as clocks
from sixfold.machine import times
from sixfold.network import zones
from sixfold.supervisor import control, plan, spawn
from sixfold.telemetry.logs import DIRECTORY, LineFilter, LogFollower, LogLine, list_log_files, read_last_lines

POLL_INTERVAL_S = 0.2
"""Interval at which --follow checks the files."""
_BUS_WAIT_S = 10.0
_FORK_SERVER = f"{spawn.FORKSERVER}."
_SPECIAL_FIELDS = ("timestamp", "process", "level", "event", "exception", "pid", "action")
"""Fields with their own position in the output, or omitted. Other fields follow the message."""
_COLOURS = {"warning": "yellow", "error": "red", "critical": "red"}


class Level(enum.Enum):
    """Log levels in ascending order of severity."""

    INFO = "info"
    WARNING = "warning"
    ERROR = "error"


def logs(
    ctx: typer.Context,
    names: Annotated[
        list[str] | None,
        typer.Argument(
            help="Your functions or applications, names of processes, or their beginnings: volume.storage.a"
        ),
    ] = None,
    follow: Annotated[bool, typer.Option("--follow", "-f", help="Wait for new lines; stop with Ctrl-C.")] = False,
    count: Annotated[int, typer.Option("--limit", "-n", min=0, help="Number of last lines to print.")] = 100,
    level: Annotated[Level, typer.Option("--level", help="Minimum level.")] = Level.INFO,
    function: Annotated[str, typer.Option("--function", help="Only lines about this function.")] = "",
    since: Annotated[
        str, typer.Option("--from", help="Only lines after this time (RFC 3339), or since 30s, 10m, 2h, 1d ago.")
    ] = "",
    as_json: output.JsonOption = False,
) -> None:
    """Print the last lines that the processes on this machine logged, oldest first.

    Output without the logger, such as a handler's `print`, is included unless --level or --function is given. With
    --json, lines are printed as in the files, mostly JSON.

    Example:  sixfold logs --function deploy.start --follow
    """
    directory = base.get_settings(ctx).data_dir / DIRECTORY
    keep = _build_filter(level, function, _parse_since(since))
    if url := zones.get_home_url(directory.parent):
        output.errors.print(f"only the home zone, {url}, has the logs of released functions and services", markup=False)
    applications = _find_applications(ctx, names or (), directory)
    shared = _find_shared_functions(names or (), directory)
    if shared and not any(plan.SHARED.startswith(name) for name in names or () if name not in shared):
        keep = _limit_shared_log(keep, shared)
    select = functools.partial(_select_logs, names or (), applications, directory, shared)
    log_paths = select()
    # Open them before reading the last lines, so that no line is missed in between.
    followers = {name: LogFollower(name, path) for name, path in log_paths.items()} if follow else {}
    lines = (
        [line for name, path in log_paths.items() for line in read_last_lines(name, path, count, keep)] if count else []
    )
    _print(sorted(lines, key=lambda line: line.at)[-count:], as_json=as_json)
    if follow:
        with Wait("waiting for new log lines; stop with Ctrl-C", is_endless=True):
            base.run(_follow(followers, select, keep, as_json=as_json))


def _find_applications(ctx: typer.Context, names: Sequence[str], directory: Path) -> dict[str, tuple[str, ...]]:
    """Returns the functions of each released application among `names`. Only then does it need the bus."""
    process_names = list_log_files(directory)
    candidates = [name for name in names if _FORK_SERVER + name in process_names]

    async def read() -> dict[str, tuple[str, ...]]:
        try:
            async with asyncio.timeout(_BUS_WAIT_S):
                applications = await base.list_released(ctx)
        except (SixfoldError, TimeoutError) as error:
            reason = str(error) or "the bus does not respond"
            output.errors.print(f"the workers are not shown ({reason}); name their functions", markup=False)
            return {}
        return {application.name: application.function_names for application in applications}

    functions = base.run(read()) if candidates else {}
    return {name: functions.get(name, ()) for name in candidates}


def _find_shared_functions(names: Sequence[str], directory: Path) -> list[str]:
    """Returns those `names` that are functions with a line in the log of `sixfold up --shared-process`."""
    path = list_log_files(directory).get(plan.SHARED)
    if path is None:
        return []
    return [name for name in names if read_last_lines(plan.SHARED, path, 1, _build_filter(Level.INFO, name, ""))]


def _limit_shared_log(keep: LineFilter, functions: Sequence[str]) -> LineFilter:
    """Returns a filter that also drops the lines of the shared process that are about other functions."""

    def keep_own(line: LogLine) -> bool:
        function = (line.fields or {}).get("function")
        return keep(line) and (line.process != plan.SHARED or function in (None, *functions))

    return keep_own


def _select_logs(
    names: Sequence[str], applications: Mapping[str, Sequence[str]], directory: Path, shared: Sequence[str]
) -> dict[str, Path]:
    """The log files of the named processes, by default of all. Raises UsageError for a name without a log."""
    if not (log_paths := list_log_files(directory)):
        raise UsageError(
            f"there are no logs in {directory}; start the system with `sixfold up` or `sixfold run --detach`, or check --data-dir"
        )
    process_names = []
    for name in names:
        functions = (name, *applications.get(name, ()))
        workers = [process for function in functions for process in _list_workers(function, log_paths)]
        if name in shared:
            workers.append(plan.SHARED)
        process_names += [*workers, _FORK_SERVER + name] if name in applications else workers or [name]
    return {name: log_paths[name] for name in control.select_names(process_names, list(log_paths))}


def _list_workers(function: str, process_names: Iterable[str]) -> list[str]:
    """Returns the processes of a function that is released or invoked, or that `sixfold up --app` runs."""
    pattern = re.compile(rf"released\.{re.escape(function)}\.\d+|(functions|invoked)\.{re.escape(function)}")
    return list(filter(pattern.fullmatch, process_names))


def _parse_since(text: str) -> str:
    """Converts --from to the time format of the logs, which sorts as text."""
    if not text:
        return ""
    moment = times.to_datetime(topics.parse_time_ms(text, "--from"))
    return moment.strftime("%Y-%m-%dT%H:%M:%S.%fZ")


def _build_filter(level: Level, function: str, since: str) -> LineFilter:
    levels = {*[member.value for member in Level][[*Level].index(level) :], "critical"}
    is_unfiltered = level is Level.INFO and not function

    def keep(line: LogLine) -> bool:
        if line.at < since:
            return False
        if line.fields is None or is_unfiltered:
            return is_unfiltered
        return line.fields.get("level") in levels and function in ("", line.fields.get("function"))

    return keep


async def _follow(
    followers: dict[str, LogFollower],
    select: Callable[[], dict[str, Path]],
    keep: LineFilter,
    *,
    as_json: bool,
) -> None:
    clock = clocks.SystemClock()
    while True:
        for name, path in select().items():
            if name not in followers:
                followers[name] = LogFollower(name, path, from_start=True)
        lines = [line for follower in followers.values() for line in follower.read() if keep(line)]
        _print(sorted(lines, key=lambda line: line.at), as_json=as_json)
        await clock.sleep(POLL_INTERVAL_S)


def _print(lines: list[LogLine], *, as_json: bool) -> None:
    for line in lines:
        if as_json:
            sys.stdout.write(f"{line.text}\n")
        else:
            output.print_view(_format_line(line))
    sys.stdout.flush()


def _format_line(line: LogLine) -> Text:
    """Formats a log line for the terminal. Escapes control characters, because the text may come from outside."""
    fields: Mapping[str, object] = line.fields or {"event": line.text}
    level = str(fields.get("level", ""))
    rendered = Text.assemble(
        (f"{line.at[:23]}Z " if line.at else " " * 25, "dim"),
        (f"{line.process} ", "cyan"),
        ("" if level in ("", "info") else f"{level} ", _COLOURS.get(level, "")),
    )
    rendered.append(output.escape_control(str(fields["event"])))
    for name, value in fields.items():
        if name not in _SPECIAL_FIELDS:
            rendered.append(output.escape_control(f" {name}={value}"), "dim")
    for text in str(fields.get("exception", "")).splitlines():
        rendered.append(f"\n{output.escape_control(text)}")
    return rendered
