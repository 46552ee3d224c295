"""Starts and ends the instances of fleets, the named groups of machines to which deployments go.

On this machine, an instance is a `deploy.agent` process that the supervisor runs. On other machines, instances are
started and ended by two shell commands that the operator provides. The catalog stores each `Fleet` as an entry of the
kind `fleet`. An instance that Sixfold starts has the name of its fleet in the field `launched_for`. It joins that fleet
once it has an agent and an address.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import os
import shutil
import tempfile
from collections.abc import Awaitable, Iterable, Sequence

from msgspec.structs import replace

from sixfold.bus import Bus
from sixfold.concurrency import commands
from sixfold.errors import SixfoldError, UsageError
from sixfold.files import system_file
from sixfold.machine import platform
from sixfold.network.tls import settings as tls_settings
from sixfold.network.tls import trust
from sixfold.process import Process
from sixfold.supervisor import control
from sixfold_events.records.type_registry import TypeRegistry
from sixfold_functions.deploy import catalog, plan
from sixfold_functions.deploy.entries import ADDRESS_TAG, ZONE_TAG, Fleet, Instance, matches_any, normalize_ip_address
from sixfold_functions.deploy.instances import local_processes, registration, signed_command
from sixfold_functions.deploy.traffic import change_requests
from sixfold_functions.iam import client as iam

INSTANCES = ("i-1", "i-2", "i-3")
"""The default instances, in the fleet `production`. See `ensure_default_instances`."""
AGENT_KEY_FILE = f"deploy/{signed_command.PUBLIC_NAME}"
"""The supervisor starts local agents only if this file exists. The first use of deployments creates it."""
CONCURRENCY_MAX = 16
"""Number of instances that are started or ended at the same time."""
_AGENT = "deploy.agent"
_POLL_S = 0.05
_OUTPUT_CHARS_MAX = 400


class FleetError(SixfoldError):
    """An instance could not be started or ended."""


def get_fleet(deploy_catalog: catalog.Catalog, name: str) -> Fleet:
    """Returns the settings of the fleet (group of instances) `name`.

    If the fleet has no stored settings, returns the defaults: its instances run on this machine.
    """
    return deploy_catalog.fleets.get(name) or Fleet(name)


def list_names(deploy_catalog: catalog.Catalog) -> list[str]:
    """Returns the names of all fleets, sorted. A fleet without a catalog entry is included if an instance is in it."""
    in_use = {instance.fleet for instance in deploy_catalog.instances.values() if instance.fleet}
    return sorted({*deploy_catalog.fleets, *in_use})


def list_instances(deploy_catalog: catalog.Catalog, name: str) -> list[Instance]:
    """Returns the instances that are in a fleet or are being started for it, oldest first."""
    instances = [
        instance for instance in deploy_catalog.instances.values() if name == (instance.fleet or instance.launched_for)
    ]
    return sorted(instances, key=lambda instance: (instance.register_time, instance.name))


async def list_processes(bus: Bus, registry: TypeRegistry) -> list[dict[str, str]]:
    """Lists the `deploy.agent` processes that must run, one for each local instance. Returns the options of each."""
    deploy_catalog = await catalog.read_snapshot(bus, registry)
    launched = [
        name
        for name, instance in deploy_catalog.instances.items()
        if instance.launched_for and not get_fleet(deploy_catalog, instance.launched_for).start
    ]
    return [{"instance": name} for name in (*INSTANCES, *launched)]


async def ensure_default_instances(process: Process) -> None:
    """Starts the agents of `INSTANCES` at the first use of deployments, and waits until they have registered.

    Call it before you select instances, and without the catalog's lock. It does not start an agent that was stopped, or
    that the system leaves out. Raises ControlError if an agent does not start.
    """
    if system_file.read_if_running(process.data_dir) is not None:
        with contextlib.suppress(control.NoSystemError):
            await process.resources.get(_start_default_agents)  # once for each process


async def _start_default_agents(process: Process) -> None:
    if not (process.data_dir / AGENT_KEY_FILE).exists():
        signed_command.ensure_key_pair(process.data_dir)
    await control.ensure_started(process.data_dir, [f"{_AGENT}.{instance}" for instance in INSTANCES])


def follow_copy(deploy_catalog: catalog.Catalog, name: str) -> str:
    """Returns the copy that has taken the place of the fleet `name` in a blue/green deployment; otherwise `name`."""
    selected = _list_selected(deploy_catalog)
    copies = [other for other in selected if get_fleet(deploy_catalog, other).copy_of == name]
    is_replaced = bool(name) and len(copies) == 1 and name not in selected and not list_instances(deploy_catalog, name)
    return copies[0] if is_replaced else name


def _list_selected(deploy_catalog: catalog.Catalog) -> set[str]:
    return {reference.name for group in deploy_catalog.groups.values() for reference in group.fleets}


async def read_settings(process: Process, name: str) -> Fleet:
    """Returns the settings of a fleet, with the profile and the tags that its next instance gets.

    What was set on all its instances, or removed from all, counts as set on the fleet.
    """
    deploy_catalog = await catalog.read(process)
    directory = await iam.load_directory(process)
    fleet = get_fleet(deploy_catalog, name)
    members = [instance for instance in list_instances(deploy_catalog, name) if instance.fleet]
    associations = [directory.instances.get(instance.name) for instance in members]
    profile_ids = {association.profile_id if association else "" for association in associations}
    if len(profile_ids) == 1:
        fleet = replace(fleet, profile_id=profile_ids.pop())
    if members:
        common = set.intersection(*(set(instance.tags.items()) for instance in members))
        fleet = replace(fleet, tags={key: value for key, value in sorted(common) if key not in (ADDRESS_TAG, ZONE_TAG)})
    return fleet


async def update_settings(process: Process, name: str) -> Fleet:
    """Stores and returns the result of `read_settings`, so that it outlasts the fleet's instances."""
    fleet = await read_settings(process, name)
    if fleet != get_fleet(await catalog.read(process), name):
        await catalog.write(process, catalog.FLEETS.put(name, fleet))
    return fleet


async def find_profile(process: Process, fleet: Fleet) -> str:
    """Returns the name of a fleet's instance profile; empty if it has none, or if that was deleted."""
    profiles = (await iam.read_directory(process)).profiles if fleet.profile_id else {}
    return next((profile.name for profile in profiles.values() if profile.profile_id == fleet.profile_id), "")


async def copy(process: Process, original: str, deployment_id: str, *, size: int) -> tuple[str, list[str]]:
    """Creates a copy of the fleet `original` with `size` instances, and waits until all agents have connected.

    Returns the names of the new fleet and of its instances. A second call for the same deployment continues the work of
    the first call. If an instance does not start, stops all new instances and raises PlanError.
    """
    deploy_catalog = await catalog.read(process)
    first = get_fleet(deploy_catalog, original).copy_of or original
    name = f"{first[:90]}-{_compute_digest(deployment_id)}"
    settings = await update_settings(process, original)
    # A group that selects by a tag would take the new instances too, and then neither the old nor the new ones end.
    filters = [tag_filter for group in deploy_catalog.groups.values() for tag_filter in group.list_tag_filters()]
    tags = {key: value for key, value in settings.tags.items() if not matches_any(filters, {key: value})}
    fleet = replace(settings, name=name, copy_of=first, tags=tags)
    zones = [instance.zone for instance in list_instances(deploy_catalog, original)]
    await catalog.write(process, catalog.FLEETS.put(name, fleet))
    try:
        return name, await launch(process, fleet, size, seed=deployment_id, zones=zones)
    except FleetError as error:
        raise plan.PlanError("AUTO_SCALING_CONFIGURATION", f"fleet {original!r} was not copied: {error}") from error


def list_copied_instances(deploy_catalog: catalog.Catalog, deployment_id: str) -> list[str]:
    """Returns the instances that were started for a deployment as a copy of an existing fleet."""
    ending = f"-{_compute_digest(deployment_id)}"
    return [name for name, instance in deploy_catalog.instances.items() if instance.launched_for.endswith(ending)]


async def launch(process: Process, fleet: Fleet, count: int, *, seed: str, zones: Sequence[str] = ()) -> list[str]:
    """Starts `count` instances, spread round-robin over `zones`. Returns their names, which are derived from `seed`.

    Raises FleetError if one does not start. All of them are ended then.
    """
    names = [f"i-{_compute_digest(f'{fleet.name}/{seed}/{index}', 12)}" for index in range(count)]
    try:
        await _await_all(
            _launch(process, fleet, name, zones[n % len(zones)] if zones else "") for n, name in enumerate(names)
        )
    except (FleetError, UsageError, control.ControlError) as error:
        try:
            await terminate(process, names)
        except FleetError as second:
            raise FleetError(f"{error}. Then {second}") from error
        raise FleetError(str(error)) from error
    return names


async def _launch(process: Process, fleet: Fleet, name: str, zone: str) -> None:
    entry = (await catalog.read(process)).instances.get(name)
    if entry and entry.fleet:
        return
    registration.ensure_credential(process.data_dir, name)
    if entry is None:
        entry = catalog.new_instance(name, _compute_digest(name), process.clock.now())
        await catalog.write(process, catalog.INSTANCES.put(name, replace(entry, launched_for=fleet.name)))
    if profile := await find_profile(process, fleet):
        await iam.associate_profile(process, profile, [name])
    if fleet.start:
        last_line = await _run(process, fleet, "start", name, INSTANCE_ZONE=zone)
        address = normalize_ip_address(last_line)
        if not address:
            raise FleetError(
                f"the start command of {name} printed {last_line!r} last; expected the instance's IP address"
            )
        await registration.register(process, name, tags={ADDRESS_TAG: address})  # for the stop command
    else:
        address = registration.assign_loopback_address(process.data_dir, name)
        await control.send_request(process.data_dir, "start", [f"{_AGENT}.{name}"], timeout_s=fleet.timeout_s)
    deadline_s = process.clock.monotonic() + fleet.timeout_s
    while not await _has_agent(process, name):
        if process.clock.monotonic() > deadline_s:
            raise FleetError(
                f"the agent of {name} did not connect within {fleet.timeout_s:g} s; check that it runs and reaches "
                "the gateway"
            )
        await process.clock.sleep(_POLL_S)
    tags = {**fleet.tags, ADDRESS_TAG: address, **({ZONE_TAG: zone} if zone else {})}
    await registration.register(process, name, fleet=fleet.name, tags=tags)


async def _has_agent(process: Process, name: str) -> bool:
    instance = (await catalog.read(process, age_s_max=_POLL_S)).instances.get(name)
    return instance is not None and instance.has_agent


async def terminate(process: Process, instances: Sequence[str]) -> None:
    """Takes instances out of their load balancers, ends them and deregisters them.

    Ignores instances that Sixfold did not start. A fleet (group of instances) that a deployment created is deleted when
    it becomes empty, unless a group selects it. If an instance cannot be ended, it stays registered, and FleetError is
    raised after all others have ended.
    """
    deploy_catalog = await catalog.read(process)
    entries = [
        instance for name in instances if (instance := deploy_catalog.instances.get(name)) and instance.launched_for
    ]
    await change_requests.withdraw(process, [instance.name for instance in entries])
    failures: list[str] = []

    async def end(entry: Instance) -> None:
        try:
            await _terminate(process, get_fleet(deploy_catalog, entry.launched_for), entry)
        except (FleetError, control.ControlError) as error:
            failures.append(str(error))

    await _await_all(map(end, entries))
    for name in {instance.launched_for for instance in entries} - _list_selected(deploy_catalog):
        used = any(name in (instance.fleet, instance.launched_for) for instance in deploy_catalog.instances.values())
        if get_fleet(deploy_catalog, name).copy_of and not used:
            await catalog.write(process, catalog.FLEETS.delete(name))
    if failures:
        raise FleetError(f"{len(failures)} of {len(entries)} instances were not ended: {failures[0]}")


async def _terminate(process: Process, fleet: Fleet, entry: Instance) -> None:
    name = entry.name
    if fleet.start:
        address = normalize_ip_address(entry.address)
        await _run(process, fleet, "stop", name, INSTANCE_ADDRESS=address)
        await registration.deregister(process, name)
        return
    directory = process.data_dir.resolve() / "deploy" / "instances" / name
    await control.remove(process.data_dir, f"{_AGENT}.{name}")
    if pids := await local_processes.end([directory], process.clock):
        raise FleetError(f"the processes {pids} of {name} do not end; end them by hand")
    await asyncio.to_thread(shutil.rmtree, directory, ignore_errors=True)
    await registration.deregister(process, name)
    await control.remove(process.data_dir, f"{_AGENT}.{name}")  # the start of another instance may have listed it again


async def _run(process: Process, fleet: Fleet, command: str, instance: str, **variables: str) -> str:
    """Runs the fleet's shell command that starts or stops `instance`. `command` is "start" or "stop".

    Returns the last line of the command's output. Raises FleetError.
    """
    url = tls_settings.get_public_url() or system_file.read_gateway_url(process.data_dir) or ""
    ca_file = trust.get_ca_path(process.data_dir).absolute()
    environment = {
        **os.environ,
        **variables,
        "INSTANCE_ID": instance,
        "FLEET_NAME": fleet.name,
        "GATEWAY_URL": url,
        "CA_FILE": str(ca_file) if ca_file.exists() else "",
        "CREDENTIAL_FILE": str(registration.ensure_credential(process.data_dir, instance).absolute()),
        "PUBLIC_KEY_FILE": str(signed_command.ensure_key_pair(process.data_dir).absolute()),
    }
    script = f"{platform.build_limit_reset_command()}; {getattr(fleet, command)}"
    # A file and not a pipe, because a process that the command leaves running would keep a pipe open.
    with tempfile.TemporaryFile() as stdout_file:
        outcome = await commands.run(
            ("/bin/sh", "-c", script),
            environment=environment,
            timeout_s=fleet.timeout_s,
            stdout=stdout_file,
            may_leave_children=True,
        )
        last_line = _get_last_line(commands.read_tail(stdout_file))
    if outcome.exit_code is None:
        raise FleetError(f"the {command} command of {instance} did not end within {fleet.timeout_s:g} s")
    if outcome.exit_code:
        reason = _get_last_line(outcome.output) or last_line or "no output"
        raise FleetError(f"the {command} command of {instance} failed with exit code {outcome.exit_code}: {reason}")
    return last_line


def _get_last_line(output: str) -> str:
    return output[-_OUTPUT_CHARS_MAX:].rpartition("\n")[2].strip()


async def _await_all(works: Iterable[Awaitable[None]]) -> None:
    """Awaits all `works`, at most 16 at a time (`CONCURRENCY_MAX`).

    If one fails, starts no more, waits for the running ones, and raises the first error.
    """
    waiting = iter(works)
    errors = list[Exception]()

    async def run_pending() -> None:
        while not errors and (work := next(waiting, None)):
            try:
                await work
            except Exception as error:
                errors.append(error)

    await asyncio.gather(*(run_pending() for _ in range(CONCURRENCY_MAX)))
    if errors:
        raise errors[0]


def _compute_digest(text: str, digits: int = 8) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:digits]
