"""Calls a function's handler: in the event loop, in a thread, or in a child process.

A child process reads calls from a socket and writes results to it, each as a pickle with its length in front. Its
output goes to the output of the parent. It is killed when its parent dies.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import functools
import importlib
import importlib.util
import inspect
import math
import os
import pickle
import signal
import socket
import struct
import sys
import traceback
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Mapping, Sequence
from concurrent import futures
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, BinaryIO, cast

import structlog

from sixfold import errors
from sixfold.bus.base import Record, TopicPartition
from sixfold.concurrency.commands import describe_exit
from sixfold.concurrency.context_variables import copy_context
from sixfold.concurrency.coroutines import await_in_steps
from sixfold.concurrency.tasks import discard_error
from sixfold.declaration.functions import AnyFunction, Function
from sixfold.invocation import handled_values, unawaited
from sixfold.invocation.context import BatchContext, Context
from sixfold.invocation.effects import BatchEffects, Effects, ScheduledEvent
from sixfold.invocation.outputs import EmittedEvent
from sixfold.machine import platform
from sixfold.machine.clock import Clock
from sixfold.process import Process
from sixfold.state.ownership import Ownership
from sixfold.state.timers import NAMED_PREFIX
from sixfold.telemetry import handler_metrics
from sixfold.worker.calls import call_limits, django_connections, handler_call
from sixfold.worker.failures.outage import CallFailedError
from sixfold.worker.partition import Partition
from sixfold_events import Event
from sixfold_events.records.cloudevents import Payload
from sixfold_events.records.type_registry import TypeRegistry
from sixfold_events.types.system import SampleReport

LENGTH = struct.Struct(">I")


@dataclass(frozen=True)
class HandlerRef:
    """Tells a child process how to import the function whose handler it must call."""

    name: str
    module: str
    file: str | None
    path: list[str]
    """The parent's `sys.path`."""

    @classmethod
    def from_function(cls, function: AnyFunction) -> HandlerRef:
        """Returns the module, file and search path with which a child process can import `function`.

        The function must be defined at the top level of a module.
        """
        module = function.module
        return cls(function.name, module, getattr(sys.modules.get(module), "__file__", None), list(sys.path))


@dataclass(frozen=True)
class CallRequest:
    """The message that asks a child process to call the handler with an event or a batch."""

    events: Any
    records: list[Record]
    attempts: Sequence[int]
    excused: Sequence[int]
    name: str
    """Name of the parent process."""
    bus_url: str
    data_dir: Path
    first_suffixed_offsets: dict[str, Mapping[TopicPartition, int]]
    batch_id: str


@dataclass(frozen=True)
class HandlerOutput:
    """What a handler in a child process produced for one record: emitted events, timers and a reply.

    The events are not encoded yet, because only the parent has the ids of their schemas.
    """

    emitted: list[EmittedEvent]
    timers: dict[str, ScheduledEvent | None]
    reply: Payload | Event | None

    @classmethod
    def from_effects(cls, effects: Effects) -> HandlerOutput:
        return cls(effects.emitted, effects.timers, effects.reply)

    def copy_to(self, effects: Effects) -> None:
        """Adds the output to `effects`, which may have what an `around=` hook has emitted before the call."""
        for output in self.emitted:
            effects.add_output(output.event, output.headers, output.key)
        for key, scheduled in self.timers.items():
            name = key.removeprefix(NAMED_PREFIX) if key.startswith(NAMED_PREFIX) else None
            effects.set_timer(name, scheduled)
        if self.reply is not None:
            effects.reply = self.reply


@dataclass(frozen=True)
class CallResponse:
    """A child process's reply to a handler call: the results of each record, or the handler's exception."""

    outputs: dict[int, HandlerOutput]
    """By the record's index in the call."""
    failures: dict[int, BaseException]
    error: BaseException | None = None
    samples: list[SampleReport] | None = None
    """The handler's own metrics, since the start of the process."""


class RemoteError(errors.SixfoldError):
    """Replaces a handler's exception that cannot be pickled. The message describes the original."""


class NoTableError(errors.DeclarationError):
    """A CPU-bound handler tried to use a state table. Such a handler runs in a child process, which has no tables."""


class _NoRows:
    get_row_nowait = None

    async def get_row(self, table: str, partition: int, key: bytes) -> bytes | None:
        raise NoTableError(
            "a CPU-bound handler has no tables; emit an event, and write the table in the function that consumes it"
        )

    async def scan_rows(
        self, table: str, partition: int, *, start: bytes = b"", end: bytes | None = None, limit: int | None = None
    ) -> list[tuple[bytes, bytes]]:
        raise NoTableError(
            "a CPU-bound handler has no tables; emit an event, and write the table in the function that consumes it"
        )


@dataclass(frozen=True)
class _PartitionStub:
    """Stands in for a `Partition` in a child process, with only the attributes that `BatchEffects` needs."""

    tp: TopicPartition
    tables: _NoRows


def import_function(handler: HandlerRef) -> AnyFunction:
    """Imports the `@function` that `handler` names. Raises DeclarationError if its module does not define it."""
    sys.path[:] = handler.path
    try:
        module = importlib.import_module(handler.module)
    except ImportError:
        if handler.file is None:
            raise
        spec = importlib.util.spec_from_file_location(handler.module, handler.file)
        assert spec is not None
        assert spec.loader is not None
        module = importlib.util.module_from_spec(spec)
        sys.modules[handler.module] = module
        spec.loader.exec_module(module)
    for value in vars(module).values():
        if isinstance(value, Function) and value.name == handler.name:
            return value
    raise errors.DeclarationError(
        f"{handler.name}: a CPU-bound function must be an attribute of its module {handler.module}, so that a "
        "child process can import it; define it at the top level of a file that is not run as a script"
    )


def call_handler(function: AnyFunction, call: CallRequest) -> CallResponse:
    """Calls the handler of `function`, and returns its outputs or its error. Runs in a worker's child process."""
    process = Process(name=call.name, data_dir=call.data_dir, registry=TypeRegistry(), parent_bus_url=call.bus_url)
    process.first_suffixed_offsets = call.first_suffixed_offsets
    try:
        if function.batch is None:
            return _call_with_record(function, call, process)
        return _call_with_batch(function, call, process)
    except Exception as error:
        return CallResponse({}, {}, to_picklable(error))


def _call_with_record(function: AnyFunction, call: CallRequest, process: Process) -> CallResponse:
    effects = Effects(function, call.records[0], process, _NoRows(), call.attempts[0], keeps_objects=True)
    effects.excused = call.excused[0]
    effects.event = call.events
    effects.ownership = Ownership()
    _call_with_effects(function, call.events, effects)
    return CallResponse({0: HandlerOutput.from_effects(effects)}, {})


def _call_with_batch(function: AnyFunction, call: CallRequest, process: Process) -> CallResponse:
    rows = _NoRows()
    partitions = [_PartitionStub(TopicPartition(record.topic, record.partition), rows) for record in call.records]
    batch = BatchEffects(
        function,
        call.records,
        partitions,
        process,
        call.attempts,
        tuple(call.events),
        [Ownership() for _ in call.records],
        keeps_objects=True,
        excused=call.excused,
    )
    batch.batch_id = call.batch_id
    _call_with_effects(function, call.events, batch)
    outputs = {index: HandlerOutput.from_effects(effects) for index, effects in batch.by_index.items()}
    failures = {index: to_picklable(failure) for index, failure in batch.failures.items()}
    return CallResponse(outputs, failures)


def _call_with_effects(function: AnyFunction, events: Any, effects: Effects | BatchEffects) -> None:
    unawaited.CALLS.set(effects.unawaited_calls)
    handled_values.remember(effects, events)
    with contextlib.closing(effects):
        result = function.call(
            handler_call.to_argument(function, events), handler_call.create_sync_context(effects, None)
        )
        handler_call.apply_worker_result(effects, result)


def to_picklable(error: BaseException) -> BaseException:
    """Returns `error` with its traceback as a note, for the parent process; a RemoteError if it cannot be pickled."""
    stack = "".join(traceback.format_exception(error))
    try:
        pickle.loads(pickle.dumps(error))  # noqa: S301 (what this process pickled itself)
    except Exception:
        error = RemoteError(f"{type(error).__name__}: {error}")
    error.add_note(f"in a child process:\n{stack}")
    return error


def read_message(stream: BinaryIO) -> Any:
    """Reads one message of the parent process: a length of four bytes, then a pickle. None at the end of the stream."""
    head = stream.read(LENGTH.size)
    if len(head) < LENGTH.size:
        return None
    return pickle.loads(stream.read(LENGTH.unpack(head)[0]))  # noqa: S301 (from the parent process, through a pipe)


def to_message(value: Any) -> bytes:
    """Encodes `value` as a message to the parent process: a length of four bytes, then a pickle."""
    data = pickle.dumps(value, protocol=pickle.HIGHEST_PROTOCOL)
    return LENGTH.pack(len(data)) + data


def main() -> None:
    """Main function of a child process.

    Serves requests to call the handler until the parent closes the socket or dies. The socket's file descriptor is the
    first command-line argument.
    """
    platform.end_with_parent(os.getppid(), signal.SIGKILL)
    channel = socket.socket(fileno=int(sys.argv[1]))
    channel.set_inheritable(False)
    requests = channel.makefile("rb")
    replies = channel.makefile("wb")
    handler = read_message(requests)
    try:
        function = import_function(handler)
        import_error: BaseException | None = None
    except Exception as error:
        import_error = to_picklable(error)
    replies.write(to_message(import_error))
    replies.flush()
    while import_error is None and (call := read_message(requests)) is not None:
        try:
            response = copy_context().run(django_connections.call_as_request, call_handler, function, call)
            reply = to_message(replace(response, samples=handler_metrics.read_registry()))
        except Exception as error:  # the result cannot be pickled
            reply = to_message(
                CallResponse({}, {}, RemoteError(f"the result of the handler cannot be pickled: {error}"))
            )
        replies.write(reply)
        replies.flush()


# The parent's side of a child process.

START_TIMEOUT_S = 60.0
"""Time for importing the handler's module, which may load a model."""

PIPE_DRAIN_TIMEOUT_S = 1.0
"""How long to wait for remaining output after the end of a child. Its own children may keep the pipes open longer."""


class ChildExitedError(CallFailedError):
    """A child process ended during a call, for example by `sys.exit`, a crash or lack of memory."""

    def __init__(self, name: str, code: int) -> None:
        """`code` is the exit code, or the negative number of the signal that ended the process."""
        super().__init__(f"the process of {name} ended during a call: {describe_exit(code)}")
        self.code = code


class ChildProcess(asyncio.SubprocessProtocol):
    """A child process that answers one message at a time on a socket.

    The socket's file descriptor is the child's last command-line argument. The child has its own session: Ctrl-C in the
    terminal reaches only the parent, and killing the child also kills the processes that it started.
    """

    pid: int

    def __init__(
        self, name: str, on_output: Callable[[int, bytes], None] | None = None, *, reply_bytes_max: int = 2**32
    ) -> None:
        """Prepares a child process, without starting it. `name` is used in error messages.

        `on_output` is called with a file descriptor (1 or 2) and the bytes that the child wrote to it. Without
        `on_output`, the child writes to the parent's standard output and standard error. A child whose reply exceeds
        `reply_bytes_max` is killed.
        """
        self._reply_bytes_max = reply_bytes_max
        self._name = name
        self._on_output = on_output
        self.running = False
        self.closed = asyncio.Event()
        """Set when the process has ended and its pipes are closed. The event loop must not end earlier."""
        self._transport: asyncio.SubprocessTransport | None = None
        self._reader: asyncio.StreamReader
        self._writer: asyncio.StreamWriter

    async def start(
        self, command: Sequence[str], environment: Mapping[str, str], directory: Path | None = None
    ) -> None:
        """Starts the process, with the working directory `directory`. Call it once. Raises OSError."""
        try:
            parent_socket, child_socket = socket.socketpair()
        except OSError:
            self.closed.set()
            raise
        with child_socket:
            try:
                self._reader, self._writer = await asyncio.open_connection(sock=parent_socket)
            except BaseException:
                self.closed.set()
                raise
            output = None if self._on_output is None else asyncio.subprocess.PIPE
            try:
                await asyncio.get_running_loop().subprocess_exec(
                    lambda: self, *command, str(child_socket.fileno()), pass_fds=(child_socket.fileno(),), env=environment,
                    stdin=asyncio.subprocess.DEVNULL, stdout=output, stderr=output, start_new_session=True, cwd=directory,
                )  # fmt: skip
            except BaseException:
                self.connection_lost(None)
                raise

    async def request(self, message: bytes) -> bytes:
        """Sends `message` and returns the reply. Raises ChildExitedError if the process ends first."""
        try:
            self._writer.write(LENGTH.pack(len(message)) + message)
            await self._writer.drain()
            (size,) = LENGTH.unpack(await self._reader.readexactly(LENGTH.size))
            if size > self._reply_bytes_max:
                self.kill()
                raise ConnectionAbortedError
            return await self._reader.readexactly(size)
        except (asyncio.IncompleteReadError, ConnectionError) as error:
            await self.closed.wait()
            assert self._transport is not None
            raise ChildExitedError(self._name, self._transport.get_returncode() or 0) from error

    def kill(self) -> None:
        """Kills the process and all its children."""
        if self.running:
            platform.signal_group(self.pid, signal.SIGKILL)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Stores the transport and the process id. asyncio calls this when the child process has started."""
        self._transport = cast("asyncio.SubprocessTransport", transport)  # uvloop's class is not a subclass
        self.pid = self._transport.get_pid()
        self.running = True

    def pipe_data_received(self, fd: int, data: bytes) -> None:
        if self._on_output is not None:
            self._on_output(fd, data)

    def process_exited(self) -> None:
        self.running = False
        asyncio.get_running_loop().call_later(PIPE_DRAIN_TIMEOUT_S, self._close)

    def connection_lost(self, exc: Exception | None) -> None:
        self._close()
        self.closed.set()

    def _close(self) -> None:
        if self._transport is not None:
            self._transport.close()
        self._writer.transport.abort()


PROGRAM = "from sixfold.worker.calls import executor; executor.main()"
"""Not `-m sixfold.worker.calls.executor`, because pickled classes would then belong to the module `__main__`."""


class HandlerProcess:
    """A child process that calls one function's handler. It is restarted when necessary."""

    def __init__(self, function: AnyFunction, number: int = 0) -> None:
        self._function = function
        self._name = f"{function.name}/{number}"
        self._process: ChildProcess | None = None
        self._killed: list[ChildProcess] = []

    async def call(self, events: Any, effects: Effects | BatchEffects) -> None:
        """Calls the handler and stores its results in `effects`. Raises the handler's exception.

        Cancelling the call kills the process; the next call starts a new one.
        """
        request = CallRequest(
            events=events,
            records=[effects.record] if isinstance(effects, Effects) else effects.records,
            attempts=[effects.attempt] if isinstance(effects, Effects) else effects.attempts,
            excused=[effects.excused] if isinstance(effects, Effects) else effects.excused,
            name=effects.process.name,
            data_dir=effects.process.data_dir,
            bus_url=effects.process.bus_url,
            first_suffixed_offsets=effects.process.first_suffixed_offsets,
            batch_id="" if isinstance(effects, Effects) else effects.batch_id,
        )
        try:
            process = await self._ensure_started()
            response: CallResponse = await self._request(process, request)
        except BaseException:
            self.kill()
            raise
        if response.samples is not None:
            handler_metrics.OWN_SUMS.add(self._name, process.pid, response.samples)
        if response.error is not None:
            raise response.error
        if isinstance(effects, Effects):
            response.outputs[0].copy_to(effects)
            return
        for index, output in response.outputs.items():
            output.copy_to(effects[index])
        effects.failures.update(response.failures)

    async def start(self) -> None:
        """Starts the process if it is not running.

        Raises ChildExitedError, and exceptions from importing the handler's module.
        """
        try:
            await self._ensure_started()
        except BaseException:
            self.kill()
            raise

    def kill(self) -> None:
        """Kills the process."""
        process, self._process = self._process, None
        if process is not None:
            self._killed = [child for child in self._killed if not child.closed.is_set()]
            self._killed.append(process)
            process.kill()

    async def wait_closed(self) -> None:
        """Waits until all killed processes have ended and closed their pipes.

        The event loop must not end earlier.
        """
        killed, self._killed = self._killed, []
        for process in killed:
            await process.closed.wait()

    async def _ensure_started(self) -> ChildProcess:
        if self._process is not None and self._process.running:
            return self._process
        process = ChildProcess(self._function.name)
        path = os.pathsep.join(directory for directory in sys.path if directory)
        await process.start((sys.executable, "-c", PROGRAM), {**os.environ, "PYTHONPATH": path})
        self._process = process
        async with asyncio.timeout(START_TIMEOUT_S):
            failure = await self._request(process, HandlerRef.from_function(self._function))
        if failure is not None:
            raise failure
        return process

    async def _request(self, process: ChildProcess, message: Any) -> Any:
        response = await process.request(pickle.dumps(message, protocol=pickle.HIGHEST_PROTOCOL))
        return pickle.loads(response)  # noqa: S301 (from our own child, through a socket)


# Calls of a handler: async ones in the event loop, sync ones in a thread, both with a time limit.
# There is no task or timer per call. A `WorkerSlot` notes when its call started. One task per worker cancels the slots
# whose calls take too long, which raises CancelledError at the handler's `await`.


class WorkerSlot:
    """One of the concurrent tasks that call a function's handler, with the state of the task's current call."""

    __slots__ = (
        "interrupt",
        "is_closed",
        "number",
        "partitions",
        "started_s",
        "task",
        "thread",
        "timeout_s",
        "unawaited_calls",
    )

    def __init__(self, number: int = 0, timeout_s: float | None = None) -> None:
        self.number = number
        """Number of the slot within its function."""
        self.timeout_s = timeout_s
        """The time limit of a call that is not the handler's, such as a step of a workflow."""
        self.task: asyncio.Task[Any] | None = None
        self.is_closed = False
        """Set before the task is cancelled for good. Any other cancellation ends only the current call."""
        self.partitions: Sequence[Partition] = ()
        """The partitions whose records this slot is handling. The worker does not give them up meanwhile."""
        self.started_s: float | None = None
        """Start time of the running call; None between calls, and infinite during `suspend_time_limit`."""
        self.interrupt: BaseException | None = None
        self.thread: futures.Future[Any] | None = None
        """The thread's future for the last call of a sync handler."""
        self.unawaited_calls: list[str] = []
        """See `unawaited.CALLS`."""

    def cancel_call(self, error: BaseException) -> None:
        """Cancels the running call, which then fails with `error`.

        Must be called from another task of the event loop.
        """
        if self.started_s is not None and self.interrupt is None and self.task is not None:
            self.interrupt = error
            self.task.cancel()

    def forget_cancellations(self) -> None:
        """Resets the task's count of cancellations, so that later handlers can use timeouts and task groups.

        A handler that catches a cancellation leaves that count positive.
        """
        while self.task is not None and self.task.cancelling() and not self.is_closed:
            self.task.uncancel()

    def take_interrupt(self) -> BaseException:
        """Returns the error with which the handler call was cancelled. Undoes the cancellation of the task."""
        assert self.interrupt is not None
        assert self.task is not None
        error, self.interrupt = self.interrupt, None
        self.task.uncancel()
        return error


CURRENT_SLOT = contextvars.ContextVar[WorkerSlot | None]("slot", default=None)


@contextlib.contextmanager
def suspend_time_limit(clock: Clock) -> Iterator[None]:
    """Marks a wait for other calls, which is no stall. The time limit of a worker's current call starts after it."""
    slot = CURRENT_SLOT.get()
    if slot is None or slot.task is not asyncio.current_task():
        yield
        return
    slot.started_s = math.inf
    try:
        yield
    finally:
        slot.started_s = clock.monotonic()


class OverdueThreads:
    """The calls in threads that have exceeded their time limit, in a process that nothing replaces.

    Get it with `process.resources.get(OverdueThreads)`.
    """

    def __init__(self, _process: Process) -> None:
        self._reasons: dict[futures.Future[Any], str] = {}

    def add(self, thread: futures.Future[Any], reason: str) -> None:
        """Keeps `reason` until the call `thread` ends."""
        self._reasons[thread] = reason
        thread.add_done_callback(lambda _: self._reasons.pop(thread, None))

    def list_reasons(self) -> list[str]:
        """Describes the calls that still run."""
        return list(self._reasons.values())


class HandlerExecutor:
    """Runs a function's handler: in the event loop if it is async, else in a thread or a child process."""

    def __init__(self, function: AnyFunction, threads_max: int) -> None:
        self._children: dict[WorkerSlot, HandlerProcess] = {}
        self._is_direct = inspect.iscoroutinefunction(function.handler) and not function.around
        unawaited.watch(function.module)
        self._create_context: Callable[[Any], object] = Context if function.batch is None else BatchContext
        self.to_argument = handler_call.select_to_argument(function)
        self._handler: Callable[..., Coroutine[Any, Any, Any]] = (
            function.handler if function.takes_only_event else function.call
        )
        self._takes_context = not function.takes_only_event
        self.start = self._call_with_permit if call_limits.has_limit(function.handler) else self._start
        """Returns a call of the handler with an event or a list of events, whose context adds to the given effects.

        Run it with its own context variables, and pass its result to `apply_worker_result`. A CPU-bound handler runs
        in the child process of the slot; its hooks run here.
        """
        self._function = function
        self._threads_max = threads_max
        self._pool: futures.ThreadPoolExecutor | None = None

    async def prepare(self, slot: WorkerSlot) -> None:
        """Starts a child process for `slot` if the handler is CPU-bound.

        The time for this start does not count toward the handler's time limit.
        """
        if self._function.cpu_bound:
            await self._children.setdefault(slot, HandlerProcess(self._function, len(self._children))).start()

    def watch_unawaited_calls(self, slot: WorkerSlot) -> list[str]:
        """Returns `Effects.unawaited_calls` for the next calls of `slot`. They share it, until one fills it and fails."""
        if slot.unawaited_calls or unawaited.CALLS.get(None) is not slot.unawaited_calls:
            slot.unawaited_calls = []
            unawaited.CALLS.set(slot.unawaited_calls)
        return slot.unawaited_calls

    def call(self, slot: WorkerSlot, event: Any, effects: Effects | BatchEffects) -> Awaitable[Any]:
        """Runs the result of `start` with a copy of the context variables, so no later call sees its values."""
        return await_in_steps(self.start(slot, event, effects), copy_context().run)

    async def _call_with_permit(self, slot: WorkerSlot, event: Any, effects: Effects | BatchEffects) -> Any:
        with suspend_time_limit(effects.process.clock):
            permit = await call_limits.acquire(self._function.handler, self._function, effects.process)
        try:
            return await self._start(slot, event, effects)
        finally:
            permit.release(slot.thread)

    def _start(self, slot: WorkerSlot, event: Any, effects: Effects | BatchEffects) -> Coroutine[Any, Any, Any]:
        if effects.originals is None:
            handled_values.remember(effects, event)
        if self._is_direct:
            argument = event if self.to_argument is None else self.to_argument(event)
            if self._takes_context:
                return self._handler(argument, self._create_context(effects))
            return self._handler(argument)
        function = self._function
        if not function.cpu_bound:
            return handler_call.call_handler(event, effects, functools.partial(self.submit, slot))
        child = self._children.setdefault(slot, HandlerProcess(function, len(self._children)))
        call_child = functools.partial(child.call, event, effects)
        argument = handler_call.to_argument(function, event)
        return handler_call.call_with_hooks(function.around, call_child, argument, effects)

    def submit(self, slot: WorkerSlot, call: Callable[[], Any]) -> futures.Future[Any]:
        """Starts `call` in a thread, as the call of `slot`."""
        if self._pool is None:
            self._pool = futures.ThreadPoolExecutor(self._threads_max, thread_name_prefix=self._function.name)
        slot.thread = self._pool.submit(call)
        return slot.thread

    async def wait_for_timed_out_thread(self, slot: WorkerSlot, effects: Effects) -> None:
        """Handles the timeout of a sync handler, whose thread cannot be cancelled.

        If possible, it requests a restart of the whole process. Otherwise it waits until the thread ends, which delays
        the record's next attempt.
        """
        call, slot.thread = slot.thread, None
        if call is None or call.done():
            return
        replace = effects.process.replace
        consequence = "the queue waits for it" if replace is None else "the process will be replaced"
        structlog.get_logger().error(
            f"sync handler exceeded timeout_s and cannot be cancelled; {consequence}",
            action="handler.unstoppable",
            function=self._function.name,
            topic=effects.record.topic,
            partition=effects.record.partition,
            offset=effects.record.offset,
        )
        reason = f"{self._function.name} did not return within timeout_s={self._function.timeout_s:g}"
        if replace is not None:
            replace(reason)
            return
        overdue_threads = await effects.process.resources.get(OverdueThreads)
        overdue_threads.add(call, reason)
        future = asyncio.wrap_future(call)
        await asyncio.wait([future])
        discard_error(future)

    def abandon(self, slot: WorkerSlot) -> None:
        """Gives later calls new threads if the cancelled call of `slot` still runs, because it may never end."""
        call, slot.thread = slot.thread, None
        if call is not None and not call.done() and self._pool is not None:
            self._pool.shutdown(wait=False)
            self._pool = None

    def close(self) -> None:
        """Stops accepting calls. Kills child processes; running threads are left to finish."""
        for child in self._children.values():
            child.kill()
        if self._pool is not None:
            self._pool.shutdown(wait=False, cancel_futures=True)

    async def wait_closed(self) -> None:
        """Waits until the child processes have ended.

        Call it after `close`, when no task calls the handler any more.
        """
        for child in self._children.values():
            await child.wait_closed()
