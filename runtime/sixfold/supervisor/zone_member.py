"""The supervisor as one zone of a system: it reports on the bus, and executes the requests of `zone_client`."""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import urllib.parse
from collections.abc import Awaitable, Callable, Sequence

import msgspec
import structlog

from sixfold import errors, zones
from sixfold.bus.base import BusError
from sixfold.concurrency.tasks import race
from sixfold.files import private_files
from sixfold.files.state_file import StateFile
from sixfold.process import Process
from sixfold.supervisor import zone_client
from sixfold.tls import settings as tls_settings
from sixfold_events import Event
from sixfold_events.types.zones import ZoneReported, ZoneSyncRequested

RESYNC_S = 60.0
"""Interval of reconciling without a request. A command may have ended between its definition and its request."""
LEAVE_TIMEOUT_S = 2.0
GENERATION = StateFile("members/_zone-generation", int, on_damage="recreate")
"""That of the last start in this data directory. No backup has it, because a restored directory is a successor."""

Reconcile = Callable[[Sequence[ZoneSyncRequested]], Awaitable[list[str]]]
"""Executes requests, and returns the problems of the zone. After an error, it gets the same requests again."""


def list_names(host: str) -> list[str]:
    """Returns the names of this machine, which listens at `host`. Other zones use the first one."""
    addresses = [] if host in ("0.0.0.0", "::") else [host]  # noqa: S104 (nothing listens here)
    return list(dict.fromkeys([*tls_settings.parse_names(os.environ), *addresses])) or [socket.gethostname()]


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
            is_home=not zones.get_home_url(),
            machine=socket.gethostname(),
            data_dir=str(process.data_dir),
            host=host,
            names=names,
            gateway_url=f"{gateway.scheme}://{url_host}:{gateway.port}",
        )
        self._next_offset = 0
        self._requests: list[ZoneSyncRequested] = []
        self._request_received = asyncio.Event()
        self._report_changed = asyncio.Event()
        self._is_replaced = False

    async def join(self) -> None:
        """Announces this zone. Raises BusError, ZoneError if it was replaced, and UsageError if it runs elsewhere."""
        bus = self._process.require_bus()
        await bus.create_topics([zone_client.TOPIC])
        reports = await zone_client.load_reports(bus)
        previous = reports.pop(self._report.zone, None)
        path = self._process.data_dir / GENERATION.pattern
        own_generation = GENERATION.read(path)
        if previous and own_generation and previous.generation > own_generation:
            raise self._replaced_error(previous)

        rivals = [report for report in reports.values() if report.is_home and self._report.is_home]
        if previous and not own_generation:
            rivals.append(previous)
        await self._check_away(rivals)

        self._update(generation=previous.generation + 1 if previous else 1)
        private_files.make_directory(path.parent)
        GENERATION.write(path, self._report.generation)
        self._next_offset = await zone_client.publish(self._process, self._report)
        self._update(received_offset=self._next_offset)

    async def _check_away(self, rivals: Sequence[ZoneReported]) -> None:
        away = (await zone_client.probe(self._process)).away if rivals else []
        for rival in rivals:
            if rival.zone not in away:
                raise errors.UsageError(
                    f"{'the home ' if rival.is_home else ''}zone {rival.zone} already runs in {rival.data_dir} on "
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
        self._update(is_stopped=True)
        with contextlib.suppress(BusError, TimeoutError):
            async with asyncio.timeout(LEAVE_TIMEOUT_S):
                await zone_client.publish(self._process, self._report)

    async def run(self, reconcile: Reconcile) -> None:
        """Runs until cancelled. Raises ZoneError when another machine has taken this zone over."""
        await race(self._listen(), self._publish(), self._apply(reconcile))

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
        if isinstance(event, ZoneSyncRequested):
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

    async def _publish(self) -> None:
        while True:
            await self._report_changed.wait()
            self._report_changed.clear()
            try:
                await zone_client.publish(self._process, self._report)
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
            self._update(applied_offset=offset, problems=problems)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(RESYNC_S):
                    await self._request_received.wait()

    async def _wait_after(self, error: Exception) -> None:
        structlog.get_logger().warning(
            "this zone cannot follow the system; retrying", action="zone.sync_failed", reason=str(error)
        )
        await self._process.clock.sleep(zone_client.RETRY_S)
