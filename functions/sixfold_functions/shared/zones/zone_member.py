"""The supervisor as one zone of a system: it reports on the bus, and executes the requests of `zone_client`.

The home zone has a lease on its role, which each of its reports renews when it reads that report back. Reports and
claims share one partition, so no report renews the lease after another zone's claim. Source: Gray and Cheriton, "Leases",
SOSP 1989.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import urllib.parse
from collections.abc import Awaitable, Callable, Sequence

import msgspec
import structlog

from sixfold import errors
from sixfold.bus.base import BusError
from sixfold.concurrency.tasks import race
from sixfold.files import private_files
from sixfold.files.state_file import StateFile
from sixfold.network import zones
from sixfold.process import Process
from sixfold.supervisor.zone_role import Reconcile, Role, list_names
from sixfold_events import Event
from sixfold_events.types.zones import HomeClaimed, SystemSealed, ZoneReported, ZoneSyncRequested
from sixfold_functions.shared.root_key import unseal_secrets
from sixfold_functions.shared.zones import home_files, zone_client

RESYNC_S = 60.0
"""Interval of reconciling without a request. A command may have ended between its definition and its request."""
LEAVE_TIMEOUT_S = 2.0
RENEWAL_S = 3.0
"""Interval at which the home zone renews its lease."""
_ROLE_CHECK_S = 0.25
GENERATION = StateFile("members/_zone-generation", int, on_damage="recreate")
"""That of the last start in this data directory. No backup has it, because a restored directory is a successor."""


class ZoneMember:
    """This zone, whose services listen at `host`. `local_url` is the URL of its gateway on this machine."""

    def __init__(self, process: Process, host: str, local_url: str) -> None:
        self._process = process
        names = list_names(host)
        gateway = urllib.parse.urlsplit(local_url)
        url_host = f"[{names[0]}]" if ":" in names[0] else names[0]
        self._report = ZoneReported(
            zone=zones.get_name(),
            generation=1,
            is_first_home=not zones.get_first_home_url(),
            machine=socket.gethostname(),
            data_dir=str(process.data_dir),
            host=host,
            names=names,
            gateway_url=f"{gateway.scheme}://{url_host}:{gateway.port}",
        )
        self.role = Role.ORDINARY
        self._reports: dict[str, ZoneReported] = {}
        self._home: HomeClaimed | None = None
        self._lease_end_s = 0.0
        self._next_offset = 0
        self._requests: list[ZoneSyncRequested] = []
        self._request_received = asyncio.Event()
        self._report_changed = asyncio.Event()
        self._is_replaced = False

    async def join(self) -> None:
        """Announces this zone. Raises BusError, ZoneError if it was replaced, and UsageError if it runs elsewhere."""
        bus = self._process.require_bus()
        await bus.create_topics([zone_client.TOPIC])
        reports = self._reports = await zone_client.load_reports(bus)
        previous = reports.pop(self._report.zone, None)
        path = self._process.data_dir / GENERATION.pattern
        own_generation = GENERATION.read(path)
        if previous and own_generation and previous.generation > own_generation:
            raise self._replaced_error(previous)

        rivals = [report for report in reports.values() if report.is_first_home and self._report.is_first_home]
        if previous and not own_generation:
            rivals.append(previous)
        await self._check_away(rivals)

        self._update(generation=previous.generation + 1 if previous else 1)
        private_files.make_directory(path.parent)
        GENERATION.write(path, self._report.generation)
        self._home = await zone_client.load_home(bus)
        if self._home is None and not zones.get_home_url(self._process.data_dir):
            self._home = await zone_client.claim_home(self._process, None)
        self._store_home_url()

        await self._announce()
        while self._has_home_role() and self.role is not Role.HOME:  # the bus was slower than the lease
            await self._announce()

        seals = [event for event in await zone_client.load_events(bus) if isinstance(event, SystemSealed)]
        if seals:
            # A new zone gets the root key only from an unsealed zone, or from a restore.
            self._on_sealed(seals[-1], is_new_zone=own_generation is None)

    def _on_sealed(self, event: SystemSealed, *, is_new_zone: bool = False) -> None:
        """Seals this zone, unless it has obeyed `event` before. An operator may have unsealed it since then."""
        path = self._process.data_dir / unseal_secrets.LAST_SEAL.pattern
        if unseal_secrets.LAST_SEAL.read(path) == event.seal_id:
            return
        if not is_new_zone:
            unseal_secrets.seal(self._process.data_dir)
        unseal_secrets.LAST_SEAL.write(path, event.seal_id)

    async def _announce(self) -> None:
        report = self._build_report()
        offset = await zone_client.publish(self._process, report)
        self._home = await zone_client.load_home(self._process.require_bus())
        self._update(received_offset=offset)
        self._on_event(offset, report)

    def _has_home_role(self) -> bool:
        """Whether the bus names this zone, and `sixfold zones promote` has brought the files here."""
        is_named = self._home is not None and self._home.zone == self._report.zone
        return is_named and not self._report.is_stopped and not zones.get_home_url(self._process.data_dir)

    def _build_report(self) -> ZoneReported:
        lease_start_s = self._process.clock.monotonic() if self._has_home_role() else None
        return msgspec.structs.replace(self._report, lease_start_s=lease_start_s)

    def _store_home_url(self) -> None:
        """Tells the other processes and the commands where the home zone is."""
        data_dir = self._process.data_dir
        if self._home is None or self._home.zone == self._report.zone:
            zones.set_home_url(data_dir, zones.get_home_url(data_dir))
        elif report := self._reports.get(self._home.zone):
            configured_url = zones.get_first_home_url() if report.is_first_home else ""
            zones.set_home_url(data_dir, configured_url or report.gateway_url)
            self.role = Role.ORDINARY
            self._set_lease_end(0.0)

    def _renew_lease(self, start_s: float) -> None:
        end_s = start_s + zone_client.LEASE_S
        if self._has_home_role() and self._process.clock.monotonic() < end_s:
            self.role = Role.HOME
            self._set_lease_end(end_s)

    def _set_lease_end(self, end_s: float) -> None:
        if end_s != self._lease_end_s:
            self._lease_end_s = end_s
            with contextlib.suppress(OSError):  # on a full disk, the lease of the backup ends earlier
                home_files.set_lease_end(self._process.data_dir, end_s)

    async def _check_away(self, rivals: Sequence[ZoneReported]) -> None:
        away = (await zone_client.probe(self._process)).away if rivals else []
        for rival in rivals:
            if rival.zone not in away:
                raise errors.UsageError(
                    f"{'the first home ' if rival.is_first_home else ''}zone {rival.zone} already runs in {rival.data_dir} on "
                    f"{rival.machine}; stop it there, or check SIXFOLD_ZONE and {zones.HOME_URL} here"
                )

    def _replaced_error(self, successor: ZoneReported) -> zone_client.ZoneError:
        return zone_client.ZoneError(
            f"zone {successor.zone} was replaced by {successor.data_dir} on {successor.machine}, so its data here is "
            f"outdated; retire this machine. If that was a mistake, stop the other one, and delete "
            f"{self._process.data_dir / GENERATION.pattern}"
        )

    async def leave(self) -> None:
        """Reports that this zone has stopped, so that no command waits for it."""
        if self._is_replaced:
            return
        self._set_lease_end(0.0)
        self._update(is_stopped=True)
        with contextlib.suppress(BusError, TimeoutError):
            async with asyncio.timeout(LEAVE_TIMEOUT_S):
                await zone_client.publish(self._process, self._report)

    async def run(self, reconcile: Reconcile, change_role: Callable[[Role], Awaitable[None]]) -> None:
        """Runs until cancelled. Raises ZoneError when another machine has taken this zone over.

        `change_role` stops what the previous role has run, without the bus. `reconcile` then starts the rest.
        """
        await race(self._watch_role(change_role), self._listen(), self._publish(), self._apply(reconcile))

    async def _watch_role(self, change_role: Callable[[Role], Awaitable[None]]) -> None:
        applied_role = self.role
        while True:
            if self.role is Role.HOME and self._process.clock.monotonic() >= self._lease_end_s:
                self.role = Role.SUSPENDED
            if self.role is not applied_role:
                applied_role = self.role
                await change_role(applied_role)
                self._request_received.set()
            await self._process.clock.sleep(_ROLE_CHECK_S)

    def _update(self, **fields: object) -> None:
        report = msgspec.structs.replace(self._report, **fields)
        if report != self._report:
            self._report = report
            self._report_changed.set()

    async def _listen(self) -> None:
        while True:
            try:
                async with contextlib.aclosing(zone_client.follow(self._process, self._next_offset)) as batches:
                    async for events in batches:
                        for offset, event in events.items():
                            self._on_event(offset, event)
            except BusError as error:
                await self._wait_after(error)

    def _on_event(self, offset: int, event: Event) -> None:
        self._next_offset = offset + 1
        zone_client.add_report(self._reports, event)
        self._home = zone_client.choose_claim(self._home, event)
        self._store_home_url()
        if isinstance(event, SystemSealed):
            self._on_sealed(event)
        elif isinstance(event, ZoneSyncRequested):
            self._update(received_offset=offset)
            if not event.is_probe:
                self._requests.append(event)
                self._request_received.set()
        elif isinstance(event, ZoneReported) and event.zone == self._report.zone:
            if event.generation > self._report.generation:
                self._is_replaced = True
                raise self._replaced_error(event)
            if event.generation < self._report.generation:
                self._report_changed.set()  # compaction keeps the last report
            elif event.lease_start_s is not None:
                self._renew_lease(event.lease_start_s)

    async def _publish(self) -> None:
        while True:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(RENEWAL_S if self._has_home_role() else None):
                    await self._report_changed.wait()
            self._report_changed.clear()
            try:
                await zone_client.publish(self._process, self._build_report())
            except BusError as error:
                self._report_changed.set()
                await self._wait_after(error)

    async def _apply(self, reconcile: Reconcile) -> None:
        while True:
            self._request_received.clear()
            requests = list(self._requests)
            offset = self._report.received_offset
            try:
                problems = await reconcile(requests)
            except (errors.SixfoldError, OSError) as error:
                self._update(problems=[str(error)])
                await self._wait_after(error)
                continue
            del self._requests[: len(requests)]
            if self._home and self._home.zone == self._report.zone and not self._has_home_role():
                problems.append("it lacks the files of the home zone; run `sixfold zones promote` there")
            self._update(applied_offset=offset, problems=problems)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(RESYNC_S):
                    await self._request_received.wait()

    async def _wait_after(self, error: Exception) -> None:
        structlog.get_logger().warning(
            "this zone cannot follow the system; retrying", action="zone.sync_failed", reason=str(error)
        )
        await self._process.clock.sleep(zone_client.RETRY_S)
