"""Gives a function with state more partitions, while its producers continue.

The partitions go to `NAME.by-key`, because Sixfold can pause its only writer, `NAME.key-by`. The steps are:

1. Pause both, with the marker of an unfinished command, and check again that all state can move.
2. If NAME has read a topic itself, let `NAME.key-by` continue there. NAME then needs `key_by=`, and stays paused.
3. Add partitions to `NAME.by-key` and to the tables.
4. Append each copy that NAME has not handled to its new partition. NAME cannot finish them first: with time order, it
   waits for the paused `NAME.key-by`.
5. Set the offsets before these copies, move the rows (`tables/splitting.py`), and delete the older copies.

Each step can be repeated. What the next one would overwrite is stored on the bus first, as a `Growth`.
"""

from __future__ import annotations

import contextlib
import dataclasses
import datetime
import functools
from collections.abc import AsyncGenerator, Awaitable, Callable

import msgspec

from sixfold import errors, topics
from sixfold.bus import offset_metadata, reader
from sixfold.bus.base import (
    Bus,
    BusRejectedError,
    BusUnavailableError,
    NewRecord,
    OffsetAndMetadata,
    Record,
    TopicPartition,
)
from sixfold.bus.partitioner import NULL_KEY_PARTITION, PARTITIONERS
from sixfold.concurrency.waits import Wait
from sixfold.declaration import key_by
from sixfold.declaration.event_options import Broadcast, NewKey
from sixfold.declaration.functions import INTERNAL_TABLES, NAMED_TIMERS_TABLE, AnyFunction
from sixfold.machine import clock as clocks
from sixfold.machine import times
from sixfold.operations import importing, rewind
from sixfold.operations.tables import row_store, splitting, writer
from sixfold.operations.tables.snapshot import Handled, Revision, Snapshot, unfinished_error
from sixfold.process import Process
from sixfold.state import stored_declarations
from sixfold.state.partitioners import Growth, Partitioners
from sixfold.worker.control import pause
from sixfold.worker.failures.dead_letters import DeadLetters
from sixfold.worker.takeover import declaration_check, key_by_offsets
from sixfold_events import Event

_GUIDE = "docs/guides/co-partitioning.md shows how to build the state again"
_INHERITED_PARTS = (offset_metadata.FLOOR_PREFIX, offset_metadata.FRONTIER_PREFIX)
_TRANSACTION_WAIT_S = 120.0
"""The transaction of a killed `NAME.key-by` stays open until it expires."""
_WARNINGS = (
    "Earlier exports then serve neither a repair nor an import, so export again.",
    "A rewind can then neither go back to an earlier time, nor build the tables again.",
)


class Plan(msgspec.Struct, frozen=True, kw_only=True):
    """What a growth changes."""

    function: str
    old_partitions: int
    partitions: int
    copied_topics: list[str]
    """The topics that the function has read itself so far."""
    key_by: dict[str, str]
    """What the function's `key_by=` still needs: the field for the name of each class."""
    warnings: tuple[str, ...] = _WARNINGS


async def grow(process: Process, function: AnyFunction, partitions: int, *, dry_run: bool = False) -> Plan:
    """Spreads the state of `function` over `partitions`. `process.topology` must have its application.

    Raises UsageError before any change. After another error or a kill, repeat the call.
    """
    bus = process.require_bus()
    name = function.name
    importing.check_function(function)
    has_events = topics.has_partitioners_topic(function) and not function.raw_topics
    if function.extension is not None or function.topic_patterns or not has_events:
        raise errors.UsageError(f"expected a function with state that can have key_by=, found {name}; {_GUIDE}")
    command = f"{pause.GROW_COMMAND} {name} --partitions {partitions}"
    copier = name + key_by.SUFFIX
    with row_store.open_database() as database:
        steps = _Steps(process, function, partitions, command, await Snapshot.take(database, bus, function))
        is_repeated = any([await _has_marker(bus, group, command) for group in (name, copier)])
        if dry_run or not is_repeated:  # a repeated command that is rejected must still end its pauses
            await steps.check()
            if dry_run:
                return steps.plan
            if steps.plan.old_partitions == partitions and not steps.plan.copied_topics:
                return msgspec.structs.replace(steps.plan, warnings=())

        for group in (copier, name):
            await _mark(bus, group, command, process.clock)
        await _finish(bus, name, process.clock, steps.write)
        await _finish(bus, copier, process.clock, functools.partial(_renew_offsets, bus, copier))
    if steps.rejection is not None:
        raise steps.rejection
    return steps.plan


async def _has_marker(bus: Bus, name: str, command: str) -> bool:
    state = await pause.read(bus, name)
    if state and state.rewind and state.rewind.command != command:
        raise unfinished_error(name, state.rewind)
    return bool(state and state.rewind)


async def _mark(bus: Bus, name: str, command: str, clock: clocks.Clock) -> None:
    """Pauses `name` with a single write, so that a repeated command knows whether to resume it."""
    if not await _has_marker(bus, name, command):
        state = await pause.read(bus, name)
        marker = pause.UnfinishedRewind(command=command, emptied_partitions=[], resumes=state is None)
        state = state or pause.Pause(since_ms=clocks.now_ms(clock), saved_offsets=await bus.save_offsets(name))
        await pause.write(bus, name, msgspec.structs.replace(state, rewind=marker))


async def _finish(bus: Bus, name: str, clock: clocks.Clock, write: Callable[[], Awaitable[None]]) -> None:
    version = await pause.read_version(bus, name)
    marker = (await _read_pause(bus, name)).rewind
    assert marker is not None
    await writer.run_paused(bus, name, clock, marker, write, version=version)


async def _read_pause(bus: Bus, name: str) -> pause.Pause:
    state = await pause.read(bus, name)
    if state is None or state.rewind is None:
        raise errors.UsageError(f"another command has resumed or changed {name} meanwhile; run this one again")
    return state


async def _renew_offsets(bus: Bus, name: str) -> None:
    """Kafka deletes the offsets of a group that stays paused for long, as after a kill."""
    state = await _read_pause(bus, name)
    await bus.restore_offsets(name, state.saved_offsets)
    await pause.write(bus, name, msgspec.structs.replace(state, saved_offsets=await bus.save_offsets(name)))


class _Steps:
    """One run of the command."""

    plan: Plan
    """`check` sets it."""

    def __init__(self, process: Process, function: AnyFunction, partitions: int, command: str, live: Snapshot) -> None:
        self.rejection: errors.SixfoldError | None = None
        """Why `write` has not begun."""
        self._process = process
        self._bus = process.require_bus()
        self._function = function
        self._topic = function.by_key_topic
        self._partitions = partitions
        self._command = command
        self._live = live
        self._partitioners = Partitioners(self._bus, function)

    async def check(self) -> None:
        """Sets `plan`, and computes the new rows. Raises UsageError."""
        function = self._function
        live = self._live
        await live.update()
        growth = await self._read_unfinished()
        if live.problem and not (growth and growth.starts):  # on Kafka, an unfinished step 5 looks like a damage
            raise errors.UsageError(live.problem)
        live.check_has_all_tables()
        count = len(growth.ends) if growth else await self._count_partitions()
        self._target, copied_topics = await _add_key_by(self._bus, function)
        fields = {cls.__name__: str(key) for cls, key in self._target.key_by.items() if cls not in function.key_by}
        self.plan = Plan(
            function=function.name,
            old_partitions=count,
            partitions=self._partitions,
            copied_topics=copied_topics,
            key_by=fields,
        )

        self._select = PARTITIONERS[self._partitioners.names[0]]
        self._writes = writer.Writes(live, clocks.now_ms(self._process.clock))
        if count < self._partitions:
            if growth is None:
                await self._check_movable()
            with Wait(f"dividing the state of {function.name}"):
                await splitting.Splitter(function, self._writes, self._select, count, self._partitions).split()

    async def _read_unfinished(self) -> Growth | None:
        """A growth has begun when its topic has the new partitions. Until then, the function can still continue."""
        await self._partitioners.load()
        growth = self._partitioners.growth
        count = len(await declaration_check.list_partitions(self._bus, self._topic))
        if growth is None or growth.finished_ms or growth.partitions != count:
            return None
        if growth.partitions != self._partitions:
            raise errors.UsageError(f"an earlier command has not finished; run it with --partitions {count}")
        return growth

    async def _count_partitions(self) -> int:
        """Returns over how many partitions the keys are spread. A start after added partitions may have used more."""
        name = self._function.name
        tables = self._function.tables or (NAMED_TIMERS_TABLE,)
        counts = {table: count for table in tables if (count := await self._bus.count_table_partitions(name, table))}
        if not counts:
            raise errors.UsageError(f"{name} has no tables or named timers on this bus; start it again")
        used = max([*counts.values(), *(number + 1 for number in self._live.numbers)])
        count = min((await self._bus.create_tables(name, list(counts), min(counts.values()))).values())
        if self._partitions % count or self._partitions < used:
            raise errors.UsageError(
                f"expected a multiple of the {count} partitions of the state of {name}, and at least {used}, "
                f"found --partitions {self._partitions}"
            )
        return count

    async def _check_movable(self) -> None:
        function = self._function
        if function.shared_tables or function.broadcast_types or function.every is not None:
            raise errors.UsageError(
                f"expected that all state of {function.name} belongs to keys, found a shared table, a schedule, or ALL "
                f"or PER_PARTITION in key_by=; {_GUIDE}"
            )
        async with DeadLetters(self._bus, function) as letters:
            has_failures = await letters.has_waiting()
        retry_ends = await reader.written_end_offsets(
            self._bus, await declaration_check.list_partitions(self._bus, function.retry_topic)
        )
        for partition, end in retry_ends.items():
            async with contextlib.aclosing(self._read_unhandled(partition, end)) as pages:
                has_failures |= bool(await anext(pages, None))
        if has_failures:
            raise splitting.waiting_retries_error(function)
        for partition, entry in self._live.offsets.items():
            if offset_metadata.decode_batch(entry.metadata):
                raise errors.UsageError(f"{function.name} has an unfinished repeatable batch; pause it between two")
            if partition.topic == self._topic and entry.offset < (await self._bus.offsets(partition)).start:
                raise errors.UsageError(f"{self._topic} has deleted unhandled events; first start {function.name}")

    async def _read_unhandled(self, partition: TopicPartition, end: int) -> AsyncGenerator[list[Record]]:
        entry = self._live.offsets.get(partition, OffsetAndMetadata(0))
        handled = Handled(partition, entry, self._live.rows)
        start = max(entry.offset, (await self._bus.offsets(partition)).start)
        if start >= end:
            return
        async with self._bus.assign([partition]) as consumer:
            await consumer.seek(partition, start)
            async for records in reader.read_to_end(consumer, {partition: end}, stalled_s=_TRANSACTION_WAIT_S):
                if unhandled := [record for record in records if record.offset < end and record not in handled]:
                    yield unhandled

    async def write(self) -> None:
        """Does the steps that are left. The function's workers must have stopped."""
        bus = self._bus
        function = self._function
        copier = function.name + key_by.SUFFIX
        await pause.wait_for_workers(bus, copier, self._process.clock)
        for group in (function.name, copier):
            await _renew_offsets(bus, group)
        try:
            await self.check()
            growth = await self._read_unfinished() or await self._begin()
        except (errors.UsageError, errors.DeclarationError, BusRejectedError) as error:
            if await self._read_unfinished():
                raise
            self.rejection = error
            return

        await self._add_partitions(function.retry_topic)
        await bus.create_tables(function.name, function.tables, self._partitions)
        await bus.add_table_partitions(function.name, (*function.tables, *INTERNAL_TABLES), self._partitions)
        if len(growth.ends) < self._partitions and not growth.starts:
            growth = msgspec.structs.replace(growth, starts=await self._copy_unhandled(growth))
            await self._partitioners.store(growth)
        await self._move_state(growth)
        await self._partitioners.store(msgspec.structs.replace(growth, finished_ms=clocks.now_ms(self._process.clock)))

    async def _begin(self) -> Growth:
        bus = self._bus
        name = self._function.name
        count = self.plan.old_partitions
        await _create_by_key_topic(bus, self._target, count)
        if self.plan.copied_topics:
            await pause.pause(bus, name, self._process.clock)  # the running code lacks key_by=, so it must not continue
            partitions = [
                tp for topic in self.plan.copied_topics for tp in await declaration_check.list_partitions(bus, topic)
            ]
            with Wait(f"copying the offsets of {name}"):
                await key_by_offsets.move(self._process, self._target, partitions, count)
            await _renew_offsets(bus, name + key_by.SUFFIX)

        growth = Growth(partitions=self._partitions, ends=await self._read_ends(count))
        await bus.create_topics([topics.build_partitioners_spec(name)])
        await self._partitioners.store(growth)
        await self._add_partitions(self._topic)
        return growth

    async def _add_partitions(self, topic: str) -> None:
        spec = (await self._bus.topics([topic])).get(topic)
        if spec is not None and spec.partitions < self._partitions:
            await self._bus.alter_topic(msgspec.structs.replace(spec, partitions=self._partitions))

    async def _read_ends(self, count: int) -> list[int]:
        partitions = [TopicPartition(self._topic, number) for number in range(count)]
        offsets = await self._bus.written_offsets(partitions)
        return [offsets[partition].end for partition in partitions]

    async def _copy_unhandled(self, growth: Growth) -> list[int]:
        """Returns the offset of the first new copy in each partition. Those of an interrupted attempt are below it."""
        starts = await self._read_ends(self._partitions)
        count = 0
        with Wait(f"moving the waiting events of {self._function.name}", lambda: f"{count:,} events"):
            for number, end in enumerate(growth.ends):
                async for records in self._read_unhandled(TopicPartition(self._topic, number), end):
                    await self._bus.publish([self._build_copy(record) for record in records])
                    count += len(records)
        if sum(await self._read_ends(self._partitions)) != sum(starts) + count:
            raise BusUnavailableError(f"another program has written to {self._topic} meanwhile; stop it")
        return starts

    def _build_copy(self, record: Record) -> NewRecord:
        number = NULL_KEY_PARTITION if record.key is None else self._select(record.key, self._partitions)
        return NewRecord(self._topic, record.value, record.key, record.headers, number, record.timestamp_ms)

    async def _move_state(self, growth: Growth) -> None:
        live = self._live
        offsets = dict(live.offsets)
        for number, start in enumerate(growth.starts):
            parent = live.offsets.get(TopicPartition(self._topic, number % len(growth.ends)), OffsetAndMetadata(0))
            parts = [part for part in parent.metadata.split(";") if part.startswith(_INHERITED_PARTS)]
            offsets[TopicPartition(self._topic, number)] = OffsetAndMetadata(start, ";".join(parts))
        time_ms = max(clocks.now_ms(self._process.clock), live.revision.time_ms + 1)
        numbers = {partition.partition for partition in offsets}
        self._writes.put_revision(self._function.tables, numbers, Revision(time_ms=time_ms, command=self._command))
        await self._writes.commit(self._bus, offsets)
        for number, start in enumerate(growth.starts):
            await self._bus.delete_records(TopicPartition(self._topic, number), start)


async def check_rewind(bus: Bus, function: AnyFunction, request: rewind.Request) -> None:
    """Raises UsageError if `NAME.by-key` lacks the earlier events of the function, so that a rewind would miss them."""
    if not function.key_by:
        return
    partitioners = Partitioners(bus, function)
    await partitioners.load()
    grown_ms = partitioners.growth.finished_ms if partitioners.growth else 0
    is_before = isinstance(request.target, datetime.datetime) and times.to_unix_ms(request.target) < grown_ms
    if grown_ms and (is_before or request.target == "earliest" or request.tables == "empty"):
        raise errors.UsageError(
            f"{function.by_key_topic} lacks the events before `sixfold grow` of {times.format_time(grown_ms)}, so a rewind "
            "can neither repeat them nor build the tables again. Name a later time, or correct rows with `sixfold tables "
            "import`. A rewind without those events needs --force"
        )

    copied = {cls.__event__.topic for cls in function.key_by} - _list_direct_topics(function)
    committed = await declaration_check.read_progress(bus, function.name) if request.tables == "empty" else {}
    if grown := sorted({tp.topic for tp in committed if tp.topic in copied}):
        raise errors.UsageError(
            f"{function.by_key_topic} lacks the events that {function.name} has read directly from {', '.join(grown)}, "
            "so a rewind cannot build its tables again. Correct rows with `sixfold tables export` and `sixfold tables "
            "import`, or use a new name= if the input still has all events. Emptying the tables needs --force"
        )


def _list_direct_topics(function: AnyFunction) -> set[str]:
    return {item.topic for item in stored_declarations.list_inputs(function) if not item.is_copied}


async def _add_key_by(bus: Bus, function: AnyFunction) -> tuple[AnyFunction, list[str]]:
    """Returns `function` with all its types in `key_by=`, and the topics that `NAME.key-by` does not copy yet."""
    name = function.name
    texts = await bus.committed_metadata(name + key_by.SUFFIX)
    copied = {partition.topic: text for partition, text in texts.items() if stored_declarations.decode_keys(text)}
    inputs = {item.topic for item in stored_declarations.list_inputs(function)}
    read = inputs & {partition.topic for partition in await bus.committed(name)}
    direct = (read - copied.keys()) | _list_direct_topics(function)
    keys = {cls: _select_key(function, cls) for cls in function.on if cls.__event__.topic in direct}
    target = dataclasses.replace(function, key_by={**function.key_by, **keys})
    for topic in sorted(direct & copied.keys()):
        if stored_declarations.decode_keys(copied[topic]) != stored_declarations.decode_keys(
            stored_declarations.encode_keys(target, topic)
        ):
            raise errors.UsageError(f"{name} has read only a part of {topic} with key_by=; {_GUIDE}")
    return target, sorted(direct - copied.keys())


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


async def _create_by_key_topic(bus: Bus, target: AnyFunction, count: int) -> None:
    """A start with `key_by=` may have created the topic with the new number of partitions. It is still empty then."""
    name = target.by_key_topic
    partitions = await declaration_check.list_partitions(bus, name)
    if len(partitions) == count:
        return
    if any((await reader.end_offsets(bus, partitions)).values()):
        raise errors.UsageError(
            f"expected {count} partitions in {name}, found {len(partitions)} with records; {_GUIDE}"
        )
    if partitions:
        await bus.delete_topic(name)
    sources = await bus.topics({item.topic for item in stored_declarations.list_inputs(target)})
    await bus.create_topics([msgspec.structs.replace(topics.build_by_key_spec(target, sources), partitions=count)])
