"""Deletes the expired rows of a worker's partitions, in small steps between the calls of handlers."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping

import structlog

from sixfold.bus.base import BusError, TopicPartition
from sixfold.declaration.functions import AnyFunction
from sixfold.machine import clock as clocks
from sixfold.process import Process
from sixfold.state.rows import compute_rows_bytes
from sixfold.worker.committer import Committer
from sixfold.worker.event_time.sequencer import Sequencer
from sixfold.worker.partition import Partition, PartitionState

RETRY_S = 1.0
"""Wait after a failed read."""


class ExpiryService:
    """Deletes expired rows. `run` does this and must run as a task."""

    def __init__(
        self,
        function: AnyFunction,
        process: Process,
        partitions: Mapping[TopicPartition, Partition],
        committer: Committer,
        on_step: Callable[[], None],
    ) -> None:
        """`on_step` is called after each step, which changes when the next row is due."""
        self._function = function
        self._clock = process.clock
        self._guard = process.clock_guard
        self._partitions = partitions
        self._committer = committer
        self._on_step = on_step
        self._changed = asyncio.Event()
        self._is_failing = False

    def wake(self) -> None:
        """Makes `run` look for the next due row. Call this after getting partitions, or if a row is due earlier."""
        self._changed.set()

    def wake_if_due(self, state: PartitionState) -> None:
        """Calls `wake` if rows of `state` are due. With time order, call this whenever its frontier may have moved."""
        if self._is_due(state):
            self.wake()

    @property
    def is_overdue(self) -> bool:
        """Whether rows are due for deletion, and nothing prevents it."""
        return not self._is_failing and any(map(self._is_due, self._list_states()))

    async def run(self) -> None:
        """Deletes expired rows until cancelled."""
        while True:
            self._changed.clear()
            due_states = [state for state in self._list_states() if self._is_due(state)]
            self._is_failing = False
            for state in due_states:
                await self._committer.wait_for_capacity()
                await self._delete_due_rows(state)
                self._on_step()
            if self._is_failing:
                await self._clock.sleep(RETRY_S)
            elif due_states:
                await asyncio.sleep(0)  # reads need not wait, and handlers must get their turn
            else:
                await clocks.wait_until(self._clock, self._changed, self.find_next_check_ms())

    async def _delete_due_rows(self, state: PartitionState) -> None:
        time_ms = min(self.get_time_ms(state), self._guard.compute_certain_now_ms())
        try:
            deletions = await state.expiry.collect_deletions(time_ms)
        except BusError as error:
            if state.is_accepting:
                self._is_failing = True
                structlog.get_logger().warning(
                    "cannot read expired rows", action="expiry.failed", function=self._function.name, reason=str(error)
                )
            return
        if deletions and state.is_accepting:
            partition = state.partitions[0]
            size_bytes = sum(map(compute_rows_bytes, deletions.values()))
            partition.add_output([], deletions, size_bytes)
            self._committer.add(partition, size_bytes, records=0)

    def _list_states(self) -> list[PartitionState]:
        states = dict.fromkeys(partition.state for partition in self._partitions.values())
        return [state for state in states if state.is_accepting]

    def get_time_ms(self, state: PartitionState) -> int:
        """Returns the time that `state` has reached. With time order, it is earlier than that of waiting events."""
        if self._function.ordering != "time":
            return clocks.now_ms(self._clock)
        return state.progress.time_ms if isinstance(state.progress, Sequencer) else 0

    def _is_due(self, state: PartitionState) -> bool:
        next_ms = state.expiry.next_ms
        if next_ms is None or next_ms > self.get_time_ms(state):
            return False
        return next_ms <= self._guard.compute_certain_now_ms()  # until then, the row is only hidden

    def find_next_check_ms(self) -> int | None:
        """Returns the wall-clock time at which the next row may be deleted; None if only `wake` can change that."""
        times_ms = []
        for state in self._list_states():
            next_ms = state.expiry.next_ms
            if next_ms is not None and (self._function.ordering != "time" or next_ms <= self.get_time_ms(state)):
                times_ms.append(next_ms)  # for the other rows of a time-ordered function, see `wake_if_due`
        if not times_ms:
            return None
        certain_ms = self._guard.compute_certain_now_ms()
        return min(times_ms) + clocks.now_ms(self._clock) - certain_ms
