"""Canaries of good and of broken versions whose handlers are slow, on a real `sixfold up`. Pauses have no limit here.

It runs on the embedded log, and with `SIXFOLD_BENCH_ONLY=canaries_on_kafka` on Kafka. Each defect has an application of
its own. Another one has calls that outlast the stop timeout. All run at the same time.
"""

from __future__ import annotations

import asyncio
import itertools
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import NamedTuple

import msgspec

from bench.broker import Broker, create_directory
from bench.deploy.system import System
from bench.runtime.outcome import Outcome
from bench.runtime.scale import Scale
from bench.runtime.sides import SideError
from bench.serverless import renderer
from bench.serverless.releases import start_system
from sixfold.bus.base import NewRecord
from sixfold.process import Process
from sixfold_functions.serverless import client
from sixfold_functions.serverless.model import Release, ReleaseState

VIOLATIONS = ("bad_promoted", "good_rolled_back", "ran_twice_at_once", "calls_cancelled")
ON_KAFKA = "canaries_on_kafka"
DEFECTS = ("raises", "raises with a long backoff", "hangs", "exits", "is ten times slower", "gets no events")
CALL_S = 1.0
LONG_CALL_S = 30.0
PARTITIONS = 6
CANARY = "10s"
TIMEOUT_S = 1200.0


class CallLine(msgspec.Struct):
    """A line that `renderer.log_call` has printed."""

    job: int
    phase: str
    at_s: float


class Application(NamedTuple):
    """An application that is released from `renderer.py`."""

    name: str
    defect: str
    """Of its second version; empty if it has no broken version."""
    call_s: float


def count_call_violations(lines: Iterable[CallLine]) -> Counter[str]:
    """Counts the calls that began while another one of their job ran, and the jobs whose work was begun again."""
    phases: dict[int, list[str]] = defaultdict(list)
    for line in sorted(lines, key=lambda line: line.at_s):
        phases[line.job].append(line.phase)
    violations: Counter[str] = Counter()
    for sequence in phases.values():
        running = itertools.accumulate(1 if phase == "start" else -1 for phase in sequence)
        violations["ran_twice_at_once"] += max(running) > 1
        violations["calls_cancelled"] += sequence != ["start", "end"]
    return violations


class _Run:
    """Releases the versions of one application while it gets jobs."""

    def __init__(self, system: System, process: Process, directory: Path, application: Application) -> None:
        self.violations: Counter[str] = Counter()
        self._system = system
        self._process = process
        self._application = application
        self._topic = f"{application.name}.jobs"
        self._file = directory / application.name / "app.py"
        self._file.parent.mkdir()
        self._versions = itertools.count(1)

    async def run(self) -> None:
        name, defect, _ = self._application
        if (first := await self._release("")).has_failed:
            raise SideError(f"the first release of {name} has failed: {first.reason}")
        publishing = asyncio.create_task(self._publish())
        try:
            await self._wait_until(lambda committed, _lag: committed >= 20 if defect else committed)
            if defect:
                self.violations["bad_promoted"] += not (await self._release(defect, "--canary", CANARY)).has_failed
            if (await self._release("", "--canary", CANARY)).has_failed:
                self.violations["good_rolled_back"] += 1
            elif (rollback := await self._follow("releases", "rollback", name)).state is not ReleaseState.RELEASED:
                raise SideError(f"the rollback of {name} has failed: {rollback.reason}")
        finally:
            publishing.cancel()
        await self._wait_until(lambda _committed, lag: not lag)

    async def _publish(self) -> None:
        """Each partition is busy for half of the time."""
        for number in itertools.count():
            job = NewRecord(self._topic, b'{"number": %d}' % number, partition=number % PARTITIONS)
            await self._process.require_bus().publish([job])
            await asyncio.sleep(2 * self._application.call_s / PARTITIONS)

    async def _wait_until(self, condition: Callable[[int, int], object]) -> None:
        """`condition` gets the number of committed jobs, and that of waiting ones."""
        bus = self._process.require_bus()
        name = self._application.name
        while True:
            committed = await bus.committed(name)
            lags = await bus.lag(name, [self._topic])
            if condition(sum(committed.values()), sum(lags.values())):
                return
            await asyncio.sleep(0.5)

    async def _release(self, defect: str, *options: str) -> Release:
        source = await asyncio.to_thread(Path(renderer.__file__).read_text)
        for old, new in (
            ('NAME = "renderer"', f'NAME = "{self._application.name}"'),
            ("VERSION = 0", f"VERSION = {next(self._versions)}"),
            ('DEFECT = ""', f'DEFECT = "{defect}"'),
            ("CALL_S = 1.0", f"CALL_S = {self._application.call_s}"),
        ):
            source = source.replace(old, new)
        self._file.write_text(source)
        return await self._follow("release", str(self._file), *options, label=defect)

    async def _follow(self, *command: str, label: str = "") -> Release:
        started = msgspec.convert(await self._system.run(*command, "--no-wait"), Release)
        release = await client.wait(self._process, started.id)
        print(f"{label or 'works':27} {client.summarize(release)}", flush=True)
        return release


def _read_calls(data_dir: Path, name: str) -> list[CallLine]:
    lines = [line for path in data_dir.glob(f"logs/released.{name}.*") for line in path.read_bytes().splitlines()]
    return [msgspec.json.decode(line, type=CallLine) for line in lines if line.startswith(b'{"job"')]


async def measure(broker: Broker, size: Scale) -> Outcome:
    """Returns the violations."""
    if not size.wants(*VIOLATIONS, ON_KAFKA):
        return Outcome()
    if ON_KAFKA in size.only:
        await broker.start()
    applications = [Application(f"renderer{index}", defect, CALL_S) for index, defect in enumerate(DEFECTS)]
    applications.append(Application("long-renderer", "", LONG_CALL_S))
    violations: Counter[str] = Counter()
    call_count = 0
    with create_directory() as directory:
        async with start_system(directory, broker.url if ON_KAFKA in size.only else "embedded:") as (system, process):
            runs = [_Run(system, process, directory, application) for application in applications]
            async with asyncio.timeout(TIMEOUT_S), asyncio.TaskGroup() as tasks:
                for run in runs:
                    tasks.create_task(run.run())
            for run, application in zip(runs, applications, strict=True):
                if not (lines := _read_calls(system.data_dir, application.name)):
                    raise SideError(f"expected calls in the logs of {application.name}, found none")
                violations += run.violations + count_call_violations(lines)
                call_count += sum(line.phase == "start" for line in lines)
    for name in VIOLATIONS:
        print(f"{name:28} {violations[name]:>10}", flush=True)
    return Outcome({name: violations[name] for name in VIOLATIONS}, details={"canaries": {"calls": call_count}})
