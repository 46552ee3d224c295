"""Finds topics that only end like a function's own, such as another team's `pay.retry`. Patterns must match those.

A topic counts as a function's until its records prove the opposite. So an empty one is read once it has a record.
"""

from __future__ import annotations

from collections.abc import Collection

from sixfold.bus import changelog_topics, reader
from sixfold.bus.base import Bus, BusRejectedError, UnknownTopicError
from sixfold.declaration import key_by, topic_patterns
from sixfold.declaration.functions import BY_KEY_SUFFIX, PARTITIONERS_SUFFIX

SAMPLE_RECORDS = 20
_COMMON_SUFFIXES = (".dlq", ".retry", BY_KEY_SUFFIX, changelog_topics.SUFFIX)
_OWN_HEADER_PREFIXES = ("sixfold_dlq_", "sixfold_retry_", key_by.TIMESTAMP_HEADER)


async def classify(bus: Bus, names: Collection[str], patterns: Collection[str], is_foreign: dict[str, bool]) -> None:
    """Updates `is_foreign` for those of all topics `names` that match `patterns`. Each is read once. Raises BusError."""
    for topic in is_foreign.keys() - set(names):
        del is_foreign[topic]
    owners = changelog_topics.list_owners(names)
    for topic in topic_patterns.select((name for name in names if name.endswith(_COMMON_SUFFIXES)), *patterns):
        if topic in is_foreign or changelog_topics.parse_owner(topic) in owners:
            continue
        if (verdict := await _is_foreign(bus, topic)) is not None:
            is_foreign[topic] = verdict


async def _is_foreign(bus: Bus, topic: str) -> bool | None:
    """Returns None if that is not known yet."""
    try:
        partitions = await reader.list_partitions(bus, topic)
        ranges = await bus.written_offsets(partitions)
        filled = [partition for partition, (start, end) in ranges.items() if start < end]
        records = await reader.read_last_records(bus, await reader.end_offsets(bus, filled), SAMPLE_RECORDS)
        if not records:
            return None
        if topic.endswith(changelog_topics.SUFFIX):
            return await _is_foreign_changelog(bus, topic)
    except BusRejectedError, UnknownTopicError:
        return None
    return not any(name.startswith(_OWN_HEADER_PREFIXES) for record in records for name, _ in record.headers)


async def _is_foreign_changelog(bus: Bus, topic: str) -> bool | None:
    """Rows have no headers, so the other topics of a function must show it."""
    spec = (await bus.topics([topic])).get(topic)
    if spec is not None and not spec.cleanup.is_compacted:
        return True
    owner = changelog_topics.parse_owner(topic)
    # This raises BusRejectedError if an ACL may hide them.
    existing = await bus.count_partitions([owner + PARTITIONERS_SUFFIX, f"{owner}.dlq"])
    if owner + PARTITIONERS_SUFFIX in existing:
        return False
    return not existing or await _is_foreign(bus, f"{owner}.dlq")
