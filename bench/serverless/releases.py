"""Releases and automatic rollbacks of functions with tables, under load and with `kill -9`, on a real `sixfold up`.

It runs on the embedded log, and with `SIXFOLD_BENCH_ONLY=releases_on_kafka` on Kafka. `SIXFOLD_BENCH_SEED` selects
the events, the order of the releases, and the targets and delays of the kills.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
import random
import signal
import time
from collections import Counter
from collections.abc import AsyncIterator
from pathlib import Path
from typing import NamedTuple

import msgspec

from bench.broker import Broker, create_directory
from bench.deploy.system import System
from bench.runtime.outcome import Outcome
from bench.runtime.scale import Scale
from bench.runtime.sides import SideError
from bench.serverless import ledger, ledger_checker
from bench.serverless.ledger import Entry, Posted
from bench.serverless.ledger_checker import Pause
from sixfold.bus import open_bus, reader
from sixfold.process import Process
from sixfold.publisher import Publisher
from sixfold.worker.failures.dead_letters import DeadLetters, create_placeholder
from sixfold_events.records.type_registry import TypeRegistry
from sixfold_events.types.serverless import ServerlessCatalogChanged, ServerlessStatusChanged
from sixfold_functions.serverless import client
from sixfold_functions.serverless.catalog import FUNCTIONS, STATUS
from sixfold_functions.serverless.model import Release, ReleaseState

VIOLATIONS = ("lost", "out_of_order", "wrong_totals", "dead_letters_left")
RESULTS = (*VIOLATIONS, "longest_pause_s")
ON_KAFKA = "releases_on_kafka"
RELEASES = 20
ROLLBACKS = 5
FUNCTION_NAMES = ("clean", "strict")
TARGETS = ("worker", "fork server", "serverless.host", "functions")
EVENTS_PER_S = 300
EVENTS_PER_CALL = 6
ACCOUNTS = 120
POISON_RATE = 0.01
CANARY_S = 2
BROKEN_CANARY_S = 60
"""A broken version is rolled back long before the end of its canary."""
SHIFT_S = 1.0
"""About how long a shift or a rollback takes. A kill comes between the checks and the expected end of its release."""
STEP_TIMEOUT_S = 240.0
DRAIN_TIMEOUT_S = 60.0


class Step(NamedTuple):
    """One release."""

    broken: str
    """The function that fails in this version; empty if it works."""
    canary_s: int
    target: str
    """What is killed; empty for nothing."""
    kill_delay_s: float


def plan_steps(release_count: int, rollback_count: int, rng: random.Random) -> list[Step]:
    """Returns releases in a random order. Every second one of each kind has a kill, and every fifth has no canary."""
    targets = itertools.cycle(rng.sample(TARGETS, len(TARGETS)))
    kinds = [("", 0 if index % 5 == 4 else CANARY_S, index % 2 == 0) for index in range(release_count)]
    kinds += [(FUNCTION_NAMES[index % 2], BROKEN_CANARY_S, index % 4 >= 2) for index in range(rollback_count)]
    rng.shuffle(kinds)
    steps = []
    for broken, canary_s, has_kill in kinds:
        delay_s = rng.uniform(0, SHIFT_S + (0 if broken else canary_s))
        steps.append(Step(broken, canary_s, next(targets) if has_kill else "", delay_s))
    return steps


class _Run:
    """Publishes events, releases versions and kills processes, and remembers what it did."""

    def __init__(self, system: System, process: Process, project: Path, rng: random.Random) -> None:
        self.entries: list[Entry] = []
        self.releases: list[tuple[Step, Release]] = []
        self.kills: list[tuple[str, Pause]] = []
        """Each target, with the time from its kill until the release has ended and all processes run again."""
        self._system = system
        self._process = process
        self._file = project / "ledger.py"
        self._rng = rng
        self._versions = itertools.count(1)

    async def publish(self, stopping: asyncio.Event, rng: random.Random) -> None:
        publisher = Publisher(self._process.require_bus(), source="/bench")
        due_s = time.monotonic()
        while not stopping.is_set():
            entries = [
                Entry(
                    account=f"account-{rng.randrange(ACCOUNTS)}",
                    sequence=sequence,
                    amount=rng.randint(1, 1000),
                    is_poison=sequence == 0 or rng.random() < POISON_RATE,
                    published_s=time.time(),
                )
                for sequence in range(len(self.entries), len(self.entries) + EVENTS_PER_CALL)
            ]
            await publisher.publish(*entries)
            self.entries += entries
            due_s += EVENTS_PER_CALL / EVENTS_PER_S
            await asyncio.sleep(due_s - time.monotonic())

    async def release(self, step: Step) -> Release:
        """Releases a new version with `sixfold release`, and returns the result."""
        source = await asyncio.to_thread(Path(ledger.__file__).read_text)
        source = source.replace("VERSION = 0", f"VERSION = {next(self._versions)}")
        self._file.write_text(source.replace('BROKEN = ""', f'BROKEN = "{step.broken}"'))
        options = ("--canary", f"{step.canary_s}s") if step.canary_s else ("--no-canary",)
        async with asyncio.timeout(STEP_TIMEOUT_S):
            printed = await self._system.run("release", str(self._file), "--name", "ledger", "--no-wait", *options)
            release_id = msgspec.convert(printed, Release).id
            killed_s = await self._kill_during(release_id, step) if step.target else None
            release = await client.wait(self._process, release_id)
            if killed_s is not None:
                await self._wait_for_recovery()
                self.kills.append((step.target, Pause(killed_s, time.time())))
        self.releases.append((step, release))
        return release

    async def _kill_during(self, release_id: str, step: Step) -> float:
        async with contextlib.aclosing(client.follow(self._process, release_id)) as states:  # type: ignore[type-var]
            async for release in states:
                if release.state is not ReleaseState.CHECKING:
                    break
        await asyncio.sleep(step.kill_delay_s)
        while True:
            with contextlib.suppress(IndexError, KeyError, FileNotFoundError, ProcessLookupError):  # it has just ended
                pid = await self._find_pid(step.target)
                killed_s = time.time()
                os.kill(pid, signal.SIGKILL)
                return killed_s
            await asyncio.sleep(0.05)

    async def _find_pid(self, target: str) -> int:
        if target not in ("worker", "fork server"):
            return (await self._system.pids())[target]
        statuses = (await STATUS.read(self._process))[FUNCTIONS].values()
        pids = [worker.pid for status in statuses for worker in status.workers if worker.pid and worker.pid > 0]
        pid = self._rng.choice(pids)
        return pid if target == "worker" else _read_parent_pid(pid)

    async def _wait_for_recovery(self) -> None:
        """Waits until all processes run, and the functions have handled the events that exist now."""
        bus = self._process.require_bus()
        topic = Entry.__event__.topic
        while not set(TARGETS[2:]).issubset(await self._system.pids()):  # noqa: ASYNC110 (other processes)
            await asyncio.sleep(0.1)
        ends = await reader.end_offsets(bus, await reader.list_partitions(bus, topic))
        for name in FUNCTION_NAMES:
            while True:
                committed = await bus.committed(name)
                if all(committed.get(partition, 0) >= end for partition, end in ends.items()):
                    break
                await asyncio.sleep(0.1)

    async def drain(self) -> None:
        """Waits for all events, including the redriven ones. What is left afterwards counts as lost."""
        bus = self._process.require_bus()
        # As an operator does after an incomplete rollback. The canary of the other function stops at a dead letter.
        async with DeadLetters(bus, create_placeholder("strict", (Entry.__event__.topic,), None)) as letters:
            skipped = {listed.number async for listed in letters.iter_letters() if listed.letter.skipped}
            await letters.redrive(skipped, rate_per_s=1000, out_of_order=True)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(DRAIN_TIMEOUT_S):
                for name in FUNCTION_NAMES:
                    topics = list(await bus.count_partitions([Entry.__event__.topic, f"{name}.retry"]))
                    while any((await bus.lag(name, topics)).values()):  # noqa: ASYNC110
                        await asyncio.sleep(0.1)


def _read_parent_pid(pid: int) -> int:
    return int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[1])


@contextlib.asynccontextmanager
async def start_system(directory: Path, bus_url: str) -> AsyncIterator[tuple[System, Process]]:
    """Runs a new system during the block, and yields it with a process that is connected to its bus."""
    system = System(directory / "data", 0, bus_url)
    system.data_dir.mkdir()
    registry = TypeRegistry([Entry, Posted, ServerlessCatalogChanged, ServerlessStatusChanged])
    try:
        await system.run("up", "--detach", "--port", "0", "--only", "serverless")
        async with open_bus(bus_url, data_dir=system.data_dir) as bus:
            process = Process(name="bench", data_dir=system.data_dir, registry=registry, bus=bus)
            try:
                yield system, process
            finally:
                await process.resources.close()
    finally:
        await system.run("down")


async def run_releases(directory: Path, bus_url: str, steps: list[Step], seed: int) -> Outcome:
    """Runs `steps` in a new system in `directory`. Raises SideError if a broken version is released."""
    project = directory / "ledger"
    stopping = asyncio.Event()
    project.mkdir()
    async with start_system(directory, bus_url) as (system, process):
        run = _Run(system, process, project, random.Random(seed))
        if (first := await run.release(Step("", 0, "", 0.0))).has_failed:
            raise SideError(f"the first release has failed: {first.reason}")
        run.releases.clear()
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(run.publish(stopping, random.Random(seed)))
            for step in steps:
                release = await run.release(step)
                print(f"{step.broken or 'works':6} {step.target or '-':16} {client.summarize(release)}", flush=True)
                if step.broken and release.state is not ReleaseState.ROLLED_BACK:
                    raise SideError(f"expected a rollback of the broken version, found the state {release.state}")
            stopping.set()
        await run.drain()
        return await _check(process, run)


async def _check(process: Process, run: _Run) -> Outcome:
    bus = process.require_bus()
    results: list[Posted] = []
    await reader.read_once(bus, process.registry, Posted.__event__.topic, results.append)  # type: ignore[arg-type]
    violations: Counter[str] = Counter()
    pauses: list[Pause] = []
    redriven_count = 0
    for name in FUNCTION_NAMES:
        expected = [entry for entry in run.entries if not (entry.is_poison and name == "strict")]
        sequences = {entry.sequence for entry in expected}
        redriven = set()
        async with DeadLetters(bus, create_placeholder(name, (), None)) as letters:
            async for listed in letters.iter_letters(handled=True):
                entry = process.registry.decode(listed.letter.value, listed.letter.headers)
                assert isinstance(entry, Entry)
                if entry.sequence in sequences and letters.is_handled(listed.mark):
                    redriven.add(entry.sequence)
                elif entry.sequence in sequences:
                    violations["dead_letters_left"] += 1
        own_results = [result for result in results if result.function == name]
        # A function without dead letters has no excuse for a late event.
        violations.update(ledger_checker.count_violations(expected, own_results, redriven if name == "strict" else ()))
        pauses += ledger_checker.list_pauses(expected, own_results, redriven)
        redriven_count += len(redriven)
    undisturbed = [
        pause
        for pause in pauses
        if not any(pause.start_s <= kill.end_s and kill.start_s <= pause.end_s for _, kill in run.kills)
    ]
    outcome = Outcome({name: violations[name] for name in VIOLATIONS})
    outcome.values["longest_pause_s"] = max(pause.duration_s for pause in undisturbed)
    outcome.details = {
        "events": len(run.entries),
        "released": sum(release.state is ReleaseState.RELEASED for _, release in run.releases),
        "rolled_back": sum(bool(step.broken) for step, _ in run.releases),
        "failed_by_mistake": [
            release.reason for step, release in run.releases if release.has_failed and not step.broken
        ],
        "redriven": redriven_count,
        "kills": dict(Counter(target for target, _ in run.kills)),
        "longest_pause_with_kills_s": round(max(pause.duration_s for pause in pauses), 2),
    }
    return outcome


async def measure(broker: Broker, size: Scale) -> Outcome:
    """Returns the violations and the longest pause of a partition."""
    if not size.wants(*RESULTS, ON_KAFKA):
        return Outcome()
    if ON_KAFKA in size.only:
        await broker.start()
    seed = int(os.environ.get("SIXFOLD_BENCH_SEED") or random.randrange(10**6))
    print(f"releases with the seed {seed}", flush=True)
    steps = plan_steps(round(RELEASES * size.share), max(2, round(ROLLBACKS * size.share)), random.Random(seed))
    with create_directory() as directory:
        outcome = await run_releases(directory, broker.url if ON_KAFKA in size.only else "embedded:", steps, seed)
    for name, value in outcome.values.items():
        print(f"{name:28} {value:>10.4g}", flush=True)
    return Outcome(outcome.values, details={"releases": {**outcome.details, "seed": seed}})
