"""Names and records of changelogs, the compacted topics that store a group's tables. Free of I/O.

The topic `<group>.<table>.changelog` has as many partitions as the group's input topics. In each commit, one record has
a header with the input offsets that the table's rows reflect. So a new owner of a partition knows which records the
rows already include, independently of the committed offsets.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from sixfold import errors
from sixfold.bus import validation
from sixfold.bus.base import Cleanup, Header, Rows, State, TopicPartition, TopicSpec
from sixfold.bus.kafka import topic_config

APPLIED_OFFSET_HEADER = "sixfold-reflects"
"""Header of a changelog record, `to_source:offset`: the input offset after the records that the rows of this commit
reflect."""

_LEGAL = re.compile(r"[A-Za-z0-9._-]{1,180}")


def format_group_prefix(group: str) -> str:
    """Returns how the names of a consumer group's changelog topics start.

    This is the group's name and a dot. A name that is not valid in a topic name is replaced by its hash.
    """
    if _LEGAL.fullmatch(group):
        return f"{group}."
    return f"group-{hashlib.blake2s(group.encode(), digest_size=16).hexdigest()}."


def format_topic_name(group: str, table: str) -> str:
    """The changelog topic of a table. Raises UsageError for names that are invalid on Kafka."""
    validation.check_table_name(table)
    return f"{format_group_prefix(group)}{table}{topic_config.CHANGELOG_SUFFIX}"


def build_topic_spec(name: str, partitions: int) -> TopicSpec:
    """Settings of a changelog: the newest record of each key is kept forever."""
    return TopicSpec(name=name, partitions=partitions, cleanup=Cleanup.COMPACT, retention_ms=None)


def parse_table_name(group: str, topic: str) -> str | None:
    """The table whose changelog is `topic`; None if it does not belong to this group."""
    prefix = format_group_prefix(group)
    if not (topic.startswith(prefix) and topic.endswith(topic_config.CHANGELOG_SUFFIX)):
        return None
    name = topic[len(prefix) : -len(topic_config.CHANGELOG_SUFFIX)]
    try:
        validation.check_table_name(name)
    except errors.UsageError:
        return None
    return name


class ChangelogWrite(NamedTuple):
    """The state rows that one commit writes to one partition of a table's changelog topic."""

    table: str
    log: TopicPartition
    rows: Rows
    """Contains at least one row."""
    headers: Sequence[Header]
    """Headers for the record of one row; the others have none."""
    carrier: bytes
    """The key of that row. It must be the same object as in `rows`."""


def to_source(partition: TopicPartition, topic_id: bytes) -> TopicPartition:
    """Returns the name under which changelog records refer to an input partition.

    The name contains the topic id, so that old offsets do not apply to a topic that was deleted and created again.
    """
    return partition._replace(topic=f"{partition.topic}#{topic_id[:8].hex()}")


def split_writes(group: str, state: State, offsets: Mapping[TopicPartition, int]) -> list[ChangelogWrite]:
    """Splits the state rows of a commit by table and partition. Returns one `ChangelogWrite` for each changelog partition.

    `offsets` has the offsets of the input partitions. The topic names in `offsets` must include the topic id, which the
    function `to_source` adds. Raises UsageError for an invalid table name.
    """
    headers: dict[int, list[Header]] = {}
    for partition, offset in offsets.items():
        headers.setdefault(partition.partition, []).append(
            (APPLIED_OFFSET_HEADER, f"{partition.topic}:{offset}".encode())
        )
    writes = []
    for (table, index), rows in state.items():
        if rows:
            # Select a row that stays: compaction deletes tombstones after a while, but keeps the newest record of other
            # keys.
            carrier = next((key for key, value in rows.items() if value is not None), next(iter(rows)))
            log = TopicPartition(format_topic_name(group, table), index)
            writes.append(ChangelogWrite(table, log, rows, headers[index], carrier))
    return writes


def parse_applied_offsets(headers: Iterable[Header]) -> dict[str, int]:
    """Reads from a changelog record's headers how far the input was processed when the record was written.

    Returns the next offset to read for each input topic. The topic names end with `#` and a part of the topic id.
    """
    offsets = {}
    for name, value in headers:
        if name == APPLIED_OFFSET_HEADER and value is not None:
            topic, _, offset = value.decode().rpartition(":")
            offsets[topic] = int(offset)
    return offsets
