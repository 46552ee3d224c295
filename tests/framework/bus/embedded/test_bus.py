"""Opening the embedded bus, and promises beyond the contract."""

from __future__ import annotations

import asyncio
import contextlib
import shutil
import socket
import stat
from pathlib import Path

import apsw
import pytest
from tests.framework.bus.embedded.processes import Processes
from tests.support.listener import Recorder
from tests.support.timeouts import HANG_TIMEOUT_S
from tests.support.waiting import eventually

from sixfold import errors
from sixfold.bus import embedded
from sixfold.bus.base import (
    BusError,
    BusUnavailableError,
    FencedError,
    NewRecord,
    Position,
    TopicPartition,
    TopicSpec,
    UnknownTopicError,
)
from sixfold.bus.embedded import Settings, integrity, protocol, storage
from sixfold.bus.embedded.bus import EmbeddedBus
from sixfold.machine import clock as clocks

CLOCK = clocks.SystemClock()


async def test_the_next_bus_takes_over_when_the_first_one_closes(directory: Path) -> None:
    first = EmbeddedBus(directory, clock=CLOCK)
    await first.__aenter__()
    async with EmbeddedBus(directory, clock=CLOCK) as second:
        assert (first.is_owner, second.is_owner) == (True, False)
        await first.create_topics([TopicSpec(name="t", partitions=1)])
        await first.__aexit__(None, None, None)
        assert set(await second.topics()) == {"t"}
        assert second.is_owner
    assert not embedded.get_socket_path(directory).exists()


async def test_only_this_user_can_reach_the_log(tmp_path: Path) -> None:
    directory = tmp_path / "data" / "bus"
    async with EmbeddedBus(directory, clock=CLOCK):
        modes = await asyncio.to_thread(
            lambda: {path.name: stat.S_IMODE(path.stat().st_mode) for path in directory.rglob("*")}
        )
        assert modes == {
            "lock": 0o600,
            "owner": 0o700,
            "token": 0o700,
            "bus.sock": 0o600,
            "log.committed": 0o600,
            "log.sqlite": 0o600,
            "log.sqlite-wal": 0o600,
        }
        assert {stat.S_IMODE(path.stat().st_mode) for path in (directory, directory.parent)} == {0o700}


async def test_a_file_that_is_not_a_log_is_rejected_unchanged(tmp_path: Path) -> None:
    path = tmp_path / storage.FILE_NAME
    text = b"This is no database, but a page of text.\n" * 200
    async with EmbeddedBus(tmp_path, clock=CLOCK):
        pass
    for sql, message in (("PRAGMA user_version=99", "format 99"), ("CREATE TABLE notes(a)", "not a log of this bus")):
        with contextlib.closing(apsw.Connection(str(path), vfs=integrity.load_vfs())) as other:
            other.execute(sql)
        with pytest.raises(BusError, match=message):
            await EmbeddedBus(tmp_path, clock=CLOCK).__aenter__()
        path.unlink()
    path.write_bytes(text)
    with pytest.raises(BusError, match="not a database"):
        await EmbeddedBus(tmp_path, clock=CLOCK).__aenter__()
    assert path.read_bytes() == text


async def test_a_long_path_has_its_socket_elsewhere(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    runtime = Path("/tmp") / f"sixfold-test-{tmp_path.name}"
    runtime.mkdir()
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(runtime))
    directory = tmp_path / ("long" * 30) / "bus"
    try:
        async with EmbeddedBus(directory, clock=CLOCK) as first, EmbeddedBus(directory, clock=CLOCK) as second:
            path = embedded.get_socket_path(directory)
            assert path.parents[2] == runtime
            assert stat.S_IMODE(path.parents[1].stat().st_mode) == 0o700
            await first.create_topics([TopicSpec(name="t")])
            assert set(await second.topics()) == {"t"}
        path.parents[1].chmod(0o777)
        with pytest.raises(BusUnavailableError, match="0700"):
            embedded.get_socket_path(directory)
    finally:
        shutil.rmtree(runtime)


async def test_an_owner_that_does_not_respond_is_reported(directory: Path) -> None:
    lock = embedded.acquire(directory)
    assert lock is not None
    settings = Settings(connect_timeout_s=0.2)
    with pytest.raises(BusUnavailableError, match="lock"):
        await EmbeddedBus(directory, clock=CLOCK, settings=settings).__aenter__()
    lock.release()
    async with EmbeddedBus(directory, clock=CLOCK) as bus:
        assert bus.is_owner


@pytest.mark.parametrize(
    "sent",
    [
        b"GET / HTTP/1.1\r\n\r\n",
        (2**31).to_bytes(4, "big") + b"x",
        (5).to_bytes(4, "big") + b"\xff\xff\xff\xff\xff",
        bytes(protocol.encode(protocol.ListTopics(id=1))),
    ],
    ids=["another protocol", "a frame too large", "noise", "a request before hello"],
)
async def test_an_invalid_request_closes_only_its_own_connection(directory: Path, sent: bytes) -> None:
    async with EmbeddedBus(directory, clock=CLOCK) as bus:
        reader, writer = await asyncio.open_unix_connection(str(embedded.get_socket_path(directory)))
        writer.write(sent)
        with contextlib.suppress(ConnectionResetError):
            assert await asyncio.wait_for(reader.read(), HANG_TIMEOUT_S) == b""
        writer.close()
        assert await bus.topics() == {}


async def test_a_client_of_another_version_learns_the_version(directory: Path) -> None:
    async with EmbeddedBus(directory, clock=CLOCK):
        with socket.socket(socket.AF_UNIX) as client:
            client.connect(str(embedded.get_socket_path(directory)))
            client.sendall(protocol.encode(protocol.Hello(version=protocol.VERSION + 1)))
            response = await asyncio.to_thread(client.recv, 100)
            assert response == bytes(protocol.encode(protocol.Welcome(version=protocol.VERSION)))
            assert await asyncio.to_thread(client.recv, 100) == b""


async def test_a_blocked_event_loop_of_the_owner_does_not_block_others(bus: EmbeddedBus, processes: Processes) -> None:
    await processes.start("publish")
    await eventually(lambda: len(processes.all_notes("acknowledged")) > 10, "the publisher publishes")
    assert bus.is_owner
    before = len(processes.all_notes("acknowledged"))
    deadline_s = CLOCK.monotonic() + HANG_TIMEOUT_S
    while (during := len(processes.all_notes("acknowledged")) - before) <= 20:
        assert CLOCK.monotonic() < deadline_s, f"only {during} calls were acknowledged"
        for _ in range(1000):  # a handler that computes, and never gives way
            sum(range(1000))
    await processes.stop("publish")


async def test_a_record_with_invalid_types_is_rejected(bus: EmbeddedBus) -> None:
    for bad in (
        NewRecord("t", "text"),  # type: ignore[arg-type]
        NewRecord("t", b"", key=7),  # type: ignore[arg-type]
        NewRecord("t", b"", headers=[("name", "text")]),  # type: ignore[list-item]
        NewRecord("t", b"", headers=["name"]),  # type: ignore[list-item]
        NewRecord("t", b"", headers={}),  # type: ignore[arg-type]
        NewRecord("t", b"", timestamp_ms=1.5),  # type: ignore[arg-type]
    ):
        with pytest.raises(errors.UsageError, match="topic 't'"):
            await bus.publish([NewRecord("t", b"good"), bad])
    assert [(await bus.offsets(TopicPartition("t", number))).end for number in range(2)] == [0, 0]


async def test_a_call_has_a_size_limit(directory: Path) -> None:
    settings = Settings(frame_bytes_max=1_000_000)
    async with EmbeddedBus(directory, clock=CLOCK, settings=settings) as bus:
        await bus.create_topics([TopicSpec(name="t", partitions=1)])
        with pytest.raises(BusError, match="split it"):
            await bus.publish([NewRecord("t", bytes(300_000)) for _ in range(4)])
        assert (await bus.publish([NewRecord("t", b"small")]))[0].offset == 0


async def test_publishing_finds_a_topic_that_was_created_again(bus: EmbeddedBus, directory: Path) -> None:
    await bus.publish([NewRecord("t", b"old")])
    async with EmbeddedBus(directory, clock=CLOCK) as other:
        await other.delete_topic("t")
        await other.create_topics([TopicSpec(name="t", partitions=3)])
        (position,) = await bus.publish([NewRecord("t", b"new", partition=2)])
        assert position == Position("t", 2, 0)
        assert await bus.offsets(TopicPartition("t", 2)) == (0, 1)


async def test_a_topic_that_was_created_again_has_no_metadata_of_old_commits(bus: EmbeddedBus) -> None:
    partition = TopicPartition("t", 0)
    async with bus.assign([partition], group="g") as consumer:
        await consumer.commit(offsets={partition: 0}, metadata={partition: "gaps:AQI"})
    await bus.delete_topic("t")
    await bus.create_topics([TopicSpec(name="t", partitions=1)])
    async with bus.assign([partition], group="g") as consumer:
        assert await consumer.metadata(partition) == ""


async def test_a_reader_of_a_deleted_topic_gets_an_error(bus: EmbeddedBus) -> None:
    async with bus.assign([TopicPartition("t", 0)]) as consumer:
        assert await consumer.fetch(wait_s=0) == {}
        await bus.delete_topic("t")
        with pytest.raises(UnknownTopicError):
            await consumer.fetch(wait_s=5.0)


async def test_partitions_of_a_deleted_topic_are_lost(bus: EmbeddedBus) -> None:
    listener = Recorder()
    async with bus.subscribe("g", ["t"], listener=listener) as consumer:
        await eventually(lambda: listener.counts == [("assigned", 2)], "assigned")
        await bus.delete_topic("t")
        await eventually(lambda: listener.counts[1:] == [("lost", 2)], "lost")
        assert consumer.assignment() == frozenset()
        await bus.create_topics([TopicSpec(name="t", partitions=3)])
        await eventually(lambda: listener.counts[2:] == [("assigned", 3)], "assigned again")
        await bus.publish([NewRecord("t", b"new", partition=1)])
        fetched = await consumer.fetch(wait_s=5.0)
        assert [record.value for records in fetched.values() for record in records] == [b"new"]


async def test_a_static_member_replaces_its_predecessor(bus: EmbeddedBus, directory: Path) -> None:
    first = Recorder()
    second = Recorder()
    async with (
        EmbeddedBus(directory, clock=CLOCK) as other,
        bus.subscribe("g", ["t"], listener=first, member="worker-1") as old,
    ):
        await eventually(lambda: first.counts == [("assigned", 2)], "the first has them")
        async with other.subscribe("g", ["t"], listener=second, member="worker-1") as new:
            await eventually(lambda: second.counts == [("assigned", 2)], "the second has them")
            await eventually(lambda: first.counts[1:] == [("lost", 2)], "the first lost them")
            with pytest.raises(FencedError):
                await old.commit(offsets={TopicPartition("t", 0): 0})
            await new.commit(offsets={TopicPartition("t", 0): 0})
