"""`sixfold mysql …`: create, status, list, promote, shell and delete."""

from __future__ import annotations

import contextlib
import os
from pathlib import Path
from typing import Annotated, Any

import msgspec
import typer
from rich.console import Group, RenderableType
from rich.table import Table
from rich.text import Text

from sixfold import errors
from sixfold.cli import base, output
from sixfold.cli.command import Result, command
from sixfold.cli.progress import report_waits
from sixfold.concurrency.waits import Wait
from sixfold.machine import platform
from sixfold.process import Process
from sixfold_events.types.mysql import DatabaseDefined
from sixfold_functions.mysql import (
    accounts,
    addresses,
    checks,
    client,
    connection_files,
    election,
    instances,
    keys,
    primary_connection,
    topics,
)
from sixfold_functions.mysql.cli import (
    backups,
    creation,
    importing,
    processes,
    queries,
    replacement,
    restart,
    rows,
    settings,
    users,
    verify,
)
from sixfold_functions.mysql.cli.creation import Name
from sixfold_functions.mysql.endpoint import proxy_protocol
from sixfold_functions.mysql.engine import engine
from sixfold_functions.mysql.replication import binlog
from sixfold_functions.shared.zones import zone_client
from sixfold_functions.volume import client as volumes

app = typer.Typer(
    no_args_is_help=True,
    help="MySQL databases: MariaDB, with commits that four of six copies have.",
    epilog="Example:  sixfold mysql create shop",
)
app.command("list-backups")(backups.backups)
for _command in (backups.snapshot, backups.retain, backups.restore, backups.clone, replacement.replace, verify.verify):
    app.command()(_command)
command(app)(queries.queries)
app.add_typer(rows.app, name="rows")
app.add_typer(settings.app, name="settings")
app.add_typer(users.users_app, name="users")
app.add_typer(users.schemas_app, name="schemas")
app.command("import")(importing.import_dump)
app.command("rotate")(users.rotate)
app.command("update-time-zones")(users.update_time_zones)

_NODE_SYMBOLS = {"up": ("●", "green"), "down": ("○", "red"), "unknown": ("?", "yellow")}
_NODE_STATES = {"down": "ended", "unknown": "no reply", "catching up": "catching up, which is normal under writes"}
_COLORS = {election.PRIMARY: "green", election.REPLICA: "green", election.STOPPED: "red", client.SILENT: "red"}


@command(app)
def create(
    ctx: typer.Context,
    name: Annotated[str, typer.Argument(help="Name of the database, and of its first schema.")] = "main",
    replicas: creation.Replicas = None,
    port: creation.Port = None,
    host: Annotated[
        str | None, typer.Option("--host", help="Address to listen on. Beyond loopback, clients must use TLS.")
    ] = None,
    server_port: Annotated[
        int | None,
        typer.Option(
            "--server-port",
            min=0,
            max=65535,
            help="Give the servers fixed ports from this one on, for a driver's list of hosts. 0 turns that off.",
        ),
    ] = None,
    buffer_pool_mb: Annotated[
        int | None, typer.Option("--buffer-pool-mb", min=32, max=1 << 22, help="InnoDB's cache on each server.")
    ] = None,
    failover_ms: Annotated[
        int | None,
        typer.Option("--failover-ms", min=500, max=600_000, help="Silence of the primary before a replica takes over."),
    ] = None,
    proxy_networks: Annotated[
        str | None,
        typer.Option("--proxy-networks", help="Networks of endpoints on other machines that may name their clients."),
    ] = None,
    kms_key: creation.KmsKey = creation.KMS_KEY,
) -> Result:
    """Make a database with a primary and one replica, or change one. Prints how to reach it.

    Starts the system if none runs. From then on, `sixfold up` starts the database too. In a system with zones, each
    zone gets two copies, a server and an endpoint.

    Example:  sixfold mysql create shop --replicas 2
    """
    topics.check_name(name)
    creation.prepare(ctx)
    servers = None if replicas is None else creation.generate_server_names(replicas + 1)
    options = {
        "servers": servers,
        "port": port,
        "host": host,
        "server_port": server_port,
        "buffer_pool_mb": buffer_pool_mb,
        "failover_ms": failover_ms,
        "proxy_networks": None if proxy_networks is None else proxy_protocol.parse_networks(proxy_networks),
    }
    changes = {field: value for field, value in options.items() if value is not None}
    connection_info = base.run(_bring_up(ctx, name, changes, kms_key))
    return Result(connection_info, creation.render_connection_info(connection_info))


async def _bring_up(
    ctx: typer.Context, name: str, changes: dict[str, Any], kms_key: str
) -> connection_files.ConnectionInfo:
    async with base.process(ctx) as process, topics.lock_database(process, name):
        existing = await topics.load_definitions(process.require_bus(), process.registry, deleted=True)
        previous = existing.get(name)
        others = [other for other in existing.values() if other is not previous]
        if previous is None or previous.deleted:
            zones = await creation.choose_zones(process)
            _check_host(zones, changes)
            volume = creation.choose_volume_name(name, existing.values())
            arn, data_key, secrets = await creation.create_data_key(ctx, process, name, kms_key)
            servers = creation.generate_server_names(max(len(zones), 2))
            fields = {"name": name, "origin": name, "servers": servers, "zones": zones, **changes}
            database = DatabaseDefined(volume=volume, kms_key=arn, data_key=data_key, **fields)
            database = await creation.add(process, database, previous=previous, requested_port=changes.get("port"))
        else:
            zones = await _choose_zones_of_existing(process, previous)
            _check_host(zones, changes)
            is_moving = bool(zones) and not previous.zones
            if is_moving:
                changes.setdefault("servers", creation.generate_server_names(max(len(zones), len(previous.servers))))
            database = msgspec.structs.replace(previous, zones=zones or previous.zones, **changes)
            creation.check_server_ports(database, previous, others)
            secrets = await keys.unlock(process, database, wait=False)
            if is_moving:  # two servers must never have the same name
                await client.promote(process, previous, previous.servers[0])  # only its files stay
                single = msgspec.structs.replace(previous, servers=previous.servers[:1])
                await _apply_settings(process, previous, single, others)
                previous = single
            await _apply_settings(process, previous, database, others)
        await creation.start(process, database)
        return await creation.write_connection_info(process, database, secrets)


async def _choose_zones_of_existing(process: Process, database: DatabaseDefined) -> list[str]:
    """Returns the zones for the servers of `database`. They follow its copies, which only the operator moves."""
    bus = process.require_bus()
    reports = await zone_client.load_reports(bus)
    if not reports:
        return []
    if database.zones:
        return database.zones
    is_spread = await volumes.is_spread(bus, process.registry, database.volume, addresses.find_home_zone(reports))
    return await creation.choose_zones(process) if is_spread else []


async def _has_unfinished_move(process: Process, database: DatabaseDefined) -> bool:
    """Whether the first server still has the address from before the database was moved into the zones."""
    reports = await zone_client.load_reports(process.require_bus())
    first, *_ = await client.load_server_reports(process, database)
    zone = reports.get(addresses.get_server_zone(database, first.server))
    return zone is not None and first.host not in ("", zone.names[0])


def _check_host(zones: list[str], changes: dict[str, Any]) -> None:
    if zones and "host" in changes:
        raise errors.UsageError("in zones, a database listens at the --host of each `sixfold up`; omit --host")


async def _apply_settings(
    process: Process, previous: DatabaseDefined, database: DatabaseDefined, others: list[DatabaseDefined]
) -> None:
    """Stores a database's new settings, and stops or restarts the processes that the change affects."""
    name = database.name
    await restart.hand_over(
        process, previous, [server for server in previous.servers if server not in database.servers]
    )
    if (previous.host, previous.port) != (database.host, database.port):
        await processes.remove(process, [f"mysql.endpoint.{name}"])
        try:
            creation.find_free_port(database.host, others, database.port)
        except errors.UsageError:
            await creation.start(process, previous)
            raise
    await topics.define(process, database, previous=previous)
    if removed := [server for server in previous.servers if server not in database.servers]:
        await processes.remove(process, [processes.get_server_process(database, server) for server in removed])
        await instances.delete_removed_servers(process, database)
    if previous.zones != database.zones:
        await processes.start(process, database, [f"mysql.endpoint.{name}"], restart=True)
    has_changed = msgspec.structs.replace(previous, servers=database.servers, port=database.port) != database
    if has_changed or await _has_unfinished_move(process, database):
        try:
            await restart.restart_servers(process, database)
        except BaseException:
            # With the earlier settings stored, the same command finds the change again and completes it.
            applied = {field: getattr(database, field) for field in ("servers", "host", "port", "zones")}
            await topics.define(process, msgspec.structs.replace(previous, **applied), previous=database)
            raise


@command(app)
async def status(process: Process, name: Name = "") -> Result:
    """Show the primary, the replicas with their lag and GTIDs, and the quorum.

    Example:  sixfold mysql status shop
    """
    database = await topics.load_definition(process, name)
    database_status = await client.status(process, database)
    return Result(database_status, _render_status(database_status))


def _render_status(database_status: client.DatabaseStatus) -> RenderableType:
    table = Table("server", "role", "address", "GTID", "behind", "", box=None)
    durable = binlog.parse_gtid(database_status.gtid).sequence
    for server in database_status.servers:
        behind = max(durable - binlog.parse_gtid(server.gtid).sequence, 0)
        lag = f"{behind:,} commits, {server.lag_ms:,} ms" if server.role == election.REPLICA and server.gtid else ""
        role = Text(server.role, style=_COLORS.get(server.role, "yellow"))
        address = f"{server.host}:{server.port}" if server.port else ""
        notes = client.format_notes(server)
        table.add_row(server.server, role, *map(output.escape_markup, (address, server.gtid, lag, notes)))
    title = Text(f"database {database_status.name} at {database_status.address}", style="bold")
    tables_without_key = [name for server in database_status.servers for name in server.tables_without_key]
    key_warning = Text(f"without a primary key, which slows replicas down: {', '.join(tables_without_key)}", "yellow")
    return Group(
        title,
        table,
        *([key_warning] if tables_without_key else []),
        *(Text(warning, style="yellow") for warning in checks.list_warnings(database_status)),
        _render_quorum(database_status),
        *_render_legend(database_status),
        Text("backup: ") + backups.format_check(database_status.backup_check),
    )


def _render_legend(database_status: client.DatabaseStatus) -> list[Text]:
    """Explains the symbols of the storage nodes, unless all are up."""
    states = sorted({node.state for node in database_status.volume.nodes})
    entries = (Text.assemble(_get_node_symbol(state), f" {_NODE_STATES.get(state, state)}") for state in states)
    return [] if states == ["up"] else [Text(", ").join(entries)]


def _get_node_symbol(state: str) -> tuple[str, str]:
    return _NODE_SYMBOLS.get(state, ("◐", "yellow"))


def _render_quorum(database_status: client.DatabaseStatus) -> Text:
    line = Text()
    for location, nodes in database_status.volume.group_by_location().items():
        line.append(f"{location} ")
        for node in nodes:
            line.append(*_get_node_symbol(node.state))
        line.append("  ")
    count = f"{database_status.volume.responding_nodes} of {len(database_status.volume.nodes)} nodes respond, and a commit needs 4"
    if database_status.volume.is_quorum_unknown:
        return line.append(f"{count}: commits wait, unless the others are only slow. See: sixfold doctor", "yellow")
    if not database_status.volume.writable:
        return line.append(
            f"{count}: commits wait. See: sixfold volume status --volume {database_status.volume.volume}", "red"
        )
    if not database_status.primary:
        return line.append(f"{count}, but there is no primary", "red")
    return line.append(f"{count}; durable to {database_status.gtid}")


@command(app, "list")
async def list_all(process: Process) -> Result:
    """List the databases.

    Example:  sixfold mysql list
    """
    statuses = await client.list_statuses(process)
    table = Table("database", "address", "primary", "replicas", "quorum", box=None)
    for database_status in statuses:
        replicas = sum(server.role == election.REPLICA for server in database_status.servers)
        table.add_row(
            database_status.name,
            output.escape_markup(database_status.address),
            database_status.primary or "none",
            str(replicas),
            _render_quorum(database_status),
        )
    return Result(statuses, table if statuses else "no databases; make one: sixfold mysql create")


@command(app)
async def promote(
    process: Process,
    name: Name = "",
    server: Annotated[str, typer.Option("--server", help="The replica. Default: the one with the least lag.")] = "",
    timeout_s: Annotated[
        float, typer.Option("--timeout", min=1, help="Seconds that the replica may need to catch up.")
    ] = client.SWITCHOVER_TIMEOUT_S,
) -> Result:
    """Make a replica the primary. No commit is lost; open transactions are rolled back.

    The primary keeps serving until the replica has caught up.

    Example:  sixfold mysql promote shop --server b
    """
    database = await topics.load_definition(process, name)
    primary = await client.promote(process, database, server, timeout_s=timeout_s)
    return Result({"primary": primary}, f"server {primary} is the primary")


@app.command()
def shell(
    ctx: typer.Context,
    name: Name = "",
    execute: Annotated[str, typer.Option("--execute", "-e", help="Run these statements, and end.")] = "",
    operator: Annotated[
        bool, typer.Option("--operator", help="With all privileges. They allow commits that are not durable.")
    ] = False,
) -> None:
    """Open MariaDB's own client at the primary. It also reads statements from standard input.

    If you have changed the password of `admin` with SET PASSWORD, put it into $MYSQL_PWD.

    Example:  sixfold mysql shell shop -e "SHOW TABLES"
    """

    async def build_options() -> bytes:
        async with base.process(ctx) as process:
            database, secrets = await primary_connection.load_database(process, name)
            connection_info = connection_files.write(process, database, secrets)
            if operator:
                user = accounts.OPERATOR
                password = secrets.derive_password(accounts.OPERATOR)
                connection, address = await primary_connection.connect(process, database, secrets)
                connection.close()
            else:
                user = accounts.ADMIN
                connection, address, password = await primary_connection.connect_as_admin(process, database, secrets)
                connection.close()
        options: dict[str, object] = {"user": user, "password": password, "default_character_set": "utf8mb4"}
        if isinstance(address, Path):
            directory = platform.open_path(address.parent)  # the whole path may be too long for a socket's address
            os.set_inheritable(directory, True)
            return creation.format_option_file(**options, socket=platform.get_descriptor_path(directory) / address.name)
        options |= {"host": address[0], "port": address[1], "ssl_ca": connection_info.ca_file}
        options |= {"protocol": "tcp", "ssl_verify_server_cert": 1}
        return creation.format_option_file(**options, **({} if operator else {"database": connection_info.schema}))

    content = base.run(build_options())
    with report_waits():
        programs = engine.find_programs()
    with keys.open_memory_file(content) as descriptor:
        os.set_inheritable(descriptor, True)
        argv = [programs.path("mariadb"), f"--defaults-file={platform.get_descriptor_path(descriptor)}"]
        argv += [f"--execute={execute}"] if execute else []
        os.execve(argv[0], argv, {**os.environ, **programs.environment})  # noqa: S606 (no shell is wanted)


@command(app)
async def delete(
    ctx: typer.Context,
    name: Annotated[str, typer.Argument(help="Name of the database.")],
    yes: Annotated[bool, typer.Option("--yes", help="Do not ask.")] = False,
) -> Result:
    """Delete a database with its servers and its volume. Its backup stays.

    Example:  sixfold mysql delete experiment --yes
    """
    topics.check_name(name)  # an empty name would select the only database
    result = Result({"deleted": name}, f"database {name} is deleted")
    async with base.process(ctx) as process, topics.lock_database(process, name):
        former = (await topics.load_definitions(process.require_bus(), process.registry, deleted=True)).get(name)
        if former and former.deleted and volumes.get_node_directory(process.data_dir, former.volume, "").exists():
            await creation.delete(process, former)  # an earlier command has not finished
            return result
        database = await topics.load_definition(process, name)
        with Wait(""):
            if not yes and not typer.confirm(f"Delete the database {database.name} with all its data?", err=True):
                raise errors.UsageError("nothing was deleted")
        with Wait("stopping its processes"):
            await processes.remove(process, [f"mysql.endpoint.{database.name}"])
            with contextlib.suppress(errors.SixfoldError):  # the last seconds stay restorable too
                await volumes.Backup(process, database.volume).complete(backups.DELETE_TIMEOUT_S)
            await creation.delete(process, database)
    return result
