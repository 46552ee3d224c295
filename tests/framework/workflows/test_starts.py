"""A start or a signal whose id is in use is left out only if it is a copy. Otherwise it is a dead letter."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import msgspec
import pytest
from tests.support.buses import BusLocation
from tests.support.naming import Names
from tests.support.waiting import QUICK_DISCOVERY, eventually

from sixfold import Event, PermanentError, Run, outcomes, workflow
from sixfold.bus.base import NewRecord
from sixfold.testing import Harness
from sixfold.worker.failures.dead_letters import DeadLetters
from sixfold.workflows import repeats, store
from sixfold.workflows.declaration import AnyWorkflow
from sixfold.workflows.functions import build_functions

pytestmark = pytest.mark.integrity


class Order(Event, type="starts.order", format="json", key="customer"):
    cents: int
    customer: str = "ada"
    number: str = "ada"


class Paid(Event, type="starts.paid", format="json", key="customer"):
    cents: int
    customer: str = "ada"
    number: str = "ada"


class Booked(Event, type="starts.booked", key="customer"):
    cents: int
    customer: str = "ada"


async def book(order: Order, run: Run) -> Booked:
    if order.cents < 0:
        raise PermanentError("negative")
    return Booked(cents=order.cents + (await run.receive(Paid)).cents)


def declare(**options: Any) -> AnyWorkflow:
    return workflow(signals=[Paid], emits=[Booked], **options)(book)


FLOW = declare()


async def send(harness: Harness, event: Any, way: str) -> None:
    """`way` is "client", "plain", or the source and the id of an event."""
    if way == "client":
        await harness.client.start(FLOW, event)
    else:
        source, _, event_id = way.rpartition("/")
        attributes = {"ce_specversion": "1.0", "ce_id": event_id, "ce_source": source, "ce_type": event.__event__.type}
        headers = [(name, text.encode()) for name, text in attributes.items() if way != "plain"]
        await harness.publish_records(NewRecord(event.__event__.topic, msgspec.json.encode(event), b"ada", headers))
    await harness.until_idle()


async def redrive(harness: Harness, flow: AnyWorkflow, part: slice = slice(None)) -> None:
    _, owner = build_functions(flow)
    async with DeadLetters(harness.bus, owner) as letters:
        numbers = [listed.number async for listed in letters.iter_letters()]
        await letters.redrive(numbers[part], rate_per_s=1000)

    async def is_handled() -> bool:
        return not any((await harness.bus.lag(owner.name, [owner.retry_topic])).values())

    await eventually(is_handled, "the redrive is handled")
    await harness.until_idle()


async def list_booked(harness: Harness) -> list[int]:
    return [event.cents for event in await harness.emitted(Booked)]


def count_copies(harness: Harness) -> int:
    return harness.worker(build_functions(FLOW)[1]).counters.skips.counts.get(outcomes.DUPLICATE, 0)


@pytest.mark.parametrize("has_ended", [False, True])
@pytest.mark.parametrize(
    ("first", "second", "cents", "is_copy"),
    [
        ("/shop/1", "/shop/1", 100, True),
        ("/shop/1", "/shop/1", 200, False),
        ("/shop/1", "/shop/2", 100, False),
        ("/shop/1", "/shop/2", 200, False),
        ("/functions/f/1", "/functions/f/1", 200, True),
        ("/functions/f/1", "/functions/f/2", 200, False),
        ("plain", "plain", 100, True),
        ("plain", "plain", 200, False),
        ("client", "client", 100, True),
        ("client", "client", 200, False),
        ("client", "/shop/1", 100, True),
    ],
)
async def test_a_second_start_is_a_copy_or_a_dead_letter(
    first: str, second: str, cents: int, *, is_copy: bool, has_ended: bool
) -> None:
    async with Harness(FLOW) as harness:
        await send(harness, Order(cents=100), first)
        if has_ended:
            await send(harness, Paid(cents=1), "plain")
        await send(harness, Order(cents=cents), second)
        if not has_ended:
            await send(harness, Paid(cents=1), "plain")
        letters = await harness.dead_letters(FLOW)
        assert (await list_booked(harness), count_copies(harness), len(letters)) == ([101], is_copy, not is_copy)
        assert all("set by=" in letter.error_message for letter in letters)


@pytest.mark.parametrize(("source", "cents", "is_copy"), [("/a", 1, True), ("/a", 2, False), ("/functions/f", 2, True)])
async def test_a_repeated_signal_is_a_copy_or_a_dead_letter(source: str, cents: int, *, is_copy: bool) -> None:
    async with Harness(FLOW, limits=QUICK_DISCOVERY) as harness:
        await send(harness, Paid(cents=1), f"{source}/1")
        await send(harness, Paid(cents=cents), f"{source}/1")
        assert (count_copies(harness), len(await harness.dead_letters(FLOW))) == (is_copy, not is_copy)
        if not is_copy:
            await redrive(harness, FLOW)
        reader = store.RunReader(harness.bus, harness.clock, FLOW.name)
        assert len(await reader.read_early_signals("ada")) == (1 if is_copy else 2)


async def test_a_redriven_start_replaces_only_a_run_that_has_ended(bus_location: BusLocation, names: Names) -> None:
    class Wanted(Order, topic=names("wanted"), type=names("wanted"), key="customer", partitions=2):
        pass

    class Settled(Paid, topic=names("settled"), type=names("settled"), key="customer", partitions=2):
        pass

    @workflow(on=Wanted, name=names("book"), signals=[Settled])
    async def flow(order: Any, run: Run) -> int:
        return order.cents + (await run.receive(Settled)).cents

    async with Harness(flow, bus=bus_location.url, limits=QUICK_DISCOVERY) as harness:
        handle = harness.client.get_run(flow, "ada")
        await harness.publish(Wanted(cents=100), Wanted(cents=200))
        await harness.until_idle()
        await redrive(harness, flow)
        await harness.publish(Settled(cents=1), Settled(cents=2))
        await harness.until_idle()
        assert await handle.result() == 101
        await redrive(harness, flow, slice(1, None))
        letters = await harness.dead_letters(flow)
        kinds = [(letter.error_type.rpartition(".")[2], letter.redrives) for letter in letters]
        assert kinds == [
            ("ConflictError", 0),
            ("ConflictError", 1),
            ("UndeliverableError", 0),
            ("UndeliverableError", 1),
        ]
        await redrive(harness, flow)
        assert await handle.result() == 202


async def test_a_redrive_does_not_replace_a_run_that_can_be_resumed() -> None:
    async with Harness(FLOW, limits=QUICK_DISCOVERY) as harness:
        await harness.publish(Order(cents=-1), Order(cents=200))
        await harness.until_idle()
        await redrive(harness, FLOW)
        assert "cancel --force" in (await harness.dead_letters(FLOW))[1].error_message
        await harness.client.get_run(FLOW, "ada").terminate()
        await redrive(harness, FLOW)
        await send(harness, Paid(cents=2), "plain")
        assert await list_booked(harness) == [202]


async def test_a_redrive_follows_a_corrected_id_field(tmp_path: Path) -> None:
    async with Harness(FLOW, data_dir=tmp_path, limits=QUICK_DISCOVERY) as harness:
        await harness.publish(Order(cents=100, number="1"), Order(cents=200, number="2"), Order(cents=300, number="3"))
        await harness.until_idle()
        await harness.dead_letters(FLOW)
    corrected = declare(by="number")
    async with Harness(corrected, data_dir=tmp_path, limits=QUICK_DISCOVERY) as harness:
        await redrive(harness, corrected)
        await harness.publish(Paid(cents=2, number="2"), Paid(cents=3, number="3"))
        await harness.until_idle()
        assert sorted(await list_booked(harness)) == [202, 303]


async def test_the_start_of_a_stored_run_without_an_identity_is_adopted(monkeypatch: pytest.MonkeyPatch) -> None:
    async with Harness(FLOW) as harness:
        with monkeypatch.context() as patch:
            patch.setattr(repeats, "identify_start", lambda *_: None)
            await send(harness, Order(cents=100), "/shop/1")
        await send(harness, Order(cents=100), "/shop/1")
        await send(harness, Order(cents=200), "/shop/2")
        assert (count_copies(harness), len(await harness.dead_letters(FLOW))) == (1, 1)
