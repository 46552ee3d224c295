"""Follows the topics of one function: which it must read, and whether their settings are still safe.

Each request names its topics, so its cost does not depend on the topics of other teams. Only a pattern with a wildcard
needs the names of all topics, because Kafka cannot filter them.
"""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Sequence

import structlog

from sixfold import topics
from sixfold.bus.base import Bus, BusUnavailableError, TopicSpec
from sixfold.declaration import topic_patterns
from sixfold.declaration.functions import AnyFunction
from sixfold.machine import clock as clocks
from sixfold.process import Process
from sixfold.topics import checks as topic_checks
from sixfold.worker.control import foreign_topics

TOPICS_PER_INTERVAL = 64
"""The interval between lists of all topics grows by `topics_s` for each this many, so the traffic stays the same."""
INTERVALS_MAX = 60
"""With the default `topics_s` that is five minutes, the `metadata.max.age.ms` of Kafka's own clients."""


async def list_source_candidates(bus: Bus, function: AnyFunction) -> Collection[str]:
    """Returns names of existing topics, including all that `function` must read. Raises BusError."""
    if any(map(topic_patterns.has_wildcard, function.topic_patterns)):
        names = (await bus.count_partitions()).keys()
        await foreign_topics.classify(bus, names, function.topic_patterns, function.foreign_topics)
        return names
    return (await bus.topics([*function.topics, *function.topic_patterns, function.retry_topic])).keys()


async def fetch_used_topics(bus: Bus, function: AnyFunction) -> dict[str, TopicSpec]:
    """Returns the settings of the existing topics that `function` uses. Raises BusError."""
    sources = function.resolve_sources(await list_source_candidates(bus, function)) if function.topic_patterns else ()
    return await bus.topics([*topics.list_topic_names(topics.list_uses(function)), *sources])


def compute_interval_s(topics_s: float, topic_count: int) -> float:
    """Returns the time until the next search for a function's sources, after one that listed `topic_count` topics."""
    return topics_s * min(1 + topic_count // TOPICS_PER_INTERVAL, INTERVALS_MAX)


class TopicMonitor:
    """Checks the topics of one worker, which reads `sources`, at its start and every `topics_s` seconds."""

    def __init__(
        self, function: AnyFunction, process: Process, sources: Sequence[str], clock: clocks.Clock, topics_s: float
    ) -> None:
        self._function = function
        self._process = process
        self._bus = process.require_bus()
        self._sources = tuple(sources)
        self._clock = clock
        self._topics_s = topics_s
        self._uses = topics.list_uses(function, process.topology)
        self.specs: dict[str, TopicSpec] = {}
        self.watched_sources: set[str] = set()  # only their `specs` are read again after the start

    async def start(self) -> dict[str, TopicSpec]:
        """Returns the settings of the function's topics. Raises UnsafeTopicError and BusError."""
        self.specs = specs = await self._bus.topics([*topics.list_topic_names(self._uses), *self._sources])
        self._check_settings(specs)
        for problem in await topic_checks.find_truncated(self._bus, self._function, self._process.topology, specs):
            if not problem.is_warning:
                raise topic_checks.UnsafeTopicError(f"{self._function.name}: {problem.description}; {problem.fix}")
            structlog.get_logger().warning(problem.description, action="topics.truncated", function=self._function.name)
        return specs

    async def watch_settings(self) -> None:
        """Raises UnsafeTopicError as soon as a topic's settings become unsafe. Never returns."""
        names = topics.list_topic_names(topic_checks.filter_guarded(self._uses))
        checked: dict[str, TopicSpec] = {}
        while True:
            await self._sleep(self._topics_s)
            with contextlib.suppress(BusUnavailableError):
                if (specs := await self._bus.topics(names)) != checked:
                    self._check_settings(specs)
                    checked = specs
                if self.watched_sources:
                    self.specs = self.specs | await self._bus.topics(sorted(self.watched_sources))

    async def wait_for_other_sources(self) -> None:
        """Returns when the function's patterns match other topics, or when its retry topic is created or deleted."""
        interval_s = self._topics_s
        while True:
            await self._sleep(interval_s)
            with contextlib.suppress(BusUnavailableError):
                names = await list_source_candidates(self._bus, self._function)
                if self._function.resolve_sources(names) != self._sources:
                    return
                interval_s = compute_interval_s(self._topics_s, len(names))

    def _check_settings(self, specs: dict[str, TopicSpec]) -> None:
        topic_checks.check_settings(self._function, self._process.topology, self._process.topic_settings, specs)

    async def _sleep(self, interval_s: float) -> None:
        """All functions of the process wake up at the same moment, so that they can share a request."""
        await self._clock.sleep(clocks.compute_tick_delay_s(self._clock.monotonic(), interval_s))
