"""Calls a function with an event or with records of its topics. Returns its result and the events it would emit.

Table writes are kept in memory and returned. Nothing is stored and no offset is committed. Outputs are published only
with `emit=True`. External side effects of the handler (files, calls to other systems) do happen.
"""

from __future__ import annotations

import base64
import contextlib
import functools
import itertools
import traceback
import uuid
from collections.abc import AsyncIterator, Mapping, Sequence
from typing import Any, cast

import msgspec

from sixfold import encryption, errors, publisher, tracebacks
from sixfold.bus import binding, partitioner
from sixfold.bus.base import Bus, NewRecord, Record, TopicPartition
from sixfold.declaration import key_by, topic_patterns
from sixfold.declaration.event_options import Broadcast
from sixfold.declaration.functions import AnyFunction
from sixfold.invocation.dry_run_mode import Mode, timers_error
from sixfold.machine import clock as clocks
from sixfold.operations.replay import dry_run
from sixfold.outcomes import Skip
from sixfold.process import Process
from sixfold.schema_registry import resolver
from sixfold.state.partitioners import Partitioners
from sixfold.state.table import TableReader
from sixfold.worker.processing import output_topics
from sixfold.worker.processing.decoder import create_decoder
from sixfold_events import AnyEvent, DecodeError, Event, is_event
from sixfold_events.classes.event import format_key
from sixfold_events.errors import EventDataError
from sixfold_events.formats import json_format
from sixfold_events.records import cloudevents, plain, plain_encoding


class Failure(msgspec.Struct, frozen=True, kw_only=True):
    """An error in AWS Lambda's format."""

    errorMessage: str  # noqa: N815 (Lambda's own spelling)
    errorType: str  # noqa: N815
    stackTrace: list[str]  # noqa: N815


class Invocation(msgspec.Struct, frozen=True, kw_only=True):
    """What `sixfold invoke` reports for one event: the handler's return value, outputs, table changes, or error."""

    function: str
    event_id: str
    position: str = ""
    """TOPIC:PARTITION:OFFSET for a record of the log."""
    result: Any = None
    """The handler's return value as JSON."""
    outputs: list[dict[str, Any]] = []
    """Emitted events as CloudEvents in JSON format."""
    tables: dict[str, dict[str, Any]] = {}
    """Written rows by table and key; null for deleted ones."""
    timers: list[dict[str, Any]] = []
    """Timers: `name` (or null), `at` and the event. `at` is null for cancelled timers."""
    reply: dict[str, Any] | None = None
    """The reply to the caller, as `type` and `data`."""
    error: Failure | None = None
    verdict: str = "ack"
    """What a worker would do next: `ack` (commit), `retry`, `dead_letter` or `halt` (stop the
    function)."""
    skipped: bool = False
    """Whether a worker would skip it, because of its type or the filter."""
    duration_ms: float = 0.0
    emitted: bool = False
    """Whether the outputs were published."""


async def invoke(
    function: AnyFunction,
    event: AnyEvent | bytes | str | Mapping[str, Any],
    *,
    process: Process,
    event_type: str | None = None,
    key: str | None = None,
    emit: bool = False,
    is_delivery: bool = False,
) -> Invocation:
    """Calls `function` with `event`: an event, JSON with its fields, or a CloudEvent in JSON format.

    For a topic of plain records, `event` is the record's value, and `key` its key. `event_type` selects the type or the topic if the
    function consumes several. The initial table rows are those
    stored on the process's bus; without a bus, tables are empty. Raises EventDataError, which names the field, if the
    JSON does not fit the type. Raises UsageError for a type that the function does not consume, and for `emit` without
    a bus. With `is_delivery`, an inbox commits, and a call that sets or cancels a timer fails and publishes nothing.
    """
    if emit and process.bus is None:
        raise errors.UsageError("publishing the outputs needs a bus; omit --emit, or start one")
    for cls in itertools.filterfalse(plain.is_plain, function.emits) if emit else ():
        await resolver.get_schema_prefix(process, cls)
    if topic := _select_plain_topic(function, event, event_type):
        record, parsed = await _read_plain_record(function, topic, event, format_key(key), process)
        attributes = cloudevents.parse_attributes(record.headers)
    elif key is not None:
        raise errors.UsageError(f"{function.name} reads an event class, whose fields have the key; omit --key")
    else:
        parsed, attributes = read_event(function, event, process=process, event_type=event_type)
        record = await _to_record(function, parsed, attributes, process)
    mode = Mode.COMMIT if is_delivery else _select_mode(emit=emit)
    async with open_tables(function, [record], process) as rows:
        dry_runner = dry_run.DryRun(function, process, rows, mode=mode)
        (result,) = await dry_runner.call([record], events=None if isinstance(parsed, Skip) else [parsed])
        if result.timers and is_delivery:
            error = timers_error(function.name)
            result = dry_run.DryRunResult(
                record=record, event_id=result.event_id, error=error, duration_s=result.duration_s
            )
        # Without a position in the log, the ids of the outputs are derived from the event's source and id.
        cause = f"invoke/{len(attributes.source)}/{attributes.source}/{result.event_id}"
        outputs = [_with_id(function, cause, index, output) for index, output in enumerate(result.outputs)]
        if emit and outputs:
            await _publish(function, outputs, process)
        return _to_invocation(function, result, outputs, emitted=emit and bool(outputs))


async def invoke_from(
    function: AnyFunction, records: Sequence[Record], *, process: Process, emit: bool = False
) -> list[Invocation]:
    """Calls `function` with `records` of its topics: one call per record, or one call for a batch function.

    The process needs a bus. The function's tables start with the rows that are stored now, and each call sees the
    writes of earlier calls. Outputs have the same ids as in production. Raises UsageError for records of topics that
    the function does not consume.
    """
    bus = process.require_bus()
    # A Lambda handler without a configuration has no topics, and accepts records of any topic.
    accepts_any_topic = not function.topics and not function.topic_patterns
    copied_topics = [cls.__event__.topic for cls in function.key_by]
    sources = dict.fromkeys([*function.resolve_sources(await bus.topics()), *copied_topics])
    for record in records:
        if record.topic not in sources and not accepts_any_topic:
            consumed = ", ".join(sources) or "none"
            raise errors.UsageError(f"{function.name} does not consume topic {record.topic}; it consumes {consumed}")
    for cls in itertools.filterfalse(plain.is_plain, function.emits) if emit else ():
        await resolver.get_schema_prefix(process, cls)
    inputs = [await _apply_key_by(function, record, process) for record in records]
    delivered = [record for record in inputs if record is not None]
    results = iter(await _call(function, delivered, process, emit=emit, is_decoded=accepts_any_topic))
    invocations = []
    for record, input_record in zip(records, inputs, strict=True):
        if input_record is None:
            event_id = cloudevents.parse_attributes(record.headers).id
            result = dry_run.DryRunResult(record=record, event_id=event_id, skipped=True)
        else:
            result = next(results)
        invocation = _to_invocation(function, result, result.outputs, emitted=emit and bool(result.outputs))
        position = invocation.position or f"{record.topic}:{record.partition}:{record.offset}"  # a copy has none
        invocations.append(msgspec.structs.replace(invocation, position=position))
    return invocations


async def _publish(function: AnyFunction, outputs: Sequence[NewRecord], process: Process) -> None:
    if function.output_patterns:
        await output_topics.ensure(process, function, {output.topic for output in outputs})
    await process.require_bus().publish(outputs)


def _select_plain_topic(function: AnyFunction, event: object, name: str | None) -> str:
    """Returns the topic as whose plain record `event` is read; empty if it is of an event class."""
    patterns = [cls.__event__.topic for cls in function.plain_inputs]
    if not patterns or type(event) in function.on or any(cls.__event__.type == name for cls in function.event_classes):
        return ""
    if name is None:
        return _select_class(function, None).__event__.topic
    return name if name in patterns or topic_patterns.is_match(name, *patterns) else ""


async def _read_plain_record(
    function: AnyFunction, topic: str, value: object, key: bytes | None, process: Process
) -> tuple[Record, Any]:
    """Returns the record that `function` would read for `value`, with its event. Raises DecodeError."""
    payload = cloudevents.Payload(plain.get_type(topic), None, None, plain_encoding.encode(value), ())
    message = publisher.create_record(payload, source="/invoke", clock=process.clock)
    partition = await _find_partition(process.bus, function, topic, key)
    record = Record(
        topic, partition, -1, message.timestamp_ms or 0, key, message.value, binding.remove(message.headers)
    )
    decode = functools.partial(create_decoder(function, process.registry).decode, record)
    event = await resolver.decode_with_lookup(process, decode)
    return await _apply_key_by(function, record, process) or record, event


def _select_mode(*, emit: bool) -> Mode:
    """Events must not be published without the rows of their transaction."""
    return Mode.REJECT if emit else Mode.ROLL_BACK


async def _call(
    function: AnyFunction, records: Sequence[Record], process: Process, *, emit: bool, is_decoded: bool
) -> list[dry_run.DryRunResult]:
    """Calls `function` with `records` and its stored tables. Returns a result for each record."""
    all_results = []
    async with open_tables(function, records, process) as rows:
        dry_runner = dry_run.DryRun(function, process, rows, mode=_select_mode(emit=emit))
        calls = [records] if function.batch is not None else [[record] for record in records]
        for call in calls:
            results = await dry_runner.call(call, events=call if is_decoded else None)
            dry_runner.commit(results)
            outputs = [output for result in results for output in result.outputs]
            if emit and outputs:
                await _publish(function, outputs, process)
            all_results += results
    return all_results


async def _apply_key_by(function: AnyFunction, record: Record, process: Process) -> Record | None:
    """Returns what `function` would read: `record`, its copy under another key, or nothing. Raises DecodeError.

    Of the copies for `ALL`, it returns that of partition 0.
    """
    if not any(cls.__event__.topic == record.topic for cls in function.key_by):
        return record
    _, companion = key_by.expand([function])
    verified = binding.verify(record)
    decoder = create_decoder(companion, process.registry)
    event = await resolver.decode_with_lookup(process, lambda: decoder.decode(verified))
    if isinstance(event, Skip):
        return record if record.topic in function.topics else None
    topic = function.by_key_topic
    partitions = 1 if process.bus is None else (await process.bus.count_partitions([topic])).get(topic, 1)
    copies = key_by.copy_record(function, verified, event, partitions=partitions, now_ms=record.timestamp_ms)
    if not copies:
        raise errors.UsageError(f"the deletion of a row does not name its group; use its copy in {topic}")
    copy, *_ = copies
    number = copy.partition
    if number is None:
        number = await _find_partition(process.bus, function, topic, copy.key)
    return Record(topic, number, -1, record.timestamp_ms, copy.key, copy.value, copy.headers)


async def _find_partition(bus: Bus | None, function: AnyFunction, topic: str, key: bytes | None) -> int:
    if bus is None or key is None or topic_patterns.has_wildcard(topic):
        return 0
    spec = (await bus.topics([topic])).get(topic)
    return partitioner.PARTITIONERS[await Partitioners(bus, function).predict()](key, spec.partitions) if spec else 0


def read_event(
    function: AnyFunction,
    event: AnyEvent | bytes | str | Mapping[str, Any],
    *,
    process: Process,
    event_type: str | None = None,
) -> tuple[Event, cloudevents.Attributes]:
    """Converts `event` to an event of a type that `function` consumes. Returns it with its CloudEvents attributes.

    Raises EventDataError if the JSON does not fit the type, and UsageError if the function does not consume the type.
    """
    now_ms = clocks.now_ms(process.clock)
    if is_event(event):
        name = event.__event__.type
        if type(event) not in function.on:
            _select_class(function, name)
        return event, cloudevents.Attributes(id=uuid.uuid4().hex, type=name, source="/invoke", time_ms=now_ms)
    if isinstance(event, Mapping):
        raw: Any = event
    else:
        raw = json_format.parse(cast("bytes | str", event), is_exact=True)
    envelope = raw if isinstance(raw, Mapping) and "specversion" in raw else {}
    cls = _select_class(function, str(envelope["type"]) if "type" in envelope else event_type)
    attributes = cloudevents.Attributes(
        id=str(envelope.get("id") or uuid.uuid4().hex),
        type=cls.__event__.type,
        source=str(envelope.get("source") or "/invoke"),
        time_ms=now_ms,
        correlation_id=str(envelope.get("correlationid") or ""),
        causation_id=str(envelope.get("causationid") or ""),
        traceparent=str(envelope.get("traceparent") or ""),
    )
    if "data_base64" in envelope:
        try:
            body = base64.b64decode(envelope["data_base64"], validate=True)
            return process.registry.decode_as(cls, body), attributes
        except (ValueError, TypeError, DecodeError) as error:  # text that is not ASCII gives a plain ValueError
            raise EventDataError(f"not an Avro body in base64: {error}", field="data_base64") from error
    return json_format.convert(cls, envelope.get("data") if envelope else raw), attributes


def to_failure(error: BaseException) -> Failure:
    """Converts an exception to AWS Lambda's format. A rejection from outside the handler has no stack."""
    is_rejection = isinstance(error, errors.DeclarationError | DecodeError) and not tracebacks.locate_user_code(error)
    entries = [] if is_rejection else traceback.format_tb(error.__traceback__)
    return Failure(
        errorMessage=errors.get_message(error),
        errorType=type(error).__name__,
        stackTrace=[line for entry in entries for line in entry.rstrip().split("\n")],
    )


def _select_class(function: AnyFunction, event_type: str | None) -> type[Event]:
    """Returns the class with this type, or else the only class of the topic with this name."""
    names = dict.fromkeys(cls.__event__.type for cls in function.on)
    topics = {cls.__event__.topic for cls in function.on}
    if event_type is None and len(names) == len(topics) == 1:
        return function.on[0]
    of_type = {cls.__event__.topic: cls for cls in function.on if cls.__event__.type == event_type}
    on_topic = [cls for cls in function.on if cls.__event__.topic == event_type]
    if len(of_type) == 1:
        return next(iter(of_type.values()))
    if len(on_topic) == 1:
        return on_topic[0]
    if event_type and of_type:
        raise errors.ambiguous_type_error(event_type, of_type, accepts_topic=True)
    consumed = ", ".join(names)
    if event_type is None:
        raise errors.UsageError(f"{function.name} consumes several event types; select one with --type: {consumed}")
    raise errors.UsageError(f"{function.name} does not consume {event_type}; it consumes {consumed}")


def _to_invocation(
    function: AnyFunction, result: dry_run.DryRunResult, outputs: Sequence[NewRecord], *, emitted: bool
) -> Invocation:
    outcome = dry_run.to_outcome(result, outputs)
    record = result.record
    return Invocation(
        function=function.name,
        event_id=result.event_id,
        position=f"{record.topic}:{record.partition}:{record.offset}" if record.offset >= 0 else "",
        result=dry_run.to_json(result.result),
        outputs=outcome.outputs,
        tables=outcome.tables,
        timers=outcome.timers,
        reply=outcome.reply,
        error=None if result.error is None else to_failure(result.error),
        verdict=result.verdict,
        skipped=result.skipped,
        duration_ms=result.duration_s * 1000,
        emitted=emitted,
    )


def _with_id(function: AnyFunction, cause: str, index: int, output: NewRecord) -> NewRecord:
    identifier = cloudevents.derive_event_id(function.name, cause, index).encode()
    headers = [(name, identifier if name == "ce_id" else value) for name, value in output.headers]
    return binding.rebind(msgspec.structs.replace(output, headers=headers))


def encode_input(event: Event, attributes: cloudevents.Attributes) -> NewRecord:
    """Encodes the event of a call. Raises EventDataError and EventTooLargeError.

    Encrypted fields are empty in the record, because the handler gets the event itself.
    """
    return publisher.encode(encryption.redact(event), attributes, None)


async def _to_record(
    function: AnyFunction, event: Event, attributes: cloudevents.Attributes, process: Process
) -> Record:
    """Encodes `event` as if `function` had read it, in the partition of its key. Applies the function's `key_by`."""
    message = encode_input(event, attributes)
    topic = function.get_input_topic(type(event))
    key_field = function.key_by.get(type(event))
    headers = binding.remove(message.headers)
    key = message.key
    if key_field is not None and not isinstance(key_field, Broadcast):
        original = Record(message.topic, 0, -1, attributes.time_ms, key, message.value, headers)
        key = key_by.compute_key(event, key_field, original)
    partition = await _find_partition(process.bus, function, topic, key)
    return Record(topic, partition, -1, attributes.time_ms, key, message.value, headers)


@contextlib.asynccontextmanager
async def open_tables(
    function: AnyFunction, records: Sequence[Record], process: Process
) -> AsyncIterator[TableReader | None]:
    """Yields a reader for the stored tables of `function`, in the partitions of `records`.

    Yields None if there is no bus, the function has no tables, or none of these partitions exists.
    """
    bus = process.bus
    topics = {} if bus is None or not function.tables else await bus.topics()
    partitions = dict.fromkeys(
        TopicPartition(record.topic, record.partition)
        for record in records
        if record.topic in topics and record.partition < topics[record.topic].partitions
    )
    if bus is None or not partitions:
        yield None
        return
    async with bus.assign(list(partitions), group=function.name) as consumer:
        yield consumer
