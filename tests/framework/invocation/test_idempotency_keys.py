"""`ctx.event_id` differs for different events, and is the same in each delivery, also across an upgrade from 0.1.0."""

import asyncio

import pytest
from tests.support import buses
from tests.support.waiting import eventually

from sixfold import Batch, PermanentError, function
from sixfold.bus import NewRecord, TopicSpec
from sixfold.bus.base import TopicPartition
from sixfold.machine.clock import SystemClock, now_ms
from sixfold.operations import rewind
from sixfold.process import Process
from sixfold.testing import Harness
from sixfold.worker.failures.dead_letters import DeadLetters
from sixfold.worker.lifecycle import run_functions
from sixfold_events.records.type_registry import TypeRegistry


def create_record(topic, value=b"{}", *, source=None, event_id="1", key=b"k", **options):
    headers = [] if source is None else [("ce_id", event_id.encode()), ("ce_source", source.encode())]
    return NewRecord(topic, value, key, headers, **options)


@function(on="in", emits="out")
async def single(value: dict, ctx):
    return ctx.event_id


@function(on="in", emits="out", key_by=lambda value: "all")
def regrouped(value: dict, ctx):
    return ctx.event_id


@function(on="in", emits="out", batch=Batch(), delivery="at-least-once")
async def batched(values: list[dict], ctx):
    for context in ctx:
        context.emit(context.event_id)


@pytest.mark.parametrize("declared", [single, regrouped, batched], ids=lambda declared: declared.name)
async def test_different_events_have_different_ids(declared):
    random_id = "0123456789abcdef" * 2
    records = [
        *(create_record("in", source=source, event_id=text) for source in ("/a", "/b") for text in ("1", random_id)),
        *(create_record("in", source="/apps/shop", key=key) for key in (b"k", b"other")),
        create_record("in", source="/apps/shop", event_id=random_id),
    ]
    async with Harness(declared) as harness:
        await harness.publish_records(*records)
        await harness.until_idle()
        ids = await harness.emitted("out", str)
        causes = {dict(record.headers)["ce_causationid"].decode() for record in await harness.records("out")}
    assert len(set(ids)) == len(records)
    assert random_id in ids, "an id of Sixfold stays as it is"
    assert causes == {"1", random_id}


async def test_the_copies_of_an_event_have_one_id():
    async with Harness(single) as harness:
        await harness.publish_records(
            *(create_record("in", source=source) for source in ("/apps/shop", "/apps/repair"))
        )
        await harness.until_idle()
        first, second = await harness.emitted("out", str)
    assert first == second


class Receiver:
    """A function that notes the ids that it gets, and gives up a record with the value `fail` the first time."""

    def __init__(self, location, names):
        self.topic = names("in")
        self.spec = TopicSpec(name=self.topic, partitions=2)
        self.ids = []
        self._location = location
        self._has_failed = False

        @function(on=self.topic, name=names("receive"))
        async def receive(value: str, ctx):
            self.ids.append(ctx.event_id)
            if value == "fail" and not self._has_failed:
                self._has_failed = True
                raise PermanentError("not yet")

        self.function = receive

    async def run(self, count, *records, redrives=False):
        """Runs the function until it has got `count` further records. Returns their ids."""
        self.ids.clear()
        stopping = asyncio.Event()
        async with buses.open_bus(self._location) as bus:
            await bus.create_topics([self.spec])
            if records:
                await bus.publish(records)
            if redrives:
                async with DeadLetters(bus, self.function) as letters:
                    await letters.redrive(None, rate_per_s=1000)
            process = Process(name="test", data_dir=self._location.data_dir, registry=TypeRegistry(), bus=bus)
            task = asyncio.create_task(run_functions(process, [self.function], stopping=stopping, tunes_gc=False))
            try:
                await eventually(lambda: len(self.ids) >= count or task.done(), "the records are handled")
            finally:
                stopping.set()
                await task
                await process.resources.close()
        return sorted(self.ids)

    async def rewind(self):
        async with buses.open_bus(self._location) as bus:
            offsets = await rewind.read_offsets(bus, self.function, "earliest")
            await rewind.apply(
                bus, rewind.build_plan(self.function, rewind.Request("earliest"), offsets), SystemClock()
            )


@pytest.fixture
async def receiver(bus_location, names):
    yield Receiver(bus_location, names)
    if bus_location.is_kafka:
        await names.delete_all(bus_location)


async def test_ids_differ_after_a_topic_was_created_again_and_stay_after_a_rewind(receiver, bus_location):
    options = {"partition": 0, "timestamp_ms": now_ms(SystemClock())}
    first = await receiver.run(1, create_record(receiver.topic, b"a", **options))
    await receiver.rewind()
    assert await receiver.run(1) == first

    async with buses.open_bus(bus_location) as bus:
        await bus.delete_topic(receiver.topic)
    assert await receiver.run(1, create_record(receiver.topic, b"b", **options)) != first


async def test_a_record_that_version_0_1_0_may_have_delivered_keeps_its_id(receiver, bus_location):
    topic = receiver.topic
    async with buses.open_bus(bus_location) as bus:
        await bus.create_topics([receiver.spec])
        await bus.publish([create_record(topic, value, partition=0) for value in (b"handled", b"open")])
        await bus.publish([create_record(topic, b"fail", source="/a", key=b"other", partition=1)])
        await bus.reset_offsets(
            receiver.function.name, {TopicPartition(topic, 0): 1}
        )  # without metadata, as 0.1.0 does
    assert await receiver.run(2) == ["1", f"{topic}-0-1"]

    later = await receiver.run(2, *(create_record(topic, source=source, partition=0) for source in ("/b", "/c")))
    assert len({"1", *later}) == 3
    assert await receiver.run(1, redrives=True) == ["1"]
    await receiver.rewind()
    assert await receiver.run(5) == sorted(["1", f"{topic}-0-0", f"{topic}-0-1", *later])
