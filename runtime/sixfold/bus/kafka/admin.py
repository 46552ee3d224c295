"""Administers a cluster: creates, changes, describes and deletes topics; reads committed offsets."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Any, NamedTuple, TypeVar

import structlog
from aiokafka import TopicPartition as KafkaPartition
from aiokafka import errors as kafka
from aiokafka.admin import AIOKafkaAdminClient, NewPartitions, NewTopic
from aiokafka.admin.config_resource import ConfigResource, ConfigResourceType
from aiokafka.protocol.commit import OffsetFetchRequest
from aiokafka.protocol.metadata import MetadataRequest

from sixfold import clock as clocks
from sixfold import errors
from sixfold.bus import validation
from sixfold.bus.base import BusRefusedError, BusUnavailableError, TopicConflictError, TopicPartition, TopicSpec
from sixfold.bus.kafka import auth, connection, raw_protocol, topic_config
from sixfold.bus.kafka.settings import CONNECT_ATTEMPT_S, KafkaSettings
from sixfold.waits import Wait

_T = TypeVar("_T")

SETTLED_S = 0.5
"""How long to retry if a broker does not know a topic: brokers learn of a new topic one after another."""
CREATED_S = 15.0
"""How long a new topic may take to get leaders, and a deleted one to disappear."""
POLL_S = 0.02
STOP_S = 5.0
"""Timeout of disconnecting."""


class Topic(NamedTuple):
    """What publishers and readers need to know of a topic."""

    partitions: int
    record_bytes_max: int
    compacted: bool
    seen_s: float
    """When this was last confirmed by the cluster, on the monotonic clock."""


class Committed(NamedTuple):
    """A group's committed offset and its metadata."""

    offset: int
    note: str


class TopicAdmin:
    """Creates, describes and deletes Kafka topics, and reads committed offsets. Call `open` first and `close` last."""

    def __init__(self, servers: str, clock: clocks.Clock, settings: KafkaSettings) -> None:
        self._bootstrap = servers
        self._clock = clock
        self._settings = settings
        self._client: Any = None
        self._known: dict[str, Topic] = {}
        self._listing = asyncio.Lock()
        self._listed: dict[str, TopicSpec] = {}
        self._listed_s = float("-inf")

    async def open(self) -> None:
        """Connects to the Kafka cluster.

        Raises BusUnavailableError if no broker accepts a connection within the setting `connect_timeout_s`, if none
        responds within the setting `answer_timeout_s`, or if the brokers advertise an unreachable address. Raises
        BusRefusedError if a broker rejects this client.
        """
        servers = await connection.reachable_brokers(self._bootstrap, self._settings.connect_timeout_s)
        begun = self._clock.monotonic()
        deadline, last = begun + self._settings.connect_timeout_s, begun + self._settings.answer_timeout_s
        while True:
            client = AIOKafkaAdminClient(
                bootstrap_servers=servers,
                request_timeout_ms=int(self._settings.request_timeout_s * 1000),
                retry_backoff_ms=self._settings.retry_backoff_ms,
                **auth.options(self._settings),
            )
            try:
                await connection.start(client, max(0.1, deadline - self._clock.monotonic()))
            except asyncio.CancelledError:
                await self._stop(client)
                raise
            except (kafka.KafkaError, TimeoutError, OSError) as error:
                await self._stop(client)
                refusal = await auth.refusal(self._bootstrap, self._settings, self._settings.connect_timeout_s)
                if refusal is not None and refusal.is_final:
                    raise BusRefusedError(refusal.text) from error
                if refusal is not None and refusal.is_late and deadline < last:
                    deadline = last
                    structlog.get_logger().warning(
                        "Kafka accepts connections but does not respond yet; waiting",
                        action="bus.connecting.late",
                        servers=self._bootstrap,
                        wait_s=self._settings.answer_timeout_s,
                    )
                if self._clock.monotonic() + CONNECT_ATTEMPT_S >= deadline:
                    if refusal is not None:
                        raise BusUnavailableError(refusal.text) from error
                    raise connection.unavailable(self._bootstrap, "connecting") from error
                await self._clock.sleep(CONNECT_ATTEMPT_S)
                servers = await connection.reachable_brokers(self._bootstrap, self._settings.connect_timeout_s)
            else:
                self._client = client
                break
        try:
            await connection.check_advertised(servers, client._client, self._settings.connect_timeout_s)
        except BusUnavailableError:
            await self.close()
            raise

    async def close(self) -> None:
        """Disconnects."""
        client, self._client = self._client, None
        if client is not None:
            await self._stop(client)

    async def _stop(self, client: Any) -> None:
        await connection.stop(client.close(), client._client, STOP_S)

    async def call(self, doing: str, request: Callable[[Any], Awaitable[_T]]) -> _T:
        """Sends an idempotent request to Kafka. `doing` is a description of the request for error messages.

        Retries while brokers are unavailable, for at most the time in the setting `request_timeout_s`.
        """
        if self._client is None:
            raise errors.UsageError(f"the bus is not open while {doing}; use it inside `async with`")
        with Wait(f"waiting for Kafka at {self._bootstrap}", doing):
            return await self._retry(doing, request)

    async def _retry(self, doing: str, request: Callable[[Any], Awaitable[_T]]) -> _T:
        deadline = self._clock.monotonic() + self._settings.request_timeout_s
        while True:
            try:
                async with asyncio.timeout(max(0.1, deadline - self._clock.monotonic())):
                    return await request(self._client)
            except (kafka.KafkaError, TimeoutError, OSError) as error:
                passing = isinstance(error, (TimeoutError, OSError)) or error.retriable
                if not passing or self._clock.monotonic() >= deadline:
                    if passing and self._client is not None:  # the next call must not choose a broker that is gone
                        self._client._client.force_metadata_update()
                    raise connection.translation(self._bootstrap, doing, error) from error
            await self._clock.sleep(self._settings.retry_backoff_ms / 1000)
            with contextlib.suppress(TimeoutError):  # the next attempt reports it
                async with asyncio.timeout(self._settings.request_timeout_s):
                    await self._client._client.force_metadata_update()

    async def describe(self, names: Sequence[str] | None) -> dict[str, dict[str, Any]]:
        """The cluster's metadata of topics by name; of all topics if `names` is None.

        Missing topics are omitted.

        Raises BusRefusedError for a named topic that this user may not see.
        """
        listed = await self.call("describing topics", lambda client: client.describe_topics(names and list(names)))
        for entry in listed if names else ():
            if entry["error_code"] == kafka.TopicAuthorizationFailedError.errno:
                error = kafka.TopicAuthorizationFailedError(entry["topic"])
                raise connection.translation(self._bootstrap, "describing topics", error)
        return {entry["topic"]: entry for entry in listed if entry["error_code"] == 0}

    async def ids(self, names: Iterable[str]) -> dict[str, bytes]:
        """The cluster's topic ids by name. Empty for brokers older than 2.8, which have none."""
        found = await self.versions(names)
        return {name: version.topic_id for name, version in found.items() if version.topic_id != raw_protocol.NO_ID}

    async def versions(self, names: Iterable[str]) -> dict[str, raw_protocol.TopicVersion]:
        """Asks the cluster for the id and partition count of each topic, in one request. Missing topics are omitted."""
        request = raw_protocol.TopicVersionsRequest(list(names))
        try:
            return raw_protocol.versions(
                await self.call("describing topics", lambda client: client._send_request(request))
            )
        except NotImplementedError:  # raised by aiokafka if the broker is too old for the request
            described = await self.describe(list(names))
            return {
                name: raw_protocol.TopicVersion(raw_protocol.NO_ID, len(entry["partitions"]))
                for name, entry in described.items()
            }

    async def configs(self, names: Sequence[str]) -> dict[str, dict[str, str]]:
        """Settings of topics by name."""
        if not names:
            return {}
        resources = [ConfigResource(ConfigResourceType.TOPIC, name) for name in names]
        answers = await self.call("reading topic settings", lambda client: client.describe_configs(resources))
        return {
            resource[3]: {entry[0]: entry[1] for entry in resource[4]}
            for answer in answers
            for resource in answer.resources
            if resource[0] == 0
        }

    async def find(self, name: str) -> Topic:
        """Returns the partition count and limits of a topic, from the cache if possible. Raises UnknownTopicError."""
        known = self._known.get(name)
        if known is not None:
            return known
        deadline = self._clock.monotonic() + SETTLED_S
        while not (entry := (await self.describe([name])).get(name)):
            if self._clock.monotonic() >= deadline:
                raise connection.unknown_topic(name)
            await self._clock.sleep(POLL_S)
        entries = (await self.configs([name])).get(name, {})
        compacted = "compact" in entries.get("cleanup.policy", "")
        topic = Topic(
            len(entry["partitions"]), topic_config.record_bytes_max(entries), compacted, self._clock.monotonic()
        )
        self._known[name] = topic
        return topic

    async def again(self, name: str) -> Topic:
        """Reads a topic's partition count and limits from the cluster, not from the cache. Raises UnknownTopicError."""
        self.forget(name)
        return await self.find(name)

    async def check(self, partition: TopicPartition) -> None:
        """Checks that the partition exists.

        Raises UsageError, or UnknownTopicError if the topic does not exist.
        """
        if partition.partition >= (await self.find(partition.topic)).partitions:
            self.forget(partition.topic)  # it may have more partitions meanwhile
        count = (await self.find(partition.topic)).partitions
        if not 0 <= partition.partition < count:
            raise validation.no_partition(partition.topic, partition.partition, count)

    def known(self, name: str) -> Topic | None:
        """Returns the cached partition count and limits of a topic; None if the topic is not in the cache."""
        return self._known.get(name)

    async def confirm(self, names: Iterable[str]) -> None:
        """Removes each topic in `names` from the cache if it was deleted or its number of partitions has changed.

        Checks only the entries that are older than the setting `topic_age_s_max`.
        """
        now_s = self._clock.monotonic()
        met = {name: self._known[name] for name in names if name in self._known}
        old = [name for name, topic in met.items() if now_s - topic.seen_s >= self._settings.topic_age_s_max]
        described = await self.describe(old) if old else {}
        for name in old:
            if name in described and len(described[name]["partitions"]) == met[name].partitions:
                self._known[name] = met[name]._replace(seen_s=now_s)
            else:
                self.forget(name)

    def forget(self, name: str) -> None:
        """Removes a topic from the cache, because it may have been deleted."""
        self._known.pop(name, None)

    async def create(self, declared: Sequence[TopicSpec]) -> None:
        """Creates missing topics and waits until they have leaders. Raises TopicConflictError."""
        for spec in declared:
            validation.topic(spec)
        existing = await self.describe([spec.name for spec in declared]) if declared else {}
        counts = {name: len(found["partitions"]) for name, found in existing.items()}
        new_specs: dict[str, TopicSpec] = {}
        for spec in declared:
            if not validation.fits(spec, counts.setdefault(spec.name, spec.partitions)):
                raise topic_config.conflict(spec, counts[spec.name])
            if spec.name not in existing:
                new_specs.setdefault(spec.name, spec)
        missing = list(new_specs.values())
        if not missing:
            return
        racks = await self.racks() if any(spec.replica_zones for spec in missing) else {}
        new = [self._new_topic(spec, topic_config.place(spec, racks)) for spec in missing]
        answer = await self.call("creating topics", lambda client: client.create_topics(new))
        for name, code, *message in answer.topic_errors:
            error = kafka.for_code(code)
            if error not in (kafka.NoError, kafka.TopicAlreadyExistsError):
                detail = message[0] if message and message[0] else error.__name__
                raise errors.UsageError(f"topic {name!r} cannot be created: {detail}")
        await self._await_leaders(missing)

    def _new_topic(self, spec: TopicSpec, placed: dict[int, list[int]]) -> Any:
        entries = topic_config.configs(spec, self._settings)
        if placed:
            if len(placed[0]) == 1:
                entries["min.insync.replicas"] = "1"
            return NewTopic(spec.name, -1, -1, replica_assignments=placed, topic_configs=entries)
        if spec.replication == 1:
            entries["min.insync.replicas"] = "1"
        new = NewTopic(spec.name, spec.partitions, spec.replication or 1, topic_configs=entries)
        if spec.replication is None:
            new.replication_factor = -1  # the cluster's default, which aiokafka's constructor does not support
        return new

    async def racks(self) -> dict[int, str]:
        """The brokers' zones by node id."""
        cluster = await self.call("describing the cluster", lambda client: client.describe_cluster())
        return {broker["node_id"]: broker["rack"] for broker in cluster["brokers"] if broker["rack"]}

    async def _await_leaders(self, created: Sequence[TopicSpec]) -> None:
        declared = {spec.name: spec for spec in created}
        deadline = self._clock.monotonic() + CREATED_S
        while True:
            waiting: set[str] = set()
            for view in await self._views(list(declared)):
                led = {name for name, entry in view.items() if all(p["leader"] >= 0 for p in entry["partitions"])}
                waiting |= set(declared) - led
                for name, entry in view.items():
                    if len(entry["partitions"]) != declared[name].partitions:
                        raise topic_config.conflict(declared[name], len(entry["partitions"]))
            if not waiting:
                return
            if self._clock.monotonic() >= deadline:
                raise connection.unavailable(self._bootstrap, f"waiting for leaders of {', '.join(sorted(waiting))}")
            await self._clock.sleep(POLL_S)

    async def _views(self, names: Sequence[str]) -> list[dict[str, dict[str, Any]]]:
        """Returns the metadata of these topics from each available broker.

        Brokers learn of a change at different times.
        """

        async def ask(client: Any) -> list[Any]:
            nodes = [broker.nodeId for broker in client._client.cluster.brokers()]
            answers = await asyncio.gather(
                *(client._send_request(MetadataRequest(list(names)), node) for node in nodes), return_exceptions=True
            )
            answered = [answer for answer in answers if not isinstance(answer, BaseException)]
            if not answered:
                raise kafka.NodeNotReadyError("no broker responds")
            return answered

        return [
            {entry["topic"]: entry for entry in answer.to_object()["topics"] if entry["error_code"] == 0}
            for answer in await self.call("describing topics", ask)
        ]

    async def await_partitions(self, name: str, count: int) -> None:
        """Waits until every broker knows this number of partitions, each with a leader."""
        deadline = self._clock.monotonic() + CREATED_S
        while True:
            entries = [view[name]["partitions"] for view in await self._views([name]) if name in view]
            if entries and all(len(each) == count and all(p["leader"] >= 0 for p in each) for each in entries):
                return
            if self._clock.monotonic() >= deadline:
                raise connection.unavailable(self._bootstrap, f"waiting for {count} partitions of {name}")
            await self._clock.sleep(POLL_S)

    async def list(self) -> dict[str, TopicSpec]:
        """Returns the settings of all topics by name, except those of internal topics.

        Concurrent callers share one request, because all functions call this when they start. The shared request always
        starts after their calls, so the result is never outdated.
        """
        called_s = self._clock.monotonic()
        async with self._listing:
            if self._listed_s <= called_s:
                started_s = self._clock.monotonic()
                self._listed = await self._list()
                self._listed_s = started_s
            return self._listed

    async def _list(self) -> dict[str, TopicSpec]:
        described = {
            name: entry for name, entry in (await self.describe(None)).items() if not topic_config.is_internal(name)
        }
        entries = await self.configs(list(described))
        return {
            name: topic_config.spec_of(
                name, len(entry["partitions"]), len(entry["partitions"][0]["replicas"]), entries.get(name, {})
            )
            for name, entry in sorted(described.items())
            if entry["partitions"]
        }

    async def delete(self, name: str) -> None:
        """Deletes the topic and waits until it is gone. Raises UnknownTopicError."""
        answer = await self.call("deleting a topic", lambda client: client.delete_topics([name]))
        for _, code, *_ in answer.topic_error_codes:
            error = kafka.for_code(code)
            if error is kafka.UnknownTopicOrPartitionError:
                raise connection.unknown_topic(name)
            if error is not kafka.NoError:
                raise connection.translation(self._bootstrap, f"deleting topic {name!r}", error())
        self.forget(name)
        deadline = self._clock.monotonic() + CREATED_S
        while any(name in view for view in await self._views([name])):
            if self._clock.monotonic() >= deadline:
                raise connection.unavailable(self._bootstrap, f"waiting for the deletion of topic {name!r}")
            await self._clock.sleep(POLL_S)

    async def committed(self, group: str) -> dict[TopicPartition, Committed]:
        """A group's committed offsets."""

        async def ask(client: Any) -> dict[TopicPartition, Committed]:
            return await committed_at(client, group, await client.find_coordinator(group))

        return await self.call("reading committed offsets", ask)


async def committed_at(client: Any, group: str, node: int) -> dict[TopicPartition, Committed]:
    """Asks the broker `node`, the coordinator of `group`, for the group's committed offsets.

    If the coordinator has moved or is still loading, aiokafka's own method wrongly reports a group without offsets.
    """
    answer = await client._send_request(OffsetFetchRequest(group, None), node)
    found = [(topic, *entry) for topic, entries in answer.topics for entry in entries]
    for code in filter(None, [answer.error_code, *(entry[-1] for entry in found)]):
        raise kafka.for_code(code)(group)
    return {
        TopicPartition(topic, number): Committed(offset, metadata or "")
        for topic, number, offset, metadata, _ in found
        if offset >= 0
    }


def kafka_partition(partition: TopicPartition) -> Any:
    """Converts a partition to aiokafka's type."""
    return KafkaPartition(partition.topic, partition.partition)


# Changing an existing topic: its settings and its number of partitions.

_TOPIC_SOURCE = 1
"""Kafka's code for a setting of the topic itself (DYNAMIC_TOPIC_CONFIG), in contrast to an inherited one."""


async def alter(admin: TopicAdmin, spec: TopicSpec, settings: KafkaSettings) -> None:
    """Changes a topic's settings to those of `spec`, and adds partitions. Other Kafka settings keep their values."""
    found = (await admin.describe([spec.name])).get(spec.name)
    if found is None:
        raise connection.unknown_topic(spec.name)
    count = len(found["partitions"])
    if spec.partitions < count:
        raise TopicConflictError(
            f"topic {spec.name!r} has {count} partitions, but {spec.partitions} were declared; partitions "
            "cannot be removed: declare the existing number, or use another name"
        )
    await _configure(admin, spec, settings)
    if spec.partitions > count:
        placed = topic_config.place(spec, await admin.racks() if spec.replica_zones else {})
        assigned = [placed[partition] for partition in range(count, spec.partitions)] if placed else None
        more = {spec.name: NewPartitions(spec.partitions, assigned)}
        try:
            await admin.call("adding partitions", lambda client: client.create_partitions(more))
        except BusRefusedError as error:
            # After a lost response, the request was sent again, and the partitions already exist.
            if not isinstance(error.__cause__, kafka.InvalidPartitionsError):
                raise
        await admin.await_partitions(spec.name, spec.partitions)
    admin.forget(spec.name)


async def _configure(admin: TopicAdmin, spec: TopicSpec, settings: KafkaSettings) -> None:
    """Changes the Kafka settings of a topic that `spec` defines.

    Kafka's AlterConfigs request replaces all settings, so the unchanged ones are sent, too.
    """
    resource = ConfigResource(ConfigResourceType.TOPIC, spec.name)
    entries: dict[str, str] = {}
    own: dict[str, str] = {}
    for answer in await admin.call("reading topic settings", lambda client: client.describe_configs([resource])):
        for code, message, _, _, found in answer.resources:
            _check(spec.name, code, message)
            entries |= {entry[0]: entry[1] for entry in found}
            own |= {entry[0]: entry[1] for entry in found if _is_own(answer, entry)}
    before = topic_config.configs(topic_config.spec_of(spec.name, spec.partitions, 1, entries), settings)
    after = topic_config.configs(spec, settings)
    kept = {name: value for name, value in own.items() if name in after or name not in before}
    changes = {name: value for name, value in after.items() if before.get(name) != value}
    changed = ConfigResource(ConfigResourceType.TOPIC, spec.name, configs={**kept, **changes})
    for answer in await admin.call("changing topic settings", lambda client: client.alter_configs([changed])):
        for code, message, *_ in answer.resources:
            _check(spec.name, code, message)


def _check(topic: str, code: int, message: str | None) -> None:
    """Raises UsageError if `code`, the Kafka error code of a request about the topic's settings, is not 0."""
    if code:
        raise errors.UsageError(f"cannot change topic {topic!r}: {message or kafka.for_code(code).__name__}")


def _is_own(answer: Any, entry: Any) -> bool:
    """Whether a setting in a DescribeConfigs response was set for this topic, and is not inherited.

    In version 0 of the response, the fourth field tells whether the value is a default.
    """
    return not entry[3] if answer.API_VERSION == 0 else entry[3] == _TOPIC_SOURCE
