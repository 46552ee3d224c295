"""`DaemonThread`: for calls that block, and may never return."""

from __future__ import annotations

import asyncio
import queue
import threading
from collections.abc import Callable
from concurrent import futures
from typing import Any


class DaemonThread:
    """Runs calls in one daemon thread. A `ThreadPoolExecutor` would keep the process alive while a call hangs."""

    def __init__(self, name: str) -> None:
        self._calls: queue.SimpleQueue[tuple[futures.Future[Any], Callable[[], Any]] | None] = queue.SimpleQueue()
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)

    def call(self, target: Callable[..., Any], *arguments: Any) -> asyncio.Future[Any]:
        """Queues the call immediately."""
        if self._thread.ident is None:
            self._thread.start()
        future: futures.Future[Any] = futures.Future()
        self._calls.put((future, lambda: target(*arguments)))
        return asyncio.wrap_future(future)

    def stop(self) -> None:
        """Ends the thread after the queued calls."""
        self._calls.put(None)

    def _run(self) -> None:
        for future, call in iter(self._calls.get, None):
            if future.set_running_or_notify_cancel():
                try:
                    future.set_result(call())
                except StopIteration:  # an asyncio future cannot hold it
                    future.set_exception(RuntimeError("StopIteration was raised"))
                except BaseException as error:
                    future.set_exception(error)
