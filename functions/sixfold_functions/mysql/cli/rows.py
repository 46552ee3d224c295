"""The commands `sixfold mysql rows add`, `list` and `remove`, which choose the tables whose changes become events."""

from __future__ import annotations

import contextlib
import os
import re
from pathlib import Path
from typing import Annotated

import msgspec
import typer
from rich.table import Table

from sixfold import errors, schema_registry
from sixfold.bus import validation
from sixfold.cli import base, output
from sixfold.cli.command import Result, Verbatim, command, styled
from sixfold.concurrency.waits import Wait
from sixfold.machine import clock as clocks
from sixfold.process import Process
from sixfold.schema_registry import settings as registry_settings
from sixfold.supervisor import control
from sixfold_events.types.mysql import DatabaseDefined, RowSubscription, TableProgress
from sixfold_functions.mysql import keys, topics
from sixfold_functions.mysql.cli import processes
from sixfold_functions.mysql.cli.creation import Database
from sixfold_functions.mysql.replication import columns, tables
from sixfold_functions.mysql.rows import catalog, progress

app = typer.Typer(
    no_args_is_help=True,
    help="Publish the changes of tables as events.",
    epilog="Example:  sixfold mysql rows add orders --output app.py",
)

TABLES_MAX = 500
"""Maximum number of subscribed tables in one database. Their checkpoint must fit into one record."""
_SYSTEM_SCHEMAS = ("mysql", "sys", "information_schema", "performance_schema")

TableName = Annotated[str, typer.Argument(help="TABLE in the database's first schema, or SCHEMA.TABLE.")]


class AddResult(msgspec.Struct, frozen=True, kw_only=True):
    """Result of `sixfold mysql rows add`."""

    table: str
    topic: str
    module: str
    """Python source with the event class and a function."""
    warnings: list[str]


class SubscriptionStatus(msgspec.Struct, frozen=True, kw_only=True):
    """One table in the list of tables whose row changes are published, with its state at the last checkpoint."""

    table: str
    topic: str
    state: str
    """`snapshot`, `streaming` or `stopped`."""
    gtid: str
    published: int
    rejected: int
    incomplete_since: str
    """The first transaction since the last snapshot of which a change may be missing; empty for none."""
    error: str


@command(app)
async def add(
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
) -> Result:
    """Subscribe a table, and print a function for its changes. The events are not encrypted.

    For a table that is subscribed already, no change is skipped or repeated.

    Example:  sixfold mysql rows add orders --snapshot --output app.py
    """
    if file is not None and (file.exists() or not file.parent.is_dir()):
        raise errors.UsageError(f"--output {file}: expected a new file in an existing directory")
    async with base.process(ctx) as process, topics.lock_database(process, database):
        definition = await topics.load_definition(process, database)
        with Wait(f"subscribing {table}"):
            table_name = _parse_table_name(definition, table)
            added = await _add(process, definition, table_name, topic, as_string or [], snapshot=snapshot)
    for warning in added.warnings:
        output.errors.print(styled("[yellow]warning:[/yellow] {}", warning), soft_wrap=True)
    hint = "this module reads them"
    if file is not None:
        _write_module(file, added.module)
        hint = f"handle them with: sixfold run {file}"
    if not as_json:
        output.errors.print(styled("changes of {} go to {}, not encrypted; {}", added.table, added.topic, hint))
    return Result(added, Verbatim(added.module if file is None else ""))


def _write_module(file: Path, source: str) -> None:
    try:
        file.write_text(source)
    except OSError as error:
        raise errors.UsageError(f"cannot write {file}: {error.strerror}; run it again with another file") from error


def _parse_table_name(database: DatabaseDefined, text: str) -> tables.Name:
    schema, _, table = text.rpartition(".")
    if schema in _SYSTEM_SCHEMAS:
        raise errors.UsageError(f"expected a table of your own, found one in MariaDB's schema {schema}")
    return schema or topics.get_schema_name(database), table


def _find_subscription(database: DatabaseDefined, name: tables.Name) -> RowSubscription | None:
    return next(
        (
            row_subscription
            for row_subscription in database.rows
            if (row_subscription.schema, row_subscription.table) == name
        ),
        None,
    )


async def _add(
    process: Process, database: DatabaseDefined, name: tables.Name, topic: str, as_string: list[str], *, snapshot: bool
) -> AddResult:
    from sixfold_functions.mysql.rows import envelope, publisher  # they import fastavro

    async with catalog.open_connection(process, database, await keys.unlock(process, database, wait=False)) as primary:
        gtid = await catalog.start_snapshot(primary)
        definition = await catalog.read_definition(primary, name)
        cascades = await catalog.find_cascades(primary, name)
    integers = [column for column, kind in definition.table.columns if kind is columns.ColumnKind.INTEGER]
    if unknown := [column for column in as_string if column not in integers]:
        raise errors.UsageError(f"--as-string {unknown[0]}: expected one of the integer columns: {', '.join(integers)}")
    now_ms = clocks.now_ms(process.clock)
    former = _find_subscription(database, name)
    if former is not None and topic not in ("", former.topic):
        raise errors.UsageError(f"the table has the topic {former.topic}; first run: sixfold mysql rows remove")
    start = former or RowSubscription(
        schema=name[0],
        table=name[1],
        topic=topic or _format_default_topic(database, name),
        added_ms=now_ms,
        after_gtid=None if snapshot else str(gtid),
    )
    subscription = msgspec.structs.replace(
        start,
        snapshot_ms=now_ms if snapshot else start.snapshot_ms,
        as_string=sorted({*start.as_string, *as_string}),
        period=definition.period,
        cascades=cascades,
    )
    await _check_registry(process, subscription.topic)
    if former is None:
        spec = publisher.build_table_topic(subscription)
        validation.check_topic(spec)
        await _check_new(process, database, spec.name)
        if spec.name not in await process.require_bus().topics([spec.name]):
            await process.require_bus().create_topics([spec])
    await _store(
        process,
        database,
        [*(row_subscription for row_subscription in database.rows if row_subscription is not former), subscription],
    )
    warnings = [
        f"rows that a foreign key changes after a change of {parent} get no events, and the topic is then incomplete"
        for parent in sorted({cascade.table for cascade in cascades})
    ]
    warnings += [] if definition.table.key else ["the table has no primary key, so its events have no key"]
    module = envelope.Envelope(database.name, subscription, definition.table).generate_module()
    return AddResult(table=".".join(name), topic=subscription.topic, module=module, warnings=warnings)


async def _check_registry(process: Process, topic: str) -> None:
    """Raises SixfoldError if a schema registry is configured, but cannot be used."""
    settings = registry_settings.from_environment(os.environ)
    if settings.urls:
        from sixfold.schema_registry.client import RegistryClient  # it imports httpx

        async with RegistryClient(settings, data_dir=process.data_dir, clock=process.clock) as registry:
            with contextlib.suppress(schema_registry.NotRegisteredError):
                await registry.versions(f"{topic}-value")


def _format_default_topic(database: DatabaseDefined, name: tables.Name) -> str:
    parts = name[1:] if name[0] == topics.get_schema_name(database) else name
    return ".".join((database.name, *(re.sub(r"[^A-Za-z0-9_-]", "_", part) for part in parts)))


async def _check_new(process: Process, database: DatabaseDefined, topic: str) -> None:
    if len(database.rows) >= TABLES_MAX:
        raise errors.UsageError(f"{database.name} has {TABLES_MAX} subscribed tables, which is the limit; remove one")
    builtin_classes = [cls for cls in process.registry.classes.values() if cls.__module__.startswith("sixfold_events.")]
    if (prefix := topic.partition(".")[0]) in {cls.__event__.topic.partition(".")[0] for cls in builtin_classes}:
        raise errors.UsageError(f"topics that start with {prefix!r} are Sixfold's own; choose another with --topic")
    for other in (await topics.load_definitions(process.require_bus(), process.registry)).values():
        if any(row_subscription.topic == topic for row_subscription in other.rows):
            raise errors.UsageError(f"another table of {other.name} has the topic {topic}; choose another with --topic")


async def _store(process: Process, database: DatabaseDefined, subscriptions: list[RowSubscription]) -> None:
    """Stores which tables publish their rows as events, and restarts the process `mysql.rows`.

    The restart also retries the tables whose publishing had stopped.
    """
    name = f"mysql.rows.{database.name}"
    await topics.define(process, msgspec.structs.replace(database, rows=subscriptions), previous=database)
    if not subscriptions:
        processes.warn_about_away(await processes.remove(process, [name]))
        return
    with contextlib.suppress(control.NoSystemError):
        processes.warn_about_away(await processes.start(process, database, [name], restart=True))


@command(app, "list")
async def list_all(process: Process, database: Database = "") -> Result:
    """List the subscribed tables, and how far their changes are published.

    Example:  sixfold mysql rows list
    """
    definition = await topics.load_definition(process, database)
    statuses = list(map(_build_status, definition.rows, await progress.load(process, definition)))
    table = Table("table", "topic", "state", "up to", "published", "rejected", "", box=None)
    for status in statuses:
        cells = (
            status.table,
            status.topic,
            status.state,
            status.gtid,
            f"{status.published:,}",
            f"{status.rejected:,}",
            status.error or _format_incomplete(status),
        )
        table.add_row(*map(output.escape_markup, cells), style="red" if status.error else None)
    empty_message = "no table is subscribed; add one: sixfold mysql rows add TABLE"
    return Result(statuses, table if statuses else empty_message)


def _format_incomplete(status: SubscriptionStatus) -> str:
    if not status.incomplete_since:
        return ""
    return f"incomplete since {status.incomplete_since}; see: sixfold tail {topics.REJECTED_ROWS.name}"


def _build_status(subscription: RowSubscription, table_progress: TableProgress) -> SubscriptionStatus:
    running = "streaming" if table_progress.snapshot_ms == subscription.snapshot_ms else "snapshot"
    return SubscriptionStatus(
        table=f"{subscription.schema}.{subscription.table}",
        topic=subscription.topic,
        state="stopped" if table_progress.error else running,
        gtid=table_progress.gtid or "",
        published=table_progress.published,
        rejected=table_progress.rejected,
        incomplete_since=table_progress.incomplete_since,
        error=table_progress.error,
    )


@command(app)
async def remove(process: Process, table: TableName, database: Database = "") -> Result:
    """Stop publishing the changes of a table. Its topic stays.

    Example:  sixfold mysql rows remove orders
    """
    async with topics.lock_database(process, database):
        definition = await topics.load_definition(process, database)
        subscription = _find_subscription(definition, _parse_table_name(definition, table))
        if subscription is None:
            raise errors.UsageError(f"{table} is not subscribed; see: sixfold mysql rows list")
        await _store(process, definition, [other for other in definition.rows if other is not subscription])
    return Result({"topic": subscription.topic}, f"nothing more goes to {subscription.topic}; its events stay")
