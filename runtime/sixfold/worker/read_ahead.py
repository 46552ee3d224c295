"""The stages before the calls of a run. They decode the records at the front of a queue, and read their headers."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable, Sequence
from typing import Any

from sixfold import encryption
from sixfold.bus import binding
from sixfold.bus.base import Record
from sixfold.declaration.functions import AnyFunction
from sixfold.invocation import outputs
from sixfold.state import deduplication
from sixfold.state.copartitioning import Copartitioning
from sixfold.worker.queues import QueuedRecord

DECODED_BYTES_MAX = 256 * 1024
"""Records are decoded ahead until their values have this size, so that decoding does not block the event loop."""
BACKLOG_BYTES_MAX = 1024 * 1024
"""In a partition with a larger backlog, a record is not decoded before its turn. An event takes several times its size."""


class ReadAhead:
    """Sets the event, the cause and the digests of waiting records, as far as the function needs them.

    It stops before a record that has failed before or fails now. That one is decoded in its attempt, which counts.
    """

    def __init__(
        self,
        function: AnyFunction,
        decode: Callable[[Record], Any],
        copartitioning: Copartitioning,
        retry_topic: str | None,
    ) -> None:
        self._function = function
        self._decode = decode
        self._copartitioning = copartitioning
        self._retry_topic = retry_topic
        self._has_ciphertext = not function.raw_topics and encryption.has_encrypted_fields(function.on)
        self._needs_causes = function.emits and not (
            function.raw_topics or function.broadcast_types or function.windows
        )
        self._needs_digests = function.skips_duplicates
        self._fixed_bytes = outputs.estimate_fixed_bytes(function)
        self._stages: list[Callable[[list[QueuedRecord]], None]] = [self._decode_events]
        """Each may remove the last records from the list."""
        if copartitioning.checks_records:
            self._stages.append(self._check_partitions)
        if self._needs_causes or self._needs_digests:
            self._stages.append(self._read_headers)

    def read_fetched(self, items: Sequence[QueuedRecord]) -> None:
        """Reads records before they are spread over the queues of their keys, most of which have only one."""
        if items[0].partition.backlog_bytes <= BACKLOG_BYTES_MAX:
            self.read(items, len(items))

    def read(self, waiting: Iterable[QueuedRecord], count_max: int) -> None:
        """Reads at most `count_max` of the first records in `waiting`."""
        items = []
        size_bytes = 0
        for item in itertools.islice(waiting, count_max):
            record = item.record
            has_failed = record.offset in item.partition.attempts or record.offset in item.partition.suspects
            if has_failed or record.topic == self._retry_topic or item.event is not None:
                break
            items.append(item)
            size_bytes += len(record.value or b"")
            if size_bytes >= DECODED_BYTES_MAX:
                break
        for stage in self._stages:
            stage(items)

    def _decode_events(self, items: list[QueuedRecord]) -> None:
        for index, item in enumerate(items):
            try:
                item.event = self._decode(item.record)
            except KeyboardInterrupt:
                raise
            except BaseException:
                del items[index:]

    def _check_partitions(self, items: list[QueuedRecord]) -> None:
        for index, item in enumerate(items):
            try:
                self._copartitioning.check(item.record, item.event)
            except Exception:
                for unchecked in items[index:]:
                    unchecked.event = None
                del items[index:]

    def _read_headers(self, items: list[QueuedRecord]) -> None:
        for item in items:
            if item.digests:  # the second replay of a repair
                continue
            record = binding.verify(item.record) if self._function.raw_topics else item.record
            headers = dict(record.headers)
            if self._needs_causes:
                item.cause = outputs.read_cause(record, headers, self._fixed_bytes)
            if self._needs_digests:
                item.digests = deduplication.compute_digests(record, headers, has_ciphertext=self._has_ciphertext)
