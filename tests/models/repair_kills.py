"""Kills or cancels a command at a seeded moment, within the test's process.

After a kill, each use of the bus raises `Killed`, so the command's cleanup has no effect. Its files get the content that
they had at that moment, and an open Kafka transaction stays open.
"""

from __future__ import annotations

import asyncio
import contextlib
import enum
import random
from collections.abc import Callable, Coroutine, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any
from unittest import mock

from sixfold.bus.base import Bus, NewRecord, Position, State
from sixfold.bus.kafka.client.transaction_manager import TransactionManager


class Phase(enum.StrEnum):
    EXPORT_READS = "export_reads"
    EXPORT_WRITES = "export_writes"
    BEFORE_PAUSE = "before_pause"
    PAUSED = "paused"
    BETWEEN_WRITES = "between_writes"
    """Some pages of rows are stored, and others are not. A page has one partition of one table."""
    IN_TRANSACTION = "in_transaction"
    """Only on Kafka."""
    BEFORE_RESUME = "before_resume"


EXPORT_PHASES = (Phase.EXPORT_READS, Phase.EXPORT_WRITES)
REPAIR_PHASES = (Phase.BEFORE_PAUSE, Phase.PAUSED, Phase.BETWEEN_WRITES, Phase.BEFORE_RESUME)
STEPS_MAX = {
    Phase.EXPORT_READS: 10,
    Phase.EXPORT_WRITES: 40,
    Phase.BEFORE_PAUSE: 50,
    Phase.PAUSED: 80,
    Phase.BETWEEN_WRITES: 5,
    Phase.IN_TRANSACTION: 5,
    Phase.BEFORE_RESUME: 6,
}
"""About the length of each phase. If it is shorter, a repair ends at its last step."""


class Killed(BaseException):
    """The command's process does not exist any more."""


class Killer:
    """Ends one command in the phase `target`. The command has its files in `directory`."""

    def __init__(self, target: Phase, rng: random.Random, directory: Path, *, cancels: bool) -> None:
        self.killed_in: Phase | None = None
        self._target = target
        self._steps_left = rng.randint(1, STEPS_MAX[target])
        self._directory = directory
        self._cancels = cancels
        self._files: dict[Path, bytes] = {}
        self._task: asyncio.Task[object] | None = None

    async def run(self, command: Coroutine[Any, Any, object]) -> None:
        """Returns when `command` has ended. Raises its own errors."""
        self._task = asyncio.create_task(command)
        await asyncio.wait([self._task])
        if not self._task.cancelled() and not isinstance(self._task.exception(), Killed):
            self._task.result()
        if self.killed_in:
            self._restore_files()

    def step(self, phase: Phase, *, is_last: bool = False) -> None:
        """Call it before each action of the command. Raises Killed."""
        if phase is self._target and self._steps_left:
            self._steps_left = 0 if is_last else self._steps_left - 1
            if not self._steps_left:
                self._end(phase)
        if self.killed_in:
            raise Killed

    def step_export(self) -> None:
        self.step(Phase.EXPORT_WRITES if any(self._directory.iterdir()) else Phase.EXPORT_READS)

    def _end(self, phase: Phase) -> None:
        if self._cancels:
            assert self._task is not None
            self._task.cancel()
        else:
            self.killed_in = phase
            self._files = {path: path.read_bytes() for path in self._directory.iterdir()}

    def _restore_files(self) -> None:
        for path in set(self._directory.iterdir()) - self._files.keys():
            path.unlink()
        for path, content in self._files.items():
            path.touch(mode=0o600)
            path.write_bytes(content)


class ObservedProxy:
    """Calls `on_use` before each use of an attribute of `target`."""

    def __init__(self, target: object, on_use: Callable[[], None]) -> None:
        self._target = target
        self._on_use = on_use

    def __getattr__(self, name: str) -> Any:
        self._on_use()
        return getattr(self._target, name)


class RepairBus(ObservedProxy):
    """Tells `killer` each step of a repair, with its phase. Only the repair may use `bus`."""

    def __init__(self, bus: Bus, killer: Killer, *, is_paused: bool) -> None:
        super().__init__(bus, lambda: killer.step(self._phase))
        self._bus = bus
        self._killer = killer
        self._phase = Phase.PAUSED if is_paused else Phase.BEFORE_PAUSE

    async def publish(self, records: Sequence[NewRecord]) -> list[Position]:
        """A repair publishes only its pause. No value ends that."""
        self._killer.step(self._phase, is_last=self._phase is not Phase.PAUSED or records[0].value is None)
        positions = await self._bus.publish(records)
        if self._phase is Phase.BEFORE_PAUSE:
            self._phase = Phase.PAUSED
        return positions

    async def reset_offsets(self, *arguments: Any, state: Iterable[State], **options: Any) -> None:
        self._killer.step(self._phase, is_last=True)
        with self._observe_transactions():
            await self._bus.reset_offsets(*arguments, state=self._iterate_pages(list(state)), **options)
        self._phase = Phase.BEFORE_RESUME

    def _iterate_pages(self, pages: list[State]) -> Iterator[State]:
        for index, page in enumerate(pages):
            if index:
                self._killer.step(Phase.BETWEEN_WRITES, is_last=index == len(pages) - 1)
            yield page

    @contextlib.contextmanager
    def _observe_transactions(self) -> Iterator[None]:
        """Only those of the repair's task count. A killed repair leaves its transaction open."""
        end = TransactionManager.end
        task = asyncio.current_task()

        async def end_unless_killed(manager: TransactionManager, *, commits: bool) -> None:
            try:
                if commits and asyncio.current_task() is task:
                    self._killer.step(Phase.IN_TRANSACTION)
            except Killed:
                manager.is_open = False
                raise
            await end(manager, commits=commits)

        with mock.patch.object(TransactionManager, "end", end_unless_killed):
            yield
