"""Starts and ends the instances of fleets, the named groups of machines to which deployments go.

On this machine, an instance is a `deploy.agent` process that the supervisor runs. On other machines, instances are
started and ended by two shell commands that the operator provides. The catalog stores each `Fleet` as an entry of the
kind `fleet`. An instance that Sixfold starts has the name of its fleet in the field `launchedFor`. It joins that fleet
once it has an agent and an address.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import os
import shutil
import signal
import tempfile
from collections.abc import Awaitable, Iterable, Sequence
from pathlib import Path
from typing import IO

import msgspec

from sixfold import clock as clocks
from sixfold import platform
from sixfold.bus import Bus
from sixfold.errors import SixfoldError, UsageError
from sixfold.files import system_file
from sixfold.process import Process
from sixfold.supervisor import control
from sixfold_events.type_registry import TypeRegistry
from sixfold_functions.deploy import catalog, plan, registration, signed_command
from sixfold_functions.deploy.capability import INSTANCES
from sixfold_functions.deploy.traffic import balancer

AT_ONCE_MAX = 16
"""Number of instances that are started or ended at the same time."""
KILL_AFTER_S = 10.0
"""Time between SIGTERM and SIGKILL for the processes of a local instance."""
_AGENT = "deploy.agent"
_POLL_S = 0.05
_OUTPUT_BYTES_MAX = 400


class FleetError(SixfoldError):
    """An instance could not be started or ended."""


class Fleet(msgspec.Struct, frozen=True, kw_only=True, rename="camel"):
    """The settings for starting and stopping the instances of a fleet, a named group of machines to deploy to."""

    name: str
    start: str = ""
    """Shell command that starts an instance and prints its address; empty for instances on this machine."""
    stop: str = ""
    timeout_s: float = 300.0
    """Time limit of each command, and of the wait for the agent."""
    copy_of: str = ""
    """For a fleet that a deployment created: the name of the original fleet, even if this is a copy of a copy."""


def fleet_of(known: catalog.Catalog, name: str) -> Fleet:
    """Returns the settings of the fleet (group of instances) `name`.

    If the fleet has no stored settings, returns the defaults: its instances run on this machine.
    """
    return msgspec.convert(known.all("fleet").get(name, {"name": name}), Fleet)


def instances_of(known: catalog.Catalog, name: str) -> list[catalog.Document]:
    """Returns the instances that are in a fleet or are being started for it, oldest first."""
    found = [each for each in known.all("instance").values() if name == (each.get("fleet") or each.get("launchedFor"))]
    return sorted(found, key=lambda each: (each["registerTime"], each["instanceName"]))


async def current(bus: Bus, registry: TypeRegistry) -> list[dict[str, str]]:
    """Lists the `deploy.agent` processes that must run, one for each local instance. Returns the options of each."""
    known = await catalog.snapshot(bus, registry)
    launched = [
        name
        for name, each in known.all("instance").items()
        if "launchedFor" in each and not fleet_of(known, each["launchedFor"]).start
    ]
    return [{"instance": name} for name in (*INSTANCES, *launched)]


async def copy(process: Process, original: str, deployment_id: str, *, size: int) -> tuple[str, list[str]]:
    """Creates a copy of the fleet `original` with `size` instances, and waits until all agents have connected.

    Returns the names of the new fleet and of its instances. A second call for the same deployment continues the work of
    the first call. If an instance does not start, stops all new instances and raises CannotBeginError.
    """
    known = await catalog.read(process)
    first = fleet_of(known, original).copy_of or original
    name = f"{first[:90]}-{_digest(deployment_id)}"
    fleet = msgspec.structs.replace(fleet_of(known, original), name=name, copy_of=first)
    zones = [catalog.tag_of(each, catalog.ZONE_TAG) for each in instances_of(known, original)]
    await catalog.write(process, ("fleet", name, msgspec.to_builtins(fleet)))
    try:
        return name, await launch(process, fleet, size, seed=deployment_id, zones=zones)
    except FleetError as error:
        raise plan.CannotBeginError(
            "AUTO_SCALING_CONFIGURATION", f"fleet {original!r} was not copied: {error}"
        ) from error


def copied_for(known: catalog.Catalog, deployment_id: str) -> list[str]:
    """Returns the instances that were started for a deployment as a copy of an existing fleet."""
    ending = f"-{_digest(deployment_id)}"
    return [name for name, each in known.all("instance").items() if each.get("launchedFor", "").endswith(ending)]


async def launch(process: Process, fleet: Fleet, count: int, *, seed: str, zones: Sequence[str] = ()) -> list[str]:
    """Starts `count` instances, spread round-robin over `zones`. Returns their names, which are derived from `seed`.

    Raises FleetError if one does not start. All of them are ended then.
    """
    names = [f"i-{_digest(f'{fleet.name}/{seed}/{number}', 12)}" for number in range(count)]
    try:
        await _all(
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
    entry = (await catalog.read(process)).all("instance").get(name)
    if entry and entry.get("fleet"):
        return
    registration.credential_of(process.data_dir, name)
    if entry is None:
        entry = catalog.new_instance(name, _digest(name), process.clock.now())
        await catalog.write(process, ("instance", name, {**entry, "launched": True, "launchedFor": fleet.name}))
    if fleet.start:
        printed = await _run(process, fleet, "start", name, INSTANCE_ZONE=zone)
        address = catalog.ip_address(printed)
        if not address:
            raise FleetError(
                f"the start command of {name} printed {printed!r} last; expected the instance's IP address"
            )
        await registration.register(process, name, tags={catalog.ADDRESS_TAG: address})  # for the stop command
    else:
        address = registration.loopback_address(process.data_dir, name)
        await control.ask(process.data_dir, "start", [f"{_AGENT}.{name}"], timeout_s=fleet.timeout_s)
    deadline_s = process.clock.monotonic() + fleet.timeout_s
    while not (await catalog.read(process, age_s_max=_POLL_S)).all("instance").get(name, {}).get("hasAgent"):
        if process.clock.monotonic() > deadline_s:
            raise FleetError(
                f"the agent of {name} did not connect within {fleet.timeout_s:g} s; check that it runs and reaches "
                "the gateway"
            )
        await process.clock.sleep(_POLL_S)
    tags = {catalog.ADDRESS_TAG: address, **({catalog.ZONE_TAG: zone} if zone else {})}
    await registration.register(process, name, fleet=fleet.name, tags=tags, launched=True)


async def terminate(process: Process, instances: Sequence[str]) -> None:
    """Takes instances out of their load balancers, ends them and deregisters them.

    Ignores instances that Sixfold did not start. A fleet (group of instances) that a deployment created is deleted when
    it becomes empty. If an instance cannot be ended, it stays registered, and FleetError is raised after all others
    have ended.
    """
    known = await catalog.read(process)
    entries = [each for name in instances if "launchedFor" in (each := known.all("instance").get(name, {}))]
    await balancer.withdraw(process, [each["instanceName"] for each in entries])
    failures: list[str] = []

    async def end(entry: catalog.Document) -> None:
        try:
            await _terminate(process, fleet_of(known, entry["launchedFor"]), entry)
        except (FleetError, control.ControlError) as error:
            failures.append(str(error))

    await _all(map(end, entries))
    for name in {each["launchedFor"] for each in entries}:
        used = any(name in (each.get("fleet"), each.get("launchedFor")) for each in known.all("instance").values())
        if fleet_of(known, name).copy_of and not used:
            await catalog.write(process, ("fleet", name, None))
    if failures:
        raise FleetError(f"{len(failures)} of {len(entries)} instances were not ended: {failures[0]}")


async def _terminate(process: Process, fleet: Fleet, entry: catalog.Document) -> None:
    name = entry["instanceName"]
    if fleet.start:
        address = catalog.ip_address(catalog.tag_of(entry, catalog.ADDRESS_TAG))
        await _run(process, fleet, "stop", name, INSTANCE_ADDRESS=address)
        await registration.deregister(process, name)
        return
    folder = process.data_dir.resolve() / "deploy" / "instances" / name
    await control.remove(process.data_dir, f"{_AGENT}.{name}")
    await _end_processes(folder, process.clock)
    await asyncio.to_thread(shutil.rmtree, folder, ignore_errors=True)
    await registration.deregister(process, name)
    await control.remove(process.data_dir, f"{_AGENT}.{name}")  # the start of another instance may have listed it again


async def _end_processes(folder: Path, clock: clocks.Clock) -> None:
    """Ends the processes that deployment hooks left running on a local instance.

    Sends SIGTERM first, and SIGKILL after `KILL_AFTER_S` seconds.
    """
    kill_at_s, asked = clock.monotonic() + KILL_AFTER_S, set[int]()
    while found := await asyncio.to_thread(_processes_of, folder):
        late_s = clock.monotonic() - kill_at_s
        if late_s > KILL_AFTER_S:
            raise FleetError(f"the processes {sorted(found)} of {folder.name} do not end; end them by hand")
        for pid in found if late_s > 0 else found - asked:
            with contextlib.suppress(OSError):
                os.kill(pid, signal.SIGKILL if late_s > 0 else signal.SIGTERM)
        asked |= found
        await clock.sleep(_POLL_S)


def _processes_of(folder: Path) -> set[int]:
    """Returns the ids of the processes that belong to the instance in `folder`.

    A process belongs to it if it has the instance's value of the environment variable INSTANCE_ROOT, or uses the /tmp
    of the instance's sandbox. The check of /tmp finds programs that clear or overwrite their environment, as nginx
    does.
    """
    variable, found = b"INSTANCE_ROOT=" + os.fsencode(folder / "root"), set()
    own = {(each.st_dev, each.st_ino) for each in map(Path.lstat, folder.glob("*"))}
    for pid in platform.process_ids():
        if variable in platform.read_process_file(pid, "environ").split(b"\0"):
            found.add(pid)
        with contextlib.suppress(OSError):  # it has ended, or belongs to another user
            temporary = os.stat(platform.process_path(pid, "root/tmp"))
            if (temporary.st_dev, temporary.st_ino) in own:
                found.add(pid)
    return found


async def _run(process: Process, fleet: Fleet, which: str, instance: str, **variables: str) -> str:
    """Runs the fleet's shell command that starts or stops `instance`. `which` is "start" or "stop".

    Returns the last line of the command's output. Raises FleetError.
    """
    environment = {
        **os.environ,
        **variables,
        "INSTANCE_ID": instance,
        "FLEET_NAME": fleet.name,
        "GATEWAY_URL": system_file.gateway_url(process.data_dir) or "",
        "CREDENTIAL_FILE": str(registration.credential_of(process.data_dir, instance).absolute()),
        "PUBLIC_KEY_FILE": str(signed_command.ensure(process.data_dir).absolute()),
    }
    # Files and not pipes, because a process that the command leaves running would keep a pipe open.
    with tempfile.TemporaryFile() as output, tempfile.TemporaryFile() as errors:
        child = await asyncio.create_subprocess_shell(
            getattr(fleet, which),
            stdin=asyncio.subprocess.DEVNULL,
            stdout=output,
            stderr=errors,
            env=environment,
            start_new_session=True,
        )
        try:
            code = await asyncio.wait_for(child.wait(), fleet.timeout_s)
        except TimeoutError:
            raise FleetError(f"the {which} command of {instance} did not end within {fleet.timeout_s:g} s") from None
        finally:
            if child.returncode is None:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(child.pid, signal.SIGKILL)
                await child.wait()
        if code:
            said = _last_line(errors) or _last_line(output) or "no output"
            raise FleetError(f"the {which} command of {instance} failed with exit code {code}: {said}")
        return _last_line(output)


def _last_line(file: IO[bytes]) -> str:
    size = os.fstat(file.fileno()).st_size
    tail = os.pread(file.fileno(), _OUTPUT_BYTES_MAX, max(0, size - _OUTPUT_BYTES_MAX))
    return tail.decode(errors="replace").strip().rpartition("\n")[2].strip()


async def _all(works: Iterable[Awaitable[None]]) -> None:
    """Awaits all `works`, at most 16 at a time (`AT_ONCE_MAX`).

    If one fails, starts no more, waits for the running ones, and raises the first error.
    """
    waiting, errors = iter(works), list[Exception]()

    async def take_turns() -> None:
        while not errors and (work := next(waiting, None)):
            try:
                await work
            except Exception as error:
                errors.append(error)

    await asyncio.gather(*(take_turns() for _ in range(AT_ONCE_MAX)))
    if errors:
        raise errors[0]


def _digest(text: str, digits: int = 8) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:digits]
