"""Administers a cluster: creates, changes, describes and deletes topics; reads committed offsets."""

from __future__ import annotations

import asyncio
import contextlib
import functools
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import msgspec
import structlog
from aiokafka import TopicPartition as KafkaPartition
from aiokafka import errors as kafka
from aiokafka.admin import AIOKafkaAdminClient, NewPartitions, NewTopic
from aiokafka.admin.config_resource import ConfigResource, ConfigResourceType
from aiokafka.protocol.admin import AlterConfigsRequest, DeleteRecordsRequest
from aiokafka.protocol.commit import OffsetFetchRequest
from aiokafka.protocol.metadata import MetadataRequest

from sixfold import errors
from sixfold.bus import validation
from sixfold.bus.base import (
    BusRejectedError,
    BusUnavailableError,
    TopicPartition,
    TopicSpec,
)
from sixfold.bus.kafka import topic_config, topic_negotiation
from sixfold.bus.kafka.client import aiokafka_internals, auth, client_lifecycle, error_codes, pacing, topic_versions
from sixfold.bus.kafka.client.connector import Connector
from sixfold.bus.kafka.client.settings import CONNECT_ATTEMPT_S, KafkaSettings
from sixfold.bus.kafka.topic_negotiation import REPLICAS, Result, TopicRequest
from sixfold.concurrency.waits import Wait
from sixfold.machine import clock as clocks

METADATA_PROPAGATION_S = 0.5
"""How long to retry if a broker does not know a topic: brokers learn of a new topic one after another."""
LISTED_TOPIC_WAIT_S = 5.0
"""The same for a topic that another broker has just listed. It is longer, because only a deletion uses it up."""
_LISTED_TOPIC_POLL_S = 0.1
_SETTING_POLL_S = 0.02
_RECREATE_POLL_S = 0.1
TOPIC_CHANGE_TIMEOUT_S = 15.0
"""How long it may take until one more of the new topics has leaders, or until a deleted topic disappears."""
POLL_INTERVAL_S = 0.02
STOP_TIMEOUT_S = 5.0
"""Timeout of disconnecting."""


class TopicInfo(NamedTuple):
    """What publishers and readers need to know of a topic."""

    partitions: int
    record_bytes_max: int
    compacted: bool
    confirmed_at_s: float
    """When this was last confirmed by the cluster, on the monotonic clock."""


class CommittedOffset(NamedTuple):
    """A group's committed offset and its metadata."""

    offset: int
    metadata: str


class TopicAdmin:
    """Creates, describes and deletes Kafka topics, and reads committed offsets. Call `open` first and `close` last."""

    def __init__(self, servers: str, clock: clocks.Clock, settings: KafkaSettings) -> None:
        self._bootstrap = servers
        self._clock = clock
        self._settings = settings
        self._logged_preferences: set[str] = set()
        self.connector = Connector(servers, clock, settings)
        """Opens the connections of this client, and those of all others of its bus."""
        self._client: Any = None
        self._cache: dict[str, TopicInfo] = {}

    async def open(self) -> None:
        """Connects to the Kafka cluster.

        Raises BusUnavailableError if no broker accepts a connection within the setting `connect_timeout_s`, if none
        responds within the setting `response_timeout_s`, or if the brokers advertise an unreachable address. Raises
        BusRejectedError if a broker rejects this client.
        """
        # Resolving the names does not count towards the time limits.
        servers = await client_lifecycle.find_reachable_brokers(self._bootstrap, self._settings.connect_timeout_s)
        started_s = self._clock.monotonic()
        deadline = started_s + self._settings.connect_timeout_s
        final_deadline = started_s + self._settings.response_timeout_s
        while True:
            client = AIOKafkaAdminClient(
                request_timeout_ms=int(self._settings.request_timeout_s * 1000),
                retry_backoff_ms=self._settings.retry_backoff_ms,
            )
            aiokafka_internals.disable_controller_retries(client)
            try:
                await self.connector.start(client, max(0.1, deadline - self._clock.monotonic()), servers)
            except asyncio.CancelledError, errors.SixfoldError:
                await self._stop(client)
                raise
            except (kafka.KafkaError, TimeoutError, OSError) as error:
                await self._stop(client)
                rejection = await auth.diagnose_rejection(
                    self._bootstrap, self._settings, self._settings.connect_timeout_s
                )
                if rejection is not None and rejection.is_final:
                    raise BusRejectedError(rejection.text) from error
                if rejection is not None and rejection.is_timeout and deadline < final_deadline:
                    deadline = final_deadline
                    structlog.get_logger().warning(
                        "Kafka accepts connections but does not respond yet; waiting",
                        action="bus.connecting.late",
                        servers=self._bootstrap,
                        wait_s=self._settings.response_timeout_s,
                    )
                if self._clock.monotonic() + CONNECT_ATTEMPT_S >= deadline:
                    if rejection is not None:
                        raise BusUnavailableError(rejection.text) from error
                    raise client_lifecycle.unavailable_error(self._bootstrap, "connecting") from error
                await self._clock.sleep(CONNECT_ATTEMPT_S)
                servers = await client_lifecycle.find_reachable_brokers(
                    self._bootstrap, self._settings.connect_timeout_s
                )
            else:
                self._client = client
                break
        try:
            await client_lifecycle.check_advertised(servers, client, self._settings.connect_timeout_s)
        except BusUnavailableError:
            await self.close()
            raise

    @property
    def network(self) -> Any:
        """aiokafka's network client, for requests without retries; None while the bus is not open."""
        return None if self._client is None else aiokafka_internals.get_network_client(self._client)

    async def close(self) -> None:
        """Disconnects."""
        client, self._client = self._client, None
        if client is not None:
            await self._stop(client)
        await self.connector.close()

    async def _stop(self, client: Any) -> None:
        await client_lifecycle.stop(client.close(), client, STOP_TIMEOUT_S)

    async def call[T](self, operation: str, request: Callable[[Any], Awaitable[T]]) -> T:
        """Sends an idempotent request to Kafka. `operation` is a description of the request for error messages.

        Retries while brokers are unavailable, for at most the time in the setting `request_timeout_s`. The call may
        take longer while a quota or a slow connection delays it.
        """
        if self._client is None:
            raise errors.UsageError(f"the bus is not open while {operation}; use it inside `async with`")
        with Wait(f"waiting for Kafka at {self._bootstrap}", operation):
            return await self._retry(operation, request)

    async def _retry[T](self, operation: str, request: Callable[[Any], Awaitable[T]]) -> T:
        deadline = self._clock.monotonic() + self._settings.request_timeout_s
        while True:
            self.connector.check_cluster()
            try:
                async with pacing.timeout(self._client, max(0.1, deadline - self._clock.monotonic())):
                    return await request(self._client)
            except (kafka.KafkaError, TimeoutError, OSError) as error:
                is_transient = isinstance(error, (TimeoutError, OSError)) or error.retriable
                if not is_transient or self._clock.monotonic() >= deadline:
                    if is_transient and self._client is not None:  # the next call must not choose a broker that is gone
                        aiokafka_internals.get_network_client(self._client).force_metadata_update()
                    rejection = self.connector.find_rejection() if is_transient else None
                    raise rejection or client_lifecycle.to_bus_error(self._bootstrap, operation, error) from error
            await self._clock.sleep(self._settings.retry_backoff_ms / 1000)
            with contextlib.suppress(TimeoutError):  # the next attempt reports it
                async with asyncio.timeout(self._settings.request_timeout_s):
                    await aiokafka_internals.get_network_client(self._client).force_metadata_update()

    async def describe(self, names: Sequence[str] | None, *, skip_denied: bool = False) -> dict[str, dict[str, Any]]:
        """The cluster's metadata of topics by name; of all topics if `names` is None.

        Missing topics are omitted.

        Raises BusRejectedError for a named topic that this user may not see, unless `skip_denied` is set.
        """
        entries = await self.call("describing topics", lambda client: client.describe_topics(names and list(names)))
        if names and not skip_denied:
            self.check_authorized(entries)
        return {entry["topic"]: entry for entry in entries if entry["error_code"] == 0}

    def check_authorized(self, entries: Iterable[Mapping[str, Any]]) -> None:
        """Raises BusRejectedError if this user may not see one of these topics of a Metadata response."""
        for entry in entries:
            if entry["error_code"] == kafka.TopicAuthorizationFailedError.errno:
                error = kafka.TopicAuthorizationFailedError(entry["topic"])
                raise client_lifecycle.to_bus_error(self._bootstrap, "describing topics", error)

    async def fetch_metadata(self, names: Sequence[str] | None) -> dict[str, Any]:
        """Returns the fields of a Metadata response for the topics `names`, or for all; with topic ids if it has them."""

        async def send(client: Any) -> Any:
            try:
                return await aiokafka_internals.send_request(client, topic_versions.TopicVersionsRequest(names))
            except kafka.IncompatibleBrokerVersion:
                return await aiokafka_internals.send_request(client, MetadataRequest(names))

        metadata: dict[str, Any] = (await self.call("describing topics", send)).to_object()
        return metadata

    async def fetch_versions(self, names: Iterable[str]) -> dict[str, topic_versions.TopicVersion]:
        """Asks the cluster for the id and partition count of each topic, in one request. Missing topics are omitted."""
        return topic_versions.parse_topic_versions(await self.fetch_metadata(list(names)))

    async def describe_configs(self, names: Sequence[str], keys: Sequence[str] = ()) -> dict[str, dict[str, str]]:
        """Settings of existing topics by name. `keys` selects settings; by default, all are read.

        Omits a topic whose settings this user may not read, and one that stays unknown for `LISTED_TOPIC_WAIT_S`.
        """
        settings: dict[str, dict[str, str]] = {}
        deadline_s = self._clock.monotonic() + LISTED_TOPIC_WAIT_S
        while names:
            results = await self.request_configs(names, keys)
            for code, _, _, name, entries in results:
                if code == 0:
                    settings[name] = {key: value for key, value, *_ in entries}
            names = [name for code, _, _, name, _ in results if code == kafka.UnknownTopicOrPartitionError.errno]
            if not names or self._clock.monotonic() >= deadline_s:
                break
            await self._clock.sleep(_LISTED_TOPIC_POLL_S)
        return settings

    async def request_configs(self, names: Iterable[str], keys: Iterable[str]) -> list[Any]:
        """Requests the settings of topics once. Returns Kafka's result for each topic, with its error code."""
        resources = [ConfigResource(ConfigResourceType.TOPIC, name, dict.fromkeys(keys) or None) for name in names]
        responses = await self.call("reading topic settings", lambda client: client.describe_configs(resources))
        return [result for response in responses for result in response.resources]

    async def read_broker_setting(self, name: str) -> str | None:
        """Implements `Bus.read_broker_setting`."""

        async def describe(client: Any) -> Any:
            [broker, *_] = (await client.describe_cluster())["brokers"]
            resource = ConfigResource(ConfigResourceType.BROKER, str(broker["node_id"]), {name: None})
            return await client.describe_configs([resource])

        [response] = await self.call("reading the settings of a broker", describe)
        [(_code, _message, _, _, entries)] = response.resources  # a rejected request has no entries
        return next((entry[1] for entry in entries), None)

    async def find(self, name: str) -> TopicInfo:
        """Returns the partition count and limits of a topic, from the cache if possible. Raises UnknownTopicError."""
        cached_topic = self._cache.get(name)
        if cached_topic is not None:
            return cached_topic
        deadline = self._clock.monotonic() + METADATA_PROPAGATION_S
        while not (entry := (await self.describe([name])).get(name)):
            if self._clock.monotonic() >= deadline:
                raise client_lifecycle.unknown_topic_error(name)
            await self._clock.sleep(POLL_INTERVAL_S)
        entries = (await self.describe_configs([name], topic_config.SPEC_SETTINGS)).get(name, {})
        compacted = "compact" in entries.get("cleanup.policy", "")
        topic = TopicInfo(
            len(entry["partitions"]), topic_config.record_bytes_max(entries), compacted, self._clock.monotonic()
        )
        self._cache[name] = topic
        return topic

    async def refresh(self, name: str) -> TopicInfo:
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
            raise validation.unknown_partition_error(partition.topic, partition.partition, count)

    def get_cached(self, name: str) -> TopicInfo | None:
        """Returns the cached partition count and limits of a topic; None if the topic is not in the cache."""
        return self._cache.get(name)

    async def confirm(self, names: Iterable[str], age_s_max: float | None = None) -> None:
        """Removes each topic in `names` from the cache if it was deleted or its number of partitions has changed.

        Checks only the entries that are older than `age_s_max`; by default, than the setting `topic_age_s_max`.
        """
        age_s_max = self._settings.topic_age_s_max if age_s_max is None else age_s_max
        now_s = self._clock.monotonic()
        cached_topics = {name: self._cache[name] for name in names if name in self._cache}
        stale_names = [name for name, topic in cached_topics.items() if now_s - topic.confirmed_at_s >= age_s_max]
        descriptions = await self.describe(stale_names) if stale_names else {}
        for name in stale_names:
            if name in descriptions and len(descriptions[name]["partitions"]) == cached_topics[name].partitions:
                if self._cache.get(name) is cached_topics[name]:  # otherwise it has changed meanwhile
                    self._cache[name] = cached_topics[name]._replace(confirmed_at_s=now_s)
            else:
                self.forget(name)

    def forget(self, name: str) -> None:
        """Removes a topic from the cache, because it may have been deleted."""
        self._cache.pop(name, None)

    async def create(
        self, declared: Sequence[TopicSpec], overrides: Mapping[str, Mapping[str, str]] | None = None
    ) -> None:
        """Creates missing topics and waits until they have leaders. Raises TopicConflictError and TopicRejectedError.

        A topic that is in `overrides` gets these Kafka settings, instead of those of its spec.
        """
        for spec in declared:
            validation.check_topic(spec)
        existing = await self.describe([spec.name for spec in declared]) if declared else {}
        counts = {name: len(description["partitions"]) for name, description in existing.items()}
        new_specs: dict[str, TopicSpec] = {}
        for spec in declared:
            if not validation.is_partition_count_valid(spec, counts.setdefault(spec.name, spec.partitions)):
                raise topic_config.conflict_error(spec, counts[spec.name])
            if spec.name not in existing:
                new_specs.setdefault(spec.name, spec)
        missing = list(new_specs.values())
        if not missing:
            return
        racks = await self.fetch_racks() if any(spec.replica_zones for spec in missing) else {}
        # All are created at once. A second request would wait, without visible progress, for the logs of the first.
        requests = await self.negotiate(missing, racks, overrides or {})
        pending = requests
        deadline = self._clock.monotonic() + TOPIC_CHANGE_TIMEOUT_S
        while (pending := await self._request_topics(pending, racks)) and self._clock.monotonic() < deadline:
            await self._clock.sleep(_RECREATE_POLL_S)
        self.log_rejected_preferences(requests)
        await self._await_leaders(missing)

    async def negotiate(
        self, specs: Sequence[TopicSpec], racks: Mapping[int, str], overrides: Mapping[str, Mapping[str, str]]
    ) -> list[TopicRequest]:
        """Returns requests for new topics that the cluster's rules allow. Raises TopicRejectedError."""
        requests = []
        for spec in specs:
            entries = dict(overrides.get(spec.name, topic_config.to_configs(spec, self._settings)))
            if spec.replication is not None or topic_config.assign_replicas(spec, racks):
                entries[REPLICAS] = str(spec.replication or 1)
            requests.append(topic_negotiation.build_request(spec, entries))
        await topic_negotiation.negotiate(
            requests, functools.partial(self._send_topics, racks=racks, validate_only=True)
        )
        return requests

    def log_rejected_preferences(self, requests: Sequence[TopicRequest]) -> None:
        """Logs the settings that the cluster has rejected, each only once."""
        names = {name for request in requests for name in request.rejected} - self._logged_preferences
        if not names:
            return
        self._logged_preferences |= names
        topics = [request.spec.name for request in requests if request.rejected & names]
        structlog.get_logger().warning(
            "the cluster rejects preferred settings of topics; using values that it allows",
            action="topics.restricted",
            settings=", ".join(sorted(names)),
            topics=len(topics),
            example=topics[0],
        )

    async def _request_topics(self, requests: Sequence[TopicRequest], racks: Mapping[int, str]) -> list[TopicRequest]:
        """Creates topics. Returns those that the cluster reports as existing or in progress, but does not describe.

        With ZooKeeper, a deleted topic disappears from the metadata before its name is free.
        """
        results = await self._send_topics(requests, racks, validate_only=False)
        for name, result in results.items():
            error = error_codes.get_class(result.code)
            if error in (kafka.TopicAuthorizationFailedError, kafka.ClusterAuthorizationFailedError):
                raise BusRejectedError(
                    f"topic {name!r} does not exist, and this user may not create it; run `sixfold topics apply` with "
                    "the application's --app, as an administrator"
                )
            if error not in (kafka.NoError, kafka.TopicAlreadyExistsError, kafka.RequestTimedOutError):
                raise errors.UsageError(f"topic {name!r} cannot be created: {result.reason}")
        used_names = {name for name, result in results.items() if result.code}
        described = await self.describe(sorted(used_names), skip_denied=True) if used_names else {}
        return [request for request in requests if request.spec.name in used_names - described.keys()]

    async def _send_topics(
        self, requests: Sequence[TopicRequest], racks: Mapping[int, str], *, validate_only: bool
    ) -> dict[str, Result]:
        new_topics = [_to_new_topic(request, racks) for request in requests]
        response = await self.call(
            "creating topics", lambda client: client.create_topics(new_topics, validate_only=validate_only)
        )
        return {name: Result(code, message) for name, code, message in response.topic_errors}

    async def fetch_racks(self) -> dict[int, str]:
        """The brokers' zones by node id."""
        return {node: rack for node, rack in (await self.fetch_brokers()).items() if rack}

    async def fetch_brokers(self) -> dict[int, str | None]:
        """The zone of each available broker, by node id. aiokafka's `describe_cluster` would read all topics."""
        request = MetadataRequest([])
        response = await self.call(
            "describing the cluster", lambda client: aiokafka_internals.send_request(client, request)
        )
        return {node: rack for node, _, _, rack in response.brokers}

    async def _await_leaders(self, created: Sequence[TopicSpec]) -> None:
        declared = {spec.name: spec for spec in created}
        waiting_min = len(declared)
        deadline = self._clock.monotonic() + TOPIC_CHANGE_TIMEOUT_S
        while True:
            waiting: set[str] = set()
            for view in await self._fetch_broker_views(list(declared)):
                with_leaders = {
                    name for name, entry in view.items() if all(p["leader"] >= 0 for p in entry["partitions"])
                }
                waiting |= set(declared) - with_leaders
                for name, entry in view.items():
                    if len(entry["partitions"]) != declared[name].partitions:
                        raise topic_config.conflict_error(declared[name], len(entry["partitions"]))
            if not waiting:
                return
            if len(waiting) < waiting_min:
                waiting_min = len(waiting)
                deadline = self._clock.monotonic() + TOPIC_CHANGE_TIMEOUT_S
            if self._clock.monotonic() >= deadline:
                raise client_lifecycle.unavailable_error(
                    self._bootstrap, f"waiting for leaders of {', '.join(sorted(waiting))}"
                )
            await self._clock.sleep(POLL_INTERVAL_S)

    async def _fetch_broker_views(self, names: Sequence[str]) -> list[dict[str, dict[str, Any]]]:
        """Returns the metadata of these topics from each available broker.

        Brokers learn of a change at different times.
        """

        async def query_brokers(client: Any) -> list[Any]:
            nodes = [broker.nodeId for broker in aiokafka_internals.get_network_client(client).cluster.brokers()]
            responses = await asyncio.gather(
                *(aiokafka_internals.send_request(client, MetadataRequest(list(names)), node) for node in nodes),
                return_exceptions=True,
            )
            successful = [response for response in responses if not isinstance(response, BaseException)]
            if not successful:
                raise kafka.NodeNotReadyError("no broker responds")
            return successful

        return [
            {entry["topic"]: entry for entry in response.to_object()["topics"] if entry["error_code"] == 0}
            for response in await self.call("describing topics", query_brokers)
        ]

    async def await_partitions(self, name: str, count: int) -> None:
        """Waits until every broker knows this number of partitions, each with a leader."""
        deadline = self._clock.monotonic() + TOPIC_CHANGE_TIMEOUT_S
        while True:
            entries = [view[name]["partitions"] for view in await self._fetch_broker_views([name]) if name in view]
            if entries and all(
                len(partitions) == count and all(p["leader"] >= 0 for p in partitions) for partitions in entries
            ):
                return
            if self._clock.monotonic() >= deadline:
                raise client_lifecycle.unavailable_error(self._bootstrap, f"waiting for {count} partitions of {name}")
            await self._clock.sleep(POLL_INTERVAL_S)

    async def delete(self, name: str) -> None:
        """Deletes the topic and waits until it is gone. Raises UnknownTopicError."""
        response = await self.call("deleting a topic", lambda client: client.delete_topics([name]))
        for _, code, *_ in response.topic_error_codes:
            error = error_codes.get_class(code)
            if error is kafka.UnknownTopicOrPartitionError:
                raise client_lifecycle.unknown_topic_error(name)
            if error is not kafka.NoError:
                raise client_lifecycle.to_bus_error(self._bootstrap, f"deleting topic {name!r}", error())
        self.forget(name)
        deadline = self._clock.monotonic() + TOPIC_CHANGE_TIMEOUT_S
        while any(name in view for view in await self._fetch_broker_views([name])):
            if self._clock.monotonic() >= deadline:
                raise client_lifecycle.unavailable_error(self._bootstrap, f"waiting for the deletion of topic {name!r}")
            await self._clock.sleep(POLL_INTERVAL_S)

    async def delete_records(self, partition: TopicPartition, before: int) -> None:
        """Deletes the records of a partition below the offset `before`."""
        timeout_ms = int(self._settings.request_timeout_s * 1000)
        request = DeleteRecordsRequest([(partition.topic, [(partition.partition, before)])], timeout_ms)

        async def delete(client: Any) -> None:  # aiokafka's own method reads all topics to find the leader
            leader = get_leaders(await client.describe_topics([partition.topic])).get(partition)
            if leader is None:
                raise kafka.LeaderNotAvailableError(str(partition))
            response = await aiokafka_internals.send_request(client, request, leader)
            for _, results, *_ in response.topics:
                for _, _, code, *_ in results:
                    if code:
                        raise error_codes.get_class(code)(partition.topic)

        await self.call(f"deleting records of {partition.topic!r}", delete)

    async def committed(self, group: str) -> dict[TopicPartition, CommittedOffset]:
        """A group's committed offsets."""

        async def fetch_offsets(client: Any) -> dict[TopicPartition, CommittedOffset]:
            return await fetch_committed_offsets(client, group, await client.find_coordinator(group))

        return await self.call("reading committed offsets", fetch_offsets)


def _to_new_topic(request: TopicRequest, racks: Mapping[int, str]) -> Any:
    spec = request.spec
    entries = dict(request.settings)
    replication = int(entries.pop(REPLICAS, -1))
    assignments = topic_config.assign_replicas(spec, racks) if REPLICAS in request.settings else {}
    if (len(assignments[0]) if assignments else replication) == 1:
        entries.setdefault("min.insync.replicas", "1")
    if assignments:
        return NewTopic(spec.name, -1, -1, replica_assignments=assignments, topic_configs=entries)
    new_topic = NewTopic(spec.name, spec.partitions, 1, topic_configs=entries)
    new_topic.replication_factor = replication  # aiokafka's constructor rejects -1, the cluster's default
    return new_topic


async def fetch_committed_offsets(client: Any, group: str, node: int) -> dict[TopicPartition, CommittedOffset]:
    """Asks the broker `node`, the coordinator of `group`, for the group's committed offsets.

    If the coordinator has moved or is still loading, aiokafka's own method wrongly reports a group without offsets.
    """
    response = await aiokafka_internals.send_request(client, OffsetFetchRequest(group, None), node)
    rows = [(topic, *entry) for topic, entries in response.topics or () for entry in entries]
    for code in filter(None, [response.error_code, *(entry[-1] for entry in rows)]):
        if code == aiokafka_internals.GROUP_ID_NOT_FOUND:  # some brokers report this for a new group
            return {}
        raise error_codes.get_class(code)(group)
    if response.topics is None:
        raise kafka.IncompatibleBrokerVersion("expected all offsets of a group, found no list")
    return {
        TopicPartition(topic, partition): CommittedOffset(offset, metadata or "")
        for topic, partition, offset, metadata, _ in rows
        if offset >= 0
    }


def get_leaders(entries: Iterable[dict[str, Any]]) -> dict[TopicPartition, int]:
    """Returns the leader of each partition that has one. `entries` is the metadata of topics."""
    return {
        TopicPartition(entry["topic"], partition["partition"]): partition["leader"]
        for entry in entries
        for partition in entry["partitions"]
        if partition["leader"] >= 0
    }


def to_kafka_partition(partition: TopicPartition) -> Any:
    """Converts a partition to aiokafka's type."""
    return KafkaPartition(partition.topic, partition.partition)


# Changing an existing topic: its settings and its number of partitions.

_TOPIC_SOURCE = 1
"""Kafka's code for a setting of the topic itself (DYNAMIC_TOPIC_CONFIG), in contrast to an inherited one."""


async def alter(admin: TopicAdmin, spec: TopicSpec, settings: KafkaSettings) -> None:
    """Changes a topic's settings to those of `spec`, and adds partitions. Other Kafka settings keep their values."""
    description = (await admin.describe([spec.name])).get(spec.name)
    if description is None:
        raise client_lifecycle.unknown_topic_error(spec.name)
    count = len(description["partitions"])
    validation.check_keeps_partitions(spec, count)
    change = await _negotiate_change(admin, spec, settings)
    await _replace_settings(admin, spec.name, change.overrides)
    admin.log_rejected_preferences([change.request])
    if spec.partitions > count:
        assignments = topic_config.assign_replicas(spec, await admin.fetch_racks() if spec.replica_zones else {})
        if assignments and len(assignments[0]) < len(description["partitions"][0]["replicas"]):
            assignments = {}  # the topic has the cluster's replicas
        assigned = [assignments[partition] for partition in range(count, spec.partitions)] if assignments else None
        new_partitions = {spec.name: NewPartitions(spec.partitions, assigned)}
        try:
            await admin.call("adding partitions", lambda client: client.create_partitions(new_partitions))
        except BusRejectedError as error:
            # After a lost response, the request was sent again, and the partitions already exist.
            if not isinstance(error.__cause__, kafka.InvalidPartitionsError):
                raise
        await admin.await_partitions(spec.name, spec.partitions)
    admin.forget(spec.name)


async def validate(admin: TopicAdmin, spec: TopicSpec, settings: KafkaSettings) -> TopicSpec:
    """Implements `Bus.validate_topic`."""
    if not await admin.describe([spec.name], skip_denied=True):
        await admin.negotiate([spec], {}, {})
        return spec
    if not await admin.describe_configs([spec.name], topic_config.SPEC_SETTINGS):  # this user may not read them
        return spec
    allowed = (await _negotiate_change(admin, spec, settings)).allowed
    return msgspec.structs.replace(
        spec,
        retention_ms=allowed.retention_ms,
        retention_bytes=allowed.retention_bytes,
        record_bytes_max=allowed.record_bytes_max,
    )


class _Change(NamedTuple):
    request: TopicRequest
    overrides: dict[str, str]
    """Kafka's AlterConfigs request replaces all settings of a topic, so these include the unchanged ones."""
    allowed: TopicSpec
    """The topic's settings after the change."""


async def _negotiate_change(admin: TopicAdmin, spec: TopicSpec, settings: KafkaSettings) -> _Change:
    """Returns a change of a topic's settings to `spec` that the cluster's rules allow. Raises TopicRejectedError."""
    entries, overrides = await _describe_settings(admin, spec.name)
    before = topic_config.to_configs(topic_config.to_spec(spec.name, spec.partitions, 1, entries), settings)
    after = topic_config.to_configs(spec, settings)
    retained = {name: value for name, value in overrides.items() if name in after or name not in before}
    changes = {name: value for name, value in after.items() if before.get(name) != value}

    async def validate_change(requests: Sequence[TopicRequest]) -> dict[str, Result]:
        [probe] = requests
        return {spec.name: await _send_settings(admin, spec.name, retained | probe.settings, validate_only=True)}

    request = topic_negotiation.build_request(spec, changes, entries)
    if changes:
        await topic_negotiation.negotiate([request], validate_change)
    allowed = topic_config.to_spec(spec.name, spec.partitions, 1, entries | request.settings)
    return _Change(request, retained | request.settings, allowed)


def _check(topic: str, code: int, message: str | None) -> None:
    """Raises UsageError if `code`, the Kafka error code of a request about the topic's settings, is not 0."""
    if code:
        raise errors.UsageError(f"cannot change topic {topic!r}: {message or error_codes.get_class(code).__name__}")


async def override_setting(
    admin: TopicAdmin, topic: str, name: str, value: str | None, clock: clocks.Clock
) -> str | None:
    """Sets one Kafka setting of a topic, and returns its previous override. None stands for the broker's default.

    Returns when a broker reports the change. Does nothing if the broker does not know the setting.
    """
    entries, overrides = await _describe_settings(admin, topic)
    previous = overrides.pop(name, None)
    if name not in entries or value == previous:
        return previous
    await _replace_settings(admin, topic, overrides if value is None else {**overrides, name: value})
    deadline_s = clock.monotonic() + TOPIC_CHANGE_TIMEOUT_S
    while (await _describe_settings(admin, topic))[1].get(name) != value:
        if clock.monotonic() > deadline_s:
            raise BusUnavailableError(f"topic {topic!r} did not get the new value of {name} in time; try again")
        await clock.sleep(_SETTING_POLL_S)
    return previous


async def fetch_overrides(admin: TopicAdmin, topic: str) -> dict[str, str]:
    """Returns the Kafka settings that were set for this topic, and are not inherited from the broker."""
    _, overrides = await _describe_settings(admin, topic)
    return overrides


async def _describe_settings(admin: TopicAdmin, topic: str) -> tuple[dict[str, str], dict[str, str]]:
    """Returns all Kafka settings of a topic, and those that were set for this topic."""
    resource = ConfigResource(ConfigResourceType.TOPIC, topic)
    entries: dict[str, str] = {}
    overrides: dict[str, str] = {}
    for response in await admin.call("reading topic settings", lambda client: client.describe_configs([resource])):
        for code, message, _, _, config_entries in response.resources:
            _check(topic, code, message)
            entries |= {entry[0]: entry[1] for entry in config_entries}
            overrides |= {entry[0]: entry[1] for entry in config_entries if _is_topic_override(response, entry)}
    return entries, overrides


async def _replace_settings(admin: TopicAdmin, topic: str, overrides: dict[str, str]) -> None:
    _check(topic, *await _send_settings(admin, topic, overrides, validate_only=False))


async def _send_settings(admin: TopicAdmin, topic: str, overrides: dict[str, str], *, validate_only: bool) -> Result:
    request = AlterConfigsRequest([(ConfigResourceType.TOPIC, topic, list(overrides.items()))], validate_only)
    response = await admin.call(
        "changing topic settings", lambda client: aiokafka_internals.send_request(client, request)
    )
    [(code, message, *_)] = response.resources
    return Result(code, message)


def _is_topic_override(response: Any, entry: Any) -> bool:
    """Whether a setting in a DescribeConfigs response was set for this topic, and is not inherited.

    In version 0 of the response, the fourth field tells whether the value is a default.
    """
    return not entry[3] if response.API_VERSION == 0 else entry[3] == _TOPIC_SOURCE
