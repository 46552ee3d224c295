"""Channels of the embedded bus, beyond the contract: records that bypass the owner, and slow readers."""

from __future__ import annotations

import asyncio
import contextlib
import random
import stat
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from tests.support.waiting import eventually

from sixfold import clock as clocks
from sixfold.bus.base import Channel, NewRecord, Record, TopicPartition, TopicSpec
from sixfold.bus.embedded import Settings, broker, protocol
from sixfold.bus.embedded.bus import EmbeddedBus

CLOCK = clocks.SystemClock()
REQUESTS, ANSWERS = TopicPartition("t", 0), TopicPartition("t", 1)
SOON_S = 30.0
DIRECT = -1
"""Offset of a record that did not come from the log."""


def client(folder: Path, answer_delay_s: float = 3600.0) -> EmbeddedBus:
    return EmbeddedBus(folder, clock=CLOCK, settings=Settings(answer_delay_s=answer_delay_s, fetch_bytes_max=10_000))


def socket_modes(folder: Path) -> list[int]:
    return [stat.S_IMODE(path.stat().st_mode) for path in folder.glob("channel-*")]


def remove_sockets(folder: Path) -> None:
    for path in folder.glob("channel-*"):
        path.unlink()


async def answer(channel: Channel, *values: bytes) -> None:
    for value in values:
        await channel.send(NewRecord("t", value, partition=ANSWERS.partition))


async def until(channel: Channel, value: bytes) -> list[Record]:
    found: list[Record] = []
    while value not in [record.value for record in found]:
        records = await channel.receive(wait_s=SOON_S)
        assert records, f"{value!r} did not come, only {found}"
        found += records
    return found


@contextlib.asynccontextmanager
async def asking(bus: EmbeddedBus) -> AsyncIterator[Channel]:
    """A channel that has stored a request and reads the answers."""
    async with bus.channel(ANSWERS) as channel:
        await channel.store([NewRecord("t", b"request")], [REQUESTS.partition])
        yield channel


async def test_answers_come_through_a_private_socket_and_the_log_gets_the_last(bus: EmbeddedBus, folder: Path) -> None:
    async with client(folder) as other, asking(bus) as asker, bus.channel(ANSWERS) as observer:
        assert socket_modes(folder) == [0o600]
        async with other.channel(REQUESTS) as node:
            await answer(node, b"first")
            assert [record.offset for record in await until(asker, b"first")] == [0]
            await answer(node, b"second", b"last")
            assert [record.offset for record in await until(asker, b"last")] == [DIRECT, DIRECT]
        assert [record.value for record in await until(observer, b"last")] == [b"first", b"last"]
    assert socket_modes(folder) == []


async def test_a_channel_that_lost_the_socket_gets_answers_from_the_log(bus: EmbeddedBus, folder: Path) -> None:
    """So a replaced writer learns of its successor."""
    async with client(folder, 0.1) as other, other.channel(REQUESTS) as node, asking(bus) as old, asking(bus) as new:
        await answer(node, b"first", b"last")
        await until(new, b"last")
        assert DIRECT not in [record.offset for record in await until(old, b"last")]


@pytest.mark.parametrize(
    ("values", "has_socket"),
    [([b"1", b"2"], False), ([b"1", b"2" * 3000], True), ([b"%d" % number for number in range(3000)], True)],
    ids=["no socket", "a large answer", "a full socket"],
)
async def test_an_answer_that_the_socket_does_not_take_is_stored_at_once(
    bus: EmbeddedBus, folder: Path, values: list[bytes], has_socket: bool
) -> None:
    async with client(folder) as other, other.channel(REQUESTS) as node, bus.channel(ANSWERS) as observer:
        await other.offsets(ANSWERS)  # with a known topic, `send` lets no other task run
        async with asking(bus) if has_socket else contextlib.nullcontext():
            await answer(node, *values)
            await until(observer, values[-1])


async def test_a_slow_reader_holds_little_and_misses_nothing(bus: EmbeddedBus, folder: Path) -> None:
    values = [b"%1000d" % number for number in range(100)]
    async with client(folder) as other, other.channel(REQUESTS) as slow, bus.channel(ANSWERS) as writer:
        for value in values:
            await writer.store([NewRecord("t", value)], [REQUESTS.partition])
        await other.offsets(REQUESTS)  # its reply comes after all that the owner has sent before
        held = await slow.receive(wait_s=SOON_S)
        assert len(held) == 10
        found = held + await until(slow, values[-1])
    assert [(record.offset, record.value) for record in found] == list(enumerate(values))


@contextlib.asynccontextmanager
async def answering(bus: EmbeddedBus, offset: int | None = None) -> AsyncIterator[Channel]:
    """A channel that reads the requests and has sent an answer, as a storage node does."""
    async with bus.channel(REQUESTS, offset) as channel:
        await answer(channel, b"ready")
        yield channel


async def store(channel: Channel, *values: bytes) -> None:
    for value in values:
        await channel.store([NewRecord("t", value)], [REQUESTS.partition])


async def in_step(writer: Channel, node: Channel, values: list[bytes]) -> list[Record]:
    """Stores each value once the one before has been received."""
    found = []
    for value in values:
        await store(writer, value)
        found += await until(node, value)
    return found


async def test_batches_bypass_the_owner_and_their_offsets_never_run_ahead_of_the_log(
    bus: EmbeddedBus, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    passed: list[protocol.Stored] = []
    send = broker._answer

    def noted(session: protocol.Session, fetch: protocol.Fetch, found: list[protocol.Stored]) -> bool:
        passed.extend(batch for batch in found if batch.payload and b"batch" in batch.payload)
        return send(session, fetch, found)

    monkeypatch.setattr(broker, "_answer", noted)
    values = [b"batch %d" % number for number in range(100)]
    async with answering(bus) as node, bus.channel(ANSWERS) as writer:
        found = await in_step(writer, node, values)
    assert [record.value for record in found] == values
    assert all(0 <= number - record.offset <= broker.CONFIRM_RECORDS + 1 for number, record in enumerate(found))
    assert {batch.base_offset for batch in passed} <= {0, 1}  # the writer learns the offsets, then the owner the way
    async with bus.channel(REQUESTS, 0) as later:
        assert [(record.offset, record.value) for record in await until(later, values[-1])] == list(enumerate(values))


async def test_a_channel_misses_nothing_when_another_takes_its_socket(bus: EmbeddedBus, folder: Path) -> None:
    values = [b"%d" % number for number in range(10)]
    async with answering(bus) as first, bus.channel(ANSWERS) as writer:
        await in_step(writer, first, values[:5])
        async with answering(bus, 5) as second:
            await store(writer, *values[5:])
            for node in (first, second):
                assert [record.value for record in await until(node, values[-1])] == values[5:]


@pytest.mark.parametrize("seed", range(3))
async def test_each_writers_records_arrive_in_order_whichever_way_they_take(
    bus: EmbeddedBus, folder: Path, seed: int
) -> None:
    """With large batches, two calls at once, other writers, lost sockets, and a reader that lags and restarts."""
    rng, sent = random.Random(seed), {b"a": 0, b"b": 0, b"p": 0}
    heard, position = dict.fromkeys(sent, 0), 0

    def record(writer: bytes, partition: int | None = None) -> NewRecord:
        sent[writer] += 1
        padding = rng.choices([0, 3_000, 300_000], [30, 10, 1])[0]
        return NewRecord("t", (b"%d" % sent[writer]).ljust(padding), key=writer, partition=partition)

    async def hear(node: Channel, wait_s: float) -> int:
        nonlocal position
        records = await node.receive(wait_s=wait_s)
        for each in records:
            assert each.key
            assert each.value
            assert int(each.value) <= heard[each.key] + 1, f"a record of {each.key!r} was left out"
            heard[each.key], position = max(heard[each.key], int(each.value)), each.offset + 1
        return len(records)

    async with client(folder, 0.0) as other, bus.channel(ANSWERS) as one, bus.channel(ANSWERS) as rival:
        for _ in range(4):
            async with answering(other, position) as node:
                for step in rng.choices(
                    ["one", "two", "rival", "publish", "unlink", "hear"], [20, 6, 1, 1, 1, 15], k=60
                ):
                    if step in ("one", "two", "rival"):
                        channel, name = (rival, b"b") if step == "rival" else (one, b"a")
                        batches = [[record(name) for _ in range(rng.randint(1, 3))] for _ in range(1 + (step == "two"))]
                        await asyncio.gather(*(channel.store(batch, [REQUESTS.partition]) for batch in batches))
                    elif step == "publish":
                        await bus.publish([record(b"p", REQUESTS.partition)])
                    elif step == "unlink":
                        remove_sockets(folder)
                    else:
                        await hear(node, 0)
                        await answer(node, b"heard")
                while heard != sent:
                    assert await hear(node, SOON_S), f"heard {heard} of {sent}"


async def test_channels_continue_under_the_next_owner(folder: Path) -> None:
    async with contextlib.AsyncExitStack() as stack:
        async with client(folder) as owner:
            await owner.create_topics([TopicSpec(name="t", partitions=2)])
            other = await stack.enter_async_context(client(folder))
            node = await stack.enter_async_context(other.channel(REQUESTS))
            asker = await stack.enter_async_context(asking(other))
            observer = await stack.enter_async_context(other.channel(ANSWERS))
            await until(node, b"request")
            await answer(node, b"first", b"last")
        await eventually(lambda: other.owner, "the other bus owns the log")
        await asker.store([NewRecord("t", b"next")], [REQUESTS.partition])
        assert [record.value for record in await until(node, b"next")] == [b"next"]
        await until(observer, b"last")
