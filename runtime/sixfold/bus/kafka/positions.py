"""The identity of a position in a partition, and the form in which a group stores it. Free of I/O.

An offset alone does not identify a record. A partition can lose its last records and give their offsets to others, a
topic can be created again, and a mirror has the same records at other offsets. So each stored offset names its log:
cluster, topic id and leader epoch. `leader_epochs.py` compares such a log with the current one. An id that is unknown
matches any id, because the upgrade of a broker gives ids to existing topics.

The metadata of a committed offset is `at:CLUSTER.TOPIC_ID.EPOCH.OFFSET.SEQUENCE.TABLE`, then a semicolon and the
consumer's own text, if there is one. It repeats the offset, because tools move offsets and keep their metadata.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Mapping
from typing import TYPE_CHECKING, NamedTuple

from sixfold.bus.base import TopicPartition

if TYPE_CHECKING:  # it imports aiokafka
    from sixfold.bus.kafka.client.topic_versions import TopicVersion

NO_EPOCH = -1
NO_TOPIC_ID = "0" * 16
_FORMAT = re.compile(
    r"at:([0-9a-f]{8})\.([0-9a-f]{16})\.(-1|\d{1,10})\.(\d{1,19})\.(\d{1,15})\.([0-9a-f]{0,8})(?:;(.*))?", re.DOTALL
)


class LogVersion(NamedTuple):
    """The log of a partition as one leader has it. Within one version, an offset always means the same record."""

    cluster: str
    """`hash_name` of the cluster's id."""
    topic_id: str
    """The first half of the topic's id, in hexadecimal."""
    leader_epoch: int
    """Kafka raises it at each election. `NO_EPOCH` if it is unknown."""

    def has_same_cluster(self, other: LogVersion) -> bool:
        """Whether both are on the same cluster, as far as its id is known."""
        return self.cluster == other.cluster or hash_name("") in (self.cluster, other.cluster)

    def has_same_topic(self, other: LogVersion) -> bool:
        """Whether both are versions of the same topic, as far as its id is known."""
        has_same_id = self.topic_id == other.topic_id or NO_TOPIC_ID in (self.topic_id, other.topic_id)
        return has_same_id and self.has_same_cluster(other)


class StoredPosition(NamedTuple):
    """How far a group has handled one input partition."""

    log: LogVersion
    offset: int
    sequence: int = 0
    """`Progress.sequence` of the last commit with rows for this partition number; 0 without tables."""
    table: str = ""
    """`hash_name` of one table that this commit has changed."""
    text: str = ""
    """The consumer's own metadata, which is relative to `offset`."""

    def encode(self) -> str:
        """Returns the text to store. It is at most 88 characters longer than `text`."""
        prefix = "at:" + ".".join(map(str, (*self.log, self.offset, self.sequence, self.table)))
        return f"{prefix};{self.text}" if self.text else prefix


def decode(metadata: str) -> StoredPosition | None:
    """Reads the result of `StoredPosition.encode`. Returns None for the metadata of another program."""
    match = _FORMAT.fullmatch(metadata)
    if match is None:
        return None
    cluster, topic_id, epoch, offset, sequence, table, text = match.groups("")
    return StoredPosition(LogVersion(cluster, topic_id, int(epoch)), int(offset), int(sequence), table, text)


def hash_name(name: str) -> str:
    """Returns eight hexadecimal digits that stand for `name`."""
    return hashlib.blake2s(name.encode(), digest_size=4).hexdigest()


def shorten_topic_id(topic_id: bytes) -> str:
    """Returns a topic's id in the form of `LogVersion.topic_id`."""
    return topic_id[:8].hex()


def get_log_version(versions: Mapping[str, TopicVersion], partition: TopicPartition) -> LogVersion | None:
    """Returns the version of a partition's log in the metadata `versions`; None if its topic is missing there."""
    version = versions.get(partition.topic)
    if version is None:
        return None
    leader = version.leaders.get(partition.partition)
    cluster = hash_name(version.cluster_id)
    return LogVersion(cluster, shorten_topic_id(version.topic_id), NO_EPOCH if leader is None else leader.epoch)
