"""A row of the outbox becomes the record that its own class would have published, with any version in the relay."""

import contextlib
import json
from pathlib import Path
from typing import Annotated, Any, Literal

import msgspec
import pytest
from structlog.testing import capture_logs
from tests.cloud.schema_registry import local_server
from tests.framework.sql.bank import Bank, Deposited
from tests.support import buses

from sixfold import Context, Event, Field, Tombstone, function
from sixfold.machine.clock import SystemClock
from sixfold.schema_registry.resolver import decode_with_lookup
from sixfold.schema_registry.settings import from_environment
from sixfold.testing import Harness

pytestmark = [pytest.mark.integrity, pytest.mark.parametrize("url", ["sqlite"], indirect=True)]


def create_old(**options: Any) -> Any:
    class OrderPlaced(Event, key="order_id", **options):
        order_id: int
        cents: int = 0
        coupon: str = ""
        status: Literal["open"] = "open"

    return OrderPlaced(order_id=1, cents=5, coupon="spring")


def create_new(**options: Any) -> Any:
    class OrderPlaced(Event, key="order_id", version=2, **options):
        order_id: int
        amount: Annotated[int, Field(aliases=("cents",))] = 0
        status: Literal["open", "paid"] = "open"
        currency: str = "EUR"

    return OrderPlaced(order_id=1, amount=5, currency="CHF")


@pytest.mark.parametrize("is_relay_newer", [False, True])
@pytest.mark.parametrize(
    ("options", "identifier"),
    [
        ({}, None),
        ({"format": "json"}, None),
        ({"format": "connect-json"}, None),
        ({"rows": True}, None),
        ({}, "header"),
        ({"rows": True}, "prefix"),
    ],
    ids=str,
)
async def test_a_relay_with_another_version_publishes_the_same_record(
    bank: Bank, tmp_path: Path, options: dict[str, Any], identifier: str | None, *, is_relay_newer: bool
) -> None:
    old = create_old(**options)
    new = create_new(**options)
    event, other = (old, new) if is_relay_newer else (new, old)
    events = [event, Tombstone(type(event), "1")]
    bank.add(*events)
    async with contextlib.AsyncExitStack() as stack:
        variables = {}
        if identifier:
            server = await stack.enter_async_context(
                local_server.serve_registry(buses.BusLocation("embedded:", tmp_path))
            )
            variables = {"URL": server.url, "TOKEN": server.token, "IDENTIFIER": identifier}
        settings = from_environment({f"SIXFOLD_REGISTRY_{name}": value for name, value in variables.items()})
        relay = bank.outbox.relay(name="bank.relay", events=type(other))
        async with Harness(relay, schema_registry=settings, clock=SystemClock()) as harness:
            await harness.until_idle()
            relayed = await harness.records("order.placed")
            decode = harness.process.registry.decode
            read: Any = await decode_with_lookup(harness.process, lambda: decode(relayed[0].value, relayed[0].headers))
            assert read.order_id == 1
        async with Harness(events=[type(event)], schema_registry=settings, clock=SystemClock()) as harness:
            await harness.client.publish(*events)
            direct = await harness.records("order.placed")

    for actual, expected in zip(relayed, direct, strict=True):
        assert (actual.partition, actual.key, actual.value) == (expected.partition, expected.key, expected.value)
        assert dict(actual.headers).get("__value_schema_id") == dict(expected.headers).get("__value_schema_id")


def edit_row(bank: Bank, **changes: Any) -> None:
    [row] = bank.read(bank.outbox.table)
    with bank.engine.begin() as connection:
        connection.execute(bank.outbox.table.update().values(payload=json.dumps(json.loads(row.payload) | changes)))


async def relay_with(bank: Bank, event: Event) -> list[Any]:
    async with Harness(bank.outbox.relay(name="bank.relay", events=type(event))) as harness:
        await harness.until_idle()
        return await harness.emitted(type(event))


async def test_a_row_with_only_json_is_upgraded_but_never_downgraded(bank: Bank) -> None:
    """An operator can remove the encoded record."""
    old = create_old()
    new = create_new()
    bank.add(old)
    edit_row(bank, record=None)
    with capture_logs() as lines:
        assert await relay_with(bank, new) == [msgspec.structs.replace(new, currency="EUR")]
    assert "outbox.upgraded" in [line.get("action") for line in lines]

    bank.add(new)
    edit_row(bank, record=None)
    assert await relay_with(bank, old) == []
    assert "waits for a process with the newer class" in bank.read(bank.outbox.table)[0].error
    assert await relay_with(bank, new) == [new]


async def test_a_correction_of_the_json_is_published(bank: Bank) -> None:
    event = create_old()
    bank.add(event)
    edit_row(bank, data={"order_id": 1, "cents": 7})
    assert await relay_with(bank, event) == [type(event)(order_id=1, cents=7)]


async def test_any_error_of_a_validator_fails_only_its_row(bank: Bank) -> None:
    class OrderPlaced(Event, key="order_id", version=2):
        order_id: int

        def __post_init__(self) -> None:
            if self.order_id == 1:
                raise KeyError("unknown")

    bank.add(create_old())
    edit_row(bank, record=None)
    bank.add(OrderPlaced(order_id=2))
    assert await relay_with(bank, OrderPlaced(order_id=2)) == [OrderPlaced(order_id=2)]
    assert "KeyError" in bank.read(bank.outbox.table)[0].error


@pytest.mark.parametrize("is_upgrade", [False, True])
async def test_an_inbox_repeats_the_outputs_of_another_version(bank: Bank, *, is_upgrade: bool) -> None:
    async def deliver(output: Event) -> bytes | None:
        @function(resources=[bank.opener], emits=type(output))
        @bank.inbox.transactional
        def place(event: Deposited, ctx: Context, connection: Any) -> None:
            ctx.emit(output)

        async with Harness(place) as harness:
            await harness.publish(Deposited(account="ada", number=1), event_id="d-1")
            await harness.until_idle()
            [record] = await harness.records("order.placed")
            return record.value

    first, second = (create_old(), create_new()) if is_upgrade else (create_new(), create_old())
    assert await deliver(first) == await deliver(second)
