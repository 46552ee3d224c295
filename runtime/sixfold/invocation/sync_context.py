"""`SyncContext` and `SyncBatchContext`: the second argument of a plain `def` handler.

Such a handler runs in a thread. It reads a local row itself. For other rows, it waits for the event loop. A thread cannot
be cancelled, so it may outlive its attempt. Its `Portal` is closed then, and its `Effects` are never committed.
"""

from __future__ import annotations

import asyncio
import datetime
import threading
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from concurrent import futures
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from typing import Any, overload

import msgspec

from sixfold import errors
from sixfold.declaration.functions import AnyFunction, Opener
from sixfold.errors import AttemptEndedError
from sixfold.invocation.context import BaseBatchContext, BaseContext
from sixfold.invocation.effects import BatchEffects, Effects
from sixfold.invocation.resources import FunctionResources
from sixfold.state import windows
from sixfold.state.table import Table
from sixfold.state.window_store import UnreadRowError
from sixfold_events.classes.event import KeyValue


class Portal:
    """Gives the thread of one attempt access to the event loop and to resources. Create and close it in the loop."""

    def __init__(self, resources: FunctionResources) -> None:
        self._resources = resources
        self._loop = asyncio.get_running_loop()
        self._loop_thread = threading.get_ident()
        self._lock = threading.Lock()
        self.windows_lock = threading.Lock()
        """Held while windows are opened, so that two threads of a handler get the same ones."""
        self._pending: set[futures.Future[Any]] = set()
        self._is_closed = False

    def call[T](self, target: Callable[..., Coroutine[Any, Any, T]], *arguments: Any, **options: Any) -> T:
        """Runs `target` in the event loop, and waits for its result. Raises AttemptEndedError."""
        if threading.get_ident() == self._loop_thread:
            raise errors.DeclarationError(
                "the context of a plain handler was used in the event loop; define the handler with `async def`"
            )
        with self._lock:
            self.check_open()
            future = asyncio.run_coroutine_threadsafe(target(*arguments, **options), self._loop)
            self._pending.add(future)
        try:
            return future.result()
        except futures.CancelledError:
            raise AttemptEndedError from None
        finally:
            with self._lock:
                self._pending.discard(future)

    def get_resource(self, function: AnyFunction, opener: Opener) -> Any:
        """Returns a resource of `function`. Raises AttemptEndedError, and the errors of `FunctionResources.get`."""
        self.check_open()
        return self._resources.get(function, opener)

    def check_open(self) -> None:
        """Raises AttemptEndedError if the attempt has ended."""
        if self._is_closed:
            raise AttemptEndedError

    def close(self) -> None:
        """Ends the attempt: cancels the calls for which the thread waits, and rejects later ones."""
        with self._lock:
            self._is_closed = True
            for future in self._pending:
                future.cancel()


class SyncTable[T](msgspec.Struct, eq=False):
    """A `Table` for plain handlers. It has the same methods, without `await`."""

    name: str
    _table: Table[T]
    _portal: Portal

    @overload
    def get(self, key: KeyValue) -> T | None: ...

    @overload
    def get(self, key: KeyValue, default: T) -> T: ...

    @overload
    def get[D](self, key: KeyValue, default: D) -> T | D: ...

    def get(self, key: KeyValue, default: Any = None) -> Any:
        """See `Table.get`."""
        self._portal.check_open()
        return self._table._get_in_thread(key, default, self._portal.call)  # noqa: SLF001 (handlers must not see it)

    def scan(
        self, prefix: KeyValue = "", *, after: KeyValue | None = None, limit: int | None = None
    ) -> list[tuple[str, T]]:
        """See `Table.scan`."""
        return self._portal.call(self._table.scan, prefix, after=after, limit=limit)

    def put(self, key: KeyValue, value: T, *, ttl_s: float | datetime.timedelta | None = None) -> None:
        """See `Table.put`."""
        self._portal.check_open()
        self._table.put(key, value, ttl_s=ttl_s)

    def delete(self, key: KeyValue) -> None:
        """See `Table.delete`."""
        self._portal.check_open()
        self._table.delete(key)


class SyncWindow[A = Any]:
    """A `Window` for plain handlers. It has the same methods, without `await`."""

    def __init__(self, window: windows.Window[A], portal: Portal) -> None:
        self._window = window
        self._changes = window._changes  # noqa: SLF001 (handlers must not see it)
        self._portal = portal

    def add(self, key: KeyValue, at_ms: windows.Time, value: Any) -> A:
        """See `Window.add`."""
        with self._changes.store.thread_lock:
            self._portal.check_open()
            self._changes.pending_adds += 1
            try:
                return self._window._add_nowait(key, at_ms, value)  # type: ignore[no-any-return]  # noqa: SLF001
            except UnreadRowError:
                pass
            finally:
                self._changes.pending_adds -= 1
            return self._portal.call(self._window.add, key, at_ms, value)

    def get(self, key: KeyValue) -> list[windows.OpenWindow[A]]:
        """See `Window.get`."""
        with self._changes.store.thread_lock:
            return self._portal.call(self._window.get, key)


class SyncResources:
    """The method `resource` of the contexts."""

    __slots__ = ()

    @overload
    def resource[T](self, opener: Callable[..., AbstractAsyncContextManager[T]]) -> T: ...

    @overload
    def resource[T](self, opener: Callable[..., AbstractContextManager[T]]) -> T: ...

    @overload
    def resource[T](self, opener: Callable[..., AsyncIterator[T] | Iterator[T] | Coroutine[Any, Any, T]]) -> T: ...

    @overload
    def resource[T](self, opener: Callable[..., T]) -> T: ...

    def resource(self: Any, opener: Opener) -> Any:
        """Returns the resource of `opener`. Raises UndeclaredResourceError unless `resources=` lists it."""
        return _require_portal(self._portal, self.function).get_resource(self.function, opener)


class SyncContext(BaseContext, SyncResources):
    """The second argument of a plain `def` handler. It is like `Context`, without `await`.

    After a timeout, its tables, windows, `resource` and all changes raise AttemptEndedError.
    """

    _portal: Portal | None = None
    """None in the child process of a CPU-bound handler."""

    @overload
    def table[T](self, name: str, value_type: type[T]) -> SyncTable[T]: ...

    @overload
    def table(self, name: str, value_type: object = ...) -> SyncTable[Any]: ...

    def table(self, name: str, value_type: object = Any) -> SyncTable[Any]:
        """See `Context.table`."""
        table = self._open_table(name, value_type)
        return SyncTable(name, table, _require_portal(self._portal, self._effects.function))

    def window[A](self, spec: windows.SpecOf[A]) -> SyncWindow[A]:
        """See `Context.window`."""
        portal = _require_portal(self._portal, self.function)
        with portal.windows_lock:
            return SyncWindow(self._open_window(spec), portal)


class SyncBatchContext(BaseBatchContext[SyncContext], SyncResources):
    """The second argument of a plain `def` handler with `batch=`. It is like `BatchContext`, without `await`."""

    def __init__(self, effects: BatchEffects, portal: Portal | None = None) -> None:
        super().__init__(effects)
        self._portal = portal

    def _create_context(self, effects: Effects) -> SyncContext:
        return SyncContext(effects, self._portal)


def _require_portal(portal: Portal | None, function: AnyFunction) -> Portal:
    if portal is None:
        raise errors.DeclarationError(
            f"{function.name} has cpu_bound=True, so its handler runs in another process and has no resources; load "
            "what it needs in its module, or in a function with @functools.cache"
        )
    return portal
