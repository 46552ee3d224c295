"""The commands `sixfold mysql settings show`, `set` and `reset`."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping, Sequence
from typing import Annotated

import msgspec
import typer
from rich.table import Table

from sixfold import errors
from sixfold.cli import output
from sixfold.cli.command import Result, command
from sixfold.process import Process
from sixfold.supervisor import control
from sixfold_events.types.mysql import DatabaseDefined, DatabaseServerReported
from sixfold_functions.mysql import client, primary_connection, settings, topics
from sixfold_functions.mysql.cli import restart
from sixfold_functions.mysql.cli.creation import Database

app = typer.Typer(
    no_args_is_help=True,
    help="Show and change MariaDB's settings on all servers of a database.",
    epilog="Example:  sixfold mysql settings set max_connections=1500",
)


class Setting(msgspec.Struct, frozen=True, kw_only=True):
    """One setting of a database."""

    name: str
    value: str | None
    """The value that was set; None if the default applies."""
    needs_restart: bool
    differences: dict[str, str]
    """The servers that have another value now, with that value."""
    current: str | None = None
    """The primary's value. Only `show --all` asks for it."""


@command(app)
async def show(
    process: Process,
    database: Database = "",
    show_all: Annotated[bool, typer.Option("--all", help="All that can be set, with the primary's values.")] = False,
) -> Result:
    """Show the settings that were changed, and where a server differs from them.

    Example:  sixfold mysql settings show --all
    """
    definition = await topics.load_definition(process, database)
    current: dict[str, str] = {}
    if show_all:
        async with primary_connection.open_session(process, definition.name) as session:
            current = await settings.read_values(session.primary)
            (current[settings.EVENT_SCHEDULER],) = await session.primary.values("SELECT @@event_scheduler")
    return await _build_result(process, definition, {name: current[name] for name in settings.NAMES if name in current})


@command(app, "set")
async def set_values(
    process: Process,
    assignments: Annotated[list[str], typer.Argument(help="The settings.", metavar="NAME=VALUE...")],
    database: Database = "",
) -> Result:
    """Change settings for good. The primary checks the values first.

    New connections get them at once. If a setting needs a restart, the servers restart one after the other.

    Example:  sixfold mysql settings set long_query_time=0.5 time_zone=Europe/Berlin
    """
    values = {}
    for assignment in assignments:
        name, separator, value = assignment.partition("=")
        if not separator:
            raise errors.UsageError(f"expected NAME=VALUE, found {assignment[:100]!r}")
        values[settings.parse_name(name)] = value
    definition = await topics.load_definition(process, database)
    async with primary_connection.open_session(process, definition.name) as session:
        checked = {name: await settings.validate(session.primary, name, value) for name, value in values.items()}
    return await _change(process, definition.name, checked)


@command(app)
async def reset(
    process: Process,
    names: Annotated[list[str], typer.Argument(help="The settings.", metavar="NAME...")],
    database: Database = "",
) -> Result:
    """Give settings their defaults again.

    Example:  sixfold mysql settings reset long_query_time
    """
    return await _change(process, database, dict.fromkeys(map(settings.parse_name, names)))


async def _change(process: Process, name: str, changes: Mapping[str, str | None]) -> Result:
    """Stores changed settings, and waits until the running servers have them. None stands for the default."""
    async with topics.lock_database(process, name):
        previous = await topics.load_definition(process, name)
        values = {name: value for name, value in {**previous.settings, **changes}.items() if value is not None}
        database = msgspec.structs.replace(previous, settings=values, settings_revision=previous.settings_revision + 1)
        await topics.define(process, database, previous=previous)
        differing = await _wait_for_servers(process, database)
        if differing & changes.keys() & settings.STATIC.keys():
            with contextlib.suppress(control.NoSystemError):  # the result shows which servers still differ
                await restart.restart_servers(process, database)
            await _wait_for_servers(process, database)
    return await _build_result(process, database, {})


async def _wait_for_servers(process: Process, database: DatabaseDefined) -> set[str]:
    """Waits until all running servers have seen the settings. Returns the names of those that differ somewhere."""

    def has_seen(report: DatabaseServerReported) -> bool:
        return report.activity is not None and report.activity.settings_revision >= database.settings_revision

    reports = await client.wait_until_applied(process, database, "the settings", has_seen)
    return {name for report in reports if report.activity for name in report.activity.different_settings}


async def _build_result(process: Process, database: DatabaseDefined, current: Mapping[str, str]) -> Result:
    differences: dict[str, dict[str, str]] = {}
    for report in await client.load_server_reports(process, database):
        for name, value in (report.activity.different_settings if report.activity else {}).items():
            differences.setdefault(name, {})[report.server] = value
    rows = [
        Setting(
            name=name,
            value=database.settings.get(name),
            needs_restart=name in settings.STATIC,
            differences=differences.get(name, {}),
            current=current.get(name),
        )
        for name in sorted({*database.settings, *differences, *current})
    ]
    return Result(rows, _render(rows) if rows else "all settings have their defaults; --all shows them")


def _render(rows: Sequence[Setting]) -> Table:
    table = Table("setting", "value", "", box=None)
    table.columns[1].overflow = "fold"
    for row in rows:
        default = "default" if row.current is None or row.differences else f"{row.current} (default)"
        notes = [f"server {server} has {value}" for server, value in row.differences.items()]
        if notes:
            notes.append("until it restarts" if row.needs_restart else "`set` or `reset` makes the servers equal")
        value = default if row.value is None else row.value
        table.add_row(row.name, output.escape_markup(value), output.escape_markup("; ".join(notes)))
    return table
