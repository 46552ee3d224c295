"""`sixfold clock`: what the operator can tell the clock guard."""

from __future__ import annotations

from typing import Annotated

import typer

from sixfold import errors
from sixfold.cli import base
from sixfold.cli.command import Result, command
from sixfold.clock_guard import ClockGuard
from sixfold.machine import clock as clocks
from sixfold.machine import times
from sixfold.network import zones

app = typer.Typer(no_args_is_help=True)


@app.callback()
def group() -> None:
    """Confirm that time has passed which Sixfold could not measure."""


@command(app, "confirm")
def confirm(
    ctx: typer.Context,
    yes: Annotated[bool, typer.Option("--yes", help="Confirm. Without it, nothing is changed.")] = False,
) -> Result:
    """Count downtime and steps of the clock as time that has passed, so that deletions no longer wait for it.

    Keys, events and backups that are due by the clock are then deleted. Do not confirm if the clock is ahead, or was
    behind until recently.

    Example:  sixfold clock confirm --yes
    """
    data_dir = base.get_settings(ctx).data_dir
    if not data_dir.is_dir():
        raise errors.UsageError(f"there is no data directory {data_dir}; name it with --data-dir")
    clock = clocks.SystemClock()
    now_ms = clocks.now_ms(clock) // 1000 * 1000
    if not yes:
        raise errors.UsageError(
            f"the clock shows {times.format_time(now_ms)}, and all keys, events and backups that are due by then would "
            "be deleted; if that time is right, and the clock was not behind when they were dated, add --yes"
        )
    ClockGuard(data_dir, clock).confirm()
    message = f"All time up to {times.format_time(now_ms)} counts as passed.{zones.format_local_note()}"
    return Result({"confirmed_at_ms": now_ms}, message)
