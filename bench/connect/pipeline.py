"""Runs the programs of example 12, and reads their state."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import psycopg
from tests.support import apicurio, brokers, kafka_connect, postgresql
from tests.support.pages import ROOT

from bench.workflows.load import list_descendants
from sixfold.bus import Bus, TopicPartition, open_bus

EXAMPLE = ROOT / "examples" / "12-debezium"
FORMATS = ("json", "connect-json", "avro")
FUNCTION = "sum-orders"
KEY_BY = f"{FUNCTION}.key-by"
SOURCE_TOPICS = ("shop.public.customers", "shop.public.orders")
MEMBER_PREFIX = "bench"
_WITHOUT_SCHEMAS = {
    "key.converter.schemas.enable": "false",
    "value.converter.schemas.enable": "false",
    "decimal.handling.mode": "string",
    "time.precision.mode": "isostring",
}


class Workers:
    """The processes of `sixfold run totals.py`."""

    def __init__(self, directory: Path, count: int, environment: dict[str, str]) -> None:
        self._directory = directory
        self._count = count
        self._environment = os.environ | environment
        self._log = directory / "workers.log"
        self._log.touch()
        self._process: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        command = [sys.executable, "-m", "sixfold", "run", "totals.py"]
        command += [f"--workers={self._count}", f"--member-prefix={MEMBER_PREFIX}"]
        with self._log.open("ab") as log:
            self._process = subprocess.Popen(
                command, cwd=self._directory, env=self._environment, stdout=log, stderr=log, start_new_session=True
            )

    def kill(self) -> None:
        if self._process is None or self.has_ended():
            return
        for pid in list_descendants(self._process.pid):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        self._process.wait()

    def has_ended(self) -> bool:
        return self._process is not None and self._process.poll() is not None

    def list_stops(self) -> list[str]:
        """Returns the lines of the log that say that a function has stopped."""
        return [line for line in self._log.read_text().splitlines() if "function stopped" in line]


class Pipeline:
    """The example's database, Kafka, Connect and workers."""

    def __init__(
        self, database: psycopg.Connection[Any], bus: Bus, connect: kafka_connect.Worker, workers: Workers
    ) -> None:
        self.database = database
        self.bus = bus
        self.connect = connect
        self.workers = workers

    def read_rows(self, table: str) -> dict[tuple[str, int], list[object]]:
        """Returns totals by key."""
        rows = self.database.execute(f"SELECT region, id, name, amount, last_order, due FROM {table}")
        return {(region, customer): values for region, customer, *values in rows}

    def count_wrong_rows(self) -> int:
        """Counts the sink's rows that are missing, extra or different."""
        expected = self.read_rows("expected_totals")
        actual = self.read_rows("totals")
        return sum(expected.get(key) != actual.get(key) for key in expected | actual)

    async def read_end_offsets(self, *topics: str) -> dict[TopicPartition, int]:
        """Leaves out topics that do not exist."""
        specs = await self.bus.topics(topics)
        partitions = [TopicPartition(name, number) for name, spec in specs.items() for number in range(spec.partitions)]
        written = await self.bus.written_offsets(partitions)
        return {partition: offsets.end for partition, offsets in written.items()}

    async def count_records(self, *topics: str) -> int:
        return sum((await self.read_end_offsets(*topics)).values())


@contextlib.asynccontextmanager
async def create(directory: Path, record_format: str, worker_count: int) -> AsyncIterator[Pipeline]:
    """Starts PostgreSQL and Kafka, and configures Connect and the workers. Raises PackageError."""
    async with contextlib.AsyncExitStack() as stack:
        server = stack.enter_context(postgresql.run(directory, "wal_level=logical"))
        database = psycopg.connect(host="127.0.0.1", port=server.port, user=postgresql.USER, autocommit=True)
        stack.enter_context(database)
        database.execute((EXAMPLE / "schema.sql").read_text())
        bootstrap = stack.enter_context(brokers.local())
        bus = await stack.enter_async_context(open_bus(f"kafka://{bootstrap}", data_dir=directory))

        source = _read_settings("source.json", server.port)
        sink = _read_settings("sink.json", server.port)
        code = (EXAMPLE / "totals.py").read_text()
        environment = {"SIXFOLD_BUS": f"kafka://{bootstrap}", "SIXFOLD_DATA_DIR": str(directory / "data")}
        if record_format == "json":
            source |= _WITHOUT_SCHEMAS
        elif record_format == "avro":
            registry_url = stack.enter_context(apicurio.run())
            source |= apicurio.build_converter_settings(registry_url)
            sink |= apicurio.build_converter_settings(registry_url)
            code = code.replace(', format="connect-json"', "")
            environment["SIXFOLD_REGISTRY_URL"] = registry_url

        connect = kafka_connect.Worker(directory, bootstrap)
        connect.add_connector("source", source)
        connect.add_connector("sink", sink)
        stack.callback(connect.kill)
        (directory / "totals.py").write_text(code)
        workers = Workers(directory, worker_count, environment)
        stack.callback(workers.kill)
        try:
            yield Pipeline(database, bus, connect, workers)
        except Exception:
            print_logs(directory)
            raise


def print_logs(directory: Path) -> None:
    for path in sorted(directory.glob("*.log")):
        print(f"{path.name}:\n{path.read_text()[-4000:]}", file=sys.stderr)


def _read_settings(name: str, database_port: int) -> dict[str, str]:
    text = (EXAMPLE / name).read_text()
    return dict(json.loads(text.replace("5432", str(database_port))))
