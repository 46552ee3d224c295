"""Operations that create, reload and delete load balancers."""

from __future__ import annotations

import contextlib
import os
import shutil
import signal

from msgspec.structs import replace

from sixfold.concurrency.waits import Wait
from sixfold.errors import SixfoldError, UsageError
from sixfold.supervisor import control
from sixfold_events.types.deploy import TrafficChangeRequested
from sixfold_functions.deploy import catalog
from sixfold_functions.deploy.api.request import Request
from sixfold_functions.deploy.balancers import haproxy
from sixfold_functions.deploy.balancers.settings import Balancer
from sixfold_functions.deploy.instances.fleet import follow_copy
from sixfold_functions.deploy.traffic import service
from sixfold_functions.deploy.traffic.change_requests import publish
from sixfold_functions.shared.aws.operation import Access, local_operation

_POLL_S = 0.05


@local_operation("CreateLoadBalancer", Access.WRITE)  # it may download HAProxy, so it locks the catalog only briefly
async def create(request: Request, *, balancer: Balancer, any_port: bool, fleet: str) -> Balancer:
    """Creates a load balancer, and sends traffic to the healthy instances of `fleet`, if one is named.

    With `any_port`, Sixfold's HAProxy listens on a free port. The result has that port.
    """
    process = request.process
    _check_unique(request.catalog, balancer)
    fleet = follow_copy(request.catalog, fleet)
    members = [instance.name for instance in request.catalog.instances.values() if fleet and instance.fleet == fleet]
    if fleet and not members:
        raise UsageError(f"fleet {fleet!r} has no instances; list the fleets with `sixfold deploy fleets list`")
    if balancer.socket:
        await balancer.read(process.data_dir)
        if "admin" not in await haproxy.send_command(balancer.socket, "show cli level"):
            raise UsageError(f"the socket {balancer.socket} may not change servers; give it `level admin` in HAProxy")
    else:
        await control.send_request(process.data_dir, "status")
        service.find_programs()
        with service.listen(balancer.host, 0 if any_port else balancer.port) as listener:
            balancer = replace(balancer, port=listener.getsockname()[1])
    async with catalog.lock(process) as deploy_catalog:
        _check_unique(deploy_catalog, balancer)
        await request.commit(catalog.BALANCERS.put(balancer.name, balancer))
    if not balancer.socket:
        try:
            await control.send_request(process.data_dir, "start", [_process_name(balancer)])
        except SixfoldError:
            await _remove(request, balancer)
            raise
    await publish(
        process, *(TrafficChangeRequested(balancer=balancer.name, instance=name, action="allow") for name in members)
    )
    return balancer


def _check_unique(deploy_catalog: catalog.Catalog, balancer: Balancer) -> None:
    for other in deploy_catalog.balancers.values():
        has_same_backend = balancer.socket and (other.socket, other.backend) == (balancer.socket, balancer.backend)
        if other.name == balancer.name or has_same_backend:
            raise UsageError(f"this load balancer exists as {other.name!r}; delete it first, or create another")


def _process_name(balancer: Balancer) -> str:
    return f"{service.NAME}.{balancer.name}"


@local_operation("ReloadLoadBalancer", Access.WRITE)
async def reload(request: Request, *, name: str) -> Balancer:
    """Replaces the process of Sixfold's HAProxy, and waits until the new one responds."""
    process = request.process
    balancer = request.catalog.require_balancer(name)
    if balancer.socket:
        raise UsageError(f"{name!r} uses your own HAProxy; reload it yourself, and Sixfold restores its servers")
    process_name = _process_name(balancer)
    status = await control.send_request(process.data_dir, "status")
    running = (child.pid for child in status.processes if child.name == process_name and child.state == "running")
    service_pid = next(running, None)
    if service_pid is None:
        raise UsageError(f"{process_name} is not running; start it with `sixfold start {process_name}`")
    old_pid = (await balancer.read(process.data_dir)).pid
    await request.commit()
    deadline_s = process.clock.monotonic() + service.START_TIMEOUT_S
    with contextlib.suppress(ProcessLookupError):
        os.kill(service_pid, signal.SIGHUP)
    with Wait("waiting for the new HAProxy process", needs=process_name):
        while await service.read_pid(balancer, process) in (old_pid, 0):
            if process.clock.monotonic() > deadline_s:
                raise SixfoldError(f"no new HAProxy process has started; see `sixfold logs {process_name}`")
            await process.clock.sleep(_POLL_S)
    return balancer


@local_operation("DeleteLoadBalancer", Access.WRITE)
async def delete(request: Request, *, name: str) -> None:
    """Deletes a load balancer, and stops Sixfold's HAProxy."""
    await _remove(request, request.catalog.require_balancer(name))


async def _remove(request: Request, balancer: Balancer) -> None:
    data_dir = request.process.data_dir
    async with catalog.lock(request.process):
        await request.commit(catalog.BALANCERS.delete(balancer.name))
    await control.remove(data_dir, _process_name(balancer))
    shutil.rmtree(balancer.directory(data_dir), ignore_errors=True)
