"""Views of a topic: `Process.view` and `read_once`."""

from __future__ import annotations

import math

from sixfold import Event
from sixfold.bus import TopicSpec, reader
from sixfold.testing import Harness

TOPIC = TopicSpec(name="views.prices", partitions=1)


class PriceSet(Event, topic="views.prices"):
    cents: int


class KeyedPriceSet(Event, topic="views.keyed", key="item"):
    item: str
    cents: int


class Prices:
    def __init__(self) -> None:
        self.cents: list[int] = []

    def apply(self, event: Event) -> None:
        assert isinstance(event, PriceSet | KeyedPriceSet)
        self.cents.append(event.cents)


async def test_a_process_keeps_one_state_and_applies_each_event_once() -> None:
    async with Harness(events=[PriceSet], topics=[TOPIC]) as harness:
        await harness.publish(PriceSet(cents=1))
        prices = await harness.process.view(TOPIC.name, Prices)
        await harness.publish(PriceSet(cents=2))
        assert (await harness.process.view(TOPIC.name, Prices, age_s_max=math.inf)).cents == [1]
        assert await harness.process.view(TOPIC.name, Prices) is prices
        assert prices.cents == [1, 2]


async def test_read_once_reads_from_the_start_to_the_current_end() -> None:
    async with Harness(events=[PriceSet], topics=[TOPIC]) as harness:
        events: list[Event] = []
        await reader.read_once(harness.bus, harness.process.registry, TOPIC.name, events.append)
        assert not events
        await harness.publish(PriceSet(cents=1), PriceSet(cents=2))
        await reader.read_once(harness.bus, harness.process.registry, TOPIC.name, events.append)
        assert events == [PriceSet(cents=1), PriceSet(cents=2)]


async def test_all_partitions_are_read() -> None:
    async with Harness(events=[KeyedPriceSet], topics=[TopicSpec(name="views.keyed", partitions=6)]) as harness:
        await harness.publish(*(KeyedPriceSet(item=f"item-{cents}", cents=cents) for cents in range(30)))
        events: list[Event] = []
        await reader.read_once(harness.bus, harness.process.registry, "views.keyed", events.append)
        prices = await harness.process.view("views.keyed", Prices)
        assert len(events) == 30
        assert sorted(prices.cents) == list(range(30))
