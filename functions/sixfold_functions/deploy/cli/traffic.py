"""`sixfold deploy balancers …` and `sixfold deploy fleets …`."""

from __future__ import annotations

import os
import uuid
from typing import Annotated, Any

import msgspec
import typer

from sixfold.cli import output
from sixfold.cli.command import Result, command, styled, table
from sixfold.process import Process
from sixfold_functions.deploy import catalog
from sixfold_functions.deploy.balancers import haproxy
from sixfold_functions.deploy.balancers.settings import Balancer
from sixfold_functions.deploy.cli import shared

balancer_app = typer.Typer(
    no_args_is_help=True,
    help="Load balancers: HAProxy in front of instances.",
    epilog="Example:  sixfold deploy balancers list",
)
fleet_app = typer.Typer(
    no_args_is_help=True,
    help="Fleets: instances that Sixfold starts and ends.",
    epilog="Example:  sixfold deploy fleets list",
)

BalancerName = Annotated[str, typer.Argument(help="Name of the load balancer.")]
FleetName = Annotated[str, typer.Argument(help="Name of the fleet.")]
Size = Annotated[int, typer.Option(min=0, max=1000, help="Number of instances.")]


@command(balancer_app, "create", events=shared.EVENTS)
async def create_balancer(
    process: Process,
    name: BalancerName,
    instance_port: Annotated[int, typer.Option(help="Port on which the service listens on each instance.")],
    health_path: Annotated[str, typer.Option(help="Path at which a healthy instance responds with 2xx or 3xx.")] = "/",
    fleet: Annotated[str, typer.Option(help="A fleet whose instances get traffic now, if they are healthy.")] = "",
    port: Annotated[int, typer.Option(min=0, max=65535, help="Port of Sixfold's HAProxy; 0 takes a free one.")] = 8080,
    host: Annotated[str, typer.Option(help="IP address on which Sixfold's HAProxy listens.")] = "127.0.0.1",
    socket: Annotated[
        str, typer.Option(help="Use your own HAProxy: its socket of level admin, as a path or HOST:PORT.")
    ] = "",
    backend: Annotated[str, typer.Option(help="Backend in your own HAProxy. Default: the balancer's name.")] = "",
    drain_s: Annotated[float, typer.Option(help="Longest wait for the requests of an instance to end.")] = 60.0,
    health_s: Annotated[float, typer.Option(help="Longest wait for an instance to become healthy.")] = 60.0,
) -> Result:
    """Create a load balancer. Without --socket, Sixfold runs an HAProxy for it.

    Example:  sixfold deploy balancers create web --instance-port 8480 --health-path /health --fleet production
    """
    from sixfold_functions.deploy.api.local import balancers

    if socket and not haproxy.TCP_SOCKET.fullmatch(socket):
        socket = os.path.abspath(socket)  # noqa: ASYNC240 (no I/O)
    balancer = Balancer(
        name=name,
        id=uuid.uuid4().hex,
        backend=backend or name,
        instance_port=instance_port,
        socket=socket,
        host=host,
        port=port or 1,
        health_path=health_path,
        drain_s=drain_s,
        health_s=health_s,
    )
    balancer = await shared.call_local(process, balancers.create, balancer=balancer, any_port=port == 0, fleet=fleet)
    location = f"listens at {balancer.url}" if balancer.url else f"uses the backend {balancer.backend} of your HAProxy"
    return Result(await _describe(process, balancer), styled("Load balancer [bold]{}[/bold] {}", name, location))


async def _describe(process: Process, balancer: Balancer) -> dict[str, Any]:
    """Returns a balancer's settings and the current state of its HAProxy."""
    description = {**msgspec.structs.asdict(balancer), "url": balancer.url}
    try:
        return {**description, **(await balancer.read(process.data_dir))._asdict(), "problem": ""}
    except haproxy.HAProxyError as error:
        return {**description, "pid": None, "servers": {}, "problem": str(error)}


@command(balancer_app, "list", events=shared.EVENTS)
async def list_balancers(process: Process) -> Result:
    """List load balancers, and how many of their servers are UP.

    Example:  sixfold deploy balancers list
    """
    balancers = (await catalog.read(process)).balancers
    rows = [await _describe(process, balancers[name]) for name in sorted(balancers)]
    view = table(
        rows,
        {
            "balancer": "name",
            "at": lambda row: row["url"] or row["socket"],
            "instance port": "instance_port",
            "servers": _summarize_servers,
        },
    )
    return Result(rows, view)


def _summarize_servers(description: dict[str, Any]) -> str:
    servers = description["servers"].values()
    up_count = sum(server.status == "UP" for server in servers)
    return description["problem"] or f"{up_count} of {len(servers)} UP"


@command(balancer_app, "show", events=shared.EVENTS)
async def show_balancer(process: Process, name: BalancerName) -> Result:
    """Show the servers of a load balancer as HAProxy sees them now.

    Example:  sixfold deploy balancers show web
    """
    balancer = (await catalog.read(process)).require_balancer(name)
    description = await _describe(process, balancer)
    rows = [
        {
            "instance": instance,
            "address": server.address,
            "status": server.status,
            "weight": server.weight,
            "connections": server.connections,
            "requests": server.sessions,
        }
        for instance, server in description["servers"].items()
    ]
    view = table(rows, ("instance", "address", "status", "weight", "connections", "requests"))
    view.title = output.escape_markup(f"{name}: {balancer.url or balancer.socket}")
    view.caption = output.escape_markup(description["problem"]) or None
    return Result(description, view)


@command(balancer_app, "reload", events=shared.EVENTS)
async def reload_balancer(process: Process, name: BalancerName) -> Result:
    """Replace the process of Sixfold's HAProxy, for example after an upgrade. No request fails.

    Example:  sixfold deploy balancers reload web
    """
    from sixfold_functions.deploy.api.local import balancers

    balancer = await shared.call_local(process, balancers.reload, name=name)
    return Result(await _describe(process, balancer), styled("Load balancer [bold]{}[/bold] was reloaded", name))


@command(balancer_app, "delete", events=shared.EVENTS)
async def delete_balancer(process: Process, name: BalancerName) -> Result:
    """Delete a load balancer. Sixfold's HAProxy stops; your own keeps its servers until it is reloaded.

    Example:  sixfold deploy balancers delete web
    """
    from sixfold_functions.deploy.api.local import balancers

    await shared.call_local(process, balancers.delete, name=name)
    return Result({"name": name, "deleted": True}, styled("Load balancer [bold]{}[/bold] was deleted", name))


@command(fleet_app, "create")
async def create_fleet(
    process: Process,
    name: FleetName,
    size: Size,
    profile: Annotated[
        str, typer.Option(help="Instance profile of its instances, also of later ones and copies.")
    ] = "",
    start: Annotated[
        str, typer.Option(help="Shell command that starts an instance with its agent and prints its IP address.")
    ] = "",
    stop: Annotated[str, typer.Option(help="Shell command that ends an instance.")] = "",
    timeout: Annotated[
        float, typer.Option(min=1, max=600, help="Seconds for each command, and for an agent to connect.")
    ] = 300.0,
) -> Result:
    """Create a fleet and start its instances: on this machine, or by your commands.

    Example:  sixfold deploy fleets create web --size 4
    """
    from sixfold_functions.deploy.api.local import fleets

    await shared.call_local(
        process, fleets.create, name=name, size=size, start=start, stop=stop, timeout_s=timeout, profile=profile
    )
    return await _show_fleet(process, name)


async def _describe_fleet(process: Process, name: str) -> dict[str, Any]:
    """Describes a fleet without its start and stop commands, because they may contain secrets."""
    from sixfold_functions.deploy.instances import fleet

    settings = await fleet.read_settings(process, name)
    return {
        "name": name,
        "local": not settings.start,
        "copy_of": settings.copy_of,
        "profile": await fleet.find_profile(process, settings),
        "instances": [instance.name for instance in fleet.list_instances(await catalog.read(process), name)],
    }


async def _show_fleet(process: Process, name: str) -> Result:
    description = await _describe_fleet(process, name)
    instances = ", ".join(description["instances"]) or "none"
    return Result(description, styled("Fleet [bold]{}[/bold] has the instances: {}", name, instances))


@command(fleet_app, "scale")
async def scale_fleet(process: Process, name: FleetName, size: Size) -> Result:
    """Start more instances, or end the newest ones after their last requests.

    A new instance gets the last good revision of its deployment groups, and then traffic.

    Example:  sixfold deploy fleets scale web --size 6
    """
    from sixfold_functions.deploy.api.local import fleets
    from sixfold_functions.deploy.instances import fleet

    name = fleet.follow_copy(await catalog.read(process), name)
    await shared.call_local(process, fleets.scale, name=name, size=size)
    return await _show_fleet(process, name)


@command(fleet_app, "list")
async def list_fleets(process: Process) -> Result:
    """List fleets and their instances.

    Example:  sixfold deploy fleets list
    """
    from sixfold_functions.deploy.instances import fleet

    await fleet.ensure_default_instances(process)
    rows = [await _describe_fleet(process, name) for name in fleet.list_names(await catalog.read(process))]
    view = table(
        rows,
        {
            "fleet": "name",
            "new instances": lambda row: "on this machine" if row["local"] else "by its command",
            "profile": "profile",
            "size": lambda row: len(row["instances"]),
            "instances": "instances",
        },
    )
    return Result(rows, view)


@command(fleet_app, "delete")
async def delete_fleet(process: Process, name: FleetName) -> Result:
    """End all instances of a fleet, and delete it.

    Example:  sixfold deploy fleets delete web
    """
    from sixfold_functions.deploy.api.local import fleets

    await shared.call_local(process, fleets.delete, name=name)
    return Result({"name": name, "deleted": True}, styled("Fleet [bold]{}[/bold] was deleted", name))
