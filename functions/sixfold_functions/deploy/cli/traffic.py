"""`sixfold deploy balancer …` and `sixfold deploy fleet …`."""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import uuid
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Annotated, Any, TypeVar

import msgspec
import typer
from rich.table import Table

from sixfold.cli import base, output
from sixfold.errors import SixfoldError, UsageError
from sixfold.process import Process
from sixfold.waits import Wait
from sixfold_events.types.deploy import DeployCatalogChanged, TrafficChangeRequested

if TYPE_CHECKING:
    from sixfold_functions.deploy.catalog import Catalog
    from sixfold_functions.deploy.traffic.settings import Balancer

T = TypeVar("T")

balancer_app = typer.Typer(
    no_args_is_help=True,
    help="Load balancers: HAProxy in front of instances.",
    epilog="Example:  sixfold deploy balancer list",
)
fleet_app = typer.Typer(
    no_args_is_help=True,
    help="Fleets: instances that Sixfold starts and ends.",
    epilog="Example:  sixfold deploy fleet list",
)

BalancerName = Annotated[str, typer.Argument(help="Name of the load balancer.")]
FleetName = Annotated[str, typer.Argument(help="Name of the fleet.")]
Size = Annotated[int, typer.Option(min=0, max=1000, help="Number of instances.")]
_POLL_S = 0.05


def _run(ctx: typer.Context, work: Callable[[Process, Catalog], Awaitable[T]]) -> T:
    from sixfold_functions.deploy import catalog

    async def run() -> T:
        async with base.process(ctx, events=[DeployCatalogChanged, TrafficChangeRequested]) as process:
            return await work(process, await catalog.read(process))

    return base.run(run())


@balancer_app.command("create")
def create_balancer(
    ctx: typer.Context,
    name: BalancerName,
    instance_port: Annotated[int, typer.Option(help="Port on which the service listens on each instance.")],
    health_path: Annotated[str, typer.Option(help="Path at which a healthy instance answers with 2xx or 3xx.")] = "/",
    fleet: Annotated[str, typer.Option(help="A fleet whose instances get traffic now, if they are healthy.")] = "",
    port: Annotated[int, typer.Option(min=0, max=65535, help="Port of Sixfold's HAProxy; 0 takes a free one.")] = 8080,
    host: Annotated[str, typer.Option(help="IP address on which Sixfold's HAProxy listens.")] = "127.0.0.1",
    socket: Annotated[
        str, typer.Option(help="Use your own HAProxy: its socket of level admin, as a path or HOST:PORT.")
    ] = "",
    backend: Annotated[str, typer.Option(help="Backend in your own HAProxy. Default: the balancer's name.")] = "",
    drain_seconds: Annotated[float, typer.Option(help="Longest wait for the requests of an instance to end.")] = 60.0,
    health_seconds: Annotated[float, typer.Option(help="Longest wait for an instance to become healthy.")] = 60.0,
    as_json: output.JsonOption = False,
) -> None:
    """Create a load balancer. Without --socket, Sixfold runs an HAProxy for it.

    Example:  sixfold deploy balancer create web --instance-port 8480 --health-path /health --fleet production
    """
    from sixfold.supervisor import control
    from sixfold_functions.deploy import catalog
    from sixfold_functions.deploy.traffic import balancer as balancers
    from sixfold_functions.deploy.traffic import haproxy, service

    async def create(process: Process, deploy_catalog: Catalog) -> dict[str, Any]:
        balancer = balancers.Balancer(
            name=name,
            id=uuid.uuid4().hex,
            backend=backend or name,
            instance_port=instance_port,
            socket=socket if not socket or haproxy.TCP_SOCKET.fullmatch(socket) else os.path.abspath(socket),  # noqa: ASYNC240 (no I/O)
            host=host,
            port=port or 1,
            health_path=health_path,
            drain_s=drain_seconds,
            health_s=health_seconds,
        )
        for other in deploy_catalog.balancers.values():
            if other.name == name or (socket and (other.socket, other.backend) == (balancer.socket, balancer.backend)):
                raise UsageError(f"this load balancer exists as {other.name!r}; delete it first, or create another")
        members = [
            instance for instance, entry in deploy_catalog.instances.items() if fleet and entry.get("fleet") == fleet
        ]
        if fleet and not members:
            raise UsageError(f"fleet {fleet!r} has no instances; list the fleets with `sixfold deploy fleet list`")
        if socket:
            await balancer.read(process.data_dir)
            if "admin" not in await haproxy.send_command(balancer.socket, "show cli level"):
                raise UsageError(f"the socket {socket} may not change servers; give it `level admin` in HAProxy")
            await catalog.write(process, ("balancer", name, msgspec.to_builtins(balancer)))
        else:
            await control.send_request(process.data_dir, "status")
            service.find_programs()
            with service.listen(host, port) as listener:
                balancer = msgspec.structs.replace(balancer, port=listener.getsockname()[1])
            await catalog.write(process, ("balancer", name, msgspec.to_builtins(balancer)))
            try:
                await control.send_request(process.data_dir, "start", [f"{service.NAME}.{name}"])
            except SixfoldError:
                await _delete(process, balancer)
                raise
        requests = [TrafficChangeRequested(balancer=name, instance=instance, action="allow") for instance in members]
        await balancers.publish(process, *requests)
        return await _describe(process, balancer)

    description = _run(ctx, create)
    location = (
        f"listens at {description['url']}"
        if description["url"]
        else f"uses the backend {description['backend']} of your HAProxy"
    )
    output.show(
        description,
        as_json=as_json,
        render=lambda: f"Load balancer [bold]{name}[/bold] {output.escape_markup(location)}",
    )


def _get_balancer(deploy_catalog: Catalog, name: str) -> Balancer:
    from sixfold_functions.deploy.traffic.balancer import balancers

    by_name = balancers(deploy_catalog)
    if name not in by_name:
        raise UsageError(f"there is no load balancer {name!r}; expected one of: {', '.join(by_name) or 'none'}")
    return by_name[name]


async def _describe(process: Process, balancer: Balancer) -> dict[str, Any]:
    """Returns a balancer's settings and the current state of its HAProxy."""
    from sixfold_functions.deploy.traffic.haproxy import HAProxyError

    description = {**msgspec.structs.asdict(balancer), "url": balancer.url}
    try:
        return {**description, **(await balancer.read(process.data_dir))._asdict(), "problem": ""}
    except HAProxyError as error:
        return {**description, "pid": None, "servers": {}, "problem": str(error)}


@balancer_app.command("list")
def list_balancers(ctx: typer.Context, as_json: output.JsonOption = False) -> None:
    """List load balancers, and how many of their servers are UP.

    Example:  sixfold deploy balancer list
    """
    from sixfold_functions.deploy.traffic.balancer import balancers

    async def collect(process: Process, deploy_catalog: Catalog) -> list[dict[str, Any]]:
        return [await _describe(process, balancer) for balancer in balancers(deploy_catalog).values()]

    def render() -> Table:
        table = Table("balancer", "at", "instance port", "servers")
        for row in rows:
            up = sum(server.status == "UP" for server in row["servers"].values())
            servers = row["problem"] or f"{up} of {len(row['servers'])} UP"
            cells = (row["name"], row["url"] or row["socket"], str(row["instance_port"]), servers)
            table.add_row(*map(output.escape_markup, cells))
        return table

    rows = _run(ctx, collect)
    output.show(rows, as_json=as_json, render=render)


@balancer_app.command("show")
def show_balancer(ctx: typer.Context, name: BalancerName, as_json: output.JsonOption = False) -> None:
    """Show the servers of a load balancer as HAProxy sees them now.

    Example:  sixfold deploy balancer show web
    """

    def render() -> Table:
        table = Table("instance", "address", "status", "weight", "connections", "requests")
        table.title = output.escape_markup(f"{name}: {description['url'] or description['socket']}")
        table.caption = output.escape_markup(description["problem"]) or None
        for instance, server in description["servers"].items():
            cells = (instance, server.address, server.status, server.weight, server.connections, server.sessions)
            table.add_row(*(output.escape_markup(str(cell)) for cell in cells))
        return table

    description = _run(ctx, lambda process, deploy_catalog: _describe(process, _get_balancer(deploy_catalog, name)))
    output.show(description, as_json=as_json, render=render)


@balancer_app.command("reload")
def reload_balancer(ctx: typer.Context, name: BalancerName, as_json: output.JsonOption = False) -> None:
    """Replace the process of Sixfold's HAProxy, for example after an upgrade. No request fails.

    Example:  sixfold deploy balancer reload web
    """
    from sixfold.supervisor import control
    from sixfold_functions.deploy.traffic import service

    async def reload(process: Process, deploy_catalog: Catalog) -> dict[str, Any]:
        balancer, process_name = _get_balancer(deploy_catalog, name), f"{service.NAME}.{name}"
        if balancer.socket:
            raise UsageError(f"{name!r} uses your own HAProxy; reload it yourself, and Sixfold restores its servers")
        status = await control.send_request(process.data_dir, "status")
        pid = next(
            (child.pid for child in status.processes if (child.name, child.state) == (process_name, "running")), None
        )
        if pid is None:
            raise UsageError(f"{process_name} is not running; start it with `sixfold start {process_name}`")
        before, deadline_s = (
            (await balancer.read(process.data_dir)).pid,
            process.clock.monotonic() + service.START_TIMEOUT_S,
        )
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGHUP)
        with Wait("waiting for the new HAProxy process", needs=process_name):
            while (description := await _describe(process, balancer))["pid"] in (before, None):
                if process.clock.monotonic() > deadline_s:
                    raise SixfoldError(f"no new HAProxy process has started; see `sixfold logs {process_name}`")
                await process.clock.sleep(_POLL_S)
        return description

    description = _run(ctx, reload)
    output.show(description, as_json=as_json, render=lambda: f"Load balancer [bold]{name}[/bold] was reloaded")


@balancer_app.command("delete")
def delete_balancer(ctx: typer.Context, name: BalancerName, as_json: output.JsonOption = False) -> None:
    """Delete a load balancer. Sixfold's HAProxy stops; your own keeps its servers until it is reloaded.

    Example:  sixfold deploy balancer delete web
    """
    _run(ctx, lambda process, deploy_catalog: _delete(process, _get_balancer(deploy_catalog, name)))
    summary = {"name": name, "deleted": True}
    output.show(summary, as_json=as_json, render=lambda: f"Load balancer [bold]{name}[/bold] was deleted")


async def _delete(process: Process, balancer: Balancer) -> None:
    from sixfold.supervisor import control
    from sixfold_functions.deploy import catalog
    from sixfold_functions.deploy.traffic import service

    await catalog.write(process, catalog.BALANCERS.delete(balancer.name))
    await control.remove(process.data_dir, f"{service.NAME}.{balancer.name}")
    shutil.rmtree(balancer.directory(process.data_dir), ignore_errors=True)


@fleet_app.command("create")
def create_fleet(
    ctx: typer.Context,
    name: FleetName,
    size: Size,
    start: Annotated[
        str, typer.Option(help="Shell command that starts an instance with its agent and prints its IP address.")
    ] = "",
    stop: Annotated[str, typer.Option(help="Shell command that ends an instance.")] = "",
    timeout: Annotated[
        float, typer.Option(min=1, max=600, help="Seconds for each command, and for an agent to connect.")
    ] = 300.0,
    as_json: output.JsonOption = False,
) -> None:
    """Create a fleet and start its instances: on this machine, or by your commands.

    Example:  sixfold deploy fleet create web --size 4
    """
    from sixfold_functions.deploy import catalog
    from sixfold_functions.deploy import fleet as fleets
    from sixfold_functions.deploy.traffic.servers import NAME

    if not NAME.fullmatch(name):
        raise UsageError(f"the name is {name[:120]!r}; expected 1 to 100 letters, digits or . _ -")
    if bool(start) != bool(stop):
        raise UsageError("found only one of --start and --stop; give both, or neither for instances on this machine")

    async def create(process: Process, deploy_catalog: Catalog) -> dict[str, Any]:
        if name in deploy_catalog.fleets or any(
            "launchedFor" in instance for instance in fleets.list_instances(deploy_catalog, name)
        ):
            raise UsageError(f"fleet {name!r} exists; change its size with `sixfold deploy fleet scale`")
        fleet = fleets.Fleet(name=name, start=start, stop=stop, timeout_s=timeout)
        await catalog.write(process, ("fleet", name, msgspec.to_builtins(fleet)))
        try:
            await _scale(process, deploy_catalog, name, max(size, len(fleets.list_instances(deploy_catalog, name))))
        except fleets.FleetError:
            if not any("launchedFor" in instance for instance in fleets.list_instances(deploy_catalog, name)):
                await catalog.write(process, catalog.FLEETS.delete(name))
            raise
        return _describe_fleets(deploy_catalog)[name]

    _show_fleet(_run(ctx, create), as_json=as_json)


def _describe_fleets(deploy_catalog: Catalog) -> dict[str, dict[str, Any]]:
    """Returns all fleets by name. A fleet without a catalog entry is included if an instance refers to it.

    Omits the commands that are configured for the fleets, because they may contain secrets.
    """
    from sixfold_functions.deploy import fleet as fleets

    names = {
        *deploy_catalog.fleets,
        *(instance.get("fleet", "") for instance in deploy_catalog.instances.values()),
    } - {""}
    return {
        name: {
            "name": name,
            "local": not fleets.get_fleet(deploy_catalog, name).start,
            "copy_of": fleets.get_fleet(deploy_catalog, name).copy_of,
            "instances": [instance.name for instance in fleets.list_instances(deploy_catalog, name)],
        }
        for name in sorted(names)
    }


def _show_fleet(description: dict[str, Any], *, as_json: bool) -> None:
    text = (
        f"Fleet [bold]{description['name']}[/bold] has the instances: {', '.join(description['instances']) or 'none'}"
    )
    output.show(description, as_json=as_json, render=lambda: text)


async def _scale(process: Process, deploy_catalog: Catalog, name: str, size: int) -> None:
    """Starts instances, or terminates the newest ones, until the fleet `name` has `size` instances.

    Raises UsageError if that would terminate an instance that Sixfold did not start.
    """
    from sixfold_functions.deploy import fleet as fleets

    instances = fleets.list_instances(deploy_catalog, name)
    if name not in _describe_fleets(deploy_catalog):
        raise UsageError(
            f"there is no fleet {name!r}; expected one of: {', '.join(_describe_fleets(deploy_catalog)) or 'none'}"
        )
    unfinished = [instance.name for instance in instances if not instance.get("fleet")]  # their start was interrupted
    members = [instance for instance in instances if instance.get("fleet")]
    launched = [instance.name for instance in reversed(members) if "launchedFor" in instance]
    if size < len(members) - len(launched):
        raise UsageError(
            f"fleet {name!r} has {len(members) - len(launched)} instances that Sixfold did not start and does not end; "
            "remove them with `sixfold deploy deregister`"
        )
    await fleets.terminate(process, [*unfinished, *launched[: max(0, len(members) - size)]])
    zones = [instance.zone for instance in members]
    emptiest = sorted(set(zones), key=zones.count)
    await fleets.launch(
        process, fleets.get_fleet(deploy_catalog, name), size - len(members), seed=uuid.uuid4().hex, zones=emptiest
    )


@fleet_app.command("scale")
def scale_fleet(ctx: typer.Context, name: FleetName, size: Size, as_json: output.JsonOption = False) -> None:
    """Start more instances, or end the newest ones after their last requests.

    A new instance gets the last good revision of its deployment groups, and then traffic.

    Example:  sixfold deploy fleet scale web --size 6
    """

    async def scale(process: Process, deploy_catalog: Catalog) -> dict[str, Any]:
        await _scale(process, deploy_catalog, name, size)
        return _describe_fleets(deploy_catalog).get(name, {"name": name, "instances": []})

    _show_fleet(_run(ctx, scale), as_json=as_json)


@fleet_app.command("list")
def list_fleets(ctx: typer.Context, as_json: output.JsonOption = False) -> None:
    """List fleets and their instances.

    Example:  sixfold deploy fleet list
    """

    async def collect(_process: Process, deploy_catalog: Catalog) -> list[dict[str, Any]]:
        return list(_describe_fleets(deploy_catalog).values())

    def render() -> Table:
        table = Table("fleet", "new instances", "size", "instances")
        for row in rows:
            launcher = "on this machine" if row["local"] else "by its command"
            table.add_row(
                output.escape_markup(row["name"]), launcher, str(len(row["instances"])), ", ".join(row["instances"])
            )
        return table

    rows = _run(ctx, collect)
    output.show(rows, as_json=as_json, render=render)


@fleet_app.command("delete")
def delete_fleet(ctx: typer.Context, name: FleetName, as_json: output.JsonOption = False) -> None:
    """End all instances of a fleet, and delete it.

    Example:  sixfold deploy fleet delete web
    """
    from sixfold_functions.deploy import catalog

    async def delete(process: Process, deploy_catalog: Catalog) -> None:
        await _scale(process, deploy_catalog, name, 0)
        await catalog.write(process, catalog.FLEETS.delete(name))

    _run(ctx, delete)
    summary = {"name": name, "deleted": True}
    output.show(summary, as_json=as_json, render=lambda: f"Fleet [bold]{output.escape_markup(name)}[/bold] was deleted")
