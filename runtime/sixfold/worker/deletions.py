"""Forwards a deletion that the handler cannot take to each compacted output that has the keys of its input.

No declaration says which keys a handler gives its outputs, and with other keys a tombstone would delete another record.
So the outputs show it: those of this worker, or else the last ones in the log, which name their causes.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Iterable

import msgspec

from sixfold import errors, outcomes
from sixfold.bus import binding, reader
from sixfold.bus.base import BusError, BusRejectedError, Record
from sixfold.declaration.functions import AnyFunction
from sixfold.invocation.context import Context
from sixfold.invocation.effects import Effects, get_key_text
from sixfold.process import Process
from sixfold.schema_registry import resolver
from sixfold.worker.partition import OutputValidator
from sixfold_events import Event, Tombstone, cloudevents, keys

SAMPLE_RECORDS = 200
"""How many of the last records of each partition are compared."""
SAMPLE_AGE_S_MAX = 10.0

Route = tuple[str, str]
"""The topic of an input and that of an output."""


class DeletionForwarder:
    """Knows which compacted outputs of one function have the keys of their inputs, and deletes keys there."""

    def __init__(self, function: AnyFunction, process: Process, outputs: OutputValidator) -> None:
        self._function = function
        self._process = process
        self._outputs = outputs
        self._has_same_keys: dict[Route, bool] = {}
        """Whether each call that has written the output has written the key of its input."""
        self._samples: dict[Route, bool | None] = {}
        self._sampled_at_s = -math.inf

    @property
    def is_needed(self) -> bool:
        """Whether deletions can have an output to go to. The copies of `key_by=` have other keys than the deletions."""
        return bool(self._outputs.compacted_outputs) and not self._function.tombstones

    def observe(self, effects: Effects) -> None:
        """Compares the keys of the compacted outputs of a call with the key of its input."""
        if not self.is_needed or effects.record.key is None or is_deletion(effects.record):
            return
        written: dict[str, set[bytes | None]] = {}
        for output in effects.list_outputs():
            if (topic := output.event.__event__.topic) in self._outputs.compacted_outputs:
                key = effects.select_key(output)
                written.setdefault(topic, set()).add(get_key_text(output.event) if key is msgspec.UNSET else key)
        for topic, output_keys in written.items():
            route = (effects.record.topic, topic)
            is_same = effects.key in output_keys or effects.record.key in output_keys
            self._has_same_keys[route] = is_same and self._has_same_keys.get(route, True)

    async def forward(self, effects: Effects) -> bool:
        """Adds the tombstones for the deletion `effects.record` to `effects`. Returns whether there are any.

        Raises DeletionError if the keys of an output are unknown, and TemporaryError.
        """
        record = effects.record
        topics = [topic for topic in sorted(self._outputs.compacted_outputs) if await self._keeps_keys(record, topic)]
        if not topics:
            return False
        if record.key is None:
            raise outcomes.DeletionError(f"{outcomes.describe_deletion(record)}; let its producer set the key")
        key = await self._read_key(record, self._function.on)
        for topic in topics:
            if cls := _find_keyed_class(topic, self._function.emits):
                Context(effects).emit(Tombstone(cls, key.decode(errors="surrogateescape")))
            else:
                Context(effects).emit(None, topic=topic, key=key)
        effects.close()
        return True

    async def _keeps_keys(self, deletion: Record, topic: str) -> bool:
        route = (deletion.topic, topic)
        if route in self._has_same_keys:
            return self._has_same_keys[route]
        if (now_s := self._process.clock.monotonic()) > self._sampled_at_s + SAMPLE_AGE_S_MAX:
            self._samples.clear()
            self._sampled_at_s = now_s
        if route not in self._samples:
            self._samples[route] = await self._compare_in_log(route)
        if (has_same_keys := self._samples.get(route)) is None:
            raise outcomes.DeletionError(
                f"{outcomes.describe_deletion(deletion)}, and no recent output shows whether the compacted topic {topic} "
                "has the same keys. Annotate the event as `… | None`, emit the deletion, and redrive this record"
            )
        return has_same_keys

    async def _compare_in_log(self, route: Route) -> bool | None:
        """Returns whether the last outputs have the keys of their causes; None if no cause is found.

        In an empty topic, a tombstone cannot delete a wrong record.
        """
        input_topic, output_topic = route
        bus = self._process.require_bus()
        try:
            output_ends = await reader.end_offsets(bus, await reader.list_partitions(bus, output_topic))
            outputs = await reader.read_last_records(bus, output_ends, SAMPLE_RECORDS)
            committed = await bus.committed(self._function.name)
            input_ends = {tp: offset for tp, offset in committed.items() if tp.topic == input_topic}
            inputs = await reader.read_last_records(bus, input_ends, SAMPLE_RECORDS)
        except BusRejectedError:
            return None
        except BusError as error:
            raise errors.TemporaryError(f"the keys of {output_topic} cannot be read: {error}") from error
        causes = {_identify(record): record for record in map(binding.verify, inputs) if record.key is not None}
        written: dict[str, set[bytes]] = {}
        for output in outputs:
            attributes = cloudevents.parse_attributes(output.headers, value=output.value)
            if attributes.source == f"/functions/{self._function.name}" and attributes.causation_id in causes:
                key = await self._read_key(output, self._function.emits)
                written.setdefault(attributes.causation_id, set()).add(key)
        if not written:
            return None if outputs else True
        return all([await self._read_key(causes[cause], self._function.on) in written[cause] for cause in written])

    async def _read_key(self, record: Record, classes: Iterable[type[Event]]) -> bytes:
        """Returns the text of the key of `record`, whose topic is that of one of `classes`. Raises DecodeError."""
        cls = _find_keyed_class(record.topic, classes)
        if cls is None or record.key is None:
            return record.key or b""
        decode = functools.partial(keys.decode_key, cls, record.key, self._process.registry, record.headers)
        return await resolver.decode_with_lookup(self._process, decode)


def is_deletion(record: Record) -> bool:
    """Whether a decoder can take `record` for a deletion."""
    return record.value in (None, b"null")


def _find_keyed_class(topic: str, classes: Iterable[type[Event]]) -> type[Event] | None:
    return next((cls for cls in classes if cls.__event__.topic == topic and cls.__event__.key), None)


def _identify(record: Record) -> str:
    """Returns the id by which an output names `record` as its cause."""
    event_id = cloudevents.parse_attributes(record.headers, value=record.value).id
    return event_id or f"{record.topic}-{record.partition}-{record.offset}"
