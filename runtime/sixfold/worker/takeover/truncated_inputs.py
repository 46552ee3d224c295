"""Finds inputs that had lost their first events before a function with tables first read them.

The worker notes such a topic in the metadata of its offsets. So `doctor` finds it later without reading a table.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

from sixfold.bus import offset_metadata, reader
from sixfold.bus.base import Bus, Cleanup, TopicPartition
from sixfold.declaration import key_by, topic_patterns
from sixfold.declaration.functions import AnyFunction
from sixfold.state import stored_declarations
from sixfold.worker.takeover import declaration_check

ADVICE = (
    "if another function has the state, copy it with `sixfold tables export` and `sixfold tables import`; "
    "to accept the loss, set start= to a time"
)


def describe(topic: str, first_offset: int) -> str:
    """Returns the warning for one topic."""
    return (
        f"its tables lack the first events of {topic}: at its first read, a partition starts at offset {first_offset}"
    )


def list_patterns(function: AnyFunction) -> list[str]:
    """Returns the topics and patterns that the group of `function` must read from offset 0 for complete tables."""
    target = function.target if isinstance(function, key_by.KeyByFunction) else function
    if not target.tables or target.extension is not None or target.start.at != "earliest":
        return []
    inputs = stored_declarations.list_inputs(target)
    return sorted({item.topic for item in inputs if declaration_check.get_group(target.name, item) == function.name})


def decode(function: AnyFunction, texts: Mapping[TopicPartition, str]) -> dict[str, int]:
    """Returns the first offsets that the metadata `texts` has noted, by topic."""
    patterns = list_patterns(function)
    first_offsets = {}
    for partition, text in texts.items():
        offset = offset_metadata.decode_time(offset_metadata.TRUNCATED_PREFIX, text)
        if offset and topic_patterns.is_match(partition.topic, *patterns):
            first_offsets[partition.topic] = offset
    return first_offsets


async def select_new(bus: Bus, function: AnyFunction, starts: Mapping[TopicPartition, int]) -> dict[str, int]:
    """Returns, by topic, a first offset above 0 of a partition in `starts` that `function` has not read before."""
    patterns = list_patterns(function)
    partitions = [tp for tp, offset in starts.items() if offset and topic_patterns.is_match(tp.topic, *patterns)]
    if not partitions:
        return {}
    committed = await bus.committed(function.name)
    first_offsets = {tp.topic: starts[tp] for tp in partitions if tp not in committed}
    if not first_offsets:
        return {}
    # Compaction keeps the last record of each key, and moves the first offset on the embedded log.
    specs = await bus.topics(sorted(first_offsets))
    return {topic: first_offsets[topic] for topic, spec in specs.items() if spec.cleanup is not Cleanup.COMPACT}


async def list_compaction_warnings(bus: Bus, function: AnyFunction, topics: Collection[str]) -> list[str]:
    """Returns a warning for each of `topics` that is compacted, has records, and that `function` has not read before.

    A function that gets tombstones keeps the newest value of each key, so it loses nothing.
    """
    target = function.target if isinstance(function, key_by.KeyByFunction) else function
    patterns = list_patterns(function)
    names = {topic for topic in topics if topic_patterns.is_match(topic, *patterns)}
    if target.tombstones or not names:
        return []
    names -= {partition.topic for partition in await bus.committed(function.name)}
    specs = await bus.topics(sorted(names)) if names else {}
    compacted = [spec for spec in specs.values() if spec.cleanup.is_compacted]
    partitions = [TopicPartition(spec.name, number) for spec in compacted for number in range(spec.partitions)]
    ends = await reader.end_offsets(bus, partitions) if partitions else {}
    filled = {partition.topic for partition, end in ends.items() if end}
    return [
        f"its tables may lack earlier events of {topic}, which is compacted: the newest value of each key is right, "
        "but a count or a sum is not"
        for topic in sorted(filled)
    ]


async def list_warnings(bus: Bus, function: AnyFunction) -> list[str]:
    """Checks `function` from outside its group, before or after its first start."""
    first_offsets: dict[str, int] = {}
    warnings = []
    for part in key_by.expand([function]):
        for pattern in list_patterns(part):
            starts = await declaration_check.find_starts(bus, part.name, pattern, function.start)
            first_offsets |= await select_new(bus, part, starts)
            first_offsets |= decode(part, await bus.committed_metadata(part.name))
            warnings += await list_compaction_warnings(bus, part, {partition.topic for partition in starts})
    return [describe(topic, offset) for topic, offset in sorted(first_offsets.items())] + warnings
