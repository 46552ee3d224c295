"""Encodes the events of a volume's private topics as records."""

from __future__ import annotations

import itertools
import os
from collections.abc import Callable

from sixfold.bus.base import NewRecord
from sixfold.machine import clock as clocks
from sixfold_events import Event
from sixfold_events.classes.event import get_key
from sixfold_events.formats import avro, embedded_schema
from sixfold_events.records import cloudevents


class RecordEncoder:
    """Encodes many events of the same class, source and topic as records, with little work for each.

    The constant headers are encoded once. Only the time and the event id are new for each record. Ids count up from a
    random number, so do not use one instance in two processes. Times are in milliseconds, so these events have no exact
    order across topics. The records have no binding (`bus/binding.py`), so use it only for private topics.
    """

    def __init__(
        self,
        cls: type[Event],
        source: str,
        topic: str,
        clock: clocks.Clock,
        *,
        encode: Callable[..., bytes] | None = None,
    ) -> None:
        """Prepares to encode events of type `cls` as records for `topic`.

        If the function `encode` is given, it is used instead of the default Avro encoder.
        """
        self._encode = encode or avro.codec(cls).encode
        self._topic = topic
        self._clock = clock
        attributes = cloudevents.Attributes(id="", type=cls.__event__.type, source=source)
        self._headers = dict([*cloudevents.to_headers(attributes), *embedded_schema.build_headers(cls)])
        self._ids = itertools.count(int.from_bytes(os.urandom(16), "big") >> 1)

    def record(self, event: Event, partition: int | None = None) -> NewRecord:
        """Encodes `event` as a record."""
        now_ms = clocks.now_ms(self._clock)
        headers = self._headers
        headers["ce_id"] = b"%032x" % next(self._ids)
        headers["ce_time"] = cloudevents.format_rfc3339(now_ms)
        return NewRecord(
            topic=self._topic,
            value=self._encode(event),
            key=get_key(event),
            headers=list(headers.items()),
            partition=partition,
            timestamp_ms=now_ms,
        )
