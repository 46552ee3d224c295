"""Comparing versions of a function with recorded and live records."""

from __future__ import annotations

import datetime
import json
import operator
import os
import stat
from pathlib import Path
from typing import IO, Any
from unittest import mock

import pytest
from msgspec.structs import replace
from tests.framework.sample_events import Bill, batched
from tests.support.waiting import deliver

from sixfold import Context, Event, Function, PermanentError, Tumbling, function, publisher
from sixfold.bus import NewRecord, Record, TopicPartition, origin
from sixfold.declaration.topology import Topology
from sixfold.machine import clock as clocks
from sixfold.operations.replay import recording, replay
from sixfold.operations.replay.dry_run import DryRun
from sixfold.testing import Harness
from sixfold.worker.failures import retry
from sixfold_events.records.type_registry import TypeRegistry


class Paid(Event, topic="replaying.paid", key="who"):
    who: str
    cents: int


class Summed(Event, topic="replaying.summed", key="who"):
    who: str
    cents: int


def summing(*, factor: int = 1, limit: int = 0, delay_s: float = 60) -> Function[..., Any]:
    """A version of a function with a table, outputs and a timer."""

    @function(on=Paid, emits=[Summed, Bill], timers=True, name="summing", tables=["sums"], ordering="partition")
    async def handler(event: Paid, ctx: Context) -> None:
        if event.cents < limit:
            raise PermanentError("below the limit")
        table = ctx.table("sums")
        total = await table.get(event.who, 0) + event.cents * factor
        table.put(event.who, total)
        ctx.emit(Summed(who=event.who, cents=total))
        if event.cents == 5:
            ctx.schedule(datetime.timedelta(seconds=delay_s), Bill(number=5), name=event.who)

    return handler


REGISTRY = TypeRegistry([Paid, Summed, Bill])


async def record_function(harness: Harness, version: Function[..., Any] | None) -> recording.Recording:
    starts = dict.fromkeys(await recording.list_source_partitions(harness.bus, summing()), 0)
    return await recording.capture(harness.process, version, starts)


async def compare_replay(
    recorded: recording.Recording, version: Function[..., Any]
) -> tuple[list[replay.Difference], int]:
    return replay.compare_with_recorded(recorded, await replay.replay(recorded, version, REGISTRY), REGISTRY)


async def test_replay_finds_no_difference_in_the_same_version_and_shows_changed_timers() -> None:
    async with Harness(summing(), allow_dead_letters=True) as harness:
        await deliver(harness, Paid(who="a", cents=5), Paid(who="a", cents=-1), Paid(who="b", cents=7))
        await harness.advance(61)
        await deliver(harness, Paid(who="c", cents=5))
        assert await harness.emitted(Bill) == [Bill(number=5)]
        recorded = await record_function(harness, summing())
    assert (len(recorded.records), len(recorded.outputs), len(recorded.letters)) == (4, 4, 1)
    assert await compare_replay(recorded, summing()) == ([], 4)
    changed, _ = await compare_replay(recorded, summing(delay_s=90))
    assert {difference.what for difference in changed} == {"outputs", "timers"}


async def test_replay_of_late_records_finds_no_difference() -> None:
    """Their producer's clock went back, and a timer was set long after the record's time."""
    async with Harness(summing()) as harness:
        for cents, at_ms in ((3, 2000), (5, 1000)):
            record = publisher.create_record(Paid(who="a", cents=cents), source="/test", clock=harness.clock)
            await deliver(harness, replace(record, timestamp_ms=clocks.now_ms(harness.clock) - 9000 + at_ms))
        recorded = await record_function(harness, summing())
    assert await compare_replay(recorded, summing()) == ([], 2)


@pytest.mark.parametrize(("writer", "order"), [("paying", [2, 1]), ("undeclared", [1, 2])])
async def test_replay_accepts_the_same_origins_as_the_worker(writer: str, order: list[int]) -> None:
    handled: list[int] = []

    @function(on=Bill, emits=Paid, name="paying")
    async def paying(event: Bill, ctx: Context) -> None:
        """Only declares a writer."""

    @function(on=Paid, name="summing", ordering="time")
    async def ordered(event: Paid, ctx: Context) -> None:
        handled.append(event.cents)

    async with Harness(paying, ordered) as harness:
        first, second = (
            publisher.create_record(Paid(who="a", cents=cents), source="/test", clock=harness.clock) for cents in (1, 2)
        )
        earlier = origin.create((clocks.now_ms(harness.clock) - 1) * 1000, "bills", 0, 0)
        headers = [*second.headers, (origin.HEADER, origin.add_hop(earlier, writer, 0))]
        await harness.publish_records(first, replace(second, headers=headers))
        await harness.advance(60)
        recorded = await record_function(harness, ordered)
        with mock.patch.object(Topology, "get_writers", return_value={"undeclared"}):  # another --app
            assert (await record_function(harness, ordered)).head.writers == recorded.head.writers
    assert handled == order
    handled.clear()
    result = await replay.replay(recorded, ordered, REGISTRY)
    assert handled == order
    assert any("undeclared" in note for note in result.notes) == (writer == "undeclared")


def summing_minutes(*, factor: int = 1) -> Function[..., Any]:
    """A version of a function with a window. An event's `cents` are also its time, in seconds."""
    minutes = Tumbling(
        name="minutes",
        size_s=60,
        grace_s=0,
        idle_s=0,
        initial=0,
        add=operator.add,
        result=lambda window: Summed(who=window.key, cents=window.value * factor),
    )

    @function(on=Paid, emits=Summed, name="summing", windows=minutes)
    async def handler(event: Paid, ctx: Context) -> None:
        await ctx.window(minutes).add(event.who, event.cents * 1000, event.cents)

    return handler


async def test_replay_closes_the_same_windows_and_finds_the_same_late_events() -> None:
    async with Harness(summing_minutes(), allow_dead_letters=True) as harness:
        await deliver(harness, Paid(who="a", cents=10), Paid(who="a", cents=20))
        await harness.advance(45)
        await deliver(harness, Paid(who="a", cents=30), Paid(who="a", cents=70))
        assert await harness.emitted(Summed) == [Summed(who="a", cents=30)]
        (letter,) = await harness.dead_letters(summing_minutes())
        assert "is late" in letter.error_message
        recorded = await record_function(harness, summing_minutes())
    assert await compare_replay(recorded, summing_minutes()) == ([], 4)
    (difference,), _ = await compare_replay(recorded, summing_minutes(factor=2))
    assert (difference.what, difference.actual[0]["data"]["cents"]) == ("windows", 60)


def test_a_structured_cloudevent_has_the_id_in_its_body() -> None:
    value = json.dumps({"specversion": "1.0", "id": "e-1", "source": "/x", "type": "paid", "data": {}}).encode()
    headers: Any = [("content-type", b"application/cloudevents+json")]
    assert recording.get_event_id(Record("paid", 0, 0, 0, None, value, headers)) == "e-1"


async def test_replay_shows_changed_outputs_rows_and_errors() -> None:
    async with Harness(summing(), allow_dead_letters=True) as harness:
        await deliver(harness, Paid(who="a", cents=3), Paid(who="a", cents=-1))
        recorded = await record_function(harness, summing())
    number = recorded.records[0].partition
    changed, _ = await compare_replay(recorded, summing(factor=2))
    assert [(difference.where, difference.what) for difference in changed] == [
        (f"replaying.paid:{number}:0", "outputs"),
        ("", f"rows sums/{number}"),
    ]
    assert [output["data"]["cents"] for output in (*changed[0].expected, *changed[0].actual)] == [3, 6]
    assert (changed[1].expected, changed[1].actual) == ([{"a": 3}], [{"a": 6}])
    forgiving, _ = await compare_replay(recorded, summing(limit=-9))
    assert [difference.what for difference in forgiving] == ["error", "outputs", f"rows sums/{number}"]
    assert forgiving[0].expected == ["PermanentError: below the limit"]


async def test_replay_starts_unhandled_records_from_the_recorded_rows() -> None:
    async with Harness(summing()) as harness:
        await deliver(harness, Paid(who="a", cents=3))
        await harness.stop()
        await harness.publish(Paid(who="a", cents=4))
        starts: dict[TopicPartition, int] = dict.fromkeys(
            await recording.list_source_partitions(harness.bus, summing()), 0
        )
        starts.update(await harness.bus.committed("summing"))
        recorded = await recording.capture(harness.process, summing(), starts)
    result = await replay.replay(recorded, summing(), REGISTRY)
    [outcome] = result.outcomes.values()
    assert outcome.tables == {"sums": {"a": 7}}
    assert (replay.compare_with_recorded(recorded, result, REGISTRY), result.notes) == (([], 0), [])


async def test_a_recording_of_a_topic_is_compared_with_a_file(tmp_path: Path) -> None:
    async with Harness(summing(), allow_dead_letters=True) as harness:
        await deliver(harness, Paid(who="a", cents=5), Paid(who="a", cents=-1))
        recorded = await record_function(harness, None)
        path = tmp_path / "expected.json"
    with pytest.raises(replay.ExpectationError, match="--expect"):
        await compare_replay(recorded, summing())
    result = await replay.replay(recorded, summing(), REGISTRY)
    replay.write(path, replay.to_expectation("summing", result))
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    expected = replay.read(path)
    assert replay.compare_with_expected(expected, await replay.replay(recorded, summing(), REGISTRY)) == []
    changed = replay.compare_with_expected(
        expected, await replay.replay(recorded, summing(factor=2, delay_s=1), REGISTRY)
    )
    assert {difference.what for difference in changed if difference.where} == {"outputs", "tables", "timers"}
    result.rows["tuples/0"] = {"a": (1, 2)}
    replay.write(path, replay.to_expectation("summing", result))
    assert replay.compare_with_expected(replay.read(path), result) == []
    path.write_text("{}")
    with pytest.raises(replay.ExpectationError, match="replace it with --update"):
        replay.read(path)


async def test_a_recording_with_its_schemas_can_be_written_and_read(tmp_path: Path) -> None:
    class Older(Event, topic="replaying.paid", type="paid", key="who"):
        who: str
        cents: int
        note: str = ""

    async with Harness(summing(), events=[Older], allow_dead_letters=True) as harness:
        await deliver(harness, Older(who="a", cents=5))
        [record] = await harness.records("replaying.paid")
        headers = [*record.headers, ("empty", None)]  # as clients of Kafka may write them
        await deliver(harness, NewRecord(record.topic, record.value, record.key, headers))
        recorded = await record_function(harness, summing())
    path = tmp_path / "capture.ndjson"
    assert recording.write(recorded, path) == path.stat().st_size
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    again = recording.read(path)
    assert list(again.lines()) == list(recorded.lines())
    assert tuple(again.records[1].headers[-1]) == ("empty", None)
    assert (await compare_replay(again, summing()))[0] == []
    again.schemas = ()
    assert "unknown schema id" in str((await replay.replay(again, summing(), TypeRegistry([Paid]))).outcomes)
    with pytest.raises(recording.CaptureError, match="never overwritten"):
        recording.write(recorded, path)
    lines = path.read_bytes().splitlines(keepends=True)
    path.write_bytes(b"".join(lines[:-2]))
    with pytest.raises(recording.CaptureError, match="truncated"):
        recording.read(path)
    path.write_bytes(lines[0] + b"{}\n")
    with pytest.raises(recording.CaptureError, match="line 2: not a line of a capture"):
        recording.read(path)


async def test_a_recording_that_does_not_fit_on_the_disk_leaves_no_file(tmp_path: Path) -> None:
    async with Harness(summing()) as harness:
        recorded = await record_function(harness, summing())
        path = tmp_path / "capture.ndjson"

    def on_full_disk(descriptor: int, mode: str) -> IO[Any]:
        os.close(descriptor)
        return Path("/dev/full").open(mode)

    with mock.patch("os.fdopen", on_full_disk), pytest.raises(recording.CaptureError, match="No space left"):
        recording.write(recorded, path)
    assert not path.exists()


@pytest.mark.parametrize("in_batches", [False, True])
async def test_a_dry_run_of_a_retried_record_sees_its_attempt(in_batches: bool) -> None:
    @function(on=Paid)
    async def count(event: Paid, ctx: Context) -> None:
        attempts.append(ctx.attempt)

    attempts: list[int] = []
    async with Harness(count) as harness:
        await deliver(harness, Paid(who="a", cents=1))
        [record] = await harness.records("replaying.paid")
        again = retry.to_retry_record(count, retry.RetriedRecord(record, attempt=3))
        retried = Record(again.topic, 0, 0, 0, again.key, again.value, again.headers)
        await DryRun(batched(count) if in_batches else count, harness.process).call([retried])
    assert attempts == [1, 3]
