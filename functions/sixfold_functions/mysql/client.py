"""The state of MySQL databases, for other capabilities and for programs."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable

import msgspec

from sixfold.bus.base import BusError
from sixfold.capability import Problem
from sixfold.concurrency.waits import Wait
from sixfold.machine import clock as clocks
from sixfold.machine import times
from sixfold.process import Process
from sixfold_events.types.mysql import (
    DatabaseBackupChecked,
    DatabaseDefined,
    DatabasePromotionRequested,
    DatabaseServerReported,
)
from sixfold_functions.mysql import addresses, election, topics
from sixfold_functions.mysql.errors import DatabaseError
from sixfold_functions.shared.zones import zone_client
from sixfold_functions.volume import client as volumes

SILENT = "silent"
"""The role of a server without a recent report."""
SILENT_MS = 5000
"""Older reports are ignored. The limit allows the clocks of two machines to differ by a few seconds."""
COMMIT_WAIT_MS_MAX = 5000
"""A longer wait for the volume is reported."""
POLL_S = 0.05
APPLY_TIMEOUT_S = 60.0
SWITCHOVER_TIMEOUT_S = 300.0
REQUEST_RENEWAL_S = 1.0
"""Time between two requests for a switch-over. A request expires, and a server that starts later has not seen it."""
FAILURES_MAX = 4
"""A server that has failed this often in a row needs help. The last attempt used new files (`server.FAILURES_MAX`)."""


class DatabaseStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The state of one database."""

    name: str
    host: str
    port: int
    """The port for connections to the primary."""
    primary: str
    """The server that can commit; empty if there is none."""
    gtid: str
    """The last durable transaction, as the primary reported it."""
    servers: list[DatabaseServerReported]
    volume: volumes.VolumeState
    backup_check: DatabaseBackupChecked | None = None
    """The result of the last test restore of the database's backup."""
    endpoints: list[str] = []
    """`HOST:PORT` of the endpoint in each zone; empty for a database on one machine."""
    placement_problems: list[Problem] = []
    """Why it would not survive the loss of a zone; empty in a system without zones."""

    @property
    def address(self) -> str:
        """Where clients connect, for people."""
        return ",".join(self.endpoints) or f"{self.host}:{self.port}"


async def load_server_reports(process: Process, database: DatabaseDefined) -> list[DatabaseServerReported]:
    """Returns the last report of each server of `database`.

    A server without a recent report is given the role `silent`. A replaced primary is given the role `stopped`.
    """
    now_ms = clocks.now_ms(process.clock)  # first, so that a slow read makes no server look silent
    reports = await topics.load_last_reports(process, database.name)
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


async def status(
    process: Process, database: DatabaseDefined, *, timeout_s: float = volumes.SLOW_NODE_TIMEOUT_S
) -> DatabaseStatus:
    """Returns the state of `database`.

    The call takes a second if a storage node is down, and `timeout_s` if no write quorum responds.
    """
    async with volumes.VolumeClient(
        process.require_bus(), registry=process.registry, volume=database.volume, clock=process.clock
    ) as client:
        volume, servers = await asyncio.gather(
            client.poll_status(timeout_s=timeout_s), load_server_reports(process, database)
        )
    primary = find_primary(servers)
    zones = await zone_client.load_reports(process.require_bus())
    is_spread = bool(zones and database.zones)
    placement_problems = await volumes.find_placement_problems(process.require_bus(), volume) if zones else []
    if zones and not database.zones:
        fix = 'see "Move existing data into the zones" in docs/operations/zones.md'
        placement_problems.append(Problem(f"only the home zone runs servers and an endpoint of {database.name}", fix))
    return DatabaseStatus(
        name=database.name,
        endpoints=addresses.list_endpoints(database, zones),
        placement_problems=placement_problems,
        host=addresses.read_client_host(database, process.data_dir) if is_spread else database.host,
        port=database.port,
        primary=primary.server if primary else "",
        gtid=primary.gtid if primary else "",
        servers=servers,
        volume=volume,
        backup_check=await topics.load_last_check(process, database.volume),
    )


async def list_statuses(process: Process, *, timeout_s: float = volumes.SLOW_NODE_TIMEOUT_S) -> list[DatabaseStatus]:
    """Returns the state of all databases, sorted by name. See `status` for `timeout_s`."""
    definitions = await topics.load_definitions(process.require_bus(), process.registry)
    requests = [status(process, database, timeout_s=timeout_s) for database in definitions.values()]
    return list(await asyncio.gather(*requests))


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


def describe_unverified(primary: DatabaseServerReported) -> str:
    """Says what may have happened when a server was promoted that was not verified."""
    return (
        f"the server that became the primary at {times.format_time(primary.unverified_ms)} had not been compared with the "
        "former one after the last DDL, so values that this DDL computed may have changed"
    )


def describe(servers: list[DatabaseServerReported]) -> str:
    """Returns the role and the message of each server as one line."""
    descriptions = []
    for report in servers:
        lag = f"{report.lag_ms / 1000:,.1f} s behind" if report.lag_ms > election.SWITCHOVER_LAG_MS_MAX else ""
        details = ", ".join(filter(None, (lag, format_notes(report))))
        descriptions.append(f"{report.server} is {report.role}{details and f' ({details})'}")
    return "; ".join(descriptions)


def format_notes(report: DatabaseServerReported) -> str:
    """Returns what a server waits for and what hinders it, as one line; empty if all is well."""
    disk_problem = "" if report.disk_problem in report.message else report.disk_problem
    commit_wait = f"commits have waited for the volume for {report.commit_wait_ms // 1000:,} s"
    is_waiting = report.commit_wait_ms > COMMIT_WAIT_MS_MAX
    is_pending = report.verdict == election.PENDING and report.role == election.REPLICA
    pending = "its last DDL is not compared with the primary yet" if is_pending else ""
    notes = (report.message, disk_problem, pending, report.blocker, commit_wait if is_waiting else "")
    return ", ".join(filter(None, notes))


async def wait_for_primary(
    process: Process, database: DatabaseDefined, *, timeout_s: float, since_ms: int = 0
) -> DatabaseServerReported:
    """Waits until the database has a primary.

    Status reports that the servers sent before the time `since_ms` are ignored. Raises DatabaseError after `timeout_s`
    and the bus's `failover_s`, or as soon as all servers fail again and again.
    """
    timeout_s += process.require_bus().failover_s
    deadline_s = process.clock.monotonic() + timeout_s
    with Wait(f"waiting for the primary of {database.name}", needs=f"mysql.server.{database.name}") as wait:
        while True:
            servers = await load_server_reports(process, database)
            if (primary := find_primary(servers)) and primary.at_ms >= since_ms:
                return primary
            if servers and all(map(is_failing, servers)):
                raise failing_error(database, servers[0])
            if process.clock.monotonic() >= deadline_s:
                raise DatabaseError(
                    f"expected a server to be the primary of {database.name} within {timeout_s:g} s, "
                    f"but {describe(servers)}. See: sixfold mysql status {database.name}"
                )
            wait.update(describe(servers))
            await process.clock.sleep(POLL_S)


async def wait_until_applied(
    process: Process, database: DatabaseDefined, change: str, has_applied: Callable[[DatabaseServerReported], bool]
) -> list[DatabaseServerReported]:
    """Waits until all running servers have applied a stored `change`. Returns their reports. Raises DatabaseError."""
    deadline_s = process.clock.monotonic() + APPLY_TIMEOUT_S
    with Wait(f"applying {change}"):
        while True:
            reports = await load_server_reports(process, database)
            running = [report for report in reports if report.role in election.RUNNING_ROLES]
            late = [report.server for report in running if not has_applied(report)]
            if not late:
                return running
            if process.clock.monotonic() > deadline_s:
                raise DatabaseError(
                    f"stored {change}, but server {', '.join(late)} has not applied that within {APPLY_TIMEOUT_S:g} s; "
                    f"restart it, or see: sixfold mysql status {database.name}"
                )
            await process.clock.sleep(POLL_S)


async def promote(
    process: Process, database: DatabaseDefined, server: str = "", *, timeout_s: float = SWITCHOVER_TIMEOUT_S
) -> str:
    """Makes the replica `server` the primary; by default the one with the least lag. Returns its name.

    It waits for a replica that starts or is re-created. No commit is lost. Open transactions are rolled back. Raises
    DatabaseError.
    """

    def rank(report: DatabaseServerReported) -> tuple[bool, bool, int]:
        return report.role != election.REPLICA, report.verdict == election.PENDING, report.lag_ms

    servers = await load_server_reports(process, database)
    if (primary := find_primary(servers)) and primary.server == server:
        return server
    replicas = [report.server for report in sorted(servers, key=rank) if _can_become_replica(report)]
    if not replicas or (server and server not in replicas):
        raise DatabaseError(
            f"expected {server or 'a server'} to be a running replica of {database.name}, but {describe(servers)}. "
            f"See: sixfold mysql status {database.name}"
        )
    server = server or replicas[0]
    await switch_over(process, database, server, timeout_s=timeout_s)
    return server


def _can_become_replica(report: DatabaseServerReported) -> bool:
    is_restarting = report.role == election.STOPPED and bool(report.message) and not is_failing(report)
    is_running = report.role in (election.STARTING, election.UNVERIFIED, election.REPLICA)
    return (is_running or is_restarting) and not report.disk_problem


async def switch_over(
    process: Process, database: DatabaseDefined, server: str, *, timeout_s: float = SWITCHOVER_TIMEOUT_S
) -> None:
    """Asks the primary to hand over to `server`, and waits until it has. It keeps serving while `server` lags.

    Withdraws the request when it ends. Raises DatabaseError after `timeout_s`, or if `server` fails again and again.
    """
    clock = process.clock
    name = database.name
    deadline_s = clock.monotonic() + timeout_s
    renewal_s = clock.monotonic()
    try:
        with Wait(f"handing over to server {server}", needs=f"mysql.server.{name}.{server}") as wait:
            while True:
                if clock.monotonic() >= renewal_s:
                    await topics.publish_to_servers(process, name, DatabasePromotionRequested(server=server))
                    renewal_s = clock.monotonic() + REQUEST_RENEWAL_S
                servers = await load_server_reports(process, database)
                target = next(report for report in servers if report.server == server)
                if target.role == election.PRIMARY:
                    return
                if is_failing(target):
                    raise failing_error(database, target)
                if clock.monotonic() >= deadline_s:
                    raise _switchover_error(name, server, servers, timeout_s)
                wait.update(describe(servers))
                await clock.sleep(POLL_S)
    finally:
        with contextlib.suppress(BusError, TimeoutError):  # the request also expires
            async with asyncio.timeout(1.0):
                await topics.publish_to_servers(process, name, DatabasePromotionRequested(server=""))


def _switchover_error(name: str, server: str, servers: list[DatabaseServerReported], timeout_s: float) -> DatabaseError:
    message = (
        f"expected server {server} of {name} to catch up and take over within {timeout_s:g} s, but {describe(servers)}."
    )
    if primary := find_primary(servers):
        message += f" Server {primary.server} stays the primary."
        if primary.commit_wait_ms > COMMIT_WAIT_MS_MAX:
            return DatabaseError(f"{message} No server can take over without a quorum; see: sixfold doctor")
        if primary.message:
            return DatabaseError(f"{message} Try again when that statement has ended; see: sixfold mysql status {name}")
        if primary.tables_without_key:
            message += f" Tables without a primary key slow replicas down: {', '.join(primary.tables_without_key)}."
    return DatabaseError(f"{message} Try again when the lag is lower; see: sixfold mysql status {name}")
