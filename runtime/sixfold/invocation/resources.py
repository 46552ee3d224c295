"""The life cycle of the resources that functions declare with `resources=`: connections, pools and clients.

Each resource has a task that opens it, waits, and closes it. So a context manager is entered and left in the same task,
as task groups require. The plain parts of an opener run in one thread of its own, so they may block.
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import os
import sqlite3
import threading
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from typing import Any

import structlog

from sixfold import errors, tracebacks
from sixfold.concurrency.daemon_thread import DaemonThread
from sixfold.concurrency.waits import Wait
from sixfold.declaration.functions import AnyFunction, Opener, format_callable, is_async
from sixfold.declaration.handler_types import accepts_arguments
from sixfold.process import Process
from sixfold.telemetry import logs

SLOW_S = 5.0
"""An opener that takes longer is logged."""
CLOSE_TIMEOUT_S = 10.0

_NOT_ENTERED = (
    *(asyncio.Lock, asyncio.Semaphore, asyncio.Condition),
    *(type(threading.Lock()), type(threading.RLock()), threading.Semaphore, threading.Condition),
    sqlite3.Connection,
)
"""Context managers whose block is a critical section or a transaction, and not their lifetime."""


class ResourceError(errors.SixfoldError):
    """A resource cannot be opened or closed, or is not open. The message names its opener, and has no secret."""


class UndeclaredResourceError(errors.DeclarationError):
    """A handler used a resource that its function does not list in `resources=`."""


class FunctionResources:
    """The declared resources of a process. Get it with `process.resources.get(FunctionResources)`."""

    def __init__(self, process: Process) -> None:
        self._process = process
        self._holders: dict[Opener, _Holder] = {}
        """In the order in which they were opened."""
        self.replacements: Mapping[Opener, Any] = {}
        """Objects that stand in for resources. Their openers are not called, and they are not closed."""

    async def open(self, functions: Iterable[AnyFunction], timeout_s: float) -> None:
        """Opens the resources of `functions` that are not open yet, one after another.

        Raises ResourceError if one fails or takes more than `timeout_s`. The others stay open until `close`.
        """
        for opener in (opener for function in functions for opener in function.resources):
            if opener in self.replacements:
                continue
            holder = self._holders.get(opener)
            if holder is None or holder.has_ended:
                self._holders.pop(opener, None)
                holder = self._holders[opener] = _Holder(opener, self._process)
            await holder.wait_until_open(timeout_s)

    def get(self, function: AnyFunction, opener: Opener) -> Any:
        """Returns an open resource of `function`, in any thread. Raises UndeclaredResourceError and ResourceError."""
        if opener not in function.resources:
            declared = ", ".join(map(format_callable, function.resources)) or "none"
            raise UndeclaredResourceError(
                f"{function.name} used the resource {format_callable(opener)}, but declares {declared}; add it to "
                "resources="
            )
        if opener in self.replacements:
            return self.replacements[opener]
        holder = self._holders.get(opener)
        if holder is None or not holder.is_open:
            raise ResourceError(f"{function.name} used the resource {format_callable(opener)}, which is closed")
        return holder.value

    async def close(self) -> None:
        """Closes all resources, newest first. Logs each failure, and raises the first as ResourceError at the end."""
        failures = []
        while self._holders:
            _, holder = self._holders.popitem()
            try:
                await holder.close()
            except ResourceError as error:
                structlog.get_logger().error("a resource was not closed", action="resource.failed", reason=str(error))
                failures.append(error)
        if failures:
            raise failures[0]


@contextlib.asynccontextmanager
async def open_resources(process: Process, functions: Sequence[AnyFunction], timeout_s: float) -> AsyncIterator[bool]:
    """Keeps the resources of `functions` open during the block. Yields False if the process is asked to stop first.

    Raises ResourceError if one cannot be opened or closed, after it has closed the others.
    """
    resources = await process.resources.get(FunctionResources)

    async def open_all() -> bool:
        await resources.open(functions, timeout_s)
        return True

    try:
        has_resources = any(function.resources for function in functions)
        yield not has_resources or bool(await process.unless_stopped(open_all()))
    except BaseException:
        with contextlib.suppress(ResourceError):  # it is logged, and must not replace the cause
            await resources.close()
        raise
    await resources.close()


class _Holder:
    """One resource, with the task that opens and closes it."""

    def __init__(self, opener: Opener, process: Process) -> None:
        self.value: Any = None
        self.is_open = False
        self._has_opened = False
        self._opener = opener
        self._name = format_callable(opener)
        self._error: ResourceError | None = None
        self._opener_ended = asyncio.Event()
        """Set when the resource is open, or will never be."""
        self._closing = asyncio.Event()
        self._thread = DaemonThread(f"resource {self._name}")
        self._task = asyncio.create_task(self._hold(process), name=f"resource {self._name}")

    @property
    def has_ended(self) -> bool:
        return self._opener_ended.is_set() and not self.is_open

    async def wait_until_open(self, timeout_s: float) -> None:
        if not self._opener_ended.is_set():
            with Wait(f"opening the resource {self._name}"):
                await self._wait_for_opener(timeout_s)
        if not self.is_open:
            raise self._error or ResourceError(f"cannot open the resource {self._name}: it was cancelled")

    async def _wait_for_opener(self, timeout_s: float) -> None:
        log = structlog.get_logger().bind(resource=self._name, timeout_s=timeout_s)
        warning = asyncio.get_running_loop().call_later(
            SLOW_S, lambda: log.warning("a resource is still being opened", action="resource.waiting")
        )
        try:
            async with asyncio.timeout(timeout_s):
                await self._opener_ended.wait()
        except TimeoutError:
            self._error = ResourceError(
                f"cannot open the resource {self._name}: it is not ready after {timeout_s:g} s; check the address that "
                "it connects to, or raise SIXFOLD_OPEN_TIMEOUT_S"
            )
            self._task.cancel()
            self._opener_ended.set()
        finally:
            warning.cancel()

    async def close(self) -> None:
        self._closing.set()
        if not self._opener_ended.is_set():
            self._task.cancel()
        await asyncio.wait([self._task], timeout=CLOSE_TIMEOUT_S)
        if not self._task.done():
            self._task.cancel()
            raise ResourceError(f"cannot close the resource {self._name}: it did not end within {CLOSE_TIMEOUT_S:g} s")
        if self._has_opened and self._error is not None:
            raise self._error

    async def _hold(self, process: Process) -> None:
        action = "open"
        try:
            async with contextlib.AsyncExitStack() as stack:
                self.value = await self._enter(stack, process)
                action = "close"
                self.is_open = self._has_opened = True
                self._opener_ended.set()
                try:
                    await self._closing.wait()
                except asyncio.CancelledError:  # by the resource's own task group, or at the end of the event loop
                    action = "keep"
                    raise
                finally:
                    self.is_open = False
        except (Exception, SystemExit) as error:
            # The error is not chained, because its message may have a password.
            location = tracebacks.locate_user_code(error)
            reason = logs.hide_secrets(_describe(error), os.environ) + (f" ({location})" if location else "")
            self._error = self._error or ResourceError(f"cannot {action} the resource {self._name}: {reason}")
            if action == "keep":
                structlog.get_logger().error("a resource has ended", action="resource.failed", reason=str(self._error))
                if process.replace is None:  # its events are not at fault, and must not become dead letters
                    process.stopping.set()
                else:
                    process.replace(str(self._error))
        finally:
            self._thread.stop()
            self._opener_ended.set()

    async def _enter(self, stack: contextlib.AsyncExitStack, process: Process) -> Any:
        """Calls the opener and returns its resource. Adds to `stack` what closes it."""
        opener = self._opener
        arguments = () if accepts_arguments(opener, 0) else (process,)
        value = opener(*arguments) if is_async(opener) else await self._thread.call(opener, *arguments)
        if inspect.isasyncgen(value):
            return await stack.enter_async_context(contextlib.asynccontextmanager(lambda: value)())
        if inspect.isgenerator(value):
            return await self._enter_in_thread(stack, contextlib.contextmanager(lambda: value)())

        is_entered = not isinstance(value, _NOT_ENTERED)
        if inspect.isawaitable(value) and not isinstance(value, contextlib.AbstractAsyncContextManager):
            value = await value
            # What `await connect()` returns is open already. Some libraries fail if it is also entered.
            is_entered = not isinstance(value, _NOT_ENTERED) and _find_close(value) is None
        if is_entered and isinstance(value, contextlib.AbstractAsyncContextManager):
            entered = await stack.enter_async_context(value)
        elif is_entered and isinstance(value, contextlib.AbstractContextManager):
            entered = await self._enter_in_thread(stack, value)
        else:
            if (close := _find_close(value)) is not None:
                stack.push_async_callback(self._call_close, close)
            return value
        return value if entered is None else entered

    async def _enter_in_thread(
        self, stack: contextlib.AsyncExitStack, manager: contextlib.AbstractContextManager[Any]
    ) -> Any:
        value = await self._thread.call(manager.__enter__)
        stack.push_async_callback(self._thread.call, manager.__exit__, None, None, None)
        return value

    async def _call_close(self, close: Callable[[], Any]) -> None:
        """Calls `close` where the resource was created: in the event loop, or in its thread."""
        result = close() if is_async(self._opener) else await self._thread.call(close)
        if inspect.isawaitable(result):
            await result


def _find_close(value: object) -> Callable[[], Any] | None:
    methods = (getattr(value, name, None) for name in ("aclose", "close"))
    return next(filter(callable, methods), None)


def _describe(error: BaseException) -> str:
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return f"{type(error).__name__}: {errors.get_message(error)}"
