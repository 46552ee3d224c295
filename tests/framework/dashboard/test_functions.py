"""The pages of a function that the gateway knows only from its reports, as after `sixfold run`. On both buses."""

from __future__ import annotations

import asyncio
import datetime
import operator
import re
from pathlib import Path
from typing import Any, cast
from unittest import mock

import pytest
from rich.text import Text
from tests.cloud.kms.local_system import run_kms
from tests.framework.dashboard import shop
from tests.framework.dashboard.pages import build_bulk_click, fetch_page, find_actions, send, sign_token
from tests.support import buses, naming
from tests.support.records import create_topic
from tests.support.system import run_workers
from tests.support.waiting import eventually

from sixfold import Context, Event, PermanentError, Publisher, Retry, TimeOrder, Tumbling, function
from sixfold.bus.base import Bus, BusUnavailableError, NewRecord, Record
from sixfold.cli import functions as function_commands
from sixfold.dashboard import panel, panels, records
from sixfold.declaration.topology import Topology
from sixfold.gateway.function_status import FunctionStatus
from sixfold.process import Process
from sixfold.worker import lifecycle
from sixfold.worker.event_time import coordinator
from sixfold.worker.ordering import blockers
from sixfold_events.records.type_registry import TypeRegistry


async def count(value: bytes, ctx: Context) -> None:
    if value == b"unwelcome":
        raise PermanentError("not this one")
    ctx.table("visits").put("ada", {"visits": 7})
    ctx.schedule(datetime.timedelta(days=1), shop.ReviewWanted(order_id="o-7"), name="ada/tomorrow")


@pytest.mark.slow
@pytest.mark.integrity
async def test_its_events_rows_and_timers_are_shown_and_clicks_redrive_once(
    bus_location: buses.BusLocation, bus: Bus, names: naming.Names, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(panel, "OUTCOME_WAIT_S", 90.0)
    topic = await create_topic(bus, names("visits"))
    name = names("count")
    declared = function(
        name=name, on=topic, tables="visits", emits=shop.ReviewWanted, timers=True, ordering="partition"
    )(count)
    await bus.publish([NewRecord(topic, value, b"ada") for value in (b"welcome", b"unwelcome")])
    own = Process(name=name, data_dir=bus_location.data_dir, registry=TypeRegistry([shop.ReviewWanted]), bus=bus)
    async with run_kms(bus_location) as system, run_workers(own, [declared]):
        operator = sign_token(system)

        async def wait_for_page(page: str, *texts: str) -> object:
            async def check_page() -> object:
                content = await fetch_page(system, page, operator)
                return content if all(text in str(content) for text in texts) else None

            return await eventually(check_page, f"{page} shows {texts}", 90)

        await wait_for_page(f"functions?name={name}", topic, "review.wanted", "unwelcome", "Events per second")
        await wait_for_page(f"functions?name={name}", "['handled', 1], ['dead letters', 1], ['read in all', 2]")
        await wait_for_page(f"functions?name={name}&tab=state", '{"visits": 7}', "tomorrow")
        await wait_for_page(f"functions?name={name}&tab=state&prefix=ad", '{"visits": 7}')
        await wait_for_page(f"functions?name={name}&tab=state&prefix=b", "'rows': []")
        await wait_for_page(f"functions?name={name}&tab=state&text=VISITS", '{"visits": 7}')
        await wait_for_page(f"topics?name={topic}&key=ada&text=unwel", "Matches", "unwelcome", "Read 2 records")
        await wait_for_page(f"topics?name={topic}&filter=x", "expected a filter")
        await wait_for_page("overview", name, "1 could not be handled")
        page = f"functions?name={name}&tab=dead-letters"
        click = {"action": find_actions(await wait_for_page(page, "not this one"))["Redrive"]}
        responses = await asyncio.gather(*(send(system, "POST", f"pages/{page}", operator, click) for _ in range(3)))
        assert sum("1 returned" in response.text for response in responses) == 1, [
            response.text for response in responses
        ]
        await eventually(lambda: system.records(f"{name}.retry"), "it is sent again")
        assert len(await system.records(f"{name}.retry")) == 1
        discard = build_bulk_click(await wait_for_page(page, "not this one"), "Discard listed")
        (await send(system, "POST", f"pages/{page}", operator, discard)).raise_for_status()
        await wait_for_page(page, "'rows': []")


class Sold(Event, topic="dashboard.sold", key="shop"):
    shop: str


class Booked(Event, topic="dashboard.booked", key="shop"):
    shop: str


@function(on=Sold, emits=Booked)
async def book(sold: Sold, ctx: Context) -> None:
    ctx.emit(Booked(shop=sold.shop))


DAYS = Tumbling(name="days", size_s=86400, grace_s=0, initial=0, add=operator.add)


@function(on=Booked, windows=DAYS, ordering=TimeOrder(delay_s=0.05))
async def total(booked: Booked, ctx: Context) -> None:
    await ctx.window(DAYS).add(booked.shop, 0, 4711)


@pytest.mark.slow
async def test_open_windows_and_the_awaited_function_are_shown(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(coordinator, "WAITING_REPORT_S", 0.1)
    location = buses.BusLocation("embedded:", tmp_path)
    async with run_kms(location) as system, buses.open_bus(location) as bus:
        await lifecycle.create_topics(bus, [book, total])
        registry = TypeRegistry([Sold, Booked])
        topology = Topology([book, total])
        own = Process(name="total", data_dir=tmp_path, registry=registry, bus=bus, topology=topology)
        publisher = Publisher(bus, source="/test")
        token = sign_token(system)

        async def shows(page: str, text: str) -> bool:
            return text in str(await fetch_page(system, page, token))

        async with run_workers(own, [total]):
            await publisher.publish(Booked(shop="north"))
            await eventually(lambda: shows("functions?name=total&tab=state&prefix=no", "4711"), "it is open", 60)
            await publisher.publish(Sold(shop="north"), Booked(shop="north"))
            cause = "for function book, which has committed dashboard.sold:"
            await eventually(lambda: shows("overview", cause), "the overview names the cause", 60)
            note = f"stands still. It waits {cause}"
            await eventually(lambda: shows("functions?name=total", note), "its page has a cache of its own", 60)


@pytest.mark.slow
async def test_the_key_that_events_wait_behind_is_shown(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    @function(on=Sold, ordering="key", concurrency=4, retry=Retry(backoff_s=600, backoff_max_s=600))
    async def deliver(sold: Sold, ctx: Context) -> None:
        raise ConnectionError

    monkeypatch.setattr(blockers, "WAIT_S", 0.0)
    monkeypatch.setattr(panels, "CACHE_TTL_S", 0.1)
    location = buses.BusLocation("embedded:", tmp_path)
    async with run_kms(location) as system, buses.open_bus(location) as bus:
        await lifecycle.create_topics(bus, [deliver])
        own = Process(name="deliver", data_dir=tmp_path, registry=TypeRegistry([Sold]), bus=bus)
        token = sign_token(system)

        async def shows_key(page: str) -> bool:
            return "events wait behind the key 'north'" in str(await fetch_page(system, page, token))

        async with run_workers(own, [deliver]):
            await Publisher(bus, source="/test").publish(Sold(shop="north"), Sold(shop="north"))
            await eventually(lambda: shows_key("overview"), "the overview names the key", 60)
            assert await shows_key("functions?name=deliver")


@pytest.mark.slow
async def test_the_newest_error_stands_beside_its_key_without_a_log_file(tmp_path, monkeypatch) -> None:
    @function(on=Sold, ordering="key", concurrency=4, retry=Retry(attempts_max=1000, backoff_s=0.01, backoff_max_s=1))
    async def deliver(sold: Sold, ctx: Context) -> None:
        raise ConnectionError("connection refused") if ctx.attempt == 1 else ValueError("account is [/b] locked")

    monkeypatch.setattr(lifecycle, "INTERVAL_S", 0.1)
    monkeypatch.setattr(panels, "CACHE_TTL_S", 0.1)
    location = buses.BusLocation("embedded:", tmp_path)
    async with run_kms(location) as system, buses.open_bus(location) as bus:
        await lifecycle.create_topics(bus, [deliver])
        own = Process(name="deliver", data_dir=tmp_path, registry=TypeRegistry([Sold]), bus=bus)
        token = sign_token(system)

        async def find_row():
            page = await fetch_page(system, "functions", token)
            if "'deliver'" in str(page):
                page = await fetch_page(system, "functions?name=deliver", token)
            rows = [block["rows"][0] for block in page["blocks"] if block.get("title") == "Failing events"]
            return rows and "locked" in rows[0][1] and rows[0]

        async with run_workers(own, [deliver]):
            await Publisher(bus, source="/test").publish(Sold(shop="north"))
            key, error, attempts, since, end, _ = await eventually(find_row, "the page has the second error", 60)
            reports = await function_commands.read_latest_reports(own)
            running = await function_commands._summarize(own, "deliver", reports["deliver"])
    assert (key["text"], since["kind"]) == ("north", "age")
    assert error.startswith("ValueError: account is [/b] locked (test_functions.py:")
    assert attempts.endswith(" of 1,000")
    assert re.fullmatch(r"it becomes a dead letter in about 1\d(\.\d)? min", end)
    line = Text.from_markup(function_commands._format_status(running)).plain.splitlines()[-1]
    assert line.startswith("the key 'north' has failed for ")
    assert line.endswith(f" min): {error}")


@pytest.mark.slow
async def test_all_dead_letters_are_counted_and_grouped(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    @function(on=Sold)
    async def reject(sold: Sold, ctx: Context) -> None:
        raise PermanentError(f"shop {sold.shop!r} is unknown" if sold.shop else "no shop")

    monkeypatch.setattr(records, "LETTERS_MAX", 2)
    monkeypatch.setattr(panels, "CACHE_TTL_S", 0.1)
    location = buses.BusLocation("embedded:", tmp_path)
    async with run_kms(location) as system, buses.open_bus(location) as bus:
        await lifecycle.create_topics(bus, [reject])
        own = Process(name="reject", data_dir=tmp_path, registry=TypeRegistry([Sold]), bus=bus)
        publisher = Publisher(bus, source="/test")
        token = sign_token(system)

        async def shows(page: str, text: str) -> bool:
            return text in str(await fetch_page(system, page, token))

        async with run_workers(own, [reject]):
            await publisher.publish(*(Sold(shop=name) for name in "abc"))
            await eventually(lambda: shows("overview", "3 could not be handled"), "they are counted", 60)
            await publisher.publish(Sold(shop=""))
            await eventually(lambda: shows("overview", "4 could not be handled"), "a new one is counted", 60)
            assert await shows("dead-letters", "[3, 'PermanentError: shop … is unknown'")
            assert await shows("dead-letters", "[1, 'PermanentError: no shop'")
            assert await shows("dead-letters?function=reject&number=3", "Stack trace")
            assert await shows("dead-letters", "Only the oldest 2 dead letters")
            click = build_bulk_click(await fetch_page(system, "dead-letters", token), "Discard listed")
            await send(system, "POST", "pages/dead-letters", token, click)
            await eventually(lambda: shows("overview", "2 could not be handled"), "the rest is counted", 60)


def test_a_halted_or_paused_function_does_not_count_as_running() -> None:
    """Its process can still report it."""
    names = ("ok", "waiting", "stalled", "halted", "paused")
    statuses = [FunctionStatus(name=name, status=name, processes=("worker",)) for name in names]
    assert panels.count_running([*statuses, FunctionStatus(name="idle", status="idle")]) == 3


async def test_the_key_and_the_type_of_another_programs_avro_are_shown(tmp_path: Path) -> None:
    registry = TypeRegistry([])
    registry.add_schema(1, cast("Any", "string"))
    registry.add_schema(2, {"type": "record", "name": "Flight", "fields": [{"name": "number", "type": "int"}]})
    process = Process(name="gateway", data_dir=tmp_path, registry=registry)
    flight = b"\0\0\0\0\2\x0e"
    keys = {b"\0\0\0\0\1\6JFK": "JFK", flight: '{"number":7}', b"JFK": "JFK", b"\0\7": r"\u0000\u0007"}
    for key, text in keys.items():
        event = await records.record_to_json(process, Record("flights", 0, 0, 0, key, flight, ()))
        assert (event["type"], records.format_key(event)) == ("Flight", text)


async def test_an_old_snapshot_expires_while_the_bus_is_down(monkeypatch: pytest.MonkeyPatch) -> None:
    process = mock.MagicMock()
    context = mock.Mock(**{"monitor.get_statuses": mock.AsyncMock(return_value=([], {}))})
    inventory = panels.Inventory(process)
    readings = [panels.SystemSnapshot({}, {}, {}), *[BusUnavailableError("down")] * 3]
    monkeypatch.setattr(inventory, "_read", mock.AsyncMock(side_effect=readings))
    for now_s in (0, 40):
        process.clock.monotonic.return_value = now_s
        await inventory.read(context)
    process.clock.monotonic.return_value = 80
    with pytest.raises(BusUnavailableError):
        await inventory.read(context)
