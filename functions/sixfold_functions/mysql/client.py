"""The state of MySQL databases, for other capabilities and for programs."""

from __future__ import annotations

import asyncio

import msgspec

from sixfold import clock as clocks
from sixfold.process import Process
from sixfold.waits import Wait
from sixfold_events.types.mysql import (
    DatabaseBackupChecked,
    DatabaseDefined,
    DatabasePromotionRequested,
    DatabaseServerReported,
)
from sixfold_functions.mysql import election, topics
from sixfold_functions.mysql.errors import DatabaseError
from sixfold_functions.volume import client as volumes

SILENT = "silent"
"""The role of a server without a recent report."""
SILENT_MS = 5000
"""Older reports are ignored. The limit allows the clocks of two machines to differ by a few seconds."""
POLL_S = 0.05
FAILURES_MAX = 4
"""A server that has failed this often in a row needs help. The last attempt used new files (`server.FAILURES_MAX`)."""


class DatabaseStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The state of one database."""

    name: str
    host: str
    port: int
    """The port for connections to the primary. For a protected server, `host` and `port` are that server's address."""
    primary: str
    """The server that can commit; empty if there is none."""
    gtid: str
    """The last durable transaction, as the primary reported it."""
    servers: list[DatabaseServerReported]
    volume: volumes.VolumeState
    backup_check: DatabaseBackupChecked | None = None
    """The result of the last test restore of the database's backup."""
    external: bool = False
    """Whether the database protects an external server. Its primary is then the recorder; its replicas are standbys."""
    problem: str = ""
    """Why the external server is not protected now; empty if it is protected."""


async def load_server_reports(process: Process, database: DatabaseDefined) -> list[DatabaseServerReported]:
    """Returns the last report of each server of `database`.

    A server without a recent report is given the role `silent`. A replaced primary is given the role `stopped`.
    """
    reports, now_ms = await topics.load_last_reports(process, database.name), clocks.now_ms(process.clock)
    recent = {name: report for name, report in reports.items() if now_ms - report.at_ms <= SILENT_MS}
    epoch = max((report.epoch for report in recent.values()), default=0)
    servers = [
        recent.get(name) or DatabaseServerReported(server=name, role=SILENT, at_ms=0) for name in database.servers
    ]
    return [
        msgspec.structs.replace(report, role=election.STOPPED) if 0 < report.epoch < epoch else report
        for report in servers
    ]


def find_primary(servers: list[DatabaseServerReported]) -> DatabaseServerReported | None:
    """Returns the server in `servers` whose role is primary; None if there is none."""
    return next((report for report in servers if report.role == election.PRIMARY), None)


async def status(process: Process, database: DatabaseDefined) -> DatabaseStatus:
    """Returns the state of `database`. The call takes a second if a storage node is down."""
    async with volumes.VolumeClient(
        process.require_bus(), registry=process.registry, volume=database.volume, clock=process.clock
    ) as client:
        volume, servers = await asyncio.gather(client.status(), load_server_reports(process, database))
    primary, address = find_primary(servers), database.external or database
    return DatabaseStatus(
        name=database.name,
        host=address.host,
        port=address.port,
        primary=primary.server if primary else "",
        gtid=primary.gtid if primary else "",
        servers=servers,
        volume=volume,
        external=database.external is not None,
        problem="" if not database.external else primary.message if primary else "no recorder runs, so commits wait",
        backup_check=await topics.load_last_check(process, database.volume),
    )


async def list_statuses(process: Process) -> list[DatabaseStatus]:
    """Returns the state of all databases, sorted by name."""
    definitions = await topics.load_definitions(process.require_bus(), process.registry)
    return list(await asyncio.gather(*(status(process, database) for database in definitions.values())))


def is_failing(server: DatabaseServerReported) -> bool:
    """Whether `server` fails again and again. Its message has the cause."""
    return server.role == election.STOPPED and server.failures >= FAILURES_MAX and bool(server.message)


def failing_error(database: DatabaseDefined, server: DatabaseServerReported) -> DatabaseError:
    """Creates the error for a server that fails again and again."""
    return DatabaseError(
        f"expected server {server.server} of {database.name} to start, but it has failed {server.failures} times: "
        f"{server.message}. It keeps trying; fix the cause and repeat the command, or see: sixfold mysql status "
        f"{database.name}"
    )


def describe(servers: list[DatabaseServerReported]) -> str:
    """Returns the role and the message of each server as one line."""
    return "; ".join(
        f"{report.server} is {report.role}{report.message and f' ({report.message})'}" for report in servers
    )


async def wait_for_primary(
    process: Process, database: DatabaseDefined, *, timeout_s: float, server: str = "", since_ms: int = 0
) -> DatabaseServerReported:
    """Waits until the database has a primary. If `server` is given, waits until that server is the primary.

    Status reports that the servers sent before the time `since_ms` are ignored. Raises DatabaseError after `timeout_s`,
    or as soon as all servers that could become the primary fail again and again.
    """
    deadline_s = process.clock.monotonic() + timeout_s
    needs = f"mysql.server.{database.name}.{server}".removesuffix(".")
    with Wait(f"waiting for the primary of {database.name}", needs=needs) as wait:
        while True:
            servers = await load_server_reports(process, database)
            if (primary := find_primary(servers)) and server in ("", primary.server) and primary.at_ms >= since_ms:
                return primary
            candidates = [report for report in servers if server in ("", report.server)]
            if candidates and all(map(is_failing, candidates)):
                raise failing_error(database, candidates[0])
            if process.clock.monotonic() >= deadline_s:
                raise DatabaseError(
                    f"expected {server or 'a server'} to be the primary of {database.name} within {timeout_s:g} s, "
                    f"but {describe(servers)}. See: sixfold mysql status {database.name}"
                )
            wait.update(describe(servers))
            await process.clock.sleep(POLL_S)


async def promote(process: Process, database: DatabaseDefined, server: str = "", *, timeout_s: float = 60.0) -> str:
    """Makes the replica `server` the primary; by default the one with the least lag. Returns its name.

    No commit is lost. Open transactions are rolled back. Raises DatabaseError.
    """
    servers = await load_server_reports(process, database)
    if (primary := find_primary(servers)) and primary.server == server:
        return server
    replicas = [
        report.server for report in sorted(servers, key=lambda report: report.lag_ms) if report.role == election.REPLICA
    ]
    if not replicas or (server and server not in replicas):
        raise DatabaseError(
            f"expected {server or 'a server'} to be a running replica of {database.name}, found "
            f"{', '.join(replicas) or 'none'}. See: sixfold mysql status {database.name}"
        )
    server = server or replicas[0]
    await topics.publish_to_servers(process, database.name, DatabasePromotionRequested(server=server))
    await wait_for_primary(process, database, timeout_s=timeout_s, server=server)
    return server
