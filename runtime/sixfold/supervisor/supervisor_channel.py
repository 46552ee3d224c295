"""The socket pair between the supervisor and a child. The child reports that it is ready; each side notices the other's end.

After that, the child's event loop sends heartbeats. A child that stops doing so is killed and restarted, because its
event loop is blocked. The child could not end itself if native code holds the interpreter lock. Processes that run user
handlers send no heartbeats, because handlers may block until their time limit; `worker/lifecycle.py` monitors these.
A child that runs functions also sends each change of its `WorkerState`, as one byte.

If the supervisor dies, the kernel closes its side, and the child stops. A separate thread kills it if this takes too
long. So no child outlives its supervisor for long, even after `kill -9`.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import threading
from collections.abc import Callable, MutableMapping

from sixfold.concurrency.tasks import cancel_and_wait
from sixfold.machine import clock as clocks
from sixfold.process import WorkerState
from sixfold.supervisor import startup_values

READY = b"ready\n"
HEARTBEAT = b"."
HEARTBEAT_INTERVAL_S = 15.0
"""Interval of the messages from a child's event loop."""
HEARTBEAT_TIMEOUT_S = 60.0
"""A child whose event loop sent no message for this long is killed."""
HEARTBEAT_WAITS = 3
"""`HEARTBEAT_TIMEOUT_S` is divided into this number of waits, each longer than `HEARTBEAT_INTERVAL_S`. If the whole
machine was suspended, only one of them expires."""
GRACE_S = 3.0
"""Time for a child to finish after its supervisor has died. A new `sixfold up` waits for it."""


def is_supervised() -> bool:
    """Whether a supervisor has started this process. Call it before `SupervisorChannel.from_environment`."""
    return startup_values.get(os.environ, startup_values.Key.LIFELINE_FD) is not None


class SupervisorChannel:
    """The socket through which a child process tells its supervisor that it is ready and does not hang.

    The child also learns through this socket that the supervisor has ended.
    """

    def __init__(self, end: socket.socket, name: str) -> None:
        self._end = end
        self.name = name
        """Name of this process in the supervisor."""
        self._is_ready = False
        self._worker_state = b""

    @classmethod
    def from_environment(cls, environment: MutableMapping[str, str]) -> SupervisorChannel | None:
        """Returns the connection to the supervisor that started this process; None if no supervisor started it.

        Removes the connection's values from `environment`. Child processes do not inherit the connection's socket.
        """
        descriptor = startup_values.pop(environment, startup_values.Key.LIFELINE_FD)
        name = startup_values.pop(environment, startup_values.Key.NAME) or ""
        if descriptor is None:
            return None
        os.set_inheritable(int(descriptor), False)
        return cls(socket.socket(fileno=int(descriptor)), name)

    def report_ready(self, loop: asyncio.AbstractEventLoop | None = None) -> None:
        """Reports to the supervisor that the process is ready.

        If `loop` is given, that event loop sends a heartbeat every 15 seconds (`HEARTBEAT_INTERVAL_S`) from now on. If
        the heartbeats stop, the supervisor assumes that the process is blocked and kills it.
        """
        if not self._is_ready:
            self._is_ready = True
            try:
                self._end.sendall(READY + self._worker_state)
            except OSError:
                return  # the watching thread notices the end of the stream
            if loop is not None:
                self._schedule_heartbeats(loop)

    def report_worker_state(self, state: WorkerState) -> None:
        """Reports the state of the process's workers. Before the process is ready, `report_ready` sends it later."""
        message = bytes([state.value])
        if message != self._worker_state:
            self._worker_state = message
            self._send(message)

    def _send(self, message: bytes) -> None:
        with contextlib.suppress(OSError):  # the supervisor has ended, or does not read
            if self._is_ready:
                self._end.send(message, socket.MSG_DONTWAIT)

    def _schedule_heartbeats(self, loop: asyncio.AbstractEventLoop) -> None:
        """Sends a heartbeat. The supervisor from then on expects one every `HEARTBEAT_INTERVAL_S` seconds."""
        self._send(HEARTBEAT)
        loop.call_later(clocks.compute_tick_delay_s(loop.time(), HEARTBEAT_INTERVAL_S), self._schedule_heartbeats, loop)

    def watch(self, on_lost: Callable[[], None], *, grace_s: float = GRACE_S) -> None:
        """Starts a thread that waits for the supervisor to end.

        When the supervisor ends, the thread calls `on_lost`, waits `grace_s` seconds, and kills this process.
        """

        def wait() -> None:
            try:
                while self._end.recv(64):
                    pass
            except OSError:
                pass
            on_lost()
            threading.Event().wait(grace_s)
            os._exit(1)

        threading.Thread(target=wait, name="lifeline", daemon=True).start()


async def wait_until_ready(end: socket.socket) -> bool:
    """Waits, in the supervisor, until a child process is ready. Returns False if the child exits first.

    `end` is the supervisor's socket to the child.
    """
    loop = asyncio.get_running_loop()
    end.setblocking(False)
    try:
        return await loop.sock_recv(end, len(READY)) == READY
    except OSError:
        return False


async def wait_until_unresponsive(end: socket.socket, on_worker_state: Callable[[WorkerState], None]) -> bool:
    """Watches the heartbeats that a child process sends to the socket `end`. The supervisor calls this.

    Returns True when the heartbeats stop, and False if the child exits. Passes on the states that the child reports.
    """
    loop = asyncio.get_running_loop()
    wait_s: float | None = None
    missed = 0
    # The read continues after each wait. Cancelling it at the wrong moment would lose data.
    reading = loop.create_task(loop.sock_recv(end, 64))
    try:
        while missed < HEARTBEAT_WAITS:
            if not (await asyncio.wait([reading], timeout=wait_s))[0]:
                missed += 1
                continue
            messages = reading.result()
            if not messages:
                return False
            for value in messages.replace(HEARTBEAT, b""):
                on_worker_state(WorkerState(value))
            if HEARTBEAT in messages:
                wait_s = HEARTBEAT_TIMEOUT_S / HEARTBEAT_WAITS
            missed = 0
            reading = loop.create_task(loop.sock_recv(end, 64))
        return True
    except OSError:
        return False
    finally:
        await cancel_and_wait(reading)
