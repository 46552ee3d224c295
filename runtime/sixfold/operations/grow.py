"""Keeps the state of a function after partitions were added to its input.

Tables keep their number of partitions. So the function must read the grown topics through `NAME.by-key`, with the old
number, and under the events' own keys. `keep_state` creates that topic, and moves the function's positions to
`NAME.key-by`. It only reads the function's own group, and its last step is one commit. So it can be repeated.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping

import msgspec

from sixfold import errors, topics
from sixfold.bus import reader
from sixfold.bus.base import Bus, TopicPartition
from sixfold.concurrency.waits import Wait
from sixfold.declaration import key_by
from sixfold.declaration.event_options import Broadcast, NewKey
from sixfold.declaration.functions import NAMED_TIMERS_TABLE, AnyFunction
from sixfold.operations import rewind
from sixfold.process import Process
from sixfold.state import declarations
from sixfold.worker import changes, key_by_offsets, pause
from sixfold_events import Event

_GUIDE = "docs/guides/co-partitioning.md shows how to build the state again"


class Growth(msgspec.Struct, frozen=True, kw_only=True):
    """The result of `keep_state`."""

    function: str
    partitions: int
    """Of the function's tables."""
    topics: dict[str, int]
    """The topics that have grown, with their number of partitions."""
    key_by: dict[str, str]
    """What the function's `key_by=` still needs: the field for the name of each class."""


async def keep_state(process: Process, function: AnyFunction) -> Growth:
    """Prepares a stopped or paused function to read its grown topics with `key_by=`. It may already declare that.

    `process.topology` must have its application. Raises UsageError if its state cannot be kept in this way.
    """
    bus = process.require_bus()
    name = function.name
    if function.extension is not None or function.topic_patterns or function.raw_topics:
        raise errors.UsageError(f"{name} cannot have key_by=, so its state cannot be kept; {_GUIDE}")
    count = await _count_state_partitions(bus, function)
    inputs = await bus.count_partitions({item.topic for item in declarations.list_inputs(function)})
    started = {partition.topic for partition in await bus.committed(name)} | _list_direct_topics(function)
    grown = {topic: partitions for topic, partitions in inputs.items() if partitions > count and topic in started}
    if not grown:
        raise errors.UsageError(
            f"expected that {name} reads a topic with more than the {count} partitions of its state, found none"
        )
    keys = {cls: _select_key(function, cls) for cls in function.on if cls.__event__.topic in grown}
    target = dataclasses.replace(function, key_by={**function.key_by, **keys})
    if pending := await _list_unmoved_topics(bus, target, grown):
        for group in (name, name + key_by.SUFFIX):
            await rewind.check_stopped(bus, group, process.clock)
        if state := await pause.read(bus, name):
            await bus.restore_offsets(name, state.saved_offsets)
        await _create_by_key_topic(bus, target, count)
        partitions = [TopicPartition(topic, number) for topic in pending for number in range(grown[topic])]
        with Wait(f"copying the offsets of {name}"):
            await key_by_offsets.move(process, target, partitions, count)
    fields = {cls.__name__: str(field) for cls, field in keys.items() if cls not in function.key_by}
    return Growth(function=name, partitions=count, topics=grown, key_by=fields)


async def check_rebuild(bus: Bus, function: AnyFunction) -> None:
    """Raises UsageError if `NAME.by-key` lacks the earlier events of the function, so that a rewind would miss them."""
    copied = {cls.__event__.topic for cls in function.key_by} - _list_direct_topics(function)
    committed = await changes.read_progress(bus, function.name)
    if grown := sorted({tp.topic for tp in committed if tp.topic in copied}):
        raise errors.UsageError(
            f"{function.by_key_topic} lacks the events that {function.name} has read directly from {', '.join(grown)}, "
            "so a rewind cannot build its tables again. Correct rows with `sixfold tables export` and `sixfold tables "
            "import`, or use a new name= if the input still has all events. Emptying the tables needs --force"
        )


def _list_direct_topics(function: AnyFunction) -> set[str]:
    return {item.topic for item in declarations.list_inputs(function) if not item.is_copied}


async def _count_state_partitions(bus: Bus, function: AnyFunction) -> int:
    """Prefers tables with rows. For one that does not exist, the embedded log counts the partitions with an offset."""
    tables = (*function.tables, NAMED_TIMERS_TABLE)
    counts = {table: await bus.count_table_partitions(function.name, table) for table in tables}
    if not any(counts.values()):
        raise errors.UsageError(f"{function.name} has no tables or named timers on this bus; start it again")
    for table in sorted(tables, key=counts.__getitem__):
        for number in range(counts[table]):
            if await bus.read_rows(function.name, table, number, limit=1):
                return counts[table]
    return max(counts.values())


def _select_key(function: AnyFunction, cls: type[Event]) -> NewKey:
    own_key = cls.__event__.key
    field = function.key_by.get(cls, own_key)
    if own_key is None and field is not None and not isinstance(field, Broadcast):
        return field
    if cls.__event__.is_plain:
        raise errors.UsageError(
            f"expected a key_by= that gives the records of {cls.__name__} their present key, found none; add "
            f"key_by=lambda value, record: record.key, and repeat the command. If the records have no key, {_GUIDE}"
        )
    if not isinstance(field, str) or field != own_key:
        raise errors.UsageError(
            f"expected the field that is the key of {cls.__name__}'s records, found {field!r}; name it with key= in "
            f"the class, and not differently in key_by=. If the records have no key, {_GUIDE}"
        )
    return field


async def _list_unmoved_topics(bus: Bus, target: AnyFunction, grown: Mapping[str, int]) -> list[str]:
    """Returns the topics that `NAME.key-by` does not copy yet. Raises UsageError if it copies only a part of one."""
    texts = await bus.committed_metadata(target.name + key_by.SUFFIX)
    moved = {partition.topic: text for partition, text in texts.items() if declarations.decode_keys(text)}
    for topic in moved.keys() & grown.keys():
        expected = declarations.decode_keys(declarations.encode_keys(target, topic))
        if declarations.decode_keys(moved[topic]) != expected:
            raise errors.UsageError(f"{target.name} has read only a part of {topic} with key_by=; {_GUIDE}")
    return [topic for topic in grown if topic not in moved]


async def _create_by_key_topic(bus: Bus, target: AnyFunction, count: int) -> None:
    """A start with `key_by=` may have created the topic with the new number of partitions. It is still empty then."""
    name = target.by_key_topic
    partitions = await changes.list_partitions(bus, name)
    if len(partitions) == count:
        return
    if any((await reader.end_offsets(bus, partitions)).values()):
        raise errors.UsageError(
            f"expected {count} partitions in {name}, found {len(partitions)} with records; {_GUIDE}"
        )
    if partitions:
        await bus.delete_topic(name)
    sources = await bus.topics({item.topic for item in declarations.list_inputs(target)})
    await bus.create_topics([msgspec.structs.replace(topics.build_by_key_spec(target, sources), partitions=count)])
