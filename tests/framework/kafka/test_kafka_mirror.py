"""The procedure of docs/operations/mirror-maker.md, with two clusters and a real MirrorMaker 2."""

from __future__ import annotations

import asyncio
import contextlib
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from aiokafka import AIOKafkaProducer
from structlog.testing import capture_logs
from tests.support import brokers, waiting
from tests.support.payments import Payments

from sixfold import TableSpec
from sixfold.bus import TopicPartition
from sixfold.bus.reader import read_to_end
from sixfold.machine import times

pytestmark = [pytest.mark.kafka, pytest.mark.slow, pytest.mark.long, pytest.mark.timeout(600), pytest.mark.integrity]
PAGE = Path(__file__).parents[3] / "docs" / "operations" / "mirror-maker.md"
SINGLE_BROKER = """
replication.factor = 1
checkpoints.topic.replication.factor = 1
heartbeats.topic.replication.factor = 1
offset-syncs.topic.replication.factor = 1
offset.storage.replication.factor = 1
status.storage.replication.factor = 1
config.storage.replication.factor = 1
offset.storage.partitions = 1
status.storage.partitions = 1
emit.checkpoints.interval.seconds = 1
sync.group.offsets.interval.seconds = 1
emit.heartbeats.enabled = false
"""
MIRRORED_S = 120.0


@contextlib.contextmanager
def mirroring(source: str, target: str, directory: Path) -> Iterator[None]:
    """Runs MirrorMaker 2 with the settings of the page."""
    (settings,) = re.findall(r"```properties\n(.*?)```", PAGE.read_text(), re.DOTALL)
    path = directory / "mm2.properties"
    path.write_text(settings.replace("primary:9092", source).replace("standby:9092", target) + SINGLE_BROKER)
    command = [
        str(brokers.LOCAL),
        "tool",
        "org.apache.kafka.connect.mirror.MirrorMaker",
        str(path),
        "--clusters",
        "standby",
    ]
    with (directory / "mm2.log").open("w") as log, subprocess.Popen(command, stdout=log, stderr=log) as process:
        try:
            yield
        finally:
            process.kill()


async def read_values(payments: Payments, topic: str) -> list[bytes | None]:
    partition = TopicPartition(topic, 0)
    async with payments.open_bus() as bus:
        if not await bus.count_partitions([topic]):
            return []
        async with bus.assign([partition]) as consumer:
            batches = read_to_end(consumer, {partition: (await bus.offsets(partition)).end})
            return [record.value async for batch in batches for record in batch]


async def fail_over(payments: Payments, url: str, *topics: str) -> int:
    """Waits until the mirror at `url` has all records of `topics` and an offset, which it returns."""
    expected = [await read_values(payments, topic) for topic in topics]
    payments.url = url

    async def is_mirrored() -> bool:
        async with payments.open_bus() as bus:
            if not await bus.committed(payments.name):
                return False
        return [await read_values(payments, topic) for topic in topics] == expected

    await waiting.eventually(is_mirrored, f"the mirror has {topics}", MIRRORED_S, every_s=1)
    async with payments.open_bus() as bus:
        return (await bus.committed(payments.name))[payments.partition]


async def test_a_failover_to_a_mirror_loses_no_event_and_counts_none_twice(java: None, tmp_path: Path) -> None:
    with brokers.local() as source, brokers.local() as target, capture_logs() as logs:
        retrying = Payments(f"kafka://{source}", tmp_path, ordering="key")
        keeping = Payments(
            f"kafka://{source}", tmp_path, tables=TableSpec("totals", shared=True), delivery="exactly-once"
        )
        rebuilding = Payments(f"kafka://{source}", tmp_path, tables=TableSpec("totals", shared=True))
        retrying.app.FAILING.add(437)
        await asyncio.gather(*(payments.handle(range(1000)) for payments in (retrying, keeping, rebuilding)))
        stopped_ms = await waiting.wait_for_next_ms() + 1
        async with AIOKafkaProducer(bootstrap_servers=source, transactional_id="aborting") as producer:
            await producer.begin_transaction()
            await producer.send_and_wait(keeping.partition.topic, b'{"k":"aborted","n":-1}', b"aborted")
            await producer.abort_transaction()
        await asyncio.gather(*(payments.publish(range(1000, 1300)) for payments in (keeping, rebuilding)))
        with mirroring(source, target, tmp_path):
            offset = await fail_over(retrying, f"kafka://{target}", retrying.partition.topic)
            for payments in (keeping, rebuilding):
                topics = (payments.partition.topic, f"{payments.name}.totals.changelog")
                await fail_over(payments, f"kafka://{target}", *topics)

        async def retry() -> None:
            retrying.declare(ordering="key")
            await retrying.handle([1000])
            assert offset <= 437
            assert set(retrying.app.HANDLED) >= {437, 1000}
            assert retrying.select_logs(logs, "offset.mirrored")

        async def repair(payments: Payments, ending: str) -> None:
            async with payments.running() as task:
                message = await payments.wait_for_error(task, 1299)
            await payments.repair(message, ending, times.format_time(stopped_ms))
            await payments.handle([1300])
            assert payments.total == 1301

        results = await asyncio.gather(
            retry(), repair(keeping, "keep"), repair(rebuilding, "empty"), return_exceptions=True
        )
    if failures := [error for error in results if isinstance(error, Exception)]:
        raise ExceptionGroup("cases failed", failures)
