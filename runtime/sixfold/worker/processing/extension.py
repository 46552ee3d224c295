"""`Extension`: work that a worker does for its partitions after a commit, such as the steps of a workflow.

A function with `extension` has no handler. Its extension handles the records, learns of each commit through
`Results.on_stored`, and follows the assignment of partitions. Each worker creates its own.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Any, NamedTuple, Protocol

from sixfold.declaration.functions import AnyFunction
from sixfold.invocation.effects import Effects
from sixfold.outcomes import Skip
from sixfold.process import Process
from sixfold.telemetry.metrics import Counters
from sixfold.worker.calls.executor import WorkerSlot
from sixfold.worker.committer import Committer
from sixfold.worker.control.settings import WorkerSettings
from sixfold.worker.ordering.queues import QueuedRecord
from sixfold.worker.partition import Partition, PartitionState
from sixfold.worker.processing.handled_run import Attempt, Results
from sixfold.worker.processing.record_processor import Preparation, RecordProcessor


class WorkerParts(NamedTuple):
    """What a worker gives to its extension."""

    function: AnyFunction
    process: Process
    committer: Committer
    counters: Counters
    settings: WorkerSettings
    rng: random.Random
    on_change: Callable[[], None]
    """To be called when `Extension.is_busy` may have changed."""
    encode: Callable[[Effects], Awaitable[Results]]
    """Encrypts and encodes effects. Raises an error if the bus could not store them."""
    get_backlog: Callable[[PartitionState], Iterable[QueuedRecord]]
    """Returns the fetched records of a partition number that are not finished."""


class Extension(Protocol):
    """Handles the records of a worker, and runs the work that their commits have recorded."""

    async def handle(self, event: Any, effects: Effects, partition: Partition) -> Results | Skip:
        """Handles one record, or leaves it out. The results join the next commit before any other task runs."""

    async def run(self, stopping: asyncio.Event) -> None:
        """Runs until it is cancelled, and then ends all its work. It starts none once `stopping` is set."""

    def on_assigned(self, state: PartitionState) -> None:
        """Called when the worker has a partition number, and its tables can be read."""

    async def wait(self, states: Sequence[PartitionState], within_s: float) -> None:
        """Waits for the running work of partitions that the worker releases, and cancels none."""

    async def drain(self, states: Sequence[PartitionState], within_s: float) -> None:
        """Ends the work for partitions that the worker releases. A last commit follows."""

    def on_lost(self, state: PartitionState) -> None:
        """Called when the worker no longer has a partition number, with or without `drain` before."""

    @property
    def is_busy(self) -> bool:
        """Whether work is running or due."""

    @property
    def busy_share(self) -> float:
        """The share of its limit of concurrent work that is in use."""

    def list_due_times_s(self) -> Sequence[float]:
        """Returns for each partition number when its first waiting work is due, on the process's monotonic clock."""

    def list_calls(self) -> Sequence[tuple[float, WorkerSlot]]:
        """Returns the running calls of user code, each with its start time."""

    def update_gauges(self) -> None:
        """Adds its work to the worker's gauges."""


class ExtensionProcessor(RecordProcessor):
    """Passes each record to an extension instead of a handler."""

    def __init__(self, *arguments: Any, extension: Extension, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._extension = extension

    def _select_preparations(self) -> list[Preparation]:
        """The extension decrypts what it needs."""
        return []

    async def _handle(self, slot: WorkerSlot, attempt: Attempt) -> Results:
        outcome = attempt.event
        if type(outcome) is not Skip:
            attempt.ownership = None
            if self._journal is not None:
                number = attempt.partition.journal_number
                self._journal.begin_one(slot.number, attempt.item.record, number, attempt.attempt)
            outcome = await self._extension.handle(attempt.event, attempt, attempt.partition)
        return outcome if isinstance(outcome, Results) else self._skip(slot, attempt, outcome)
