"""Converts between `TopicSpec` and Kafka's topic settings. Free of I/O."""

from __future__ import annotations

from collections.abc import Mapping

from sixfold.bus import changelog_topics
from sixfold.bus.base import Cleanup, TopicConflictError, TopicSpec
from sixfold.bus.kafka.client.settings import KafkaSettings

DEFAULT_BATCH_BYTES_MAX = 1_048_588
"""Kafka's default for `max.message.bytes`."""
OVERHEAD_BYTES_MIN = 256
OVERHEAD_BYTES_MAX = 48_588
"""Range of what a broker may count in addition to key, value and headers: the frames of the batch, the record and each
header. With the maximum, the bus's default of 1,000,000 equals Kafka's default of 1,048,588."""
OVERHEAD_DIVISOR = 20
"""Within that range, the overhead grows by one byte for this many bytes of the record."""

SEGMENT_BYTES_MIN = 1024 * 1024
"""Kafka 4 rejects smaller segments."""
SEGMENT_BYTES_MAX = 1024 * 1024 * 1024
SEGMENT_MS_MIN = 1000

SPEC_SETTINGS = ("cleanup.policy", "retention.ms", "retention.bytes", "max.message.bytes")
"""The settings that `to_spec` reads. A topic has about forty."""


def is_internal(name: str) -> bool:
    """Whether the topic `name` is one of Kafka's own topics, or the changelog of a state table."""
    return name.startswith("__") or name.endswith(changelog_topics.SUFFIX)


def to_configs(spec: TopicSpec, settings: KafkaSettings) -> dict[str, str]:
    """Returns Kafka's topic configuration for `spec`.

    Segments are limited to a fraction of the retained size, because brokers delete and compact only closed segments.
    """
    entries = {
        "cleanup.policy": spec.cleanup.value,
        "retention.ms": str(-1 if spec.retention_ms is None else spec.retention_ms),
        "retention.bytes": str(-1 if spec.retention_bytes is None else spec.retention_bytes),
        "max.message.bytes": str(compute_batch_bytes_max(spec.record_bytes_max)),
        "message.timestamp.type": "CreateTime",
    }
    segment_ms = settings.segment_ms_max
    if spec.cleanup.is_compacted:
        segment_ms = min(segment_ms, settings.compaction_ms)
        entries["min.cleanable.dirty.ratio"] = str(settings.compaction_dirty_ratio)
        entries["delete.retention.ms"] = str(settings.delete_retention_ms)
    if spec.cleanup.is_compacted and spec.name.endswith(changelog_topics.SUFFIX):
        entries["max.compaction.lag.ms"] = str(changelog_topics.COMPACTION_LAG_MS_MAX)
    if spec.has_retention and spec.retention_ms is not None:
        segment_ms = max(SEGMENT_MS_MIN, min(segment_ms, spec.retention_ms // 4))
    entries["segment.ms"] = str(segment_ms)
    if spec.retention_bytes is not None:
        entries["segment.bytes"] = str(max(SEGMENT_BYTES_MIN, min(SEGMENT_BYTES_MAX, spec.retention_bytes // 4)))
    return entries


def to_spec(name: str, partitions: int, replication: int, entries: Mapping[str, str]) -> TopicSpec:
    """Builds a `TopicSpec` from `entries`, a topic's settings as Kafka reports them."""
    retention_ms = int(entries.get("retention.ms", "-1"))
    retention_bytes = int(entries.get("retention.bytes", "-1"))
    return TopicSpec(
        name=name,
        partitions=partitions,
        cleanup=_parse_cleanup(entries.get("cleanup.policy", "")),
        retention_ms=None if retention_ms < 0 else retention_ms,
        retention_bytes=None if retention_bytes < 0 else retention_bytes,
        record_bytes_max=record_bytes_max(entries),
        replication=replication,
    )


def _parse_cleanup(policy: str) -> Cleanup:
    if "compact" not in policy:
        return Cleanup.DELETE
    return Cleanup.COMPACT_DELETE if "delete" in policy else Cleanup.COMPACT


def record_bytes_max(entries: Mapping[str, str]) -> int:
    """Returns the maximum size of a record (key, value and headers) in a topic with the Kafka settings `entries`."""
    batch_bytes = int(entries.get("max.message.bytes", DEFAULT_BATCH_BYTES_MAX))
    proportional_bytes = ((batch_bytes - OVERHEAD_BYTES_MIN + 1) * OVERHEAD_DIVISOR - 1) // (OVERHEAD_DIVISOR + 1)
    return max(1, proportional_bytes, batch_bytes - OVERHEAD_BYTES_MAX)


def compute_batch_bytes_max(record_bytes: int) -> int:
    """Returns the `max.message.bytes` that a record of this size needs. `record_bytes_max` is the inverse."""
    return record_bytes + min(OVERHEAD_BYTES_MAX, OVERHEAD_BYTES_MIN + record_bytes // OVERHEAD_DIVISOR)


def assign_replicas(spec: TopicSpec, racks: Mapping[int, str]) -> dict[int, list[int]]:
    """Selects the brokers for the replicas of each partition. Returns their node ids by partition, leader first.

    `racks` has the brokers' zones by node id. The leader of partition p is in the zone `spec.replica_zones[p]`. For the
    other replicas, brokers in other zones are preferred. The result is empty if the cluster lacks these zones, for
    example with a single broker; Kafka then places the replicas.
    """
    zones = spec.replica_zones
    by_zone: dict[str, list[int]] = {}
    for node, rack in sorted(racks.items()):
        by_zone.setdefault(rack, []).append(node)
    if not zones or not set(zones) <= set(by_zone):
        return {}
    replica_count = min(spec.replication or 1, len(racks))
    assignments = {}
    for partition in range(spec.partitions):
        zone = zones[partition % len(zones)]
        nodes = by_zone[zone]
        leader = nodes[partition // len(zones) % len(nodes)]
        others = [node for node in sorted(racks) if node != leader]
        others.sort(key=lambda node: racks[node] == zone)
        assignments[partition] = [leader, *others[: replica_count - 1]]
    return assignments


def conflict_error(spec: TopicSpec, partitions: int) -> TopicConflictError:
    """The error for an existing topic with another number of partitions."""
    return TopicConflictError(
        f"topic {spec.name!r} exists with {partitions} partitions, but {spec.partitions} were declared. The "
        "number determines the partition of a key, so it is not changed automatically: declare the existing "
        "number, or use another name"
    )
