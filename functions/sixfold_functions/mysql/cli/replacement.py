"""`sixfold mysql replace`: puts a restored database in its source's place.

No data is copied. While both databases are stopped, one write to the bus gives their volumes other names. So an
interrupted command leaves either the earlier definitions or the new ones.
"""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Mapping
from typing import Annotated

import msgspec
import typer

from sixfold import errors
from sixfold.cli import base
from sixfold.cli.command import Result, command
from sixfold.concurrency.waits import Wait
from sixfold.machine import clock
from sixfold.process import Process
from sixfold_events.types.mysql import DatabaseDefined
from sixfold_functions.mysql import client, election, instances, keys, primary_connection, settings, topics
from sixfold_functions.mysql.cli import backups, creation, processes, verify
from sixfold_functions.mysql.errors import DatabaseError
from sixfold_functions.mysql.rows import catalog
from sixfold_functions.shared.zones import zone_client


@command()
async def replace(
    ctx: typer.Context,
    name: Annotated[str, typer.Argument(help="The database that your applications use.")],
    restored_name: Annotated[str, typer.Option("--with", help="A restore or a clone of it.", metavar="RESTORED")],
) -> Result:
    """Put a restored database in its source's place, and keep the source as NAME-old. If it is interrupted, repeat it.

    The name, the addresses, the certificates, the settings, and the present users and passwords stay.

    Example:  sixfold mysql replace shop --with yesterday
    """
    topics.check_name(name)
    topics.check_name(restored_name)
    if name == restored_name:
        raise errors.UsageError(f"--with {name}: expected another database; make one with: sixfold mysql restore")
    async with base.process(ctx) as process, contextlib.AsyncExitStack() as locks:
        for locked_name in sorted((name, restored_name)):
            await locks.enter_async_context(topics.lock_database(process, locked_name))
        definitions = await topics.load_definitions(process.require_bus(), process.registry, deleted=True)
        if (kept := _find_kept(definitions, name, restored_name)) is None:
            kept = await _exchange(process, definitions, name, restored_name)
        database = await topics.load_definition(process, name)
        secrets = await keys.unlock(process, database, wait=False)
        await creation.start(process, database)
        await instances.delete_data(process, await topics.load_definition(process, restored_name, deleted=True))
        await creation.start(process, kept)
        kept_info = await creation.write_connection_info(process, kept, secrets)
        connection_info = await backups.describe_restored(process, database, secrets)
    lines = [
        f"{name} has the data of {restored_name} now; its former data is in {kept.name}, at {kept_info.dsn}",
        *(f"the topic {subscription.topic} gets a new snapshot" for subscription in database.rows),
    ]
    connection_info = msgspec.structs.replace(connection_info, kept=kept.name)
    return Result(connection_info, [*lines, creation.render_connection_info(connection_info)])


def _format_kept_name(name: str, number: int) -> str:
    return f"{name[:24]}-old{number if number > 1 else ''}"


def _find_kept(definitions: Mapping[str, DatabaseDefined], name: str, restored_name: str) -> DatabaseDefined | None:
    """Returns the former data of `name` if an earlier command has stored this replacement."""
    for database in definitions.values():
        is_former = not database.deleted and database.name.startswith(_format_kept_name(name, 1))
        if is_former and restored_name in definitions and database.secrets_volume == definitions[restored_name].volume:
            return database
    return None


async def _exchange(
    process: Process, definitions: Mapping[str, DatabaseDefined], name: str, restored_name: str
) -> DatabaseDefined:
    """Stops both databases, and stores the new definitions. Returns that of the former data."""
    source = await topics.load_definition(process, name)
    restored = await topics.load_definition(process, restored_name)
    if restored.data_key != source.data_key:
        raise errors.UsageError(
            f"expected that {restored_name} is a restore or a clone of {name}, but it has another key; make one with: "
            f"sixfold mysql restore NEW --from {name}"
        )
    if away := (await zone_client.probe(process)).away:
        raise DatabaseError(f"expected all zones to respond, but zone {away[0]} is away; start it, and repeat this")
    secrets = await keys.unlock(process, source, wait=False)
    await creation.start(process, restored)  # an interrupted command has stopped it
    await verify.wait_until_compared(process, restored, secrets)

    # The name of the restored database becomes free. No volume gets the name that its last definition has.
    unused_volume = creation.format_next_volume_name(restored_name, definitions.values())
    kept_names = (_format_kept_name(name, number) for number in itertools.count(1))
    kept = msgspec.structs.replace(
        source,
        name=next(kept_name for kept_name in kept_names if kept_name not in definitions),
        secrets_volume=unused_volume,
        host=restored.host,
        port=restored.port,
        server_port=restored.server_port if len(source.servers) <= len(restored.servers) else 0,
        rows=[],
        settings={**source.settings, settings.EVENT_SCHEDULER: "OFF"},  # an event could delete what is to be kept
    )
    now_ms = clock.now_ms(process.clock)
    async with primary_connection.open_session(process, restored_name) as session:
        rows = [
            msgspec.structs.replace(
                table,
                added_ms=now_ms,
                snapshot_ms=now_ms,
                after_gtid=None,
                cascades=await catalog.find_cascades(session.primary, (table.schema, table.table)),
            )
            for table in source.rows
        ]
    replaced = msgspec.structs.replace(source, volume=restored.volume, secrets_volume=secrets.volume, rows=rows)
    removed = msgspec.structs.replace(restored, volume=unused_volume, deleted=True)

    try:
        await _stop(process, restored)
        await backups.wait_until_users_saved(process, source, secrets)
        await _stop(process, source)
        await backups.pass_users_on(process, source, secrets, replaced)
        await topics.define_all(process, [(None, kept), (source, replaced), (restored, removed)])
    except BaseException:
        with contextlib.suppress(errors.SixfoldError):
            await creation.start(process, await topics.load_definition(process, name))
        raise
    return kept


async def _stop(process: Process, database: DatabaseDefined) -> None:
    """Ends all processes of `database`. Its volume has each commit that it has acknowledged. Raises DatabaseError."""
    with Wait(f"stopping {database.name}"):
        await processes.remove(process, processes.list_prefixes(database))
        stopped_ms = clock.now_ms(process.clock)
        await process.clock.sleep(2 * election.REPORT_MS / 1000)
        reports = await client.load_server_reports(process, database)
    if running := [report for report in reports if report.at_ms > stopped_ms and report.role != election.STOPPED]:
        raise DatabaseError(
            f"expected the servers of {database.name} to stop, but {client.describe(running)}; stop those that "
            "`sixfold up` has not started, and repeat this"
        )
