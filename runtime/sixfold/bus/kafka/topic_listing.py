"""Lists topics with as few bytes as Kafka allows, so that the cost does not depend on the topics of other teams."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from aiokafka import errors as kafka

from sixfold.bus import changelog_topics
from sixfold.bus.base import BusError, PartitionDescription, TopicDescription, TopicSpec
from sixfold.bus.kafka import topic_config
from sixfold.bus.kafka.admin import TopicAdmin
from sixfold.concurrency.single_flight import SingleFlightLock


class _SharedLookup[T]:
    """Serves concurrent callers with one request. It starts after their calls, so its result is never outdated."""

    def __init__(self, look_up: Callable[[Sequence[str]], Awaitable[Mapping[str, T]]]) -> None:
        self._look_up = look_up
        self._lock = SingleFlightLock()
        self._sequence = itertools.count(1)
        self._waiting: dict[int, Collection[str]] = {}
        self._results: dict[int, Mapping[str, T]] = {}

    async def get(self, names: Collection[str] = ()) -> Mapping[str, T]:
        """Returns the result of a request for `names` and the names of the other callers."""
        number = next(self._sequence)
        self._waiting[number] = names
        try:
            await asyncio.sleep(0)  # the functions of a process wake up together
            async with self._lock:
                if number not in self._results:
                    served = {
                        other: requested for other, requested in self._waiting.items() if other not in self._results
                    }
                    result = await self._look_up(sorted(set().union(*served.values())))
                    self._results |= {other: result for other in served if other in self._waiting}
                return self._results[number]
        finally:
            del self._waiting[number]
            self._results.pop(number, None)


@dataclass
class _MetadataBatch:
    """The callers of one Metadata request. It ends without a result if its first caller is cancelled."""

    names: set[str]
    ended: asyncio.Event = field(default_factory=asyncio.Event)
    metadata: dict[str, Any] | None = None
    error: Exception | None = None


class TopicLister:
    """Implements the methods of `Bus` that list topics."""

    def __init__(self, admin: TopicAdmin) -> None:
        self._admin = admin
        self._batch: _MetadataBatch | None = None
        self._spec_settings = _SharedLookup(lambda names: self._fetch_settings(names, topic_config.SPEC_SETTINGS))
        self._all_specs = _SharedLookup(lambda _: self._fetch_specs(None))
        self._all_counts = _SharedLookup(lambda _: self._count_all_partitions())

    async def fetch_metadata(self, names: Collection[str], linger_s: float = 0.0) -> dict[str, Any]:
        """Does the same as `TopicAdmin.fetch_metadata`, with one request for all who call within `linger_s`.

        The request starts after their calls, so it is never outdated. It does not wait for an earlier one, whose broker
        may be silent.
        """
        selected = set(names)
        while True:
            if (batch := self._batch) is None:
                batch = _MetadataBatch(set(names))
                await self._send_batch(batch, linger_s)
            else:
                batch.names.update(names)
                await batch.ended.wait()
            if batch.error is not None:
                raise batch.error
            if batch.metadata is not None:
                topics = [topic for topic in batch.metadata["topics"] if topic["topic"] in selected]
                return batch.metadata | {"topics": topics}

    async def _send_batch(self, batch: _MetadataBatch, linger_s: float) -> None:
        self._batch = batch
        try:
            try:
                await asyncio.sleep(linger_s)
            finally:
                self._batch = None
            batch.metadata = await self._admin.fetch_metadata(sorted(batch.names))
        except BusError as error:
            batch.error = error
        finally:
            batch.ended.set()

    async def list_specs(self, names: Collection[str] | None) -> dict[str, TopicSpec]:
        """Implements `Bus.topics`."""
        if names is None:
            return dict(await self._all_specs.get())
        specs = await self._fetch_specs(names) if names else {}
        return {name: specs[name] for name in names if name in specs}

    async def count_partitions(self, names: Collection[str] | None) -> dict[str, int]:
        """Implements `Bus.count_partitions`."""
        if names is None:
            return dict(await self._all_counts.get())
        topics = (await self.fetch_metadata(names))["topics"] if names else []
        self._admin.check_authorized(topics)
        return {topic["topic"]: len(topic["partitions"]) for topic in topics if topic["error_code"] == 0}

    async def describe(self, names: Collection[str] | None, *, spec_only: bool = False) -> dict[str, TopicDescription]:
        """Implements `Bus.describe_topics`. With `spec_only`, reads only the settings that a `TopicSpec` has."""
        brokers, partitions = await self._fetch_partitions(names)
        settings = await (self._spec_settings.get(partitions) if spec_only else self._fetch_settings(partitions, ()))
        return {
            name: TopicDescription(
                topic_config.to_spec(name, len(entries), len(entries[0].replicas), settings[name]),
                entries,
                settings[name],
                brokers,
            )
            for name, entries in partitions.items()
            if name in settings
        }

    async def _fetch_specs(self, names: Collection[str] | None) -> dict[str, TopicSpec]:
        descriptions = await self.describe(names, spec_only=True)
        return {name: description.spec for name, description in descriptions.items()}

    async def _count_all_partitions(self) -> dict[str, int]:
        """Includes topics that may only be named like a changelog, because a pattern must find them."""
        topics = (await self._admin.fetch_metadata(None))["topics"]
        counts = {topic["topic"]: len(topic["partitions"]) for topic in topics if not topic["error_code"]}
        owners = changelog_topics.list_owners(counts)
        return {
            name: count
            for name, count in sorted(counts.items())
            if count and not name.startswith("__")
            if not (name.endswith(changelog_topics.SUFFIX) and changelog_topics.parse_owner(name) in owners)
        }

    async def _fetch_partitions(
        self, names: Collection[str] | None
    ) -> tuple[int, dict[str, tuple[PartitionDescription, ...]]]:
        """Returns the number of brokers, and the partitions of each topic that exists and that this user may see."""
        metadata = await (self._admin.fetch_metadata(None) if names is None else self.fetch_metadata(names))
        entries_by_topic = {
            topic["topic"]: topic["partitions"] for topic in metadata["topics"] if not topic["error_code"]
        }
        partitions = {
            name: tuple(map(_to_description, sorted(entries, key=lambda entry: entry["partition"])))
            for name, entries in sorted(entries_by_topic.items())
            if entries and not (names is None and topic_config.is_internal(name))
        }
        return len(metadata["brokers"]), partitions

    async def _fetch_settings(self, names: Collection[str], keys: Iterable[str]) -> dict[str, dict[str, str]]:
        """Returns no settings for a topic whose settings this user may not read, and omits an unknown topic.

        The broker that responds may not be the one that has just listed the topic.
        """
        if not names:
            return {}
        return {
            name: {key: value or "" for key, value, *_ in entries}
            for code, _, _, name, entries in await self._admin.request_configs(names, keys)
            if code in (0, kafka.TopicAuthorizationFailedError.errno)
        }

    async def list_groups(self) -> list[str]:
        """Implements `Bus.groups`."""
        nodes = list(await self._admin.fetch_brokers())
        groups = await self._admin.call("listing consumer groups", lambda client: client.list_consumer_groups(nodes))
        return sorted({name for name, *_ in groups})


def _to_description(entry: Mapping[str, Any]) -> PartitionDescription:
    leader = None if entry["leader"] < 0 else entry["leader"]
    return PartitionDescription(leader, tuple(entry["replicas"]), tuple(entry["isr"]))
