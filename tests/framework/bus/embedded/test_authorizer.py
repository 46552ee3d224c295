"""What a client with a token can do on the embedded log."""

from __future__ import annotations

import asyncio
import typing
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from msgspec.structs import replace
from tests.framework.sample_events import Order
from tests.support.timeouts import HANG_TIMEOUT_S

from sixfold import errors, topics
from sixfold.bus import embedded
from sixfold.bus.acls import AccessList, Acl
from sixfold.bus.base import BusRejectedError, Cleanup, NewRecord, RecordTooLargeError, TopicPartition, TopicSpec
from sixfold.bus.embedded import Settings, authorizer, protocol, record_batch
from sixfold.bus.embedded.bus import EmbeddedBus
from sixfold.client.async_client import Client
from sixfold.machine import clock as clocks
from sixfold_events.records.type_registry import TypeRegistry

CLOCK = clocks.SystemClock()
OWN = TopicSpec(name="own.dlq", partitions=1, cleanup=Cleanup.COMPACT, record_bytes_max=2000)
SECRET = TopicSpec(name="iam.dlq", partitions=1)
ACLS = (
    Acl("topic", "*.dlq", ("Read", "Write", "Describe", "Create"), excluded_namespaces=("iam",)),
    Acl("group", "own", ("Read", "Describe")),
    Acl("group", "awaited", ("Describe",)),
)


@pytest.fixture
async def owner(directory: Path) -> AsyncIterator[EmbeddedBus]:
    async with EmbeddedBus(directory, clock=CLOCK) as bus:
        await bus.create_topics([OWN, SECRET])
        yield bus


def connect(directory: Path, access: AccessList | None) -> EmbeddedBus:
    token = authorizer.issue_token(directory, access, directory / "access.json") if access else ""
    socket = embedded.get_socket_path(directory, embedded.TOKEN_SOCKET)
    return EmbeddedBus(directory, clock=CLOCK, settings=Settings(owner_socket=socket, token=token))


async def get_id(owner: EmbeddedBus, spec: TopicSpec) -> int:
    return await owner._topic_cache.get_partition_id(TopicPartition(spec.name, 0))


def build_write(partition: int, record: NewRecord | None = None, timestamp_ms: int = 1) -> protocol.Write:
    payload = record_batch.encode_payload(
        [record_batch.encode_record(record or NewRecord("", b"", b"k"), timestamp_ms)]
    )
    return protocol.Write(producer=1, sent_ms=0, batches=[protocol.Batch(partition, 1, timestamp_ms, 1, payload)])


class Pushes:
    """Collects what the broker sends to a consumer."""

    def __init__(self) -> None:
        self.queue = asyncio.Queue[protocol.Push]()
        self.on_message = self.queue.put_nowait

    def on_reconnect(self) -> None: ...

    def on_error(self, error: errors.SixfoldError) -> None: ...


async def test_each_call_for_an_undeclared_resource_is_rejected(owner: EmbeddedBus, directory: Path) -> None:
    own = await get_id(owner, OWN)
    secret = await get_id(owner, SECRET)
    calls: list[protocol.Call] = [
        build_write(secret),
        protocol.Write(producer=1, sent_ms=0, group="awaited", offsets=[(own, 0)]),
        protocol.Write(producer=1, sent_ms=0, state=[protocol.StateRow("rows", 0, b"k", b"v")]),
        protocol.ListTopics(required=[SECRET.name]),
        protocol.CreateTopics(specs=[OWN, TopicSpec(name="other")]),
        protocol.DeleteTopic(name=OWN.name),
        protocol.DeleteRecords(partition=own, before=1),
        protocol.AlterTopic(spec=replace(OWN, partitions=2)),
        protocol.AlterTopic(spec=replace(SECRET, record_bytes_max=2 * SECRET.record_bytes_max)),
        protocol.GetOffsets(partitions=[own, secret]),
        protocol.OffsetAt(partition=secret, timestamp_ms=0),
        protocol.GetCommitted(group="other"),
        protocol.ListMembers(group="other"),
        protocol.GetState(group="awaited", table="rows", partition=0, key=b"k"),
        protocol.ScanState(group="awaited", table="rows", partition=0),
        protocol.Export(number=1, positions={}, without=()),
    ]
    assert {*map(type, calls), protocol.Leave, protocol.ListGroups} == set(typing.get_args(protocol.Call))
    async with connect(directory, AccessList(ACLS)) as bus:
        for call in calls:
            with pytest.raises(BusRejectedError, match="not authorized"):
                await bus._connection.call(call, protocol.Done)
        with pytest.raises(BusRejectedError, match=r"on the topic 'iam\.dlq'.*emits="):
            await bus.publish([NewRecord(SECRET.name, b"")])
        for group, topic in (("awaited", OWN.name), ("own", SECRET.name)):
            with pytest.raises(BusRejectedError, match="not authorized"):
                await bus.subscribe(group, [topic]).__aenter__()

        assert list(await bus.topics()) == [OWN.name]
        await bus.alter_topic(replace(OWN, record_bytes_max=3000))
        await owner.reset_offsets("awaited", {TopicPartition(OWN.name, 0): 0})
        assert await bus.committed_metadata("awaited") == {TopicPartition(OWN.name, 0): ""}


async def test_only_the_declared_groups_are_listed(owner: EmbeddedBus, directory: Path) -> None:
    """A function with an inbox lists them before it handles events that were there at its first start."""
    for group in ("awaited", "other"):
        await owner.reset_offsets(group, {TopicPartition(OWN.name, 0): 0})
    async with connect(directory, AccessList(ACLS)) as bus:
        assert await bus.groups() == ["awaited"]
    assert await owner.groups() == ["awaited", "other"]


async def test_a_fetch_gets_no_undeclared_topic_also_if_that_is_created_later(
    owner: EmbeddedBus, directory: Path
) -> None:
    own = await get_id(owner, OWN)
    secret = await get_id(owner, SECRET)
    async with connect(directory, AccessList(ACLS)) as bus, asyncio.timeout(HANG_TIMEOUT_S):
        pushes = Pushes()
        fetch = protocol.Fetch(consumer=bus._connection.attach(pushes), token=1, positions=[(secret, 0)], bytes_max=999)
        bus._connection.post(fetch)
        assert isinstance(await pushes.queue.get(), protocol.FetchFailed)
        bus._connection.post(replace(fetch, positions=[(secret + 1, 0), (own, 0)]))
        assert isinstance(await pushes.queue.get(), protocol.Lost)
        await owner.create_topics([TopicSpec(name="iam.later", partitions=1)])
        await owner.publish([NewRecord("iam.later", b"")])
        await owner.publish([NewRecord(OWN.name, b"", b"k")])
        fetched = await pushes.queue.get()
        assert isinstance(fetched, protocol.Fetched)
        assert [batch.partition for batch in fetched.batches] == [own]


async def test_a_batch_that_would_harm_readers_is_not_stored(owner: EmbeddedBus, directory: Path) -> None:
    own = await get_id(owner, OWN)
    valid = build_write(own)
    [batch] = valid.batches
    writes = [
        replace(valid, batches=[replace(batch, payload=b"\xc1")]),
        replace(valid, batches=[replace(batch, count=-1)]),
        replace(valid, batches=[replace(batch, timestamp_max_ms=2**61)]),
        build_write(own, timestamp_ms=2**61),
        build_write(own, NewRecord("", b"without a key")),
        build_write(own, NewRecord("", bytes(3000), b"k")),
    ]
    async with connect(directory, AccessList(ACLS)) as bus:
        for write in writes:
            with pytest.raises((BusRejectedError, RecordTooLargeError, errors.UsageError)):
                await bus._connection.call(write, protocol.Written)
        assert (await bus._connection.call(valid, protocol.Written)).bases == [0]


async def test_read_only_access_changes_nothing(owner: EmbeddedBus, directory: Path) -> None:
    async with connect(directory, AccessList(ACLS, is_read_only=True)) as bus:
        assert await bus.read_rows("own", "rows", 0) == []
        for change in (
            bus.publish([NewRecord(OWN.name, b"", b"k")]),
            bus.create_topics([TopicSpec(name="new.dlq")]),
            bus.create_tables("own", ["rows"], 1),
            bus.subscribe("own", [OWN.name]).__aenter__(),
        ):
            with pytest.raises(BusRejectedError, match="during the checks"):
                await change


@pytest.mark.usefixtures("owner")
async def test_a_missing_or_ended_token_allows_nothing(directory: Path) -> None:
    ended = connect(directory, AccessList(ACLS))
    (directory / "access.json").unlink()
    for bus in (connect(directory, None), ended):
        async with bus:
            with pytest.raises(BusRejectedError, match="expected the token"):
                await bus.topics()


async def test_a_request_fails_immediately_if_its_reply_cannot_be_read(owner: EmbeddedBus, directory: Path) -> None:
    await owner.create_topics([topics.REPLIES, topics.SCHEMAS, TopicSpec(name=Order.__event__.topic)])
    acls = tuple(
        Acl("topic", name, topics.WRITE) for name in (topics.REPLIES.name, topics.SCHEMAS.name, Order.__event__.topic)
    )
    async with connect(directory, AccessList(acls)) as bus:
        client = Client(bus, TypeRegistry([Order]))
        with pytest.raises(BusRejectedError, match=r"not authorized to read system\.replies"):
            await client.request(Order(number=1), timeout_s=HANG_TIMEOUT_S)
