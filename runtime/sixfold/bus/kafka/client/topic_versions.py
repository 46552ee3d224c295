"""Requests the ids and partition counts of topics. A topic that is deleted and created again gets a new id.

aiokafka supports the Metadata request up to version 5, but ids need version 10 (KIP-516, Kafka 2.8).
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from io import BytesIO
from types import MappingProxyType
from typing import Any, NamedTuple

from aiokafka.protocol.abstract import AbstractType
from aiokafka.protocol.api import Request, RequestStruct, Response
from aiokafka.protocol.types import Boolean, CompactArray, CompactString, Int16, Int32, Schema

NO_ID = bytes(16)


class _Uuid(AbstractType):  # type: ignore[misc]  # aiokafka has no types
    @classmethod
    def encode(cls, value: bytes) -> bytes:
        return value

    @classmethod
    def decode(cls, data: BytesIO) -> bytes:
        return data.read(16)


class _MetadataResponse(Response):  # type: ignore[misc]
    API_KEY = 3
    API_VERSION = 10
    SCHEMA = Schema(
        ("throttle_time_ms", Int32),
        (
            "brokers",
            CompactArray(
                ("node_id", Int32),
                ("host", CompactString("utf-8")),
                ("port", Int32),
                ("rack", CompactString("utf-8")),
                tagged_fields=(),
            ),
        ),
        ("cluster_id", CompactString("utf-8")),
        ("controller_id", Int32),
        (
            "topics",
            CompactArray(
                ("error_code", Int16),
                ("topic", CompactString("utf-8")),
                ("topic_id", _Uuid),
                ("is_internal", Boolean),
                (
                    "partitions",
                    CompactArray(
                        ("error_code", Int16),
                        ("partition", Int32),
                        ("leader", Int32),
                        ("leader_epoch", Int32),
                        ("replicas", CompactArray(Int32)),
                        ("isr", CompactArray(Int32)),
                        ("offline_replicas", CompactArray(Int32)),
                        tagged_fields=(),
                    ),
                ),
                ("topic_authorized_operations", Int32),
                tagged_fields=(),
            ),
        ),
        ("cluster_authorized_operations", Int32),
        tagged_fields=(),
    )


class _MetadataRequest_v10(RequestStruct):  # type: ignore[misc]  # noqa: N801 - as aiokafka names them
    API_KEY = 3
    API_VERSION = 10
    RESPONSE_TYPE = _MetadataResponse
    SCHEMA = Schema(
        ("topics", CompactArray(("topic_id", _Uuid), ("topic", CompactString("utf-8")), tagged_fields=())),
        ("allow_auto_topic_creation", Boolean),
        ("include_cluster_authorized_operations", Boolean),
        ("include_topic_authorized_operations", Boolean),
        tagged_fields=(),
    )


class TopicVersionsRequest(Request[_MetadataRequest_v10]):  # type: ignore[misc]
    """Kafka's Metadata request in version 10, which returns topic ids. If `names` is None, it asks for all topics."""

    API_KEY = 3

    def __init__(self, names: Sequence[str] | None) -> None:
        self._names = names

    def build(self, request_struct_class: Any) -> Any:
        """Builds the request. aiokafka calls this with the class of the request version that the broker supports."""
        topics = None if self._names is None else [(NO_ID, name) for name in self._names]
        return request_struct_class(topics, False, False, False)


class Leader(NamedTuple):
    """The broker that leads a partition, or -1, and the partition's leader epoch."""

    node_id: int
    epoch: int


class TopicVersion(NamedTuple):
    """Id, partition count and leaders of a topic. Another id means that it was created again."""

    topic_id: bytes
    """`NO_ID` until the brokers and their `inter.broker.protocol.version` are at 2.8."""
    partitions: int
    cluster_id: str = ""
    leaders: Mapping[int, Leader] = MappingProxyType({})
    """By partition number. Empty from brokers older than 2.8."""

    def may_have_id(self, topic_id: bytes) -> bool:
        """Whether this is the topic `topic_id`, as far as both ids are known."""
        return self.topic_id == topic_id or NO_ID in (self.topic_id, topic_id)


def parse_topic_versions(metadata: Mapping[str, Any]) -> dict[str, TopicVersion]:
    """Returns the version of each topic in the fields of a Metadata response. Missing topics are omitted."""
    return {topic["topic"]: _parse_version(metadata, topic) for topic in metadata["topics"] if topic["error_code"] == 0}


def _parse_version(metadata: Mapping[str, Any], topic: Mapping[str, Any]) -> TopicVersion:
    partitions = topic["partitions"]
    cluster_id = metadata.get("cluster_id") or ""
    if "topic_id" not in topic:
        return TopicVersion(NO_ID, len(partitions), cluster_id)
    leaders = {entry["partition"]: Leader(entry["leader"], entry["leader_epoch"]) for entry in partitions}
    return TopicVersion(topic["topic_id"], len(partitions), cluster_id, leaders)
