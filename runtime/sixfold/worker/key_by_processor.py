"""The processor of a function `NAME.key-by`: it copies each record instead of calling a handler. See `key_by.py`."""

from __future__ import annotations

import contextlib

from sixfold import clock as clocks
from sixfold import errors
from sixfold.bus.base import BusError
from sixfold.declaration import key_by
from sixfold.invocation.effects import Effects
from sixfold.telemetry.skipped_records import SkipReason
from sixfold.worker.executor import WorkerSlot
from sixfold.worker.queues import QueuedRecord
from sixfold.worker.record_processor import RecordProcessor
from sixfold.worker.run import NO_RESULTS, Results
from sixfold.worker.topic_monitor import fetch_used_topics


class KeyByProcessor(RecordProcessor):
    """Copies records to the topic `NAME.by-key`. It decodes them to find the new key, but decrypts nothing."""

    async def _handle(self, slot: WorkerSlot, item: QueuedRecord, effects: Effects, now_s: float) -> Results:
        assert isinstance(self._function, key_by.KeyByFunction)
        target = self._function.target
        record = effects.record
        if self._function.retry.age_max_s is not None:
            self._check_age(item.record)
        event = item.event if item.event is not None else await self._decode_in_attempt(item, effects)
        if type(event) is SkipReason:
            self._count_skipped(event, record)
            return NO_RESULTS
        topic = target.by_key_topic
        partitions = self._outputs.get_partition_count(topic) or await self._fetch_partition_count(topic)
        slot.started_s = now_s
        now_ms = clocks.now_ms(self._process.clock)
        effects.copies = key_by.copy_record(target, record, event, partitions=partitions, now_ms=now_ms)
        return self._encode_nowait(effects)

    async def _fetch_partition_count(self, topic: str) -> int:
        """Returns the number of partitions of `topic`. Raises TemporaryError while the topic is missing."""
        with contextlib.suppress(BusError):
            self._outputs.update_topics(await fetch_used_topics(self._process.require_bus(), self._function))
        partitions = self._outputs.get_partition_count(topic)
        if not partitions:
            raise errors.TemporaryError(f"the topic {topic} does not exist; create it, or restart the process")
        return partitions
