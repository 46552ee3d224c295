"""A client's connection to the process that owns the embedded log. It reconnects when the owner changes.

`call` sends a request and returns its reply. When the connection breaks, the client tries to get the log's lock. It
then either becomes the owner or connects to the new one. Consumers rejoin their groups, and requests without a reply
are sent again in order, marked as retries. Nothing is lost, and the new owner recognises writes that the previous one
had stored. A call fails if the owner is alive but does not respond.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import math
import secrets
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Protocol, cast

import msgspec

from sixfold import errors
from sixfold.bus.base import BusError, BusUnavailableError
from sixfold.bus.embedded import Settings, acquire, get_socket_path, protocol
from sixfold.concurrency.backoff import Backoff
from sixfold.concurrency.tasks import cancel_and_wait
from sixfold.concurrency.waits import Wait
from sixfold.machine import clock as clocks
from sixfold.machine import platform

if TYPE_CHECKING:
    from sixfold.bus.embedded.server import Server

# Calls that wait for a reply, in the order of sending.
# A suspended owner, or one whose disk hangs, neither answers nor releases the lock, so no other process can take over.
# Calls then fail after a timeout, unless the owner still answers others and is only busy. A write that the caller may
# repeat stays registered as in doubt. It is sent again to the next owner with its original number, and repeating the
# call returns its reply. So it is stored only once.

SENDS_MAX = 5
"""A call fails after this many owners died before they answered it, because the call itself may be the cause."""


class PendingCall(msgspec.Struct, eq=False):
    """A request that was sent to the owner of the log and waits for its reply."""

    request: protocol.Call
    future: asyncio.Future[protocol.Reply]
    sent_s: float
    keep_after_timeout: bool
    """Whether the call stays registered as in doubt after a timeout."""
    awaited: bool = True
    sends: int = 1


class InDoubtError(BusUnavailableError):
    """A write got no reply in time, so it may or may not be stored.

    Pass the attribute `call` to `BrokerConnection.resume_waiting` to wait longer, or to `BrokerConnection.forget` to
    give up.
    """

    def __init__(self, message: str, call: PendingCall) -> None:
        super().__init__(message)
        self.call = call


class PendingCalls:
    """The requests of one client that wait for a reply. Fails them if the owner of the log is silent for too long.

    Used by one event loop.
    """

    def __init__(self, silence_max_s: float, describe_owner: Callable[[], str]) -> None:
        """Sets the limit `silence_max_s`: waiting requests fail if the log's owner sends nothing for that long.

        The callback `describe_owner` returns a description of the process that owns the log, for error messages.
        """
        self._silence_max_s = silence_max_s
        self._describe_owner = describe_owner
        self._calls: dict[int, PendingCall] = {}
        self._last_message_s = math.inf
        """When the last message of the owner arrived; infinite without an owner, because the connection has its own
        timeout."""
        self._timer: asyncio.TimerHandle | None = None

    def __bool__(self) -> bool:
        return bool(self._calls)

    def add(self, request: protocol.Call, *, keep_after_timeout: bool = False) -> PendingCall:
        """Registers `request` as waiting for a reply. The caller must send the request right afterwards.

        With `keep_after_timeout`, the request stays registered after a timeout, so that the caller can wait for it
        again.
        """
        loop = asyncio.get_running_loop()
        call = PendingCall(request, loop.create_future(), loop.time(), keep_after_timeout)
        self._calls[request.id] = call
        if self._timer is None:
            self._timer = loop.call_later(self._silence_max_s, self._check_timeouts)
        return call

    async def wait_for_reply(self, call: PendingCall) -> protocol.Reply:
        """Waits for the reply to `call`.

        Raises BusUnavailableError (or its subclass InDoubtError) after a timeout. If the method `fail` is called during
        the wait, raises the error that `fail` was given.
        """
        is_in_doubt = False
        try:
            return await call.future
        except InDoubtError:
            is_in_doubt = True
            raise
        finally:
            if not is_in_doubt:
                self.forget(call)

    def restart_timeout(self, call: PendingCall) -> None:
        """Restarts the timeout of `call`, a write that raised InDoubtError. The method `wait_for_reply` can then wait again."""
        loop = asyncio.get_running_loop()
        call.awaited = True
        call.sends = 1
        call.sent_s = loop.time()
        if self._timer is None:
            self._timer = loop.call_later(self._silence_max_s, self._check_timeouts)

    def forget(self, call: PendingCall) -> None:
        """Removes a call whose reply is no longer needed."""
        self._calls.pop(call.request.id, None)

    def on_reply(self, reply: protocol.Reply) -> None:
        """Hands `reply` to the caller that waits for the request with the same id."""
        call = self._calls.get(reply.id)
        if call is not None and not call.future.done():
            call.future.set_result(reply)

    def on_owner_message(self) -> None:
        """Notes that the owner of the log has sent a message, which restarts the timeouts of all waiting requests."""
        self._last_message_s = asyncio.get_running_loop().time()

    def on_disconnect(self) -> None:
        """Suspends the timeouts of the waiting requests, because the connection to the broker process broke."""
        self._last_message_s = math.inf

    def resend(self) -> Iterator[protocol.Call]:
        """Yields the unanswered requests in order, so that they can be sent again to a new broker process."""
        self.on_owner_message()
        for call in list(self._calls.values()):
            if call.future.done():
                continue
            if call.sends >= SENDS_MAX and call.awaited:
                self._fail_call(call, f"{SENDS_MAX} owners of the bus ended before they responded")
                continue
            call.sends += 1
            call.sent_s = self._last_message_s
            if isinstance(call.request, protocol.Write):
                call.request.retry = True
            yield call.request
        self._check_timeouts()

    def fail(self, error: errors.SixfoldError) -> None:
        """Fails all waiting requests with `error`, because no owner of the log can be reached."""
        for call in list(self._calls.values()):
            if call.future.done():
                continue
            if call.keep_after_timeout and isinstance(error, BusUnavailableError):
                if call.awaited:
                    self._fail_call(call, str(error))
                continue
            call.future.set_exception(type(error)(str(error)))
            if not call.awaited:
                call.future.exception()  # the call may not be repeated; prevents a warning of asyncio

    def close(self) -> None:
        """Stops the timer that detects missing replies."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _check_timeouts(self) -> None:
        self.close()
        loop = asyncio.get_running_loop()
        now = loop.time()
        next_s = math.inf
        for call in list(self._calls.values()):
            if not call.awaited or call.future.done():
                continue
            due_s = max(call.sent_s, self._last_message_s) + self._silence_max_s
            if due_s > now:
                next_s = min(next_s, due_s)
            else:
                self._fail_call(call, format_unresponsive_message(self._describe_owner(), self._silence_max_s))
        if next_s < math.inf:
            self._timer = loop.call_at(next_s, self._check_timeouts)

    def _fail_call(self, call: PendingCall, reason: str) -> None:
        if isinstance(call.request, protocol.Write):
            reason += ". The records may or may not be stored"
        future = call.future
        if call.keep_after_timeout:
            call.future = asyncio.get_running_loop().create_future()
            call.awaited = False
            future.set_exception(InDoubtError(reason, call))
        else:
            future.set_exception(BusUnavailableError(reason))


def format_unresponsive_message(owner: str, silence_s: float) -> str:
    """Returns the error message that says that the process `owner`, which owns the embedded log, does not respond."""
    return (
        f"the owner of the bus, {owner}, has not responded for {silence_s:g} s; it may be suspended, or its "
        "disk may hang. Resume it, or end it so that another process takes over"
    )


_decoder: msgspec.msgpack.Decoder[protocol.Response] = msgspec.msgpack.Decoder(protocol.Response)

_DELAY_FIRST_S = 0.005
_DELAY_MAX_S = 0.1


class ConnectionListener(Protocol):
    """A consumer that gets messages from the connection."""

    def on_message(self, message: protocol.Push) -> None:
        """Called with a message that the owner of the log has sent to this consumer."""

    def on_reconnect(self) -> None:
        """Called after the connection to the log's owner was restored.

        A group member must rejoin before anything else is sent.
        """

    def on_error(self, error: errors.SixfoldError) -> None:
        """Called when the client cannot reach the broker, which is the process that owns the embedded log."""


class _Connection(protocol.FrameProtocol):
    def __init__(self, client: BrokerConnection, frame_bytes_max: int) -> None:
        super().__init__(_decoder, frame_bytes_max)
        self._client = client
        self.welcome: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        self.writable = asyncio.Event()
        self.writable.set()
        self.owner_pid = 0
        """Process id of the owner."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        try:
            self.owner_pid = platform.peer_credentials(transport.get_extra_info("socket")).pid
        except OSError as error:
            self.welcome.set_exception(error)
        except platform.UnsupportedPlatformError as error:  # the owner rejects all connections for the same reason
            self.welcome.set_exception(BusError(str(error)))

    def on_message(self, message: protocol.Response) -> None:
        if isinstance(message, protocol.Welcome):
            if not self.welcome.done():
                self.welcome.set_result(message.version)
        else:
            self._client.on_response(message)

    def pause_writing(self) -> None:
        self.writable.clear()

    def resume_writing(self) -> None:
        self.writable.set()

    def connection_lost(self, error: Exception | None) -> None:
        self.writable.set()
        if not self.welcome.done():
            self.welcome.set_exception(ConnectionResetError("the owner closed the connection"))
            self.welcome.exception()
        self._client.on_connection_lost(self)


class BrokerConnection:
    """A client's connection to the process that owns the log. Used by one event loop."""

    def __init__(self, directory: Path, settings: Settings, clock: clocks.Clock) -> None:
        self._directory = directory
        self._settings = settings
        self.clock = clock
        self.producer = secrets.randbits(62)
        """Identifies this client's writes."""
        self._sequence = itertools.count(1)
        self._ids = itertools.count(1)
        self._calls = PendingCalls(settings.connect_timeout_s, self.describe_owner)
        self._consumers: dict[int, ConnectionListener] = {}
        self._consumer_ids = itertools.count(1)
        self._connection: _Connection | None = None
        self._connecting: asyncio.Task[None] | None = None
        self._server: Server | None = None
        self._closed = False

    @property
    def is_owner(self) -> bool:
        """Whether this process owns the log."""
        return self._server is not None and self._server.is_running

    async def open(self) -> None:
        """Connects to the process that owns the log. Raises BusError if none responds or the log cannot be opened."""
        with Wait("opening the embedded log", f"the process that holds {self._directory}/lock has not responded yet"):
            self._connection = await self._connect()
        self._calls.on_owner_message()

    async def close(self) -> None:
        """Disconnects. If this process owns the log, another process takes it over."""
        self._closed = True
        try:
            if self._connecting is not None:
                with contextlib.suppress(errors.SixfoldError):
                    await cancel_and_wait(self._connecting, reraise=True)
        finally:
            await self._disconnect()

    async def _disconnect(self) -> None:
        if self._connection is not None and self._connection.transport is not None:
            self._connection.transport.close()
            self._connection = None
        self._fail(BusUnavailableError("the bus was closed"))
        self._calls.close()
        if self._server is not None:
            await self._server.stop()
            self._server = None

    def attach(self, consumer: ConnectionListener) -> int:
        """Registers `consumer` and returns the number that the broker uses to send messages to this consumer."""
        consumer_id = next(self._consumer_ids)
        self._consumers[consumer_id] = consumer
        return consumer_id

    def detach(self, consumer_id: int) -> None:
        """Unregisters the consumer with this number, so that it gets no more messages."""
        self._consumers.pop(consumer_id, None)

    async def resume_waiting(self, call: PendingCall) -> None:
        """Waits again for the reply to a write whose outcome is unknown."""
        self._calls.restart_timeout(call)
        if self._connection is None and not self._closed:
            self._reconnect()
        _check_reply(await self._calls.wait_for_reply(call), protocol.Written)

    def forget(self, call: PendingCall) -> None:
        """Stops waiting for the reply to a write whose outcome is unknown."""
        self._calls.forget(call)

    async def call[R](self, request: protocol.Call, reply_type: type[R], *, keep_after_timeout: bool = False) -> R:
        """Sends `request` to the broker (the process that owns the log), and returns its reply of the type `reply_type`.

        Raises the error that the broker reports. If the broker does not respond, raises BusUnavailableError. If
        `keep_after_timeout` is true and the request was queued, raises InDoubtError instead. Pass `error.call` to
        `resume_waiting` to wait again. If the broker dies before it replies, the next one gets the request; a write is
        stored only once.
        """
        if self._closed:
            raise BusUnavailableError("the bus is not open; use it inside `async with`")
        while self._connection is not None and not self._connection.writable.is_set():
            await self._wait_until_writable(self._connection)
        request.id = next(self._ids)
        if isinstance(request, protocol.Write):
            # ascends in the order of sending, so that the search for a stored retry can stop early
            request.sequence = next(self._sequence)
        frame = protocol.encode(request)
        if len(frame) > self._settings.frame_bytes_max:
            raise BusError(f"the call has {len(frame)} bytes, the limit is {self._settings.frame_bytes_max}; split it")
        call = self._calls.add(request, keep_after_timeout=keep_after_timeout)
        if self._connection is not None:
            self._connection.send(frame)
        else:
            self._reconnect()
        return _check_reply(await self._calls.wait_for_reply(call), reply_type)

    async def _wait_until_writable(self, connection: _Connection) -> None:
        try:
            async with asyncio.timeout(self._settings.connect_timeout_s):
                await connection.writable.wait()
        except TimeoutError as error:
            raise BusUnavailableError(
                format_unresponsive_message(self.describe_owner(), self._settings.connect_timeout_s)
                + ". Nothing was sent"
            ) from error

    def describe_owner(self) -> str:
        """Describes the process that owns the log, for error messages."""
        return f"process {self._connection.owner_pid if self._connection else 'unknown'} on {self._directory}"

    def post(self, message: protocol.Fetch | protocol.Join | protocol.Leave | protocol.Revoked) -> None:
        """Sends the broker a message that needs no reply.

        Without a connection, the message is dropped. The listener's method `on_reconnect` is called once there is a new
        connection.
        """
        if self._connection is not None:
            self._connection.send(protocol.encode(message))
        elif not self._closed:
            self._reconnect()

    def on_response(self, message: protocol.Response) -> None:
        """Passes a message from the owner of the log to its consumer, or to the caller that waits for this reply."""
        self._calls.on_owner_message()
        if isinstance(message, protocol.Push):
            for consumer_id in (message.consumer,) if message.consumer else tuple(self._consumers):
                consumer = self._consumers.get(consumer_id)
                if consumer is not None:
                    consumer.on_message(message)
            return
        self._calls.on_reply(cast("protocol.Reply", message))

    def on_connection_lost(self, connection: _Connection) -> None:
        """Handles a broken connection. Reconnects if there are consumers or unanswered requests."""
        if connection is self._connection:
            self._connection = None
            self._calls.on_disconnect()
            if not self._closed and (self._calls or self._consumers):
                self._reconnect()

    def _reconnect(self) -> None:
        if self._connecting is None or self._connecting.done():
            self._connecting = asyncio.get_running_loop().create_task(self._run_reconnect(), name="bus reconnects")

    async def _run_reconnect(self) -> None:
        try:
            connection = await self._connect()
        except errors.SixfoldError as error:
            self._fail(error)
            return
        except Exception as error:  # any error must be reported to the waiting callers
            self._fail(BusError(f"the bus in {self._directory} cannot be opened: {type(error).__name__}: {error}"))
            return
        if connection.transport is None or connection.transport.is_closing():
            asyncio.get_running_loop().call_soon(self._reconnect)
            return
        self._connection = connection
        for consumer in list(self._consumers.values()):
            consumer.on_reconnect()
        for request in self._calls.resend():
            connection.send(protocol.encode(request))

    def _fail(self, error: errors.SixfoldError) -> None:
        self._calls.fail(error)
        for consumer in list(self._consumers.values()):
            consumer.on_error(error)

    async def _connect(self) -> _Connection:
        loop = asyncio.get_running_loop()
        deadline = loop.time() + self._settings.connect_timeout_s
        backoff = Backoff(_DELAY_FIRST_S, _DELAY_MAX_S)
        owner_socket = self._settings.owner_socket
        while True:
            if not self.is_owner and owner_socket is None:
                await self._try_become_owner()
            try:
                return await self._handshake()
            except (OSError, TimeoutError) as error:
                if loop.time() > deadline and owner_socket is not None:
                    raise BusUnavailableError(
                        f"no owner of the bus responded at {owner_socket} within {self._settings.connect_timeout_s} s "
                        f"({error}); check with `sixfold status` that the system runs"
                    ) from error
                if loop.time() > deadline:
                    raise BusUnavailableError(
                        f"no owner of the bus in {self._directory} responded within "
                        f"{self._settings.connect_timeout_s} s ({error}); the process that holds "
                        f"{self._directory}/lock may be suspended: end or resume it"
                    ) from error
            await asyncio.sleep(backoff.next_delay_s())

    async def _try_become_owner(self) -> None:
        lock = acquire(self._directory)
        if lock is None:
            return
        from sixfold.bus.embedded import server  # with SQLite, which only the owner needs

        candidate = server.Server(self._directory, lock, self._settings, self.clock)
        self._server = candidate  # `close` also stops it while it is starting
        await candidate.start()

    async def _handshake(self) -> _Connection:
        loop = asyncio.get_running_loop()
        path = str(self._settings.owner_socket or get_socket_path(self._directory))
        _, connection = await loop.create_unix_connection(
            lambda: _Connection(self, self._settings.frame_bytes_max), path
        )
        connection.send(protocol.encode(protocol.Hello(version=protocol.VERSION, token=self._settings.token)))
        try:
            version = await asyncio.wait_for(connection.welcome, self._settings.connect_timeout_s)
        except BaseException:
            if connection.transport is not None:
                connection.transport.abort()
            raise
        if version != protocol.VERSION:
            raise BusError(
                f"the owner of the bus uses protocol version {version}, this process {protocol.VERSION}; use "
                "the same version of sixfold everywhere"
            )
        return connection


def _check_reply[R](reply: protocol.Reply, reply_type: type[R]) -> R:
    if isinstance(reply, protocol.Failed):
        raise protocol.decode_error(reply.kind, reply.message)
    assert isinstance(reply, reply_type), f"{type(reply).__name__} instead of {reply_type.__name__}"
    return reply
