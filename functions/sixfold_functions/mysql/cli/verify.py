"""`sixfold mysql verify`: compares all tables of the replicas with the primary's."""

from __future__ import annotations

import asyncio

import msgspec

from sixfold.cli.command import Result, command
from sixfold.concurrency.waits import Wait
from sixfold.machine import clock as clocks
from sixfold.process import Process
from sixfold_events.types.mysql import DatabaseComparisonRequested, DatabaseDefined
from sixfold_functions.mysql import client, election, topics
from sixfold_functions.mysql.cli.creation import Name
from sixfold_functions.mysql.errors import DatabaseError
from sixfold_functions.mysql.keys import Keys
from sixfold_functions.mysql.replication.log import TransactionLog

RENEWAL_S = 1.0
"""Time between two requests. A server that starts later has not seen the earlier ones."""
ABSENCE_S_MAX = 60.0
"""The command fails if a server is silent, or there is no primary, for this long."""


class Comparison(msgspec.Struct, frozen=True, kw_only=True):
    """The result of `sixfold mysql verify`. All replicas now equal the primary."""

    primary: str
    equal: list[str]
    recreated: list[str]
    """The replicas that differed."""
    warning: str
    """The warning about an unverified promotion that this command has ended; empty if there was none."""


@command()
async def verify(process: Process, name: Name = "") -> Result:
    """Compare all tables and definitions of the replicas with the primary's. A replica that differs is re-created.

    This also happens once a week, and after DDL for the tables that it changed. The comparison continues after Ctrl-C.
    Users, privileges and the contents of secondary indexes are not compared.

    Example:  sixfold mysql verify shop
    """
    database = await topics.load_definition(process, name)
    comparison = await _compare(process, database)
    lines = [f"server {server} has the rows and definitions of the primary" for server in comparison.equal]
    lines += [
        f"server {server} differed, and was re-created; its log names the tables" for server in comparison.recreated
    ]
    no_replica = f"there is no replica; to compare the backup, now run: sixfold mysql snapshot {database.name}"
    return Result(comparison, "\n".join(filter(None, [comparison.warning, *(lines or [no_replica])])))


async def _compare(process: Process, database: DatabaseDefined) -> Comparison:
    clock = process.clock
    different = set()
    primary = await client.wait_for_primary(process, database, timeout_s=ABSENCE_S_MAX)
    request = DatabaseComparisonRequested(
        database=database.name, at_ms=max(clocks.now_ms(clock), primary.compared_ms + 1)
    )
    renewal_s = complete_at_s = clock.monotonic()
    with Wait("comparing all tables") as wait:
        while True:
            if clock.monotonic() >= renewal_s:
                await topics.publish_to_servers(process, database.name, request)
                renewal_s = clock.monotonic() + RENEWAL_S
            servers = await client.load_server_reports(process, database)
            different |= {report.server for report in servers if report.verdict == election.DIFFERENT}
            leader = client.find_primary(servers)
            replicas = [report for report in servers if report is not leader]
            is_verified = all(
                (report.role, report.verdict) == (election.REPLICA, election.VERIFIED) for report in replicas
            )
            if leader and is_verified and all(report.compared_ms >= request.at_ms for report in servers):
                equal = [report.server for report in replicas if report.server not in different]
                warning = client.describe_unverified(primary) if primary.unverified_ms else ""
                return Comparison(primary=leader.server, equal=equal, recreated=sorted(different), warning=warning)
            if failing := next(filter(client.is_failing, servers), None):
                raise client.failing_error(database, failing)
            if leader and all(report.role != client.SILENT for report in servers):
                complete_at_s = clock.monotonic()
            elif clock.monotonic() - complete_at_s > ABSENCE_S_MAX:
                raise DatabaseError(
                    f"expected all servers of {database.name} to run, but {client.describe(servers)}; start them, and "
                    "repeat the command"
                )
            wait.update(client.describe(servers))
            await clock.sleep(client.POLL_S)


async def wait_until_compared(process: Process, database: DatabaseDefined, secrets: Keys) -> None:
    """Waits up to `ABSENCE_S_MAX` until the primary of `database` has logged the comparison for its last DDL."""
    if database.deleted:
        return
    deadline_s = process.clock.monotonic() + ABSENCE_S_MAX
    durable = 0
    with Wait(f"waiting until {database.name} has compared its last DDL"):
        while process.clock.monotonic() < deadline_s:
            primary = client.find_primary(await client.load_server_reports(process, database))
            if primary is None:
                return
            try:
                async with asyncio.timeout(ABSENCE_S_MAX):
                    durable = durable or (await TransactionLog(process, database.volume, secrets).find())[1].sequence
            except TimeoutError:  # a restore needs no volume
                return
            if primary.compared_sequence >= durable:
                return
            await process.clock.sleep(client.POLL_S)
