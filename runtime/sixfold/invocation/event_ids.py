"""`ctx.event_id`: an id that differs whenever two events differ, for systems that know nothing else about them.

Sixfold's own ids are unique. An id that a producer has chosen is unique only within its source, and a position only until
its topic is created again. So these get a suffix. Headers and derived ids use `Effects.event_id`, which has none.

Version 0.1.0 gave no suffix, and a record that it may have delivered keeps its id in each later delivery, retry, redrive
and rewind. So each committed offset has the first offset whose id has a suffix. If version 0.1.0 has committed the offsets
of a topic, they lack it, and the present ends of the partitions are adopted. A deleted topic takes its offsets with it.
"""

from __future__ import annotations

import hashlib
import re
import zlib
from collections.abc import Mapping

from sixfold.bus import binding, offset_metadata
from sixfold.bus.base import Bus, TopicPartition
from sixfold.declaration import key_by
from sixfold.invocation.effects import Effects
from sixfold.state.deduplication import build_shared_identity

PREFIX = "ids-from:"
"""Part of an offset's metadata with the first offset whose id has a suffix."""
_OWN_IDENTITY = re.compile(rb"/(functions/.*|apps/.*|outboxes/.*|cli|dashboard|invoke|test)\0[0-9a-f]{32}")


def format_id(effects: Effects) -> str:
    """Returns the id of the handled event."""
    record = effects.record
    first_offsets = effects.process.first_suffixed_offsets.get(effects.function.name, {})
    if record.offset < first_offsets.get(TopicPartition(record.topic, record.partition), 0):
        return effects.event_id
    attributes = effects.attributes
    if not attributes.id:  # an import of history can repeat a timestamp too
        return f"{binding.format_position_id(record)}-{zlib.crc32((record.key or b'') + (record.value or b'')):08x}"
    identity = f"{attributes.source}\0{attributes.id}".encode()
    if not attributes.source or _OWN_IDENTITY.fullmatch(identity):
        return attributes.id
    original = key_by.restore_original(effects.function, record)
    scope = build_shared_identity(original, identity) or identity
    return f"{attributes.id}-{hashlib.blake2b(scope, digest_size=8).hexdigest()}"


async def read_first_offsets(bus: Bus, group: str) -> dict[TopicPartition, int]:
    """Returns the first offset with a suffix for each partition of the topics that version 0.1.0 has read."""
    texts = await bus.committed_metadata(group)
    stored = {tp: offset_metadata.decode_time(PREFIX, text) for tp, text in texts.items() if is_stored(text)}
    committed = await bus.committed(group) if len(stored) < len(texts) else {}
    topics = {tp.topic for tp, text in texts.items() if stored.get(tp, text or committed.get(tp))}
    if not topics:
        return {}
    counts = await bus.count_partitions(sorted(topics))
    partitions = [TopicPartition(topic, number) for topic, count in counts.items() for number in range(count)]
    unknown = [partition for partition in partitions if partition not in stored]
    ranges = await bus.written_offsets(unknown) if unknown else {}
    return {tp: stored[tp] if tp in stored else ranges[tp].end for tp in partitions}


def is_stored(metadata: str) -> bool:
    return bool(offset_metadata.get_part(PREFIX, metadata))


def add_part(metadata: str, partition: TopicPartition, first_offsets: Mapping[TopicPartition, int]) -> str:
    """Returns the `metadata` for an offset of `partition`, with its entry of `read_first_offsets`."""
    if is_stored(metadata):
        return metadata
    return ";".join(filter(None, (metadata, f"{PREFIX}{first_offsets.get(partition, 0)}")))
