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
    from sixfold_functions.deploy.traffic.balancer import Balancer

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

    async def create(process: Process, known: Catalog) -> dict[str, Any]:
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
        for other in balancers.balancers(known).values():
            if other.name == name or (socket and (other.socket, other.backend) == (balancer.socket, balancer.backend)):
                raise UsageError(f"this load balancer exists as {other.name!r}; delete it first, or create another")
        members = [each for each, entry in known.all("instance").items() if fleet and entry.get("fleet") == fleet]
        if fleet and not members:
            raise UsageError(f"fleet {fleet!r} has no instances; list the fleets with `sixfold deploy fleet list`")
        if socket:
            await balancer.read(process.data_dir)
            if "admin" not in await haproxy.ask(balancer.socket, "show cli level"):
                raise UsageError(f"the socket {socket} may not change servers; give it `level admin` in HAProxy")
            await catalog.write(process, ("balancer", name, msgspec.to_builtins(balancer)))
        else:
            await control.ask(process.data_dir, "status")
            service.programs()
            with service.listen(host, port) as listener:
                balancer = msgspec.structs.replace(balancer, port=listener.getsockname()[1])
            await catalog.write(process, ("balancer", name, msgspec.to_builtins(balancer)))
            try:
                await control.ask(process.data_dir, "start", [f"{service.NAME}.{name}"])
            except SixfoldError:
                await _delete(process, balancer)
                raise
        requests = [TrafficChangeRequested(balancer=name, instance=each, action="allow") for each in members]
        await balancers.publish(process, *requests)
        return await _described(process, balancer)

    told = _run(ctx, create)
    where = f"listens at {told['url']}" if told["url"] else f"uses the backend {told['backend']} of your HAProxy"
    output.show(told, as_json=as_json, render=lambda: f"Load balancer [bold]{name}[/bold] {output.literal(where)}")


def _balancer(known: Catalog, name: str) -> Balancer:
    from sixfold_functions.deploy.traffic.balancer import balancers

    found = balancers(known)
    if name not in found:
        raise UsageError(f"there is no load balancer {name!r}; expected one of: {', '.join(found) or 'none'}")
    return found[name]


async def _described(process: Process, balancer: Balancer) -> dict[str, Any]:
    """Returns a balancer's settings and the current state of its HAProxy."""
    from sixfold_functions.deploy.traffic.haproxy import HAProxyError

    told = {**msgspec.structs.asdict(balancer), "url": balancer.url}
    try:
        return {**told, **(await balancer.read(process.data_dir))._asdict(), "problem": ""}
    except HAProxyError as error:
        return {**told, "pid": None, "servers": {}, "problem": str(error)}


@balancer_app.command("list")
def list_balancers(ctx: typer.Context, as_json: output.JsonOption = False) -> None:
    """List load balancers, and how many of their servers are UP.

    Example:  sixfold deploy balancer list
    """
    from sixfold_functions.deploy.traffic.balancer import balancers

    async def collect(process: Process, known: Catalog) -> list[dict[str, Any]]:
        return [await _described(process, each) for each in balancers(known).values()]

    def table() -> Table:
        drawn = Table("balancer", "at", "instance port", "servers")
        for each in rows:
            up = sum(server.status == "UP" for server in each["servers"].values())
            servers = each["problem"] or f"{up} of {len(each['servers'])} UP"
            cells = (each["name"], each["url"] or each["socket"], str(each["instance_port"]), servers)
            drawn.add_row(*map(output.literal, cells))
        return drawn

    rows = _run(ctx, collect)
    output.show(rows, as_json=as_json, render=table)


@balancer_app.command("show")
def show_balancer(ctx: typer.Context, name: BalancerName, as_json: output.JsonOption = False) -> None:
    """Show the servers of a load balancer as HAProxy sees them now.

    Example:  sixfold deploy balancer show web
    """

    def table() -> Table:
        drawn = Table("instance", "address", "status", "weight", "connections", "requests")
        drawn.title = output.literal(f"{name}: {told['url'] or told['socket']}")
        drawn.caption = output.literal(told["problem"]) or None
        for instance, each in told["servers"].items():
            cells = (instance, each.address, each.status, each.weight, each.connections, each.sessions)
            drawn.add_row(*(output.literal(str(cell)) for cell in cells))
        return drawn

    told = _run(ctx, lambda process, known: _described(process, _balancer(known, name)))
    output.show(told, as_json=as_json, render=table)


@balancer_app.command("reload")
def reload_balancer(ctx: typer.Context, name: BalancerName, as_json: output.JsonOption = False) -> None:
    """Replace the process of Sixfold's HAProxy, for example after an upgrade. No request fails.

    Example:  sixfold deploy balancer reload web
    """
    from sixfold.supervisor import control
    from sixfold_functions.deploy.traffic import service

    async def reload(process: Process, known: Catalog) -> dict[str, Any]:
        balancer, wanted = _balancer(known, name), f"{service.NAME}.{name}"
        if balancer.socket:
            raise UsageError(f"{name!r} uses your own HAProxy; reload it yourself, and Sixfold restores its servers")
        status = await control.ask(process.data_dir, "status")
        pid = next((each.pid for each in status.processes if (each.name, each.state) == (wanted, "running")), None)
        if pid is None:
            raise UsageError(f"{wanted} is not running; start it with `sixfold start {wanted}`")
        before, deadline_s = (await balancer.read(process.data_dir)).pid, process.clock.monotonic() + service.START_S
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGHUP)
        with Wait("waiting for the new HAProxy process", needs=wanted):
            while (told := await _described(process, balancer))["pid"] in (before, None):
                if process.clock.monotonic() > deadline_s:
                    raise SixfoldError(f"no new HAProxy process has started; see `sixfold logs {wanted}`")
                await process.clock.sleep(_POLL_S)
        return told

    told = _run(ctx, reload)
    output.show(told, as_json=as_json, render=lambda: f"Load balancer [bold]{name}[/bold] was reloaded")


@balancer_app.command("delete")
def delete_balancer(ctx: typer.Context, name: BalancerName, as_json: output.JsonOption = False) -> None:
    """Delete a load balancer. Sixfold's HAProxy stops; your own keeps its servers until it is reloaded.

    Example:  sixfold deploy balancer delete web
    """
    _run(ctx, lambda process, known: _delete(process, _balancer(known, name)))
    told = {"name": name, "deleted": True}
    output.show(told, as_json=as_json, render=lambda: f"Load balancer [bold]{name}[/bold] was deleted")


async def _delete(process: Process, balancer: Balancer) -> None:
    from sixfold.supervisor import control
    from sixfold_functions.deploy import catalog
    from sixfold_functions.deploy.traffic import service

    await catalog.write(process, ("balancer", balancer.name, None))
    await control.remove(process.data_dir, f"{service.NAME}.{balancer.name}")
    shutil.rmtree(balancer.folder(process.data_dir), ignore_errors=True)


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

    async def create(process: Process, known: Catalog) -> dict[str, Any]:
        if name in known.all("fleet") or any("launchedFor" in each for each in fleets.instances_of(known, name)):
            raise UsageError(f"fleet {name!r} exists; change its size with `sixfold deploy fleet scale`")
        fleet = fleets.Fleet(name=name, start=start, stop=stop, timeout_s=timeout)
        await catalog.write(process, ("fleet", name, msgspec.to_builtins(fleet)))
        try:
            await _scale(process, known, name, max(size, len(fleets.instances_of(known, name))))
        except fleets.FleetError:
            if not any("launchedFor" in each for each in fleets.instances_of(known, name)):
                await catalog.write(process, ("fleet", name, None))
            raise
        return _fleets(known)[name]

    _show_fleet(_run(ctx, create), as_json=as_json)


def _fleets(known: Catalog) -> dict[str, dict[str, Any]]:
    """Returns all fleets by name. A fleet without a catalog entry is included if an instance refers to it.

    Omits the commands that are configured for the fleets, because they may contain secrets.
    """
    from sixfold_functions.deploy import fleet as fleets

    names = {*known.all("fleet"), *(each.get("fleet", "") for each in known.all("instance").values())} - {""}
    return {
        name: {
            "name": name,
            "local": not fleets.fleet_of(known, name).start,
            "copy_of": fleets.fleet_of(known, name).copy_of,
            "instances": [each["instanceName"] for each in fleets.instances_of(known, name)],
        }
        for name in sorted(names)
    }


def _show_fleet(told: dict[str, Any], *, as_json: bool) -> None:
    text = f"Fleet [bold]{told['name']}[/bold] has the instances: {', '.join(told['instances']) or 'none'}"
    output.show(told, as_json=as_json, render=lambda: text)


async def _scale(process: Process, known: Catalog, name: str, size: int) -> None:
    """Starts instances, or terminates the newest ones, until the fleet `name` has `size` instances.

    Raises UsageError if that would terminate an instance that Sixfold did not start.
    """
    from sixfold_functions.deploy import catalog
    from sixfold_functions.deploy import fleet as fleets

    instances = fleets.instances_of(known, name)
    if name not in _fleets(known):
        raise UsageError(f"there is no fleet {name!r}; expected one of: {', '.join(_fleets(known)) or 'none'}")
    unfinished = [each["instanceName"] for each in instances if not each.get("fleet")]  # their start was interrupted
    members = [each for each in instances if each.get("fleet")]
    launched = [each["instanceName"] for each in reversed(members) if "launchedFor" in each]
    if size < len(members) - len(launched):
        raise UsageError(
            f"fleet {name!r} has {len(members) - len(launched)} instances that Sixfold did not start and does not end; "
            "remove them with `sixfold deploy forget`"
        )
    await fleets.terminate(process, [*unfinished, *launched[: max(0, len(members) - size)]])
    zones = [catalog.tag_of(each, catalog.ZONE_TAG) for each in members]
    emptiest = sorted(set(zones), key=zones.count)
    await fleets.launch(
        process, fleets.fleet_of(known, name), size - len(members), seed=uuid.uuid4().hex, zones=emptiest
    )


@fleet_app.command("scale")
def scale_fleet(ctx: typer.Context, name: FleetName, size: Size, as_json: output.JsonOption = False) -> None:
    """Start more instances, or end the newest ones after their last requests.

    A new instance gets the last good revision of its deployment groups, and then traffic.

    Example:  sixfold deploy fleet scale web --size 6
    """

    async def scale(process: Process, known: Catalog) -> dict[str, Any]:
        await _scale(process, known, name, size)
        return _fleets(known).get(name, {"name": name, "instances": []})

    _show_fleet(_run(ctx, scale), as_json=as_json)


@fleet_app.command("list")
def list_fleets(ctx: typer.Context, as_json: output.JsonOption = False) -> None:
    """List fleets and their instances.

    Example:  sixfold deploy fleet list
    """

    async def collect(_process: Process, known: Catalog) -> list[dict[str, Any]]:
        return list(_fleets(known).values())

    def table() -> Table:
        drawn = Table("fleet", "new instances", "size", "instances")
        for each in rows:
            where = "on this machine" if each["local"] else "by its command"
            drawn.add_row(
                output.literal(each["name"]), where, str(len(each["instances"])), ", ".join(each["instances"])
            )
        return drawn

    rows = _run(ctx, collect)
    output.show(rows, as_json=as_json, render=table)


@fleet_app.command("delete")
def delete_fleet(ctx: typer.Context, name: FleetName, as_json: output.JsonOption = False) -> None:
    """End all instances of a fleet, and delete it.

    Example:  sixfold deploy fleet delete web
    """
    from sixfold_functions.deploy import catalog

    async def delete(process: Process, known: Catalog) -> None:
        await _scale(process, known, name, 0)
        await catalog.write(process, ("fleet", name, None))

    _run(ctx, delete)
    told = {"name": name, "deleted": True}
    output.show(told, as_json=as_json, render=lambda: f"Fleet [bold]{output.literal(name)}[/bold] was deleted")
