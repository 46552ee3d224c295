"""Shared steps of the commands that create a database: its definition, its processes, and the files for its clients."""

from __future__ import annotations

import asyncio
import contextlib
import string
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import Annotated

import msgspec
import typer
from rich.table import Table
from rich.text import Text

from sixfold import errors
from sixfold.cli import base, output, progress, system
from sixfold.concurrency.waits import Wait
from sixfold.files import text_files
from sixfold.files.lock import FileLock
from sixfold.machine import clock as clocks
from sixfold.network import zones
from sixfold.process import Process
from sixfold_events.types.mysql import DatabaseDefined
from sixfold_events.types.zones import ZoneReported
from sixfold_functions.iam.client import open_session
from sixfold_functions.kms import client as kms
from sixfold_functions.mysql import accounts, addresses, client, connection_files, instances, topics
from sixfold_functions.mysql.cli import processes
from sixfold_functions.mysql.connection_files import ConnectionInfo
from sixfold_functions.mysql.engine import engine
from sixfold_functions.mysql.errors import DatabaseError, EngineError
from sixfold_functions.mysql.keys import Keys, unlock
from sixfold_functions.mysql.replication import protocol
from sixfold_functions.shared.zones import zone_client
from sixfold_functions.volume import client as volumes

KMS_KEY = "alias/mysql"
FIRST_PORT = 3306
ENDPOINT_TIMEOUT_S = 30.0

Name = Annotated[str, typer.Argument(help="Name of the database; not needed if there is only one.", metavar="[NAME]")]
Database = Annotated[str, typer.Option("--database", help="Name of the database; not needed if there is only one.")]
Replicas = Annotated[
    int | None, typer.Option("--replicas", min=0, max=topics.SERVERS_MAX - 1, help="Number of replicas.")
]
Port = Annotated[
    int | None,
    typer.Option("--port", min=1, max=65533, help="The first of its three ports. Default: the first free from 3306."),
]
KmsKey = Annotated[str, typer.Option("--kms-key", help="KMS key that encrypts it. The default is made if necessary.")]


def prepare(ctx: typer.Context) -> None:
    """Makes sure that MariaDB is installed and that Sixfold is running. Raises SixfoldError or `typer.Exit`."""
    with progress.report_waits():
        engine.find_programs()
    if zones.is_multi_zone() and base.find_running_system(ctx) is None:
        raise errors.UsageError(f"zone {zones.get_name()} is not running; start it: sixfold up --host 0.0.0.0")
    system.ensure_running(ctx)


def generate_server_names(count: int) -> list[str]:
    """Returns names for `count` servers: a, b, c and so on."""
    return list(string.ascii_lowercase[:count])


def find_free_port(host: str, others: Collection[DatabaseDefined], requested_port: int | None) -> int:
    """Finds three consecutive free ports and returns the first. Raises UsageError if there are none.

    The ports must start at `requested_port` if it is given. Otherwise the search goes upwards from 3306.
    """
    count = addresses.ENDPOINT_PORTS
    reason = "another database has them"
    reserved = {port for database in others for port in addresses.list_ports(database)}
    for port in [requested_port] if requested_port else range(FIRST_PORT, FIRST_PORT + 1000, count):
        if reserved.isdisjoint(range(port, port + count)):
            try:
                for candidate_port in range(port, port + count):
                    engine.listen(host, candidate_port).close()
                return port
            except EngineError as error:
                reason = str(error)
    raise errors.UsageError(f"expected three free ports from {requested_port or FIRST_PORT} on, but {reason}")


def check_server_ports(
    database: DatabaseDefined, previous: DatabaseDefined | None, others: Collection[DatabaseDefined]
) -> None:
    """Raises UsageError unless each server of `database` can listen on its fixed port, or does so under `previous`."""
    reserved = [port for defined in (database, *others) for port in addresses.list_ports(defined)]
    previous_ports = addresses.get_server_ports(previous) if previous else {}
    for server, port in addresses.get_server_ports(database).items():
        problem = ""
        if port > 65535:
            problem = "the highest port is 65535"
        elif reserved.count(port) > 1:
            problem = "an endpoint or another database has it"
        elif port != previous_ports.get(server):
            try:
                engine.listen(database.host, port).close()
            except EngineError as error:
                problem = str(error).partition(";")[0]
        if problem:
            raise errors.UsageError(
                f"expected that port {port} is free for server {server}, but {problem}; choose another --server-port"
            )


async def choose_zones(process: Process) -> list[str]:
    """Returns the zones for a new database, the home zone first; nothing in a system without zones.

    Raises UsageError unless all three are ready for it.
    """
    reports, away = await zone_client.sync(process)
    if not reports:
        return []
    if not away:  # the home zone may just have named another store
        reports, away = await zone_client.sync(process)
    home = addresses.find_home_zone(reports)
    present = [zone for zone in reports if zone not in away]
    if home not in volumes.ZONES or not set(volumes.ZONES) <= set(present):
        raise errors.UsageError(
            f"expected the zones {', '.join(volumes.ZONES)}, one of them the home zone, but found "
            f"{', '.join(present) or 'none'}; run `sixfold up` in each, with its name in SIXFOLD_ZONE"
        )
    for zone in volumes.ZONES:
        if reports[zone].problems:
            raise errors.UsageError(f"zone {zone}: {reports[zone].problems[0]}")
    check_addresses([reports[zone] for zone in volumes.ZONES])
    return sorted(volumes.ZONES, key=lambda zone: zone != home)


def check_addresses(reports: Sequence[ZoneReported]) -> None:
    """Raises UsageError if a zone has an address at which the others cannot reach it."""
    first_names = [report.names[0] for report in reports]
    is_one_machine = len({report.machine for report in reports}) == 1
    for report in reports:
        name = report.names[0]
        is_private = not is_one_machine and (engine.is_loopback(report.host) or engine.is_loopback(name))
        if is_private or first_names.count(name) > 1:
            raise errors.UsageError(
                f"expected an address of its own for zone {report.zone} that the others reach, but it listens at "
                f"{report.host} and calls itself {name}; start it with `sixfold up --host 0.0.0.0`, and with that "
                "address first in SIXFOLD_GATEWAY_NAMES"
            )


async def write_connection_info(process: Process, database: DatabaseDefined, keys: Keys) -> ConnectionInfo:
    """Writes the files for the clients of the running `database`, and warns if a zone's loss would stop it."""
    connection_info = connection_files.write(process, database, keys)
    status = await client.status(process, database)
    for problem in status.placement_problems:
        output.errors.print(Text(f"warning: {problem.description}; {problem.fix}", "yellow"))
    hosts = await _load_server_hosts(process, database) or status.endpoints
    copies = {location: len(nodes) for location, nodes in status.volume.group_by_location().items()}
    return msgspec.structs.replace(connection_info, hosts=hosts, copies=copies)


async def _load_server_hosts(process: Process, database: DatabaseDefined) -> list[str]:
    """Returns `HOST:PORT` of each server that has a fixed port and has ever run."""
    reports = await topics.load_last_reports(process, database.name)
    return [
        addresses.format_address(reports[server].host, port)
        for server, port in addresses.get_server_ports(database).items()
        if server in reports
    ]


def choose_volume_name(name: str, existing: Collection[DatabaseDefined]) -> str:
    """Returns an unused volume name for the new database `name`. Raises UsageError if that database exists.

    `existing` must include deleted databases. Their names can be used again, but the names of their volumes cannot.
    """
    topics.check_name(name)
    former = next((database for database in existing if database.name == name), None)
    if former is None:
        return f"mysql-{name}"
    if not former.deleted:
        raise errors.UsageError(f"database {name} exists; choose another name, or: sixfold mysql delete {name}")
    return format_next_volume_name(name, existing)


def format_next_volume_name(name: str, existing: Collection[DatabaseDefined]) -> str:
    """Returns a volume name that has never been used. A replacement gives volumes to other names, so all count."""
    number = max(int(database.volume.partition("-")[0].removeprefix("mysql") or 1) for database in existing)
    return f"mysql{number + 1}-{name}"


def _lock_creation(process: Process) -> contextlib.AbstractAsyncContextManager[None]:
    """Keeps two new databases from choosing the same ports, and from both creating the default KMS key."""
    lock = FileLock(process.data_dir / "mysql.creation.lock")
    return lock.hold(process.clock, activity="waiting for another command that creates a database")


async def create_data_key(ctx: typer.Context, process: Process, name: str, kms_key: str) -> tuple[str, bytes, Keys]:
    """Creates the data key of a new database with KMS.

    Returns the ARN of the KMS key, the encrypted data key, and the secrets that are derived from the data key.
    """
    credentials = await open_session(base.get_settings(ctx).data_dir)
    async with (
        _lock_creation(process),
        kms.KmsClient(process.require_bus(), credentials, clock=process.clock) as service,
    ):
        try:
            response = await service.generate_data_key(kms_key, {"database": name})
        except kms.KmsError as error:
            if (error.code, kms_key) != ("NotFoundException", KMS_KEY):
                raise
            await service.create_key(alias=KMS_KEY, description="Encrypts MySQL databases")
            response = await service.generate_data_key(kms_key, {"database": name})
    return response.key_id, response.ciphertext_blob, Keys(response.plaintext)


async def add(
    process: Process, database: DatabaseDefined, *, previous: DatabaseDefined | None, requested_port: int | None
) -> DatabaseDefined:
    """Gives the new `database` free ports, stores it, and returns it. `previous` is a deleted one with its name.

    Raises UsageError if its ports are in use, and DatabaseError if another command has taken its name.
    """
    async with _lock_creation(process):
        others = (await topics.load_definitions(process.require_bus(), process.registry)).values()
        database = msgspec.structs.replace(database, port=find_free_port(database.host, others, requested_port))
        check_server_ports(database, None, others)
        await topics.define(process, database, previous=previous)
    return database


async def start(process: Process, database: DatabaseDefined) -> None:
    """Starts the processes of the stored `database` in the running system, and waits for its primary."""
    started_at_ms = clocks.now_ms(process.clock)
    away = await processes.start(process, database, processes.list_prefixes(database))
    processes.warn_about_away(away)
    await client.wait_for_primary(process, database, timeout_s=processes.START_TIMEOUT_S, since_ms=started_at_ms)
    reports = await zone_client.load_reports(process.require_bus())
    for zone in database.zones:
        if zone in reports and zone not in away:
            await _check_endpoint(process, database, reports[zone])


async def _check_endpoint(process: Process, database: DatabaseDefined, zone: ZoneReported) -> None:
    """Raises DatabaseError unless the endpoint in `zone` leads to `database`. Another program may have its port."""
    keys = await unlock(process, database, wait=False)
    address = zone.names[0], database.port
    password = keys.derive_password(accounts.OPERATOR)
    reason = "it does not respond"
    with Wait(f"connecting through zone {zone.zone}"), contextlib.suppress(TimeoutError):
        async with asyncio.timeout(ENDPOINT_TIMEOUT_S):
            while True:
                try:
                    (await protocol.connect(address, accounts.OPERATOR, password, keys.client_context())).close()
                    return
                except DatabaseError as error:
                    reason = str(error)
                await process.clock.sleep(1.0)
    raise DatabaseError(
        f"{database.name} runs, but not at {addresses.format_address(*address)} in zone {zone.zone}: {reason}. Check "
        f"the firewall and `sixfold logs mysql.endpoint.{database.name}` there, or repeat `create` with another --port"
    )


async def delete(process: Process, database: DatabaseDefined) -> None:
    """Ends the processes of `database`, and deletes all but its backup. A zone that is away does its part later."""
    await topics.define(process, msgspec.structs.replace(database, deleted=True), previous=database)
    if away := await processes.remove(process, processes.list_prefixes(database)):
        processes.warn_about_away(away)
    else:
        await instances.delete_data(process, database)


def format_option_file(**options: object) -> bytes:
    """Returns an option file for MariaDB's clients."""
    escaped = {name: str(value).replace("\\", "\\\\").replace('"', '\\"') for name, value in options.items()}
    return "".join(["[client]\n", *(f'{name}="{value}"\n' for name, value in escaped.items())]).encode()


def read_password_file(path: Path) -> str:
    """Returns the password in the file `path`. Raises UsageError."""
    try:
        password = text_files.read(path, chars_max=1024).rstrip("\n")
    except OSError as error:
        raise errors.UsageError(f"expected a text file at {path}, found: {type(error).__name__}") from None
    if not password or not password.isprintable() or len(password) > 256:
        raise errors.UsageError(f"expected a password of one line with up to 256 characters in {path}")
    return password


def render_connection_info(connection_info: ConnectionInfo) -> Table:
    """Formats how to reach a database."""
    table = Table.grid(padding=(0, 2))
    table.add_column(style="bold")
    table.add_column(overflow="fold")
    table.add_row("primary", output.escape_markup(connection_info.dsn))
    table.add_row("replicas", output.escape_markup(connection_info.replicas_dsn))
    if connection_info.hosts:
        table.add_row("list of hosts", output.escape_markup(",".join(connection_info.hosts)))
    copies = ", ".join(f"{location} has {count}" for location, count in connection_info.copies.items())
    table.add_row("copies", output.escape_markup(copies))
    table.add_row("password in", output.escape_markup(connection_info.password_file))
    table.add_row("TLS with", output.escape_markup(connection_info.ca_file))
    for user, action in connection_info.changed_users.items():
        table.add_row("user", output.escape_markup(f"{user}: {action}"))
    table.add_row("try it", f"sixfold mysql shell {connection_info.name}")
    return table
