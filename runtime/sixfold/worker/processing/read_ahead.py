"""The stages before the calls of a run. Each is one short loop over its records."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable, Sequence
from typing import Any

from sixfold import encryption
from sixfold.bus import binding
from sixfold.bus.base import Record
from sixfold.bus.header_columns import HeaderColumns
from sixfold.declaration.functions import AnyFunction
from sixfold.invocation import outputs
from sixfold.state import deduplication
from sixfold.state.copartitioning import Copartitioning
from sixfold.worker.ordering.queues import Run
from sixfold.worker.partition import Partition, count_value_bytes

DECODED_BYTES_MAX = 256 * 1024
"""Records are decoded ahead until their values have this size, so that decoding does not block the event loop."""
BACKLOG_BYTES_MAX = 1024 * 1024
"""In a partition with a larger backlog, a record is not decoded before its turn. An event takes several times its size."""
_HEADERS = frozenset({*outputs.CAUSE_HEADERS, *deduplication.DIGEST_HEADERS})


class ReadAhead:
    """Sets `Run.decoded`: the events, and their causes and digests as far as the function needs them.

    It stops before a record that has failed before or fails now. That one is decoded in its attempt, which counts.
    """

    def __init__(
        self,
        function: AnyFunction,
        decode_all: Callable[[Sequence[Record]], Iterable[Any]],
        copartitioning: Copartitioning,
        retry_topic: str | None,
    ) -> None:
        self._function = function
        self._decode_all = decode_all
        self._copartitioning = copartitioning
        self._retry_topic = retry_topic
        self._has_ciphertext = not function.raw_topics and encryption.has_encrypted_fields(function.on)
        # Handlers with windows rarely emit. But an output without a cause would end the run of a thread.
        may_emit = bool(function.emits) and (function.has_plain_code or not function.windows)
        self._needs_causes = may_emit and not (function.raw_topics or function.broadcast_types)
        self._needs_digests = function.skips_duplicates
        self._fixed_bytes = outputs.estimate_fixed_bytes(function)

    def read_fetched(self, run: Run) -> None:
        """Reads a run before it is cut for a merge or for the queues of its keys. Short runs cost more."""
        if not run.decoded and run.partition.backlog_bytes <= BACKLOG_BYTES_MAX:
            self.read(run, len(run.records))

    def read(self, run: Run, count_max: int) -> None:
        """Reads at most `count_max` of the first records of `run`."""
        records = self._select_records(run.partition, run.records[:count_max])
        events = self._decode_events(records)
        if events and self._copartitioning.checks_records:
            del events[self._copartitioning.count_well_placed(records, events) :]
        del records[len(events) :]
        if records:
            run.decoded = list(zip(events, *self._read_headers(records), strict=True))

    def _select_records(self, partition: Partition, records: list[Record]) -> list[Record]:
        if records[0].topic == self._retry_topic:
            return []
        if partition.attempts or partition.suspects:
            failed = partition.attempts.keys() | partition.suspects
            records = list(itertools.takewhile(lambda record: record.offset not in failed, records))
        while len(records) > 1 and count_value_bytes(records) > DECODED_BYTES_MAX:
            del records[len(records) // 2 :]
        return records

    def _decode_events(self, records: Sequence[Record]) -> list[Any]:
        events: list[Any] = []
        try:
            events.extend(self._decode_all(records) if records else ())
        except KeyboardInterrupt:
            raise
        except BaseException:  # noqa: S110 (the list keeps the earlier events)
            pass
        return events

    def _read_headers(
        self, records: Sequence[Record]
    ) -> tuple[Sequence[outputs.Cause | None], Sequence[deduplication.Digests]]:
        causes: Sequence[outputs.Cause | None] = [None] * len(records)
        digests: Sequence[deduplication.Digests] = [()] * len(records)
        if self._needs_causes or self._needs_digests:
            verified = binding.verify_all(records) if self._function.raw_topics else records
            headers = HeaderColumns(verified, _HEADERS)
            if self._needs_causes:
                causes = outputs.read_causes(headers, self._fixed_bytes)
            if self._needs_digests:
                digests = deduplication.compute_all_digests(headers, has_ciphertext=self._has_ciphertext)
        return causes, digests
