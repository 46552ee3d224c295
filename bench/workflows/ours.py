"""Runs the workflows of `app` with `sixfold run`."""

from __future__ import annotations

import asyncio
import collections
import contextlib
import os
import signal
import sys
import time
from collections.abc import AsyncIterator, Mapping, Sequence
from pathlib import Path

from tests.support.buses import BusLocation
from tests.support.waiting import eventually

from bench import checkouts
from bench.runtime.sides import ROOT
from bench.workflows import app, load
from sixfold import Event
from sixfold.bus import TopicPartition, open_bus, reader
from sixfold.publisher import Publisher
from sixfold.workflows.functions import build_functions
from sixfold_events.records.type_registry import TypeRegistry

START_S = 60.0
SILENCE_S = 90.0
"""Results count as lost if none arrives for this long. Kafka waits for a killed member that does not return."""


class Workers:
    """The processes of one workflow. Their output is appended to `log`."""

    def __init__(self, name: str, place: BusLocation, count: int, environment: Mapping[str, str]) -> None:
        self.log = place.data_dir / "workers.log"
        self.pid = 0
        """The process of `sixfold run`, from which the others descend."""
        self._command = [sys.executable, "-m", "sixfold", "run", f"{app.__name__}:{name}", f"--workers={count}"]
        self._command += [f"--data-dir={place.data_dir}", f"--bus={place.url}"]
        self._environment = {**os.environ, "BENCH_PREFIX": app.PREFIX, **environment}
        self._process: asyncio.subprocess.Process | None = None

    async def start(self) -> None:
        """Starts them, and does not wait until they work."""
        with self.log.open("ab") as log:
            self._process = await asyncio.create_subprocess_exec(
                *self._command,
                cwd=ROOT,
                env=self._environment,
                stdin=asyncio.subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )
        self.pid = self._process.pid

    async def kill(self) -> None:
        """Sends SIGKILL to all of them."""
        assert self._process is not None
        if self._process.returncode is None:
            for pid in load.list_descendants(self.pid):
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
        await self._process.wait()


@contextlib.asynccontextmanager
async def run_workers(
    name: str, place: BusLocation, count: int = 1, environment: Mapping[str, str] | None = None
) -> AsyncIterator[Workers]:
    """Runs the workflow `app.NAME`. Its processes have opened the bus when the block starts, so one owns the log."""
    workers = Workers(name, place, count, environment or {})
    await workers.start()
    try:
        functions = len(build_functions(getattr(app, name)))
        await eventually(
            lambda: workers.log.read_text().count("partitions assigned") >= functions, "the workers start", START_S
        )
        yield workers
    except BaseException:
        print(workers.log.read_text()[-5_000:], file=sys.stderr)
        raise
    finally:
        await workers.kill()


def build_environment(checkout: Path) -> dict[str, str]:
    """Returns the variables with which workers and their client run the Sixfold of `checkout`, with this benchmark.

    They get names of their own, so that no side inherits the groups and transactional ids of another.
    """
    paths = checkouts.list_import_paths(checkout)
    return {"PYTHONPATH": os.pathsep.join(paths), "BENCH_PREFIX": f"{app.PREFIX}{os.urandom(2).hex()}."}


async def publish(place: BusLocation, events: Sequence[Event]) -> None:
    """Publishes through a bus of its own, so that this process does not go on to own the embedded log."""
    async with open_bus(place.url, data_dir=place.data_dir) as bus:
        await Publisher(bus, source="/bench").publish(*events)


async def read_results(place: BusLocation, runs: int) -> dict[str, list[list[str]]]:
    """Returns the receipts of all `Reported` events by run, when `runs` runs have one, or after `SILENCE_S`."""
    results: dict[str, list[list[str]]] = collections.defaultdict(list)
    registry = TypeRegistry([app.Reported])
    topic = app.Reported.__event__.topic
    async with open_bus(place.url, data_dir=place.data_dir) as bus:
        spec = (await bus.topics([topic]))[topic]
        partitions = [TopicPartition(topic, number) for number in range(spec.partitions)]
        progress_s = time.monotonic()
        async with bus.assign(partitions) as consumer:
            while len(results) < runs and time.monotonic() - progress_s < SILENCE_S:
                await asyncio.sleep(0.2)
                async for records in reader.read_to_end(consumer, await reader.end_offsets(bus, partitions)):
                    progress_s = time.monotonic()
                    for record in records:
                        event = registry.decode(record.value, record.headers)
                        assert isinstance(event, app.Reported)
                        results[event.run_id].append(event.receipts)
    return results
