"""Counts the waiting dead letters of all functions, also of those that no longer run."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from sixfold import topics
from sixfold.bus import reader
from sixfold.bus.base import TopicPartition
from sixfold.catalog import Catalog
from sixfold.declaration.functions import HANDLED_SUFFIX, AnyFunction
from sixfold.gateway.function_monitor import FunctionMonitor
from sixfold.gateway.function_status import find_last_reports
from sixfold.process import Process
from sixfold.worker.failures import dead_letters
from sixfold.worker.failures.error_groups import ErrorGroups

CACHE_TTL_S = 2.0
_COUNT_AGE_S_MAX = 30.0
"""A topic can lose and gain the same number of records, so its size does not show each change."""


class WaitingLetters(NamedTuple):
    """The dead letters of a function that were neither redriven nor discarded."""

    function: AnyFunction
    """A placeholder, unless the catalog has the function."""
    number: int
    error: str
    """The most frequent one."""
    has_one_error: bool
    since_ms: int | None
    retention_ms: int | None


@dataclass
class _Count:
    """What is known of one function's dead letters."""

    summary: dead_letters.Summary = field(default_factory=dead_letters.Summary)
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    sizes: tuple[int, int] = (0, 0)
    """Sizes of the topics of letters and of marks when `letters` was computed."""
    counted_s: float = 0.0
    letters: WaitingLetters | None = None


class DeadLetterCounter:
    """Reads the sizes of all dead-letter topics with one request, and then only the letters that are new."""

    def __init__(self, process: Process, catalog: Catalog, monitor: FunctionMonitor) -> None:
        self._process = process
        self._catalog = catalog
        self._monitor = monitor
        self._lock = asyncio.Lock()
        self._counts: dict[tuple[str, str], _Count] = {}
        """By function and dead-letter topic."""
        self._unknown: dict[str, tuple[int, dict[str, AnyFunction]]] = {}
        """For each topic of no known function: its size, and the functions that have written to it until then."""
        self._waiting: dict[str, WaitingLetters] = {}
        self._expires_s = float("-inf")

    async def read(self) -> Mapping[str, WaitingLetters]:
        """Returns the waiting dead letters of each function that has some, by its name. Raises BusError."""
        async with self._lock:
            if self._process.clock.monotonic() >= self._expires_s:
                self._waiting = await self._count_all()
                self._expires_s = self._process.clock.monotonic() + CACHE_TTL_S
            return self._waiting

    def expire(self) -> None:
        """Makes the next `read` ask the bus."""
        self._expires_s = float("-inf")

    async def group_by_error(self, function: AnyFunction) -> ErrorGroups:
        """Returns the groups of the waiting dead letters of `function`, without a cache."""
        count = self._get_count(function)
        async with count.lock, dead_letters.DeadLetters(self._process.require_bus(), function) as letters:
            await letters.update_summary(count.summary)
        return count.summary.groups

    def _get_count(self, function: AnyFunction) -> _Count:
        return self._counts.setdefault((function.name, function.dead_letter_topic), _Count())

    async def _count_all(self) -> dict[str, WaitingLetters]:
        bus = self._process.require_bus()
        functions = self._list_known_functions()
        partition_counts = await bus.count_partitions()
        known_topics = {function.dead_letter_topic for function in functions.values()}
        suffixes: tuple[str, ...] = (".dlq", HANDLED_SUFFIX)
        if self._monitor.is_scoped:
            known_topics |= {topics.build_handled_spec(name).name for name in functions}
            suffixes = ()
        names = [name for name in partition_counts if name in known_topics or name.endswith(suffixes)]
        sizes = await reader.read_sizes(bus, {name: partition_counts[name] for name in names})
        for topic, size in sizes.items():
            if size and topic.endswith(".dlq") and topic not in known_topics:
                functions = await self._find_unknown_functions(topic, size) | functions
        waiting = {}
        for name, function in sorted(functions.items()):
            if sizes.get(function.dead_letter_topic) and (letters := await self._count(function, sizes)):
                waiting[name] = letters
        return waiting

    def _list_known_functions(self) -> dict[str, AnyFunction]:
        reported = {
            name: dead_letters.create_reported_placeholder(report)
            for name, (_, report) in find_last_reports(self._monitor.reports.newest.values()).items()
            if name not in self._catalog.functions
        }
        return {**reported, **self._catalog.functions}

    async def _find_unknown_functions(self, topic: str, size: int) -> dict[str, AnyFunction]:
        if topic not in self._unknown or self._unknown[topic][0] != size:
            self._unknown[topic] = (
                size,
                await dead_letters.find_unknown_functions(self._process.require_bus(), (), [topic], is_complete=False),
            )
        return self._unknown[topic][1]

    async def _count(self, function: AnyFunction, sizes: Mapping[str, int]) -> WaitingLetters | None:
        count = self._get_count(function)
        own_sizes = (sizes[function.dead_letter_topic], sizes.get(topics.build_handled_spec(function.name).name, 0))
        now_s = self._process.clock.monotonic()
        if count.sizes != own_sizes or now_s - count.counted_s > _COUNT_AGE_S_MAX:
            count.letters = await self._summarize(function)
            count.sizes = own_sizes
            count.counted_s = now_s
        return count.letters

    async def _summarize(self, function: AnyFunction) -> WaitingLetters | None:
        groups = (await self.group_by_error(function)).list_by_count()
        if not groups:
            return None
        bus = self._process.require_bus()
        topic = function.dead_letter_topic
        oldest = await reader.record_at(bus, TopicPartition(topic, 0), min(group.first_number for group in groups))
        spec = (await bus.topics([topic])).get(topic)
        return WaitingLetters(
            function,
            number=sum(group.count for group in groups),
            error=groups[0].error,
            has_one_error=len(groups) == 1,
            since_ms=oldest.timestamp_ms if oldest else None,
            retention_ms=spec.retention_ms if spec else None,
        )
