"""The server of the embedded log. It runs in a thread of the one process that owns the log.

The thread has its own event loop, the open SQLite file and the socket. So a handler that blocks the main event loop
does not block all other processes. The server holds the log's file lock as long as it runs.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import sys
import threading
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import apsw
import msgspec
import structlog
import uvloop

from sixfold.bus.base import BusUnavailableError
from sixfold.bus.embedded import OWNER_SOCKET, TOKEN_SOCKET, Settings, get_socket_path
from sixfold.bus.embedded.broker import Broker
from sixfold.bus.embedded.protocol import Session
from sixfold.bus.embedded.storage import Store, corruption_error
from sixfold.concurrency.tasks import shield
from sixfold.files.lock import FileLock
from sixfold.machine import clock as clocks

_SWITCH_INTERVAL_S = 0.0005
_log = structlog.get_logger(__name__)


class Server:
    """Runs the broker of the embedded log in `directory` in a thread. Holds the directory's lock while it runs."""

    def __init__(self, directory: Path, lock: FileLock, settings: Settings, clock: clocks.Clock) -> None:
        self._directory = directory
        self._lock = lock
        self._settings = settings
        self._clock = clock
        self._loop: asyncio.AbstractEventLoop | None = None
        self._stopping: asyncio.Event | None = None
        self._stop_requested = False
        self._ready: concurrent.futures.Future[None] = concurrent.futures.Future()
        self._ended: concurrent.futures.Future[None] = concurrent.futures.Future()
        # A daemon thread, so that a program can end without closing its bus. For the log, this equals a crash, which it
        # survives.
        self._thread = threading.Thread(target=self._run, name="sixfold-bus", daemon=True)
        self._task: asyncio.Task[None] | None = None

    @property
    def is_running(self) -> bool:
        """Whether the broker thread runs.

        False after `stop`, and after it ended itself, for example on a disk error.
        """
        return not self._ended.done()

    async def start(self) -> None:
        """Starts the server and waits until its socket is open.

        If the log cannot be opened, releases the lock on the log and raises BusError.
        """
        if self._settings.has_server_thread:
            self._thread.start()
        else:
            self._task = asyncio.create_task(self._run_in_loop(), name="bus server")
        try:
            await shield(asyncio.wrap_future(self._ready))
        except OSError as error:
            raise BusUnavailableError(
                f"cannot open the bus in {self._directory}: {error}; fix that, then try again"
            ) from error
        except asyncio.CancelledError:
            self._request_stop()
            raise

    async def stop(self) -> None:
        """Commits waiting writes, closes the file and releases the lock."""
        self._request_stop()
        await shield(asyncio.wrap_future(self._ended))
        if self._task is None:
            self._thread.join()

    def _request_stop(self) -> None:
        self._stop_requested = True
        if self._loop is not None and self._stopping is not None:
            with contextlib.suppress(RuntimeError):  # the event loop has already ended
                self._loop.call_soon_threadsafe(self._stopping.set)

    def _run(self) -> None:
        # Each SQLite call releases the interpreter lock, and gets it back from a busy thread only after the switch
        # interval. With Python's default of 5 ms, a handler that computes in the owner's process delayed every commit
        # by 12 ms; with 0.5 ms it is 2 ms.
        sys.setswitchinterval(min(sys.getswitchinterval(), _SWITCH_INTERVAL_S))
        with self._report_end(), asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
            runner.run(self._serve())

    async def _run_in_loop(self) -> None:
        with self._report_end():
            await self._serve()

    @contextlib.contextmanager
    def _report_end(self) -> Iterator[None]:
        """Reports an error of the block to `start` or to the log. Then releases the lock."""
        try:
            yield
        except BaseException as error:
            if not self._ready.done():
                self._ready.set_exception(error)
            else:
                _log.exception("the owner of the bus stopped unexpectedly", action="bus.owner.crashed")
        finally:
            self._lock.release()
            self._ended.set_result(None)

    async def _serve(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._stopping = asyncio.Event()
        if self._stop_requested:  # stopped before the event loop started
            self._stopping.set()
        store = Store(self._directory, self._settings, self._clock)
        try:
            try:
                broker = Broker(store, self._settings, self._clock, loop=self._loop, stop=self._stopping.set)
            except (apsw.Error, msgspec.MsgspecError) as error:
                raise corruption_error(store.path, error) from error
            try:
                async with (
                    self._listen(broker, OWNER_SOCKET),
                    self._listen(broker, TOKEN_SOCKET),
                ):
                    self._ready.set_result(None)
                    await self._stopping.wait()
                broker.close()
            finally:  # connected clients must notice that this owner has ended
                for session in list(broker.sessions):
                    if session.transport is not None:
                        session.transport.close()
        finally:
            store.close()

    @contextlib.asynccontextmanager
    async def _listen(self, broker: Broker, name: str) -> AsyncIterator[None]:
        def create_session() -> Session:
            return Session(broker, self._settings.frame_bytes_max, self._warn, requires_token=name == TOKEN_SOCKET)

        path = get_socket_path(self._directory, name)
        path.unlink(missing_ok=True)
        try:
            path.parent.mkdir(mode=0o700, exist_ok=True)
            server = await asyncio.get_running_loop().create_unix_server(create_session, path, backlog=256)
        except OSError as error:
            raise BusUnavailableError(f"cannot open the socket of the bus at {path}: {error}") from error
        try:
            path.chmod(0o600)
            yield
        finally:
            server.close()
            path.unlink(missing_ok=True)

    def _warn(self, message: str) -> None:
        _log.warning(message, action="bus.connection.rejected")
