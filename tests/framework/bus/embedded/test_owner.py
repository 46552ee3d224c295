"""Work of the owner of the log: assignment, retention, compaction and storage."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import itertools
import random
import socket
from pathlib import Path
from typing import Any
from unittest import mock

import apsw
import pytest
import uvloop
from tests.support import waiting
from tests.support.timeouts import HANG_TIMEOUT_S

from sixfold.bus import embedded
from sixfold.bus.assignment import Subscription
from sixfold.bus.base import BusError, Cleanup, NewRecord, TopicPartition, TopicSpec
from sixfold.bus.embedded import log_cleaner, protocol, record_batch, storage
from sixfold.bus.embedded.broker import Broker
from sixfold.bus.embedded.bus import EmbeddedBus
from sixfold.bus.embedded.group_coordinator import ActionKind, Group, RebalanceAction
from sixfold.bus.embedded.metadata import TopicCatalog
from sixfold.bus.embedded.server import Server
from sixfold.clock_guard import ClockGuard
from sixfold.files.lock import FileLock
from sixfold.machine import clock as clocks
from sixfold.topics import TICKS

TOPIC = Subscription(frozenset({"t"}))
PARTITIONS = {"t": [1, 2, 3, 4]}


def test_an_old_deadline_does_not_end_a_later_revocation() -> None:
    group = Group()
    group.join(1, TOPIC)
    group.rebalance(PARTITIONS)
    group.join(2, TOPIC)
    (first,) = group.rebalance(PARTITIONS)
    group.release(1, first.partitions)
    group.rebalance(PARTITIONS)
    group.leave(2)
    group.rebalance(PARTITIONS)
    group.join(3, TOPIC)
    (second,) = group.rebalance(PARTITIONS)
    assert second.partitions == first.partitions
    assert group.expire(first) == []
    assert len(group.expire(second)) == 1


def test_a_member_that_returns_keeps_free_partitions() -> None:
    group = Group()
    assert group.join(1, TOPIC, claims=[1, 2]) == [1, 2]
    assert group.join(2, TOPIC, claims=[2, 3]) == [3]
    assert group.rebalance(PARTITIONS, can_assign=False) == []
    assert group.rebalance(PARTITIONS) == [RebalanceAction(ActionKind.GRANT, 2, (4,))]


CLOCK = clocks.SystemClock()
QUICK = embedded.Settings(housekeeping_s=0.02, catch_up_s=0, tombstone_ms=0, dirty_age_max_ms=50)
PARTITION = TopicPartition("t", 0)


async def test_offsets_continue_after_all_records_were_deleted(directory: Path) -> None:
    async with EmbeddedBus(directory, clock=CLOCK, settings=QUICK) as bus:
        ClockGuard(directory.parent, CLOCK).confirm()
        await bus.create_topics([TopicSpec(name="t", partitions=1, retention_ms=1000)])
        await bus.publish([NewRecord("t", b"old", timestamp_ms=1) for _ in range(5)])
        await waiting.wait_until_equal(lambda: bus.offsets(PARTITION), (5, 5))
    async with EmbeddedBus(directory, clock=CLOCK, settings=QUICK) as bus:
        assert await bus.offsets(PARTITION) == (5, 5)
        assert (await bus.publish([NewRecord("t", b"new")]))[0].offset == 5
        assert await bus.lag("g", ["t"]) == {PARTITION: 1}


@pytest.mark.parametrize(
    ("topic", "limits", "starts"),
    [
        ("t", {}, [1, 0]),
        ("t", {"uncommitted_bytes_max": 1500}, [2, 2]),
        ("t", {"uncommitted_ms_max": 1000}, [4, 4]),
        (TICKS.name, {}, [4, 4]),
    ],
)
async def test_retention_spares_what_a_group_has_not_committed_up_to_a_limit(
    directory: Path, topic: str, limits: dict[str, Any], starts: list[int]
) -> None:
    """The group has no offset in the second partition. The topic `unread` shows when retention has run."""
    async with EmbeddedBus(directory, clock=CLOCK, settings=dataclasses.replace(QUICK, **limits)) as bus:
        ClockGuard(directory.parent, CLOCK).confirm()
        await bus.create_topics([TopicSpec(name=name, partitions=2, retention_ms=1000) for name in (topic, "unread")])
        async with bus.assign([TopicPartition(topic, 0)], group="g") as consumer:
            await consumer.commit(offsets={TopicPartition(topic, 0): 1})
        old_ms = clocks.now_ms(CLOCK) - 3600_000
        for name, number, _ in itertools.product((topic, "unread"), range(2), range(4)):
            await bus.publish([NewRecord(name, bytes(1000), partition=number, timestamp_ms=old_ms)])
        await waiting.wait_until_equal(lambda: bus.offsets(TopicPartition("unread", 1)), (4, 4))
        assert [(await bus.offsets(TopicPartition(topic, number))).start for number in range(2)] == starts


@pytest.mark.parametrize("seed", range(2))
def test_compaction_keeps_the_newest_record_of_each_key_and_all_offsets(tmp_path: Path, seed: int) -> None:
    rng = random.Random(seed)
    with contextlib.closing(storage.Store(tmp_path, embedded.Settings(batch_bytes_max=2000), CLOCK)) as store:
        TopicCatalog(store).create([TopicSpec(name="t", partitions=1, cleanup=Cleanup.COMPACT)])
        (partition,) = store.logs
        written: dict[int, tuple[bytes, bytes | None]] = {}
        for _ in range(6):
            for _ in range(rng.randrange(1, 40)):
                records = [
                    (b"k%d" % rng.randrange(15), rng.choice([None, b"v%d" % rng.randrange(10**6)]))
                    for _ in range(rng.randrange(1, 12))
                ]
                base = _append(store, partition, records)
                written.update(enumerate(records, base))
            fold = {key: (offset, value) for offset, (key, value) in written.items()}
            compaction = log_cleaner.Compaction(store, partition, tombstones_until_ms=10**15, batch_bytes_max=2000)
            while compaction.step():  # after every step a reader finds each key's newest value
                newest = dict(_read_remaining(store, partition).values())
                assert {key: value for key, value in newest.items() if value is not None} == {
                    key: value for key, (_, value) in fold.items() if value is not None
                }
            last = max(written)
            expected = {
                offset: (key, value) for key, (offset, value) in fold.items() if value is not None or offset == last
            }
            assert _read_remaining(store, partition) == expected
            assert store.logs[partition].end == last + 1


def _append(store: storage.Store, partition: int, records: list[tuple[bytes, bytes | None]]) -> int:
    encoded = [record_batch.encode_record(NewRecord("t", value, key=key), 1) for key, value in records]
    with store.transaction():
        batch = protocol.Batch(partition, len(encoded), 1, 100, record_batch.encode_payload(encoded))
        return store.append(batch, producer=1, sequence=1)


def _read_remaining(store: storage.Store, partition: int) -> dict[int, tuple[bytes | None, bytes | None]]:
    """Keys and values by offset."""
    return {
        offset: (entry[0], entry[1])
        for batch in store.read(partition, 0, 10**9)
        for offset, entry in record_batch.decode_entries(batch.payload, batch.base_offset)
    }


SETTINGS = embedded.Settings(synchronous="OFF")


def test_an_expired_revocation_grants_the_offset_of_an_accepted_commit(tmp_path: Path) -> None:
    loop = mock.Mock()
    late, successor = (mock.Mock(number=number, process=1, requires_token=False) for number in (1, 2))
    with contextlib.closing(storage.Store(tmp_path, SETTINGS, CLOCK)) as store:
        TopicCatalog(store).create([TopicSpec(name="t", partitions=2)])
        store.logs[2].end = 9
        broker = Broker(store, SETTINGS, CLOCK, loop=loop, stop=mock.Mock())
        start: dict[str, Any] = {"start": "earliest", "start_timestamp_ms": 0, "from_beginning": [], "claims": {}}
        join = protocol.Join(consumer=1, group="g", topics=["t"], member=None, revoke_timeout_s=1, **start)
        for session in (late, successor):
            broker.on_request(session, join)
        broker.on_request(late, protocol.Write(producer=1, sent_ms=0, consumer=1, group="g", offsets=[(2, 7)]))
        _, expire, *arguments = loop.call_later.call_args.args
        expire(*arguments)
    assert [grant.offset for grant in successor.push.call_args.args[0].grants] == [7]


def test_retention_continues_while_the_disk_is_too_full_for_compaction(tmp_path: Path) -> None:
    ClockGuard(tmp_path, CLOCK).confirm()
    (tmp_path / "bus").mkdir()
    with contextlib.closing(storage.Store(tmp_path / "bus", SETTINGS, CLOCK)) as store:
        (topics := TopicCatalog(store)).create([TopicSpec(name="t", partitions=1, retention_ms=1000)])
        _append(store, 1, [(b"k", b"old")])
        calls = {"flush_writes": mock.Mock(), "on_disk_error": mock.Mock()}
        cleaner = log_cleaner.LogCleaner(store, topics, QUICK, CLOCK, mock.Mock(), initial_delay_s=0, **calls)
        cleaner._compaction = mock.Mock(**{"step.side_effect": apsw.FullError})
        for _ in range(2):
            cleaner._on_timer()
        assert store.logs[1].start == 1


def test_a_failed_transaction_stores_nothing_and_deleted_topics_leave_no_batches(tmp_path: Path) -> None:
    first, second = (protocol.Batch(partition, 3, 5, 1, b"x") for partition in (1, 2))
    with contextlib.closing(storage.Store(tmp_path, SETTINGS, CLOCK)) as store:
        (topics := TopicCatalog(store)).create([TopicSpec(name="t", partitions=2)])
        store.logs[2].end = storage.OFFSET_MAX
        with pytest.raises(BusError, match="no offsets left"), store.transaction():
            _ = [store.append(batch, 0, 0) for batch in (first, second)]
        with store.transaction():
            assert store.append(first, 0, 0) == 0
        topics.delete("t")
        while store.execute("SELECT count(*) FROM trash").get:
            with store.transaction():
                log_cleaner.sweep(store)
        assert store.execute("SELECT count(*) FROM batches").get == 0


def test_a_client_that_connects_while_the_owner_stops_is_disconnected(directory: Path) -> None:
    """The event loop accepts the connection before the owner closes its socket, and reports it afterwards."""

    async def connect_during_stop(client: socket.socket) -> bytes:
        loop = asyncio.get_running_loop()
        lock = FileLock(directory / "lock")
        lock.acquire()
        server = Server(directory, lock, embedded.Settings(has_server_thread=False), clocks.SystemClock())
        await server.start()
        loop.call_soon(client.connect, str(embedded.get_socket_path(directory)))
        await server.stop()
        client.setblocking(False)
        async with asyncio.timeout(HANG_TIMEOUT_S):
            return await loop.sock_recv(client, 1)

    directory.mkdir()
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner, socket.socket(socket.AF_UNIX) as client:
        assert runner.run(connect_during_stop(client)) == b""
