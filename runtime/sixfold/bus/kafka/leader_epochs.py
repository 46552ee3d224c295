"""Finds the offset at which a partition's current log diverges from the one that was read earlier (KIP-320).

Each fetch names the leader epoch that the reader knows, and brokers reject it after an election. The reader then asks
the new leader where that epoch ends in its log. Whatever it has read from there on is no longer in the partition.

Source: https://cwiki.apache.org/confluence/display/KAFKA/KIP-320%3A+Allow+fetchers+to+detect+and+handle+log+truncation
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Mapping
from typing import Any, NamedTuple

import structlog
from aiokafka import errors as kafka
from aiokafka.protocol.api import Request, RequestStruct, Response
from aiokafka.protocol.types import Array, Int16, Int32, Int64, Schema, String

from sixfold.bus.base import BusUnavailableError, TopicPartition
from sixfold.bus.kafka import positions
from sixfold.bus.kafka.admin import TopicAdmin
from sixfold.bus.kafka.client import aiokafka_internals
from sixfold.bus.kafka.client.topic_versions import TopicVersion
from sixfold.bus.kafka.positions import NO_EPOCH, NO_TOPIC_ID, LogVersion
from sixfold.machine import clock as clocks

EPOCH_ERRORS = (74, 75)
"""FENCED_LEADER_EPOCH and UNKNOWN_LEADER_EPOCH: the broker knows a later or only an earlier epoch than the request."""
NO_END = 2**63 - 1
LEADER_RESPONSE_S = 3.0
"""A leader that takes longer is asked again later, so that it does not delay the partitions of other brokers."""
OUTDATED_METADATA_S = 30.0
"""How long brokers may report an earlier epoch than a reader knows, before the reader reports that."""
_CONSUMER_REPLICA_ID = -1


class _EpochEndResponse(Response):  # type: ignore[misc]  # aiokafka has no types
    API_KEY = 23
    API_VERSION = 3
    SCHEMA = Schema(
        ("throttle_time_ms", Int32),
        (
            "topics",
            Array(
                ("topic", String("utf-8")),
                (
                    "partitions",
                    Array(("error_code", Int16), ("partition", Int32), ("leader_epoch", Int32), ("end_offset", Int64)),
                ),
            ),
        ),
    )


class _EpochEndRequest_v3(RequestStruct):  # type: ignore[misc]  # noqa: N801 - as aiokafka names them
    API_KEY = 23
    API_VERSION = 3
    RESPONSE_TYPE = _EpochEndResponse
    SCHEMA = Schema(
        ("replica_id", Int32),
        (
            "topics",
            Array(
                ("topic", String("utf-8")),
                ("partitions", Array(("partition", Int32), ("current_leader_epoch", Int32), ("leader_epoch", Int32))),
            ),
        ),
    )


class _EpochEndRequest(Request[_EpochEndRequest_v3]):  # type: ignore[misc]
    """Kafka's OffsetForLeaderEpoch request, which aiokafka lacks. It needs the permission Describe."""

    API_KEY = 23

    def __init__(self) -> None:
        self.topics: dict[str, list[tuple[int, int, int]]] = {}
        """By topic: partition, its current epoch, and the epoch whose end is wanted."""

    def build(self, request_struct_class: Any) -> Any:
        return request_struct_class(_CONSUMER_REPLICA_ID, list(self.topics.items()))


class LogChange(NamedTuple):
    """A partition's current log, compared with an earlier version."""

    log: LogVersion
    common_end: int
    """Below this offset, both have the same records. It is 0 for another topic."""


async def find_changes(
    admin: TopicAdmin, read_logs: Mapping[TopicPartition, LogVersion], versions: Mapping[str, TopicVersion]
) -> dict[TopicPartition, LogChange]:
    """Compares `read_logs` with those in the metadata `versions`. Asks only the leaders of those that differ.

    Omits a partition if it is unchanged or missing, if `versions` is older than what is known, or if its leader does
    not respond now. The caller keeps the known version then.
    """
    changes: dict[TopicPartition, LogChange] = {}
    requests: dict[int, _EpochEndRequest] = {}
    for partition, before in read_logs.items():
        log = positions.get_log_version(versions, partition)
        if log is None or log == before:
            continue
        if not log.has_same_topic(before):
            changes[partition] = LogChange(log, 0)
        elif before.leader_epoch == NO_EPOCH or (
            log.leader_epoch == before.leader_epoch and log.topic_id != NO_TOPIC_ID
        ):
            changes[partition] = LogChange(log, NO_END)
        elif log.leader_epoch > before.leader_epoch:
            leader = versions[partition.topic].leaders[partition.partition]
            entries = requests.setdefault(leader.node_id, _EpochEndRequest()).topics.setdefault(partition.topic, [])
            entries.append((partition.partition, log.leader_epoch, before.leader_epoch))
    lookups = [_fetch_epoch_ends(admin, node_id, request) for node_id, request in requests.items() if node_id >= 0]
    for ends in await asyncio.gather(*lookups):
        for partition, end in ends.items():
            log = positions.get_log_version(versions, partition)
            assert log is not None
            changes[partition] = LogChange(log, end)
    return changes


async def _fetch_epoch_ends(admin: TopicAdmin, node_id: int, request: _EpochEndRequest) -> dict[TopicPartition, int]:
    async def send_once(client: Any) -> Any:
        try:
            async with asyncio.timeout(LEADER_RESPONSE_S):
                return (await aiokafka_internals.send_request(client, request, node_id)).topics
        except kafka.KafkaError, TimeoutError, OSError:  # the leader may be another broker by now
            aiokafka_internals.get_network_client(client).force_metadata_update()
            return []

    return {
        TopicPartition(topic, index): end
        for topic, entries in await admin.call("comparing leader epochs", send_once)
        for code, index, _, end in entries
        if not code and end >= 0
    }


def log_truncation(partition: TopicPartition, position: int, common_end: int, group: str | None) -> None:
    """Logs that the records from `common_end` to before `position` were read, and are no longer in the partition."""
    structlog.get_logger().warning(
        "the partition has lost records that were already read; reading continues where the logs diverge. What the "
        "lost records have caused stays. Check the brokers for an unclean leader election or a restored disk",
        action="log.truncated",
        group=group,
        topic=partition.topic,
        partition=partition.partition,
        position=position,
        continues_at=common_end,
    )


class EpochTracker:
    """Knows the version of each log that one reader reads."""

    def __init__(self, admin: TopicAdmin, clock: clocks.Clock) -> None:
        self._admin = admin
        self._clock = clock
        self.logs: dict[TopicPartition, LogVersion] = {}
        """The reader's positions and commits belong to these versions."""
        self.rejected: set[TopicPartition] = set()
        """Partitions whose last fetch was rejected because of its epoch."""
        self.unconfirmed: set[TopicPartition] = set()
        """Partitions without a successful fetch since a seek. Their position may come from a later version."""
        self._outdated_since_s: float | None = None

    def get_epoch(self, partition: TopicPartition) -> int:
        """Returns the leader epoch for the next fetch."""
        log = self.logs.get(partition)
        return NO_EPOCH if log is None else log.leader_epoch

    def check_response(self, partition: TopicPartition, epoch: int, code: int) -> int:
        """Returns the error code as which the fetcher must treat the response to a fetch with `epoch`.

        After OFFSET_OUT_OF_RANGE it tells its consumer. After NOT_LEADER_OR_FOLLOWER it fetches again.
        """
        if epoch != self.get_epoch(partition):
            return int(kafka.NotLeaderForPartitionError.errno)
        if code in EPOCH_ERRORS:
            self.rejected.add(partition)
            return int(kafka.OffsetOutOfRangeError.errno)
        self.rejected.discard(partition)
        if not code:
            self.unconfirmed.discard(partition)
        return code

    async def find_changes(self, partitions: Collection[TopicPartition]) -> dict[TopicPartition, LogChange]:
        """Compares the logs of `partitions` with the current ones. Pass the changes to `accept` to read on.

        Raises BusUnavailableError, also if the brokers keep reporting an earlier epoch than the known one.
        """
        read_logs = {partition: self.logs[partition] for partition in partitions if partition in self.logs}
        if not read_logs:
            return {}
        versions = await self._admin.fetch_versions({partition.topic for partition in read_logs})
        self._check_not_outdated(read_logs, versions)
        changes = await find_changes(self._admin, read_logs, versions)
        return {
            partition: change._replace(common_end=NO_END)
            if partition in self.unconfirmed and change.log.has_same_topic(read_logs[partition])
            else change
            for partition, change in changes.items()
            if self.logs.get(partition) == read_logs[partition]
        }

    def accept(self, partition: TopicPartition, change: LogChange) -> None:
        """Reads on in the new version. The caller must discard what it has fetched beyond `change.common_end`."""
        self.logs[partition] = change.log
        self.rejected.discard(partition)

    def _check_not_outdated(
        self, read_logs: Mapping[TopicPartition, LogVersion], versions: Mapping[str, TopicVersion]
    ) -> None:
        for partition, before in read_logs.items():
            log = positions.get_log_version(versions, partition)
            if log is None or not log.has_same_topic(before) or log.leader_epoch >= before.leader_epoch:
                continue
            if self._outdated_since_s is None:
                self._outdated_since_s = self._clock.monotonic()
            if self._clock.monotonic() - self._outdated_since_s >= OUTDATED_METADATA_S:
                raise BusUnavailableError(
                    f"expected leader epoch {before.leader_epoch} or later for {partition.topic}:{partition.partition}, "
                    f"found {log.leader_epoch}. A broker is cut off from its cluster; or the cluster was restored from "
                    "a snapshot, and this process must be restarted"
                )
            return
        self._outdated_since_s = None
