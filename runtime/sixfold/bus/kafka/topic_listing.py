"""Lists topics with as few bytes as Kafka allows, so that the cost does not depend on the topics of other teams."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from typing import Any, Generic, TypeVar

from aiokafka import errors as kafka
from aiokafka.admin.config_resource import ConfigResource, ConfigResourceType
from aiokafka.protocol.metadata import MetadataRequest

from sixfold.bus.base import PartitionDescription, TopicDescription, TopicSpec
from sixfold.bus.kafka import aiokafka_internals, topic_config
from sixfold.bus.kafka.admin import TopicAdmin
from sixfold.concurrency.single_flight import SingleFlightLock

_T = TypeVar("_T")


class _SharedLookup(Generic[_T]):
    """Serves concurrent callers with one request. It starts after their calls, so its result is never outdated."""

    def __init__(self, look_up: Callable[[Sequence[str]], Awaitable[Mapping[str, _T]]]) -> None:
        self._look_up = look_up
        self._lock = SingleFlightLock()
        self._sequence = itertools.count(1)
        self._waiting: dict[int, Collection[str]] = {}
        self._results: dict[int, Mapping[str, _T]] = {}

    async def get(self, names: Collection[str] = ()) -> Mapping[str, _T]:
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


class TopicLister:
    """Implements the methods of `Bus` that list topics."""

    def __init__(self, admin: TopicAdmin) -> None:
        self._admin = admin
        self._named_specs = _SharedLookup(self._fetch_specs)
        self._all_specs = _SharedLookup(lambda _: self._fetch_specs(None))
        self._all_counts = _SharedLookup(lambda _: self._count_all_partitions())

    async def list_specs(self, names: Collection[str] | None) -> dict[str, TopicSpec]:
        """Implements `Bus.topics`."""
        if names is None:
            return dict(await self._all_specs.get())
        specs = await self._named_specs.get(names) if names else {}
        return {name: specs[name] for name in names if name in specs}

    async def count_partitions(self, names: Collection[str] | None) -> dict[str, int]:
        """Implements `Bus.count_partitions`."""
        if names is None:
            return dict(await self._all_counts.get())
        descriptions = await self._admin.describe(list(names)) if names else {}
        return {name: len(entry["partitions"]) for name, entry in descriptions.items()}

    async def describe(self, names: Collection[str] | None, keys: Iterable[str] = ()) -> dict[str, TopicDescription]:
        """Implements `Bus.describe_topics`. `keys` selects settings; by default, all are read."""
        brokers, partitions = await self._fetch_partitions(names)
        settings = await self._fetch_settings(partitions, keys)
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
        descriptions = await self.describe(names, topic_config.SPEC_SETTINGS)
        return {name: description.spec for name, description in descriptions.items()}

    async def _count_all_partitions(self) -> dict[str, int]:
        _, partitions = await self._fetch_partitions(None)
        return {name: len(entries) for name, entries in partitions.items()}

    async def _fetch_partitions(
        self, names: Collection[str] | None
    ) -> tuple[int, dict[str, tuple[PartitionDescription, ...]]]:
        """Returns the number of brokers, and the partitions of each topic that exists and that this user may see."""
        request = MetadataRequest(None if names is None else list(names))
        response = await self._admin.call(
            "describing topics", lambda client: aiokafka_internals.send_request(client, request)
        )
        partitions = {
            name: tuple(map(_to_description, sorted(entries, key=lambda entry: entry[1])))
            for code, name, _, entries in sorted(response.topics, key=lambda topic: topic[1])
            if not code and entries and not (names is None and topic_config.is_internal(name))
        }
        return len(response.brokers), partitions

    async def _fetch_settings(self, names: Collection[str], keys: Iterable[str]) -> dict[str, dict[str, str]]:
        """Returns no settings for a topic whose settings this user may not read, and omits an unknown topic.

        The broker that responds may not be the one that has just listed the topic.
        """
        if not names:
            return {}
        resources = [ConfigResource(ConfigResourceType.TOPIC, name, dict.fromkeys(keys) or None) for name in names]
        responses = await self._admin.call("reading topic settings", lambda client: client.describe_configs(resources))
        return {
            name: {key: value or "" for key, value, *_ in entries}
            for response in responses
            for code, _, _, name, entries in response.resources
            if code in (0, kafka.TopicAuthorizationFailedError.errno)
        }

    async def list_groups(self) -> list[str]:
        """Implements `Bus.groups`."""
        nodes = list(await self._admin.fetch_brokers())
        groups = await self._admin.call("listing consumer groups", lambda client: client.list_consumer_groups(nodes))
        return sorted({name for name, *_ in groups})


def _to_description(entry: Sequence[Any]) -> PartitionDescription:
    _, _, leader, replicas, in_sync_replicas, *_ = entry
    return PartitionDescription(None if leader < 0 else leader, tuple(replicas), tuple(in_sync_replicas))
