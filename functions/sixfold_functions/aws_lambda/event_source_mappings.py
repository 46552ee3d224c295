"""Event source mappings: the API calls, validation with AWS's limits, and a worker for each mapping.

Source: AWS Lambda API Reference, CreateEventSourceMapping, UpdateEventSourceMapping, EventSourceMappingConfiguration.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import datetime
import re
import uuid
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from typing import Any

import msgspec
import structlog
from msgspec.structs import replace

from sixfold.aws_lambda import handler
from sixfold.aws_lambda.handler import LambdaFunction
from sixfold.bus import own_events, reader
from sixfold.bus.base import EARLIEST, BusError, Record, Start, TopicPartition
from sixfold.concurrency.backoff import Backoff
from sixfold.concurrency.tasks import race
from sixfold.declaration import filters
from sixfold.declaration.functions import AnyFunction, Batch, Retry
from sixfold.files.lock import FileLock
from sixfold.gateway.aws.account import format_kafka_arn
from sixfold.gateway.aws.errors import AwsError
from sixfold.invocation.context import BatchContext, list_failed_indexes
from sixfold.machine import clock as clocks
from sixfold.process import Process
from sixfold.publisher import Publisher
from sixfold.supervisor import control
from sixfold.worker import lifecycle
from sixfold.worker.calls.executor import START_TIMEOUT_S
from sixfold.worker.control import start_offsets
from sixfold.worker.control.settings import DEFAULT, WorkerSettings
from sixfold.worker.failures.retry import AbandonedError
from sixfold_events import DecodeError, Event
from sixfold_events.types.aws_lambda import EventSourceMappingChanged
from sixfold_functions.aws_lambda import processing_results
from sixfold_functions.aws_lambda.reference import Reference, format_resource_arn, invalid_parameter_error
from sixfold_functions.aws_lambda.request import (
    FunctionResource,
    Request,
    Result,
    function_not_found_error,
    get_reference,
    select_page,
)
from sixfold_functions.aws_lambda.topics import MAPPINGS

# The process that runs all functions reads the topic `lambda.mappings`, and runs one worker for each mapping. The host
# of released functions does the same for the mappings of its functions.
# A changed mapping is stopped in an orderly way, after its running batches were committed, and restarted with the new
# settings. Its consumer group keeps its offsets.

CONCURRENCY = 8
"""Maximum number of batches that a mapping handles at once. If the function's own concurrency is higher, that value
applies."""
ATTEMPTS_WITH_DESTINATION = 10
"""Maximum attempts for a mapping that has an on-failure destination but no limit of its own, as on Lambda."""
UNLIMITED = 2**31
RETRY_DELAY_S = 1.0
HOSTED_CALL_S_MAX = 900 + START_TIMEOUT_S
"""Lambda's longest time limit, after the start of an execution environment."""

TargetBuilder = Callable[[EventSourceMappingChanged, asyncio.Event], LambdaFunction]
"""Returns the function that a hosted mapping calls. The event is set when the mapping's worker must stop."""


def build_function(mapping: EventSourceMappingChanged, target: LambdaFunction) -> LambdaFunction:
    """Returns the function that a worker runs for `mapping`. It calls `target` with records of the mapping's topic.

    After the last failed attempt, records go to the mapping's destination. Without a destination, Lambda discards them;
    here they go to the topic `lambda.UUID.dlq`.
    """
    attempts = mapping.retry_attempts + 1
    if mapping.retry_attempts < 0:
        attempts = ATTEMPTS_WITH_DESTINATION if mapping.on_failure else UNLIMITED
    is_earliest = mapping.starting_position == "TRIM_HORIZON"
    position = EARLIEST if is_earliest else Start("timestamp", mapping.starting_timestamp_ms)
    window_s = handler.BATCH.window_s if mapping.batching_window_s < 0 else float(mapping.batching_window_s)
    return dataclasses.replace(
        target,
        name=mapping.consumer_group,
        raw_topics=(mapping.topic,),
        batch=Batch(
            size=mapping.batch_size,
            window_s=window_s,
            bytes_max=handler.BATCH.bytes_max,
            bisect=mapping.bisect,
        ),
        filter=tuple(msgspec.json.decode(pattern) for pattern in mapping.filters),
        retry=Retry(
            attempts_max=attempts,
            age_max_s=mapping.record_age_s if mapping.record_age_s > 0 else None,
            on_failure=mapping.destination,
        ),
        start=position,
        report_failures=mapping.report_failures,
        concurrency=max(target.concurrency, CONCURRENCY),
        event_source_arn=mapping.event_source_arn,
    )


async def run_mappings(process: Process, functions: Sequence[AnyFunction]) -> None:
    """Runs the mappings of the Lambda handlers among `functions`, until the process stops."""
    handlers = {function.name: function for function in functions if isinstance(function, LambdaFunction)}
    await EventSourceMappingRunner(process, handlers).run(process.stopping)


class EventSourceMappingRunner:
    """Runs a worker in this process for each event source mapping, which passes records to a Lambda handler."""

    def __init__(
        self,
        process: Process,
        functions: Mapping[str, LambdaFunction],
        *,
        settings: WorkerSettings = DEFAULT,
        build_hosted: TargetBuilder | None = None,
    ) -> None:
        """With `build_hosted`, it runs the hosted mappings. Otherwise it runs the mappings of `functions`."""
        self._build_hosted = build_hosted
        self._process = process
        self._functions = functions
        self._settings = settings
        self._mappings: dict[str, EventSourceMappingChanged] = {}
        self._runs: dict[str, _MappingWorker] = {}
        self._stopped_runs: list[_MappingWorker] = []
        """The workers of earlier settings that may still finish their batches."""
        self._log = structlog.get_logger()

    async def run(self, stopping: asyncio.Event) -> None:
        """Reads the topic of mappings until `stopping` is set, then stops all workers in an orderly way."""
        try:
            await race(self._follow_with_retries(), stopping.wait())
        finally:
            workers = [*self._runs.values(), *self._stopped_runs]
            for worker in workers:
                worker.stop()
            await asyncio.gather(*(worker.wait_closed() for worker in workers))

    async def _follow_with_retries(self) -> None:
        while True:
            try:
                await self._follow()
            except BusError as error:
                self._log.warning(
                    "bus unavailable; reading event source mappings will be retried",
                    action="lambda.mappings.waiting",
                    reason=str(error),
                )
                await self._process.clock.sleep(RETRY_DELAY_S)

    async def _follow(self) -> None:
        """Reads the topic from its start. Returns if it has lost records that were read."""
        self._mappings = {identifier: replace(mapping, deleted=True) for identifier, mapping in self._mappings.items()}
        bus = self._process.require_bus()
        if MAPPINGS.name not in await bus.topics([MAPPINGS.name]):
            await bus.create_topics([MAPPINGS])
        partition = TopicPartition(MAPPINGS.name, 0)
        async with bus.assign([partition], start=EARLIEST) as consumer:
            async for records in reader.read_to_end(consumer, await reader.end_offsets(bus, [partition])):
                self._apply_records(records)
            await self._reconcile()
            while not await consumer.pop_truncations():
                wait_s = clocks.compute_tick_delay_s(asyncio.get_running_loop().time(), reader.FOLLOW_WAIT_S)
                for records in (await consumer.fetch(wait_s=wait_s)).values():
                    self._apply_records(records)
                    await self._reconcile()

    def _apply_records(self, records: list[Record]) -> None:
        for record in records:
            if record.value is None:
                continue
            try:
                event = self._process.registry.decode(record.value, record.headers)
            except DecodeError as error:
                own_events.check_skippable(self._process.registry, record, error)
                self._log.error(
                    "skipped an invalid event source mapping", action="lambda.mapping.skipped", reason=str(error)
                )
                continue
            if isinstance(event, EventSourceMappingChanged):
                is_own = event.is_hosted == (self._build_hosted is not None)
                # An update can move a mapping to the other runner. A change of its tags restarts no worker.
                self._mappings[event.uuid] = replace(event, deleted=event.deleted or not is_own, tags={})

    async def _reconcile(self) -> None:
        self._stopped_runs = [worker for worker in self._stopped_runs if not worker.is_closed]
        for identifier, mapping in list(self._mappings.items()):
            worker = self._runs.get(identifier)
            if worker is not None and worker.mapping == mapping:
                continue
            if worker is not None:
                worker.stop()
                self._stopped_runs.append(self._runs.pop(identifier))
            if mapping.deleted:
                del self._mappings[identifier]
            elif mapping.enabled and (self._build_hosted or mapping.function in self._functions):
                stopping = asyncio.Event()
                build = self._build_hosted
                target = build(mapping, stopping) if build else self._functions[mapping.function]
                function = build_function(mapping, target)
                settings = self._settings.fit_to_calls(HOSTED_CALL_S_MAX if build else function.timeout_s)
                group = mapping.consumer_group
                predecessors = [other for other in self._stopped_runs if other.mapping.consumer_group == group]
                self._runs[identifier] = _MappingWorker(
                    mapping, function, self._process, settings, stopping, predecessors
                )
            elif mapping.enabled:
                self._log.error(
                    "the function of an event source mapping does not exist in this process",
                    action="lambda.mapping.no_function",
                    function=mapping.function,
                )


class _MappingWorker:
    """Runs the worker that passes records to a Lambda function for one event source mapping."""

    def __init__(
        self,
        mapping: EventSourceMappingChanged,
        function: LambdaFunction,
        process: Process,
        settings: WorkerSettings,
        stopping: asyncio.Event,
        predecessors: Sequence[_MappingWorker],
    ) -> None:
        """It starts when the `predecessors` have ended."""
        self.mapping = mapping
        self._function = function
        self._process = process
        self._stopping = stopping
        self._retried_partitions: set[int] = set()
        function = dataclasses.replace(function, handler=self._call)
        # The handler runs in another process, so no record is at fault if this one dies.
        self._run = lifecycle.FunctionRunner(function, process, settings=settings, has_journal=False)
        self._task = asyncio.create_task(self._work(list(predecessors)), name=f"mapping {mapping.uuid}")

    async def _call(self, records: Sequence[Record], ctx: BatchContext) -> None:
        try:
            await self._function.handler(records, ctx)
        except AbandonedError:
            raise
        except BaseException:  # a timeout cancels the call
            self._report_result(records, ctx, range(len(records)))
            raise
        self._report_result(records, ctx, list_failed_indexes(ctx))

    def _report_result(self, records: Sequence[Record], ctx: BatchContext, failed_indexes: Sequence[int]) -> None:
        """A success in one partition does not hide that another one is being retried."""
        self._retried_partitions -= {record.partition for record in records}
        self._retried_partitions |= {records[i].partition for i in failed_indexes if not ctx[i].is_last_attempt}
        has_failed = failed_indexes or self._retried_partitions
        self._run.counters.problem = (
            f"Function call failed; see the log of {self.mapping.function}" if has_failed else ""
        )

    async def _work(self, predecessors: list[_MappingWorker]) -> None:
        while predecessors:
            await predecessors.pop().wait_closed()
        reported = await self._process.resources.get(lifecycle.RunningFunctions)
        reported.add(self._run)
        try:
            await self._run_with_retries()
        finally:
            reported.remove(self._run)

    async def _check_offsets(self) -> None:
        """Warns if a `LATEST` mapping has lost the offsets that were committed at its creation."""
        mapping = self.mapping
        if mapping.starting_position != "LATEST":
            return
        committed = await self._process.require_bus().committed(mapping.consumer_group)
        if not any(partition.topic == mapping.topic for partition in committed):
            structlog.get_logger().warning(
                "the offsets of an event source mapping have expired or were deleted; it starts again at the time of "
                "its creation, and may repeat records; to skip them, create the mapping again with a new consumer group",
                action="lambda.mapping.offsets_lost",
                mapping=mapping.uuid,
                topic=mapping.topic,
            )

    async def _run_with_retries(self) -> None:
        log = structlog.get_logger().bind(mapping=self.mapping.uuid)
        counters = self._run.counters
        backoff = Backoff(2 * RETRY_DELAY_S, lifecycle.RESTART_DELAY_MAX_S)
        while not self._stopping.is_set():
            try:
                await lifecycle.create_topics(self._process.require_bus(), [self._function])
                await self._check_offsets()
                counters.halted = ""
                await self._run.run(self._stopping)
                await self._stopping.wait()  # a halted mapping stays in the reports
                return
            except BusError as error:
                backoff.reset()
                wait_s = RETRY_DELAY_S
                log.warning(
                    "bus unavailable; the event source mapping will be retried",
                    action="lambda.mapping.waiting",
                    reason=str(error),
                )
            except Exception as error:
                wait_s = backoff.next_delay_s()
                counters.restarts += 1
                counters.halted = f"it cannot start and will be retried: {type(error).__name__}: {error}"
                log.exception(
                    "an event source mapping failed and will be retried", action="lambda.mapping.failed", wait_s=wait_s
                )
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._stopping.wait(), wait_s)

    def stop(self) -> None:
        """Starts no further batch."""
        self._stopping.set()

    @property
    def is_closed(self) -> bool:
        return self._task.done()

    async def wait_closed(self) -> None:
        """After `stop`, waits until the running batches have finished and their offsets are committed."""
        await asyncio.wait([self._task])  # unlike `gather`, this does not cancel the task if the caller is cancelled


REPORT = "ReportBatchItemFailures"
KAFKA = "kafka://"
FILTERS_MAX = 10
"""Maximum number of filters of a mapping. AWS allows five, and ten on request."""
AGE_S_MIN = 60
"""Minimum of MaximumRecordAgeInSeconds. It can also be -1, which means no limit."""
_MSK_CONFIG = "AmazonManagedKafkaEventSourceConfig"
_SELF_MANAGED_CONFIG = "SelfManagedKafkaEventSourceConfig"
_MSK_ARN = re.compile(r"arn:aws[a-z-]*:kafka:[a-z0-9-]+:\d{12}:cluster/\S{1,200}")


def create_mapping(
    body: Mapping[str, Any], *, uuid: str, function: str, topics: Sequence[str], servers: str, now_ms: int
) -> EventSourceMappingChanged:
    """Validates a CreateEventSourceMapping request and returns the mapping. Raises AwsError.

    `topics` are the existing topics, `servers` the addresses of the bus.
    """
    event_source_arn = _parse_event_source_arn(body)
    if not body.get("Topics"):
        raise invalid_parameter_error("Topics: expected the name of a single topic")
    [topic] = body["Topics"]
    if topic not in topics:
        raise invalid_parameter_error(f"Topics: topic {topic!r} does not exist")
    group = _get_consumer_group(body) or uuid
    position = body.get("StartingPosition")
    if position is None:
        raise invalid_parameter_error("StartingPosition: expected TRIM_HORIZON, LATEST or AT_TIMESTAMP")
    stamp: datetime.datetime | None = body.get("StartingPositionTimestamp")
    if (stamp is not None) != (position == "AT_TIMESTAMP"):
        raise invalid_parameter_error(
            "StartingPositionTimestamp: required with AT_TIMESTAMP, and not allowed otherwise"
        )
    stamp_ms = 0 if stamp is None else round(stamp.timestamp() * 1000)
    if not 0 <= stamp_ms <= now_ms:
        raise invalid_parameter_error(f"StartingPositionTimestamp: expected a time between 1970 and now, found {stamp}")
    mapping = EventSourceMappingChanged(
        uuid=uuid,
        function=function,
        topic=topic,
        consumer_group=group,
        starting_position=position,
        starting_timestamp_ms=now_ms if position == "LATEST" else stamp_ms,
        modified_at_ms=now_ms,
        bootstrap_servers=_parse_servers(body.get("SelfManagedEventSource"), servers),
        event_source_arn=event_source_arn,
    )
    return _apply_settings(mapping, body)


def update_mapping(
    mapping: EventSourceMappingChanged, body: Mapping[str, Any], *, now_ms: int
) -> EventSourceMappingChanged:
    """Applies the settings of an UpdateEventSourceMapping request.

    Settings that are not in the request are unchanged. Raises AwsError.
    """
    return _apply_settings(replace(mapping, modified_at_ms=now_ms), body)


def _to_configuration(request: Request, mapping: EventSourceMappingChanged, state: str = "") -> Result:
    """Converts `mapping` to an EventSourceMappingConfiguration. `state` is, for example, `Updating` during a change."""
    servers = mapping.bootstrap_servers or handler.format_bootstrap_servers(request.process.bus_url).split(",")
    response: dict[str, Any] = {
        "UUID": mapping.uuid,
        "EventSourceMappingArn": format_mapping_arn(mapping.uuid, request.call.region),
        "FunctionArn": Reference(mapping.function, mapping.qualifier).format_arn(request.call.region),
        "Topics": [mapping.topic],
        "StartingPosition": mapping.starting_position,
        "BatchSize": mapping.batch_size,
        "BisectBatchOnFunctionError": mapping.bisect,
        "MaximumRetryAttempts": mapping.retry_attempts,
        "MaximumRecordAgeInSeconds": mapping.record_age_s,
        "FunctionResponseTypes": [REPORT] if mapping.report_failures else [],
        "LastModified": mapping.modified_at_ms / 1000,
        "State": state or ("Enabled" if mapping.enabled else "Disabled"),
        "StateTransitionReason": "USER_INITIATED",
    }
    if mapping.event_source_arn:
        response["EventSourceArn"] = mapping.event_source_arn
        response[_MSK_CONFIG] = {"ConsumerGroupId": mapping.consumer_group}
    else:
        response["SelfManagedEventSource"] = {"Endpoints": {"KAFKA_BOOTSTRAP_SERVERS": servers}}
        response[_SELF_MANAGED_CONFIG] = {"ConsumerGroupId": mapping.consumer_group}
    if mapping.starting_position == "AT_TIMESTAMP":
        response["StartingPositionTimestamp"] = mapping.starting_timestamp_ms / 1000
    if mapping.batching_window_s >= 0:
        response["MaximumBatchingWindowInSeconds"] = mapping.batching_window_s
    if mapping.on_failure:
        response["DestinationConfig"] = {"OnFailure": {"Destination": KAFKA + mapping.on_failure}}
    if mapping.filters:
        response["FilterCriteria"] = {"Filters": [{"Pattern": pattern} for pattern in mapping.filters]}
    return response


def _apply_settings(mapping: EventSourceMappingChanged, body: Mapping[str, Any]) -> EventSourceMappingChanged:
    """Applies the changeable settings in a request to `mapping`, and returns the result. Raises AwsError."""
    changes = {field: read(body[name]) for name, (field, read) in _FIELDS.items() if name in body}
    new_mapping: EventSourceMappingChanged = replace(mapping, **changes)
    if new_mapping.on_failure == new_mapping.topic:
        raise invalid_parameter_error(
            "DestinationConfig: the destination is the source topic, so failed records would loop"
        )
    return new_mapping


def _parse_age(seconds: int) -> int:
    if -1 < seconds < AGE_S_MIN:
        raise invalid_parameter_error(
            f"MaximumRecordAgeInSeconds: expected -1 or {AGE_S_MIN} to 604800, found {seconds}"
        )
    return seconds


def _parse_patterns(criteria: Mapping[str, Any]) -> list[str]:
    patterns = [criterion.get("Pattern", "") for criterion in criteria.get("Filters", ())]
    if len(patterns) > FILTERS_MAX:
        raise invalid_parameter_error(f"FilterCriteria: expected at most {FILTERS_MAX} Filters")
    for pattern in patterns:
        try:
            filters.Filter([msgspec.json.decode(pattern)])
        except (msgspec.DecodeError, filters.PatternError, RecursionError) as error:
            raise invalid_parameter_error(f"FilterCriteria: {error}") from error
    return patterns


def _parse_destination(config: Mapping[str, Any]) -> str:
    destination: str = config.get("OnFailure", {}).get("Destination", "")
    if destination and not destination.startswith(KAFKA):
        raise invalid_parameter_error(
            f"DestinationConfig: expected a topic, for example {KAFKA}orders-failed, found {destination!r}"
        )
    return destination.removeprefix(KAFKA)


def _parse_event_source_arn(body: Mapping[str, Any]) -> str:
    arn: str = body.get("EventSourceArn", "")
    if arn and not _MSK_ARN.fullmatch(arn):
        raise invalid_parameter_error(
            f"EventSourceArn: expected a cluster of MSK, such as {format_kafka_arn('cluster', 'sixfold/1')}, found "
            f"{arn[:200]}; only topics of this bus can be read"
        )
    for member in ("SelfManagedEventSource", _SELF_MANAGED_CONFIG) if arn else (_MSK_CONFIG,):
        if body.get(member):
            raise invalid_parameter_error(
                f"{member}: not allowed {'with' if arn else 'without'} EventSourceArn; omit it"
            )
    return arn


def _get_consumer_group(body: Mapping[str, Any]) -> str:
    config = body.get(_MSK_CONFIG if body.get("EventSourceArn") else _SELF_MANAGED_CONFIG, {})
    return str(config.get("ConsumerGroupId", ""))


def _parse_servers(source: Mapping[str, Any] | None, servers: str) -> list[str]:
    requested: list[str] = (source or {}).get("Endpoints", {}).get("KAFKA_BOOTSTRAP_SERVERS", [])
    if source is not None and not (requested and set(requested) <= set(servers.split(","))):
        raise invalid_parameter_error(
            f"SelfManagedEventSource: expected KAFKA_BOOTSTRAP_SERVERS with addresses of this bus: {servers}"
        )
    return requested


_FIELDS: dict[str, tuple[str, Callable[[Any], Any]]] = {
    "Enabled": ("enabled", bool),
    "BatchSize": ("batch_size", int),
    "MaximumBatchingWindowInSeconds": ("batching_window_s", int),
    "FilterCriteria": ("filters", _parse_patterns),
    "MaximumRetryAttempts": ("retry_attempts", int),
    "MaximumRecordAgeInSeconds": ("record_age_s", _parse_age),
    "BisectBatchOnFunctionError": ("bisect", bool),
    "FunctionResponseTypes": ("report_failures", bool),
    "DestinationConfig": ("on_failure", _parse_destination),
}
"""For each setting in a request: the field of the mapping that stores it, and the function that converts and checks
it."""


def conflict_error(other: EventSourceMappingChanged) -> AwsError:
    """The error for a request that conflicts with `other`, an existing mapping."""
    return AwsError(
        "ResourceConflictException",
        f"An event source mapping with this topic and function, or with this consumer group, already exists. "
        f"Please update or delete the existing mapping with UUID {other.uuid}",
    )


# API calls of event source mappings: create, get, update, list, delete.
# Mappings are stored in the topic `lambda.mappings`. Each call first reads new changes, and the gateways of a machine
# make changes one after another, so they agree. Source: AWS Lambda API Reference, CreateEventSourceMapping and related
# calls.

PAGE_SIZE = 100


class Mappings:
    """The event source mappings that exist. A view of their topic."""

    def __init__(self) -> None:
        self.by_uuid: dict[str, EventSourceMappingChanged] = {}

    def apply(self, event: Event) -> None:
        """Adds, replaces or deletes a mapping."""
        if isinstance(event, EventSourceMappingChanged):
            if event.deleted:
                self.by_uuid.pop(event.uuid, None)
            else:
                self.by_uuid[event.uuid] = event


def format_mapping_arn(identifier: str, region: str = "") -> str:
    """Returns the ARN of a mapping."""
    return format_resource_arn(f"event-source-mapping:{identifier}", region)


async def create_event_source_mapping(request: Request) -> Result:
    """Implements CreateEventSourceMapping."""
    process = request.process
    parameters = request.parameters
    reference = get_reference(request)
    await request.authorize("*", context=_build_context(reference))
    function = _get_target(request, reference)
    await _authorize_topics(request, parameters.get("Topics", ()))
    if group := _get_consumer_group(parameters):
        await request.authorize(format_kafka_arn("group", group), action="kafka-cluster:AlterGroup")
    mapping = create_mapping(
        parameters,
        uuid=str(uuid.uuid4()),
        function=function.name,
        topics=list(await process.require_bus().count_partitions()),
        servers=handler.format_bootstrap_servers(process.bus_url),
        now_ms=clocks.now_ms(process.clock),
    )
    tags = await request.authorize_tags(format_mapping_arn(mapping.uuid))
    mapping = replace(mapping, qualifier=reference.qualifier, is_hosted=function.is_hosted, tags=tags)
    async with lock_mappings(process):
        await _check_no_conflict(request, mapping)
        if mapping.starting_position == "LATEST":
            await start_offsets.commit_ends(process.require_bus(), mapping.consumer_group, [mapping.topic])
        await commit_mapping(request, mapping)
    return _to_configuration(request, mapping, "Creating")


async def get_event_source_mapping(request: Request) -> Result:
    """Implements GetEventSourceMapping."""
    [configuration] = await _describe_with_results(
        request, [await authorize_mapping(request, request.parameters["UUID"])]
    )
    return configuration


async def _describe_with_results(request: Request, mappings: Sequence[EventSourceMappingChanged]) -> list[Result]:
    results = await processing_results.read_results(request.process)
    configurations: list[Result] = []
    for mapping in mappings:
        result = results.get(mapping.consumer_group, processing_results.NO_RECORDS)
        if request.find_function(mapping.function) is None:
            result = f"{processing_results.PROBLEM}Function not found"
        configurations.append({**_to_configuration(request, mapping), "LastProcessingResult": result})
    return configurations


async def update_event_source_mapping(request: Request) -> Result:
    """Implements UpdateEventSourceMapping."""
    async with lock_mappings(request.process):
        mapping = await authorize_mapping(request, request.parameters["UUID"])
        await _authorize_topics(request, [mapping.topic])
        if "FunctionName" in request.parameters:
            reference = get_reference(request)
            arn = format_mapping_arn(mapping.uuid)
            await request.authorize(arn, tags=mapping.tags, context=_build_context(reference))
            is_hosted = _get_target(request, reference).is_hosted
            mapping = replace(mapping, function=reference.name, qualifier=reference.qualifier, is_hosted=is_hosted)
        mapping = update_mapping(mapping, request.parameters, now_ms=clocks.now_ms(request.process.clock))
        await _check_no_conflict(request, mapping)
        await commit_mapping(request, mapping)
    return _to_configuration(request, mapping, "Updating")


async def delete_event_source_mapping(request: Request) -> Result:
    """Implements DeleteEventSourceMapping."""
    async with lock_mappings(request.process):
        mapping = await authorize_mapping(request, request.parameters["UUID"])
        mapping = replace(mapping, deleted=True, modified_at_ms=clocks.now_ms(request.process.clock))
        await commit_mapping(request, mapping)
    return _to_configuration(request, mapping, "Deleting")


async def list_event_source_mappings(request: Request) -> Result:
    """Implements ListEventSourceMappings. A function's name without a qualifier selects all its mappings."""
    await request.authorize("*")
    mappings = await _read_mappings(request.process)
    if arn := request.parameters.get("EventSourceArn"):
        mappings = {identifier: mapping for identifier, mapping in mappings.items() if mapping.event_source_arn == arn}
    if "FunctionName" in request.parameters:
        reference = get_reference(request)
        mappings = {
            identifier: mapping
            for identifier, mapping in mappings.items()
            if mapping.function == reference.name and reference.qualifier in ("", mapping.qualifier)
        }
    page, marker = select_page(request, mappings, PAGE_SIZE)
    return {"EventSourceMappings": await _describe_with_results(request, page), "NextMarker": marker}


async def authorize_mapping(request: Request, identifier: str) -> EventSourceMappingChanged:
    """Returns a mapping if the caller may perform the operation on it. Raises AwsError."""
    mapping = (await _read_mappings(request.process)).get(identifier)
    if mapping is None:
        await request.authorize(format_mapping_arn(identifier))
        raise AwsError("ResourceNotFoundException", "The resource you requested does not exist.")
    context = _build_context(Reference(mapping.function, mapping.qualifier))
    await request.authorize(format_mapping_arn(identifier), tags=mapping.tags, context=context)
    return mapping


@contextlib.asynccontextmanager
async def lock_mappings(process: Process) -> AsyncIterator[None]:
    """Excludes other changes of mappings on this machine during the block."""
    lock = await process.resources.get(_create_lock)
    async with lock.hold(process.clock):
        yield


async def commit_mapping(request: Request, mapping: EventSourceMappingChanged) -> None:
    """Audits the call, and stores the new state of a mapping. Call it within `lock_mappings`."""
    process = request.process
    await request.record(resource=format_mapping_arn(mapping.uuid))
    await Publisher(process.require_bus(), source="/lambda", clock=process.clock).publish(mapping)


def _create_lock(process: Process) -> FileLock:
    return FileLock(process.data_dir / control.DIRECTORY / "lambda.mappings.lock")


async def _read_mappings(process: Process) -> Mapping[str, EventSourceMappingChanged]:
    return (await process.view(MAPPINGS.name, Mappings)).by_uuid


def _build_context(reference: Reference) -> dict[str, tuple[str, ...]]:
    return {"lambda:FunctionArn": (reference.format_arn(),)}


async def _authorize_topics(request: Request, sources: Sequence[str]) -> None:
    """Checks that the caller may read `sources` and write to the request's destination.

    A mapping uses the system's connection to the bus, so without this check it could read and write any topic.
    """
    for topic in sources:
        await request.authorize(format_kafka_arn("topic", topic), action="kafka-cluster:ReadData")
    if destination := _parse_destination(request.parameters.get("DestinationConfig", {})):
        await request.authorize(format_kafka_arn("topic", destination), action="kafka-cluster:WriteData")


def _get_target(request: Request, reference: Reference) -> FunctionResource:
    function = request.find_function(reference.name)
    if function is None or not function.has_qualifier(reference.qualifier):
        raise function_not_found_error(reference, request.call.region)
    if not function.is_handler:
        raise invalid_parameter_error(
            f"FunctionName: {function.name} consumes typed events from their own topics; expected a "
            "Lambda handler(event, context)"
        )
    return function


async def _check_no_conflict(request: Request, mapping: EventSourceMappingChanged) -> None:
    function = request.find_function(mapping.consumer_group)
    if function is not None and not (function.is_hosted and function.is_handler):
        raise AwsError(
            "ResourceConflictException",
            f"ConsumerGroupId: {mapping.consumer_group} is the consumer group of an existing function; choose another",
        )
    for other in (await _read_mappings(request.process)).values():
        is_same_pair = (other.topic, other.function, other.qualifier) == (
            mapping.topic,
            mapping.function,
            mapping.qualifier,
        )
        if other.uuid != mapping.uuid and (is_same_pair or other.consumer_group == mapping.consumer_group):
            raise conflict_error(other)
