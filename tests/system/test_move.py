"""The move from the embedded log to Kafka. `test_order_service.py` moves a whole application."""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections.abc import AsyncIterator
from pathlib import Path

import msgspec
import pytest
from tests.cloud.backup.test_backup import records
from tests.support import brokers, buses, naming
from tests.support.waiting import CLOCK, eventually

from sixfold import errors
from sixfold.bus import Bus, Cleanup, NewRecord, TopicPartition, TopicSpec, offset_metadata, open_bus
from sixfold.bus.base import BusUnavailableError
from sixfold.bus.embedded import Settings, storage
from sixfold.worker.control import pause
from sixfold_functions.backup import log_conversion, move_to_kafka

UNUSED_URL = "kafka://127.0.0.1:1"


@pytest.fixture
async def kafka(kafka_bootstrap: str, names: naming.Names, tmp_path: Path) -> AsyncIterator[Bus]:
    location = buses.BusLocation(f"kafka://{kafka_bootstrap}", tmp_path)
    async with buses.open_bus(location) as bus:
        yield bus
        await names.delete_all(location)


def read_files(directory: Path) -> dict[Path, bytes | None]:
    return {path: path.read_bytes() if path.is_file() else None for path in directory.rglob("*")}


async def run_move(source: Path, target: Path, url: str, *, fails_at: str = "") -> move_to_kafka.MoveResult:
    def on_progress(step: str) -> None:
        if step == fails_at:
            raise OSError("interrupted")

    return await asyncio.to_thread(move_to_kafka.move, source, target, url, CLOCK, on_progress)


@pytest.mark.kafka
@pytest.mark.slow
@pytest.mark.integrity
async def test_repeated_move_keeps_offsets_metadata_rows_and_pauses(
    kafka: Bus, names: naming.Names, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(log_conversion, "BATCH_BYTES", 20)
    source = tmp_path / "old"
    target = tmp_path / "new"
    group = names("billing")
    running_group = names("shipping")
    orders = TopicPartition(names("orders"), 0)
    latest = TopicPartition(names("latest"), 0)
    rows = {b"%02d" % number: b"row" for number in range(30)}
    metadata = {orders: offset_metadata.encode(4, [(5, 6)])}
    async with open_bus("embedded:", data_dir=source) as bus:
        compacted = TopicSpec(name=latest.topic, partitions=1, cleanup=Cleanup.COMPACT, retention_ms=None)
        await bus.create_topics([TopicSpec(name=orders.topic, partitions=2), compacted])
        for number in range(8):
            await bus.publish([NewRecord(topic, b"%d" % number, b"key", partition=0) for topic, _ in (orders, latest)])
        await bus.delete_records(orders, 3)
        await bus.create_tables(group, ["empty"], 2)
        await bus.reset_offsets(group, {orders: 4}, metadata=metadata, state=[{("totals", 0): rows}])
        await bus.reset_offsets(running_group, {orders: 3})
        await pause.pause(bus, group, CLOCK)
        expected = await records(bus, orders.topic)
    with contextlib.closing(storage.Store(source / "bus", Settings(), CLOCK)) as store, store.transaction():
        (log,) = (log for log in store.logs.values() if log.topic == latest.topic)
        store.truncate(log.id, 8)  # as compaction does after the last tombstone
    (source / "notes").write_text("copied")
    files = read_files(source)

    with pytest.raises(errors.SixfoldError, match="interrupted"):
        await run_move(source, target, kafka.url, fails_at=f"the offsets of {group}")
    with pytest.raises(errors.UsageError, match="backup restore"):
        await pause.resume(kafka, group)
    assert await pause.read(kafka, running_group), "no worker starts on a half-moved cluster"
    await kafka.publish([NewRecord(orders.topic, b"too early", partition=1)])
    with pytest.raises(errors.SixfoldError, match=f"{orders.topic}:1:0.*would delete"):
        await run_move(source, target, kafka.url)
    await kafka.delete_topic(orders.topic)
    assert (await run_move(source, target, kafka.url)).paused == [group]
    assert not await pause.read(kafka, running_group)
    with pytest.raises(errors.SixfoldError, match="nothing was changed there"):
        await run_move(source, tmp_path / "third", kafka.url)

    with pytest.raises(errors.UsageError, match=f"has moved.*{kafka.url}.*{target}"):
        open_bus("embedded:", data_dir=source)
    (source / "moved.txt").unlink()
    assert not (target / "moved.txt").exists()
    assert read_files(source) == files
    assert (target / "notes").read_text() == "copied"
    assert msgspec.json.encode(await records(kafka, orders.topic)) == msgspec.json.encode(expected)
    assert tuple(await kafka.offsets(latest)) == (0, 8)
    assert dict(await kafka.read_rows(group, "totals", 0)) == rows
    assert [await kafka.count_table_partitions(group, table) for table in ("totals", "empty")] == [2, 2]
    await brokers.delete_group(kafka.url, group)
    await pause.resume(kafka, group)
    assert await kafka.committed(group) == {orders: 4}
    assert await kafka.committed_metadata(group) == metadata


@pytest.mark.kafka
@pytest.mark.slow
@pytest.mark.long
@pytest.mark.parametrize("step", ["the topics on Kafka", "the offsets of {group}"])
async def test_move_outlasts_an_outage_that_would_end_another_command(
    java: None, tmp_path: Path, names: naming.Names, step: str
) -> None:
    source = tmp_path / "old"
    group = names("billing")
    orders = TopicPartition(names("orders"), 0)
    async with open_bus("embedded:", data_dir=source) as bus:
        await bus.create_topics([TopicSpec(name=orders.topic, partitions=1)])
        await bus.publish([NewRecord(orders.topic, b"x")])
        await bus.reset_offsets(group, {orders: 1})
        await pause.pause(bus, group, CLOCK)

    with brokers.local_directory() as (bootstrap, directory):
        url = f"kafka://{bootstrap}"
        stopped = threading.Event()

        def on_progress(current: str) -> None:
            if current == step.format(group=group):
                brokers.kill_local(directory)
                stopped.set()

        async with open_bus(url, data_dir=tmp_path) as other:
            moving = asyncio.create_task(
                asyncio.to_thread(move_to_kafka.move, source, tmp_path / "new", url, CLOCK, on_progress)
            )
            await eventually(stopped.is_set, "the broker is gone", 60)
            with pytest.raises(BusUnavailableError):
                await other.topics()
            await asyncio.to_thread(brokers.start_local, directory)
            await moving
            assert await other.committed(group) == {orders: 1}


async def test_move_is_rejected_before_anything_is_written(tmp_path: Path) -> None:
    source = tmp_path / "old"
    target = tmp_path / "new"
    async with open_bus("embedded:", data_dir=source) as bus:
        await bus.create_topics([TopicSpec(name="news.changelog"), TopicSpec(name="shop_totals_changelog")])
        await bus.create_tables("shop", ["totals"], 1)
        with pytest.raises(errors.UsageError, match="expected a stopped system"):
            await run_move(source, target, UNUSED_URL)
    files = read_files(tmp_path)

    for data_dir, url, message in [
        (target, "embedded:", "add --bus"),
        (source / "new", UNUSED_URL, "apart from"),
        (tmp_path, UNUSED_URL, "apart from"),
        (target, UNUSED_URL, "news.changelog.*shop.totals.changelog and shop_totals_changelog"),
    ]:
        with pytest.raises(errors.UsageError, match=message):
            await run_move(source, data_dir, url)
    assert read_files(tmp_path) == files
