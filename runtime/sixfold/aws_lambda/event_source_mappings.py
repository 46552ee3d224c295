"""Event source mappings: the API calls, validation with AWS's limits, and a worker for each mapping.

Source: AWS Lambda API Reference, CreateEventSourceMapping, UpdateEventSourceMapping, EventSourceMappingConfiguration.
"""

from __future__ import annotations

import asyncio
import contextlib
import datetime
import uuid
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import msgspec
import structlog
from msgspec.structs import replace

from sixfold import clock as clocks
from sixfold import filters
from sixfold.aws_lambda import api, execution_environment, handler
from sixfold.aws_lambda.api import MAPPINGS, invalid
from sixfold.aws_lambda.handler import LambdaFunction
from sixfold.bus import reader
from sixfold.bus.base import EARLIEST, LATEST, BusError, Record, Start, TopicPartition
from sixfold.files.lock import FileLock
from sixfold.function import AnyFunction, Batch, Retry
from sixfold.gateway.aws import rest
from sixfold.gateway.aws.service import AwsError, Call, Service
from sixfold.gateway.routes import Gateway, Route
from sixfold.process import Process
from sixfold.publisher import Publisher
from sixfold.supervisor import control
from sixfold.worker import runner
from sixfold.worker.settings import DEFAULT, WorkerSettings
from sixfold_events import DecodeError, Event
from sixfold_events.types.aws_lambda import EventSourceMappingChanged

# The process that runs all functions reads the topic `lambda.mappings`, and runs one worker for each mapping.
#
# A changed mapping is stopped in an orderly way, after its running batches were committed, and restarted with the new
# settings. Its consumer group keeps its offsets.

CONCURRENCY = 8
"""Maximum number of batches that a mapping handles at once. If the function's own concurrency is higher, that value
applies."""
ATTEMPTS_WITH_DESTINATION = 10
"""Maximum attempts for a mapping that has an on-failure destination but no limit of its own, as on Lambda."""
UNLIMITED = 2**31
AGAIN_S = 1.0


def function_of(mapping: EventSourceMappingChanged, target: LambdaFunction) -> LambdaFunction:
    """Returns the function that a worker runs for `mapping`. It calls `target` with records of the mapping's topic.

    After the last failed attempt, records go to the mapping's destination. Without a destination, Lambda discards them;
    here they go to the topic `lambda.UUID.dlq`.
    """
    attempts = mapping.retry_attempts + 1
    if mapping.retry_attempts < 0:
        attempts = ATTEMPTS_WITH_DESTINATION if mapping.on_failure else UNLIMITED
    position = {"TRIM_HORIZON": EARLIEST, "LATEST": LATEST}.get(
        mapping.starting_position, Start("timestamp", mapping.starting_timestamp_ms)
    )
    window_s = handler.BATCH.window_s if mapping.batching_window_s < 0 else float(mapping.batching_window_s)
    return handler.mapped(
        target,
        group=mapping.consumer_group,
        topic=mapping.topic,
        batch=Batch(
            size=mapping.batch_size,
            window_s=window_s,
            bytes_max=handler.BATCH.bytes_max,
            bisect=mapping.bisect,
        ),
        filter=tuple(msgspec.json.decode(pattern) for pattern in mapping.filters),
        retry=Retry(attempts_max=attempts, age_max_s=mapping.record_age_s if mapping.record_age_s > 0 else None),
        start=position,
        on_failure=mapping.on_failure or f"lambda.{mapping.uuid}.dlq",
        report_failures=mapping.report_failures,
        concurrency=max(target.concurrency, CONCURRENCY),
    )


class EventSourceMappingRunner:
    """Runs a worker in this process for each event source mapping, which passes records to a Lambda handler."""

    def __init__(
        self, process: Process, functions: Mapping[str, LambdaFunction], *, limits: WorkerSettings = DEFAULT
    ) -> None:
        self._process = process
        self._functions = functions
        self._limits = limits
        self._wanted: dict[str, EventSourceMappingChanged] = {}
        self._runs: dict[str, _Running] = {}
        self._log = structlog.get_logger()

    async def run(self, stopping: asyncio.Event) -> None:
        """Reads the topic of mappings until `stopping` is set, then stops all workers in an orderly way."""
        following = asyncio.create_task(self._follow_on(), name="event source mappings")
        asked = asyncio.create_task(stopping.wait())
        try:
            await asyncio.wait((following, asked), return_when=asyncio.FIRST_COMPLETED)
        finally:
            for task in (following, asked):
                task.cancel()
            ended = await asyncio.gather(following, asked, return_exceptions=True)
            await asyncio.gather(*(each.stop() for each in self._runs.values()))
        for error in ended:
            if isinstance(error, Exception):
                raise error

    async def _follow_on(self) -> None:
        while True:
            try:
                await self._follow()
            except BusError as error:
                self._log.warning(
                    "bus unavailable; reading event source mappings will be retried",
                    action="lambda.mappings.waiting",
                    why=str(error),
                )
                await self._process.clock.sleep(AGAIN_S)

    async def _follow(self) -> None:
        bus = self._process.require_bus()
        if MAPPINGS.name not in await bus.topics():
            await bus.create_topics([MAPPINGS])
        partition = TopicPartition(MAPPINGS.name, 0)
        async with bus.assign([partition], start=EARLIEST) as consumer:
            async for records in reader.read_to_end(consumer, await reader.end_offsets(bus, [partition])):
                self._take(records)
            await self._reconcile()
            async for records in reader.follow(consumer):
                self._take(records)
                await self._reconcile()

    def _take(self, records: list[Record]) -> None:
        for record in records:
            if record.value is None:
                continue
            try:
                event = self._process.registry.decode(record.value, record.headers)
            except DecodeError as error:
                self._log.error(
                    "skipped an invalid event source mapping", action="lambda.mapping.skipped", why=str(error)
                )
                continue
            if isinstance(event, EventSourceMappingChanged):
                self._wanted[event.uuid] = event

    async def _reconcile(self) -> None:
        for identifier, mapping in list(self._wanted.items()):
            running_now = self._runs.get(identifier)
            if running_now is not None and running_now.mapping == mapping:
                continue
            if running_now is not None:
                await running_now.stop()
                del self._runs[identifier]
            if mapping.deleted:
                del self._wanted[identifier]
            elif mapping.enabled and mapping.function in self._functions:
                made = function_of(mapping, self._functions[mapping.function])
                self._runs[identifier] = _Running(mapping, made, self._process, self._limits)
            elif mapping.enabled:
                self._log.error(
                    "the function of an event source mapping does not exist in this process",
                    action="lambda.mapping.no_function",
                    function=mapping.function,
                )


class _Running:
    """Runs the worker that passes records to a Lambda function for one event source mapping."""

    def __init__(
        self, mapping: EventSourceMappingChanged, made: LambdaFunction, process: Process, limits: WorkerSettings
    ) -> None:
        self.mapping = mapping
        self._made = made
        self._process = process
        self._stopping = asyncio.Event()
        self._run = runner.FunctionRunner(made, process, limits=limits)
        self._task = asyncio.create_task(self._work(), name=f"mapping {mapping.uuid}")

    async def _work(self) -> None:
        reported = await self._process.resources.get(runner.RunningFunctions)
        reported.add(self._run)
        try:
            await self._run_on()
        finally:
            reported.remove(self._run)

    async def _run_on(self) -> None:
        log, counters = structlog.get_logger().bind(mapping=self.mapping.uuid), self._run.counters
        wait_s = AGAIN_S
        while not self._stopping.is_set():
            try:
                await runner.create_topics(self._process.require_bus(), [self._made])
                counters.halted = ""
                await self._run.run(self._stopping)
                await self._stopping.wait()  # a halted mapping stays in the reports
                return
            except BusError as error:
                wait_s = AGAIN_S
                log.warning(
                    "bus unavailable; the event source mapping will be retried",
                    action="lambda.mapping.waiting",
                    why=str(error),
                )
            except Exception as error:
                wait_s = min(2 * wait_s, runner.RESTART_MAX_S)
                counters.restarts += 1
                counters.halted = f"it cannot start and will be retried: {type(error).__name__}: {error}"
                log.exception(
                    "an event source mapping failed and will be retried", action="lambda.mapping.failed", wait_s=wait_s
                )
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._stopping.wait(), wait_s)

    async def stop(self) -> None:
        """Stops this event source mapping, after its running batches have finished and their offsets are committed."""
        self._stopping.set()
        await asyncio.wait([self._task])  # unlike `gather`, this does not cancel the task if the caller is cancelled


REPORT = "ReportBatchItemFailures"
KAFKA = "kafka://"
FILTERS_MAX = 10
"""Maximum number of filters of a mapping. AWS allows five, and ten on request."""
AGE_S_MIN = 60
"""Minimum of MaximumRecordAgeInSeconds. It can also be -1, which means no limit."""
ONLY_ON_CREATE = (
    "Topics", "SelfManagedEventSource", "SelfManagedKafkaEventSourceConfig", "StartingPosition",
    "StartingPositionTimestamp",
)  # fmt: skip


def created(
    body: Mapping[str, Any], *, uuid: str, function: str, topics: Sequence[str], servers: str, now_ms: int
) -> EventSourceMappingChanged:
    """Validates a CreateEventSourceMapping request and returns the mapping. Raises AwsError.

    `topics` are the existing topics, `servers` the addresses of the bus.
    """
    if not body.get("Topics"):
        raise invalid("Topics: expected the name of a single topic")
    [topic] = body["Topics"]
    if topic not in topics:
        raise invalid(f"Topics: topic {topic!r} does not exist")
    if "EventSourceArn" in body:
        raise invalid("EventSourceArn: only topics of this bus are supported; omit it, or use SelfManagedEventSource")
    _check_servers(body.get("SelfManagedEventSource"), servers)
    group = body.get("SelfManagedKafkaEventSourceConfig", {}).get("ConsumerGroupId", uuid)
    position = body.get("StartingPosition")
    if position is None:
        raise invalid("StartingPosition: expected TRIM_HORIZON, LATEST or AT_TIMESTAMP")
    stamp: datetime.datetime | None = body.get("StartingPositionTimestamp")
    if (stamp is not None) != (position == "AT_TIMESTAMP"):
        raise invalid("StartingPositionTimestamp: required with AT_TIMESTAMP, and not allowed otherwise")
    stamp_ms = 0 if stamp is None else round(stamp.timestamp() * 1000)
    if not 0 <= stamp_ms <= now_ms:
        raise invalid(f"StartingPositionTimestamp: expected a time between 1970 and now, found {stamp}")
    made = EventSourceMappingChanged(
        uuid=uuid,
        function=function,
        topic=topic,
        consumer_group=group,
        starting_position=position,
        starting_timestamp_ms=stamp_ms,
        modified_at_ms=now_ms,
    )
    return _with(made, body)


def updated(
    mapping: EventSourceMappingChanged, body: Mapping[str, Any], *, function: str | None, now_ms: int
) -> EventSourceMappingChanged:
    """Applies an UpdateEventSourceMapping request.

    Settings that are not in the request are unchanged. Raises AwsError.
    """
    for name in ONLY_ON_CREATE:
        if name in body:
            raise invalid(f"{name}: cannot be changed; delete this mapping and create another")
    return _with(replace(mapping, function=function or mapping.function, modified_at_ms=now_ms), body)


def shown(mapping: EventSourceMappingChanged, servers: str, state: str = "") -> dict[str, Any]:
    """Converts `mapping` to an EventSourceMappingConfiguration. `state` is, for example, `Updating` during a change."""
    answer: dict[str, Any] = {
        "UUID": mapping.uuid,
        "EventSourceMappingArn": f"{execution_environment.ARN_PREFIX}event-source-mapping:{mapping.uuid}",
        "FunctionArn": execution_environment.arn(mapping.function),
        "Topics": [mapping.topic],
        "SelfManagedEventSource": {"Endpoints": {"KAFKA_BOOTSTRAP_SERVERS": servers.split(",")}},
        "SelfManagedKafkaEventSourceConfig": {"ConsumerGroupId": mapping.consumer_group},
        "StartingPosition": mapping.starting_position,
        "BatchSize": mapping.batch_size,
        "BisectBatchOnFunctionError": mapping.bisect,
        "MaximumRetryAttempts": mapping.retry_attempts,
        "MaximumRecordAgeInSeconds": mapping.record_age_s,
        "FunctionResponseTypes": [REPORT] if mapping.report_failures else [],
        "DestinationConfig": {"OnFailure": {"Destination": KAFKA + mapping.on_failure} if mapping.on_failure else {}},
        "LastModified": _moment(mapping.modified_at_ms),
        "State": state or ("Enabled" if mapping.enabled else "Disabled"),
        "StateTransitionReason": "USER_INITIATED",
    }
    if mapping.starting_position == "AT_TIMESTAMP":
        answer["StartingPositionTimestamp"] = _moment(mapping.starting_timestamp_ms)
    if mapping.batching_window_s >= 0:
        answer["MaximumBatchingWindowInSeconds"] = mapping.batching_window_s
    if mapping.filters:
        answer["FilterCriteria"] = {"Filters": [{"Pattern": pattern} for pattern in mapping.filters]}
    return answer


def _with(mapping: EventSourceMappingChanged, body: Mapping[str, Any]) -> EventSourceMappingChanged:
    """Applies the changeable settings in a request to `mapping`, and returns the result. Raises AwsError."""
    known = {*_FIELDS, *ONLY_ON_CREATE, "FunctionName", "UUID"}
    if unknown := sorted(set(body) - known):
        raise invalid(f"{unknown[0]}: not supported for topics; supported are {', '.join(sorted(known))}")
    changes = {field: read(body[name]) for name, (field, read) in _FIELDS.items() if name in body}
    made: EventSourceMappingChanged = replace(mapping, **changes)
    if made.batch_size > 10 and made.batching_window_s == 0:
        raise invalid("MaximumBatchingWindowInSeconds: expected 1 or more if BatchSize is more than 10")
    if made.on_failure == made.topic:
        raise invalid("DestinationConfig: the destination is the source topic, so failed records would loop")
    return made


def _age(seconds: int) -> int:
    if -1 < seconds < AGE_S_MIN:
        raise invalid(f"MaximumRecordAgeInSeconds: expected -1 or {AGE_S_MIN} to 604800, found {seconds}")
    return seconds


def _patterns(criteria: Mapping[str, Any]) -> list[str]:
    found = [each.get("Pattern", "") for each in criteria.get("Filters", ())]
    if len(found) > FILTERS_MAX:
        raise invalid(f"FilterCriteria: expected at most {FILTERS_MAX} Filters")
    for pattern in found:
        try:
            filters.Filter([msgspec.json.decode(pattern)])
        except (msgspec.DecodeError, filters.PatternError, RecursionError) as error:
            raise invalid(f"FilterCriteria: {error}") from error
    return found


def _destination(config: Mapping[str, Any]) -> str:
    if config.get("OnSuccess"):
        raise invalid("DestinationConfig: only OnFailure is supported")
    place: str = config.get("OnFailure", {}).get("Destination", "")
    if place and not place.startswith(KAFKA):
        raise invalid(f"DestinationConfig: expected a topic, for example {KAFKA}orders-failed, found {place!r}")
    return place.removeprefix(KAFKA)


def _check_servers(source: Mapping[str, Any] | None, servers: str) -> None:
    named = set((source or {}).get("Endpoints", {}).get("KAFKA_BOOTSTRAP_SERVERS", ()))
    if source is not None and not (named and named <= set(servers.split(","))):
        raise invalid(f"SelfManagedEventSource: expected KAFKA_BOOTSTRAP_SERVERS with addresses of this bus: {servers}")


def _moment(at_ms: int) -> datetime.datetime:
    return datetime.datetime.fromtimestamp(at_ms / 1000, datetime.UTC)


_FIELDS: dict[str, tuple[str, Callable[[Any], Any]]] = {
    "Enabled": ("enabled", bool),
    "BatchSize": ("batch_size", int),
    "MaximumBatchingWindowInSeconds": ("batching_window_s", int),
    "FilterCriteria": ("filters", _patterns),
    "MaximumRetryAttempts": ("retry_attempts", int),
    "MaximumRecordAgeInSeconds": ("record_age_s", _age),
    "BisectBatchOnFunctionError": ("bisect", bool),
    "FunctionResponseTypes": ("report_failures", bool),
    "DestinationConfig": ("on_failure", _destination),
}
"""For each setting in a request: the field of the mapping that stores it, and the function that converts and checks
it."""


def no_mapping() -> AwsError:
    """The error for an unknown mapping."""
    return AwsError("ResourceNotFoundException", "The resource you requested does not exist.")


def taken(other: EventSourceMappingChanged) -> AwsError:
    """The error for a request that conflicts with `other`, an existing mapping."""
    return AwsError(
        "ResourceConflictException",
        f"An event source mapping with this topic and function, or with this consumer group, already exists. "
        f"Please update or delete the existing mapping with UUID {other.uuid}",
    )


# API calls of event source mappings: create, get, update, list, delete.
#
# Mappings are stored in the topic `lambda.mappings`. Each call first reads new changes, and the gateways of a machine
# make changes one after another, so they agree. Source: AWS Lambda API Reference, CreateEventSourceMapping and related
# calls.

BODY_BYTES_MAX = 64 * 1024
"""Enough for ten filters of 4,096 characters and the other settings."""
LIST_DEFAULT = 100


def routes(gateway: Gateway, functions: Mapping[str, AnyFunction]) -> list[Route]:
    """Creates the HTTP routes of the API for event source mappings. `functions` has the functions by name."""
    operations = _Operations(gateway, functions)
    gateway.on_stop.append(operations.close)
    handlers = {
        "CreateEventSourceMapping": operations.create,
        "DeleteEventSourceMapping": operations.delete,
        "GetEventSourceMapping": operations.get,
        "ListEventSourceMappings": operations.list,
        "UpdateEventSourceMapping": operations.update,
    }
    service = Service("lambda", handlers)
    return rest.routes(
        service, body_bytes_max=BODY_BYTES_MAX, invalid=api.INVALID, own=execution_environment.ARN_PREFIX
    )


class _Operations:
    """Implements the operations of event source mappings for one gateway."""

    def __init__(self, gateway: Gateway, functions: Mapping[str, AnyFunction]) -> None:
        process = gateway.process
        self._functions = functions
        self._bus = process.require_bus()
        self._clock = process.clock
        self._servers = handler.bootstrap_servers(self._bus.url)
        self._publisher = Publisher(self._bus, source="/lambda", clock=process.clock)
        self._known: dict[str, EventSourceMappingChanged] = {}
        self._follower = process.follower(MAPPINGS.name, self._apply)
        self._changing = FileLock(process.data_dir / control.FOLDER / "lambda.mappings.lock")

    async def close(self) -> None:
        """Stops reading the topic in which the event source mappings are stored."""
        await self._follower.close()

    async def create(self, call: Call) -> Mapping[str, Any]:
        """Implements CreateEventSourceMapping."""
        function = self._target(call.parameters["FunctionName"])
        async with self._changing.held(self._clock):
            await self._follower.catch_up()
            made = created(
                call.parameters,
                uuid=str(uuid.uuid4()),
                function=function.name,
                topics=list(await self._bus.topics()),
                servers=self._servers,
                now_ms=clocks.now_ms(self._clock),
            )
            self._check_free(made)
            await self._publisher.publish(made)
        return shown(made, self._servers, "Creating")

    async def get(self, call: Call) -> Mapping[str, Any]:
        """Implements GetEventSourceMapping."""
        return shown(await self._found(call), self._servers)

    async def update(self, call: Call) -> Mapping[str, Any]:
        """Implements UpdateEventSourceMapping."""
        name = call.parameters.get("FunctionName")
        function = None if name is None else self._target(name).name
        async with self._changing.held(self._clock):
            found = await self._found(call)
            made = updated(found, call.parameters, function=function, now_ms=clocks.now_ms(self._clock))
            self._check_free(made)
            await self._publisher.publish(made)
        return shown(made, self._servers, "Updating")

    async def delete(self, call: Call) -> Mapping[str, Any]:
        """Implements DeleteEventSourceMapping."""
        async with self._changing.held(self._clock):
            found = await self._found(call)
            gone = msgspec.structs.replace(found, deleted=True, modified_at_ms=clocks.now_ms(self._clock))
            await self._publisher.publish(gone)
        return shown(gone, self._servers, "Deleting")

    async def list(self, call: Call) -> Mapping[str, Any]:
        """Implements ListEventSourceMappings."""
        asked, function = call.parameters, None
        if "FunctionName" in asked:
            function = api.named(asked["FunctionName"], self._functions).name
        await self._follower.catch_up()
        chosen = sorted(
            (
                each
                for each in self._known.values()
                if function in (None, each.function) and "EventSourceArn" not in asked
            ),
            key=lambda each: each.uuid,
        )
        left = [each for each in chosen if each.uuid > asked.get("Marker", "")]
        page = left[: asked.get("MaxItems", LIST_DEFAULT)]
        answer: dict[str, Any] = {"EventSourceMappings": [shown(each, self._servers) for each in page]}
        return answer | ({"NextMarker": page[-1].uuid} if len(left) > len(page) else {})

    def _apply(self, event: Event) -> None:
        if isinstance(event, EventSourceMappingChanged):
            if event.deleted:
                self._known.pop(event.uuid, None)
            else:
                self._known[event.uuid] = event

    def _target(self, name: str) -> AnyFunction:
        function = api.named(name, self._functions)
        if not isinstance(function, LambdaFunction):
            raise api.invalid(
                f"FunctionName: {function.name} consumes typed events from their own topics; expected a "
                "Lambda handler(event, context)"
            )
        return function

    def _check_free(self, made: EventSourceMappingChanged) -> None:
        if made.consumer_group in self._functions:
            raise AwsError(
                "ResourceConflictException",
                f"ConsumerGroupId: {made.consumer_group} is the consumer group of an existing function; choose another",
            )
        for other in self._known.values():
            if other.uuid != made.uuid and (
                (other.topic, other.function) == (made.topic, made.function)
                or other.consumer_group == made.consumer_group
            ):
                raise taken(other)

    async def _found(self, call: Call) -> EventSourceMappingChanged:
        await self._follower.catch_up()
        found = self._known.get(call.parameters["UUID"])
        if found is None:
            raise no_mapping()
        return found
