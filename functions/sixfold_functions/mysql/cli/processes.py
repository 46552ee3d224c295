"""Starts, restarts and removes the processes of a database, wherever they run. Store its definition first.

On one machine, a command tells the local supervisor what to do. In zones, each supervisor follows the definition.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Sequence

from rich.text import Text

from sixfold.cli import output
from sixfold.concurrency.tasks import race
from sixfold.concurrency.waits import Wait
from sixfold.machine import clock as clocks
from sixfold.process import Process
from sixfold.supervisor import control, plan
from sixfold_events.types.mysql import DatabaseDefined, DatabaseServerReported
from sixfold_functions.mysql import addresses, client, election
from sixfold_functions.mysql.errors import DatabaseError
from sixfold_functions.shared.zones import zone_client

START_TIMEOUT_S = 600.0
"""Time limit for the start of a database. A server may have to apply much of the log."""
FIRST_REPORT_TIMEOUT_S = 120.0
"""Time limit until a server in a zone reports at all."""
_WATCH_S = 0.25
_SERVICES = ("endpoint", "rows", "server", "backup", "storage")


def list_prefixes(database: DatabaseDefined) -> list[str]:
    """Returns the name prefixes of all processes of `database`."""
    return [f"mysql.{service}.{database.name}" for service in _SERVICES]


def get_server_process(database: DatabaseDefined, server: str) -> str:
    """Returns the name of the process of `server`."""
    return f"mysql.server.{database.name}.{server}"


async def list_local(process: Process, prefixes: Sequence[str]) -> list[str]:
    """Returns the names of this machine's processes that `prefixes` select. Raises NoSystemError."""
    statuses = (await control.send_request(process.data_dir, "status")).processes
    return [status.name for status in statuses if plan.matches_any(status.name, prefixes)]


async def start(
    process: Process, database: DatabaseDefined, prefixes: Sequence[str], *, restart: bool = False
) -> list[str]:
    """Starts the processes that `prefixes` select, and waits for them. Returns the zones that are away.

    Raises DatabaseError as soon as a server fails again and again, and ControlError if a local process crashes.
    """
    servers = [
        server for server in database.servers if plan.matches_any(get_server_process(database, server), prefixes)
    ]
    stop = list(prefixes) if restart else []
    for report in await client.load_server_reports(process, database):
        if report.failures and report.server in servers:  # the cause may be fixed, so try again immediately
            stop.append(get_server_process(database, report.server))

    responses = await zone_client.sync(process, stop=stop, start=prefixes)
    if responses.reports:
        home = addresses.find_home_zone(responses.reports)
        zones = {server: addresses.get_server_zone(database, server) or home for server in servers}
        await _wait_for_servers(
            process, database, [server for server in servers if zones[server] not in responses.away]
        )
        return responses.away

    await control.send_request(process.data_dir, "plan")
    if names := await list_local(process, stop):
        await control.send_request(process.data_dir, "stop", names)
    if names := await list_local(process, prefixes):
        await _start_local(process, database, names)
    return []


async def _start_local(process: Process, database: DatabaseDefined, names: Sequence[str]) -> None:
    servers = [server for server in database.servers if get_server_process(database, server) in names]
    started_ms = clocks.now_ms(process.clock)

    async def watch_servers() -> None:
        while True:
            wait.update(client.describe(await _check_servers(process, database, servers, started_ms)))
            await process.clock.sleep(_WATCH_S)

    async def start_all() -> None:
        await control.send_request(process.data_dir, "start", names, timeout_s=START_TIMEOUT_S)

    with Wait(f"starting database {database.name}") as wait:
        await race(start_all(), watch_servers())


async def _wait_for_servers(process: Process, database: DatabaseDefined, servers: Sequence[str]) -> None:
    """Waits until `servers` report that they run. Raises DatabaseError."""
    started_ms = clocks.now_ms(process.clock)
    started_s = process.clock.monotonic()
    with Wait(f"starting database {database.name}") as wait:
        while servers:
            reports = await _check_servers(process, database, servers, started_ms)
            late = [
                report for report in reports if report.role not in election.RUNNING_ROLES or report.at_ms < started_ms
            ]
            for report in late:
                timeout_s = FIRST_REPORT_TIMEOUT_S if report.role == client.SILENT else START_TIMEOUT_S
                if process.clock.monotonic() - started_s > timeout_s:
                    raise DatabaseError(
                        f"expected the servers of {database.name} to run within {timeout_s:g} s, but "
                        f"{client.describe(late)}; in its zone, see: sixfold logs "
                        f"{get_server_process(database, report.server)}"
                    )
            servers = [report.server for report in late]
            wait.update(client.describe(late))
            await process.clock.sleep(_WATCH_S)


async def _check_servers(
    process: Process, database: DatabaseDefined, servers: Sequence[str], since_ms: int
) -> list[DatabaseServerReported]:
    """Returns the reports of `servers`. Raises DatabaseError if one has failed again and again since `since_ms`."""
    reports = [report for report in await client.load_server_reports(process, database) if report.server in servers]
    for report in reports:
        if client.is_failing(report) and report.at_ms >= since_ms:
            raise client.failing_error(database, report)
    return reports


async def remove(process: Process, prefixes: Sequence[str]) -> list[str]:
    """Ends the processes that `prefixes` select, until the next `start`. Returns the zones that are away."""
    responses = await zone_client.sync(process, stop=prefixes)
    if not responses.reports:
        with contextlib.suppress(control.NoSystemError):
            if names := await list_local(process, prefixes):
                await control.send_request(process.data_dir, "stop", names)  # in their order
                await asyncio.gather(*(control.remove(process.data_dir, name) for name in names))
    return responses.away


def warn_about_away(zones: Sequence[str]) -> None:
    """Prints that `zones` do not have a change yet."""
    for zone in zones:
        output.errors.print(Text(f"warning: zone {zone} is away, and applies this when it returns", "yellow"))
