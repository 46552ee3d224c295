"""Pauses and resumes a function on all its workers.

A function is paused while the compacted topic `NAME.sixfold-pause` has a `Pause` record. Only operators write that
topic, so one function cannot pause another. A paused worker commits its results and leaves its consumer group.

`pause` writes the record and then waits until the group has no members. A worker checks the record before it joins,
regularly while it runs, and after each assignment. So for a worker that joins at the same moment, either `pause` sees
the member, or the member sees the record before it handles an event.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from typing import NamedTuple

import msgspec

from sixfold import errors
from sixfold.bus import reader
from sixfold.bus.base import Bus, BusRejectedError, Cleanup, NewRecord, Offsets, TopicPartition, TopicSpec
from sixfold.concurrency.single_flight import SingleFlightLock
from sixfold.concurrency.waits import Wait
from sixfold.machine import clock as clocks
from sixfold.process import Process
from sixfold.topics import build_pause_spec

TIMEOUT_S = 120.0
"""How long `pause` waits for the workers. Kafka keeps a killed worker in its group until its session ends."""
POLL_INTERVAL_S = 0.1
WRITES_MAX = 2
"""The number of records that `pause` writes for a function that is not paused."""
GROW_COMMAND = "sixfold grow"
_KEY = b"pause"


class PausedError(errors.SixfoldError):
    """Ends a worker that got partitions although its function is paused."""


class UnfinishedRewind(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A rewind, an import or a move that has started to change offsets and tables."""

    command: str
    emptied_partitions: list[int]
    """Partition numbers whose tables may be partly empty."""
    resumes: bool
    """Whether the function was paused only for this rewind."""

    @property
    def is_growth(self) -> bool:
        """Whether rows may be in the wrong partition, so that only the same command can end the pause."""
        return self.command.startswith(GROW_COMMAND)


class Pause(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The record that pauses a function. It is stored as JSON. An unknown field may forbid resuming, so it is an error."""

    since_ms: int
    saved_offsets: bytes = b""
    """The result of `Bus.save_offsets`, because Kafka deletes the offsets of a group that has no members."""
    rewind: UnfinishedRewind | None = None
    command: str | msgspec.UnsetType = msgspec.UNSET
    """The command that has paused the function only for itself. After a kill, its repetition resumes the function."""


async def read(bus: Bus, name: str) -> Pause | None:
    """Returns the pause of the function `name`; None if it is not paused."""
    topic = build_pause_spec(name).name
    if not await bus.count_partitions([topic]):
        return None
    partition = TopicPartition(topic, 0)
    value = await _read_value(bus, partition, (await bus.written_offsets([partition]))[partition])
    try:
        return None if value is None else msgspec.json.decode(value, type=Pause)
    except msgspec.DecodeError as error:
        raise errors.SixfoldError(
            f"topic {topic} has a record that this version of `sixfold pause` did not write ({error}), so {name} stays "
            f"paused. If a newer version wrote it, use that version. Otherwise run `sixfold topics delete {topic}`"
        ) from error


async def read_version(bus: Bus, name: str) -> int:
    """Returns a number that increases by one with each `write` for the function `name`."""
    topic = build_pause_spec(name).name
    if not await bus.count_partitions([topic]):
        return 0
    partition = TopicPartition(topic, 0)
    return (await bus.written_offsets([partition]))[partition].end


async def _read_value(bus: Bus, partition: TopicPartition, offsets: Offsets) -> bytes | None:
    value = None
    if offsets.start < offsets.end:
        async with bus.assign([partition]) as consumer:
            async for records in reader.read_to_end(consumer, {partition: offsets.end}):
                value = records[-1].value
    return value


async def write(bus: Bus, name: str, state: Pause | None) -> None:
    """Stores the pause of the function `name`; None ends it. Creates the topic if necessary."""
    await create_compacted_topic(bus, build_pause_spec(name))
    await bus.publish([create_record(name, state)])


def create_record(name: str, state: Pause | None) -> NewRecord:
    """Returns the record that `write` publishes."""
    value = None if state is None else msgspec.json.encode(state)
    return NewRecord(build_pause_spec(name).name, value, _KEY, partition=0)


async def create_compacted_topic(bus: Bus, spec: TopicSpec) -> None:
    """Creates the topic `spec`. Raises UsageError if it exists with settings that would delete its records."""
    existing = (await bus.topics([spec.name])).get(spec.name)
    if existing is None:
        await bus.create_topics([spec])
    elif existing.cleanup is not Cleanup.COMPACT:
        raise errors.UsageError(
            f"topic {spec.name} deletes old records, expected cleanup.policy=compact; `sixfold topics apply` fixes it. "
            "If it has that policy, this user lacks DescribeConfigs on it"
        )


async def pause(
    bus: Bus,
    name: str,
    clock: clocks.Clock,
    *,
    timeout_s: float = TIMEOUT_S,
    command: str | msgspec.UnsetType = msgspec.UNSET,
) -> Pause:
    """Pauses the function `name`, and returns when all its workers have left their group. Idempotent.

    Raises SixfoldError if some have not left after `timeout_s`. The pause stays in effect.
    """
    state = await read(bus, name)
    if state is None:
        state = Pause(since_ms=clocks.now_ms(clock), saved_offsets=await bus.save_offsets(name), command=command)
        await write(bus, name, state)
    await wait_for_workers(bus, name, clock, timeout_s)
    state = await read(bus, name)  # a rewind may have started or finished during the wait
    if state is None:
        raise _resumed_error(name)
    await bus.restore_offsets(name, state.saved_offsets)
    rewind = state.rewind and msgspec.structs.replace(state.rewind, resumes=False)
    confirmed = Pause(
        since_ms=state.since_ms,
        saved_offsets=await bus.save_offsets(name),
        rewind=rewind,
        command=command if state.command == command else msgspec.UNSET,
    )
    await write(bus, name, confirmed)  # also if unchanged: a command that has paused the function must not resume it
    return confirmed


async def restore_if_overwritten(bus: Bus, name: str, clock: clocks.Clock, version: int) -> None:
    """Pauses the function `name` if the caller's one `write` since `version` may have replaced another command's pause.

    Kafka has no conditional write, so a command that resumes the function by itself checks afterwards.
    """
    if await read_version(bus, name) > version + 1:
        await pause(bus, name, clock)


async def wait_for_workers(bus: Bus, name: str, clock: clocks.Clock, timeout_s: float = TIMEOUT_S) -> None:
    """Waits until the group of the paused function `name` has no members. Raises SixfoldError after `timeout_s`."""
    deadline_s = clock.monotonic() + timeout_s
    with Wait(f"waiting for the workers of {name} to commit and stop") as wait:
        while members := await bus.list_members(name):
            wait.update(", ".join(members))
            if clock.monotonic() >= deadline_s:
                raise errors.SixfoldError(
                    f"the pause of {name} is stored, but these members of its group have not stopped within "
                    f"{timeout_s:g} s and may still handle events: {', '.join(members)}. Check their logs or stop "
                    f"them, then run `sixfold pause {name}` again"
                )
            await clock.sleep(POLL_INTERVAL_S)
            if await read(bus, name) is None:
                raise _resumed_error(name)


def _resumed_error(name: str) -> errors.SixfoldError:
    return errors.SixfoldError(f"{name} was resumed by another command before its workers had stopped")


async def resume(bus: Bus, name: str) -> Pause | None:
    """Ends the pause of the function `name`, and returns it; None if the function was not paused.

    First commits the offsets again that Kafka has deleted meanwhile. Raises UsageError after an unfinished rewind.
    """
    state = await read(bus, name)
    if state is None:
        return None
    if state.rewind is not None:
        raise errors.UsageError(
            f"{name} stays paused, because a command has not finished, and its offsets and tables may not match; "
            f"run it again: {state.rewind.command}"
        )
    await bus.restore_offsets(name, state.saved_offsets)
    await write(bus, name, None)
    return state


class _CachedPause(NamedTuple):
    offsets: Offsets
    is_paused: bool


class PauseReader:
    """Tells whether functions are paused. Get it with `process.resources.get(PauseReader)`.

    Concurrent callers share their requests, and a topic is read only when its offsets have changed.
    """

    def __init__(self, process: Process) -> None:
        self._bus = process.require_bus()
        self._lock = SingleFlightLock()
        self._requested: set[str] = set()
        self._cache: dict[str, _CachedPause] = {}
        self._rejections: dict[str, BusRejectedError] = {}

    async def is_paused(self, name: str) -> bool:
        """Whether the function `name` is paused. The result is never older than this call. Raises BusError."""
        topic = build_pause_spec(name).name
        self._requested.add(topic)
        async with self._lock:
            if topic in self._requested:
                await asyncio.sleep(0)  # other functions ask at the same moment
                topics, self._requested = self._requested, set()
                try:
                    await self._refresh(topics)
                except asyncio.CancelledError:
                    self._requested |= topics
                    raise
        if topic in self._rejections:
            raise self._rejections[topic]
        return topic in self._cache and self._cache[topic].is_paused

    def has_topic(self, name: str) -> bool:
        """Whether the pause topic of `name` exists, as of the last `is_paused`."""
        return build_pause_spec(name).name in self._cache

    def get_version(self, name: str) -> Offsets | None:
        """Returns a value that changes with each pause, rewind and resume of `name`, as of the last `is_paused`."""
        cached = self._cache.get(build_pause_spec(name).name)
        return cached.offsets if cached is not None and cached.offsets.end else None

    async def _refresh(self, topics: Collection[str]) -> None:
        """Updates the cache. A topic that this user may not read does not affect the others."""
        denied = self._rejections.keys() & topics
        for batch in filter(None, [sorted(set(topics) - denied), *([topic] for topic in sorted(denied))]):
            try:
                await self._read_changed(batch)
            except BusRejectedError as error:
                self._rejections.update(dict.fromkeys(batch, error))
                if len(batch) > 1:
                    await self._refresh(batch)

    async def _read_changed(self, topics: Collection[str]) -> None:
        existing = await self._bus.count_partitions(topics)
        ranges = await self._bus.written_offsets([TopicPartition(topic, 0) for topic in existing]) if existing else {}
        for partition, offsets in ranges.items():
            cached = self._cache.get(partition.topic)
            if cached is None or cached.offsets != offsets:
                value = await _read_value(self._bus, partition, offsets)
                self._cache[partition.topic] = _CachedPause(offsets, value is not None)
        for topic in topics:
            self._rejections.pop(topic, None)
            if topic not in existing:
                self._cache.pop(topic, None)
