"""Functions beside a real Kafka Streams application and a real Kafka Connect worker (docs/guides/existing-topics.md)."""

from __future__ import annotations

import asyncio
import contextlib
import json
import re
import subprocess
import uuid
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from pathlib import Path

import pytest
from aiokafka import AIOKafkaProducer
from tests.support import brokers, waiting

from sixfold import Context, Event, Publisher, function
from sixfold.bus import Bus, TopicPartition, TopicSpec, open_bus, reader
from sixfold.declaration.functions import AnyFunction
from sixfold.process import Process
from sixfold.worker import lifecycle
from sixfold.worker.failures import dead_letters
from sixfold_events.records.type_registry import TypeRegistry

pytestmark = [pytest.mark.kafka, pytest.mark.slow, pytest.mark.long, pytest.mark.timeout(600), pytest.mark.integrity]
NEIGHBOURS = Path(__file__).parents[2] / "support" / "kafka" / "neighbours"
PAGE = Path(__file__).parents[3] / "docs" / "guides" / "existing-topics.md"
PREFIX = f"neighbours-{uuid.uuid4().hex[:8]}"
ACCOUNTS = [f"a-{number}" for number in range(10)]
PAYMENTS_PER_ACCOUNT = 10


class Payment(Event, topic=f"{PREFIX}-payments", key="account", format="json"):
    account: str


class Line(Event, topic=f"{PREFIX}-lines", key="account", format="json"):
    account: str


class Total(Event, topic=f"{PREFIX}-totals", key="account", format="json"):
    account: str
    total: int


class Rank(Event, topic=f"{PREFIX}-ranks", key="account", format="json"):
    account: str
    rank: int


class Order(Event, topic=f"{PREFIX}-orders", key="account", format="json"):
    account: str


class Receipt(Event, topic=f"{PREFIX}-receipts", key="account", format="json"):
    account: str


class Note(Event, topic=f"{PREFIX}-notes", format="json"):
    text: str = ""


EVENTS: list[type[Event]] = [Payment, Line, Total, Rank, Order, Receipt, Note]


@contextlib.contextmanager
def run_java(directory: Path, *arguments: str | Path) -> Iterator[subprocess.Popen[bytes]]:
    with subprocess.Popen([NEIGHBOURS / "run", *arguments], cwd=directory) as java_process:
        try:
            yield java_process
        finally:
            java_process.kill()


@contextlib.asynccontextmanager
async def run_functions(bootstrap: str, directory: Path, functions: Sequence[AnyFunction]) -> AsyncIterator[Bus]:
    async with open_bus(f"kafka://{bootstrap}", data_dir=directory, threaded=True) as bus:
        await bus.create_topics([TopicSpec(name=cls.__event__.topic, partitions=2) for cls in EVENTS])
        process = Process(name="test", data_dir=directory, registry=TypeRegistry(EVENTS), bus=bus)
        task = asyncio.create_task(lifecycle.run_functions(process, functions, stopping=process.stopping))
        try:
            yield bus
        finally:
            process.stopping.set()
            await task


async def wait_for(java_process: subprocess.Popen[bytes], is_done: Callable[[], bool], description: str) -> None:
    await waiting.eventually(
        lambda: is_done() or java_process.poll() is not None, description, brokers.START_TIMEOUT_S / 2, every_s=0.2
    )
    assert java_process.poll() is None, "Java has ended; see its output"


async def test_functions_before_and_behind_kafka_streams_handle_each_record(
    java: None, kafka_bootstrap: str, tmp_path: Path
) -> None:
    """Payment, three equal lines (Streams), a total for each (function), its rank (Streams), and a function again."""
    ranks: list[tuple[str, int]] = []

    @function(on=Line, emits=Total, tables={"totals": int}, name=f"{PREFIX}-count")
    async def count(line: Line, ctx: Context) -> None:
        totals = ctx.table("totals", int)
        total = await totals.get(line.account, 0) + 1
        totals.put(line.account, total)
        ctx.emit(Total(account=line.account, total=total))

    @function(on=Rank, delivery="effectively-once", name=f"{PREFIX}-note")
    async def note(event: Rank, ctx: Context) -> None:
        ranks.append((event.account, event.rank))

    expected = [(account, rank + 1) for account in ACCOUNTS for rank in range(3 * PAYMENTS_PER_ACCOUNT)]
    async with run_functions(kafka_bootstrap, tmp_path, [count, note]) as bus:
        payments = [Payment(account=account) for account in ACCOUNTS * PAYMENTS_PER_ACCOUNT]
        await Publisher(bus, source="/shop").publish(*payments)
        with run_java(tmp_path, NEIGHBOURS / "PaymentStreams.java", kafka_bootstrap, PREFIX) as streams:
            await wait_for(streams, lambda: len(ranks) >= len(expected), "each line has a rank")
    assert sorted(ranks) == expected


def write_connect_settings(directory: Path, bootstrap: str) -> list[Path]:
    """Writes the settings of a worker, of a sink with the lines of the guide, and of a source with the defaults."""
    (guide_lines,) = re.findall(r"```properties\n(.*?)```", PAGE.read_text(), re.DOTALL)
    settings = {
        "worker": f"""
            bootstrap.servers={bootstrap}
            key.converter=org.apache.kafka.connect.json.JsonConverter
            value.converter=org.apache.kafka.connect.json.JsonConverter
            offset.storage.file.filename=connect.offsets
            offset.flush.interval.ms=500
            listeners=http://127.0.0.1:0
            plugin.discovery=service_load
        """,
        "sink": f"""
            name={PREFIX}-sink
            connector.class=FileStreamSink
            topics={Receipt.__event__.topic}
            file=receipts.txt
            {guide_lines}
        """,
        "source": f"""
            name={PREFIX}-source
            connector.class=FileStreamSource
            topic={Note.__event__.topic}
            file=notes.txt
        """,
    }
    for name, text in settings.items():
        (directory / f"{name}.properties").write_text(text)
    return [directory / f"{name}.properties" for name in settings]


async def abort_receipts(bootstrap: str) -> None:
    """Leaves an aborted record in each partition, as an exactly-once function does when it is killed."""
    async with AIOKafkaProducer(bootstrap_servers=bootstrap, transactional_id=f"{PREFIX}-aborting") as producer:
        await producer.begin_transaction()
        for partition in range(2):
            value = json.dumps({"account": "aborted"}).encode()
            await producer.send_and_wait(Receipt.__event__.topic, value, b"aborted", partition=partition)
        await producer.abort_transaction()


async def test_a_connect_sink_gets_each_committed_event_and_a_source_of_plain_text_is_rejected(
    java: None, kafka_bootstrap: str, tmp_path: Path
) -> None:
    notes: list[Note] = []

    @function(on=Order, emits=Receipt, delivery="exactly-once", name=f"{PREFIX}-confirm")
    async def confirm(order: Order, ctx: Context) -> None:
        ctx.emit(Receipt(account=order.account))

    @function(on=Note, name=f"{PREFIX}-read")
    async def read(note: Note, ctx: Context) -> None:
        notes.append(note)

    receipts = tmp_path / "receipts.txt"
    receipts.touch()
    (tmp_path / "notes.txt").write_text("first note\n")
    settings = write_connect_settings(tmp_path, kafka_bootstrap)
    expected = [f"{{account={account}}}" for account in ACCOUNTS]
    async with run_functions(kafka_bootstrap, tmp_path, [confirm, read]) as bus:
        await abort_receipts(kafka_bootstrap)
        await Publisher(bus, source="/shop").publish(*(Order(account=account) for account in ACCOUNTS))
        with run_java(tmp_path, "org.apache.kafka.connect.cli.ConnectStandalone", *settings) as connect:
            await wait_for(connect, lambda: set(expected) <= set(receipts.read_text().split()), "the sink has all")
            dead_letter_partition = TopicPartition(read.dead_letter_topic, 0)
            letter = await waiting.eventually(lambda: reader.record_at(bus, dead_letter_partition, 0), "a dead letter")
    assert sorted(receipts.read_text().split()) == expected
    assert letter is not None
    assert "expected object, got str" in dead_letters.parse_dead_letter(letter).error_message
    assert notes == []
