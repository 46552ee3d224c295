"""Runs a scenario without a fault, and then once for each of its calls, which fails before or after its effect."""

from __future__ import annotations

import collections
import shutil
import traceback
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from tests.models.retries.injector import Call, Fault, Injector, Moment

from sixfold.testing import simulation

State = Mapping[str, object]

SEEDS = range(6)
"""If a run does not reach its call, it is repeated with the next seed."""
TURNS_MAX = 200_000


@dataclass(frozen=True)
class Scenario:
    name: str
    prepare: Callable[[Path, Injector], Awaitable[None]]
    """Fills a directory. Each run gets a copy of it."""
    run: Callable[[Path, Injector], Awaitable[State]]
    """Does its steps inside `Injector.armed`, and returns the end state, without times and random ids."""


class Run(NamedTuple):
    state: State
    injector: Injector


class Sweep:
    """The runs of one scenario in `directory`."""

    def __init__(self, scenario: Scenario, directory: Path) -> None:
        """Prepares the scenario, and runs it without a fault. Raises AssertionError if its end state varies."""
        self._scenario = scenario
        self._template = directory / "template"
        self._directory = directory / "run"
        self._directory.mkdir(parents=True)
        injector = Injector(self._directory)
        with injector.patch_system_calls():
            simulation.run(self._prepare(injector), is_busy=injector.is_busy)
        self._directory.rename(self._template)
        self._run(None, 0)  # fills the caches of this process, so that its calls are not those of later runs
        first = self._run(None, 0)
        second = self._run(None, 1)
        assert first.state == second.state, f"expected one end state, found {first.state} and {second.state}"
        self.expected = first.state
        self._tasks = first.injector.tasks & second.injector.tasks
        last_numbers = {call.site: call.number for call in sorted(second.injector.calls)}
        self.calls = [call for call in first.injector.calls if call.number <= last_numbers.get(call.site, -1)]
        self.unstable_calls = [call for call in first.injector.calls if call not in self.calls]
        """Calls that only one of two runs made. They are not tested."""

    def list_faults(self) -> list[Fault]:
        return [Fault(call, moment) for call in sorted(self.calls) for moment in _list_moments(call)]

    def check(self, fault: Fault) -> str:
        """Runs the scenario with `fault`. Returns what went wrong; empty if the scenario recovered."""
        for seed in SEEDS:
            try:
                run = self._run(fault, seed)
            except Exception as error:
                return "the scenario failed: " + "".join(traceback.format_exception(error, limit=-3)).rstrip()
            if run.injector.is_injected:
                return self._compare(run)
        return f"the fault was not injected: none of {len(SEEDS)} runs made this call"

    def _compare(self, run: Run) -> str:
        problems = [
            f"{name}: expected {self.expected.get(name)!r}, found {run.state.get(name)!r}"
            for name in sorted({*self.expected, *run.state})
            if self.expected.get(name) != run.state.get(name)
        ]
        ended: collections.Counter[str] = self._tasks - run.injector.tasks
        problems += [f"a task has ended: {name}" for name in ended]
        return "\n".join(problems)

    async def _prepare(self, injector: Injector) -> None:
        await self._scenario.prepare(self._directory, injector)

    def _run(self, fault: Fault | None, seed: int) -> Run:
        injector = Injector(self._directory, fault)

        async def run() -> State:
            return await self._scenario.run(self._directory, injector)

        shutil.copytree(self._template, self._directory, symlinks=True)
        try:
            with injector.patch_system_calls():
                state = simulation.run(run(), seed=seed, turns_max=TURNS_MAX, is_busy=injector.is_busy)
        finally:
            shutil.rmtree(self._directory)
        return Run(state, injector)


def _list_moments(call: Call) -> tuple[Moment, ...]:
    return ("before", "after") if call.has_effect else ("before",)
