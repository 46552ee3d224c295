"""Keeps HAProxy in the desired state, which the function `deploy.traffic` stores for each load balancer.

A request only changes the stored state and sets a timer. The check that follows does the work for all instances of the
balancer, and is repeated until nothing is left to do. The user's HAProxy is checked once a second, because a restart
or a reload resets it. Sixfold's own HAProxy needs no such checks: its configuration file has the wanted state.
"""

from __future__ import annotations

import asyncio
import contextlib
import re

from msgspec.structs import replace

from sixfold import Context
from sixfold.errors import UsageError
from sixfold.files import private_files
from sixfold.machine import clock as clocks
from sixfold_events.types.deploy import DeploymentStepReported
from sixfold_functions.deploy import catalog
from sixfold_functions.deploy.balancers import haproxy, servers
from sixfold_functions.deploy.balancers.servers import Observation, Pool
from sixfold_functions.deploy.balancers.settings import Balancer, format_endpoint
from sixfold_functions.deploy.entries import normalize_ip_address

BUSY_INTERVAL_S = 0.1
IDLE_INTERVAL_S = 1.0
"""Time between two checks while a change is in progress, and otherwise."""
PROBES_MAX = 200
"""Number of health checks at the same time."""


async def check(
    balancer: Balancer, pool: Pool, deploy_catalog: catalog.Catalog, ctx: Context
) -> tuple[Pool, list[DeploymentStepReported], bool]:
    """Takes the next step of each traffic change in progress, and sends the necessary commands to HAProxy.

    Returns the new state, the reports on ended changes, and whether HAProxy was already in the wanted state.
    """
    observation = await _observe_instances(balancer, pool, deploy_catalog, ctx.clock)
    try:
        async with contextlib.AsyncExitStack() as stack:
            if not balancer.socket:
                await stack.enter_async_context(balancer.lock(ctx.data_dir).hold(ctx.clock, timeout_s=IDLE_INTERVAL_S))
            pool, observation = await _observe_haproxy(balancer, pool, observation, ctx)
            after, reports = servers.advance(pool, observation)
            if not balancer.socket:
                await asyncio.to_thread(_configure, balancer, after, ctx)
            if observation.live is None:
                return after, reports, not after.servers
            commands = servers.plan_commands(after, balancer.backend, observation.live)
            rejection = await _send(balancer, commands, ctx)
            if rejection and rejection != pool.rejection:
                ctx.log.warning("HAProxy rejected a command", action="deploy.traffic.rejected", rejection=rejection)
            return replace(after, rejection=rejection), reports, not (commands or after.checked_ms)
    except (OSError, UsageError) as error:  # the lock or the configuration file
        return *servers.advance(pool, observation._replace(live=None, problem=str(error))), False


async def _observe_instances(
    balancer: Balancer, pool: Pool, deploy_catalog: catalog.Catalog, clock: clocks.Clock
) -> Observation:
    """Looks up the address of each instance that the load balancer is adding, blocking or removing.

    Also checks the health of the instances that wait to get traffic.
    """
    addresses = dict[str, str]()
    unhealthy = dict[str, str]()
    semaphore = asyncio.Semaphore(PROBES_MAX)

    async def observe(name: str, change: servers.Change) -> None:
        address = normalize_ip_address(deploy_catalog.address(name))
        addresses[name] = address and format_endpoint(address, balancer.instance_port)
        if address and change.request.action == "allow" and not change.switched:
            async with semaphore:
                failure = await _probe(address, balancer)
            url = f"http://{addresses[name]}{balancer.health_path}"
            unhealthy[name] = failure and f"expected a status from 200 to 399 at {url}, found {failure}"

    await asyncio.gather(*(observe(name, server.change) for name, server in pool.servers.items() if server.change))
    return Observation(clocks.now_ms(clock), balancer.drain_s, balancer.health_s, addresses, unhealthy)


async def _probe(address: str, balancer: Balancer) -> str:
    """Runs an instance's HTTP health check. Returns "" if it is healthy, else the status code or the error."""
    try:
        async with asyncio.timeout(haproxy.CHECK_TIMEOUT_S):
            reader, writer = await asyncio.open_connection(address, balancer.instance_port)
            with contextlib.closing(writer):
                writer.write(
                    f"GET {balancer.health_path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n".encode()
                )
                line = await reader.readline()
    except (OSError, ValueError) as error:
        return f"no response ({type(error).__name__})"
    status = re.match(rb"HTTP/1\.[01] ([0-9]{3})", line)
    if status is None:
        return "no HTTP"
    return "" if 200 <= int(status[1]) < 400 else status[1].decode()


async def _observe_haproxy(
    balancer: Balancer, pool: Pool, observation: Observation, ctx: Context
) -> tuple[Pool, Observation]:
    """Reads HAProxy's state, and returns updated copies of `pool` and `observation`.

    `pool` gets HAProxy's process ids. `observation` gets HAProxy's servers, or the error if HAProxy cannot be read.
    """
    try:
        pid, live = await balancer.read(ctx.data_dir)
    except haproxy.HAProxyError as error:
        return pool, observation._replace(problem=str(error))
    if pool.pids and pid != pool.pids[0]:
        pool = replace(pool, reloaded_ms=observation.now_ms)
    old = haproxy.list_old_processes(balancer.get_socket_address(ctx.data_dir), pid, pool.pids)
    # A process on another machine cannot be observed, so it is assumed to run until the drain limit.
    running = observation.now_ms < pool.reloaded_ms + balancer.drain_s * 1000 if old is None else bool(old)
    return replace(pool, pids=(pid, *(old or ()))), observation._replace(live=live, old_process=running)


def _configure(balancer: Balancer, pool: Pool, ctx: Context) -> None:
    path = balancer.directory(ctx.data_dir) / haproxy.CONFIGURATION
    text = haproxy.render_configuration(
        pool.servers, backend=balancer.backend, health_path=balancer.health_path, drain_s=balancer.drain_s
    )
    if not path.exists() or path.read_bytes() != text:
        private_files.replace(path, text)


async def _send(balancer: Balancer, commands: list[str], ctx: Context) -> str:
    """Sends commands to HAProxy. Returns the first error; empty if all commands succeeded."""
    rejection = ""
    for command in commands:
        try:
            response = await haproxy.send_command(balancer.get_socket_address(ctx.data_dir), command)
        except haproxy.HAProxyError as error:
            return str(error)
        if not rejection and servers.is_rejection(command, response):
            rejection = f"HAProxy responds to `{command}` with {response[:200]!r}"
    return rejection
