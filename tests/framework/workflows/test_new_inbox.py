"""The rows of a workflow outlive its inbox, so an offset in them can belong to another message."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from tests.support import naming

from sixfold import Event, Run, RunEndedError, errors, workflow
from sixfold.bus import Bus, changelog_topics
from sixfold.operations import rewind
from sixfold.testing import Harness
from sixfold.workflows import store
from sixfold.workflows.functions import build_functions

pytestmark = pytest.mark.integrity
INBOX = "echo.inbox"


class Opened(Event, key="id", topic="echo.events", partitions=1):
    id: str = "a"


class Requested(Event, key="id", topic="echo.events"):
    text: str
    id: str = "a"


@workflow(signal_with_start=[Requested])
async def echo(opened: Opened, run: Run) -> None:
    postponed = []
    while (request := await run.receive(Requested)).text != "end":
        run.set_state("text", request.text)
        if request.text == "later":
            postponed.append(request)
        else:
            run.reply(request, request.text)
    for request in postponed:
        run.reply(request, request.text)


async def recreate_inbox(harness: Harness) -> None:
    """Leaves the workers stopped."""
    await harness.until_idle()
    await harness.stop()
    specs = await harness.bus.topics([INBOX])
    await harness.bus.delete_topic(INBOX)
    await harness.bus.create_topics([specs[INBOX]])


async def test_a_request_does_not_get_a_stored_reply_with_its_offset() -> None:
    async with Harness(echo) as harness:
        handle = harness.client.get_run(echo, "a")
        for text in ("one", "two", "three"):
            assert await handle.request(Requested(text=text)) == text
        await recreate_inbox(harness)
        harness.start()
        assert await handle.request(Requested(text="new")) == "new"
        with pytest.raises(RunEndedError, match="without a reply"):
            await handle.request(Requested(text="end"))


async def test_a_late_reply_reaches_only_its_own_request() -> None:
    async with Harness(echo) as harness:
        first, second = (harness.client.get_run(echo, "a") for _ in range(2))
        waiting = asyncio.create_task(first.request(Requested(text="later")))
        await second.wait_for_state("text")
        await recreate_inbox(harness)
        harness.start()
        with pytest.raises(RunEndedError, match="without a reply"):
            await second.request(Requested(text="end"))
        assert await waiting == "later"


async def test_a_read_waits_for_a_signal_with_a_lower_offset_than_the_run_has() -> None:
    async with Harness(echo) as harness:
        handle = harness.client.get_run(echo, "a")
        for text in ("one", "two"):
            await handle.request(Requested(text=text))
        await recreate_inbox(harness)
        await handle.signal(Requested(text="new"))
        harness.start()
        assert await handle.query("text") == "new"


async def test_a_second_start_with_the_offset_of_the_first_is_a_duplicate() -> None:
    async with Harness(echo) as harness:
        assert not await (await harness.client.start(echo, Opened())).is_duplicate()
        await recreate_inbox(harness)
        harness.start()
        assert await (await harness.client.start(echo, Opened())).is_duplicate()


@pytest.mark.kafka
@pytest.mark.slow
@pytest.mark.parametrize("bus_location", ["kafka"], indirect=True)
async def test_runs_that_do_not_match_their_offsets_are_not_rewound(bus: Bus, names: naming.Names) -> None:
    class Started(Event, key="id", topic=names("started"), partitions=1):
        id: str = "a"

    @workflow(name=names("waiting"), on=Started)
    async def waiting(started: Any, run: Run) -> None:
        await asyncio.sleep(3600)

    _, owner = build_functions(waiting)
    async with Harness(waiting, bus=bus.url) as harness:
        await harness.publish(Started())
        await harness.until_idle()
        await harness.stop()
        await rewind.check_workflow_state(bus, owner)
        await bus.delete_topic(changelog_topics.format_topic_name(owner.name, store.TABLE))
        with pytest.raises(errors.UsageError, match="would repeat finished steps"):
            await rewind.check_workflow_state(bus, owner)
