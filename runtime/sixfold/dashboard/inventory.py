"""Caches the system's functions and topics, with their status, for the dashboard.

All open pages share this cache, so more viewers cause little more work.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Mapping
from typing import NamedTuple

from sixfold import capability, errors
from sixfold.bus.base import TopicSpec
from sixfold.dashboard import records
from sixfold.dashboard.panel import View
from sixfold.function import AnyFunction
from sixfold.gateway.dashboard_routes import DashboardContext
from sixfold.gateway.function_status import FunctionStatus
from sixfold.process import Process
from sixfold.worker import dead_letters
from sixfold_events.types.system import FunctionReport

FUNCTIONS_PER_S = 40
"""Limits how often the system is read, because each function's lag takes several requests: 500 in 12.5 s."""
FRESH_S = 2.0
_PATIENCE_S = 0.02
"""How long a page waits for a new reading before it shows the previous one."""
_FIRST_VIEW_S = 1.0
_READING_S_MAX = 60.0
"""Maximum age of a reading that is shown. A reading gets this old only while no page is open."""
_INVOKER = "lambda.invoke"
"""The framework's function that runs in the same process as a user's functions."""
YOURS = "yours"


class Entry(NamedTuple):
    """A function with its state and its topics."""

    function: AnyFunction
    """The function. If it is known only from its process's report, this is a placeholder with its topics."""
    owner: str
    """Name of its capability, or `YOURS`."""
    status: FunctionStatus
    consumes: tuple[str, ...]
    emits: tuple[str, ...]
    tables: tuple[str, ...]


class Reading(NamedTuple):
    """A snapshot of the system's functions and topics."""

    entries: Mapping[str, Entry]
    topics: Mapping[str, TopicSpec]
    sizes: Mapping[str, int]


class Inventory:
    """Reads and caches the state of the system. Each gateway has one inventory."""

    def __init__(self, process: Process) -> None:
        self.dead_letters = records.DeadLetterStore(process)
        self.rates = records.RateHistory(process)
        self._process = process
        self._reading: Reading | None = None
        self._read_s = 0.0
        self._starting = asyncio.Lock()
        self._task: asyncio.Task[None] | None = None

    async def read(self, context: DashboardContext) -> Reading:
        """Returns a recent snapshot of the functions and topics. If it is due for renewal, starts to read a new one."""
        async with self._starting:
            now_s = self._process.clock.monotonic()
            if self._reading is None or now_s - self._read_s > max(_READING_S_MAX, 2 * self._age_s_max()):
                # The first view must be fast, so it shows the monitor's last result. The next update reads anew.
                self._reading = await self._read(context, context.monitor.stale() or (await context.monitor.now())[0])
                self._read_s = now_s - self._age_s_max() + (_FIRST_VIEW_S if self._age_s_max() > FRESH_S else 0.0)
        if self._task is None and self._process.clock.monotonic() - self._read_s >= self._age_s_max():
            self._task = asyncio.create_task(self._renew(context), name="dashboard inventory")
            await asyncio.wait([self._task], timeout=_PATIENCE_S)
        return self._reading

    def _age_s_max(self) -> float:
        return max(FRESH_S, len(self._reading.entries) / FUNCTIONS_PER_S if self._reading else 0.0)

    async def _renew(self, context: DashboardContext) -> None:
        try:
            with contextlib.suppress(errors.SixfoldError, TimeoutError):  # pages that read the bus show the error
                self._reading = await self._read(context, (await context.monitor.now())[0])
        finally:
            self._task, self._read_s = None, self._process.clock.monotonic()

    async def _read(self, context: DashboardContext, statuses: list[FunctionStatus]) -> Reading:
        topics = await self._process.require_bus().topics()
        known, processes = context.known, context.monitor.reports.newest.values()
        owners = {each.name: owner.name for owner in known.capabilities for each in capability.functions_of(owner)}
        reports = {each.function: each for report in processes for each in report.functions}
        entries = {}
        for status in statuses:
            owner = owners.get(status.name, YOURS)
            if function := known.functions.get(status.name):
                consumes = function.sources_among(topics) if function.topic_patterns else function.topics
                emits = tuple(dict.fromkeys(cls.__event__.topic for cls in function.emits))
                entries[status.name] = Entry(function, owner, status, consumes, emits, function.tables)
            elif report := reports.get(status.name):
                entries[status.name] = _reported(report, status)
        return Reading(entries, topics, await records.sizes(self._process, topics))

    async def waiting(self, reading: Reading) -> dict[str, int]:
        """Returns the number of dead letters of each function that has some."""
        found = {}
        for name, entry in reading.entries.items():
            size = reading.sizes.get(entry.function.dead_letter_topic, 0)
            if size and (count := await self.dead_letters.count(entry.function, size)):
                found[name] = count
        return found

    async def close(self) -> None:
        """Cancels the background task that reads a new snapshot, if one is running."""
        if (task := self._task) is not None:
            task.cancel()
            await asyncio.wait([task])


def _reported(report: FunctionReport, status: FunctionStatus) -> Entry:
    topics = tuple(each for each in report.topics if each != f"{report.function}.retry")
    function = dead_letters.placeholder(report.function, topics, report.dead_letter_topic or None)
    owner = "lambda" if report.function == _INVOKER else YOURS
    return Entry(function, owner, status, topics, tuple(report.emits), tuple(report.tables))


async def of(view: View) -> tuple[Inventory, Reading]:
    """Returns the gateway's `Inventory`, and a recent snapshot of the system's functions and topics."""
    inventory = await view.process.resources.get(Inventory)
    return inventory, await inventory.read(view.context)
