"""Shared steps of the commands that create a database: its definition, its processes, and the files for its clients."""

from __future__ import annotations

import asyncio
import shutil
import string
import subprocess
import sys
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import Annotated

import typer
from rich.table import Table

from sixfold import clock as clocks
from sixfold import errors
from sixfold.cli import base, output, progress
from sixfold.concurrency.tasks import race
from sixfold.concurrency.waits import Wait
from sixfold.process import Process
from sixfold.supervisor import control
from sixfold_events.types.mysql import DatabaseDefined
from sixfold_functions.iam.client import open_session
from sixfold_functions.kms import client as kms
from sixfold_functions.mysql import addresses, client, engine, topics
from sixfold_functions.mysql.connection_files import ConnectionInfo
from sixfold_functions.mysql.errors import EngineError
from sixfold_functions.mysql.keys import Keys
from sixfold_functions.mysql.rows import progress as row_progress
from sixfold_functions.volume import client as volumes

KMS_KEY = "alias/mysql"
FIRST_PORT = 3306
START_TIMEOUT_S = 600.0
"""Time limit for the start of a database. A server may have to apply much of the log."""
_WATCH_S = 0.25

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
    if base.find_running_system(ctx) is None:
        settings = base.get_settings(ctx)
        location_args = ("--data-dir", str(settings.data_dir), "--bus", settings.bus_url)
        apps = [arg for app in settings.apps for arg in ("--app", app)]
        command = (sys.executable, "-P", "-m", "sixfold", *location_args, *apps, "up", "--detach", "--json")
        if code := subprocess.run(command, stdout=subprocess.DEVNULL, check=False).returncode:
            raise typer.Exit(code)
        output.errors.print("started the system; stop it with: sixfold down")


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


async def load_hosts(process: Process, database: DatabaseDefined) -> list[str]:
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
    return f"mysql{int(former.volume.partition('-')[0].removeprefix('mysql') or 1) + 1}-{name}"


async def create_data_key(ctx: typer.Context, process: Process, name: str, kms_key: str) -> tuple[str, bytes, Keys]:
    """Creates the data key of a new database with KMS.

    Returns the ARN of the KMS key, the encrypted data key, and the secrets that are derived from the data key.
    """
    credentials = await open_session(base.get_settings(ctx).data_dir)
    async with kms.KmsClient(process.require_bus(), credentials, clock=process.clock) as service:
        try:
            response = await service.generate_data_key(kms_key, {"database": name})
        except kms.KmsError as error:
            if (error.code, kms_key) != ("NotFoundException", KMS_KEY):
                raise
            await service.create_key(alias=KMS_KEY, description="Encrypts MySQL databases")
            response = await service.generate_data_key(kms_key, {"database": name})
    return response.key_id, response.ciphertext_blob, Keys(response.plaintext)


async def list_processes(process: Process, name: str) -> list[str]:
    """Returns the names of the processes that the running system has for the database `name`."""
    statuses = (await control.send_request(process.data_dir, "status")).processes
    return [status.name for status in statuses if status.name.split(".")[:3:2] == ["mysql", name]]


async def start(process: Process, database: DatabaseDefined) -> None:
    """Stores `database`, starts its processes in the running system, and waits for its primary."""
    await topics.define(process, database)
    started_at_ms = clocks.now_ms(process.clock)
    await control.send_request(process.data_dir, "plan")
    await start_processes(process, database, await list_processes(process, database.name))
    await client.wait_for_primary(process, database, timeout_s=START_TIMEOUT_S, since_ms=started_at_ms)


async def start_processes(process: Process, database: DatabaseDefined, names: Sequence[str]) -> None:
    """Starts the processes `names` of `database`, and waits until they are ready.

    Raises DatabaseError as soon as one of these servers fails again and again, and ControlError if a process crashes.
    """
    process_names = {server: f"mysql.server.{database.name}.{server}" for server in database.servers}
    starting = {server for server, name in process_names.items() if name in names}

    async def watch_servers() -> None:
        while True:
            servers = [
                report for report in await client.load_server_reports(process, database) if report.server in starting
            ]
            for report in servers:
                if client.is_failing(report) and report.at_ms >= started_at_ms:
                    raise client.failing_error(database, report)
            wait.update(client.describe(servers))
            await process.clock.sleep(_WATCH_S)

    async def start_all() -> None:
        await control.send_request(process.data_dir, "start", names, timeout_s=START_TIMEOUT_S)

    with Wait(f"starting database {database.name}") as wait:
        for report in await client.load_server_reports(process, database):
            if report.failures and report.server in starting:  # the cause may be fixed, so try again immediately
                await control.send_request(process.data_dir, "stop", [process_names[report.server]])
        started_at_ms = clocks.now_ms(process.clock)
        await race(start_all(), watch_servers())


async def remove_processes(process: Process, names: Collection[str]) -> None:
    """Stops the processes `names`, and takes them off the system's list."""
    await asyncio.gather(*(control.remove(process.data_dir, name) for name in names))


async def delete_data(process: Process, database: DatabaseDefined) -> None:
    """Deletes the volume, the topics and the files of `database`, but not its backup. Remove its processes first."""
    bus = process.require_bus()
    await volumes.delete_volume(bus, process.data_dir, database.volume)
    own_topics = {
        topics.build_servers_topic(database.name).name,
        row_progress.build_checkpoint_topic(database.name).name,
    }
    for topic in await bus.topics(own_topics):
        await bus.delete_topic(topic)
    await asyncio.to_thread(
        shutil.rmtree, topics.get_database_directory(process.data_dir, database.name), ignore_errors=True
    )


def format_option_file(**options: object) -> bytes:
    """Returns an option file for MariaDB's clients."""
    escaped = {name: str(value).replace("\\", "\\\\").replace('"', '\\"') for name, value in options.items()}
    return "".join(["[client]\n", *(f'{name}="{value}"\n' for name, value in escaped.items())]).encode()


def read_password_file(path: Path) -> str:
    """Returns the password in the file `path`. Raises UsageError."""
    try:
        with path.open() as file:
            password = file.read(1024).rstrip("\r\n")
    except (OSError, UnicodeError) as error:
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
    table.add_row("password in", output.escape_markup(connection_info.password_file))
    table.add_row("TLS with", output.escape_markup(connection_info.ca_file))
    table.add_row("try it", f"sixfold mysql shell {connection_info.name}")
    return table
