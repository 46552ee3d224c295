"""`sixfold logs`: prints the logs of all processes on this machine, sorted by time."""

from __future__ import annotations

import datetime
import enum
import re
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Annotated

import typer
from rich.text import Text

from sixfold import clock as clocks
from sixfold.cli import base, output, topics
from sixfold.errors import UsageError
from sixfold.supervisor import control
from sixfold.telemetry.logs import FOLDER, Follower, Keep, Line, last, paths
from sixfold.waits import Wait

LOOK_S = 0.2
"""Interval at which --follow checks the files."""
_SHOWN_APART = ("timestamp", "process", "level", "event", "exception", "pid", "action")
"""Fields with their own position in the output, or omitted. Other fields follow the message."""
_AGO = re.compile(r"(\d+)([smhd])")
_UNITS_S = {"s": 1, "m": 60, "h": 3600, "d": 86400}
_COLOURS = {"warning": "yellow", "error": "red", "critical": "red"}


class Level(enum.Enum):
    """Log levels in ascending order of severity."""

    INFO = "info"
    WARNING = "warning"
    ERROR = "error"


def logs(
    ctx: typer.Context,
    names: Annotated[
        list[str] | None, typer.Argument(help="Names of processes, or their beginnings: volume.storage.a")
    ] = None,
    follow: Annotated[bool, typer.Option("--follow", "-f", help="Wait for new lines; stop with Ctrl-C.")] = False,
    count: Annotated[int, typer.Option("--lines", "-n", min=0, help="Number of last lines to print.")] = 100,
    level: Annotated[Level, typer.Option("--level", help="Minimum level.")] = Level.INFO,
    function: Annotated[str, typer.Option("--function", help="Only lines about this function.")] = "",
    since: Annotated[
        str, typer.Option("--since", help="Only lines after this time (RFC 3339), or since 30s, 10m, 2h, 1d ago.")
    ] = "",
    as_json: output.JsonOption = False,
) -> None:
    """Print the last lines that the processes on this machine logged, oldest first.

    Output without the logger, such as a handler's `print`, is included unless --level or --function is given. With
    --json, lines are printed as in the files, mostly JSON.

    Example:  sixfold logs --function deploy.start --follow
    """
    folder = base.settings(ctx).data_dir / FOLDER
    keep = _keep(level, function, _since(since, clocks.SystemClock()))
    found = _chosen(names or (), folder)
    # Open them before reading the last lines, so that no line is missed in between.
    followers = {name: Follower(name, path) for name, path in found.items()} if follow else {}
    lines = [line for name, path in found.items() for line in last(name, path, count, keep)] if count else []
    _print(sorted(lines, key=_time)[-count:], as_json=as_json)
    if follow:
        with Wait("waiting for new log lines; stop with Ctrl-C", is_endless=True):
            base.run(_follow(followers, names or (), folder, keep, as_json=as_json))


def _chosen(names: Sequence[str], folder: Path) -> dict[str, Path]:
    """The log files of the named processes, by default of all. Raises UsageError for a name without a log."""
    if not (known := paths(folder)):
        raise UsageError(
            f"there are no logs in {folder}; start the system with `sixfold up` or `sixfold run --detach`, or check --data-dir"
        )
    return {name: known[name] for name in control.matching(names, list(known))}


def _since(text: str, clock: clocks.Clock) -> str:
    """Converts --since to the time format of the logs, which sorts as text."""
    if not text:
        return ""
    try:
        if ago := _AGO.fullmatch(text):
            moment = datetime.datetime.fromtimestamp(clock.now() - int(ago[1]) * _UNITS_S[ago[2]], datetime.UTC)
        else:
            moment = topics.moment_of(text)
        return moment.astimezone(datetime.UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ")
    except (ValueError, OverflowError):
        raise UsageError(
            f"--since {text!r}: expected a time, for example 2014-11-12T17:00:00Z, or 30s, 10m, 2h, 1d"
        ) from None


def _keep(level: Level, function: str, since: str) -> Keep:
    wanted = {*[each.value for each in Level][[*Level].index(level) :], "critical"}
    every = level is Level.INFO and not function

    def keep(line: Line) -> bool:
        if line.at < since:
            return False
        if line.fields is None or every:
            return every
        return line.fields.get("level") in wanted and function in ("", line.fields.get("function"))

    return keep


def _time(line: Line) -> str:
    return line.at


async def _follow(
    followers: dict[str, Follower],
    names: Sequence[str],
    folder: Path,
    keep: Keep,
    *,
    as_json: bool,
) -> None:
    clock = clocks.SystemClock()
    while True:
        for name, path in _chosen(names, folder).items():
            if name not in followers:
                followers[name] = Follower(name, path, whole=True)
        lines = [line for follower in followers.values() for line in follower.read() if keep(line)]
        _print(sorted(lines, key=_time), as_json=as_json)
        await clock.sleep(LOOK_S)


def _print(lines: list[Line], *, as_json: bool) -> None:
    for line in lines:
        if as_json:
            sys.stdout.write(f"{line.text}\n")
        else:
            output.console.print(_drawn(line), soft_wrap=True)
    sys.stdout.flush()


def _drawn(line: Line) -> Text:
    """Formats a log line for the terminal. Escapes control characters, because the text may come from outside."""
    said: Mapping[str, object] = line.fields or {"event": line.text}
    level = str(said.get("level", ""))
    drawn = Text.assemble(
        (f"{line.at[:23]:23} ", "dim"),
        (f"{line.process} ", "cyan"),
        ("" if level in ("", "info") else f"{level} ", _COLOURS.get(level, "")),
    )
    drawn.append(output.plain(str(said["event"])))
    for name, value in said.items():
        if name not in _SHOWN_APART:
            drawn.append(output.plain(f" {name}={value}"), "dim")
    for text in str(said.get("exception", "")).splitlines():
        drawn.append(f"\n{output.plain(text)}")
    return drawn
