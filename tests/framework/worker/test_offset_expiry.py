"""A function stops if Kafka has deleted its offsets."""

from __future__ import annotations

import pytest
from tests.framework.worker.test_lost_input import Shop
from tests.support import brokers, buses, naming

from sixfold.bus.base import Bus
from sixfold.bus.kafka.bus import KafkaBus

pytestmark = [pytest.mark.kafka, pytest.mark.slow, pytest.mark.parametrize("bus_location", ["kafka"], indirect=True)]


@pytest.mark.parametrize(("start", "expected"), [("earliest", [1, 1, 2]), ("latest", [1, 2])])
async def test_a_function_that_has_lost_offsets_stops_until_the_printed_command_accepts_that(
    bus: Bus, bus_location: buses.BusLocation, names: naming.Names, start: str, expected: list[int]
) -> None:
    shop = Shop(bus, names, bus_location.data_dir, start=start)
    await shop.create_topic()
    await shop.publish_and_handle(1)
    await brokers.delete_group(bus_location.url, shop.function.name)
    await shop.run_until_stopped()
    message = await shop.run_until_stopped()
    assert f"expected committed offsets in {shop.topic}:1, found none" in message

    await shop.run_printed_command(message, bus_location.url)
    await shop.publish_and_handle(2)
    assert shop.handled == expected


async def test_offsets_of_a_transaction_that_are_not_readable_yet_are_not_lost(
    bus: Bus, bus_location: buses.BusLocation, names: naming.Names, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop = Shop(bus, names, bus_location.data_dir)
    await shop.create_topic()
    await shop.publish_and_handle(1)
    read_committed = KafkaBus.committed
    early_responses = [{}] * 5

    async def read_before_markers(self, group):
        if group == shop.function.name and early_responses:
            return early_responses.pop()
        return await read_committed(self, group)

    monkeypatch.setattr(KafkaBus, "committed", read_before_markers)
    await shop.publish_and_handle(2)
    assert shop.handled == [1, 2]


async def test_a_topic_that_was_created_again_has_no_offsets_to_lose(
    bus: Bus, bus_location: buses.BusLocation, names: naming.Names
) -> None:
    shop = Shop(bus, names, bus_location.data_dir)
    for number in (1, 2):
        await shop.publish("ada", number)
        await shop.run_until(number)
        await bus.delete_topic(shop.topic)
    assert shop.handled == [1, 2]
