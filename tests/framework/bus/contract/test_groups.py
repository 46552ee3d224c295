"""The contract of the bus: consumer groups, cancelled calls, and members that are closed or killed."""

from __future__ import annotations

import asyncio
import contextlib
from unittest import mock

import msgspec
import pytest
from tests.support import buses, members, naming, waiting
from tests.support.listener import Recorder
from tests.support.records import create_topic, publish_numbers, read_values, values
from tests.support.timeouts import HANG_TIMEOUT_S, TIMEOUT_FACTOR

from sixfold import errors
from sixfold.bus.base import Bus, Consumer, FencedError, NewRecord, Placement, TopicPartition
from sixfold.bus.embedded import group_coordinator


async def test_a_new_member_gets_half_and_equal_numbers_stay_together(bus: Bus, names: naming.Names) -> None:
    topics = [await create_topic(bus, names(name), 4) for name in "ab"]
    async with waiting.member(bus, names("g"), topics, 8) as one, waiting.member(bus, names("g"), topics, 4) as two:
        parts = [
            {partition.partition for partition in await waiting.wait_for_assignment(member, 4)} for member in (one, two)
        ]
        assert sorted([*parts[0], *parts[1]]) == [0, 1, 2, 3]
        for number in range(4):
            await publish_numbers(bus, topics[0], number, 1, partition=number)
        assert [set(values(await waiting.collect(member, 2))) for member in (one, two)] == parts


async def test_partitions_of_a_member_that_leaves_are_reassigned_at_once(bus: Bus, names: naming.Names) -> None:
    topic = await create_topic(bus, names("t"), 4)
    async with waiting.member(bus, names("g"), [topic], 4) as stays:
        for member in (None, "static"):
            async with waiting.member(bus, names("g"), [topic], 2, member=member):
                await waiting.wait_for_assignment(stays, 2)
            await waiting.wait_for_assignment(stays, 4, deadline_s=5)


async def test_on_revoked_returns_before_another_member_gets_the_partition(bus: Bus, names: naming.Names) -> None:
    topic = await create_topic(bus, names("t"), 2)
    listener = Recorder()
    for number in range(2):
        await publish_numbers(bus, topic, 10 * number, 5, partition=number)
    async with bus.subscribe(names("g"), [topic], listener=listener) as one:
        await waiting.collect(one, 10)
        listener.gate = asyncio.Event()
        two = bus.subscribe(names("g"), [topic])
        joining = asyncio.create_task(two.__aenter__())
        await asyncio.wait_for(listener.revoking.wait(), HANG_TIMEOUT_S)
        (revoked,) = [numbers for event, numbers in listener.calls if event == "revoked"]
        await one.commit(offsets={TopicPartition(topic, number): 3 for number in revoked})
        if joining.done():  # a back end may let members in before they get partitions
            assert await two.fetch(wait_s=0.3) == {}
        assert two.assignment() == frozenset()
        assert not listener.returned.is_set()
        listener.gate.set()
        await joining
        (moved,) = await waiting.wait_for_assignment(two, 1)
        assert listener.returned.is_set()
        assert moved.partition in revoked
        assert values(await waiting.collect(two, 2)) == [10 * moved.partition + 3, 10 * moved.partition + 4]
        await two.__aexit__(None, None, None)


async def test_a_member_that_exceeds_revoke_timeout_s_loses_the_partition(bus: Bus, names: naming.Names) -> None:
    topic = await create_topic(bus, names("t"), 2)
    listener = Recorder()
    async with waiting.member(bus, names("g"), [topic], 2, listener=listener, revoke_timeout_s=0.5) as slow:
        listener.gate = asyncio.Event()
        async with bus.subscribe(names("g"), [topic]) as quick:
            (moved,) = await waiting.wait_for_assignment(quick, 1)
            with pytest.raises(FencedError):
                await slow.commit(offsets={moved: 1})
            assert await bus.committed(names("g")) == {}
            listener.gate.set()

            def is_loss_reported() -> bool:
                return any(event == "lost" and moved.partition in numbers for event, numbers in listener.calls)

            await waiting.eventually(is_loss_reported, "the slow one is told")


@pytest.mark.parametrize("atomic", [False, True])
async def test_the_former_owner_of_a_partition_is_fenced(bus: Bus, names: naming.Names, *, atomic: bool) -> None:
    topic = await create_topic(bus, names("t"), 2)
    output = await create_topic(bus, names("out"))
    group = names("g")
    both = [TopicPartition(topic, number) for number in range(2)]
    async with waiting.member(bus, group, [topic], 2) as one:
        await one.commit(state={("table", 0): {b"k": b"v"}, ("table", 1): {b"k": b"v"}}, offsets=dict.fromkeys(both, 0))
        async with waiting.member(bus, group, [topic], 1) as two:
            ((_, moved),) = two.assignment()
            await waiting.wait_for_assignment(one, 1)
            records = [NewRecord(output, b"never")]
            state = {("table", moved): {b"k": b"never"}}
            with pytest.raises(FencedError):
                await one.commit(records=records, state=state, offsets=dict.fromkeys(both, 7), atomic=atomic)
            with pytest.raises(FencedError):
                await one.commit(records=records, sources=both, atomic=atomic)
            with pytest.raises(FencedError):
                await one.get_row("table", moved, b"k")
            if (get_row_nowait := one.get_row_nowait) is not None:
                with pytest.raises(FencedError):
                    get_row_nowait("table", moved, b"k")
            assert await two.get_row("table", moved, b"k") == b"v"
    assert await bus.committed(group) == dict.fromkeys(both, 0)
    assert await bus.offsets(TopicPartition(output, 0)) == (0, 0)


async def test_no_record_is_returned_before_on_assigned_has_returned(bus: Bus, names: naming.Names) -> None:
    topic = await create_topic(bus, names("t"))
    listener = Recorder()
    listener.gate = asyncio.Event()
    await publish_numbers(bus, topic, 0, 3)
    consumer = bus.subscribe(names("g"), [topic], listener=listener)
    opening = asyncio.create_task(consumer.__aenter__())
    await waiting.eventually(lambda: listener.calls == [("assigned", frozenset({0}))], "the listener is told")
    if opening.done():  # a back end may open before there are partitions
        assert await consumer.fetch(wait_s=0.2) == {}
    listener.gate.set()
    await opening
    assert values(await waiting.collect(consumer, 3)) == [0, 1, 2]
    await consumer.__aexit__(None, None, None)


async def test_an_error_of_a_listener_is_raised_by_fetch_or_subscribe(bus: Bus, names: naming.Names) -> None:
    topic = await create_topic(bus, names("t"))
    listener = Recorder(ValueError("the listener's own"))

    async def use() -> None:
        async with bus.subscribe(names("g"), [topic], listener=listener) as consumer:
            while True:
                await consumer.fetch(wait_s=5)

    with pytest.raises(ValueError, match="own"):
        await asyncio.wait_for(use(), HANG_TIMEOUT_S)


async def test_an_error_in_on_revoked_is_raised_by_fetch_and_delays_no_rebalance(bus: Bus, names: naming.Names) -> None:
    topic = await create_topic(bus, names("t"), 2)
    group = names("g")
    broken = mock.AsyncMock()
    broken.on_revoked.side_effect = ValueError("the listener's own")
    async with (
        waiting.member(bus, group, [topic], 2, listener=broken, revoke_timeout_s=600) as one,
        waiting.member(bus, group, [topic], 1),
    ):
        with pytest.raises(ValueError, match="own"):
            await one.fetch(wait_s=5)


async def test_a_partition_that_is_assigned_again_starts_at_its_committed_offset(bus: Bus, names: naming.Names) -> None:
    """It is not paused any more."""
    topic = await create_topic(bus, names("t"), 2)
    for number in range(2):
        await publish_numbers(bus, topic, 10 * number, 3, partition=number)
    async with bus.subscribe(names("g"), [topic]) as one:
        both = await waiting.wait_for_assignment(one, 2)
        await waiting.collect(one, 6)
        await one.commit(offsets=dict.fromkeys(both, 2))
        one.pause(sorted(both))
        async with bus.subscribe(names("g"), [topic]) as two:
            (moved,) = await waiting.wait_for_assignment(two, 1)
            await waiting.wait_for_assignment(one, 1)
            assert values(await waiting.collect(two, 1)) == [10 * moved.partition + 2]
            await two.commit(offsets={moved: 1})
        await waiting.wait_for_assignment(one, 2)
        assert one.position(moved) == 1
        records = [record for record in await waiting.collect(one, 2) if record.partition == moved.partition]
        assert [record.offset for record in records][:2] == [1, 2]


async def wait_for_numbers(*expected: tuple[Consumer, set[int]]) -> None:
    """Waits until each consumer has exactly these partition numbers."""

    def has_numbers() -> bool:
        return all({tp.partition for tp in consumer.assignment()} == numbers for consumer, numbers in expected)

    await waiting.eventually(has_numbers, f"the members have {[numbers for _, numbers in expected]}")


async def test_a_number_has_one_owner_if_members_read_different_topics(bus: Bus, names: naming.Names) -> None:
    old = await create_topic(bus, names("old"), 3)
    new = await create_topic(bus, names("new"), 2)
    async with waiting.member(bus, names("g"), [old], 3) as one, bus.subscribe(names("g"), [old, new]) as two:
        await wait_for_numbers((one, {2}), (two, {0, 1}))
        assert len(two.assignment()) == 4
        async with bus.subscribe(names("g"), [old], placement=Placement(1, frozenset({0}))) as canary:
            await wait_for_numbers((canary, {0}), (one, {2}), (two, {1}))


async def test_a_number_goes_to_the_highest_priority_that_accepts_it(bus: Bus, names: naming.Names) -> None:
    topic = await create_topic(bus, names("t"), 3)
    group = names("g")
    first = frozenset({0})
    async with contextlib.AsyncExitStack() as old_stack:
        old = await old_stack.enter_async_context(waiting.member(bus, group, [topic], 3))
        async with bus.subscribe(group, [topic], placement=Placement(2, excluded=first)) as stable:
            await wait_for_numbers((old, {0}), (stable, {1, 2}))
            async with bus.subscribe(group, [topic], placement=Placement(2, first)) as canary:
                await wait_for_numbers((old, set()), (stable, {1, 2}), (canary, {0}))
                await old_stack.aclose()
            async with bus.subscribe(group, [topic], placement=Placement(3, frozenset({1}))) as later:
                await wait_for_numbers((stable, {2}), (later, {1}))  # no member accepts 0


async def test_a_static_member_may_return_with_another_placement_and_other_topics(
    bus_location: buses.BusLocation, bus: Bus, names: naming.Names
) -> None:
    topic = await create_topic(bus, names("t"), 4)
    dropped = await create_topic(bus, names("dropped"), 4)
    async with (
        waiting.member(bus, names("g"), [topic, dropped], 8, member="host.f.1") as survivor,
        members.join_group(bus_location, names("g"), [topic, dropped], member="host.f.0") as first,
    ):
        await first.wait_for_assignment(4)
        await first.kill()
        listener = Recorder()
        placement = Placement(1, frozenset({3}))
        async with bus.subscribe(
            names("g"), [topic], member="host.f.0", placement=placement, listener=listener
        ) as second:
            await wait_for_numbers((survivor, {0, 1, 2}), (second, {3}))
            assert {numbers for _, numbers in listener.calls} == {frozenset({3})}


@pytest.mark.parametrize("is_added_before", [True, False], ids=["before", "after"])
async def test_partitions_are_assigned_that_are_added_around_the_restart_of_a_static_member(
    bus_location: buses.BusLocation, bus: Bus, names: naming.Names, is_added_before: bool
) -> None:
    topic = await create_topic(bus, names("t"), 2)
    grown = msgspec.structs.replace((await bus.topics())[topic], partitions=3)
    async with members.join_group(bus_location, names("g"), [topic], member="host.f.0") as first:
        await first.wait_for_assignment(2)
    if is_added_before:
        await bus.alter_topic(grown)
    async with bus.subscribe(names("g"), [topic], member="host.f.0") as second:
        if not is_added_before:
            await wait_for_numbers((second, {0, 1}))
            await bus.alter_topic(grown)
        await wait_for_numbers((second, {0, 1, 2}))


async def test_closing_a_consumer_ends_its_fetch_and_calls_no_listener(bus: Bus, names: naming.Names) -> None:
    topic = await create_topic(bus, names("t"))
    listener = Recorder()
    async with waiting.member(bus, names("g"), [topic], 1, listener=listener) as consumer:
        fetching = asyncio.create_task(consumer.fetch(wait_s=60 * TIMEOUT_FACTOR))
        await asyncio.wait({fetching}, timeout=0.05)
    with contextlib.suppress(errors.SixfoldError):
        assert await asyncio.wait_for(fetching, 5 * TIMEOUT_FACTOR) == {}
    await consumer.__aexit__(None, None, None)  # may be closed twice
    assert {event for event, _ in listener.calls} == {"assigned"}
    assert consumer.assignment() == frozenset()


async def test_a_cancelled_subscribe_leaves_no_member(bus: Bus, names: naming.Names) -> None:
    topic = await create_topic(bus, names("t"), 2)
    for pause_s in (0, 0.005, 0.02, 0.05):
        joining = asyncio.create_task(bus.subscribe(names("g"), [topic]).__aenter__())
        await asyncio.wait({joining}, timeout=pause_s)
        joining.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await (await joining).__aexit__(None, None, None)
    async with bus.subscribe(names("g"), [topic]) as consumer:
        await waiting.wait_for_assignment(consumer, 2, deadline_s=5)


async def test_a_cancelled_atomic_commit_stores_all_or_nothing(bus: Bus, names: naming.Names) -> None:
    topic = await create_topic(bus, names("t"))
    output = await create_topic(bus, names("out"))
    partition = TopicPartition(topic, 0)
    committed_count = 0
    for pause_s in (0, 0.001, 0.003, 0.006, 0.012, 0.025):
        async with waiting.member(bus, names("g"), [topic], 1) as consumer:
            commit_task = asyncio.create_task(
                consumer.commit(
                    records=[NewRecord(output, b"%d" % committed_count)],
                    state={("count", 0): {b"n": b"%d" % (committed_count + 1)}},
                    offsets={partition: committed_count + 1},
                    atomic=True,
                )
            )
            await asyncio.wait({commit_task}, timeout=pause_s)
            commit_task.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await commit_task
        async with waiting.member(bus, names("g"), [topic], 1) as consumer:
            stored_count = int(await consumer.get_row("count", 0, b"n") or b"0")
            await waiting.wait_until_equal(
                lambda: bus.committed(names("g")), {partition: stored_count} if stored_count else {}, 10
            )
            await waiting.wait_until_equal(
                lambda: read_values(bus, output), [b"%d" % number for number in range(stored_count)], 10
            )
            assert stored_count in (committed_count, committed_count + 1)
            committed_count = stored_count


async def test_a_cancelled_publish_stores_a_record_at_most_once(bus: Bus, names: naming.Names) -> None:
    topic = await create_topic(bus, names("t"))
    for number in range(12):
        publishing = asyncio.create_task(bus.publish([NewRecord(topic, b"%d" % number)]))
        for _ in range(number):
            await asyncio.sleep(0)
        publishing.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await publishing
    await publish_numbers(bus, topic, 99, 1)
    numbers = [int(value or b"-1") for value in await read_values(bus, topic)]
    assert numbers == sorted(set(numbers))
    assert numbers[-1] == 99


async def test_a_closed_consumer_or_bus_raises_an_error(
    bus_location: buses.BusLocation, bus: Bus, names: naming.Names
) -> None:
    topic = await create_topic(bus, names("t"))
    partition = TopicPartition(topic, 0)
    consumer = bus.assign([partition], group=names("g"))
    for _ in range(2):  # before it was opened as after it was closed
        with pytest.raises(errors.UsageError):
            await consumer.fetch()
        with pytest.raises(errors.UsageError):
            await consumer.commit(offsets={partition: 1})
        async with consumer:
            pass
    async with buses.open_bus(bus_location) as other:
        assert other.url == bus_location.url
        await other.publish([NewRecord(topic, b"1")])
    with pytest.raises(errors.SixfoldError):
        await other.publish([NewRecord(topic, b"2")])
    with pytest.raises(errors.SixfoldError):
        await other.offsets(partition)
    assert await bus.committed(names("g")) == {}
    assert await read_values(bus, topic) == [b"1"]


async def test_a_survivor_continues_from_the_last_commit_of_a_killed_member(
    bus_location: buses.BusLocation, bus: Bus, names: naming.Names
) -> None:
    topic = await create_topic(bus, names("t"), 2)
    group = names("g")
    async with (
        members.join_group(bus_location, group, [topic]) as member,
        waiting.member(bus, group, [topic], 1) as survivor,
    ):
        (partition,) = await member.wait_for_assignment(1)
        await publish_numbers(bus, topic, 0, 3, partition=partition)
        await member.fetch(3)
        await member.commit({TopicPartition(topic, partition): 1}, state=[("table", partition, "key", "row")])
        await member.kill()
        assert values(await waiting.collect(survivor, 2)) == [1, 2]
        assert await survivor.scan_rows("table", partition) == [(b"key", b"row")]


async def test_a_member_killed_in_an_atomic_commit_stores_all_or_nothing(
    bus_location: buses.BusLocation, bus: Bus, names: naming.Names
) -> None:
    topic = await create_topic(bus, names("t"))
    output = await create_topic(bus, names("out"))
    group = names("g")
    partition = TopicPartition(topic, 0)
    for first, kill_at in ((0, 40), (150, 180)):
        await publish_numbers(bus, topic, first, 150)
        async with members.join_group(bus_location, group, [topic], member="copier") as member:
            copying = asyncio.create_task(member.call("copy", output=output))

            async def has_reached_goal(goal: int = kill_at) -> bool:
                return (await bus.committed(group)).get(partition, 0) >= goal

            await waiting.eventually(has_reached_goal, f"{kill_at} records are copied")
            await member.kill()
            with pytest.raises(AssertionError, match="gone"):
                await copying
        async with waiting.member(bus, group, [topic], 1, member="copier") as consumer:
            committed_count = (await bus.committed(group)).get(partition, 0)
            assert await read_values(bus, output) == [b"%d" % i for i in range(committed_count)]
            assert int(await consumer.get_row("count", 0, b"records") or b"0") == committed_count
    assert committed_count >= 180


async def test_a_static_member_keeps_its_partitions_until_its_session_times_out(
    bus_location: buses.BusLocation, bus: Bus, names: naming.Names, monkeypatch: pytest.MonkeyPatch
) -> None:
    topic = await create_topic(bus, names("t"), 4)
    group = names("g")
    moves = Recorder()
    async with (
        members.join_group(bus_location, group, [topic], member="host.f.0") as first,
        waiting.member(bus, group, [topic], 2, listener=moves, member="host.f.1") as survivor,
    ):
        first_assignment = await first.wait_for_assignment(2)
        survivor_assignment = survivor.assignment()
        moves.calls.clear()
        async with members.join_group(bus_location, group, [topic], member="host.f.0", predecessor=first) as second:
            await waiting.wait_until_equal(lambda: second.call("assignment"), first_assignment)
            assert survivor.assignment() == survivor_assignment
            assert {event for event, _ in moves.calls} <= {"assigned"}
            monkeypatch.setattr(group_coordinator, "STATIC_SESSION_TIMEOUT_S", 0.1)
        await waiting.wait_for_assignment(survivor, 4)


async def test_members_are_listed_and_saved_offsets_replace_no_newer_ones(bus: Bus, names: naming.Names) -> None:
    partition = TopicPartition(await create_topic(bus, names("t")), 0)
    group = names("g")
    await publish_numbers(bus, partition.topic, 0, 2)
    assert await bus.list_members(group) == []
    async with waiting.member(bus, group, [partition.topic], 1, member="worker-1") as member:
        assert ["worker-1" in description for description in await bus.list_members(group)] == [True]
        await member.commit(offsets={partition: 1})
        saved = await bus.save_offsets(group)
        await member.commit(offsets={partition: 2})
    assert await bus.list_members(group) == []
    await bus.restore_offsets(group, saved)
    assert await bus.committed(group) == {partition: 2}
