"""Sends transfers through `app.bank`, while processes get `kill -9`, the database crashes or the event changes."""

from __future__ import annotations

import asyncio
import contextlib
import os
import random
import signal
import sys
import time
from collections.abc import Callable, Sequence
from typing import NamedTuple

from tests.support.buses import BusLocation

from bench.outbox import app, checker, processes
from bench.outbox.databases import Databases, Progress, Server
from sixfold.bus import open_bus
from sixfold.bus.base import TopicPartition
from sixfold.workflows.functions import build_functions

KILLS = ("web", "relay", "function", "workflow", "web", "relays", "router", "function", "relays", "workflow")
"""Each kills one of two processes. `relays` kills both, because only one of them has claimed rows."""
FAULTS = (*KILLS, "database", *KILLS)
UPGRADE = ("web", "relays", "new-web", "relays", "new-relay", "relay", "function", "new-workers", "relays", "new-web")
"""Rows of both versions of the event meet only old relays, then both kinds, and then only new ones."""
MIXED_TRANSFERS = 50
"""At least this many pass through the outbox after each step of the upgrade."""
PROCESSES = 2
IN_FLIGHT_MAX = 400
"""Requests wait at this backlog. So they last as long as the run, and do not all precede the faults."""
POLL_S = 0.1
SILENCE_S = 90.0
"""The run ends if no table changes for this long."""
LINGER_S = 2.0
"""The time for a late repeat at the end."""

_ROUTER, _OWNER = build_functions(app.pay)
_FUNCTIONS = {"relay": app.relay, "relays": app.relay, "function": app.accept, "router": _ROUTER, "workflow": _OWNER}


class Fault(NamedTuple):
    """A fault that has happened."""

    target: str
    at_s: float
    transfers: int
    """How many were committed before it."""
    in_flight: int
    """Requests or transfers that were waiting for the target, or that it was handling."""


class Report(NamedTuple):
    """The result of a run."""

    violations: dict[str, int]
    transfers: int
    responses: dict[str, int]
    faults: list[Fault]
    duration_s: float
    upgraded_transfers: int
    """Those whose event has version 2."""


class _Scenario:
    def __init__(self, server: Server, databases: Databases, workers: processes.Workers, site: processes.Site) -> None:
        self.faults: list[Fault] = []
        self._server = server
        self._databases = databases
        self._workers = workers
        self._site = site
        self._progress = self._previous = Progress(0, 0, 0, 0, 0, 0)
        self._is_sending = True
        self._started_s = time.monotonic()

    def read_elapsed_s(self) -> float:
        return round(time.monotonic() - self._started_s, 1)

    async def run(self, transfers: int, targets: Sequence[str]) -> None:
        """Spreads the faults evenly. Sends more than `transfers` if they are late. Raises TimeoutError."""
        interval = transfers // (len(targets) + 1)
        clients = asyncio.gather(*(self._send_requests() for _ in range(processes.CLIENTS)))
        try:
            for number, target in enumerate(targets, 1):
                await self._wait_for_transfers(number * interval)
                fault = await (self._upgrade(target) if target.startswith("new-") else self._inject(target))
                self.faults.append(fault)
                print(f"  {number:2} {fault}", flush=True)
            await self._wait_for_transfers(max(transfers, self._progress.transfers + interval // 2))
        finally:
            self._is_sending = False
            await clients
        await self._wait_until(lambda: not self._progress.outbox and self._count_in_flight() <= 0)
        if "new-relay" in targets:
            await self._wait_until(lambda: self._progress.references >= self._progress.transfers)
        await asyncio.sleep(LINGER_S)

    async def _send_requests(self) -> None:
        while self._is_sending:
            if self._count_in_flight() < IN_FLIGHT_MAX:
                await self._site.request()
            else:
                await asyncio.sleep(POLL_S)

    def _count_in_flight(self) -> int:
        return self._progress.transfers - self._progress.credits

    async def _wait_for_transfers(self, count: int) -> None:
        await self._wait_until(lambda: self._progress.transfers >= count)

    async def _wait_until(self, is_reached: Callable[[], object]) -> None:
        """Checks after each reading of the tables. Raises TimeoutError after `SILENCE_S` without a change."""
        changed_s = time.monotonic()
        while time.monotonic() - changed_s < SILENCE_S:
            await asyncio.sleep(POLL_S)
            if progress := await asyncio.to_thread(self._databases.read_progress):
                self._previous = self._progress
                self._progress = progress
                if is_reached():
                    return
                if progress != self._previous:
                    changed_s = time.monotonic()
        raise TimeoutError(f"expected progress within {SILENCE_S:g} s, found none since {self._progress}")

    async def _inject(self, target: str) -> Fault:
        await self._wait_until(lambda: self._count_work(target) > 0)
        fault = Fault(target, self.read_elapsed_s(), self._progress.transfers, self._count_work(target))
        if target == "database":
            await asyncio.to_thread(self._server.crash)
        else:
            pids = self._list_pids(target)
            for pid in pids if target == "relays" else pids[:1]:
                os.kill(pid, signal.SIGKILL)
        return fault

    async def _upgrade(self, target: str) -> Fault:
        await self._wait_until(lambda: len(self._site.ports) == PROCESSES)
        fault = Fault(target, self.read_elapsed_s(), self._progress.transfers, self._count_in_flight())
        if target == "new-web":
            pids = set(self._site.ports)
            self._site.upgrade_one()
            await self._wait_until(lambda: self._site.ports.keys() - pids)
        elif target == "new-relay":
            self._workers.start_canary()
            await self._wait_until(lambda: self._progress.references)
        else:
            await asyncio.to_thread(self._workers.start, is_upgraded=True)
            await self._wait_until(lambda: True)  # reads the progress since then
        count = self._progress.transfers + MIXED_TRANSFERS
        await self._wait_until(lambda: self._progress.transfers - self._progress.outbox >= count)
        return fault

    def _list_pids(self, target: str) -> list[int]:
        """The first one is the next to be killed."""
        if target == "web":
            return sorted(self._site.ports, key=lambda pid: -self._site.open_requests[pid])
        pids = self._workers.list_running(_FUNCTIONS[target].name)
        return random.sample(pids, len(pids))

    def _count_work(self, target: str) -> int:
        """Returns 0 unless all processes of `target` are ready, and it is in the middle of its work."""
        progress = self._progress
        previous = self._previous
        if target != "database" and len(self._list_pids(target)) < PROCESSES:
            return 0
        match target:
            case "web":
                return self._site.open_requests[self._list_pids(target)[0]]
            case "relay" | "relays":
                return progress.claimed
            case "function" if progress.journal > previous.journal:
                return progress.transfers - progress.outbox - progress.journal
            case "router" if progress.journal > previous.journal:
                return progress.journal - progress.credits
            case "workflow" | "database" if progress.credits > previous.credits:
                return progress.journal - progress.credits
        return 0


async def _count_dead_letters(place: BusLocation) -> int:
    topics = {function.dead_letter_topic for function in (*_FUNCTIONS.values(), app.store_reference)}
    async with open_bus(place.url, data_dir=place.data_dir) as bus:
        # Workers write only to partition 0.
        return sum([(await bus.offsets(TopicPartition(topic, 0))).end for topic in await bus.topics(topics)])


async def measure(server: Server, place: BusLocation, transfers: int, targets: Sequence[str] = FAULTS) -> Report:
    """A run that stops early reports fewer faults than `targets`, or lost transfers."""
    with (
        contextlib.closing(Databases(server, "kafka" if place.is_kafka else "embedded")) as databases,
        processes.run_workers("bank", place, PROCESSES, databases.environment) as workers,
    ):
        async with processes.run_site(sys.executable, app.__name__, PROCESSES, databases.environment) as site:
            scenario = _Scenario(server, databases, workers, site)
            try:
                await scenario.run(transfers, targets)
            except TimeoutError as error:
                processes.print_logs(place)
                print(error, file=sys.stderr)
            duration_s = scenario.read_elapsed_s()
        history = databases.read_history(site.committed_us)._replace(dead_letters=await _count_dead_letters(place))
    violations = checker.count_violations(history)
    return Report(
        violations,
        len(history.committed),
        dict(site.responses),
        scenario.faults,
        duration_s,
        len(history.sent_references),
    )
