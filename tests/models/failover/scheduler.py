"""Processes of an operating system on one simulated loop. They can be paused and killed, as by signals."""

from __future__ import annotations

import asyncio
import contextvars
from collections.abc import Callable, Coroutine
from typing import Any

_CURRENT: contextvars.ContextVar[TaskGroup | None] = contextvars.ContextVar("task group", default=None)


class TaskGroup:
    """The tasks of one process, including those that they create."""

    def __init__(self) -> None:
        self.is_killed = False
        self.deferred: list[tuple[Callable[..., object], tuple[object, ...], contextvars.Context]] = []
        """Callbacks that became ready while the process was paused."""
        self.pauses = 0

    def spawn[T](self, coroutine: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        context = contextvars.copy_context()
        context.run(_CURRENT.set, self)
        return asyncio.create_task(coroutine, context=context)

    def pause(self) -> None:
        self.pauses += 1

    def resume(self) -> None:
        self.pauses -= 1
        deferred, self.deferred = self.deferred, []
        for callback, arguments, context in deferred:
            asyncio.get_running_loop().call_soon(callback, *arguments, context=context)

    def kill(self) -> None:
        """Pauses the process for good. Unlike after a cancellation, no `finally` block runs."""
        self.is_killed = True
        self.pause()


class Scheduler:
    """Holds back the callbacks of paused processes on the running loop."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._call_soon = self._loop.call_soon
        vars(self._loop)["call_soon"] = self._call_soon_unless_paused
        self._paused: dict[TaskGroup, None] = {}

    def _call_soon_unless_paused(
        self, callback: Callable[..., object], *arguments: object, context: contextvars.Context | None = None
    ) -> object:
        if context is None or (group := context.get(_CURRENT)) is None or not group.pauses:
            return self._call_soon(callback, *arguments, context=context)
        self._paused[group] = None
        group.deferred.append((callback, arguments, context))
        return None

    async def close(self) -> None:
        """Cancels all other tasks, also those of paused and killed processes."""
        del self._loop.call_soon
        for group in self._paused:
            group.resume()
        while tasks := asyncio.all_tasks() - {asyncio.current_task()}:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)


class Signal:
    """Wakes the tasks that wait for a condition."""

    def __init__(self) -> None:
        self._event = asyncio.Event()

    def notify(self) -> None:
        self._event.set()
        self._event.clear()

    async def wait_until(self, condition: Callable[[], object]) -> None:
        while not condition():
            await self._event.wait()


class Switch:
    """A fault that is on while at least one cause lasts."""

    def __init__(self) -> None:
        self._causes = 0
        self._changed = Signal()

    def __bool__(self) -> bool:
        return self._causes > 0

    def turn_on(self) -> None:
        self._causes += 1

    def turn_off(self) -> None:
        self._causes -= 1
        self._changed.notify()

    async def wait_until_off(self) -> None:
        await self._changed.wait_until(lambda: not self._causes)
