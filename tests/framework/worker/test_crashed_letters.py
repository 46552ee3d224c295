"""A dead letter stands for its record. So a crash must not leave the letter of a record that is handled again."""

from __future__ import annotations

import asyncio
import dataclasses
from typing import Any
from unittest import mock

import pytest
from aiokafka import AIOKafkaProducer
from tests.support import buses, naming
from tests.support.timeouts import HANG_TIMEOUT_S
from tests.support.waiting import eventually, wait_until_equal

from sixfold import Context, PermanentError, TableSpec, function
from sixfold.bus import NewRecord, TopicPartition, TopicSpec, reader
from sixfold.bus.base import Record, RecordTooLargeError
from sixfold.concurrency import waits
from sixfold.operations.replay import recording
from sixfold.testing import LIMITS, Faults, Harness
from sixfold.testing.faults import InjectedCrashError, _FaultyConsumer
from sixfold.worker.failures import dead_letters
from sixfold_functions.serverless.canary import planning

COUNT = 12
SETTINGS = dataclasses.replace(LIMITS, topics_s=0.05, bus_backoff_s=0.01)


@pytest.mark.integrity
@pytest.mark.parametrize(("is_large", "rejections"), [(False, 0), (True, 0), (False, 6)])
@pytest.mark.parametrize(
    "bus_location", ["embedded", pytest.param("kafka", marks=[pytest.mark.kafka, pytest.mark.slow])], indirect=True
)
async def test_each_record_counts_once_after_crashes_and_a_redrive(
    bus_location: buses.BusLocation,
    names: naming.Names,
    is_large: bool,
    rejections: int,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The records have no ids. After their letters, one would succeed, and another one would fail again."""
    failing = {"3", "5"}
    crashes_left = 2

    @function(name=names("count"), on=names("in"), emits=names("out"), tables=TableSpec("calls", int))
    async def count(value: dict[str, Any], ctx: Context) -> dict[str, Any]:
        if ctx.key in failing:
            raise PermanentError("rejected" + " " * 1_500 * is_large)
        calls = ctx.table("calls", int)
        calls.put(ctx.key, await calls.get(ctx.key, 0) + 1)
        return {"number": value["number"]}

    async def commit_until_letter(self: _FaultyConsumer, **arguments: Any) -> None:
        """Crashes as soon as Kafka would have a dead letter."""
        nonlocal crashes_left, rejections
        topics = {record.topic for record in arguments["records"]}
        assert not (arguments.get("atomic") and bus_location.is_kafka and names("out") in topics)
        if not (crashes_left and count.dead_letter_topic in topics):
            return await self._consumer.commit(**arguments)
        if rejections:
            rejections -= 1
            raise RecordTooLargeError("this broker does not know the topic's new limit yet")
        await self._consumer.commit(**(arguments if arguments.get("atomic") else {"records": arguments["records"]}))
        crashes_left -= 1
        if any((record.topic, record.key) == (count.dead_letter_topic, b"3") for record in arguments["records"]):
            failing.discard("3")
        raise InjectedCrashError("killed after a dead letter")

    async def count_rows() -> int:
        return len(await harness.table(count, "calls"))

    monkeypatch.setattr(_FaultyConsumer, "commit", commit_until_letter)
    topics = [TopicSpec(name=names("in"), partitions=2), TopicSpec(name=names("out"), partitions=1)]
    options = {"bus": bus_location.url, "topics": topics, "limits": SETTINGS, "faults": Faults()}
    async with Harness(count, allow_dead_letters=True, **options) as harness:
        await harness.until_idle(HANG_TIMEOUT_S)
        await harness.bus.alter_topic(TopicSpec(name=count.dead_letter_topic, partitions=1, record_bytes_max=3_500))
        records = [NewRecord(names("in"), b'{"number": %d}' % number, b"%d" % number) for number in range(COUNT)]
        await harness.publish_records(*records)
        await harness.until_idle(HANG_TIMEOUT_S)
        assert sorted(letter.key for letter in await harness.dead_letters(count)) == [b"3", b"5"]
        assert await count_rows() == COUNT - 2

        failing.clear()
        async with dead_letters.DeadLetters(harness.bus, count) as letters:
            await letters.redrive(None)
        await wait_until_equal(count_rows, COUNT)
        await harness.until_idle(HANG_TIMEOUT_S)
        assert await harness.table(count, "calls") == {str(number): 1 for number in range(COUNT)}
        assert {value["number"] for value in await harness.emitted(names("out"))} == set(range(COUNT))


@pytest.mark.integrity
@pytest.mark.parametrize("numbers", [None, {0}, {2}])
async def test_two_letters_of_one_record_are_redriven_as_one(numbers: set[int] | None) -> None:
    """A function without state stores a letter again after a crash. On a mirror, another record can have its position."""
    handled: list[int] = []

    @function(on="in")
    async def mail(value: dict[str, int]) -> None:
        handled.append(value["number"])

    async with Harness(mail, limits=SETTINGS, allow_dead_letters=True) as harness:
        records = [Record("in", 0, 7, 5, None, b'{"number": %d}' % number, ()) for number in (0, 1, 0)]
        for attempts, record in enumerate(records, 1):
            await harness.bus.publish([dead_letters.to_dead_letter(mail, record, attempts, ValueError())])
        async with dead_letters.DeadLetters(harness.bus, mail) as letters:
            result = await letters.redrive(numbers, rate_per_s=10)
            waiting = [listed.number async for listed in letters.iter_letters()]
        await eventually(lambda: handled, "the worker has found its retry topic")
        await harness.until_idle()
    assert (result.sent, waiting, handled) == (([0, 1, 2], [], [0, 1]) if numbers is None else ([0, 2], [1], [0]))


@pytest.mark.slow
@pytest.mark.kafka
@pytest.mark.integrity
async def test_an_open_transaction_hides_no_later_letter(kafka_bootstrap: str, names: naming.Names) -> None:
    """A killed worker leaves one. A rewind or a redrive would otherwise decide without the letters of other workers."""
    mail = dead_letters.create_placeholder(names("mail"), (names("in"),), None)
    record = Record("in", 0, 7, 5, None, b"{}", ())
    partition = TopicPartition(mail.dead_letter_topic, 0)

    async def list_recorded_letters() -> list[object]:
        return [line async for line in recording._read_dead_letters(bus, mail, [record])]

    async with (
        Harness(mail, bus=f"kafka://{kafka_bootstrap}", topics=[TopicSpec(name=names("in"))]) as harness,
        AIOKafkaProducer(bootstrap_servers=kafka_bootstrap, transactional_id=names("killed")) as killed,
    ):
        bus = harness.bus
        await killed.begin_transaction()
        await killed.send_and_wait(mail.dead_letter_topic, b"aborted")
        await bus.publish([dead_letters.to_dead_letter(mail, record, 1, ValueError())])
        async with dead_letters.DeadLetters(bus, mail) as letters:
            summary = dead_letters.Summary()
            await letters.update_summary(summary)
            unknown = await dead_letters.find_unknown_functions(bus, (), [partition.topic], is_complete=False)
            assert (summary.next_offset, unknown) == (0, {}), "monitoring does not wait"
            has_waiting = asyncio.create_task(letters.has_waiting())
            await eventually(lambda: any("transaction" in wait.activity for wait in waits.list_current()), "it waits")
            with mock.patch.object(reader, "read_to_end", wraps=reader.read_to_end) as read_to_end:
                reads = asyncio.gather(
                    harness.dead_letters(mail),
                    harness.client.read(mail.dead_letter_topic, bytes),
                    list_recorded_letters(),
                    planning._has_dead_letters(bus, mail, 0, ignored_ids=()),
                    dead_letters.find_unknown_functions(bus, (), [partition.topic]),
                )
                await eventually(
                    lambda: reads.done() or sum(partition in call.args[1] for call in read_to_end.mock_calls) >= 5,
                    "each reader has chosen its end",
                )
                assert f"reading {partition.topic}" in [wait.activity for wait in waits.list_current()]
            await killed.abort_transaction()
            assert (await has_waiting, *map(bool, await reads)) == (True,) * 6
