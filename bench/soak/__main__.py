"""`python -m bench.soak`: an application changes, blocks and dies for ten minutes; the last line is one JSON object.

Twenty functions (`app.py`) run by `sixfold run`, new versions of their event types are rolled out in turn, function
processes are killed at random, a topic gets more partitions, and clients in Java, JavaScript and C write the events.

The three brokers (`cluster.py`) require SASL, and the application has only the ACLs that `sixfold generate acls` prints.
Their administrator lowers quotas, restarts them in turn and moves them to other addresses.

At the end every event was handled by every function, or is a dead letter because nobody can handle it, and the tables
have counted each order once.
"""

from __future__ import annotations

import argparse
import asyncio
import base64
import collections
import contextlib
import itertools
import json
import os
import random
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from pathlib import Path
from typing import IO, Any

import msgspec
import uvloop
from tests.support import npm

from bench.__main__ import ROOT
from bench.soak import app
from bench.soak.cluster import ADMIN, APPLICATION, Cluster
from sixfold import publisher
from sixfold.bus import Bus, TopicPartition, TopicSpec, open_bus, reader
from sixfold.bus.base import EARLIEST, Record
from sixfold.generate.kafka_acls import Grant
from sixfold.machine import clock as clocks
from sixfold.schema_registry import announcements
from sixfold.worker.failures import dead_letters
from sixfold_events.records.type_registry import TypeRegistry

KAFKA_LIBS = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "sixfold" / "kafka-4.3.1"
TOPICS = [TopicSpec(name=cls.__event__.topic, partitions=6) for cls in (app.Order, app.Payment, app.Click)]
VERSIONS = ("1,1", "2,1", "2,2", "1,2")
"""Of orders and payments, one after the other and round again: each change goes forward and back."""
EVENTS_PER_S = 6
CUSTOMERS = 40
OVERLAP_S = 20.0
STARTED = b"action=waiting"
"""Until `sixfold run` has logged this, an outage of the brokers ends it."""
"""How long two versions run side by side."""
KILL_S = 8.0
OPERATION_PAUSE_S = 30.0
LOW_QUOTAS = {"producer_byte_rate": 1_024, "consumer_byte_rate": 4_096}
"""For all functions together, on each broker. They need several times as much."""
HIGH_QUOTAS = {"producer_byte_rate": 102_400, "consumer_byte_rate": 1_048_576}
APP = "bench.soak.app:app"
FINISH_S = 600.0
"""For the last events, those that block included."""


class Application:
    """The functions in one version; a new version starts before the last one is told to stop."""

    def __init__(self, directory: Path, url: str) -> None:
        self._directory = directory
        self._url = url
        self._running: asyncio.subprocess.Process | None = None
        self._ending: list[asyncio.Task[int]] = []

    async def deploy(self, versions: str) -> None:
        """Start the functions in these versions, then stop those that ran until now."""
        path = self._directory / "application.log"
        with path.open("ab") as log:
            start_count = path.read_bytes().count(STARTED)
            command = ["--data-dir", str(self._directory / "data"), "--bus", self._url, "run", APP]
            variables = {"SOAK_VERSIONS": versions, "SOAK_CALLS": str(self._directory / "calls")}
            started = await asyncio.create_subprocess_exec(
                sys.executable, "-m", "sixfold", *command, cwd=ROOT, stdout=log, stderr=log, start_new_session=True,
                env={**os.environ, **APPLICATION.environment, **variables},
            )  # fmt: skip
        await asyncio.sleep(OVERLAP_S)
        while started.returncode is None and path.read_bytes().count(STARTED) == start_count:  # noqa: ASYNC110 (nothing signals it)
            await asyncio.sleep(1)
        if started.returncode is not None and self._running is not None:
            print("that version did not start, as without a broker; the last one continues", flush=True)
            return
        await self.stop()
        self._running = started

    async def stop(self) -> None:
        """Ask it to end; nobody waits for that."""
        if self._running is not None:
            self._running.send_signal(signal.SIGTERM)
            self._ending.append(asyncio.create_task(self._running.wait()))

    async def wait_for_exit(self) -> None:
        """Return when all versions have ended."""
        await asyncio.gather(*self._ending)


def function_processes(directory: Path) -> list[int]:
    """Those of the application, without the ones that watch over them."""
    pids = []
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        with contextlib.suppress(OSError):
            command_line = path.read_bytes().decode(errors="replace").replace("\0", " ")
            if str(directory) in command_line and " run soak." in command_line:
                pids.append(int(path.parent.name))
    return pids


@contextlib.asynccontextmanager
async def producers(bootstrap: str, log: IO[bytes]) -> AsyncIterator[list[asyncio.subprocess.Process]]:
    """One of each client; they end when their input does, and must have delivered all then."""
    here = Path(__file__).parent / "producers"
    commands = [
        ["java", "-cp", f"{KAFKA_LIBS}/*", str(here / "Producer.java"), bootstrap],
        ["node", str(here / "producer.js"), bootstrap],
        [sys.executable, str(here / "librdkafka.py"), bootstrap],
    ]
    environment = {**os.environ, "KAFKAJS": str(npm.package("kafkajs", "2.2.4"))}
    started = [
        await asyncio.create_subprocess_exec(
            *command, stdin=asyncio.subprocess.PIPE, stdout=log, stderr=log, env=environment
        )
        for command in commands
    ]
    try:
        yield started
        for process in started:
            assert process.stdin is not None
            process.stdin.close()
        codes = await asyncio.gather(*(process.wait() for process in started))
        if any(codes):
            raise RuntimeError(f"expected all producers to deliver their events, found exit codes {codes}")
    finally:
        for process in started:
            with contextlib.suppress(ProcessLookupError):
                process.kill()


def format_line(event: Any) -> bytes:
    """An event as the producers read it."""
    record = publisher.create_record(event, source="/soak", clock=clocks.SystemClock())
    headers = ",".join(f"{name}:{base64.b64encode(value or b'').decode()}" for name, value in record.headers)
    parts = [record.topic, *(base64.b64encode(part or b"").decode() for part in (record.key, record.value)), headers]
    return " ".join(parts).encode() + b"\n"


async def produce(clients: Sequence[asyncio.subprocess.Process], rng: random.Random) -> int:
    """Publish orders and clicks until cancelled; returns how many of each."""
    number = 0
    try:
        while True:
            for cls in (app.Order, app.Click):
                client = rng.choice(clients)
                assert client.stdin is not None
                client.stdin.write(format_line(cls(customer=f"c{rng.randrange(CUSTOMERS)}", number=number)))
                await client.stdin.drain()
            number += 1
            await asyncio.sleep(1 / EVENTS_PER_S)
    except asyncio.CancelledError:
        return number


async def disturb(directory: Path, rng: random.Random) -> None:
    """Kill a function's process every few seconds."""
    while True:
        await asyncio.sleep(rng.uniform(0, 2 * KILL_S))
        if pids := function_processes(directory):
            with contextlib.suppress(ProcessLookupError):
                os.kill(rng.choice(pids), signal.SIGKILL)


async def administer(cluster: Cluster, bus: Bus, is_over: asyncio.Event) -> collections.Counter[str]:
    """Do one operation after the other, each at least once. Returns how often each was done."""

    async def add_partitions() -> None:
        for spec in TOPICS[1:]:  # no table depends on these
            partitions = spec.partitions + counts["added_partitions"] + 1
            await bus.alter_topic(TopicSpec(name=spec.name, partitions=partitions))

    async def throttle() -> None:
        await asyncio.to_thread(cluster.set_quotas, LOW_QUOTAS)
        await asyncio.sleep(2 * OPERATION_PAUSE_S)
        await asyncio.to_thread(cluster.set_quotas, HIGH_QUOTAS)

    operations: dict[str, Callable[[], Awaitable[None]]] = {
        "added_partitions": add_partitions,
        "low_quotas": throttle,
        "rolling_restarts": lambda: asyncio.to_thread(cluster.restart_in_turn),
        "address_changes": lambda: asyncio.to_thread(cluster.change_addresses),
    }
    counts: collections.Counter[str] = collections.Counter()
    for name, operation in itertools.cycle(operations.items()):
        await asyncio.sleep(OPERATION_PAUSE_S)
        if is_over.is_set() and counts[name]:
            break
        print(name.replace("_", " "), flush=True)
        await operation()
        counts[name] += 1
    return counts


async def run_command(directory: Path, url: str, *args: str) -> bytes:
    """The output of a command of the administrator."""
    command = [sys.executable, "-m", "sixfold", "--data-dir", str(directory / "bench"), "--bus", url, "--app", APP]
    return await asyncio.to_thread(subprocess.check_output, [*command, *args], cwd=ROOT)


async def lag(bus: Bus) -> int:
    """Records that a function has still to handle."""
    return sum([sum((await bus.lag(function.name, function.sources)).values()) for function in app.app.functions])


async def read_topic(bus: Bus, topic: str, partition_count: int = 1) -> list[Record]:
    """All records of a topic."""
    partitions = [TopicPartition(topic, number) for number in range(partition_count)]
    async with bus.assign(partitions, start=EARLIEST) as consumer:
        batches = reader.read_to_end(consumer, await reader.end_offsets(bus, partitions))
        return [record async for records in batches for record in records]


async def count_table_errors(bus: Bus, directory: Path, url: str) -> int:
    """By how many orders the rows of all tables differ from the topic.

    The producer in JavaScript may store an order twice. Only the delivery `at-least-once` counts the second one.
    """
    registry = TypeRegistry([app.Order])
    records = await read_topic(bus, TOPICS[0].name, TOPICS[0].partitions)
    orders: list[Any] = [registry.decode(record.value, record.headers) for record in records]
    errors = 0
    for function in app.app.functions:
        handled = set(orders) if function.skips_duplicates else orders
        expected = collections.Counter(order.customer for order in handled if not app.is_bad(order.number))
        for table in function.tables:
            result = json.loads(await run_command(directory, url, "tables", "scan", function.name, table, "--json"))
            totals = collections.Counter({row["key"]: row["value"] for row in result["rows"]})
            errors += (totals - expected).total() + (expected - totals).total()
    return errors


async def report(bus: Bus, directory: Path, count: int) -> dict[str, int]:
    """What became of `count` events of each type."""
    call_counts: collections.Counter[tuple[str, str]] = collections.Counter()
    finished: set[tuple[str, str]] = set()
    for line in (directory / "calls").read_text().splitlines():
        name, event, _, phase = line.split()
        if phase == "begun":
            call_counts[name, event] += 1
        else:
            finished.add((name, event))
    lost = wrong = 0
    for function in app.app.functions:
        letters = [
            dead_letters.parse_dead_letter(record) for record in await read_topic(bus, function.dead_letter_topic)
        ]
        wrong += sum("nobody can handle this" not in letter.error_message for letter in letters)
        [cls] = function.on
        paid = {f"Payment-{number}" for number in range(count) if not app.is_bad(number)}
        expected = paid if cls is app.Payment else {f"{cls.__name__}-{number}" for number in range(count)}
        missing = {event for event in expected if (function.name, event) not in finished}
        bad = {event for event in missing if app.is_bad(int(event.rpartition("-")[2]))}
        lost += len(missing - bad) + max(0, len(bad) - len({(letter.partition, letter.offset) for letter in letters}))
        for event in sorted(missing - bad)[:3]:
            print(
                f"{function.name} never finished {event}, which it was called for {call_counts[function.name, event]} times"
            )
    attempts_max = app.pay.retry.attempts_max
    over = {call: calls for call, calls in call_counts.items() if calls > attempts_max}
    return {"lost": lost, "wrong_dead_letters": wrong, "over_attempted": len(over), "lag": await lag(bus)}


async def run_traffic(
    cluster: Cluster, bus: Bus, application: Application, directory: Path, minutes: float, rng: random.Random
) -> dict[str, int]:
    """Publish, deploy, kill and administer. Returns the numbers of events and of operations."""
    is_over = asyncio.Event()
    asyncio.get_running_loop().call_later(minutes * 60, is_over.set)
    with (directory / "producers.log").open("ab") as log:
        async with producers(cluster.bootstrap, log) as clients:
            producing = asyncio.create_task(produce(clients, rng))
            killing = asyncio.create_task(disturb(directory, rng))
            administering = asyncio.create_task(administer(cluster, bus, is_over))
            for versions in itertools.islice(itertools.cycle(VERSIONS), 1, None):
                await asyncio.wait([administering], timeout=60)
                if administering.done():
                    break
                print(f"versions {versions}", flush=True)
                await application.deploy(versions)
            producing.cancel()
            killing.cancel()
            await asyncio.gather(killing, return_exceptions=True)
            return {"events": await producing, **await administering}


async def soak(cluster: Cluster, directory: Path, minutes: float, seed: int) -> tuple[dict[str, int], dict[str, int]]:
    """Returns what was done, and what went wrong."""
    url = f"kafka://{cluster.bootstrap}"
    clock = clocks.SystemClock()
    async with open_bus(url, data_dir=directory / "bench") as bus:
        await bus.create_topics(TOPICS)
        await run_command(directory, url, "topics", "apply")
        acls = await run_command(
            directory, url, "generate", "acls", "--json", f"--principal-template=User:{APPLICATION.name}"
        )
        await asyncio.to_thread(cluster.add_acls, msgspec.json.decode(acls, type=list[Grant]))
        await asyncio.to_thread(cluster.set_quotas, HIGH_QUOTAS)
        await announcements.announce(bus, [app.Order, app.Click], clock)  # the producers know nothing of schemas
        application = Application(directory, url)
        try:
            await application.deploy(VERSIONS[0])
            counts = await run_traffic(cluster, bus, application, directory, minutes, random.Random(seed))
            until_s = clock.monotonic() + FINISH_S
            while (remaining := await lag(bus)) and clock.monotonic() < until_s:
                print(f"{counts['events']} events of each type; lag {remaining}", flush=True)
                await asyncio.sleep(5)
            failures = await report(bus, directory, counts["events"])
            return counts, failures | {"table_errors": await count_table_errors(bus, directory, url)}
        finally:
            await application.stop()
            await application.wait_for_exit()


def main(minutes: float, seed: int, *, keep: bool) -> None:
    """Run it. Exits with 1 if something went wrong."""
    directory = Path(tempfile.mkdtemp(prefix="sixfold-soak-"))
    print(f"seed {seed}; {directory}", flush=True)
    os.environ.update(ADMIN.environment)
    cluster = Cluster(directory / "kafka")
    with cluster.running():
        counts, failures = uvloop.run(soak(cluster, directory, minutes, seed))
    print(json.dumps({"minutes": minutes, "seed": seed, **counts, **failures}))
    if any(failures.values()):
        sys.exit(1)
    if not keep:
        shutil.rmtree(directory, ignore_errors=True)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="make bench NAME=soak", description=__doc__)
    parser.add_argument("--minutes", type=float, default=10)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--keep", action="store_true", help="keep the logs and the brokers' data")
    arguments = parser.parse_args()
    main(arguments.minutes, arguments.seed, keep=arguments.keep)
