"""A client for code without an event loop, such as Django views and scripts. It runs a `Client` in a thread.

Before a fork, each client finishes its calls, closes its connection and ends its thread. So the child inherits no
socket, no lock and no ownership of the embedded log. Both processes connect again at their next call.
"""

from __future__ import annotations

import asyncio
import atexit
import contextlib
import datetime
import math
import os
import threading
from collections.abc import Awaitable, Callable, Coroutine
from concurrent.futures import Future, ThreadPoolExecutor
from typing import TYPE_CHECKING, Any, Self, overload

import msgspec

from sixfold import errors, publisher
from sixfold.bus.base import BusUnavailableError, Position
from sixfold.client.async_client import Client
from sixfold.client.sync_handle import SyncRunHandle
from sixfold.concurrency.tasks import cancel_and_wait
from sixfold_events import AnyEvent

if TYPE_CHECKING:
    from sixfold.declaration.functions import AnyFunction
    from sixfold.state.queries import PartitionWindow, ReadOnlyTable, ReadOnlyWindows
    from sixfold.state.windows import OpenWindow, Spec
    from sixfold.workflows.client import Resumption
    from sixfold.workflows.declaration import Workflow
    from sixfold.workflows.store import RunInfo, Status

ClientOpener = Callable[[], contextlib.AbstractAsyncContextManager[Client]]


class ClientTimeoutError(BusUnavailableError, TimeoutError):
    """A call of a `SyncClient` did not end in time. Events that it published may or may not be stored."""


def require_no_event_loop(name: str, advice: str) -> None:
    """Raises UsageError if this thread runs an event loop, which a call of `name` would block."""
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return
    raise errors.UsageError(f"{name} was called in a running event loop, which it would block; {advice}")


class LoopThread:
    """A thread with an event loop that runs coroutines for threads without one."""

    def __init__(self, name: str) -> None:
        self._loop = asyncio.new_event_loop()
        self._executor = ThreadPoolExecutor(thread_name_prefix=name)
        self._loop.set_default_executor(self._executor)
        self._thread = threading.Thread(target=self._loop.run_forever, name=name, daemon=True)
        self._thread.start()

    def submit[T](self, coroutine: Coroutine[Any, Any, T]) -> Future[T]:
        """Starts `coroutine` in the thread. Coroutines start in the order of the calls."""
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop)

    def close(self) -> None:
        """Cancels the remaining tasks and ends the thread. It starts no thread, so it also works at exit."""
        self.submit(self._cancel_tasks()).result()
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._executor.shutdown()
        self._loop.close()

    async def _cancel_tasks(self) -> None:
        tasks = asyncio.all_tasks() - {asyncio.current_task()}
        await cancel_and_wait(*tasks)
        await self._loop.shutdown_asyncgens()


def wait_for_result[T](future: Future[T]) -> T:
    """Returns the result of `future`. Cancels it if the wait is interrupted, for example by Ctrl-C."""
    try:
        return future.result()
    finally:
        future.cancel()


class _Connection:
    """A `Client` in its own thread. The first call opens it; if that fails, the next call tries again."""

    def __init__(self, open_client: ClientOpener) -> None:
        self.thread = LoopThread("sixfold-client")
        self.pid = os.getpid()
        self._open_client = open_client
        self._client: Client | None = None
        self._open_lock = asyncio.Lock()
        self._stack = contextlib.AsyncExitStack()
        self._calls: set[asyncio.Task[Any]] = set()

    async def call[T](self, operation: Callable[[Client], Awaitable[T]], timeout_s: float, has_own_timeout: bool) -> T:
        task = asyncio.current_task()
        assert task is not None
        self._calls.add(task)
        task.add_done_callback(self._calls.discard)
        consequence = "no connection to the bus; nothing was published"
        try:
            async with asyncio.timeout(timeout_s) as timeout:
                async with self._open_lock:
                    if self._client is None:
                        self._client = await self._stack.enter_async_context(self._open_client())
                consequence = "no response from the bus; published events may or may not be stored"
                if has_own_timeout:
                    timeout.reschedule(None)
                return await operation(self._client)
        except TimeoutError:
            if not timeout.expired():
                raise
            raise ClientTimeoutError(f"after {timeout_s:g} s, {consequence}. Check it with `sixfold doctor`") from None

    def close(self) -> None:
        """Waits for the submitted calls, which all have a timeout. Then closes the client and ends the thread."""
        try:
            self.thread.submit(self._close_client()).result()
        finally:
            self.thread.close()

    async def _close_client(self) -> None:
        if self._calls:
            await asyncio.wait(self._calls)
        await self._stack.aclose()


_connections: dict[SyncClient, _Connection] = {}
_lock = threading.RLock()
"""Guards `_connections`. It is held during a fork, so that no thread connects meanwhile."""


def _close_all() -> None:
    with _lock, contextlib.ExitStack() as stack:
        while _connections:
            _, connection = _connections.popitem()
            if connection.pid == os.getpid():
                stack.callback(connection.close)


async def disconnect_all() -> None:
    """Closes the connections of all synchronous clients. The caller's event loop continues to serve their requests."""
    if _connections:
        await asyncio.to_thread(_close_all)


def _before_fork() -> None:
    _lock.acquire()
    _close_all()


def _after_fork_in_child() -> None:
    global _lock
    _lock = threading.RLock()


# Hooks run in the reverse order of their registration. `logging` and `ThreadPoolExecutor` are already imported, so their
# hooks take their locks after the clients were closed.
os.register_at_fork(before=_before_fork, after_in_parent=lambda: _lock.release(), after_in_child=_after_fork_in_child)
atexit.register(_close_all)


class SyncClient:
    """The methods of `Client` for code without an event loop. `App.sync_client` returns it.

    All threads can share it. It connects at the first call, and closes its connection at exit. Each call raises
    ClientTimeoutError after `timeout_s`, and UsageError in a thread that runs an event loop.
    """

    def __init__(self, open_client: ClientOpener, *, timeout_s: float = 30.0) -> None:
        self._open_client = open_client
        self._timeout_s = _validate_timeout(timeout_s)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def close(self) -> None:
        """Waits for the calls of other threads, and closes the connection. A later call connects again."""
        with _lock:
            if (connection := self._get_connection()) is not None:
                del _connections[self]
                connection.close()

    def publish(
        self,
        *events: Any,
        topic: str | None = None,
        key: object = msgspec.UNSET,
        headers: publisher.Headers | None = None,
        origin: datetime.datetime | None = None,
        event_id: str | None = None,
    ) -> list[Position]:
        """Publishes `events`, and returns their positions once they are stored. Nothing stays in a buffer."""
        return self._call(
            lambda client: client.publish(
                *events, topic=topic, key=key, headers=headers, origin=origin, event_id=event_id
            )
        )

    def read(self, source: str | type[AnyEvent], value_type: object = Any) -> list[Any]:
        """Like `Client.read`."""
        return self._call(lambda client: client.read(source, value_type))

    def request(self, event: AnyEvent, *, timeout_s: float | None = None) -> Any:
        """Publishes `event` and returns the reply of a function. Raises the errors of `Client.request`.

        `timeout_s` limits the wait for the reply. The default is the timeout of the client.
        """
        reply_s = self._select_timeout(timeout_s)
        return self._call(lambda client: client.request(event, timeout_s=reply_s), has_own_timeout=True)

    @overload
    def table[T](
        self, function: AnyFunction, name: str, value_type: type[T], *, partition: int | None = None
    ) -> SyncReadOnlyTable[T]: ...

    @overload
    def table(
        self, function: AnyFunction, name: str, value_type: object = ..., *, partition: int | None = None
    ) -> SyncReadOnlyTable[Any]: ...

    def table(
        self, function: AnyFunction, name: str, value_type: object = Any, *, partition: int | None = None
    ) -> SyncReadOnlyTable[Any]:
        """Like `Client.table`. It does not connect, so a module can call it at import."""
        return SyncReadOnlyTable(
            lambda read: self._call(lambda client: read(client.table(function, name, value_type, partition=partition)))
        )

    def window(self, function: AnyFunction, spec: Spec, *, partition: int | None = None) -> SyncReadOnlyWindows:
        """Like `Client.window`. It does not connect."""
        return SyncReadOnlyWindows(
            lambda read: self._call(lambda client: read(client.window(function, spec, partition=partition)))
        )

    def start[E, T](self, workflow: Workflow[E, T], event: E) -> SyncRunHandle[T]:
        """Like `Client.start`."""
        handle = self._call(lambda client: client.start(workflow, event))
        return SyncRunHandle(self._call, self._select_timeout, workflow, handle.id, handle.sent)

    def get_run[T](self, workflow: Workflow[Any, T], run_id: str) -> SyncRunHandle[T]:
        """Like `Client.get_run`. It does not connect."""
        return SyncRunHandle(self._call, self._select_timeout, workflow, run_id)

    def list_runs(
        self,
        workflow: Workflow[Any, Any],
        *,
        status: Status | None = None,
        prefix: str = "",
        after: str | None = None,
        limit: int = 100,
    ) -> list[RunInfo]:
        """Like `Client.list_runs`."""
        return self._call(
            lambda client: client.list_runs(workflow, status=status, prefix=prefix, after=after, limit=limit)
        )

    def resume_failed_runs(
        self, workflow: Workflow[Any, Any], *, since: datetime.datetime, until: datetime.datetime | None = None
    ) -> list[Resumption]:
        """Like `Client.resume_failed_runs`."""
        return self._call(lambda client: client.resume_failed_runs(workflow, since=since, until=until))

    def _select_timeout(self, timeout_s: float | None) -> float:
        return self._timeout_s if timeout_s is None else _validate_timeout(timeout_s)

    def _call[T](self, operation: Callable[[Client], Awaitable[T]], *, has_own_timeout: bool = False) -> T:
        require_no_event_loop("the synchronous client", "use `async with app.client()`, or asyncio.to_thread")
        with _lock:
            connection = self._get_connection()
            if connection is None:
                connection = _connections[self] = _Connection(self._open_client)
            future = connection.thread.submit(connection.call(operation, self._timeout_s, has_own_timeout))
        return wait_for_result(future)

    def _get_connection(self) -> _Connection | None:
        connection = _connections.get(self)
        if connection is not None and connection.pid != os.getpid():
            raise errors.UsageError(
                f"the client was connected in process {connection.pid}, which forked without Python's fork hooks; call "
                "client.close() before the fork, or load the application after it (uWSGI: lazy-apps)"
            )
        return connection


def _validate_timeout(timeout_s: float) -> float:
    if not isinstance(timeout_s, int | float) or not 0 < timeout_s < math.inf:
        raise errors.UsageError(f"timeout_s={timeout_s!r}, expected a finite number of seconds above 0")
    return timeout_s


class SyncReadOnlyTable[T]:
    """The committed rows of a function's table. `SyncClient.table` returns it."""

    def __init__(self, call: Callable[[Callable[[ReadOnlyTable[T]], Awaitable[Any]]], Any]) -> None:
        self._call = call

    @overload
    def get(self, key: str) -> T | None: ...

    @overload
    def get[D](self, key: str, default: D) -> T | D: ...

    def get(self, key: str, default: Any = None) -> Any:
        """Like `ReadOnlyTable.get`."""
        return self._call(lambda table: table.get(key, default))

    def scan(self, prefix: str = "", *, after: str | None = None, limit: int | None = None) -> list[tuple[str, T]]:
        """Like `ReadOnlyTable.scan`."""
        rows: list[tuple[str, T]] = self._call(lambda table: table.scan(prefix, after=after, limit=limit))
        return rows


class SyncReadOnlyWindows:
    """The open windows of a function. `SyncClient.window` returns it."""

    def __init__(self, call: Callable[[Callable[[ReadOnlyWindows], Awaitable[list[Any]]]], list[Any]]) -> None:
        self._call = call

    def get(self, key: str) -> list[OpenWindow]:
        """Like `ReadOnlyWindows.get`."""
        return self._call(lambda windows: windows.get(key))

    def list_windows(self, prefix: str = "", *, limit: int | None = None) -> list[PartitionWindow]:
        """Like `ReadOnlyWindows.list_windows`."""
        return self._call(lambda windows: windows.list_windows(prefix, limit=limit))
