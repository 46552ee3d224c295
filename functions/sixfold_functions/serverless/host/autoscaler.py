"""How many workers one function has now: none while it sleeps, or as many as its load needs."""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence

import structlog
from msgspec.structs import replace

from sixfold.declaration.functions import Workers
from sixfold.machine import clock as clocks
from sixfold.process import Process
from sixfold.telemetry.metrics import Counters
from sixfold.topics import TICKS
from sixfold_functions.serverless.desired import WorkerSpec
from sixfold_functions.serverless.host import waker as wakers
from sixfold_functions.serverless.host.fork_server import read_timeout_s
from sixfold_functions.serverless.host.worker_count import Room, Scaler, Shortage
from sixfold_functions.serverless.load import Idle, Load
from sixfold_functions.serverless.model import Sleep

IDLE_VARIABLE = "SIXFOLD_IDLE_TIMEOUT_S"
"""Seconds without an event after which a released function with `workers=(0, N)` sleeps; 60 by default."""
IDLE_S = 60.0
SHORTAGE_IDLE_S = 3.0
"""Replaces that time while another function of the application has no room."""


class Autoscaler:
    """The wanted number of workers for each spec of one function. `on_change` is called when it may have changed."""

    def __init__(self, process: Process, name: str, waker: wakers.Waker, on_change: Callable[[], None]) -> None:
        self.sleep: Sleep | None = None
        """Set from the end of its last worker until the start of the next one."""
        self._process = process
        self._name = name
        self._waker = waker
        self._on_change = on_change
        self._idle_timeout_s = read_timeout_s(os.environ, IDLE_VARIABLE, IDLE_S)
        self._scalers: dict[WorkerSpec, Scaler] = {}
        self._idle: Idle | None = None
        """Set while its last worker is stopping."""
        self._start_ms = 0
        self.is_waking = False
        """Whether it sleeps although it needs a worker."""

    def restore(self, sleep: Sleep) -> None:
        """Continues a sleep that an earlier process of the host has stored."""
        self.sleep = sleep
        self._waker.add(self._name, sleep, self._wake)

    def update(self, specs: Sequence[WorkerSpec], *, count: int | None = None) -> None:
        """Sets what should run. A new revision starts with `count` workers; by default with as many as the last one."""
        count = count or max((scaler.count for scaler in self._scalers.values()), default=1)
        now_s = self._process.clock.monotonic()
        self._scalers = {spec: self._scalers.get(spec) or Scaler(_get_range(spec), count, now_s) for spec in specs}
        self._idle = None
        self._wake_if_outdated()

    def shrink(self, count: int) -> None:
        """Lowers the number of workers of each spec to `count`, but not below its minimum or 1."""
        for spec, scaler in self._scalers.items():
            scaler.count = min(scaler.count, max(count, _get_range(spec).min, 1))

    def _wake_if_outdated(self) -> None:
        revisions = [(spec.version.id, spec.revision) for spec in self._scalers]
        if self.sleep is not None and revisions != [(self.sleep.version_id, self.sleep.revision)]:
            self._waker.remove(self._name)
            self._wake()

    def count_wanted(self, spec: WorkerSpec) -> int:
        return 0 if self.sleep is not None or self._idle is not None else self._scalers[spec].count

    def add_loads(self, spec: WorkerSpec, loads: Sequence[Load], room: Room, *, is_alone: bool, start_ms: int) -> None:
        """Takes the newest loads of the workers of `spec`.

        `is_alone`: the function has one worker and no other spec. `start_ms`: how long a worker takes to start.
        """
        clock = self._process.clock
        scaler = self._scalers[spec]
        before = self.count_wanted(spec)
        scaler.update(loads, clock.monotonic(), room)
        may_stop = is_alone and not spec.declaration.workers_min and scaler.count == 1
        idle_s = SHORTAGE_IDLE_S if room.shortage is Shortage.TOTAL else self._idle_timeout_s
        if may_stop and wakers.may_sleep(loads[0], idle_s, clocks.now_ms(clock), start_ms):
            self._idle = loads[0].idle
            self._start_ms = start_ms
        if (count := self.count_wanted(spec)) != before:
            structlog.get_logger().info(
                "the load needs another number of workers", action="function.scaled", function=self._name, workers=count
            )
            self._on_change()

    async def prepare(self) -> None:
        """Begins or ends a sleep, if that is due. Call it while the function has no worker. Raises BusError."""
        bus = self._process.require_bus()
        if (idle := self._idle) is not None:
            [spec] = self._scalers
            self._idle = None  # after an error, it gets a worker again
            sleep = await wakers.create_sleep(bus, self._name, idle, spec.version.id, spec.revision)
            self.restore(replace(sleep, start_ms=self._start_ms))
            self._wake_if_outdated()
        if self.sleep is not None and self.is_waking and self._scalers:
            await wakers.prepare_offsets(bus, self._name, self.sleep)
            self.sleep = None
            self.is_waking = False

    def _wake(self) -> None:
        self.is_waking = True
        self._on_change()


def create_counters(name: str, idle: Idle) -> Counters:
    """Returns the metrics that the host reports for a sleeping function."""
    report = idle.description
    return Counters(
        name,
        is_sleeping=True,
        topics=[topic for topic in report.topics if topic != TICKS.name],  # the ticks of others are not its lag
        emits=report.emits,
        tables=report.tables,
        shared_tables=report.shared_tables,
        windows=report.windows,
        dead_letter_topic=report.dead_letter_topic,
        start=report.start,
        timeout_s=report.timeout_s,
        failing=report.failing,
        failing_count=report.failing_count,
    )


def _get_range(spec: WorkerSpec) -> Workers:
    limit = spec.declaration.workers_max
    if spec.placement.partitions is not None:
        limit = min(limit, len(spec.placement.partitions))
    return Workers(min(spec.declaration.workers_min, limit), max(limit, 1))
