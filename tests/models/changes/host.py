"""Runs one version of the function, as `sixfold run` does. On Kafka, a run that ends by a signal is a process."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import logging
import random
import signal
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any, Self, cast

import structlog
from tests.models.changes.application import Application
from tests.models.changes.programs import Phase, Program, Version, draw_program

from sixfold import errors
from sixfold.bus import open_bus
from sixfold.bus.base import Bus, BusError
from sixfold.declaration import key_by
from sixfold.declaration.functions import AnyFunction
from sixfold.declaration.topology import Topology
from sixfold.machine import clock as clocks
from sixfold.process import Process
from sixfold.testing import LIMITS, simulation
from sixfold.worker import lifecycle
from sixfold_events.records.type_registry import TypeRegistry

TIMEOUT_S = 240.0
REJECTED_CODE = 3


class RejectedError(Exception):
    """The function has stopped before its handler was called."""


class _KillableBus:
    """A bus whose consumers store nothing more after the kill, except perhaps the outputs of one commit."""

    def __init__(self, bus: Bus) -> None:
        self._bus = bus
        self.is_killed = False

    def __getattr__(self, name: str) -> Any:
        return getattr(self._bus, name)

    def subscribe(self, *arguments: Any, **options: Any) -> Any:
        return _KillableConsumer(self._bus.subscribe(*arguments, **options), self)


class _KillableConsumer:
    def __init__(self, consumer: Any, bus: _KillableBus) -> None:
        self._consumer = consumer
        self._bus = bus

    def __getattr__(self, name: str) -> Any:
        return getattr(self._consumer, name)

    async def __aenter__(self) -> Self:
        await self._consumer.__aenter__()
        return self

    async def __aexit__(self, *error: object) -> None:
        await self._consumer.__aexit__(*error)

    async def commit(self, **arguments: Any) -> None:
        if not self._bus.is_killed:
            await self._consumer.commit(**arguments)
            return
        if arguments.get("records") and not arguments.get("atomic"):  # as can happen on Kafka
            await self._consumer.commit(records=arguments["records"])
        raise BusError("killed")


class Host:
    """Runs the versions of one program on one bus."""

    def __init__(self, program: Program, application: Application, bus: Bus, data_dir: Path) -> None:
        self._application = application
        self._bus = bus
        self._data_dir = data_dir
        self._settings = dataclasses.replace(LIMITS, fetch_records_max=program.fetch_records_max, drain_s=30)
        self.clock: clocks.Clock = simulation.VirtualClock() if simulation.get_loop() else clocks.SystemClock()
        self._calls = 0
        self._runners: list[lifecycle.FunctionRunner] = []

    async def run_phase(self, phase: Phase, run: int, send_signal: Callable[[], None] = lambda: None) -> None:
        """Runs the version of `phase` until its end. Raises RejectedError."""

        async def has_calls() -> bool:
            return self._calls >= phase.calls

        bus = _KillableBus(self._bus)
        async with self._start(phase.version, run, cast("Bus", bus)):
            await self._wait(has_calls, f"{phase.calls} calls")
            await self.clock.sleep(phase.delay_s)
            send_signal()
            bus.is_killed = phase.end == "SIGKILL"

    async def run_to_end(self, version: Version, run: int, has_outputs: Callable[[], Awaitable[bool]]) -> None:
        """Runs `version` until it has the expected outputs and no lag."""

        async def is_finished() -> bool:
            for function in (function_runner.function for function_runner in self._runners):
                sources = await self._bus.count_partitions({*function.sources, function.retry_topic})
                if any((await self._bus.lag(function.name, list(sources))).values()):
                    return False
            return await has_outputs()

        async with self._start(version, run, self._bus):
            await self._wait(is_finished, "an output for each event")

    @contextlib.asynccontextmanager
    async def _start(self, version: Version, run: int, bus: Bus) -> AsyncIterator[None]:
        writers = self._application.writers
        declared = self._application.declare(version, run, self._on_call)
        await lifecycle.create_topics(self._bus, [*writers, declared])
        apps = [[*writers, declared]] if version.knows_writer else [writers, [declared]]
        processes = [self._create_process(functions, bus) for functions in apps]
        self._calls = 0
        self._runners = [
            lifecycle.FunctionRunner(
                function, process, settings=self._settings, rng=random.Random(run), bus_clock=self.clock
            )
            for functions, process in zip(apps, processes, strict=True)
            for function in key_by.expand(functions)
        ]
        stopping = asyncio.Event()
        tasks = [asyncio.create_task(function_runner.run(stopping)) for function_runner in self._runners]
        try:
            yield
        finally:
            stopping.set()
            await asyncio.gather(*tasks)
            for process in processes:
                await process.resources.close()

    def _create_process(self, functions: list[AnyFunction], bus: Bus) -> Process:
        return Process(
            name="model",
            member="model",
            data_dir=self._data_dir,
            registry=TypeRegistry(self._application.classes),
            clock=self.clock,
            bus=bus,
            topology=Topology(functions),
        )

    def _on_call(self) -> None:
        self._calls += 1

    async def _wait(self, condition: Callable[[], Awaitable[bool]], description: str) -> None:
        deadline_s = self.clock.monotonic() + TIMEOUT_S
        interval_s = 0.002
        while not await condition():
            if bug := next((function_runner.bug for function_runner in self._runners if function_runner.bug), None):
                assert not self._calls, f"results differ: the function has stopped after {self._calls} calls: {bug}"
                raise RejectedError(errors.get_message(bug))
            crashes = [function_runner.crash for function_runner in self._runners if function_runner.crash]
            assert self.clock.monotonic() < deadline_s, f"results differ: expected {description}; crashes: {crashes}"
            await self.clock.sleep(interval_s)
            interval_s = min(interval_s * 1.05, 1.0)


async def run_process(seed: int, name: str, run: int, url: str, data_dir: Path) -> None:
    """Runs phase number `run` of a seed in a new process. Raises RejectedError."""
    arguments = [__package__, str(seed), name, str(run), url, str(data_dir)]
    process = await asyncio.create_subprocess_exec(sys.executable, "-m", *arguments, stderr=asyncio.subprocess.PIPE)
    _, output = await process.communicate()
    if process.returncode == REJECTED_CODE:
        raise RejectedError(output.decode().strip())
    assert process.returncode in (0, -signal.SIGKILL), output.decode()


async def _run_own_phase(seed: int, name: str, run: int, url: str, data_dir: Path) -> None:
    program = draw_program(seed)
    phase = program.phases[run]
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, lambda: None)  # `run_phase` then stops the workers
    async with open_bus(url, data_dir=data_dir, threaded=True) as bus:
        host = Host(program, Application(name, program), bus, data_dir)
        await host.run_phase(phase, run, lambda: signal.raise_signal(signal.Signals[phase.end]))


def main() -> None:
    seed, name, run, url, data_dir = sys.argv[1:]
    structlog.configure(logger_factory=structlog.ReturnLoggerFactory())
    logging.disable()
    try:
        asyncio.run(_run_own_phase(int(seed), name, int(run), url, Path(data_dir)))
    except RejectedError as error:
        sys.stderr.write(str(error))
        sys.exit(REJECTED_CODE)
