"""The pages of a function that the gateway knows only from its reports, as after `sixfold run`. On both buses."""

from __future__ import annotations

import asyncio
import datetime
from unittest import mock

import pytest
from tests.dashboard import shop
from tests.dashboard.pages import fetch_page, find_actions, send, sign_token
from tests.functions.kms.local_system import run_workers, running_system
from tests.support import buses, naming
from tests.support.records import create_topic
from tests.support.waiting import eventually

from sixfold import Context, PermanentError
from sixfold.bus.base import Bus, BusUnavailableError, NewRecord, Record
from sixfold.dashboard import panels
from sixfold.functions import AnyFunction, Function
from sixfold.process import Process
from sixfold_events.type_registry import TypeRegistry


async def count(record: Record, ctx: Context) -> None:
    if record.value == b"unwelcome":
        raise PermanentError("not this one")
    ctx.table("visits").put("ada", {"visits": 7})
    ctx.schedule(datetime.timedelta(days=1), shop.ReviewWanted(order_id="o-7"), name="tomorrow")


@pytest.mark.slow
async def test_its_events_rows_and_timers_are_shown_and_clicks_redrive_once(
    bus_location: buses.BusLocation, bus: Bus, names: naming.Names
) -> None:
    topic, name = await create_topic(bus, names("visits")), names("count")
    function: AnyFunction = Function(
        name=name, handler=count, on=(), raw_topics=(topic,), tables=("visits",), emits=(shop.ReviewWanted,)
    )
    await bus.publish([NewRecord(topic, value, b"ada") for value in (b"welcome", b"unwelcome")])
    own = Process(name=name, data_dir=bus_location.data_dir, registry=TypeRegistry([shop.ReviewWanted]), bus=bus)
    async with running_system(bus_location) as system, run_workers(own, [function]):
        operator = sign_token(system)

        async def wait_for_page(page: str, *texts: str) -> object:
            async def check_page() -> object:
                content = await fetch_page(system, page, operator)
                return content if all(text in str(content) for text in texts) else None

            return await eventually(check_page, f"{page} shows {texts}", 90)

        await wait_for_page(f"functions?name={name}", topic, "review.wanted", "unwelcome", "Events per second")
        await wait_for_page(f"functions?name={name}&tab=state", '{"visits": 7}', "tomorrow")
        await wait_for_page(f"functions?name={name}&tab=state&prefix=ad", '{"visits": 7}')
        await wait_for_page(f"functions?name={name}&tab=state&prefix=b", "'rows': []")
        await wait_for_page("overview", name, "1 could not be handled")
        page = f"functions?name={name}&tab=dead-letters"
        click = {"action": find_actions(await wait_for_page(page, "not this one"))["Redrive"]}
        responses = await asyncio.gather(*(send(system, "POST", f"pages/{page}", operator, click) for _ in range(3)))
        assert sum("Sent 1 back" in response.text for response in responses) == 1, [
            response.text for response in responses
        ]
        await eventually(lambda: system.records(f"{name}.retry"), "it is sent again")
        assert len(await system.records(f"{name}.retry")) == 1
        discard = {"action": find_actions(await wait_for_page(page, "#1"))["Discard all"]}
        (await send(system, "POST", f"pages/{page}", operator, discard)).raise_for_status()
        await wait_for_page(page, "'rows': []")


async def test_an_old_snapshot_expires_while_the_bus_is_down(monkeypatch: pytest.MonkeyPatch) -> None:
    process, context = mock.MagicMock(), mock.Mock(**{"monitor.get_statuses": mock.AsyncMock(return_value=([], {}))})
    inventory, readings = (
        panels.Inventory(process),
        [panels.SystemSnapshot({}, {}, {}), *[BusUnavailableError("down")] * 3],
    )
    monkeypatch.setattr(inventory, "_read", mock.AsyncMock(side_effect=readings))
    for now_s in (0, 40):
        process.clock.monotonic.return_value = now_s
        await inventory.read(context)
    process.clock.monotonic.return_value = 80
    with pytest.raises(BusUnavailableError):
        await inventory.read(context)
