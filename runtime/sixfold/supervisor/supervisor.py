"""Runs the whole system: opens the bus, creates topics and credentials, runs all processes.

The supervisor opens the bus first and closes it last. So it owns the log of the embedded bus.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import urllib.parse
from collections.abc import AsyncIterator, Callable, Sequence
from pathlib import Path
from typing import Protocol

import structlog

from sixfold import bus, clock_guard, errors
from sixfold.bus import reader
from sixfold.bus.base import EARLIEST
from sixfold.capability import discover, load_services, resolve, resolve_shared
from sixfold.catalog import Catalog, load_catalog
from sixfold.concurrency.backoff import Backoff
from sixfold.concurrency.tasks import cancel_and_wait, race
from sixfold.concurrency.waits import Wait
from sixfold.files import system_file
from sixfold.machine import clock as clocks
from sixfold.network import credentials, zones
from sixfold.process import Process
from sixfold.services import Service
from sixfold.supervisor import control, entrypoint, forkserver, formats, listener, plan, spawn, zone_role
from sixfold.supervisor.child import Child, ChildEvent, RestartPolicy
from sixfold.supervisor.process_manager import Supervisor, stop_in_order
from sixfold.supervisor.zone_role import Role
from sixfold.telemetry import logs
from sixfold.worker.control import start_offsets
from sixfold_events.types.zones import ZoneSyncRequested

BUS_WAIT_S = 30.0
"""Timeout for the bus at the start of `sixfold up`."""
START_WAIT_S = 60.0
"""Processes that are not ready after this time are reported. Retries continue."""
_OWN_VARIABLES = ("SIXFOLD_DATA_DIR", "SIXFOLD_BUS", "SIXFOLD_APP")


class SupervisorListener(Protocol):
    """Callbacks by which the supervisor reports the start and stop of processes to the command line."""

    def on_change(self, status: control.SystemStatus) -> None:
        """Called when a process has changed its state."""

    def on_started(self, status: control.SystemStatus) -> None:
        """Called once, when all processes are ready or have failed."""

    def on_stopping(self) -> None:
        """Called when the system is asked to stop."""


class SystemSupervisor(Supervisor):
    """Runs the system for `sixfold up`: opens the bus, starts all processes, and restarts those that crash."""

    def __init__(
        self,
        settings: plan.Settings,
        catalog: Catalog,
        *,
        status_listener: SupervisorListener,
        policy: RestartPolicy | None = None,
        first: spawn.ForkServer | None = None,
    ) -> None:
        """Creates the supervisor.

        `first` is a running fork server, the process from which the other processes are forked. Without `first`, the
        supervisor starts one.
        """
        super().__init__(settings, self._on_child_change, policy=policy)
        self._catalog = catalog
        self._status_listener = status_listener
        self._bus: bus.Bus | None = None
        self._role = Role.HOME
        self._role_changes = 0
        self._reconciled_role_changes = 0
        self._listening = contextlib.ExitStack()
        self._listen: socket.socket | None = None
        self._environment = _build_environment()
        self._spawner = spawn.ForkSpawner(
            self._environment,
            _get_forkserver_log(settings),
            modules=_get_preload_modules(settings),
            only=settings.only,
            first=first,
        )
        self._started = asyncio.Event()

    async def run(self) -> None:
        """Starts all processes, and stops them when `self.stopping` is set. Raises SixfoldError if the start fails."""
        settings = self._settings
        data_dir = settings.data_dir
        if (data_dir / system_file.RESTORING_FILE).exists():
            raise errors.UsageError(f"the restore of {data_dir} has not finished; run `sixfold backup restore` again")
        data_dir.mkdir(parents=True, exist_ok=True, mode=0o700)
        async with contextlib.AsyncExitStack() as stack:
            await stack.enter_async_context(entrypoint.hold_process_lock(data_dir, control.SYSTEM, self._clock))
            await self._wait_for_previous_processes()
            stack.enter_context(self._listening)
            listen = self._listening.enter_context(listener.open_listener(settings.host, settings.port))
            has_tls = settings.tls.is_enabled(listen.getsockname()[0])
            self.gateway_url = listener.get_local_url(listen, has_tls=has_tls)
            if has_tls:
                self._prepare_tls()
            await stack.enter_async_context(self._spawner)
            self._bus = await stack.enter_async_context(self._open_bus())
            formats.record(data_dir)
            credentials.bootstrap(data_dir)
            guard = clock_guard.ClockGuard(data_dir, self._clock)
            stack.callback(guard.save)
            stack.push_async_callback(cancel_and_wait, asyncio.create_task(guard.run()), reraise=True)
            self._listen = listen
            member: zone_role.Member | None = None
            if zones.is_multi_zone():
                create_member: Callable[[Process, str, str], zone_role.Member] = resolve_shared("zone_member")
                member = create_member(self._create_process(), settings.host, self.gateway_url)
                await member.join()
                stack.push_async_callback(member.leave)
                self._role = member.role
                await self._sync_capabilities()
            else:
                (data_dir / zones.HOME_FILE.pattern).unlink(missing_ok=True)
            await self.plan()
            system_file.write(data_dir, self._describe_system())
            stack.callback(system_file.clear, data_dir)
            await stack.enter_async_context(control.serve(data_dir, self))
            for capability in self._catalog.capabilities:
                if capability.after_stop:
                    stack.push_async_callback(resolve(capability.after_stop), data_dir)
            stack.push_async_callback(self.stop_all)
            stack.push_async_callback(cancel_and_wait, asyncio.create_task(self._start_all()), reraise=True)
            await race(self.stopping.wait(), *([member.run(self._reconcile, self._change_role)] if member else []))
            _notify(self._status_listener.on_stopping)

    def _create_process(self) -> Process:
        data_dir = self._settings.data_dir
        return Process(
            name=control.SYSTEM, data_dir=data_dir, registry=self._catalog.registry, bus=self._bus, clock=self._clock
        )

    async def _sync_capabilities(self) -> list[str]:
        """Calls each `Capability.sync_zone`, and returns their errors. Raises BusError."""
        problems = []
        for capability in self._catalog.capabilities:
            if capability.sync_zone:
                try:
                    await resolve(capability.sync_zone)(self._create_process())
                except bus.BusError:
                    raise
                except (errors.SixfoldError, OSError) as error:
                    problems.append(str(error))
        return problems

    def _needs_lease(self, name: str) -> bool:
        """Whether the process `name` acts for the home zone, if this zone has that role."""
        services = plan.list_home_services(self._catalog.capabilities)
        leased = [service for service, needs_lease in services.items() if needs_lease]
        return name == plan.FUNCTIONS or plan.matches_any(name, [plan.GATEWAY.name, *leased])

    async def _change_role(self, role: Role) -> None:
        """Ends the processes of the previous role. Storage nodes, database servers and the user's functions continue."""
        structlog.get_logger().warning("this zone has another role", action="zone.role_changed", role=role.value)
        children = [child for name, child in self._children.items() if self._needs_lease(name)]
        if self._role is Role.HOME:
            for child in children:
                child.kill()
        elif self._role is Role.SUSPENDED:
            port = urllib.parse.urlsplit(self.gateway_url).port or 0
            self._listen = self._listening.enter_context(listener.open_listener(self._settings.host, port))
        self._role = role
        await asyncio.gather(*(self.remove([child.spec.name]) for child in children))
        self._role_changes += 1
        if role is Role.SUSPENDED:
            self._listening.close()  # clients are refused, so they try another zone

    async def _reconcile(self, requests: Sequence[ZoneSyncRequested]) -> list[str]:
        """Makes the processes of this zone those that the stored definitions need. Returns the zone's problems."""
        await self._started.wait()
        capabilities = [capability for capability in self._catalog.capabilities if capability.sync_zone]
        services = [service.name for capability in capabilities for service in load_services(capability)]
        role_changes = self._role_changes
        if role_changes != self._reconciled_role_changes:
            services += self._list_role_processes()

        def select(prefixes: Sequence[str]) -> list[Child]:
            names = [name for name in self._children if plan.matches_any(name, services)]
            return [self._children[name] for name in names if plan.matches_any(name, prefixes)]

        needed = {spec.name for spec in await self._list_specs()}
        obsolete = [child for child in select(services) if child.spec.name not in needed]
        await stop_in_order(obsolete)
        await self.remove([child.spec.name for child in obsolete])

        problems = await self._sync_capabilities()
        await self.plan()

        starting = {child for child in select(services) if child.status().is_in_first_start}
        for request in requests:
            self._stopped_children.update(select(request.stop))
            await stop_in_order(select(request.stop))
            self._stopped_children.difference_update(select(request.start))
            starting.update(select(request.start))
        for child in starting - self._stopped_children:
            child.apply(ChildEvent.START)
        self._reconciled_role_changes = role_changes
        return problems

    def _list_role_processes(self) -> list[str]:
        """Returns the names or prefixes of the processes that differ between the home zone and the others."""
        outside = [service.name for service in self._load_outside_catalog().services.values() if service.outside_home]
        return [*outside, *plan.list_home_services(self._catalog.capabilities), plan.FUNCTIONS, plan.GATEWAY.name]

    def _prepare_tls(self) -> None:
        """Checks the gateway's certificate, and writes the files that its clients trust before any of them starts."""
        from sixfold.network.tls import certificates  # slow to import

        settings = self._settings
        if not zones.get_first_home_url():
            certificates.ServerCertificates(settings.tls, settings.data_dir, self.gateway_url, self._clock)
        elif settings.tls.certificate_file:  # the zones' secret may not exist yet, so the gateway writes the files
            certificates.read_chain(settings.tls)

    async def _list_specs(self) -> tuple[plan.ProcessSpec, ...]:
        """Returns the processes that this machine needs now."""
        assert self._bus is not None
        role = self._role
        settings = self._adapt_outside_home() if role is Role.ORDINARY else self._settings
        catalog = self._load_outside_catalog() if role is Role.ORDINARY else self._catalog
        current = {
            service.name: await service.current(self._bus, catalog.registry)
            for service in catalog.services.values()
            if service.current is not None and not plan.matches_any(service.name, settings.without)
        }
        awaited_topics = [service.waits_for for service in catalog.services.values() if service.waits_for]
        empty_topics = [topic for topic in awaited_topics if await _is_empty(self._bus, topic)]
        if role is not self._role:
            return await self._list_specs()
        own_functions = plan.list_consuming_functions(catalog.user_functions)
        specs = plan.plan(catalog.capabilities, settings, current, own_functions, empty_topics)
        return tuple(spec for spec in specs if role is not Role.SUSPENDED or not self._needs_lease(spec.name))

    def _adapt_outside_home(self) -> plan.Settings:
        return plan.adapt_outside_home(self._settings, discover())

    def _load_outside_catalog(self) -> Catalog:
        only = self._adapt_outside_home().only
        return load_catalog(self._catalog.user_functions, events=self._catalog.client_events, only=only)

    async def plan(self) -> None:
        """Works out which processes the system needs now, and adds the missing ones to its list. Starts none."""
        for spec in await self._list_specs():
            if spec.name not in self._children:
                self.add(spec, self._spawner, self._environment, self._listen)

    @contextlib.asynccontextmanager
    async def _open_bus(self) -> AsyncIterator[bus.Bus]:
        """Opens the bus and creates all topics."""
        url = self._settings.bus_url
        data_dir = self._settings.data_dir
        async with contextlib.AsyncExitStack() as stack:
            try:
                async with asyncio.timeout(BUS_WAIT_S):
                    connection = bus.open_bus(url, data_dir=data_dir, clock=self._clock)
                    connection = await stack.enter_async_context(connection)
            except TimeoutError:
                raise bus.BusUnavailableError(
                    f"no bus responds at {url} within {BUS_WAIT_S:g} s; check the address and that Kafka is "
                    "running there, or omit --bus to use the embedded bus"
                ) from None
            await connection.create_topics(self._catalog.list_topics_to_create(await connection.topics()))
            elapsed_ms = self._settings.get_elapsed_ms(clocks.now_ms(self._clock))
            await start_offsets.save(connection, data_dir, self._catalog.user_functions, elapsed_ms)
            yield connection

    async def _wait_for_previous_processes(self) -> None:
        """Waits until the processes of the previous supervisor have ended.

        If that supervisor was killed, its processes may still run. They notice its death and end by themselves.
        """
        previous_system = system_file.read(self._settings.data_dir)
        for name in previous_system.processes if previous_system else ():
            lock = entrypoint.hold_process_lock(
                self._settings.data_dir, name, self._clock, wait_s=entrypoint.LOCK_WAIT_S
            )
            with Wait(f"waiting for {name} of the previous system to end"):
                async with lock:
                    continue

    def _on_child_change(self, child: Child) -> None:
        data_dir = self._settings.data_dir
        try:
            system_file.write(data_dir, self._describe_system())
        except OSError as error:
            structlog.get_logger().warning(
                "cannot write the list of processes; other commands see an outdated one",
                action="system_file_failed",
                file=str(data_dir / system_file.FILE),
                error=str(error),
            )
        status = self.status()
        structlog.get_logger().info(
            "process", action="process_changed", name=child.spec.name, state=child.state.value, pid=child.status().pid
        )
        _notify(lambda: self._status_listener.on_change(status))

    def _describe_system(self) -> system_file.System:
        pids = {child.spec.name: pid for child in self._children.values() if (pid := child.status().pid) is not None}
        return system_file.System(
            pid=os.getpid(),
            bus_url=self._settings.bus_url,
            gateway_url=self.gateway_url,
            tls_certificate_file=self._settings.tls.certificate_file,
            tls_key_file=self._settings.tls.key_file,
            zone_address=zone_role.list_names(self._settings.host)[0] if zones.is_multi_zone() else "",
            processes=pids,
            functions=self._catalog.declared,
        )

    async def _start_all(self) -> None:
        # No time limit: without the root key, this zone's functions would reject their share of all zones' requests.
        first_children = [child for child in self._children.values() if child.spec.stage < 0]
        await asyncio.gather(*(self._try_start(child, crashes_max=None) for child in first_children))
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(START_WAIT_S):
                for stage in sorted({child.spec.stage for child in self._children.values()}):
                    await asyncio.gather(
                        *(self._try_start(child) for child in self._children.values() if child.spec.stage == stage)
                    )
        # If a stage does not get ready, later ones are started anyway and wait for it themselves.
        for child in self._children.values():
            if child not in self._stopped_children:
                child.apply(ChildEvent.START)
        self._started.set()
        _notify(lambda: self._status_listener.on_started(self.status()))
        await asyncio.gather(*map(self._start_at_first_record, self._catalog.services.values()))

    async def _start_at_first_record(self, service: Service) -> None:
        """Starts the processes of `service` when the topic that it waits for has a record. Retries after errors."""
        if service.waits_for is None:
            return
        assert self._bus is not None
        backoff = Backoff(0.1, 10.0)
        while True:
            try:
                await _wait_for_first_record(self._bus, service.waits_for)
                await self.plan()
                break
            except (errors.SixfoldError, OSError) as error:
                structlog.get_logger().warning(
                    "cannot check whether a service is needed; retrying",
                    action="service_check_failed",
                    name=service.name,
                    reason=str(error),
                )
                await self._clock.sleep(backoff.next_delay_s())
        for name, child in list(self._children.items()):
            is_new = child.status().is_in_first_start and child not in self._stopped_children
            if is_new and plan.matches(name, service.name):
                child.apply(ChildEvent.START)

    async def _try_start(self, child: Child, *, crashes_max: int | None = control.CRASHES_MAX) -> None:
        """Starts a process, unless it was stopped. Returns when it is ready, or has crashed `crashes_max` times."""
        if child not in self._stopped_children:
            with contextlib.suppress(control.ControlError):
                await child.start(crashes_max=crashes_max)


async def _is_empty(event_bus: bus.Bus, topic: str) -> bool:
    """Whether `topic` has never had a record."""
    ranges = await event_bus.written_offsets(await reader.list_partitions(event_bus, topic))
    return not any(offsets.end for offsets in ranges.values())


async def _wait_for_first_record(event_bus: bus.Bus, topic: str) -> None:
    if await _is_empty(event_bus, topic):
        partitions = await reader.list_partitions(event_bus, topic)
        async with (
            event_bus.assign(partitions, start=EARLIEST) as consumer,
            contextlib.aclosing(reader.follow(consumer)) as batches,
        ):
            await anext(batches)


def start_fork_server(settings: plan.Settings) -> spawn.ForkServer | None:
    """Starts a supervisor's first fork server, which creates the other processes. Returns None if this is impossible.

    The server is a fork of this process. So call this function before opening files or importing the user's apps,
    because forked processes inherit both.
    """
    return forkserver.start_fork_server(
        _build_environment(), _get_forkserver_log(settings), modules=_get_preload_modules(settings), only=settings.only
    )


def _build_environment() -> dict[str, str]:
    """Environment variables of the system's processes."""
    return {name: value for name, value in os.environ.items() if name not in _OWN_VARIABLES}


def _get_forkserver_log(settings: plan.Settings) -> Path:
    return settings.data_dir / logs.DIRECTORY / f"{spawn.FORKSERVER}.log"


def _get_preload_modules(settings: plan.Settings) -> tuple[str, ...]:
    return (*spawn.GATEWAY, *bus.get_backend_modules(settings.bus_url))


def _notify(callback: Callable[[], None]) -> None:
    """Calls the progress callback `callback`. Ignores OSError, so that a full disk does not stop the supervisor."""
    with contextlib.suppress(OSError):
        callback()
