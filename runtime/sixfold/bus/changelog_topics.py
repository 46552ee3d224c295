"""Names and settings of changelogs, the compacted topics that store a group's tables on Kafka. Imports no back end."""

from __future__ import annotations

import fnmatch
import hashlib
import os
import re
from collections.abc import Iterable

from sixfold import errors
from sixfold.bus import validation
from sixfold.bus.base import Cleanup, TopicSpec

SUFFIX = ".changelog"
ACCEPT_TRUNCATED = "SIXFOLD_ACCEPT_TRUNCATED"
"""Changelogs and other compacted topics that may start after offset 0: names or patterns with `*`, separated by commas.
Functions then continue with the records that are left, instead of stopping."""

COMPACTION_LAG_MS_MAX = 24 * 3600 * 1000
"""A changelog's `max.compaction.lag.ms`. Kafka compacts a partition's last segment only after a further write."""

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
    return f"{format_group_prefix(group)}{table}{SUFFIX}"


def build_topic_spec(name: str, partitions: int) -> TopicSpec:
    """Settings of a changelog: the newest record of each key is kept forever."""
    return TopicSpec(name=name, partitions=partitions, cleanup=Cleanup.COMPACT, retention_ms=None)


def parse_table_name(group: str, topic: str) -> str | None:
    """The table whose changelog is `topic`; None if it does not belong to this group."""
    prefix = format_group_prefix(group)
    if not (topic.startswith(prefix) and topic.endswith(SUFFIX)):
        return None
    name = topic[len(prefix) : -len(SUFFIX)]
    try:
        validation.check_table_name(name)
    except errors.UsageError:
        return None
    return name


def parse_owner(topic: str) -> str:
    """Returns the group that would have the changelog, dead-letter or retry topic `topic`."""
    return topic.removesuffix(SUFFIX).rpartition(".")[0]


def list_owners(topics: Iterable[str]) -> set[str]:
    """Returns the functions that a name such as `NAME.sixfold-partitioners` among `topics` reveals."""
    return {topic.rpartition(".sixfold-")[0] for topic in topics if ".sixfold-" in topic}


def is_truncation_accepted(topic: str) -> bool:
    """Whether the operator has accepted that the first records of the compacted `topic` are gone."""
    return any(
        fnmatch.fnmatchcase(topic, pattern.strip()) for pattern in os.environ.get(ACCEPT_TRUNCATED, "").split(",")
    )
