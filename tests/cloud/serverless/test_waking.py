"""Released functions sleep, wake and scale, with real processes on both buses."""

from __future__ import annotations

import asyncio
import json

import pytest
from tests.cloud.serverless.hosts import Host
from tests.support import brokers, naming
from tests.support.waiting import collect

from sixfold.bus.base import NewRecord, TopicPartition, TopicSpec
from sixfold_functions.serverless.host import autoscaler
from sixfold_functions.serverless.model import Declaration, FunctionStatus

pytestmark = pytest.mark.slow

SOURCE = """
import asyncio
import datetime
from sixfold import Context, Event, function

class Asked(Event, topic="NAME.asked", format="json"):
    label: str
    work_s: float = 0
    delay_s: float = 0

class Answered(Event, topic="NAME.answered", format="json"):
    label: str

@function(name="NAME", emits=Answered, timers=True, workers=(0, 2), start="latest", delivery="exactly-once")
async def answer(asked: Asked, ctx: Context) -> None:
    await asyncio.sleep(asked.work_s)
    ctx.schedule(datetime.timedelta(seconds=asked.delay_s), Answered(label=asked.label))
"""


class Sleeper:
    """A released function with two partitions, which answers each event."""

    def __init__(self, host: Host, name: str) -> None:
        self.host = host
        self.name = name
        self.bus = host.process.require_bus()

    async def request(self, label: str, partition: int = 0, **times_s: float) -> None:
        value = json.dumps({"label": label, **times_s}).encode()
        await self.bus.publish([NewRecord(f"{self.name}.asked", value, partition=partition)])

    async def read_replies(self, count: int) -> list[str]:
        async with self.bus.assign([TopicPartition(f"{self.name}.answered", 0)]) as consumer:
            return [json.loads(record.value or b"")["label"] for record in await collect(consumer, count)]

    async def wait_for_sleep(self, after: FunctionStatus | None = None) -> FunctionStatus:
        """Waits for a sleep that is not the one of `after`."""
        return await self.host.wait_for(self.name, lambda status: status.sleep and status != after)


@pytest.fixture(autouse=True)
def sleep_immediately(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(autoscaler.IDLE_VARIABLE, "0")


@pytest.fixture
async def sleeper(host: Host, names: naming.Names) -> Sleeper:
    name = names("sleeper")
    topics = [TopicSpec(name=f"{name}.asked", partitions=2), TopicSpec(name=f"{name}.answered", partitions=1)]
    await host.process.require_bus().create_topics(topics)
    declaration = Declaration(name=name, topics=(f"{name}.asked",), workers_min=0, workers_max=2)
    await host.release(await host.publish_version(SOURCE.replace("NAME", name), [declaration]))
    return Sleeper(host, name)


async def test_an_event_wakes_a_function_which_has_left_its_group(sleeper: Sleeper) -> None:
    status = await sleeper.wait_for_sleep()
    assert (status.workers, await sleeper.bus.list_members(sleeper.name)) == ((), [])
    await sleeper.request("first")
    assert await sleeper.read_replies(1) == ["first"]


@pytest.mark.long
@pytest.mark.integrity
async def test_a_function_misses_nothing_that_happens_while_the_host_is_down(sleeper: Sleeper) -> None:
    await sleeper.request("first")
    await sleeper.request("timer", delay_s=25)
    await sleeper.read_replies(1)
    await sleeper.wait_for_sleep()
    await sleeper.host.stop(kill=True)
    if sleeper.bus.url.startswith("kafka"):
        await brokers.delete_group(sleeper.bus.url, sleeper.name)  # as if its offsets had expired
    await sleeper.request("second", partition=1)
    await sleeper.host.start()
    assert sorted(await sleeper.read_replies(3)) == ["first", "second", "timer"]


@pytest.mark.long
@pytest.mark.parametrize("bus_location", ["kafka"], indirect=True)
async def test_transaction_markers_are_committed_and_cause_no_further_wakes(sleeper: Sleeper) -> None:
    topic = f"{sleeper.name}.asked"
    before = await sleeper.wait_for_sleep()
    source = TopicPartition(f"{sleeper.name}.answered", 0)
    async with sleeper.bus.assign([source], group=f"{sleeper.name}.writer") as writer:
        record = NewRecord(topic, b'{"label":"atomic"}', partition=0)
        await writer.commit(records=[record], offsets={source: 0}, atomic=True)
    assert await sleeper.read_replies(1) == ["atomic"]
    status = await sleeper.wait_for_sleep(after=before)
    assert status.sleep is not None
    assert status.sleep.idle is not None
    assert dict(status.sleep.idle.offsets)[TopicPartition(topic, 0)] == 2
    assert not any((await sleeper.bus.lag(sleeper.name, [topic])).values())


async def test_a_backlog_gets_a_second_worker(sleeper: Sleeper) -> None:
    await asyncio.gather(*(sleeper.request(str(number), number % 2, work_s=0.2) for number in range(100)))
    await sleeper.host.wait_for(
        sleeper.name, lambda status: [worker.state for worker in status.workers] == ["running"] * 2
    )
    assert sorted(map(int, await sleeper.read_replies(100))) == list(range(100))
