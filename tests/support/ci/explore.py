"""`.ci/run explore`: tries cases that the other stages never run, for about ten minutes.

One thread runs the generated tests and each simulation with new seeds. Another one tests the lower bounds of the
dependencies, and then runs a random sample of the tests that are marked `long`.
The last lines have the command that repeats each failure. The exit code is then 1.
"""

from __future__ import annotations

import argparse
import concurrent.futures
import itertools
import math
import os
import random
import re
import secrets
import shlex
import subprocess
import sys
import threading
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from tests.support.ci import simulations
from tests.support.ci.plugin import REPEAT_PREFIX, SEED_VARIABLE, format_variables

from sixfold.machine import clock as clocks

SEED_MIN = 1_000_000
"""Above all fixed seeds."""
LONG_TESTS_S = 600
"""No further file of long tests starts after this time, which includes the test of the lower bounds."""
TESTS_PER_FILE = 2
SIMULATION_TIMEOUT_S = 1800
PYTEST = (sys.executable, "-m", "pytest")
IMAGE_VARIABLES = ("SIXFOLD_KAFKA_IMAGE", "SIXFOLD_PYTHON_IMAGE")
CONTAINER_TESTS = "tests/system/test_containers.py"


class Job(NamedTuple):
    name: str
    command: Sequence[str]
    has_independent_cases: bool = True
    """Otherwise only the whole command repeats a failure."""


LOWER_BOUNDS = Job("lower bounds", [sys.executable, "-m", "tests.support.ci.lower_bounds"], has_independent_cases=False)


def iter_generated_jobs(seed: int) -> Iterator[Job]:
    yield Job("generated tests", [*PYTEST, "-m", "(hypothesis or seeded) and not long"])
    for simulation in simulations.SIMULATIONS:
        command = simulation.build_command(range(seed, seed + simulation.new_seeds))
        yield Job(f"simulation {simulation.name}", ["timeout", "--foreground", str(SIMULATION_TIMEOUT_S), *command])


def iter_long_jobs(rng: random.Random) -> Iterator[Job]:
    """Yields a job for each file, in random order. A file's tests keep their order, and share its fixtures."""
    command = [*PYTEST, "--collect-only", "--quiet", "-m", "long"]
    listing = subprocess.run(command, capture_output=True, text=True, check=False)
    nodeids = re.findall(r"^\S+\.py::.+", listing.stdout, re.MULTILINE)
    if listing.returncode or not nodeids:
        sys.exit(f"Expected a list of tests from {shlex.join(command)}; found:\n{listing.stdout}{listing.stderr}")

    files = {path: list(group) for path, group in itertools.groupby(nodeids, lambda nodeid: nodeid.partition("::")[0])}
    for path in rng.sample(sorted(files), len(files)):
        sample = rng.sample(files[path], min(TESTS_PER_FILE, len(files[path])))
        yield Job(path, [*PYTEST, "--verbose", *sorted(sample, key=nodeids.index)], has_independent_cases=False)


class Explorer:
    """Runs jobs with one seed, and keeps the output of each in `directory`."""

    def __init__(self, seed: int, directory: Path, clock: clocks.Clock) -> None:
        self.stopping = threading.Event()
        self._seed = seed
        self._directory = directory
        self._clock = clock

    def run_jobs(self, jobs: Iterable[Job], limit_s: float = math.inf) -> list[str]:
        """Runs `jobs` in turn, until one ends after `limit_s`. Returns the commands that repeat their failures."""
        deadline_s = self._clock.monotonic() + limit_s
        commands = []
        for job in jobs:
            commands += self._run_job(job)
            if self.stopping.is_set() or self._clock.monotonic() >= deadline_s:
                break
        return commands

    def _run_job(self, job: Job) -> list[str]:
        log = self._directory / (re.sub(r"\W+", "-", job.name) + ".log")
        environment = os.environ | {SEED_VARIABLE: str(self._seed)}
        started_s = self._clock.monotonic()
        _print(f"started         {job.name}")
        with log.open("wb") as output:
            code = subprocess.call(job.command, env=environment, stdout=output, stderr=output)
        seconds = self._clock.monotonic() - started_s
        if code == 0:
            _print(f"passed  {seconds:4.0f} s  {job.name}")
            return []

        text = log.read_text(errors="replace")
        _print(f"{text[-3000:]}\nFAILED  {seconds:4.0f} s  {job.name}; see {log}")
        commands = re.findall(f"^{REPEAT_PREFIX}(.+)", text, re.MULTILINE) if job.has_independent_cases else []
        has_finished = code == 1
        if not (commands and has_finished):
            commands.append(self._format_command(job))
        return list(dict.fromkeys(commands))

    def _format_command(self, job: Job) -> str:
        """Returns the command of `job` for a shell that lacks what `.ci/run` has set up."""
        needs_engine = job.name == CONTAINER_TESTS
        names = IMAGE_VARIABLES if needs_engine else ()
        command = f"{format_variables(self._seed, *names)} {shlex.join(job.command)}"
        return f'eval "$(tests/support/kafka/containers engine)" && {command}' if needs_engine else command


def _print(line: str) -> None:
    sys.stdout.write(f"{line}\n")
    sys.stdout.flush()


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("directory", type=Path, help="an existing directory for the logs")
    seed = SEED_MIN + secrets.randbelow(1 << 30)
    explorer = Explorer(seed, parser.parse_args().directory, clocks.SystemClock())
    _print(f"The new seeds begin at {seed}.")
    with concurrent.futures.ThreadPoolExecutor() as pool:
        generated = pool.submit(explorer.run_jobs, iter_generated_jobs(seed))
        long_jobs = itertools.chain([LOWER_BOUNDS], iter_long_jobs(random.Random(seed)))
        long = pool.submit(explorer.run_jobs, long_jobs, LONG_TESTS_S)
        try:
            commands = [*generated.result(), *long.result()]
        except KeyboardInterrupt:  # the running jobs get it too
            explorer.stopping.set()
            return 130
    for command in commands:
        _print(REPEAT_PREFIX + command)
    return int(bool(commands))


if __name__ == "__main__":
    sys.exit(main())
