"""`SyncHarness`: a `Harness` for tests that are not `async`, such as those with the test client of a web framework."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Coroutine
from types import TracebackType
from typing import Any, Concatenate, Self

from sixfold import errors
from sixfold.client import hosting, sync_client
from sixfold.client.async_client import Client
from sixfold.telemetry import logs
from sixfold.testing.harness import Harness


def _make_sync[**P, T](
    method: Callable[Concatenate[Harness, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[SyncHarness, P], T]:
    @functools.wraps(method)
    def call(self: SyncHarness, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return self.run(lambda harness: method(harness, *args, **kwargs))

    return call


class SyncHarness:
    """Runs a `Harness` in a thread. It has the same arguments, and its methods need no `await`.

    For example::

        with SyncHarness(app) as harness, TestClient(api) as http:
            http.post("/orders", json={"order_id": "1"})
            harness.until_idle()
            assert harness.emitted(OrderAccepted) == [OrderAccepted(order_id="1")]
    """

    def __init__(self, *args: Any, **options: Any) -> None:
        self._harness = harness = Harness(*args, **options)
        self._thread: sync_client.LoopThread | None = None
        self.clock = harness.clock
        self.keys = harness.keys
        self.client = sync_client.SyncClient(self._open_client)
        """Publishes, requests and reads tables as the synchronous client of an app does."""

    def __enter__(self) -> Self:
        sync_client.require_no_event_loop("SyncHarness", "use `async with Harness(…)` in an async test")
        logs.forward_to_stdlib()  # the test runner of Django does not capture standard output
        self._thread = sync_client.LoopThread("sixfold-harness")
        try:
            self.run(Harness.__aenter__)
        except BaseException:
            self._close_thread()
            raise
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        try:
            self.run(lambda harness: harness.__aexit__(kind, error, trace))
        finally:
            self._close_thread()

    def run[T](self, operation: Callable[[Harness], Coroutine[Any, Any, T]]) -> T:
        """Runs `operation(harness)` in the event loop of the functions, and returns its result."""
        return sync_client.wait_for_result(self._require_thread().submit(operation(self._harness)))

    publish = _make_sync(Harness.publish)
    publish_records = _make_sync(Harness.publish_records)
    until_idle = _make_sync(Harness.until_idle)
    advance = _make_sync(Harness.advance)
    emitted = _make_sync(Harness.emitted)
    records = _make_sync(Harness.records)
    table = _make_sync(Harness.table)
    dead_letters = _make_sync(Harness.dead_letters)
    stop = _make_sync(Harness.stop)

    def start(self) -> None:
        """Starts the functions' workers. Needed only after `stop`."""

        async def start(harness: Harness) -> None:
            harness.start()

        self.run(start)

    def _open_client(self) -> contextlib.AbstractAsyncContextManager[Client]:
        self._require_thread()
        harness = self._harness
        location = (harness.data_dir, harness.bus.url)
        return harness.open_client(hosting.ClientSpec("test", harness.event_classes, lambda: location))

    def _require_thread(self) -> sync_client.LoopThread:
        if self._thread is None:
            raise errors.UsageError("the harness is not open; use it inside `with SyncHarness(…) as harness:`")
        return self._thread

    def _close_thread(self) -> None:
        self._require_thread().close()
        self._thread = None
