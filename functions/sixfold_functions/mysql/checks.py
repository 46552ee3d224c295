"""The check `databases`. It reads the servers' reports, and changes nothing.

`sixfold doctor` shows all its problems. The overview and `sixfold status` show those with a status.
"""

from __future__ import annotations

import asyncio
import dataclasses
import functools
from collections.abc import AsyncIterator, Iterator, Sequence

from sixfold.capability import Problem
from sixfold.machine import clock as clocks
from sixfold.process import Process
from sixfold.supervisor import control
from sixfold_events.types.mysql import (
    DatabaseBackupChecked,
    DatabaseDefined,
    DatabaseGapFound,
    DatabaseServerReported,
    TableProgress,
)
from sixfold_functions.kms import client as kms
from sixfold_functions.mysql import client, election, topics
from sixfold_functions.mysql.backup import gaps
from sixfold_functions.mysql.backup import service as backup_service
from sixfold_functions.mysql.endpoint import endpoint
from sixfold_functions.mysql.rows import progress

FREE_BYTES_LOW = 1_000_000_000
"""A server with less free space gets a warning."""


async def check_databases(process: Process) -> AsyncIterator[Problem]:
    """Yields the problems of all databases."""
    bus = process.require_bus()
    if topics.DATABASES.name not in await bus.topics([topics.DATABASES.name]):
        return
    databases = (await topics.load_definitions(bus, process.registry)).values()
    for database in databases:
        if problem := await kms.find_key_problem(
            process, f"database {database.name}", database.kms_key, database.data_key
        ):
            yield problem
    statuses = await asyncio.gather(*(_read_status(process, database) for database in databases))
    system = await control.find_status(process.data_dir, control.SYSTEM) if databases else None
    now_ms = clocks.now_ms(process.clock)
    for database, status in zip(databases, statuses, strict=True):
        for problem in (
            *find_outages(status, system, now_ms),
            *find_commit_problems(status),
            *status.placement_problems,
            *find_server_problems(status, system),
            *find_activity_problems(status),
            *find_repairs(status, await gaps.load(process, database.volume)),
            *find_backup_problems(database, status.backup_check, now_ms),
            *find_row_problems(database.name, await progress.load(process, database)),
        ):
            name = database.name
            yield dataclasses.replace(problem, subject=f"Database {name}", panel="databases", query={"name": name})


async def _read_status(process: Process, database: DatabaseDefined) -> client.DatabaseStatus:
    """Waits longer only for nodes that may be slow, and not for those that are known to be down."""
    status = await client.status(process, database, timeout_s=1.0)
    return await client.status(process, database) if status.volume.is_quorum_unknown else status


def _find_down_since_ms(system: control.SystemStatus | None, name: str) -> int | None:
    return system.find_down_since_ms(name) if system else None


def find_outages(status: client.DatabaseStatus, system: control.SystemStatus | None, now_ms: int) -> Iterator[Problem]:
    """Finds why a database cannot commit, or soon cannot. `system` tells since when its processes are down."""
    name = status.name
    volume = status.volume
    primary = client.find_primary(status.servers)
    details = f"`sixfold volume status --volume {volume.volume}`"
    volume_fix = f"start its storage nodes, or free their disks; see: {details}"
    since_ms = _find_down_since_ms(system, f"mysql.storage.{name}")
    if since_ms is None and primary and primary.commit_wait_ms:
        since_ms = now_ms - primary.commit_wait_ms
    create = functools.partial(Problem, status="no writes", consequence="no transaction commits", since_ms=since_ms)
    if not volume.writable:
        fix = f"{volume.describe_remedy()}; see also: {details}"
        if volume.is_quorum_unknown:
            description = f"commits of {name} may wait: {volume.describe_unknown_quorum()}"
            yield create(description, fix, status="unknown", consequence="its transactions may not commit")
        else:
            yield create(f"commits of {name} wait: fewer than four copies of its volume accept writes", fix)
    elif primary and primary.commit_wait_ms > client.COMMIT_WAIT_MS_MAX:
        yield create(
            f"commits of {name} have waited for its volume for {primary.commit_wait_ms // 1000:,} s", volume_fix
        )
    elif volume.responding_nodes < len(volume.nodes):
        description = f"only {volume.responding_nodes} of {len(volume.nodes)} storage nodes of {name} respond"
        consequence = "commits stop when fewer than four respond"
        yield create(description, volume_fix, is_warning=True, status="degraded", consequence=consequence)
    if primary is None:
        yield create(
            f"{name} has no primary: {client.describe(status.servers)}",
            f"start its servers with `sixfold start mysql.server.{name}` or `sixfold up`; if they run, see `sixfold "
            f"mysql status {name}`",
            since_ms=_find_down_since_ms(system, f"mysql.server.{name}"),
        )


def find_commit_problems(status: client.DatabaseStatus) -> Iterator[Problem]:
    """Finds commits that were not verified, or that slow the replicas down."""
    name = status.name
    primary = client.find_primary(status.servers)
    if primary and primary.unverified_ms:
        fix = f"check those values, and end this warning with: sixfold mysql verify {name}"
        yield Problem(f"{name}: {client.describe_unverified(primary)}", fix, is_warning=True)
    if primary and primary.tables_without_key:
        yield Problem(
            f"tables of {name} without a primary key slow replicas down: {', '.join(primary.tables_without_key)}",
            "add a primary key to each",
            is_warning=True,
        )


def find_server_problems(status: client.DatabaseStatus, system: control.SystemStatus | None) -> Iterator[Problem]:
    """Finds servers that could not take over now, or soon cannot."""
    if len(status.servers) == 1:
        yield Problem(
            f"{status.name} has no replica, so it stops while its only server does, and only the next test restore "
            "finds a gap in its backup",
            f"sixfold mysql create {status.name} --replicas 1",
            is_warning=True,
        )
    has_standby = any(server.role == election.REPLICA and not server.disk_problem for server in status.servers)
    for server in status.servers:
        since_ms = _find_down_since_ms(system, f"mysql.server.{status.name}.{server.server}")
        yield from _find_problems_of_server(status.name, server, since_ms, has_standby=has_standby)


def _find_problems_of_server(
    name: str, server: DatabaseServerReported, since_ms: int | None, *, has_standby: bool
) -> Iterator[Problem]:
    subject = f"server {server.server} of {name}"
    process = f"mysql.server.{name}.{server.server}"
    disk_fix = f"free some space or repair the disk of mysql/{name}/servers/{server.server} on {server.host}"
    consequence = "this server cannot take over" if has_standby else "no other server can take over from the primary"
    create_outage = functools.partial(Problem, status="degraded", consequence=consequence, since_ms=since_ms)
    if server.disk_problem:
        yield create_outage(f"{subject} cannot store commits: {server.disk_problem}", disk_fix)
        return
    if server.disk_free_bytes is not None and server.disk_free_bytes < FREE_BYTES_LOW:
        yield Problem(f"{subject} has {server.disk_free_bytes / 1e6:,.0f} MB free", disk_fix, is_warning=True)
    if server.role == client.SILENT:
        fix = f"start it with `sixfold start {process}`, or on its own machine"
        yield create_outage(f"{subject} is not running, or cannot reach the bus", fix, is_warning=has_standby)
    elif server.role not in (election.PRIMARY, election.REPLICA):
        is_stopped = server.role == election.STOPPED or server.failures > 0
        yield create_outage(
            f"{subject} is {server.role}{server.message and f' ({server.message})'}, so it cannot take over",
            f"if it stays so, see `sixfold logs {process}`; `sixfold start {process}` starts it",
            is_warning=has_standby or not is_stopped,
        )
    elif server.lag_ms > endpoint.LAG_MS_MAX:
        yield Problem(
            f"{subject} is {server.lag_ms // 1000:,} s behind, so it gets no reads, and a failover to it is slow",
            "split large transactions, and give each table a primary key",
            is_warning=True,
        )
    elif server.verdict == election.PENDING:
        yield Problem(
            f"{subject} is not compared with the primary after the last DDL, so a failover waits for the primary's files",
            "wait for the comparison; if this stays, end long transactions on the tables that the DDL changed",
            is_warning=True,
        )
    if server.blocker:
        fix = "end transactions on replicas soon, for example with autocommit"
        yield Problem(f"{subject}: {server.blocker}", fix, is_warning=True)


def find_activity_problems(status: client.DatabaseStatus) -> Iterator[Problem]:
    """Finds what an operator should know about the tables, settings, scheduled events and versions of the servers."""
    name = status.name
    if (primary := client.find_primary(status.servers)) and primary.tables_with_versioned_cascade:
        yield Problem(
            f"foreign keys of {name} cascade into tables with system versioning, so each server and each restore gets "
            f"other times in their history: {', '.join(primary.tables_with_versioned_cascade)}",
            f"change these keys to RESTRICT, or drop the versioning; then run: sixfold mysql verify {name}",
        )
    activities = {report.server: report.activity for report in status.servers if report.activity}
    for server, activity in activities.items():
        if activity.different_settings:
            yield Problem(
                f"server {server} of {name} has other values of {', '.join(activity.different_settings)}",
                f"set or reset them; see: sixfold mysql settings show --database {name}",
                is_warning=True,
            )
        if activity.suspended_events:
            yield Problem(
                f"{activity.suspended_events:,} scheduled events of {name} do not run",
                "find the status SLAVESIDE_DISABLED with SHOW EVENTS, and run ALTER EVENT with ENABLE or DISABLE",
                is_warning=True,
            )
    if len({activity.version.rpartition(".")[0] for activity in activities.values()}) > 1:
        versions = ", ".join(f"{activity.version} on {server}" for server, activity in activities.items())
        yield Problem(
            f"the servers of {name} run different series of MariaDB ({versions})",
            "upgrade the older ones",
            is_warning=True,
        )


def list_warnings(status: client.DatabaseStatus) -> list[str]:
    """Returns the warnings that `status` and the dashboard show."""
    problems = (*status.placement_problems, *find_activity_problems(status))
    warnings = [f"{problem.description}; {problem.fix}" for problem in problems]
    if (primary := client.find_primary(status.servers)) and primary.unverified_ms:
        warnings.append(
            f"{client.describe_unverified(primary)}; check them, and end this warning with: sixfold mysql verify"
        )
    return warnings


def find_repairs(status: client.DatabaseStatus, known_gaps: Sequence[DatabaseGapFound]) -> Iterator[Problem]:
    """Finds the first gap since all tables were last compared. Its repair may have removed acknowledged rows."""
    primary = client.find_primary(status.servers)
    if primary is None:
        return
    if new_gaps := [gap for gap in known_gaps if gap.at_ms > primary.compared_ms]:
        first = min(new_gaps, key=lambda gap: gap.good)
        yield Problem(
            f"{status.name}: {gaps.describe(first)}; {gaps.REPAIR}",
            "check the tables that were loaded or altered then (`mysql.compare.differs` in the log names those that "
            f"differ), and end this warning with: sixfold mysql verify {status.name}",
            is_warning=True,
        )


def find_backup_problems(
    database: DatabaseDefined, check: DatabaseBackupChecked | None, now_ms: int
) -> Iterator[Problem]:
    """Finds a test restore that has failed or is overdue."""
    name = database.name
    if check is None:
        return
    age_ms_max = backup_service.IDLE_MS + 2000 * max(database.snapshot_every_s, backup_service.RETRY_S)
    if check.error:
        yield Problem(
            f"the last test restore of {name} failed: {check.error}",
            f"correct the cause, and try again with: sixfold mysql snapshot {name}",
            status="failed",
            consequence="a restore from its backup may fail too",
            since_ms=check.at_ms,
        )
    elif now_ms - check.at_ms > age_ms_max:
        yield Problem(
            f"the last test restore of {name} is {(now_ms - check.at_ms) // 3_600_000:,} hours old",
            f"check that mysql.backup.{name} runs, and start one with: sixfold mysql snapshot {name}",
            is_warning=True,
        )


def find_row_problems(name: str, tables: Sequence[TableProgress]) -> Iterator[Problem]:
    """Finds subscribed tables whose changes are not published."""
    for table in tables:
        if table.error:
            yield Problem(
                f"the row events of {name} to {table.topic} are stopped: {table.error}",
                f"correct the cause; see: sixfold mysql rows list --database {name}",
                status="halted",
                consequence="the functions of that topic get no changes",
            )
        elif table.incomplete_since:
            yield Problem(
                f"the topic {table.topic} lacks changes of its table since {table.incomplete_since}",
                f"see why with `sixfold tail {topics.REJECTED_ROWS.name}`; `sixfold mysql rows add --snapshot` ends this",
                is_warning=True,
            )
