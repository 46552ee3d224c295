"""Treats Django's connections around a call as Django does around a request. It never imports Django.

Each thread has its own connections, and only that thread can close them, or return them to their pool.
"""

from __future__ import annotations

import contextlib
import sys
import threading
from collections.abc import Callable
from typing import Any

PERSISTENT_THREADS_MAX = 10
"""So many threads of a process may keep connections for `CONN_MAX_AGE`. One workflow alone has up to 100 threads."""

_permits = threading.Semaphore(PERSISTENT_THREADS_MAX)
_thread = threading.local()


def call_as_request[T](target: Callable[..., T], *arguments: Any) -> T:
    """Calls `target`. Before and after, closes the connections of this thread that are broken or too old."""
    close_old_connections()
    try:
        return target(*arguments)
    finally:
        close_old_connections()


class _PersistentConnections:
    """The connections that a thread keeps between calls. The thread's end closes them, and releases its permit."""

    def __init__(self) -> None:
        self.connections: list[Any] = []
        self._thread_id = threading.get_ident()

    def __del__(self) -> None:
        if threading.get_ident() == self._thread_id:  # after a fork, they belong to the parent
            _permits.release()
            for connection in self.connections:
                connection.close()


def close_old_connections() -> None:
    """Does what Django does between two requests."""
    db: Any = sys.modules.get("django.db")
    if not hasattr(db, "close_old_connections") or not sys.modules["django.conf"].settings.configured:
        return
    with contextlib.suppress(db.Error):  # a failed close must not repeat a call that has succeeded
        db.reset_queries()
        db.close_old_connections()
        connections = db.connections.all(initialized_only=True)
        if all(connection.connection is None for connection in connections):
            return
        if not hasattr(_thread, "persistent") and _permits.acquire(blocking=False):
            _thread.persistent = _PersistentConnections()
        if hasattr(_thread, "persistent"):
            _thread.persistent.connections = connections
        else:
            db.connections.close_all()
