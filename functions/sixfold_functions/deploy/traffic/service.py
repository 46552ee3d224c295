"""The service `deploy.balancer`: runs the HAProxy of a load balancer that has no `--socket`.

The service owns the listening socket and passes it to each HAProxy process. So new connections wait, and are not
rejected, while HAProxy is reloaded (SIGHUP) or started again after a crash.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import socket

import structlog

from sixfold.bus import Bus
from sixfold.concurrency.tasks import race
from sixfold.errors import UsageError
from sixfold.files import private_files
from sixfold.machine import platform
from sixfold.process import Process
from sixfold_events.records.type_registry import TypeRegistry
from sixfold_functions.deploy import catalog
from sixfold_functions.deploy.balancers import haproxy
from sixfold_functions.deploy.balancers.haproxy import HAProxyError
from sixfold_functions.deploy.balancers.settings import Balancer
from sixfold_functions.deploy.traffic import change_requests
from sixfold_functions.shared.programs import debian

NAME = "deploy.balancer"
START_TIMEOUT_S = 30.0
STOP_TIMEOUT_S = 2.0
"""Time for requests to end when the service stops."""
_POLL_S = 0.02
_BACKLOG = 4096


async def list_processes(bus: Bus, registry: TypeRegistry) -> list[dict[str, str]]:
    """Lists the `deploy.balancer` processes that must run, one for each HAProxy that Sixfold manages.

    Each item has the command-line options of one process.
    """
    deploy_catalog = await catalog.read_snapshot(bus, registry)
    return [{"name": name} for name, balancer in deploy_catalog.balancers.items() if not balancer.socket]


def find_programs() -> debian.Programs:
    """Finds the installed HAProxy, or else downloads Debian's package to the user's cache. Raises UsageError."""
    try:
        return debian.find("haproxy", ["haproxy"])
    except debian.PackageError as error:
        raise UsageError(f"there is no HAProxy; install the package haproxy, 2.6 or newer ({error})") from error


def listen(host: str, port: int) -> socket.socket:
    """Opens a listening socket. Raises UsageError."""
    try:
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        return socket.create_server((host, port), family=family, backlog=_BACKLOG)
    except OSError as error:
        reason = os.strerror(error.errno or 0)
        raise UsageError(f"cannot listen on port {port} of {host} ({reason}); choose another --port") from error


async def run(process: Process) -> None:
    """Runs HAProxy for the load balancer that the option `--name` selects, until this process is stopped."""
    name = process.options.get("name", "")
    balancer = (await catalog.read(process)).balancers.get(name)
    if balancer is None or balancer.socket:
        raise UsageError(f"Sixfold runs no load balancer {name!r}; list them with `sixfold deploy balancers list`")
    reload = asyncio.Event()
    children = list[asyncio.subprocess.Process]()
    asyncio.get_running_loop().add_signal_handler(signal.SIGHUP, reload.set)
    with listen(balancer.host, balancer.port) as listener:
        try:
            while not process.stopping.is_set():
                reload.clear()
                children[:] = [child for child in children if child.returncode is None]
                try:
                    await _start(process, balancer, listener, children)
                except HAProxyError as error:
                    if len(children) == 0 or children[-1].returncode is not None:
                        raise
                    structlog.get_logger().error("the old process continues", action="reload_failed", error=str(error))
                process.ready()
                await race(process.stopping.wait(), reload.wait(), children[-1].wait())
        finally:
            await asyncio.gather(*map(_stop, children))


async def _start(
    process: Process, balancer: Balancer, listener: socket.socket, children: list[asyncio.subprocess.Process]
) -> None:
    """Starts a new HAProxy process that takes over from the old ones in `children`.

    Appends the new process to `children`. Raises HAProxyError.
    """
    platform.require_procfs("a load balancer")
    programs = await asyncio.to_thread(find_programs)
    directory = balancer.directory(process.data_dir)
    async with balancer.lock(process.data_dir).hold(process.clock):
        private_files.write_new(
            directory / haproxy.CONFIGURATION,
            haproxy.render_configuration(
                {}, backend=balancer.backend, health_path=balancer.health_path, drain_s=balancer.drain_s
            ),
        )
        child = await asyncio.create_subprocess_exec(
            *(programs.path("haproxy"), "-db", "-f", str(directory / haproxy.CONFIGURATION)),
            *(("-sf", *(str(child.pid) for child in children)) if children else ()),
            cwd=directory,
            env={**programs.environment, haproxy.LISTEN_VARIABLE: str(listener.fileno())},
            pass_fds=[listener.fileno()],
            start_new_session=True,
            preexec_fn=platform.build_parent_death_hook(signal.SIGKILL),  # it must not outlive the service
        )
        children.append(child)
        deadline_s = process.clock.monotonic() + START_TIMEOUT_S
        while await read_pid(balancer, process) != child.pid:
            if child.returncode is not None or process.clock.monotonic() > deadline_s:
                await _stop(children.pop())
                raise HAProxyError(f"HAProxy did not start; see `sixfold logs {NAME}.{balancer.name}`")
            await process.clock.sleep(_POLL_S)
    structlog.get_logger().info("HAProxy has started", action="haproxy_started", pid=child.pid)
    await change_requests.publish(
        process, change_requests.check_request(balancer.name)
    )  # the configuration file may have been lost


async def read_pid(balancer: Balancer, process: Process) -> int:
    """Returns the process id of a balancer's HAProxy; 0 if it does not respond."""
    try:
        return (await balancer.read(process.data_dir)).pid
    except HAProxyError:
        return 0


async def _stop(child: asyncio.subprocess.Process) -> None:
    with contextlib.suppress(ProcessLookupError):
        child.send_signal(signal.SIGUSR1)
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(child.wait(), STOP_TIMEOUT_S)
        child.kill()
    await child.wait()
