"""Forwards a deletion that the handler cannot take to each compacted output that has the keys of its input.

No declaration says which keys a handler gives its outputs, and with other keys a tombstone would delete another record.
So the outputs show it: those of this worker, or else the last ones in the log, which name their causes. If they do not
show it clearly, the deletion is a dead letter.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Iterable

import msgspec

from sixfold import errors, outcomes
from sixfold.bus import binding, own_events, reader
from sixfold.bus.base import BusError, BusRejectedError, Record
from sixfold.declaration.functions import AnyFunction
from sixfold.declaration.key_by import KeyByFunction
from sixfold.invocation.context import Context
from sixfold.invocation.effects import Effects, get_key_text
from sixfold.process import Process
from sixfold.schema_registry import resolver
from sixfold.worker.partition import OutputValidator
from sixfold.worker.processing import output_topics
from sixfold_events import Event, Tombstone
from sixfold_events.records import cloudevents, keys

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
        self._target = function.target if isinstance(function, KeyByFunction) else function
        self._has_unknown_outputs = bool(function.output_patterns if self._target is function else self._target.emits)
        """Whether `outputs` may lack a compacted topic."""
        self._further_topics: set[str] = set()
        self._observations: dict[Route, set[bool]] = {}
        """Whether the calls that have written the output have written the key of their input."""
        self._samples: dict[Route, set[bool]] = {}
        self._sampled_at_s = -math.inf

    @property
    def is_needed(self) -> bool:
        """Whether deletions can have an output to go to."""
        return bool(self._outputs.compacted_outputs or self._has_unknown_outputs) and not self._function.tombstones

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
            is_same = effects.key in output_keys or effects.record.key in output_keys
            self._observations.setdefault((effects.record.topic, topic), set()).add(is_same)

    async def forward(self, effects: Effects) -> bool:
        """Adds the tombstones for the deletion `effects.record` to `effects`. Returns whether there are any.

        Raises DeletionError if the keys of an output are unknown, and TemporaryError.
        """
        record = effects.record
        if record.topic in own_events.list_topics(self._function.on):  # it only frees space
            return False
        topics = [topic for topic in await self._list_compacted() if await self._keeps_keys(record, topic)]
        if not topics:
            return False
        if self._function.timers:
            raise _unforwardable_error(record, f"a timer could write it to {topics[0]} again")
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

    async def _list_compacted(self) -> list[str]:
        """Returns the compacted outputs. What was read from the bus is used for `SAMPLE_AGE_S_MAX`."""
        if (now_s := self._process.clock.monotonic()) > self._sampled_at_s + SAMPLE_AGE_S_MAX:
            self._samples.clear()
            if self._has_unknown_outputs:
                bus = self._process.require_bus()
                try:
                    specs = await bus.topics(await output_topics.list_names(bus, self._target))
                except BusError as error:
                    raise errors.TemporaryError(f"the settings of the outputs cannot be read: {error}") from error
                self._further_topics = {name for name, spec in specs.items() if spec.cleanup.is_compacted}
            self._sampled_at_s = now_s
        return sorted(self._further_topics | self._outputs.compacted_outputs)

    async def _keeps_keys(self, deletion: Record, topic: str) -> bool:
        if self._target is not self._function:
            raise _unforwardable_error(
                deletion,
                f"key_by= hides which keys it has in the compacted topic {topic}. Give the class rows=True, or take the "
                "key from `lambda event, record:`",
            )
        route = (deletion.topic, topic)
        if route not in self._observations and route not in self._samples:
            self._samples[route] = await self._compare_in_log(route)
        observations = self._observations.get(route) or self._samples.get(route, set())
        if len(observations) != 1:
            reason = f"the recent outputs do not show whether the compacted topic {topic} has the same keys"
            raise _unforwardable_error(deletion, reason)
        return True in observations

    async def _compare_in_log(self, route: Route) -> set[bool]:
        """Returns whether the last outputs have the keys of their causes; nothing if no cause is found.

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
            return set()
        except BusError as error:
            raise errors.TemporaryError(f"the keys of {output_topic} cannot be read: {error}") from error
        causes = {_identify(record): record for record in map(binding.verify, inputs) if record.key is not None}
        written: dict[str, set[bytes]] = {}
        for output in outputs:
            attributes = cloudevents.parse_attributes(output.headers, value=output.value)
            if attributes.source == f"/functions/{self._function.name}" and attributes.causation_id in causes:
                key = await self._read_key(output, self._function.emits)
                written.setdefault(attributes.causation_id, set()).add(key)
        if not outputs:
            return {True}
        return {await self._read_key(causes[cause], self._function.on) in written[cause] for cause in written}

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


def _unforwardable_error(deletion: Record, reason: str) -> outcomes.DeletionError:
    return outcomes.DeletionError(
        f"{outcomes.describe_deletion(deletion)}, and {reason}. Annotate the event as `… | None`, emit the deletion, and "
        "redrive this record"
    )


def _find_keyed_class(topic: str, classes: Iterable[type[Event]]) -> type[Event] | None:
    return next((cls for cls in classes if cls.__event__.topic == topic and cls.__event__.key), None)


def _identify(record: Record) -> str:
    """Returns the id by which an output names `record` as its cause."""
    event_id = cloudevents.parse_attributes(record.headers, value=record.value).id
    return event_id or f"{record.topic}-{record.partition}-{record.offset}"
