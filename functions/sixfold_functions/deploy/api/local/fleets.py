"""Operations that create, scale and delete fleets.

They do not hold the catalog's lock while instances start, because an agent needs it to register.
"""

from __future__ import annotations

import collections
import contextlib
import hashlib
import uuid

from sixfold.errors import UsageError
from sixfold.files.lock import FileLock
from sixfold_functions.deploy import catalog
from sixfold_functions.deploy.api.request import Request
from sixfold_functions.deploy.balancers.servers import NAME
from sixfold_functions.deploy.entries import Fleet
from sixfold_functions.deploy.instances import fleet
from sixfold_functions.iam import client as iam
from sixfold_functions.shared.aws.operation import Access, local_operation


@local_operation("CreateFleet", Access.WRITE, secrets=("start", "stop"))
async def create(
    request: Request, *, name: str, size: int, start: str, stop: str, timeout_s: float, profile: str
) -> None:
    """Creates a fleet and starts instances until it has `size`. See `Fleet` for the other parameters.

    Instances that are registered for the fleet already get `profile` too.
    """
    if not NAME.fullmatch(name):
        raise UsageError(f"the name is {name[:120]!r}; expected 1 to 100 letters, digits or . _ -")
    if bool(start) != bool(stop):
        raise UsageError("found only one of --start and --stop; give both, or neither for instances on this machine")
    profile_id = (await iam.require_profile(request.process, profile)).profile_id if profile else ""
    async with _lock_fleet(request, name):
        async with catalog.lock(request.process) as deploy_catalog:
            if name in deploy_catalog.fleets or _has_launched_instances(deploy_catalog, name):
                raise UsageError(f"fleet {name!r} exists; change its size with `sixfold deploy fleets scale`")
            await request.commit(catalog.FLEETS.put(name, Fleet(name, start, stop, timeout_s, profile_id=profile_id)))
        members = [instance.name for instance in fleet.list_instances(deploy_catalog, name)]
        if profile:
            await iam.associate_profile(request.process, profile, members)
        try:
            await _resize(request, name, max(size, len(members)))
        except fleet.FleetError:
            if not _has_launched_instances(deploy_catalog, name):
                await request.commit(catalog.FLEETS.delete(name))
            raise


def _has_launched_instances(deploy_catalog: catalog.Catalog, name: str) -> bool:
    return any(instance.launched_for for instance in fleet.list_instances(deploy_catalog, name))


@local_operation("ScaleFleet", Access.WRITE)
async def scale(request: Request, *, name: str, size: int) -> None:
    """Starts instances, or terminates the newest ones, until a fleet has `size` instances."""
    async with _lock_fleet(request, name):
        await _resize(request, name, size)


@local_operation("DeleteFleet", Access.WRITE)
async def delete(request: Request, *, name: str) -> None:
    """Terminates all instances of a fleet, and deletes it."""
    async with _lock_fleet(request, name):
        for instance in (await catalog.read(request.process)).instances.values():
            if instance.launched_for == name and instance.fleet not in ("", name):  # it needs this fleet's stop command
                raise UsageError(
                    f"{instance.name} was started for fleet {name!r}, and is now in {instance.fleet!r}; end it first "
                    "with `sixfold deploy fleets scale`, or register it for this fleet again"
                )
        await _resize(request, name, 0)
        await request.commit(catalog.FLEETS.delete(name))


def _lock_fleet(request: Request, name: str) -> contextlib.AbstractAsyncContextManager[None]:
    """Excludes other calls that resize the fleet. They would take its starting instances for interrupted ones."""
    digest = hashlib.sha256(name.encode(errors="replace")).hexdigest()  # the name is not validated yet
    lock = FileLock(request.process.data_dir / "deploy.locks" / f"fleet-{digest}.lock")
    return lock.hold(request.process.clock, activity=f"waiting for another command that resizes {name}")


async def _resize(request: Request, name: str, size: int) -> None:
    """Records the call and resizes a fleet. Rejects a size that would terminate an instance that Sixfold did not start."""
    deploy_catalog = await catalog.read(request.process)
    names = fleet.list_names(deploy_catalog)
    if name not in names:
        raise UsageError(f"there is no fleet {name!r}; expected one of: {', '.join(names) or 'none'}")
    instances = fleet.list_instances(deploy_catalog, name)
    interrupted = [instance.name for instance in instances if not instance.fleet]  # their start did not finish
    members = [instance for instance in instances if instance.fleet]
    launched = [instance.name for instance in reversed(members) if instance.launched_for]
    external_count = len(members) - len(launched)
    if size < external_count:
        raise UsageError(
            f"fleet {name!r} has {external_count} instances that Sixfold did not start and does not end; "
            "remove them with `sixfold deploy instances deregister`"
        )
    await request.commit()
    settings = await fleet.update_settings(request.process, name)
    surplus = launched[: max(0, len(members) - size)]
    await fleet.terminate(request.process, [*interrupted, *surplus])
    zones = _choose_zones([instance.zone for instance in members], size - len(members))
    await fleet.launch(request.process, settings, size - len(members), seed=uuid.uuid4().hex, zones=zones)


def _choose_zones(current_zones: list[str], count: int) -> list[str]:
    """Returns the zones of `count` new instances. Each goes to the zone that has the fewest instances by then."""
    sizes = collections.Counter(current_zones)
    zones = []
    for _ in range(count if sizes else 0):
        emptiest = min(sizes, key=sizes.__getitem__)
        sizes[emptiest] += 1
        zones.append(emptiest)
    return zones
