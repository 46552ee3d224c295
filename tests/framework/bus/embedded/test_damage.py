"""A log on a disk that is damaged, full, or loses power."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
import random
import re
import shutil
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

import apsw
import pytest
from tests.framework.bus.embedded.power_loss import Disk
from tests.support import disks
from tests.support.records import read_records
from tests.support.timeouts import TIMEOUT_FACTOR
from tests.support.waiting import eventually

from sixfold.bus import embedded
from sixfold.bus.base import (
    Bus,
    BusError,
    BusUnavailableError,
    Cleanup,
    Consumer,
    DiskFullError,
    NewRecord,
    TopicPartition,
    TopicSpec,
)
from sixfold.bus.embedded import consumer, integrity, protocol, record_batch, storage
from sixfold.bus.embedded.bus import EmbeddedBus
from sixfold.machine import clock as clocks

CLOCK = clocks.SystemClock()
PARTITION = TopicPartition("t", 0)
RESPONSE_TIMEOUT_S = 10.0


def record(text: str = "v", size: int = 100_000) -> NewRecord:
    return NewRecord("t", text.encode() + bytes(size), key=text.encode(), partition=0)


async def create_log(directory: Path, cleanup: Cleanup = Cleanup.DELETE) -> None:
    async with EmbeddedBus(directory, clock=CLOCK) as bus:
        await bus.create_topics([TopicSpec(name="t", partitions=1, cleanup=cleanup)])
        for number in range(40):
            await bus.publish([record(f"k{number % 3}")])


def damage(directory: Path) -> None:
    """Overwrite the middle of the file, which is not read at the start."""
    path = directory / storage.FILE_NAME
    size = path.stat().st_size
    with path.open("r+b") as file:
        file.seek(size // 3)
        file.write(b"\xa5" * (size // 3))


async def read_forever(consumer: Consumer) -> None:
    while True:
        await consumer.fetch(wait_s=1.0)


async def test_damage_found_by_a_reader_is_reported_to_all(directory: Path) -> None:
    await create_log(directory)
    damage(directory)
    message = f"{re.escape(str(directory / storage.FILE_NAME))} is damaged.*sixfold backup restore.*or move"
    async with (
        EmbeddedBus(directory, clock=CLOCK) as owner,
        EmbeddedBus(directory, clock=CLOCK) as other,
        asyncio.timeout(RESPONSE_TIMEOUT_S * TIMEOUT_FACTOR),
        other.assign([PARTITION]) as reader,
        other.assign([PARTITION]) as waiting,
    ):
        await waiting.seek(PARTITION, (await other.offsets(PARTITION)).end)
        long_poll = asyncio.create_task(waiting.fetch(wait_s=60.0))
        await asyncio.sleep(0)
        for _ in range(2):
            with pytest.raises(BusError, match=message):
                await read_forever(reader)
        with pytest.raises(BusError, match=message):
            await long_poll
        for bus in (owner, other):
            with pytest.raises(BusError, match=message):
                await bus.publish([record("more")])
            with pytest.raises(BusError, match=message):
                await bus.subscribe("g", ["t"]).__aenter__()
        assert (owner.is_owner, other.is_owner) == (True, False)


async def read_everything(directory: Path) -> object:
    async with EmbeddedBus(directory, clock=CLOCK) as bus, bus.assign([PARTITION], group="g") as reader:
        records = await read_records(bus, "t", (await bus.offsets(PARTITION)).end)
        values = [(fetched.offset, fetched.value) for fetched in records]
        return values, await bus.committed("g"), await reader.scan_rows("table", 0)


@pytest.mark.parametrize("is_crashed", [False, True], ids=["the database", "the write-ahead log after a crash"])
async def test_a_lost_page_or_a_flipped_bit_never_gives_a_wrong_result(tmp_path: Path, is_crashed: bool) -> None:
    original = tmp_path / "original"
    crashed = tmp_path / "crashed"
    copy = tmp_path / "copy"
    async with EmbeddedBus(original, clock=CLOCK) as bus:
        await bus.create_topics([TopicSpec(name="t", partitions=1)])
        async with bus.assign([PARTITION], group="g") as writer:
            records = [NewRecord("t", b"r" * 9000, partition=0)]
            rows = {b"long": b"v" * 6000, b"short": b"v"}
            await writer.commit(records=records, offsets={PARTITION: 1}, state={("table", 0): rows})
        shutil.copytree(original, crashed, ignore=shutil.ignore_patterns("*.sock"))
    source, name = (crashed, "log.sqlite-wal") if is_crashed else (original, "log.sqlite")
    content = (source / name).read_bytes()
    rng = random.Random(38)
    damaged_contents = [b""]
    for start in range(0, len(content), integrity.PAGE_BYTES * (3 if is_crashed else 1)):
        end = min(start + integrity.PAGE_BYTES, len(content))
        flipped = bytearray(content)
        flipped[rng.randrange(start, end)] ^= 1 << rng.randrange(8)
        damaged_contents += [bytes(flipped), content[:start] + bytes(end - start) + content[end:]]
    storage.verify(source, lambda *_: None, has_owner=False)  # a crash alone is no damage
    expected = await read_everything(shutil.copytree(source, tmp_path / "undamaged"))
    for damaged_content in damaged_contents:
        shutil.rmtree(copy, ignore_errors=True)
        shutil.copytree(source, copy)
        (copy / name).write_bytes(damaged_content)
        with pytest.raises(BusError, match=r"log\.sqlite is damaged"):
            storage.verify(copy, lambda *_: None, has_owner=False)
        with contextlib.suppress(BusError):
            assert await read_everything(copy) == expected


async def test_a_topic_without_partitions_is_reported_as_damage(directory: Path) -> None:
    await create_log(directory)
    with contextlib.closing(
        apsw.Connection(str(directory / storage.FILE_NAME), vfs=integrity.load_vfs())
    ) as connection:
        connection.execute("DELETE FROM partitions")
    with pytest.raises(BusError, match="is damaged: topic 't' has lost its partitions"):
        await EmbeddedBus(directory, clock=CLOCK).__aenter__()


async def test_damage_found_by_housekeeping_is_reported_to_all(directory: Path) -> None:
    await create_log(directory, Cleanup.COMPACT)
    damage(directory)
    settings = embedded.Settings(housekeeping_s=0.01, dirty_ratio_min=0.0)
    async with EmbeddedBus(directory, clock=CLOCK, settings=settings) as bus:

        async def is_damage_reported() -> bool:
            try:
                await bus.topics()
            except BusError as error:
                return "is damaged" in str(error)
            return False

        await eventually(is_damage_reported, "the damage is reported", RESPONSE_TIMEOUT_S)
        assert bus.is_owner


async def test_a_read_error_of_the_disk_is_reported_as_damage(directory: Path) -> None:
    disk = Disk("unreadable")
    error = apsw.IOError("the disk does not answer")
    error.extendedresult = apsw.SQLITE_IOERR_READ  # type: ignore[attr-defined]
    async with open_bus(directory, disk) as bus, asyncio.timeout(RESPONSE_TIMEOUT_S * TIMEOUT_FACTOR):
        await bus.create_topics([TopicSpec(name="t", partitions=1)])
        for _ in range(20):  # in all more than SQLite keeps in memory
            await bus.publish([record()] * 20)
        disk.content = mock.Mock(side_effect=error)  # type: ignore[method-assign]
        with pytest.raises(BusError, match="is damaged"):
            await read_records(bus, "t", 400)


def test_an_undecodable_batch_is_not_skipped() -> None:
    buffer = consumer.PartitionBuffer(PARTITION, 1, 0)
    good = record_batch.encode_payload([record_batch.encode_record(NewRecord("t", b"good"), 1)])
    for offset, payload in enumerate((good, b"\xa5" * 20, good)):
        buffer.add(protocol.StoredBatch(1, offset, offset, payload))
    assert [fetched.offset for fetched in buffer.take(10)] == [0]
    for _ in range(2):
        with pytest.raises(BusError, match=r"cannot read t:0 from offset 1 to 1.*seek to 2"):
            buffer.take(10)
    buffer.seek(2)
    buffer.add(protocol.StoredBatch(1, 2, 2, good))
    assert [fetched.offset for fetched in buffer.take(10)] == [2]


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    with disks.small(tmp_path / "small", size="4m") as directory:
        yield directory


async def fill(bus: Bus) -> int:
    """Publish until the disk is full. Returns the number of stored records."""
    stored = 0
    while True:
        try:
            await bus.publish([record(), record()])
        except DiskFullError:
            return stored
        stored += 2


async def test_a_full_disk_fails_calls_and_stores_nothing_of_them(small_disk: Path) -> None:
    async with EmbeddedBus(small_disk / "bus", clock=CLOCK) as bus:
        await bus.create_topics([TopicSpec(name="t", partitions=1)])
        ballast = small_disk / "ballast"
        ballast.write_bytes(bytes(1_500_000))
        stored = await fill(bus)
        assert stored > 2
        assert (await bus.offsets(PARTITION)).end == stored
        async with bus.assign([PARTITION], group="g") as consumer:
            big = {("table", 0): {b"%d" % part: bytes(900_000) for part in range(4)}}
            with pytest.raises(DiskFullError):
                await consumer.commit(offsets={PARTITION: 1}, state=big, records=[record(size=100)])
            assert (await bus.committed("g"), await consumer.scan_rows("table", 0)) == ({}, [])
        assert len(await read_records(bus, "t", stored)) == stored

        ballast.unlink()
        positions = await bus.publish([record()])
        assert positions[0].offset == (await bus.offsets(PARTITION)).end - 1
        async with bus.assign([PARTITION], group="g") as consumer:
            await consumer.commit(offsets={PARTITION: 2}, state={("table", 0): {b"key": b"small"}})
            assert await consumer.get_row("table", 0, b"key") == b"small"
    async with EmbeddedBus(small_disk / "bus", clock=CLOCK) as bus:
        assert (await bus.offsets(PARTITION)).end == positions[0].offset + 1
        assert await bus.committed("g") == {PARTITION: 2}


async def test_a_bus_opens_once_a_full_disk_has_space_again(small_disk: Path) -> None:
    disks.fill(small_disk / "ballast")
    with pytest.raises((DiskFullError, BusUnavailableError)):
        await EmbeddedBus(small_disk / "bus", clock=CLOCK).__aenter__()
    (small_disk / "ballast").unlink()
    async with EmbeddedBus(small_disk / "bus", clock=CLOCK) as bus:
        assert await bus.topics() == {}


async def test_a_full_disk_does_not_fail_smaller_calls(small_disk: Path) -> None:
    async with EmbeddedBus(small_disk / "bus", clock=CLOCK) as bus:
        await bus.create_topics([TopicSpec(name="t", partitions=1)])
        big = [record(f"big{part}", 900_000) for part in range(6)]
        results = await asyncio.gather(
            bus.publish([record("before", 10)]),
            bus.publish(big),
            bus.publish([record("after", 10)]),
            return_exceptions=True,
        )
        assert isinstance(results[1], DiskFullError)
        assert [outcome for outcome in results if isinstance(outcome, BaseException)] == [results[1]]
        assert [fetched.key for fetched in await read_records(bus, "t", 2)] == [b"before", b"after"]


def open_bus(directory: Path, disk: Disk) -> EmbeddedBus:
    """A bus on `disk` with frequent checkpoints, so that power losses also happen during them."""
    return EmbeddedBus(directory, clock=CLOCK, settings=embedded.Settings(vfs=disk.name, checkpoint_pages=40))


async def check(directory: Path, disk: Disk, acknowledged: list[bytes], committed: int) -> None:
    """Start again after a power loss, and check that all acknowledged data is there."""
    async with open_bus(directory, disk) as bus, bus.assign([PARTITION], group="g") as consumer:
        end = (await bus.offsets(PARTITION)).end
        offset = (await bus.committed("g")).get(PARTITION, 0)
        records = await read_records(bus, "t", end)
        assert [record.offset for record in records] == list(range(end)), "offsets have gaps"
        assert set(acknowledged) <= {record.value for record in records}
        assert offset >= committed
        row = await consumer.get_row("table", 0, b"key")
        assert int(row or b"0") == offset, "state and the offset that it reflects are stored together"
        assert (await bus.publish([NewRecord("t", b"new", partition=0)]))[0].offset == end


async def test_acknowledged_records_survive_a_power_loss(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """At random moments, with none or half of the writes that were not synced."""
    rng = random.Random(7)
    disk = Disk("before", directory=tmp_path / "bus")
    monkeypatch.setattr(os, "fsync", disk.fsync)
    async with open_bus(tmp_path / "bus", disk) as bus:
        await bus.create_topics([TopicSpec(name="t", partitions=1)])
        acknowledged: list[bytes] = []
        committed = 0
        publishing = asyncio.Event()  # not while a loss is looked at, or the log grows all the time

        async def publish(number: int) -> None:
            for sequence in itertools.count():
                await publishing.wait()
                value = b"%d/%d/" % (number, sequence) + bytes(300 * number)
                await bus.publish([NewRecord("t", value, partition=0)])
                acknowledged.append(value)

        async def commit() -> None:
            nonlocal committed
            async with bus.assign([PARTITION], group="g") as consumer:
                while True:
                    for records in (await consumer.fetch()).values():
                        offset = records[-1].offset + 1
                        row = {("table", 0): {b"key": b"%d" % offset}}
                        await consumer.commit(offsets={PARTITION: offset}, state=row)
                        committed = offset

        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(coroutine) for coroutine in (*map(publish, range(4)), commit())]
            for loss in range(12):
                goal = len(acknowledged) + rng.randrange(1, 60)
                publishing.set()
                await eventually(lambda goal=goal: len(acknowledged) >= goal, "publishing goes on")  # type: ignore[misc]
                acknowledged_snapshot = list(acknowledged)
                offset = committed
                disk_images = [disk.after_power_loss(rng, share) for share in (0.0, 0.5)]
                publishing.clear()
                for number, content in enumerate(disk_images):
                    after = Disk(f"after {loss}/{number}", content)
                    await check(tmp_path / f"after-{loss}-{number}", after, acknowledged_snapshot, offset)
            for task in tasks:
                task.cancel()
