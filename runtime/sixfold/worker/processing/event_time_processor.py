"""The record loop of a time-ordered function: before each record, it closes the windows and fires the timers that are due."""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import Any

from sixfold import errors
from sixfold.bus import origin
from sixfold.bus.base import BusError, Record
from sixfold.worker.calls.executor import WorkerSlot
from sixfold.worker.event_time.sequencer import Sequencer
from sixfold.worker.event_time.triggers import Triggers
from sixfold.worker.ordering.queues import QueuedRecord
from sixfold.worker.partition import Partition
from sixfold.worker.processing.handled_run import Attempt
from sixfold.worker.processing.record_processor import Call, RecordProcessor
from sixfold.worker.processing.thread_processor import ThreadProcessor


class TimeOrderedProcessor(RecordProcessor):
    """Calls a handler with records that a `Sequencer` has sorted."""

    def __init__(self, *arguments: Any, triggers: Triggers, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._triggers = triggers

    def _handle(self, slot: WorkerSlot, attempt: Attempt) -> Call:
        if _may_be_due(attempt):
            return self._fire_and_handle(slot, attempt)
        return super()._handle(slot, attempt)

    async def _fire_and_handle(self, slot: WorkerSlot, attempt: Attempt) -> Any:
        slot.started_s = None
        await self._fire_before(attempt.item)
        slot.started_s = self._monotonic()
        return await super()._handle(slot, attempt)

    async def _read_event(self, attempt: Attempt) -> None:
        """Time also advances to a record that cannot be read."""
        if _may_be_due(attempt):
            await self._fire_before(attempt.item)
        await super()._read_event(attempt)

    async def _fire_before(self, item: QueuedRecord) -> None:
        """Closes the windows and fires the timers that are due up to the time of `item`, after the records before it."""
        partition = item.partition
        sequencer = partition.state.progress
        assert isinstance(sequencer, Sequencer)
        time_ms = origin.get_time_us(item.record.origin) // 1000
        if not time_ms:
            _check_has_time(item.record)
        self._run.complete()
        try:
            while (due_ms := await self._triggers.find_next_due_ms(sequencer)) is not None and due_ms <= time_ms:
                if not partition.accepting or self.stopped():
                    raise errors.TemporaryError("the worker releases the partition")
                await self._triggers.fire(sequencer, due_ms)
        except BusError as error:  # this is no fault of the record, so it must cost no attempt
            raise errors.TemporaryError(f"cannot read the windows that are due: {error}") from error


class TimeOrderedThreadProcessor(TimeOrderedProcessor, ThreadProcessor):
    """Gives the thread of a plain handler the records up to the next time at which something is due."""

    def _select_calls(self, partition: Partition, attempts: Iterator[Attempt]) -> Iterator[Attempt]:
        sequencer = partition.state.progress
        assert isinstance(sequencer, Sequencer)
        due_ms = sequencer.find_next_due_ms() if sequencer.has_loaded_windows else 0
        return super()._select_calls(partition, _take_until_due(attempts, math.inf if due_ms is None else due_ms))


def _take_until_due(attempts: Iterator[Attempt], due_ms: float) -> Iterator[Attempt]:
    """Ends before `due_ms`, or before a window that one of the calls has made due. A call that sets a timer is the last."""
    for attempt in attempts:
        if not 0 < origin.get_time_us(attempt.record.origin) // 1000 < due_ms:
            return
        yield attempt
        for changes in attempt.windows:
            if (progress := changes.progress) is not None:
                own_due_ms = progress.compute_due_ms(changes.store.spec, progress.first_end_ms)
                due_ms = due_ms if own_due_ms is None else min(due_ms, own_due_ms)


def _may_be_due(attempt: Attempt) -> bool:
    """Also True for a record whose time may be missing."""
    sequencer: Any = attempt.partition.state.progress
    time_ms = origin.get_time_us((attempt.retry_record or attempt.record).origin) // 1000
    return not time_ms or sequencer.may_be_due(time_ms)


def _check_has_time(record: Record) -> None:
    """Raises PermanentError if the origin of `record` has the time 0 only because a timestamp is missing."""
    if not origin.is_outside(record.origin):
        problem = "an event whose cause has no timestamp"
    elif record.timestamp_ms < 0:
        problem = "a record without a timestamp"
    else:
        return
    raise errors.PermanentError(
        f"a time-ordered function needs the time of each event, found {problem}, and no earlier time in that "
        "partition; let the producer set timestamps, or give its topic message.timestamp.type=LogAppendTime"
    )
