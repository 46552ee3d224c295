"""Decides for all commands whether they need the files of the home zone. Those that do run only there."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

from sixfold import capability, errors
from sixfold.cli import base
from sixfold.machine import clock as clocks
from sixfold.network import zones
from sixfold_functions.shared.zones import home_files


def needs_home(command: str) -> bool:
    """Whether a command, such as `git create`, uses the files of the home zone."""
    group = command.partition(" ")[0]
    for installed in capability.discover():
        if _is_among(command, installed.home_commands):
            return True
        if not installed.in_every_zone and group in (installed.name, *installed.command_groups):
            return not _is_among(command, installed.zone_commands)
    return False  # the commands of the framework act on the bus, or on the processes of this machine


def _is_among(command: str, prefixes: Iterable[str]) -> bool:
    return any(f"{command} ".startswith(f"{prefix} ") for prefix in prefixes)


def invoke(run: Callable[[Any], Any], ctx: Any) -> Any:
    """Runs a command, unless it needs the home zone and this is another. Waits until the backup has its changes.

    Raises UsageError and NotBackedUpError.
    """
    data_dir = base.get_settings(ctx).data_dir
    command = ctx.command_path.removeprefix(f"{ctx.find_root().command_path} ")
    has_zones = zones.is_multi_zone() or (data_dir / zones.HOME_FILE.pattern).exists()
    if not has_zones or not needs_home(command):
        return run(ctx)
    if url := zones.get_home_url(data_dir):
        raise errors.UsageError(
            f"`sixfold {command}` needs the files of the home zone; run it on the machine of {url}. If that zone is "
            "lost, run `sixfold zones promote` here"
        )
    if home_files.may_write(ctx.info_name):
        base.run(home_files.require_current_backup(data_dir, clocks.SystemClock()))
        ctx.meta[base.CONFIRMATION] = lambda: base.run(home_files.wait_for_backup(data_dir, clocks.SystemClock()))
    result = run(ctx)
    base.confirm_changes(ctx)
    return result
