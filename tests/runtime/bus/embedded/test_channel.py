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
REQUESTS, REPLIES = TopicPartition("t", 0), TopicPartition("t", 1)
SOON_S = 30.0
DIRECT = -1
"""Offset of a record that did not come from the log."""


def open_client(directory: Path, reply_flush_delay_s: float = 3600.0) -> EmbeddedBus:
    return EmbeddedBus(
        directory, clock=CLOCK, settings=Settings(reply_flush_delay_s=reply_flush_delay_s, fetch_bytes_max=10_000)
    )


def socket_modes(directory: Path) -> list[int]:
    return [stat.S_IMODE(path.stat().st_mode) for path in directory.glob("channel-*")]


def remove_sockets(directory: Path) -> None:
    for path in directory.glob("channel-*"):
        path.unlink()


async def send_replies(channel: Channel, *values: bytes) -> None:
    for value in values:
        await channel.send(NewRecord("t", value, partition=REPLIES.partition))


async def receive_until(channel: Channel, value: bytes) -> list[Record]:
    received: list[Record] = []
    while value not in [record.value for record in received]:
        records = await channel.receive(wait_s=SOON_S)
        assert records, f"{value!r} did not come, only {received}"
        received += records
    return received


@contextlib.asynccontextmanager
async def open_requester(bus: EmbeddedBus) -> AsyncIterator[Channel]:
    """A channel that has stored a request and reads the replies."""
    async with bus.channel(REPLIES) as channel:
        await channel.store([NewRecord("t", b"request")], [REQUESTS.partition])
        yield channel


async def test_replies_come_through_a_private_socket_and_the_log_gets_the_last(
    bus: EmbeddedBus, directory: Path
) -> None:
    async with open_client(directory) as other, open_requester(bus) as requester, bus.channel(REPLIES) as observer:
        assert socket_modes(directory) == [0o600]
        async with other.channel(REQUESTS) as node:
            await send_replies(node, b"first")
            assert [record.offset for record in await receive_until(requester, b"first")] == [0]
            await send_replies(node, b"second", b"last")
            assert [record.offset for record in await receive_until(requester, b"last")] == [DIRECT, DIRECT]
        assert [record.value for record in await receive_until(observer, b"last")] == [b"first", b"last"]
    assert socket_modes(directory) == []


async def test_a_channel_that_lost_the_socket_gets_replies_from_the_log(bus: EmbeddedBus, directory: Path) -> None:
    """So a replaced writer learns of its successor."""
    async with (
        open_client(directory, 0.1) as other,
        other.channel(REQUESTS) as node,
        open_requester(bus) as old,
        open_requester(bus) as new,
    ):
        await send_replies(node, b"first", b"last")
        await receive_until(new, b"last")
        assert DIRECT not in [record.offset for record in await receive_until(old, b"last")]


@pytest.mark.parametrize(
    ("values", "has_socket"),
    [([b"1", b"2"], False), ([b"1", b"2" * 3000], True), ([b"%d" % number for number in range(3000)], True)],
    ids=["no socket", "a large reply", "a full socket"],
)
async def test_a_reply_that_the_socket_rejects_is_stored_immediately(
    bus: EmbeddedBus, directory: Path, values: list[bytes], has_socket: bool
) -> None:
    async with open_client(directory) as other, other.channel(REQUESTS) as node, bus.channel(REPLIES) as observer:
        await other.offsets(REPLIES)  # with a known topic, `send` lets no other task run
        async with open_requester(bus) if has_socket else contextlib.nullcontext():
            await send_replies(node, *values)
            await receive_until(observer, values[-1])


async def test_a_slow_reader_holds_little_and_misses_nothing(bus: EmbeddedBus, directory: Path) -> None:
    values = [b"%1000d" % number for number in range(100)]
    async with open_client(directory) as other, other.channel(REQUESTS) as slow, bus.channel(REPLIES) as writer:
        for value in values:
            await writer.store([NewRecord("t", value)], [REQUESTS.partition])
        await other.offsets(REQUESTS)  # its reply comes after all that the owner has sent before
        buffered = await slow.receive(wait_s=SOON_S)
        assert len(buffered) == 10
        received = buffered + await receive_until(slow, values[-1])
    assert [(record.offset, record.value) for record in received] == list(enumerate(values))


@contextlib.asynccontextmanager
async def open_responder(bus: EmbeddedBus, offset: int | None = None) -> AsyncIterator[Channel]:
    """A channel that reads the requests and has sent a reply, as a storage node does."""
    async with bus.channel(REQUESTS, offset) as channel:
        await send_replies(channel, b"ready")
        yield channel


async def store(channel: Channel, *values: bytes) -> None:
    for value in values:
        await channel.store([NewRecord("t", value)], [REQUESTS.partition])


async def store_in_lockstep(writer: Channel, node: Channel, values: list[bytes]) -> list[Record]:
    """Stores each value once the one before has been received."""
    received = []
    for value in values:
        await store(writer, value)
        received += await receive_until(node, value)
    return received


async def test_batches_bypass_the_owner_and_their_offsets_never_run_ahead_of_the_log(
    bus: EmbeddedBus, directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    passed: list[protocol.StoredBatch] = []
    send = broker._send_batches

    def record_and_send(session: protocol.Session, fetch: protocol.Fetch, batches: list[protocol.StoredBatch]) -> bool:
        passed.extend(batch for batch in batches if batch.payload and b"batch" in batch.payload)
        return send(session, fetch, batches)

    monkeypatch.setattr(broker, "_send_batches", record_and_send)
    values = [b"batch %d" % number for number in range(100)]
    async with open_responder(bus) as node, bus.channel(REPLIES) as writer:
        received = await store_in_lockstep(writer, node, values)
    assert [record.value for record in received] == values
    assert all(0 <= number - record.offset <= broker.CONFIRM_RECORDS + 1 for number, record in enumerate(received))
    assert {batch.base_offset for batch in passed} <= {0, 1}  # the writer learns the offsets, then the owner the way
    async with bus.channel(REQUESTS, 0) as later:
        assert [(record.offset, record.value) for record in await receive_until(later, values[-1])] == list(
            enumerate(values)
        )


async def test_a_channel_misses_nothing_when_another_takes_its_socket(bus: EmbeddedBus, directory: Path) -> None:
    values = [b"%d" % number for number in range(10)]
    async with open_responder(bus) as first, bus.channel(REPLIES) as writer:
        await store_in_lockstep(writer, first, values[:5])
        async with open_responder(bus, 5) as second:
            await store(writer, *values[5:])
            for node in (first, second):
                assert [record.value for record in await receive_until(node, values[-1])] == values[5:]


@pytest.mark.parametrize("seed", range(3))
async def test_each_writers_records_arrive_in_order_whichever_way_they_take(
    bus: EmbeddedBus, directory: Path, seed: int
) -> None:
    """With large batches, two calls at once, other writers, lost sockets, and a reader that lags and restarts."""
    rng, sent = random.Random(seed), {b"a": 0, b"b": 0, b"p": 0}
    received_counts, position = dict.fromkeys(sent, 0), 0

    def record(writer: bytes, partition: int | None = None) -> NewRecord:
        sent[writer] += 1
        padding = rng.choices([0, 3_000, 300_000], [30, 10, 1])[0]
        return NewRecord("t", (b"%d" % sent[writer]).ljust(padding), key=writer, partition=partition)

    async def receive(node: Channel, wait_s: float) -> int:
        nonlocal position
        records = await node.receive(wait_s=wait_s)
        for received_record in records:
            assert received_record.key
            assert received_record.value
            assert int(received_record.value) <= received_counts[received_record.key] + 1, (
                f"a record of {received_record.key!r} was left out"
            )
            received_counts[received_record.key], position = (
                max(received_counts[received_record.key], int(received_record.value)),
                received_record.offset + 1,
            )
        return len(records)

    async with (
        open_client(directory, 0.0) as other,
        bus.channel(REPLIES) as writer_channel,
        bus.channel(REPLIES) as rival,
    ):
        for _ in range(4):
            async with open_responder(other, position) as node:
                for step in rng.choices(
                    ["one", "two", "rival", "publish", "unlink", "receive"], [20, 6, 1, 1, 1, 15], k=60
                ):
                    if step in ("one", "two", "rival"):
                        channel, name = (rival, b"b") if step == "rival" else (writer_channel, b"a")
                        batches = [[record(name) for _ in range(rng.randint(1, 3))] for _ in range(1 + (step == "two"))]
                        await asyncio.gather(*(channel.store(batch, [REQUESTS.partition]) for batch in batches))
                    elif step == "publish":
                        await bus.publish([record(b"p", REQUESTS.partition)])
                    elif step == "unlink":
                        remove_sockets(directory)
                    else:
                        await receive(node, 0)
                        await send_replies(node, b"heard")
                while received_counts != sent:
                    assert await receive(node, SOON_S), f"received {received_counts} of {sent}"


async def test_channels_continue_under_the_next_owner(directory: Path) -> None:
    async with contextlib.AsyncExitStack() as stack:
        async with open_client(directory) as owner:
            await owner.create_topics([TopicSpec(name="t", partitions=2)])
            other = await stack.enter_async_context(open_client(directory))
            node = await stack.enter_async_context(other.channel(REQUESTS))
            requester = await stack.enter_async_context(open_requester(other))
            observer = await stack.enter_async_context(other.channel(REPLIES))
            await receive_until(node, b"request")
            await send_replies(node, b"first", b"last")
        await eventually(lambda: other.is_owner, "the other bus owns the log")
        await requester.store([NewRecord("t", b"next")], [REQUESTS.partition])
        assert [record.value for record in await receive_until(node, b"next")] == [b"next"]
        await receive_until(observer, b"last")
