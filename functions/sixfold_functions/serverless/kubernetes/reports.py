"""What pods tell the controller. It goes through the bus, so a network policy need not let them reach each other."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Collection

import msgspec

from sixfold.bus import reader
from sixfold.bus.base import LATEST, Bus, NewRecord, TopicPartition, TopicSpec
from sixfold.concurrency.tasks import race
from sixfold.process import Process
from sixfold_functions.serverless.load import Load
from sixfold_functions.serverless.model import AssignedWorker, WorkerStatus

TOPIC = TopicSpec(name="serverless.pods", partitions=1, retention_ms=3600_000, retention_bytes=100_000_000)
INTERVAL_S = 1.0
"""A pod reports this often, and after each change of its workers."""
TICK_S = 0.5
SILENT_TICKS = 4
"""After this many ticks without a report, a pod that Kubernetes has given up is certainly dead."""
LOST_TICKS = 8
"""After this many, the workers of a pod do not count as running, although Kubernetes may not know yet."""


class WorkerReport(msgspec.Struct, frozen=True, kw_only=True):
    """A `WorkerInfo` in a pod."""

    assigned: AssignedWorker | None
    """None if it is no longer wanted."""
    status: WorkerStatus
    has_been_ready: bool
    load: Load | None


class PodReport(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """The workers of a pod."""

    pod: str
    deployment: str
    function: str
    """Empty until it has read its assignment."""
    workers: tuple[WorkerReport, ...]


class CheckReport(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """The result of a pod that has run the checks."""

    pod: str
    entry_point: str
    compressed: bytes
    """A list of `sixfold_functions.serverless.sandboxed.checks.protocol.Report`, as JSON and by zlib."""
    sixfold_version: str = ""


class Tick(msgspec.Struct, frozen=True, tag=True):
    """The controller measures silence in its own records. So an outage of the bus does not look like a lost pod."""


Message = PodReport | CheckReport | Tick


async def publish(bus: Bus, message: Message) -> None:
    """Raises BusError."""
    await bus.publish([NewRecord(TOPIC.name, msgspec.json.encode(message))])


class Reports:
    """The newest report of each pod, while `run` runs."""

    def __init__(self, process: Process, on_report: Callable[[PodReport], None], on_tick: Callable[[], None]) -> None:
        self.by_pod: dict[str, PodReport] = {}
        self.checks: dict[str, asyncio.Future[CheckReport]] = {}
        """Add the name of a pod to get its result."""
        self.ticks = 0
        self._process = process
        self._on_report = on_report
        self._on_tick = on_tick
        self._reported_ticks: dict[str, int] = {}
        self._offset: int | None = None

    def count_silent_ticks(self, pod: str) -> int:
        """Returns the ticks since the pod's last report, or since the start if it has sent none."""
        return self.ticks - self._reported_ticks.get(pod, 0)

    def forget(self, pods: Collection[str]) -> None:
        for pod in pods:
            del self.by_pod[pod], self._reported_ticks[pod]

    async def run(self) -> None:
        """Runs until cancelled. Raises BusError."""
        partition = TopicPartition(TOPIC.name, 0)
        async with self._process.require_bus().assign([partition], start=LATEST) as consumer:
            if self._offset is not None:  # the result of a check is sent only once
                await consumer.seek(partition, self._offset)

            async def read() -> None:
                async for records in reader.follow(consumer):
                    for record in records:
                        self._offset = record.offset + 1
                        with contextlib.suppress(msgspec.DecodeError):  # a later version may have other messages
                            self._add(msgspec.json.decode(record.value or b"", type=Message))

            await race(read(), self._tick())

    async def _tick(self) -> None:
        while True:
            await publish(self._process.require_bus(), Tick())
            await self._process.clock.sleep(TICK_S)

    def _add(self, message: Message) -> None:
        if isinstance(message, Tick):
            self.ticks += 1
            self._on_tick()
        elif isinstance(message, PodReport):
            self.by_pod[message.pod] = message
            self._reported_ticks[message.pod] = self.ticks
            self._on_report(message)
        elif (result := self.checks.get(message.pod)) is not None and not result.done():
            result.set_result(message)
