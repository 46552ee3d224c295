"""A log on a disk that is damaged, full, or loses power."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
import random
import re
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path

import apsw
import pytest
from tests.runtime.bus.embedded.power_loss import Disk, Machine
from tests.support import disks
from tests.support.waiting import eventually

from sixfold import clock as clocks
from sixfold.bus import embedded
from sixfold.bus.base import (
    Bus,
    BusError,
    BusUnavailableError,
    Cleanup,
    Consumer,
    DiskFullError,
    NewRecord,
    Record,
    TopicPartition,
    TopicSpec,
)
from sixfold.bus.embedded import consumer, protocol, record_batch, storage
from sixfold.bus.embedded.bus import EmbeddedBus

CLOCK = clocks.SystemClock()
PARTITION = TopicPartition("t", 0)
ANSWER_S = 10.0


def record(text: str = "v", size: int = 100_000) -> NewRecord:
    return NewRecord("t", text.encode() + bytes(size), key=text.encode(), partition=0)


async def make(folder: Path, cleanup: Cleanup = Cleanup.DELETE) -> None:
    async with EmbeddedBus(folder, clock=CLOCK) as bus:
        await bus.create_topics([TopicSpec(name="t", partitions=1, cleanup=cleanup)])
        for number in range(40):
            await bus.publish([record(f"k{number % 3}")])


def damage(folder: Path) -> None:
    """Overwrite the middle of the file, which is not read at the start."""
    path = folder / storage.FILE_NAME
    size = path.stat().st_size
    with path.open("r+b") as file:
        file.seek(size // 3)
        file.write(b"\xa5" * (size // 3))


async def read_on(consumer: Consumer) -> None:
    while True:
        await consumer.fetch(wait_s=1.0)


async def test_damage_found_by_a_reader_is_reported_to_all(folder: Path) -> None:
    await make(folder)
    damage(folder)
    message = f"{re.escape(str(folder / storage.FILE_NAME))} is damaged.*restore it from a copy, or move it away"
    async with (
        EmbeddedBus(folder, clock=CLOCK) as owner,
        EmbeddedBus(folder, clock=CLOCK) as other,
        asyncio.timeout(ANSWER_S),
        other.assign([PARTITION]) as reader,
        other.assign([PARTITION]) as waiting,
    ):
        await waiting.seek(PARTITION, (await other.offsets(PARTITION)).end)
        long_poll = asyncio.create_task(waiting.fetch(wait_s=60.0))
        await asyncio.sleep(0)
        for _ in range(2):
            with pytest.raises(BusError, match=message):
                await read_on(reader)
        with pytest.raises(BusError, match=message):
            await long_poll
        for bus in (owner, other):
            with pytest.raises(BusError, match=message):
                await bus.publish([record("more")])
            with pytest.raises(BusError, match=message):
                async with bus.subscribe("g", ["t"]):
                    pass
        assert (owner.owner, other.owner) == (True, False)


async def test_a_topic_without_partitions_is_reported_as_damage(folder: Path) -> None:
    await make(folder)
    with contextlib.closing(apsw.Connection(str(folder / storage.FILE_NAME))) as connection:
        connection.execute("DELETE FROM partitions")
    with pytest.raises(BusError, match="is damaged: topic 't' has lost its partitions"):
        async with EmbeddedBus(folder, clock=CLOCK):
            pass


async def test_damage_found_by_housekeeping_is_reported_to_all(folder: Path) -> None:
    await make(folder, Cleanup.COMPACT)
    damage(folder)
    tidy = embedded.Settings(housekeeping_s=0.01, dirty_ratio_min=0.0)
    async with EmbeddedBus(folder, clock=CLOCK, settings=tidy) as bus:

        async def told() -> bool:
            try:
                await bus.topics()
            except BusError as error:
                return "is damaged" in str(error)
            return False

        await eventually(told, "the damage is told", ANSWER_S)
        assert bus.owner


def test_an_undecodable_batch_is_not_skipped() -> None:
    one = consumer.Buffer(PARTITION, 1, 0)
    good = record_batch.payload([record_batch.encode_record(NewRecord("t", b"good"), 1)])
    for offset, payload in enumerate((good, b"\xa5" * 20, good)):
        one.add(protocol.Stored(1, offset, offset, payload))
    assert [each.offset for each in one.take(10)] == [0]
    for _ in range(2):
        with pytest.raises(BusError, match=r"cannot read t:0 from offset 1 to 1.*seek to 2"):
            one.take(10)
    one.seek(2)
    one.add(protocol.Stored(1, 2, 2, good))
    assert [each.offset for each in one.take(10)] == [2]


class UnreadableDisk(Disk):
    """A disk that accepts writes but fails reads once `failing` is set."""

    failing = False

    def content(self, name: str) -> bytearray:
        if self.failing and name == storage.FILE_NAME:
            error = apsw.IOError("the disk does not answer")
            error.extendedresult = apsw.SQLITE_IOERR_READ  # type: ignore[attr-defined]
            raise error
        return super().content(name)


async def test_a_read_error_of_the_disk_is_reported_to_all(folder: Path) -> None:
    disk = UnreadableDisk("unreadable")
    small = embedded.Settings(vfs=disk.name, checkpoint_pages=10)
    async with EmbeddedBus(folder, clock=CLOCK, settings=small) as bus:
        await bus.create_topics([TopicSpec(name="t", partitions=1)])
        for number in range(20):  # in all more than SQLite keeps in memory
            await bus.publish([record(f"k{number}") for _ in range(20)])
        disk.failing = True
        async with asyncio.timeout(ANSWER_S):
            with pytest.raises(BusError, match="is damaged"):
                async with bus.assign([PARTITION]) as reader:  # the owner's own housekeeping may have met it already
                    await read_on(reader)
            with pytest.raises(BusError, match="is damaged"):
                await bus.topics()
        assert bus.owner


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    with disks.small(tmp_path / "small", size="4m") as folder:
        yield folder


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
            read = 0
            while read < stored:
                read += len((await consumer.fetch(wait_s=5.0))[PARTITION])

        ballast.unlink()
        positions = await bus.publish([record()])
        assert positions[0].offset == (await bus.offsets(PARTITION)).end - 1
        async with bus.assign([PARTITION], group="g") as consumer:
            await consumer.commit(offsets={PARTITION: 2}, state={("table", 0): {b"key": b"small"}})
            assert await consumer.get_row("table", 0, b"key") == b"small"
    async with EmbeddedBus(small_disk / "bus", clock=CLOCK) as bus:
        assert (await bus.offsets(PARTITION)).end == positions[0].offset + 1
        assert await bus.committed("g") == {PARTITION: 2}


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
        assert [found for found in results if isinstance(found, BaseException)] == [results[1]]
        async with bus.assign([PARTITION]) as consumer:
            read = (await consumer.fetch(wait_s=5.0))[PARTITION]
        assert [(found.value or b"").strip(b"\0") for found in read] == [b"before", b"after"]


async def test_a_bus_on_a_full_disk_cannot_be_created(small_disk: Path) -> None:
    ballast = small_disk / "ballast"
    with pytest.raises(OSError, match="No space"):
        ballast.write_bytes(bytes(5_000_000))
    with pytest.raises((DiskFullError, BusUnavailableError)):
        async with EmbeddedBus(small_disk / "bus", clock=CLOCK):
            pass
    ballast.unlink()
    async with EmbeddedBus(small_disk / "bus", clock=CLOCK) as bus:
        assert await bus.topics() == {}


GROUP = "g"
LOSSES = 12


class LostError(Exception): ...


def open_bus(folder: Path, disk: Disk) -> EmbeddedBus:
    """A bus on `disk` with frequent checkpoints, so that power losses also happen during them."""
    return EmbeddedBus(folder, clock=CLOCK, settings=embedded.Settings(vfs=disk.name, checkpoint_pages=40))


async def check(folder: Path, disk: Disk, acknowledged: list[bytes], committed: int) -> None:
    """Start again after a power loss. Raises LostError if acknowledged data is missing."""
    async with open_bus(folder, disk) as bus:
        if "t" not in await bus.topics():
            raise LostError("the topic")
        end = (await bus.offsets(PARTITION)).end
        found: list[Record] = []
        async with bus.assign([PARTITION]) as consumer:
            while len(found) < end:
                found += (await consumer.fetch(wait_s=5.0))[PARTITION]
        assert [record.offset for record in found] == list(range(end)), "offsets have gaps"
        values = Counter(record.value for record in found)
        if missing := [value for value in acknowledged if not values[value]]:
            raise LostError(f"{len(missing)} acknowledged records")
        offset = (await bus.committed(GROUP)).get(PARTITION, 0)
        if offset < committed:
            raise LostError(f"a commit: {offset} instead of {committed}")
        async with bus.assign([PARTITION], group=GROUP) as consumer:
            row = await consumer.get_row("table", 0, b"key")
        assert int(row or b"0") == offset, "state and the offset that it reflects are stored together"
        # And it takes new records as before.
        assert (await bus.publish([NewRecord("t", b"new", partition=0)]))[0].offset == end


@pytest.fixture
def machine(monkeypatch: pytest.MonkeyPatch) -> Machine:
    made = Machine()
    monkeypatch.setattr(os, "fsync", made.fsync)
    return made


async def lose_power(machine: Machine, tmp_path: Path, shares: Sequence[float], *, honest: bool) -> None:
    """Publish and commit, and check what remains after power losses at random moments, once for each of `shares`."""
    chance = random.Random(7)
    disk = machine.disk("before", tmp_path / "bus")
    async with open_bus(tmp_path / "bus", disk) as bus:
        await bus.create_topics([TopicSpec(name="t", partitions=1)])
        disk.honest = honest
        acknowledged: list[bytes] = []
        committed = 0
        going = asyncio.Event()  # not while a loss is looked at, or the log grows all the time

        async def publish(number: int) -> None:
            for sequence in itertools.count():
                await going.wait()
                value = b"%d/%d/" % (number, sequence) + bytes(300 * number)
                await bus.publish([NewRecord("t", value, partition=0)])
                acknowledged.append(value)

        async def commit() -> None:
            nonlocal committed
            async with bus.assign([PARTITION], group=GROUP) as consumer:
                while True:
                    for records in (await consumer.fetch()).values():
                        offset = records[-1].offset + 1
                        row = {("table", 0): {b"key": b"%d" % offset}}
                        await consumer.commit(offsets={PARTITION: offset}, state=row)
                        committed = offset

        async def lose() -> None:
            for loss in range(LOSSES):
                goal = len(acknowledged) + chance.randrange(1, 60)
                going.set()
                await eventually(lambda goal=goal: len(acknowledged) >= goal, "publishing goes on")  # type: ignore[misc]
                known, offset = list(acknowledged), committed
                left = [disk.after_power_loss(chance, share) for share in shares]
                going.clear()
                for number, content in enumerate(left):
                    after = Disk(f"after {loss}/{number}", content)
                    await check(tmp_path / f"after-{loss}-{number}", after, known, offset)

        tasks = [asyncio.create_task(each) for each in (*map(publish, range(4)), commit())]
        try:
            await lose()
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)
        assert all(task.cancelled() for task in tasks)


async def test_acknowledged_records_survive_a_power_loss(machine: Machine, tmp_path: Path) -> None:
    await lose_power(machine, tmp_path, [0.0, 0.5], honest=True)


async def test_the_power_loss_test_fails_without_fsync(machine: Machine, tmp_path: Path) -> None:
    """This shows that the test can fail."""
    with pytest.raises(LostError):
        await lose_power(machine, tmp_path, [0.0], honest=False)
