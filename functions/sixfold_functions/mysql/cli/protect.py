"""`sixfold mysql protect`: makes the commits of an external MariaDB server durable in a volume.

It checks the server, starts the processes that record its binlog ("recorders"), and stores a dump as the first
snapshot. Then it makes each commit wait until it is recorded.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import shutil
import ssl
import subprocess
import sys
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Annotated

import msgspec
import typer
from rich.console import Group, RenderableType
from rich.table import Table
from rich.text import Text

from sixfold import clock as clocks
from sixfold import errors, platform
from sixfold.cli import base, output, progress
from sixfold.cli.command import Result, command
from sixfold.concurrency.waits import Wait
from sixfold.files import private_files
from sixfold.files.lock import FileLock, LockHeldError
from sixfold.process import Process
from sixfold_events.types.mysql import DatabaseDefined, DatabaseServerReported, ExternalPrimary
from sixfold_functions.mysql import accounts, client, election, engine, keys, protect, topics
from sixfold_functions.mysql.access import PASSWORD_VARIABLE
from sixfold_functions.mysql.backup import gaps, snapshots
from sixfold_functions.mysql.cli import creation, processes
from sixfold_functions.mysql.errors import DatabaseError
from sixfold_functions.mysql.replication import binlog
from sixfold_functions.mysql.replication.log import TransactionLog
from sixfold_functions.volume import client as volumes

DEFAULT_NAME = "protected"
WAIT_S = 120.0
"""How long the command waits for a recorder that makes no progress."""
RELEASE = f"SET GLOBAL {protect.SEMI_SYNC}=OFF"
_FILE_BYTES_MAX = 500_000
_LARGE = "--max-allowed-packet=1G"
_DUMP = (
    # With --master-data, the dump sets its own GTID on the server that loads it.
    *("--all-databases", "--single-transaction", "--master-data=1", "--gtid", "--routines", "--events"),
    *("--dump-history", "--hex-blob", "--default-character-set=utf8mb4", "--ignore-table=mysql.gtid_slave_pos", _LARGE),
)
_LOAD = (
    # The dump comes from outside, so the client must not run commands or read files for it.
    *("--binary-mode", "--local-infile=0", "--skip-reconnect", "--skip-print-query-on-error", _LARGE),
    "--init-command=SET sql_log_bin=0, enforce_storage_engine=NULL",
)
_MARKS = {"ok": ("✓", "green"), "warning": ("!", "yellow"), "failed": ("✗", "red")}


class ProtectResult(msgspec.Struct, frozen=True):
    """The result of `sixfold mysql protect`: the checks of the server, and the name of the database."""

    checks: list[protect.Check]
    name: str = ""
    """The database that protects the server; empty if it was only checked."""


@command()
def protect_server(
    ctx: typer.Context,
    address: Annotated[str, typer.Argument(metavar="HOST[:PORT]", help="The MariaDB server.")],
    user: Annotated[str, typer.Option("--user", help="Its user for the recorder.")] = "recorder",
    password_file: Annotated[
        Path | None, typer.Option("--password-file", help=f"Default: ${PASSWORD_VARIABLE}, or a prompt.")
    ] = None,
    ca_file: Annotated[
        Path | None, typer.Option("--ca-file", help="Use TLS, and trust these certificates. Needed beyond loopback.")
    ] = None,
    name: Annotated[str, typer.Option("--name", help=f"Name of the database. Default: {DEFAULT_NAME}.")] = "",
    only_check: Annotated[bool, typer.Option("--check", help="Only check the server; change nothing.")] = False,
    kms_key: creation.KmsKey = creation.KMS_KEY,
) -> Result:
    """Make the commits of your own MariaDB durable in six copies. From then on, they wait while Sixfold is down.

    Run it again to continue after an interruption, or to change the password. `sixfold mysql delete` undoes it.

    Example:  sixfold mysql protect db.example.com --ca-file ca.pem --check
    """
    topics.check_name(name or DEFAULT_NAME)
    server = _parse_server(address, user, ca_file)
    password = _read_password(password_file, user)
    with progress.report_waits():
        version = engine.find_programs().version("mariadbd")
    checks, state = base.run(_examine(server, password, version))
    has_failed = any(check.state == "failed" for check in checks)
    outcome = ProtectResult(checks)
    if state is not None and not has_failed and not only_check:
        creation.prepare(ctx)
        outcome = ProtectResult(checks, base.run(_protect(ctx, name, kms_key, server, password, state)))
    error = DatabaseError("the server does not meet all requirements; fix those that failed, and run this again")
    return Result(outcome, _render_outcome(outcome), error=error if has_failed else None)


def _read(path: Path) -> str:
    try:
        with path.open() as file:
            return file.read(_FILE_BYTES_MAX)
    except (OSError, UnicodeError) as error:
        raise errors.UsageError(f"expected a text file at {path}, found: {error}") from None


def _parse_server(address: str, user: str, ca_file: Path | None) -> ExternalPrimary:
    match = re.fullmatch(r"(?:\[([0-9a-fA-F:.]+)\]|((?:[\w-]{1,63}\.)*[\w-]{1,63}))(?::(\d{1,5}))?", address, re.ASCII)
    if match is None or not 0 < (port := int(match[3] or creation.FIRST_PORT)) < 1 << 16:
        raise errors.UsageError("expected HOST, HOST:PORT or [IPV6]:PORT, without a user or a password")
    host = match[1] or match[2]
    ca_pem = ""
    if ca_file is not None:
        # Only certificates are stored, also if the file has a private key.
        ca_pem = "\n".join(re.findall(r"-+BEGIN CERTIFICATE-+[^-]+-+END CERTIFICATE-+", _read(ca_file)))
        try:
            ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_verify_locations(cadata=ca_pem)
        except (ssl.SSLError, ValueError, TypeError):
            raise errors.UsageError(f"expected certificates in PEM format in {ca_file}, found none") from None
    elif not engine.is_loopback(host):
        raise errors.UsageError(f"{host} is not a loopback address, so it needs TLS; add --ca-file")
    return ExternalPrimary(host=host, port=port, user=user, sealed_password=b"", ca_pem=ca_pem)


def _read_password(path: Path | None, user: str) -> str:
    password = _read(path).rstrip("\r\n") if path else os.environ.get(PASSWORD_VARIABLE, "")
    if not password and not path and sys.stdin.isatty():
        password = typer.prompt(f"Password of {user}", hide_input=True, err=True)
    if not password or not password.isprintable():
        raise errors.UsageError(f"expected a password of one line in --password-file or in ${PASSWORD_VARIABLE}")
    return password


async def _examine(
    server: ExternalPrimary, password: str, version: str
) -> tuple[list[protect.Check], protect.ServerState | None]:
    with Wait("checking the server"):
        async with protect.connect(server, password) as connection:
            return await protect.examine(connection, version)


def _render_outcome(outcome: ProtectResult) -> RenderableType:
    table = Table("", "requirement", "found", "why it matters", box=None)
    for column in table.columns:
        column.overflow = "fold"
    for check in outcome.checks:
        reason = Text(check.reason, style="dim" if check.state == "ok" else "")
        if check.fix:
            reason.append(f"\n{output.escape_control(check.fix)}", style="bold")
        table.add_row(Text(*_MARKS[check.state]), check.name, output.escape_markup(check.actual), reason)
    if not outcome.name:
        return table
    return Group(
        table,
        Text(f"\nThe server is protected as the database {outcome.name}.", style="bold green"),
        Text("From now on, its commits wait while Sixfold is down or has no quorum.", style="bold"),
        Text(f"To keep it protected after a restart, add to its option file: {protect.SEMI_SYNC}=ON"),
        Text(f"To end this: sixfold mysql delete {outcome.name}"),
        Text(f"In an emergency, on the server: {RELEASE};"),
    )


def render_protection(status: client.DatabaseStatus) -> Text:
    """Returns a short status text: whether Sixfold protects the commits of the user's own MariaDB server."""
    return Text("yours, NOT PROTECTED", style="bold red") if status.problem else Text("yours, protected", style="green")


def render_status(status: client.DatabaseStatus) -> RenderableType:
    """Formats the status of an external database for the terminal.

    An external database is a user's own MariaDB server, whose binlog Sixfold records.
    """
    table = Table("server", "role", "", box=None)
    for server in status.servers:
        role = {election.PRIMARY: "recorder", election.REPLICA: "standby"}.get(server.role, server.role)
        table.add_row(
            server.server, role, "" if server.server == status.primary else output.escape_markup(server.message)
        )
    title = Text.assemble(
        (f"database {status.name} at {status.host}:{status.port}: ", "bold"), render_protection(status)
    )
    return Group(title, *([Text(output.escape_control(status.problem), style="red")] if status.problem else []), table)


async def _protect(
    ctx: typer.Context, name: str, kms_key: str, server: ExternalPrimary, password: str, state: protect.ServerState
) -> str:
    """Sets up the recording of the external `server`, and returns the name of its database in Sixfold.

    Skips the steps that are already done. Only the last step makes the server's commits wait until they are recorded.
    """
    async with base.process(ctx) as process:
        existing = await topics.load_definitions(process.require_bus(), process.registry, deleted=True)
        former = next(
            (
                definition
                for definition in existing.values()
                if not definition.deleted and _is_protecting(definition, server)
            ),
            None,
        )
        if former is not None and name in ("", former.name):
            database = former
            secrets = await keys.unlock(process, former, wait=False)
        elif former is not None or state.has_recorder:
            raise errors.UsageError(
                f"expected a server without a recorder, but {former.name if former else 'another database'} protects "
                "it; delete that first"
            )
        else:
            name = name or DEFAULT_NAME
            volume = creation.choose_volume_name(name, existing.values())
            await creation.choose_zones(process)  # for its copies; only the home zone is known to reach the server
            arn, data_key, secrets = await creation.create_data_key(ctx, process, name, kms_key)
            database = DatabaseDefined(
                name=name,
                origin=name,
                volume=volume,
                kms_key=arn,
                data_key=data_key,
                servers=creation.generate_server_names(2),
            )
        sealed = secrets.seal(protect.PASSWORD, password.encode())
        database = msgspec.structs.replace(database, external=msgspec.structs.replace(server, sealed_password=sealed))
        await topics.define(process, database, previous=existing.get(database.name))
        if (
            former
            and former.external
            and _decrypt_login(former.external, secrets) != (server.user, password, server.ca_pem)
        ):
            await processes.remove(process, [f"mysql.server.{former.name}"])
        await creation.start(process, database)
        await _wait_for_recorder(process, database, server, password)
        if not await volumes.Snapshots(process, database.volume).all() or await gaps.load_open(
            process, database.volume
        ):
            await _create_first_snapshot(process, database, secrets, server, password)
            await _wait_for_recorder(process, database, server, password)
        async with protect.connect(server, password) as connection, protect.limit_response_time():
            await connection.execute(f"SET GLOBAL {protect.SEMI_SYNC}=ON")
        output.errors.print("commits of the server now wait for Sixfold")
        started_at_ms = clocks.now_ms(process.clock)
        async for recorder in _poll_recorder(process, database):
            if recorder.at_ms >= started_at_ms and not recorder.message:
                break
        return database.name


def _is_protecting(database: DatabaseDefined, server: ExternalPrimary) -> bool:
    return database.external is not None and (database.external.host, database.external.port) == (
        server.host,
        server.port,
    )


def _decrypt_login(server: ExternalPrimary, secrets: keys.Keys) -> tuple[str, str, str]:
    return server.user, secrets.unseal(protect.PASSWORD, server.sealed_password).decode(), server.ca_pem


async def _poll_recorder(process: Process, database: DatabaseDefined) -> AsyncIterator[DatabaseServerReported]:
    """Polls and yields the status of the process that records the external server's binlog.

    Raises DatabaseError after `WAIT_S` without a new transaction.
    """
    clock = process.clock
    gtid = None
    while True:
        recorder = await client.wait_for_primary(process, database, timeout_s=WAIT_S)
        if recorder.gtid != gtid:
            gtid = recorder.gtid
            deadline_s = clock.monotonic() + WAIT_S
        if clock.monotonic() > deadline_s:
            raise DatabaseError(f"{recorder.message or 'the recorder is behind'}. See: sixfold mysql status")
        yield recorder
        await clock.sleep(protect.RETRY_S)


async def _wait_for_recorder(
    process: Process, database: DatabaseDefined, server: ExternalPrimary, password: str
) -> None:
    """Waits until the process that records the binlog of `server` is connected and has all transactions up to now."""
    with Wait("waiting for the recorder"):
        async with protect.connect(server, password) as connection:
            target_gtid = binlog.parse_gtid((await protect.read_state(connection)).position)
            async for recorder in _poll_recorder(process, database):
                has_all = binlog.parse_gtid(recorder.gtid).sequence >= target_gtid.sequence
                if has_all and (await protect.read_state(connection)).has_recorder:
                    return


async def _create_first_snapshot(
    process: Process, database: DatabaseDefined, secrets: keys.Keys, server: ExternalPrimary, password: str
) -> None:
    """Creates a database's first snapshot, or the first one after a gap in its log, from a dump of the external server `server`.

    Loads the dump into a new MariaDB, and stores that MariaDB's data. The dump itself is never written to disk.
    """
    home = topics.get_database_directory(process.data_dir, database.name)
    private_files.make_directory(home)
    lock = FileLock(home / "dump.lock")
    directory = home / "dump"
    try:
        lock.acquire()
    except LockHeldError:
        raise errors.UsageError(f"another command dumps the server of {database.name}; wait for it") from None
    scratch = engine.Engine(engine.find_programs(), directory, secrets, process.clock)
    try:
        with Wait("creating the first snapshot", "starting a MariaDB") as wait:
            with scratch.replace_data_dir() as data:
                await scratch.install(data)
            await scratch.start(database=database, options=[_LARGE])
            await _load(scratch, secrets, server, password, lambda size: wait.update(f"dumping: {size / 1e6:,.0f} MB"))
            wait.update("storing it")
            async with protect.connect(server, password) as connection:
                # The dump lacks a transaction that was prepared at its start. If that has ended, the log shows it below.
                if await connection.query("XA RECOVER"):
                    raise DatabaseError(
                        "expected no prepared XA transaction, because a dump lacks its rows; commit or roll back those "
                        "that XA RECOVER lists, and run this again"
                    )
                last = binlog.parse_gtid((await protect.read_state(connection)).position)
            if (
                await protect.read_log(
                    TransactionLog(process, database.volume, secrets), await scratch.read_gtid(), last
                )
            )[1]:
                raise DatabaseError(
                    "tables or users were changed during the dump, so it may be inconsistent; run this again"
                )
            await scratch.stop()
            await scratch.start(database=database)  # the restart loads the privilege tables from the dump
            snapshot = await snapshots.catch_up_and_save(process, database, secrets, scratch)
            await asyncio.to_thread(snapshots.save_local_copy, home, snapshot, scratch)
        await asyncio.to_thread(shutil.rmtree, directory)
    finally:
        await scratch.kill()
        lock.release()


async def _load(
    scratch: engine.Engine,
    secrets: keys.Keys,
    server: ExternalPrimary,
    password: str,
    on_progress: Callable[[int], None],
) -> None:
    """Loads a dump of `server` (`mariadb-dump`) into the database server `scratch`, through a pipe.

    Calls `on_progress` with the number of bytes copied so far.
    """
    async with contextlib.AsyncExitStack() as stack:
        ca_file = stack.enter_context(keys.open_memory_file(server.ca_pem.encode()))

        async def spawn(program: str, login: bytes, *args: str, stdin: int, stdout: int) -> asyncio.subprocess.Process:
            options = stack.enter_context(keys.open_memory_file(login))
            child = await asyncio.create_subprocess_exec(
                *(scratch.programs.path(program), f"--defaults-file={platform.get_descriptor_path(options)}", *args),
                stdin=stdin,
                stdout=stdout,
                stderr=log,
                cwd=scratch.data,
                env=scratch.programs.environment,
                pass_fds=(options, ca_file),
            )
            stack.push_async_callback(_kill_child, child)
            return child

        log = stack.enter_context(keys.open_memory_file(b""))  # not on disk: an error's text may contain user data
        source = creation.format_option_file(
            host=server.host, port=server.port, protocol="tcp", user=server.user, password=password
        )
        ca_path = platform.get_descriptor_path(ca_file)
        tls = (f"--ssl-ca={ca_path}", "--ssl-verify-server-cert") if server.ca_pem else ("--skip-ssl",)
        target = creation.format_option_file(
            socket=engine.SOCKET, user=accounts.OPERATOR, password=secrets.derive_password(accounts.OPERATOR)
        )
        dump = await spawn("mariadb-dump", source, *tls, *_DUMP, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE)
        load = await spawn("mariadb", target, *_LOAD, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL)
        assert dump.stdout is not None
        assert load.stdin is not None
        size = 0
        while load.returncode is None and (chunk := await dump.stdout.read(1 << 20)):
            with contextlib.suppress(ConnectionError, RuntimeError):  # the loader has failed; uvloop: RuntimeError
                load.stdin.write(chunk)
                await load.stdin.drain()
            on_progress(size := size + len(chunk))
        load.stdin.close()
        if await load.wait() or not dump.stdout.at_eof() or await dump.wait():
            message = output.escape_control(os.pread(log, 1000, 0).decode(errors="replace").strip())
            raise DatabaseError(f"the dump failed; fix the cause, and run this again: {message}")


async def _kill_child(child: asyncio.subprocess.Process) -> None:
    with contextlib.suppress(ProcessLookupError):
        child.kill()
    await child.communicate()


async def release(process: Process, database: DatabaseDefined, *, force: bool) -> None:
    """Turns semi-synchronous commits off on the database's external server, so that they no longer wait for Sixfold.

    A failure raises DatabaseError, unless `force` is set.
    """
    if (server := database.external) is None:
        return
    try:
        with Wait("turning semi-synchronous commits off"):
            _, password, _ = _decrypt_login(server, await keys.unlock(process, database, wait=False))
            async with protect.connect(server, password) as connection, protect.limit_response_time():
                await connection.execute(RELEASE)
        message = "commits of the server no longer wait"
    except errors.SixfoldError as error:
        message = f"commits of {server.host}:{server.port} may wait forever ({error}); run there: {RELEASE}"
        if not force:
            raise DatabaseError(
                f"nothing was deleted, because {message}. Then, or if it is lost, add --force"
            ) from None
    output.errors.print(output.escape_markup(f"{message}. Remove {protect.SEMI_SYNC} from its option file"))
