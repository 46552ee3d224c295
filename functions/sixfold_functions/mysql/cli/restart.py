"""Restarts or removes the servers of a database while its primary keeps serving."""

from __future__ import annotations

from collections.abc import Sequence

from sixfold.concurrency.waits import Wait
from sixfold.process import Process
from sixfold_events.types.mysql import DatabaseDefined
from sixfold_functions.mysql import client, election
from sixfold_functions.mysql.cli import processes
from sixfold_functions.shared.zones import zone_client


async def restart_servers(process: Process, database: DatabaseDefined) -> None:
    """Restarts the servers that this system runs, so that they use the stored settings. Raises SixfoldError.

    The replicas restart first, one at a time. Then one of them takes over, and the former primary restarts.
    """
    reports = await client.load_server_reports(process, database)
    primary = client.find_primary(reports)
    has_zones = bool(await zone_client.load_reports(process.require_bus()))
    restarted: list[str] = []
    for server in sorted(database.servers, key=lambda server: bool(primary and primary.server == server)):
        names = [processes.get_server_process(database, server)]
        if has_zones or await processes.list_local(process, names):
            await hand_over(process, database, [server], restarted=restarted)
            with Wait(f"restarting server {server}"):
                await processes.start(process, database, names, restart=True)
            restarted.append(server)


async def hand_over(
    process: Process, database: DatabaseDefined, leaving: Sequence[str], *, restarted: Sequence[str] = ()
) -> None:
    """Switches over if one of the servers `leaving` is the primary, and another one can take over.

    The servers `restarted` may still be on their way to become replicas. Raises DatabaseError if no replica catches up.
    """
    servers = await client.load_server_reports(process, database)
    primary = client.find_primary(servers)
    if primary is None or primary.server not in leaving:
        return
    candidates = [
        report
        for report in servers
        if report.server not in leaving
        and not report.disk_problem
        and (report.role == election.REPLICA or (report.server in restarted and report.role != client.SILENT))
    ]
    if candidates:
        await client.switch_over(process, database, min(candidates, key=lambda report: report.lag_ms).server)
