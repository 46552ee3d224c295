"""`python -m bench.soak`: an application changes, blocks and dies for ten minutes; the last line is one JSON object.

Twenty functions (`app.py`) run by `sixfold run`, new versions of their event types are rolled out in turn, function
processes are killed at random, a topic gets more partitions, and clients in Java, JavaScript and C write the events. At
the end every event was handled by every function, or is a dead letter because nobody can handle it.
"""

from __future__ import annotations

import argparse
import asyncio
import base64
import collections
import contextlib
import json
import os
import random
import shutil
import signal
import sys
import tempfile
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from typing import Any

import uvloop
from tests.support import npm

from bench.__main__ import ROOT, local_kafka
from bench.soak import app
from sixfold import clock as clocks
from sixfold import publisher
from sixfold.bus import Bus, TopicPartition, TopicSpec, open_bus, reader
from sixfold.bus.base import EARLIEST
from sixfold.functions import AnyFunction
from sixfold.schema_registry import announcements
from sixfold.worker import dead_letters

KAFKA_LIBS = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "sixfold" / "kafka-4.3.1"
TOPICS = [TopicSpec(name=cls.__event__.topic, partitions=6) for cls in (app.Order, app.Payment, app.Click)]
VERSIONS = ("1,1", "2,1", "2,2", "1,2")
"""Of orders and payments, one after the other and round again: each change goes forward and back."""
EVENTS_PER_S = 6
CUSTOMERS = 40
KILL_S = 8.0
PARTITIONS_S = 90.0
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
        log = (self._directory / "application.log").open("ab")
        with log:
            command = ["--data-dir", str(self._directory / "data"), "--bus", self._url, "run", "bench.soak.app:app"]
            started = await asyncio.create_subprocess_exec(
                sys.executable, "-m", "sixfold", *command, cwd=ROOT, stdout=log, stderr=log, start_new_session=True,
                env={**os.environ, "SOAK_VERSIONS": versions, "SOAK_CALLS": str(self._directory / "calls")},
            )  # fmt: skip
        await asyncio.sleep(10)  # both versions run side by side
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
async def producers(bootstrap: str) -> AsyncIterator[list[asyncio.subprocess.Process]]:
    """One of each client; they end when their input does, and must have delivered all then."""
    here = Path(__file__).parent / "producers"
    commands = [
        ["java", "-cp", f"{KAFKA_LIBS}/*", str(here / "Producer.java"), bootstrap],
        ["node", str(here / "producer.js"), bootstrap],
        [sys.executable, str(here / "librdkafka.py"), bootstrap],
    ]
    environment = {**os.environ, "KAFKAJS": str(npm.package("kafkajs", "2.2.4"))}
    started = [
        await asyncio.create_subprocess_exec(*command, stdin=asyncio.subprocess.PIPE, env=environment)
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


async def enlarge(bus: Bus) -> None:
    """Give the topics that no table depends on more partitions, again and again."""
    partitions = TOPICS[1].partitions
    while True:
        await asyncio.sleep(PARTITIONS_S)
        partitions += 1
        for spec in TOPICS[1:]:
            await bus.alter_topic(TopicSpec(name=spec.name, partitions=partitions))


async def lag(bus: Bus) -> int:
    """Records that a function has still to handle."""
    return sum([sum((await bus.lag(function.name, function.sources)).values()) for function in app.app.functions])


async def read_dead_letters(bus: Bus, function: AnyFunction) -> list[dead_letters.DeadLetter]:
    """What a function gave up."""
    partition = TopicPartition(function.dead_letter_topic, 0)
    if partition.topic not in await bus.topics():
        return []
    async with bus.assign([partition], start=EARLIEST) as consumer:
        batches = reader.read_to_end(consumer, await reader.end_offsets(bus, [partition]))
        return [dead_letters.parse_dead_letter(record) async for records in batches for record in records]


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
        letters = await read_dead_letters(bus, function)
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


async def main(minutes: float, seed: int, *, keep: bool) -> None:
    """Run it."""
    directory, rng = Path(tempfile.mkdtemp(prefix="sixfold-soak-")), random.Random(seed)
    print(f"seed {seed}; {directory}", flush=True)
    bootstrap = await local_kafka(directory / "kafka")
    url = f"kafka://{bootstrap}"
    async with open_bus(url, data_dir=directory / "bench") as bus:
        await bus.create_topics(TOPICS)
        application = Application(directory, url)
        await application.deploy(VERSIONS[0])
        clock = clocks.SystemClock()
        await announcements.announce(bus, [app.Order, app.Click], clock)  # the producers know nothing of schemas
        until_s = clock.monotonic() + minutes * 60
        async with producers(bootstrap) as clients:
            producing = asyncio.create_task(produce(clients, rng))
            others = [asyncio.create_task(disturb(directory, rng)), asyncio.create_task(enlarge(bus))]
            deployment = 0
            while clock.monotonic() < until_s:
                await asyncio.sleep(min(minutes * 6, 60))
                deployment += 1
                print(f"versions {VERSIONS[deployment % len(VERSIONS)]}; lag {await lag(bus)}", flush=True)
                await application.deploy(VERSIONS[deployment % len(VERSIONS)])
            for task in (producing, *others):
                task.cancel()
            count = await producing
            await asyncio.gather(*others, return_exceptions=True)
        until_s = clock.monotonic() + FINISH_S
        while (remaining := await lag(bus)) and clock.monotonic() < until_s:
            print(f"{count} events of each type; lag {remaining}", flush=True)
            await asyncio.sleep(5)
        results = await report(bus, directory, count)
        await application.stop()
        await application.wait_for_exit()
    if not keep and not any(results.values()):
        shutil.rmtree(directory, ignore_errors=True)
    print(json.dumps({"minutes": minutes, "seed": seed, "events": count, **results}))


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="make bench-soak", description=__doc__)
    parser.add_argument("--minutes", type=float, default=10)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--keep", action="store_true", help="keep the logs and the broker's data")
    arguments = parser.parse_args()
    uvloop.run(main(arguments.minutes, arguments.seed, keep=arguments.keep))
