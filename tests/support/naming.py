"""Unique names for topics and groups."""

from __future__ import annotations

import asyncio
import uuid
from collections.abc import Callable

from tests.support import buses

from sixfold.bus.base import UnknownTopicError
from sixfold.bus.kafka.admin import TopicAdmin
from sixfold.bus.kafka.client.settings import KafkaSettings
from sixfold.machine import clock as clocks


class Names:
    """Returns a name that contains the given word. Within one test, equal words have equal names."""

    def __init__(self) -> None:
        self._token = uuid.uuid4().hex[:12]

    def __call__(self, word: str) -> str:
        return f"{word}-{self._token}"

    async def delete_all(self, place: buses.BusLocation) -> None:
        """Delete everything with these names from a cluster."""
        await delete_topics(place, lambda name: self._token in name)


async def delete_topics(place: buses.BusLocation, should_delete: Callable[[str], bool]) -> None:
    """Delete topics from a cluster, including those of tables."""
    admin = TopicAdmin(place.url.removeprefix("kafka://"), clocks.SystemClock(), KafkaSettings())
    await admin.open()
    try:
        await asyncio.gather(*(admin.delete(name) for name in await admin.describe(None) if should_delete(name)))
    except UnknownTopicError:
        pass  # the test was deleting it, too
    finally:
        await admin.close()
