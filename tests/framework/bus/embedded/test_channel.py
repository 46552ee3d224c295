"""Channels of the embedded bus, beyond the contract: slow readers, rejected records, and changes of the owner."""

from __future__ import annotations

import contextlib
from pathlib import Path

import structlog
from tests.support.waiting import eventually

from sixfold.bus.base import Channel, NewRecord, Record, TopicPartition, TopicSpec
from sixfold.bus.embedded import Settings
from sixfold.bus.embedded.bus import EmbeddedBus
from sixfold.machine import clock as clocks

CLOCK = clocks.SystemClock()
REQUESTS = TopicPartition("t", 0)
REPLIES = TopicPartition("t", 1)
SOON_S = 30.0


def open_client(directory: Path) -> EmbeddedBus:
    return EmbeddedBus(directory, clock=CLOCK, settings=Settings(fetch_bytes_max=10_000))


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


async def test_a_rejected_record_is_logged_and_the_last_one_is_stored_before_the_channel_closes(
    bus: EmbeddedBus, directory: Path
) -> None:
    async with bus.channel(REPLIES) as observer:
        with structlog.testing.capture_logs() as logs:
            async with open_client(directory) as other, other.channel(REQUESTS) as node:
                await node.send(NewRecord("nowhere", b"rejected", partition=0))
                await send_replies(node, b"first", b"last")
        await receive_until(observer, b"last")
    assert [log["action"] for log in logs] == ["bus.channel.rejected"]


async def test_a_slow_reader_holds_little_and_misses_nothing(bus: EmbeddedBus, directory: Path) -> None:
    values = [b"%1000d" % number for number in range(100)]
    async with open_client(directory) as other, other.channel(REQUESTS) as slow, bus.channel(REPLIES) as writer:
        for value in values:
            await writer.store([NewRecord("t", value)], [REQUESTS.partition])
        await other.offsets(REQUESTS)  # its reply comes after all that the owner has sent before
        buffered = await slow.receive(wait_s=SOON_S)
        assert len(buffered) <= 15
        received = buffered + await receive_until(slow, values[-1])
    assert [(record.offset, record.value) for record in received] == list(enumerate(values))


async def test_channels_continue_under_the_next_owner(directory: Path) -> None:
    async with contextlib.AsyncExitStack() as stack:
        async with open_client(directory) as owner:
            await owner.create_topics([TopicSpec(name="t", partitions=2)])
            other = await stack.enter_async_context(open_client(directory))
            node = await stack.enter_async_context(other.channel(REQUESTS))
            requester = await stack.enter_async_context(other.channel(REPLIES))
            observer = await stack.enter_async_context(other.channel(REPLIES))
            await requester.store([NewRecord("t", b"request")], [REQUESTS.partition])
            await receive_until(node, b"request")
            await send_replies(node, b"first", b"last")
        await eventually(lambda: other.is_owner, "the other bus owns the log")
        await requester.store([NewRecord("t", b"next")], [REQUESTS.partition])
        assert [record.value for record in await receive_until(node, b"next")] == [b"next"]
        await receive_until(observer, b"last")
