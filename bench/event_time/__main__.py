"""`python -m bench.event_time`: are order, windows and joins right? The last line is one JSON object.

Each case has its own `sixfold run`, and eight concurrent publishers in another process. The exit code is 1 if a result
is wrong or missing.
"""

from __future__ import annotations

import argparse
import asyncio
import collections
import contextlib
import json
import logging
import os
import random
import signal
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import structlog
from tests.support import brokers, buses, naming

from bench import processes
from bench.__main__ import ROOT, print_results
from bench.deploy.system import memory_mb
from bench.event_time import app, publishers
from bench.workflows.load import list_descendants
from sixfold import Event
from sixfold.bus import Bus, TopicPartition, open_bus, reader
from sixfold.declaration import key_by
from sixfold.worker import lifecycle
from sixfold_events.records.type_registry import TypeRegistry

COUNTS = {"pairs": 2_000, "windows": 6_919, "joins": 1_000, "backfill": 5_000_000}
APPS = {"pairs": "pairs", "windows": "windows", "joins": "joins", "backfill": "windows"}
RESULTS: dict[str, type[Event]] = {"pairs": app.Sold, "joins": app.Invoice}
KILL_INTERVAL_S = 4.0
SILENCE_S = 120.0
"""Results count as missing if no function commits anything for this long. Kafka waits for a killed member."""
READING_S = 200e-6
"""Further silence for each event, because a time-ordered function reads its whole backlog before it commits."""


class Case:
    """One application with its input, on an open bus."""

    def __init__(self, name: str, count: int, bus: Bus, directory: Path) -> None:
        self.kills = 0
        self._name = name
        self._count = count
        self._bus = bus
        self._directory = directory
        self._functions = key_by.expand(getattr(app, APPS[name]).functions)

    async def measure_live(self, faults_s: float) -> dict[str, Any]:
        """Publishes to running functions. With `faults_s`, kills and rebalances them for this long meanwhile."""
        await lifecycle.create_topics(self._bus, self._functions)
        async with self._run_functions("first") as pid:
            await self._wait_for_start()
            publishing = asyncio.create_task(self._publish(faults_s))
            if faults_s:
                await self._kill_functions(pid, faults_s / 3)
                async with self._run_functions("second"):
                    await self._kill_functions(pid, faults_s / 3)
                await self._kill_functions(pid, faults_s / 3)
            await publishing
            return await self._judge() | {f"{self._name}_kills": self.kills}

    async def measure_backfill(self) -> dict[str, Any]:
        """Publishes history, then starts the functions. Reports the highest peak memory of their processes."""
        await lifecycle.create_topics(self._bus, self._functions)
        await self._publish(0)
        started_s = time.monotonic()
        async with self._run_functions("first") as pid:
            results = await self._judge()
            results["backfill_s"] = time.monotonic() - started_s
            peaks_mb = [memory_mb(descendant, "VmHWM") for descendant in list_descendants(pid)]
        return results | {"backfill_events": self._count, "backfill_memory_mb": max(peaks_mb)}

    @contextlib.asynccontextmanager
    async def _run_functions(self, member: str) -> AsyncIterator[int]:
        options = ["--data-dir", str(self._directory), "--bus", self._bus.url, "--member-prefix", member]
        with (self._directory / "functions.log").open("ab") as log:
            process = await asyncio.create_subprocess_exec(
                *(sys.executable, "-m", "sixfold", "run", f"{app.__name__}:{APPS[self._name]}", *options),
                cwd=ROOT,
                stdout=log,
                stderr=log,
            )
        try:
            yield process.pid
        finally:
            with contextlib.suppress(ProcessLookupError):
                process.terminate()
            await process.wait()

    async def _wait_for_start(self) -> None:
        log = self._directory / "functions.log"
        async with asyncio.timeout(SILENCE_S):
            while log.read_text().count("partitions assigned") < len(self._functions):  # noqa: ASYNC110
                await asyncio.sleep(0.2)

    async def _publish(self, duration_s: float) -> None:
        arguments = (self._name, self._bus.url, str(self._directory), str(self._count), str(duration_s))
        await processes.finish(await processes.start(publishers.__name__, *arguments), timeout_s=3600)

    async def _kill_functions(self, supervisor: int, duration_s: float) -> None:
        rounds = max(1, round(duration_s / KILL_INTERVAL_S))
        for _ in range(rounds):
            await asyncio.sleep(duration_s / rounds)
            leaves = [pid for pid in list_descendants(supervisor)[1:] if list_descendants(pid) == [pid]]
            with contextlib.suppress(ProcessLookupError, IndexError):
                os.kill(random.choice(leaves), signal.SIGKILL)
                self.kills += 1

    async def _judge(self) -> dict[str, Any]:
        """Counts the right results. A result that was emitted twice is right only if both copies are."""
        expected = self._compute_expected()
        results = await self._read_results(len(expected))
        right = sum(results.get(key) == {value} for key, value in expected.items())
        wrong = len(expected.keys() | results.keys()) - right
        return {f"{self._name}_right": right, f"{self._name}_wrong": wrong}

    def _compute_expected(self) -> dict[object, int]:
        if self._name in ("pairs", "joins"):
            return {str(number): True for number in range(self._count)}
        totals: collections.Counter[object] = collections.Counter()
        for purchase in publishers.generate_purchases(self._count):
            totals[purchase.region, purchase.at_ms - purchase.at_ms % app.DAY_MS] += purchase.cents
        return totals

    async def _read_results(self, count: int) -> dict[object, set[object]]:
        """Waits for the results of `count` keys, as long as the functions make progress."""
        cls = RESULTS.get(self._name, app.DayTotal)
        registry = TypeRegistry([cls])
        topic = cls.__event__.topic
        partitions = [TopicPartition(topic, number) for number in range((await self._bus.topics())[topic].partitions)]
        results: dict[object, set[object]] = collections.defaultdict(set)
        offsets: object = None
        progress_s = time.monotonic()
        async with self._bus.assign(partitions) as consumer:
            while len(results) < count and time.monotonic() - progress_s < SILENCE_S + self._count * READING_S:
                await asyncio.sleep(0.5)
                async for records in reader.read_to_end(consumer, await reader.end_offsets(self._bus, partitions)):
                    for record in records:
                        key, value = _to_result(registry.decode(record.value, record.headers))
                        results[key].add(value)
                committed = [await self._bus.committed(function.name) for function in self._functions]
                if committed != offsets:
                    offsets = committed
                    progress_s = time.monotonic()
        return results


def _to_result(event: Event) -> tuple[object, object]:
    if isinstance(event, app.Sold):
        return event.ticket, event.was_reserved
    if isinstance(event, app.Invoice):
        return event.order, event.has_right_revision
    assert isinstance(event, app.DayTotal)
    return (event.region, event.start_ms), event.cents


@contextlib.contextmanager
def provide_bus(kind: str) -> Iterator[str]:
    """Yields the URL of a bus. One broker is that of `SIXFOLD_TEST_KAFKA`, if it is set."""
    if kind == "embedded":
        yield "embedded:"
        return
    with brokers.find_or_start() if kind == "kafka" else brokers.local(3) as bootstrap:
        yield f"kafka://{bootstrap}"


async def measure(name: str, count: int, url: str, faults_s: float) -> dict[str, Any]:
    """Runs one case in a new directory, beside the project so that it is on a disk. Shows the log of a failure."""
    with tempfile.TemporaryDirectory(prefix=".bench-", dir=ROOT) as path:
        directory = Path(path)
        is_right = False
        try:
            async with open_bus(url, data_dir=directory) as bus:
                case = Case(name, count, bus, directory)
                results = await (case.measure_backfill() if name == "backfill" else case.measure_live(faults_s))
            log = (directory / "functions.log").read_text()
            is_right = not results[f"{name}_wrong"]
            return results | {f"{name}_straggler_warnings": log.count("time.straggler")}
        finally:
            if not is_right and (directory / "functions.log").exists():
                print((directory / "functions.log").read_text()[-5_000:], file=sys.stderr)
            if url != "embedded:":
                await naming.delete_topics(buses.BusLocation(url, directory), lambda topic: app.PREFIX in topic)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.event_time", description=__doc__)
    parser.add_argument("--bus", choices=["embedded", "kafka", "three-brokers"], default="embedded")
    parser.add_argument("--only", default="", help=f"some of {','.join(COUNTS)}")
    parser.add_argument("--faults-s", type=float, default=0, help="kill and rebalance for this long in each live case")
    for name, count in COUNTS.items():
        parser.add_argument(f"--{name}", type=int, default=count, metavar="N", help=f"size of this case ({count:,})")
    arguments = parser.parse_args()
    names = arguments.only.split(",") if arguments.only else list(COUNTS)
    if not set(names) <= COUNTS.keys():
        parser.error(f"--only={arguments.only}, expected some of {','.join(COUNTS)}")
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.WARNING))
    results: dict[str, Any] = {}
    with provide_bus(arguments.bus) as url:
        for name in names:
            results |= print_results(asyncio.run(measure(name, getattr(arguments, name), url, arguments.faults_s)))
    print(json.dumps({name: round(value, 1) for name, value in results.items()}))
    return int(any(results[f"{name}_wrong"] for name in names))


if __name__ == "__main__":
    sys.exit(main())
