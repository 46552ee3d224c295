"""A deterministic event loop with virtual time, for tests that must replay from a seed::

    async def scenario() -> None:
        async with Harness(accept, faults=Faults(seed=7, crash_before_commit=0.2)) as harness:
            ...

    simulation.run(scenario(), seed=7)

When no task can run, the loop jumps to its next timer. So `asyncio.sleep` and timeouts take no real time. The seed
decides how long each turn of the loop takes, and in which turn data arrives on a socket.

Everything runs in one thread. A `Harness` serves the embedded log in this loop, does not sync it to disk, and takes its
event ids from the seed. `asyncio.to_thread` calls its function immediately. The loop does not wait for other threads or
processes, so it cannot be used with Kafka or with sync handlers. A test that runs programs such as git passes
`is_busy` to `run`. It cannot be replayed then.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import random
import selectors
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any

from sixfold import errors
from sixfold.bus.base import Bus
from sixfold.bus.embedded import Settings
from sixfold.bus.embedded.bus import EmbeddedBus
from sixfold.machine import clock as clocks

START_S = 1415811600.0
"""Unix time at which the clocks of tests start: 12 November 2014."""
TURN_S = (10e-6, 100e-6)
"""Range of the virtual time that one turn of the loop takes."""
DELAY_SHARE = 0.25
"""Probability that a ready socket is served in a later turn."""
BUSY_SLOWDOWN = 4.0
"""Real seconds for each virtual second while another thread or process works, so that a slow machine causes no timeout."""
BUSY_POLL_S = 0.005
"""Real time after which the loop checks again whether another thread or process works."""


class DeadlockError(errors.SixfoldError, AssertionError):
    """All tasks of a simulation wait and no timer is set, or the simulation exceeds its limit of turns."""


class _VirtualTimeSelector(selectors.DefaultSelector):
    """Polls the sockets, and advances the virtual time instead of waiting."""

    def __init__(self, rng: random.Random, turns_max: int, is_busy: Callable[[], bool]) -> None:
        super().__init__()
        self._is_busy = is_busy
        self.time_s = 0.0
        self._rng = rng
        self._turns_max = turns_max
        self._turns = 0

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        self._turns += 1
        if self._turns % self._turns_max == 0:  # the loop must run again, to cancel the tasks
            raise DeadlockError(
                f"expected an end within {self._turns_max:,} turns of the loop, but it still runs after "
                f"{self.time_s:,.0f} virtual seconds; look for a wait that nothing ends, or raise turns_max"
            )
        self.time_s += self._rng.uniform(*TURN_S)
        is_busy = self._is_busy()  # before the poll, which then sees all output of a process that has ended
        ready = super().select(0)
        if ready:
            return [event for event in ready if self._rng.random() >= DELAY_SHARE]
        if is_busy:
            wait_s = BUSY_POLL_S if timeout is None else min(BUSY_POLL_S, timeout * BUSY_SLOWDOWN)
            if not super().select(wait_s):
                self.time_s += wait_s / BUSY_SLOWDOWN
            return []
        if timeout is None:
            raise DeadlockError(
                "expected a task that can run or a timer, found neither; look for a wait that nothing ends, or for a "
                "wait for another thread or process"
            )
        self.time_s += timeout
        return []


class SimulatedLoop(asyncio.SelectorEventLoop):
    """An event loop whose time is virtual and starts at 0."""

    def __init__(self, seed: int, turns_max: int, is_busy: Callable[[], bool]) -> None:
        rng = random.Random(f"{seed}/loop")  # noqa: S311 (it must be repeatable)
        self._virtual_time = _VirtualTimeSelector(rng, turns_max, is_busy)
        self._ids = random.Random(f"{seed}/ids")  # noqa: S311
        self.callback_errors: list[Exception] = []
        """Exceptions of callbacks, which other event loops only log."""
        super().__init__(self._virtual_time)

    def default_exception_handler(self, context: dict[str, Any]) -> None:
        if "handle" in context and isinstance(context.get("exception"), Exception):
            self.callback_errors.append(context["exception"])
        else:
            super().default_exception_handler(context)

    def time(self) -> float:
        return self._virtual_time.time_s

    def create_event_id(self) -> str:
        """Returns the next event id of this simulation."""
        return self._ids.randbytes(16).hex()

    def run_in_executor[T](  # type: ignore[override]
        self, executor: concurrent.futures.Executor | None, function: Callable[..., T], *arguments: Any
    ) -> asyncio.Future[T]:
        """Calls `function` immediately, in the thread of the loop."""
        future: asyncio.Future[T] = self.create_future()
        try:
            future.set_result(function(*arguments))
        except Exception as error:
            future.set_exception(error)
        return future


def get_loop() -> SimulatedLoop | None:
    """Returns the loop of the running simulation; None outside of `run`."""
    try:
        loop = asyncio.get_running_loop()
    except RuntimeError:
        return None
    return loop if isinstance(loop, SimulatedLoop) else None


class VirtualClock:
    """The clock of the running simulation. Raises UsageError outside of `run`."""

    def __init__(self, start_s: float = START_S) -> None:
        """`start_s` is the Unix time at the start of the simulation."""
        loop = get_loop()
        if loop is None:
            raise errors.UsageError("expected a running simulation, found none; create the clock in `simulation.run`")
        self._loop = loop
        self._start_s = start_s

    def now(self) -> float:
        return self._start_s + self._loop.time()

    def monotonic(self) -> float:
        return self._loop.time()

    def boot_time(self) -> clocks.BootTime:
        return clocks.BootTime("simulation", self._loop.time())

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    def step(self, seconds: float) -> None:
        """Sets the wall clock forward, or back if `seconds` is negative. No time passes."""
        self._start_s += seconds


def open_bus(data_dir: Path, clock: clocks.Clock, *, has_server_thread: bool = False) -> Bus:
    """Returns an embedded bus that does not sync its log. Several buses can share a `data_dir`, as processes do.

    A simulation serves the log in its own loop. Other tests need `has_server_thread`.
    """
    settings = Settings(has_server_thread=has_server_thread, synchronous="OFF")
    return EmbeddedBus(data_dir / "bus", clock=clock, settings=settings)


def run[T](
    coroutine: Coroutine[Any, Any, T],
    *,
    seed: int = 0,
    turns_max: int = 1_000_000,
    is_busy: Callable[[], bool] = lambda: False,
) -> T:
    """Runs `coroutine` on virtual time, and returns its result.

    Raises DeadlockError if it can never finish, or needs `turns_max` turns of the loop. The default takes about a minute.
    Also raises the first exception of a callback.

    `is_busy` returns whether another thread or process works for the test. Meanwhile, the time does not jump.
    """
    loop = SimulatedLoop(seed, turns_max, is_busy)
    with asyncio.Runner(loop_factory=lambda: loop) as runner:
        result = runner.run(coroutine)
    if loop.callback_errors:
        raise loop.callback_errors[0]
    return result
