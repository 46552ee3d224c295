"""While a harness is open, the clients of an app use it."""

from __future__ import annotations

import asyncio
import operator
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated, Any
from unittest import mock

import httpx
import pytest
from fastapi.testclient import TestClient
from tests.framework.hosting.fastapi_front import api, lifespan, shop
from tests.framework.hosting.shop import create_shop
from tests.support import buses, naming

from sixfold import App, Context, Event, Field, FunctionStoppedError, PermanentError, TemporaryError, Tumbling, function
from sixfold.bus import NewRecord
from sixfold.declaration.functions import DuplicateFunctionError
from sixfold.errors import DeclarationError, UsageError
from sixfold.machine import extras
from sixfold.testing import Harness, SyncHarness, UnexpectedDeadLetterError, simulation

HOURS = Tumbling(name="hours", size_s=3600, grace_s=0, initial=0, add=operator.add)


class Paid(Event, key="customer"):
    customer: str
    card: Annotated[str, Field(encrypted=True, key="alias/cards")]


@pytest.fixture(autouse=True)
def production_environment(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Variables that no harness may follow. Nothing listens on the port."""
    monkeypatch.setenv("SIXFOLD_BUS", "kafka://127.0.0.1:1")
    monkeypatch.setenv("SIXFOLD_REGISTRY_URL", "http://127.0.0.1:1")
    monkeypatch.chdir(tmp_path)
    yield
    assert list(tmp_path.iterdir()) == []


async def test_an_async_test_of_a_front_needs_no_patches() -> None:
    http = httpx.AsyncClient(transport=httpx.ASGITransport(api), base_url="http://shop")
    async with Harness(shop.count) as harness, lifespan(api), http:
        assert (await http.post("/orders/ada")).json() == {"orders": 1}
        assert await harness.client.request(shop.order(customer="ada")) == shop.count.replies[0](orders=2)
        assert await harness.client.table(shop.count, "orders").get("ada") == 2
        async with shop.app.client("kafka://127.0.0.1:2") as client:
            await client.publish(shop.view(page="home"))
        assert await harness.emitted(shop.view) == [shop.view(page="home")]


async def test_functions_ignore_the_schema_registry_of_the_environment() -> None:
    async with Harness(shop.count) as harness:
        await harness.publish_records(NewRecord("orders", b"\0\0\0\0\7\0", headers=[("ce_type", b"order")]))
        await harness.until_idle()
        (letter,) = await harness.dead_letters(shop.count)
        assert "configure its schema registry" in letter.error_message


def test_a_worker_that_cannot_be_created_fails_the_start(monkeypatch: pytest.MonkeyPatch) -> None:
    @function(on=Paid, ordering="time")
    async def note(paid: Paid, ctx: Context) -> None: ...

    monkeypatch.setattr(extras, "require", mock.Mock(side_effect=extras.MissingExtraError("install the extra")))
    with pytest.raises(extras.MissingExtraError), SyncHarness(note):
        pytest.fail("it has started")


def test_each_sync_test_gets_its_own_log_through_one_client() -> None:
    client = shop.app.sync_client()
    for _ in range(2):
        with SyncHarness(shop.count) as harness, TestClient(api) as http:
            assert http.post("/orders/ada").json() == {"orders": 1}
            client.publish(shop.order(customer="ada"))
            harness.until_idle()
            assert harness.table(shop.count, "orders") == {"ada": 2}
            assert harness.client.request(shop.order(customer="ada")).orders == 3
    with pytest.raises(UsageError, match="not open"):
        harness.client.publish(shop.order(customer="ada"))


@pytest.mark.kafka
def test_a_sync_harness_runs_on_kafka(kafka_bootstrap: str, names: naming.Names) -> None:
    own = create_shop(names(""))
    with SyncHarness(own.count, bus=f"kafka://{kafka_bootstrap}") as harness:
        assert own.app.sync_client().request(own.order(customer="ada"), timeout_s=100).orders == 1
        assert harness.emitted(own.order) == [own.order(customer="ada")]
    asyncio.run(names.delete_all(buses.BusLocation(f"kafka://{kafka_bootstrap}", Path())))


def test_clients_have_the_clock_and_the_keys_of_the_harness() -> None:
    @function(on=Paid, windows=HOURS)
    async def add(paid: Paid, ctx: Context) -> None:
        await ctx.window(HOURS).add(paid.customer, int(harness.clock.now() * 1000), len(paid.card))

    client = App("payments", (add,)).sync_client()
    with SyncHarness(add) as harness:
        client.publish(Paid(customer="ada", card="4111"))
        harness.until_idle()
        (window,) = client.window(add, HOURS).get("ada")
        assert window.value == 4
        (record,) = harness.records("paid")
        assert record.timestamp_ms == simulation.START_S * 1000
        assert b"4111" not in (record.value or b"")


def test_a_request_does_not_wait_for_a_retry() -> None:
    @function(on=shop.order, replies=shop.view)
    async def reply_late(order: Event, ctx: Context) -> Any:
        if ctx.attempt == 1:
            raise TemporaryError(delay_s=3600)
        return shop.view(page="thanks")

    with SyncHarness(reply_late) as harness:
        assert harness.client.request(shop.order(customer="ada")).page == "thanks"


def test_failures_of_functions_fail_a_sync_test() -> None:
    @function(on=shop.order)
    def reject(order: Event, ctx: Context) -> None:
        raise PermanentError("out of stock")

    with pytest.raises(UnexpectedDeadLetterError, match="out of stock"), SyncHarness(reject) as harness:  # noqa: PT012
        harness.publish(shop.order(customer="ada"))
        harness.until_idle()


async def test_the_health_check_sees_the_functions_of_the_harness() -> None:
    @function(on=shop.order)
    async def wrong(order: Event, ctx: Context) -> None:
        ctx.emit(shop.view(page="home"))

    async with Harness(wrong) as harness, App("wrong", (wrong,)).running() as client:
        await client.publish(shop.order(customer="ada"))
        with pytest.raises(DeclarationError):
            await harness.until_idle()
        with pytest.raises(FunctionStoppedError, match="wrong"):
            client.check()


async def test_a_client_uses_the_harness_of_its_functions_or_else_of_its_events() -> None:
    @function(on=shop.order, name=shop.count.name)
    async def namesake(order: Event, ctx: Context) -> None: ...

    async with Harness(shop.count) as own, Harness(namesake) as newer, Harness(events=[Paid]):
        async with shop.app.running() as client:
            await client.publish(shop.order(customer="ada"))
        async with App("front", events=[shop.order]).client() as client:
            await client.publish(shop.order(customer="bob"))
        assert await own.emitted(shop.order) == [shop.order(customer="ada")]
        assert await newer.emitted(shop.order) == [shop.order(customer="bob")]


async def test_an_app_does_not_start_in_a_harness_that_runs_none_of_its_functions() -> None:
    async with Harness(create_shop().app):
        with pytest.raises(UsageError, match="pass the app to Harness"):
            async with shop.app.running():
                pytest.fail("it has started")


def test_a_harness_rejects_two_functions_with_one_name() -> None:
    with pytest.raises(DuplicateFunctionError, match="count"):
        Harness(shop.app, create_shop().app)
