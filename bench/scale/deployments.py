"""Deployments of one group with one simulated agent."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator

from msgspec.structs import replace

from bench.deploy import fleets
from bench.git.sides import Sixfold
from bench.runtime.sides import SideError
from bench.scale.timing import Fill, Operation, open_page
from sixfold.bus import open_bus, reader
from sixfold.publisher import Publisher
from sixfold_events.records.type_registry import TypeRegistry
from sixfold_events.types.deploy import DeploymentChanged, derive_deployment_id
from sixfold_functions.deploy.client import History

GROUP = "simulated"


def _copy(deployment: DeploymentChanged, age: int) -> DeploymentChanged:
    """Returns the state of a deployment that has run `age` deployments before the first real one."""
    return replace(
        deployment,
        deployment_id=derive_deployment_id(str(age)),
        number=deployment.number - age,
        created_at_ms=deployment.created_at_ms - age * 60_000,
        artifact=f"{age:064x}",
    )


@contextlib.asynccontextmanager
async def prepare(side: Sixfold) -> AsyncIterator[Fill]:
    """Deploys once. The other deployments are copies of that one."""
    system = side.system
    api = system.api()
    await fleets.create_groups(system, [GROUP])
    artifact = await fleets.store_revision(system, fleets.write_revision(system.data_dir / "revision", 1000))
    existing = 1

    async def start() -> str:
        info = await api.wait_for_end(await api.create("web", GROUP, artifact))
        if info["status"] != "Succeeded":
            raise SideError(f"a deployment has failed: {info}")
        return str(info["deploymentId"])

    async def fill(count: int) -> dict[str, Operation]:
        nonlocal existing
        ages = range(existing, count)
        existing = count
        async with open_bus(data_dir=system.data_dir) as bus:
            await Publisher(bus, source="/bench").publish(*(_copy(original, age) for age in reversed(ages)))
        newest = await start()
        names = {"applicationName": "web", "deploymentGroupName": GROUP}
        return {
            "start": Operation(start),
            "get_api": Operation(lambda: api.call("GetDeployment", deploymentId=newest)),
            "list_api": Operation(lambda: api.call("ListDeployments")),
            "list_group_api": Operation(lambda: api.call("ListDeployments", **names)),
            "list_cli": Operation(lambda: system.run("deploy", "list")),
            "page": open_page(system, side.http, "deployments"),
            "detail_page": open_page(system, side.http, "deployments", id=newest),
        }

    with contextlib.closing(api.connection):
        async with fleets.connected([fleets.Agent(system, "web-1", GROUP)]):
            await start()
            history = History()
            async with open_bus(data_dir=system.data_dir) as bus:
                await reader.read_once(bus, TypeRegistry([DeploymentChanged]), "deploy.status", history.apply)
            [original] = history.deployments.values()
            yield fill
