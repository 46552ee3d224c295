"""The contract of the bus: consumer groups, cancelled calls, and members that are closed or killed."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Sequence

import pytest
from tests.support import buses, members, naming, waiting
from tests.support.listener import Recorder
from tests.support.records import contents, make, numbered, values

from sixfold import errors
from sixfold.bus.base import Bus, Consumer, FencedError, NewRecord, TopicPartition


async def shared(consumers: Sequence[Consumer], topic: str, partitions: int) -> list[frozenset[int]]:
    """Partition numbers of each consumer, once they share all partitions."""
    every = {TopicPartition(topic, number) for number in range(partitions)}

    def settled() -> bool:
        parts = [consumer.assignment() for consumer in consumers]
        return all(parts) and sum(map(len, parts)) == partitions and frozenset().union(*parts) == every

    await waiting.eventually(settled, f"{len(consumers)} members share {partitions} partitions")
    return [frozenset(partition.partition for partition in consumer.assignment()) for consumer in consumers]


async def test_a_new_member_gets_its_share(bus: Bus, names: naming.Names) -> None:
    topic, listener = await make(bus, names("t"), 4), Recorder()
    async with (
        waiting.member(bus, names("g"), [topic], 4, listener=listener) as one,
        bus.subscribe(names("g"), [topic]) as two,
    ):
        parts = await shared([one, two], topic, 4)
        assert sorted(map(len, parts)) == [2, 2]
        assert any(what == "revoked" and numbers >= parts[1] for what, numbers in listener.told)
        for number in range(4):
            await numbered(bus, topic, number, 1, partition=number)
        found = await asyncio.gather(waiting.collect(one, 2), waiting.collect(two, 2))
        assert [frozenset(values(records)) for records in found] == parts


async def test_partitions_of_a_member_that_leaves_are_reassigned_at_once(bus: Bus, names: naming.Names) -> None:
    topic = await make(bus, names("t"), 4)
    for member in (None, "stable"):
        async with bus.subscribe(names("g"), [topic]) as stays:
            async with bus.subscribe(names("g"), [topic], member=member) as leaves:
                await shared([stays, leaves], topic, 4)
            await waiting.assigned(stays, 4, deadline_s=5)


async def test_on_revoked_returns_before_another_member_gets_the_partition(bus: Bus, names: naming.Names) -> None:
    topic, listener = await make(bus, names("t"), 2), Recorder()
    for number in range(2):
        await numbered(bus, topic, 10 * number, 5, partition=number)
    async with bus.subscribe(names("g"), [topic], listener=listener) as one:
        await waiting.collect(one, 10)
        listener.gate = asyncio.Event()
        two = bus.subscribe(names("g"), [topic])
        joining = asyncio.create_task(two.__aenter__())
        await asyncio.wait_for(listener.revoking.wait(), 20)
        (going,) = [numbers for what, numbers in listener.told if what == "revoked"]
        await one.commit(offsets={TopicPartition(topic, number): 3 for number in going})
        if joining.done():  # a back end may let members in before they get partitions
            assert await two.fetch(wait_s=0.3) == {}
        assert two.assignment() == frozenset()
        assert not listener.returned.is_set()
        listener.gate.set()
        await joining
        (moved,) = await waiting.assigned(two, 1)
        assert listener.returned.is_set()
        assert moved.partition in going
        assert values(await waiting.collect(two, 2)) == [10 * moved.partition + 3, 10 * moved.partition + 4]
        await two.__aexit__(None, None, None)


async def test_a_member_that_exceeds_revoke_timeout_s_loses_the_partition(bus: Bus, names: naming.Names) -> None:
    topic, listener = await make(bus, names("t"), 2), Recorder()
    slow = bus.subscribe(names("g"), [topic], listener=listener, revoke_timeout_s=0.5)
    async with slow:
        await waiting.assigned(slow, 2)
        listener.gate = asyncio.Event()
        async with bus.subscribe(names("g"), [topic]) as quick:
            (moved,) = await waiting.assigned(quick, 1)
            with pytest.raises(FencedError):
                await slow.commit(offsets={moved: 1})
            assert await bus.committed(names("g")) == {}
            listener.gate.set()

            def told() -> bool:
                return any(what == "lost" and moved.partition in numbers for what, numbers in listener.told)

            await waiting.eventually(told, "the slow one is told")


@pytest.mark.parametrize("atomic", [False, True])
async def test_a_commit_for_a_reassigned_partition_is_fenced(bus: Bus, names: naming.Names, *, atomic: bool) -> None:
    topic, output = await make(bus, names("t"), 2), await make(bus, names("out"))
    async with waiting.member(bus, names("g"), [topic], 2) as one, bus.subscribe(names("g"), [topic]) as two:
        parts = await shared([one, two], topic, 2)
        (moved,) = parts[1]
        with pytest.raises(FencedError):
            await one.commit(
                records=[NewRecord(output, b"never")],
                state={("table", moved): {b"key": b"never"}},
                offsets={TopicPartition(topic, number): 7 for number in range(2)},
                atomic=atomic,
            )
        assert await two.get_row("table", moved, b"key") is None
    assert await bus.committed(names("g")) == {}
    assert await bus.offsets(TopicPartition(output, 0)) == (0, 0)


async def test_a_group_name_may_contain_any_text(bus: Bus, names: naming.Names) -> None:
    topic, group = await make(bus, names("t")), names("größe: ключ/группа 😀")
    partition = TopicPartition(topic, 0)
    async with waiting.member(bus, group, [topic], 1) as consumer:
        await consumer.commit(state={("table", 0): {b"k": b"v"}}, offsets={partition: 4})
    assert await bus.committed(group) == {partition: 4}
    async with bus.assign([partition], group=group) as consumer:
        assert await consumer.scan_rows("table", 0) == [(b"k", b"v")]


async def test_no_record_is_returned_before_on_assigned_has_returned(bus: Bus, names: naming.Names) -> None:
    topic, told = await make(bus, names("t")), Recorder()
    told.gate = asyncio.Event()
    await numbered(bus, topic, 0, 3)
    consumer = bus.subscribe(names("g"), [topic], listener=told)
    opening = asyncio.create_task(consumer.__aenter__())
    await waiting.eventually(lambda: told.told == [("assigned", frozenset({0}))], "the listener is told")
    if opening.done():  # a back end may open before there are partitions
        assert await consumer.fetch(wait_s=0.2) == {}
    told.gate.set()
    await opening
    assert values(await waiting.collect(consumer, 3)) == [0, 1, 2]
    await consumer.__aexit__(None, None, None)


async def test_an_error_of_a_listener_is_raised_by_fetch_or_subscribe(bus: Bus, names: naming.Names) -> None:
    topic, told = await make(bus, names("t")), Recorder(ValueError("the listener's own"))

    async def use() -> None:
        async with bus.subscribe(names("g"), [topic], listener=told) as consumer:
            while True:
                await consumer.fetch(wait_s=5)

    with pytest.raises(ValueError, match="own"):
        await asyncio.wait_for(use(), waiting.DEADLINE_S)


async def test_a_listener_is_not_called_when_its_consumer_closes(bus: Bus, names: naming.Names) -> None:
    topic, told = await make(bus, names("t"), 2), Recorder()
    async with waiting.member(bus, names("g"), [topic], 2, listener=told) as consumer:
        assert {what for what, _ in told.told} == {"assigned"}
        told.told.clear()
    await consumer.__aexit__(None, None, None)  # may be closed twice
    assert told.told == []
    assert consumer.assignment() == frozenset()


async def test_a_partition_that_is_assigned_again_starts_at_its_committed_offset(bus: Bus, names: naming.Names) -> None:
    """It is not paused any more."""
    topic = await make(bus, names("t"), 2)
    for number in range(2):
        await numbered(bus, topic, 10 * number, 3, partition=number)
    async with bus.subscribe(names("g"), [topic]) as one:
        both = await waiting.assigned(one, 2)
        await waiting.collect(one, 6)
        await one.commit(offsets=dict.fromkeys(both, 2))
        one.pause(sorted(both))
        async with bus.subscribe(names("g"), [topic]) as two:
            (moved,) = await waiting.assigned(two, 1)
            await waiting.assigned(one, 1)
            assert values(await waiting.collect(two, 1)) == [10 * moved.partition + 2]
            await two.commit(offsets={moved: 1})
        await waiting.assigned(one, 2)
        assert one.position(moved) == 1
        found = [record for record in await waiting.collect(one, 2) if record.partition == moved.partition]
        assert [record.offset for record in found][:2] == [1, 2]


async def test_members_of_one_group_may_read_different_topics(bus: Bus, names: naming.Names) -> None:
    old, new = await make(bus, names("old"), 2), await make(bus, names("new"), 2)
    every = {TopicPartition(topic, number) for topic in (old, new) for number in range(2)}
    async with bus.subscribe(names("g"), [old]) as one, bus.subscribe(names("g"), [old, new]) as two:

        def all_owned() -> bool:
            return one.assignment() | two.assignment() == every and not one.assignment() & two.assignment()

        await waiting.eventually(all_owned, "every partition has one owner")
        assert {partition.topic for partition in one.assignment()} == {old}
        for topic in (old, new):
            for number in range(2):
                await numbered(bus, topic, number, 1, partition=number)
        found = await asyncio.gather(*(waiting.collect(member, len(member.assignment())) for member in (one, two)))
        assert {TopicPartition(record.topic, record.partition) for part in found for record in part} == every


async def test_rows_of_a_revoked_partition_cannot_be_read(bus: Bus, names: naming.Names) -> None:
    topic = await make(bus, names("t"), 2)
    async with waiting.member(bus, names("g"), [topic], 2) as one:
        await one.commit(
            state={("table", number): {b"k": b"v"} for number in range(2)},
            offsets={TopicPartition(topic, number): 1 for number in range(2)},
        )
        async with bus.subscribe(names("g"), [topic]) as two:
            (moved,) = await waiting.assigned(two, 1)
            await waiting.assigned(one, 1)
            assert await two.get_row("table", moved.partition, b"k") == b"v"
            with pytest.raises(FencedError):
                await one.get_row("table", moved.partition, b"k")
            if (now := one.get_row_nowait) is not None:
                with pytest.raises(FencedError):
                    now("table", moved.partition, b"k")
            with pytest.raises(FencedError):
                await one.seek(moved, 0)


async def test_a_member_without_partitions_takes_over_from_one_that_leaves(bus: Bus, names: naming.Names) -> None:
    topic = await make(bus, names("t"), 2)
    async with contextlib.AsyncExitStack() as stack:
        members = [await stack.enter_async_context(bus.subscribe(names("g"), [topic])) for _ in range(3)]

        def one_idles() -> bool:
            return sorted(len(member.assignment()) for member in members) == [0, 1, 1]

        await waiting.eventually(one_idles, "one of three has no partition")
        idle, busy, other = sorted(members, key=lambda member: len(member.assignment()))
        assert await idle.fetch(wait_s=0.2) == {}
        await busy.__aexit__(None, None, None)
        await shared([idle, other], topic, 2)


async def test_closing_a_consumer_ends_its_fetch(bus: Bus, names: naming.Names) -> None:
    topic = await make(bus, names("t"))
    consumer = bus.subscribe(names("g"), [topic])
    async with consumer:
        await waiting.assigned(consumer, 1)
        fetching = asyncio.create_task(consumer.fetch(wait_s=60))
        await asyncio.wait({fetching}, timeout=0.05)
    with contextlib.suppress(errors.SixfoldError):
        assert await asyncio.wait_for(fetching, 5) == {}


async def test_a_cancelled_subscribe_leaves_no_member(bus: Bus, names: naming.Names) -> None:
    topic = await make(bus, names("t"), 2)
    for pause_s in (0, 0.005, 0.02, 0.05):
        joining = asyncio.create_task(bus.subscribe(names("g"), [topic]).__aenter__())
        await asyncio.wait({joining}, timeout=pause_s)
        joining.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await (await joining).__aexit__(None, None, None)
    async with bus.subscribe(names("g"), [topic]) as consumer:
        await waiting.assigned(consumer, 2, deadline_s=5)


async def test_a_cancelled_atomic_commit_stores_all_or_nothing(bus: Bus, names: naming.Names) -> None:
    topic, output = await make(bus, names("t")), await make(bus, names("out"))
    partition = TopicPartition(topic, 0)
    done = 0
    for pause_s in (0, 0.001, 0.003, 0.006, 0.012, 0.025):
        async with waiting.member(bus, names("g"), [topic], 1) as consumer:
            settling = asyncio.create_task(
                consumer.commit(
                    records=[NewRecord(output, b"%d" % done)],
                    state={("count", 0): {b"n": b"%d" % (done + 1)}},
                    offsets={partition: done + 1},
                    atomic=True,
                )
            )
            await asyncio.wait({settling}, timeout=pause_s)
            settling.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await settling
        async with waiting.member(bus, names("g"), [topic], 1) as consumer:
            found = int(await consumer.get_row("count", 0, b"n") or b"0")
            await waiting.becomes(lambda: bus.committed(names("g")), {partition: found} if found else {}, 10)
            await waiting.becomes(lambda: contents(bus, output), [b"%d" % number for number in range(found)], 10)
            assert found in (done, done + 1)
            done = found


async def test_a_cancelled_publish_stores_a_record_at_most_once(bus: Bus, names: naming.Names) -> None:
    topic = await make(bus, names("t"))
    for number in range(12):
        publishing = asyncio.create_task(bus.publish([NewRecord(topic, b"%d" % number)]))
        for _ in range(number):
            await asyncio.sleep(0)
        publishing.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await publishing
    await numbered(bus, topic, 99, 1)
    found = [int(value or b"-1") for value in await contents(bus, topic)]
    assert found == sorted(set(found))
    assert found[-1] == 99


async def test_a_closed_consumer_or_bus_raises_an_error(place: buses.Place, bus: Bus, names: naming.Names) -> None:
    topic = await make(bus, names("t"))
    partition = TopicPartition(topic, 0)
    consumer = bus.assign([partition], group=names("g"))
    for _ in range(2):  # before it was opened as after it was closed
        with pytest.raises(errors.UsageError):
            await consumer.fetch()
        with pytest.raises(errors.UsageError):
            await consumer.commit(offsets={partition: 1})
        async with consumer:
            pass
    async with buses.open_bus(place) as other:
        assert other.url == place.url
        await other.publish([NewRecord(topic, b"1")])
    with pytest.raises(errors.SixfoldError):
        await other.publish([NewRecord(topic, b"2")])
    with pytest.raises(errors.SixfoldError):
        await other.offsets(partition)
    assert await bus.committed(names("g")) == {}
    assert await contents(bus, topic) == [b"1"]


async def test_uncommitted_records_of_a_killed_member_are_delivered_again(
    place: buses.Place, bus: Bus, names: naming.Names
) -> None:
    topic, group = await make(bus, names("t")), names("g")
    partition = TopicPartition(topic, 0)
    await numbered(bus, topic, 0, 10)
    async with members.joined(place, group, [topic], member="worker") as member:
        assert (await member.fetch(10))[0] == list(range(10))
        await member.commit({partition: 4}, state=[("table", 0, "key", "row")])
        await member.kill()
    async with bus.subscribe(group, [topic], member="worker") as consumer:
        assert values(await waiting.collect(consumer, 6, deadline_s=5)) == [4, 5, 6, 7, 8, 9]
        assert await consumer.scan_rows("table", 0) == [(b"key", b"row")]


async def test_partitions_of_a_killed_member_are_reassigned(place: buses.Place, bus: Bus, names: naming.Names) -> None:
    topic, group = await make(bus, names("t"), 4), names("g")
    for number in range(4):
        await numbered(bus, topic, 10 * number, 3, partition=number)
    async with members.joined(place, group, [topic]) as member, waiting.member(bus, group, [topic], 2) as survivor:
        taken = await member.assigned(2)
        await member.fetch(6)
        await member.commit({TopicPartition(topic, taken[0]): 3, TopicPartition(topic, taken[1]): 1})
        kept = survivor.assignment()
        await waiting.collect(survivor, 6)
        await survivor.commit(offsets=dict.fromkeys(kept, 3))
        await member.kill()
        await waiting.assigned(survivor, 4)
        found = values(await waiting.collect(survivor, 2))
        assert sorted(found) == [10 * taken[1] + 1, 10 * taken[1] + 2]


async def test_a_member_killed_in_an_atomic_commit_stores_all_or_nothing(
    place: buses.Place, bus: Bus, names: naming.Names
) -> None:
    topic, output, group = await make(bus, names("t")), await make(bus, names("out")), names("g")
    partition = TopicPartition(topic, 0)
    total = 0
    for kill_at in (40, 180, 300):
        await numbered(bus, topic, total, 150)
        total += 150
        async with members.joined(place, group, [topic], member="copier") as member:
            copying = asyncio.create_task(member.call("copy", output=output))

            async def reached(goal: int = kill_at) -> bool:
                return (await bus.committed(group)).get(partition, 0) >= goal

            await waiting.eventually(reached, f"{kill_at} records are copied")
            await member.kill()
            with pytest.raises(AssertionError, match="gone"):
                await copying
        async with waiting.member(bus, group, [topic], 1, member="copier") as consumer:
            done = (await bus.committed(group)).get(partition, 0)
            assert await contents(bus, output) == [b"%d" % i for i in range(done)]
            assert int(await consumer.get_row("count", 0, b"records") or b"0") == done
    assert done >= 300


async def test_a_static_member_that_restarts_keeps_its_partitions(
    place: buses.Place, bus: Bus, names: naming.Names
) -> None:
    topic, group = await make(bus, names("t"), 4), names("g")
    moves = Recorder()
    async with (
        members.joined(place, group, [topic], member="host.f.0") as first,
        bus.subscribe(group, [topic], listener=moves, member="host.f.1") as survivor,
    ):
        await waiting.assigned(survivor, 2)
        had, kept = await first.assigned(2), survivor.assignment()
        moves.told.clear()
        await first.kill()
        async with members.joined(place, group, [topic], member="host.f.0") as second:
            await waiting.becomes(lambda: second.call("assignment"), had)
            assert survivor.assignment() == kept
            assert {what for what, _ in moves.told} <= {"assigned"}


async def test_a_static_member_that_stays_away_loses_its_partitions(
    place: buses.Place, bus: Bus, names: naming.Names
) -> None:
    topic, group = await make(bus, names("t"), 2), names("g")
    async with (
        members.joined(place, group, [topic], member="host.f.0") as first,
        bus.subscribe(group, [topic], member="host.f.1") as survivor,
    ):
        await waiting.assigned(survivor, 1)
        await first.kill()
        await waiting.assigned(survivor, 2, 60.0)
