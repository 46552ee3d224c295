"""Fails a command that waits for a process that is down. A `Wait` names that process in its attribute `needs`.

Only the embedded bus allows this conclusion. On Kafka, a process on another machine may do the work, so the command
shows what it has found and waits until its own time limit.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path

from sixfold import bus, errors
from sixfold.concurrency import waits
from sixfold.machine import clock as clocks

CHECK_INTERVAL_S = 1.0
"""Interval between two checks. A command fails if two checks in a row find the process down."""


class ProcessDownError(errors.SixfoldError):
    """A command waited for a process that is stopped, crashes repeatedly, or has no running system."""


class LivenessMonitor:
    """Checks the processes that the current waits need. Create it before this process opens the bus."""

    def __init__(self, data_dir: Path, bus_url: str, clock: clocks.Clock) -> None:
        self._data_dir = data_dir
        self._clock = clock
        self._is_embedded = bus_url.startswith("embedded:")
        self._may_run_unsupervised = not self._is_embedded or bus.log_has_owner(data_dir)
        """Whether `sixfold run` or another program may do the work although no system runs."""

    @contextlib.asynccontextmanager
    async def watch(self) -> AsyncIterator[None]:
        """Cancels the `async with` block and raises ProcessDownError when it waits for a process that is down."""
        scope = asyncio.timeout(None)

        async def watch() -> str:
            message = await self._find_failure()
            scope.reschedule(asyncio.get_running_loop().time())
            return message

        watcher = asyncio.create_task(watch(), name="liveness")
        try:
            async with scope:
                yield
        except TimeoutError:
            if not scope.expired():
                raise
            raise ProcessDownError(watcher.result()) from None
        finally:
            watcher.cancel()

    async def _find_failure(self) -> str:
        """Returns the error message for the first wait that cannot end."""
        suspects: list[waits.Wait] = []
        while True:
            await self._clock.sleep(CHECK_INTERVAL_S)
            earlier_suspects, suspects = suspects, []
            for wait in waits.list_current():
                problem = await self._diagnose(wait.needs) if wait.needs else ""
                if not problem:
                    continue
                if not self._is_embedded:
                    wait.update(f"on this machine, {problem}")
                elif wait in earlier_suspects:
                    return ". ".join(filter(None, (f"{wait.activity}, but {problem}", wait.outcome)))
                suspects.append(wait)

    async def _diagnose(self, name: str) -> str:
        """Returns why the process `name` cannot work; empty if it can, or if that is unknown."""
        from sixfold.supervisor import control  # most commands end before the first check

        try:
            status = await control.status(self._data_dir)
        except control.NoSystemError as error:
            return "" if self._is_embedded and self._may_run_unsupervised else str(error)
        except control.ControlError:
            return ""
        self._may_run_unsupervised = False
        return status.describe_problem(name)
