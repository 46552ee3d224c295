"""The commands `sixfold mysql rows add`, `list` and `remove`, which choose the tables whose changes become events."""

from __future__ import annotations

import contextlib
import re
from pathlib import Path
from typing import Annotated

import msgspec
import typer
from rich.table import Table

from sixfold import clock as clocks
from sixfold import errors
from sixfold.bus import validation
from sixfold.cli import base, output
from sixfold.process import Process
from sixfold.supervisor import control
from sixfold.waits import Wait
from sixfold_events.types.mysql import DatabaseDefined, RowSubscription, TableProgress
from sixfold_functions.mysql import keys, topics
from sixfold_functions.mysql.cli import creation
from sixfold_functions.mysql.rows import catalog, columns, progress, tables

app = typer.Typer(
    no_args_is_help=True,
    help="Publish the changes of tables as events.",
    epilog="Example:  sixfold mysql rows add orders --output app.py",
)

TABLES_MAX = 500
"""Maximum number of subscribed tables in one database. Their checkpoint must fit into one record."""
_SYSTEM_SCHEMAS = ("mysql", "sys", "information_schema", "performance_schema")

TableName = Annotated[str, typer.Argument(help="TABLE in the database's first schema, or SCHEMA.TABLE.")]
Database = Annotated[str, typer.Option("--database", help="Name of the database; not needed if there is only one.")]


class Added(msgspec.Struct, frozen=True, kw_only=True):
    """Result of `sixfold mysql rows add`."""

    table: str
    topic: str
    module: str
    """Python source with the event class and a function."""
    warnings: list[str]


class Listed(msgspec.Struct, frozen=True, kw_only=True):
    """One table in the list of tables whose row changes are published, with its state at the last checkpoint."""

    table: str
    topic: str
    state: str
    """`snapshot`, `streaming` or `stopped`."""
    gtid: str
    published: int
    refused: int
    error: str


@app.command()
def add(
    ctx: typer.Context,
    table: TableName,
    database: Database = "",
    snapshot: Annotated[bool, typer.Option("--snapshot", help="Publish the existing rows first.")] = False,
    topic: Annotated[str, typer.Option("--topic", help="Default: DATABASE.TABLE.")] = "",
    as_string: Annotated[
        list[str] | None, typer.Option("--as-string", help="An integer column to send as text. Can be repeated.")
    ] = None,
    file: Annotated[
        Path | None, typer.Option("--output", "-o", help="Write the event class and a function to this new file.")
    ] = None,
    as_json: output.JsonOption = False,
) -> None:
    """Subscribe a table, and print a function for its changes. The events are not encrypted.

    For a table that is subscribed already, no change is skipped or repeated.

    Example:  sixfold mysql rows add orders --snapshot --output app.py
    """

    async def run() -> Added:
        if file is not None and (file.exists() or not file.parent.is_dir()):
            raise errors.UsageError(f"--output {file}: expected a new file in an existing folder")
        async with base.process(ctx) as process:
            found = await topics.definition(process, database)
            with Wait(f"subscribing {table}"):
                return await _add(process, found, _name(found, table), topic, as_string or [], snapshot=snapshot)

    added = base.run(run())
    for warning in added.warnings:
        output.errors.print(f"[yellow]warning:[/yellow] {output.literal(warning)}", soft_wrap=True)
    hint = "this module reads them"
    if file is not None:
        try:
            file.write_text(added.module)
        except OSError as error:
            output.fail(errors.UsageError(f"cannot write {file}: {error.strerror}; run it again with another file"))
        hint = f"handle them with: sixfold run {file}"
    if as_json:
        output.line(added)
        return
    output.errors.print(output.literal(f"changes of {added.table} go to {added.topic}, not encrypted; {hint}"))
    if file is None:
        typer.echo(added.module, nl=False)


def _name(database: DatabaseDefined, text: str) -> tables.Name:
    schema, _, table = text.rpartition(".")
    if schema in _SYSTEM_SCHEMAS:
        raise errors.UsageError(f"expected a table of your own, found one in MariaDB's schema {schema}")
    return schema or topics.schema_of(database), table


def _find(database: DatabaseDefined, name: tables.Name) -> RowSubscription | None:
    return next((each for each in database.rows if (each.schema, each.table) == name), None)


async def _add(
    process: Process, database: DatabaseDefined, name: tables.Name, topic: str, as_string: list[str], *, snapshot: bool
) -> Added:
    from sixfold_functions.mysql.rows import envelope, publisher  # they import fastavro

    async with catalog.connection(process, database, await keys.unlock(process, database, wait=False)) as primary:
        gtid = await catalog.begin(primary)
        definition = await catalog.define(primary, name)
        cascades = await catalog.cascades(primary, name)
    integers = [column for column, kind in definition.table.columns if kind is columns.Kind.INTEGER]
    if unknown := [column for column in as_string if column not in integers]:
        raise errors.UsageError(f"--as-string {unknown[0]}: expected one of the integer columns: {', '.join(integers)}")
    now_ms, former = clocks.now_ms(process.clock), _find(database, name)
    if former is not None and topic not in ("", former.topic):
        raise errors.UsageError(f"the table has the topic {former.topic}; first run: sixfold mysql rows remove")
    start = former or RowSubscription(
        schema=name[0],
        table=name[1],
        topic=topic or _default_topic(database, name),
        added_ms=now_ms,
        after_gtid=None if snapshot else str(gtid),
    )
    subscription = msgspec.structs.replace(
        start,
        snapshot_ms=now_ms if snapshot else start.snapshot_ms,
        as_string=sorted({*start.as_string, *as_string}),
        period=definition.period,
    )
    if former is None:
        spec = publisher.topic_of(subscription)
        validation.topic(spec)
        await _check_new(process, database, spec.name)
        if spec.name not in await process.require_bus().topics():
            await process.require_bus().create_topics([spec])
    await _store(process, database, [*(each for each in database.rows if each is not former), subscription])
    warnings = [
        f"MariaDB writes no binlog for rows that the foreign key {each} changes or deletes, so they get no events"
        for each in cascades
    ]
    warnings += [] if definition.table.key else ["the table has no primary key, so its events have no key"]
    module = envelope.Envelope(database.name, subscription, definition.table).module()
    return Added(table=".".join(name), topic=subscription.topic, module=module, warnings=warnings)


def _default_topic(database: DatabaseDefined, name: tables.Name) -> str:
    parts = name[1:] if name[0] == topics.schema_of(database) else name
    return ".".join((database.name, *(re.sub(r"[^A-Za-z0-9_-]", "_", part) for part in parts)))


async def _check_new(process: Process, database: DatabaseDefined, topic: str) -> None:
    if len(database.rows) >= TABLES_MAX:
        raise errors.UsageError(f"{database.name} has {TABLES_MAX} subscribed tables, which is the limit; remove one")
    own = [cls for cls in process.registry.classes.values() if cls.__module__.startswith("sixfold_events.")]
    if (prefix := topic.partition(".")[0]) in {cls.__event__.topic.partition(".")[0] for cls in own}:
        raise errors.UsageError(f"topics that begin with {prefix!r} are Sixfold's own; choose another with --topic")
    for other in (await topics.definitions(process.require_bus(), process.registry)).values():
        if any(each.topic == topic for each in other.rows):
            raise errors.UsageError(f"another table of {other.name} has the topic {topic}; choose another with --topic")


async def _store(process: Process, database: DatabaseDefined, subscriptions: list[RowSubscription]) -> None:
    """Stores which tables publish their rows as events, and restarts the process `mysql.rows`.

    The restart also retries the tables whose publishing had stopped.
    """
    name = f"mysql.rows.{database.name}"
    await topics.define(process, msgspec.structs.replace(database, rows=subscriptions))
    await creation.remove_processes(process, [name])
    if subscriptions:
        with contextlib.suppress(control.NoSystemError):
            await control.ask(process.data_dir, "plan")
            if name in await creation.processes(process, database.name):  # unless it runs on another machine
                await control.ask(process.data_dir, "start", [name])


@app.command("list")
def list_all(ctx: typer.Context, database: Database = "", as_json: output.JsonOption = False) -> None:
    """List the subscribed tables, and how far their changes are published.

    Example:  sixfold mysql rows list
    """

    async def ask() -> list[Listed]:
        async with base.process(ctx) as process:
            found = await topics.definition(process, database)
            return list(map(_listed, found.rows, await progress.load(process, found)))

    listed = base.run(ask())
    table = Table("table", "topic", "state", "up to", "published", "refused", "", box=None)
    for each in listed:
        cells = each.table, each.topic, each.state, each.gtid, f"{each.published:,}", f"{each.refused:,}", each.error
        table.add_row(*map(output.literal, cells), style="red" if each.error else None)
    nothing = "no table is subscribed; add one: sixfold mysql rows add TABLE"
    output.show(listed, as_json=as_json, render=lambda: table if listed else nothing)


def _listed(subscription: RowSubscription, reached: TableProgress) -> Listed:
    running = "streaming" if reached.snapshot_ms == subscription.snapshot_ms else "snapshot"
    return Listed(
        table=f"{subscription.schema}.{subscription.table}",
        topic=subscription.topic,
        state="stopped" if reached.error else running,
        gtid=reached.gtid or "",
        published=reached.published,
        refused=reached.refused,
        error=reached.error,
    )


@app.command()
def remove(ctx: typer.Context, table: TableName, database: Database = "", as_json: output.JsonOption = False) -> None:
    """Stop publishing the changes of a table. Its topic stays.

    Example:  sixfold mysql rows remove orders
    """

    async def run() -> str:
        async with base.process(ctx) as process:
            found = await topics.definition(process, database)
            if (former := _find(found, _name(found, table))) is None:
                raise errors.UsageError(f"{table} is not subscribed; see: sixfold mysql rows list")
            await _store(process, found, [each for each in found.rows if each is not former])
            return former.topic

    topic = base.run(run())
    output.show({"topic": topic}, as_json=as_json, render=lambda: f"nothing more goes to {topic}; its events stay")
