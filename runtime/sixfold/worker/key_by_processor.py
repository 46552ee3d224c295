"""The processor of a function `NAME.key-by`: it copies each record instead of calling a handler. See `key_by.py`."""

from __future__ import annotations

import contextlib
import functools

from sixfold import clock as clocks
from sixfold import errors
from sixfold.bus.base import BusError
from sixfold.declaration import key_by
from sixfold.invocation.effects import Effects
from sixfold.schema_registry import resolver
from sixfold.telemetry.skipped_records import SkipReason
from sixfold.worker.executor import WorkerSlot
from sixfold.worker.processor import NO_RESULTS, Results
from sixfold.worker.queues import QueuedRecord
from sixfold.worker.record_processor import RecordProcessor
from sixfold.worker.topic_monitor import fetch_used_topics


class KeyByProcessor(RecordProcessor):
    """Copies records to the topic `NAME.by-key`. It decodes them to find the new key, but decrypts nothing."""

    async def _handle(
        self, slot: WorkerSlot, item: QueuedRecord, effects: Effects, digest: int | None, now_s: float
    ) -> Results:
        assert isinstance(self._function, key_by.KeyByFunction)
        target = self._function.target
        record = effects.record
        self._check_age(item.record)
        event = await resolver.decode_with_lookup(self._process, functools.partial(self._decode, record))
        if isinstance(event, SkipReason):
            self._count_skipped(event, record)
            return NO_RESULTS
        partitions = await self._count_partitions(target.by_key_topic)
        slot.started_s = now_s
        now_ms = clocks.now_ms(self._process.clock)
        effects.copies = key_by.copy_record(target, record, event, partitions=partitions, now_ms=now_ms)
        return await self._encode_results(effects)

    async def _count_partitions(self, topic: str) -> int:
        """Returns the number of partitions of `topic`. Raises TemporaryError while the topic is missing."""
        if not self._outputs.get_partition_count(topic):
            with contextlib.suppress(BusError):
                self._outputs.update_topics(await fetch_used_topics(self._process.require_bus(), self._function))
        partitions = self._outputs.get_partition_count(topic)
        if not partitions:
            raise errors.TemporaryError(f"the topic {topic} does not exist; create it, or restart the process")
        return partitions
