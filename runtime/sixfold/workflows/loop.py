"""`WorkflowLoop`: an asyncio event loop without I/O, whose clock and timers belong to a run's history.

This is the only module that uses private parts of asyncio: `_enter_task`, `_leave_task`, `Handle._run`,
`_timer_handle_cancelled`, `Future._log_traceback`, `Future._exception`, `Future._callbacks`,
`Future._asyncio_future_blocking`, `Task._log_destroy_pending`, `Task._must_cancel`, `tasks._log_on_exception`,
`tasks._discard_awaited_by`, and the frames of callers in asyncio.
"""

from __future__ import annotations

import asyncio
import collections
import contextlib
import contextvars
import inspect
import itertools
import math
import sys
import types
import weakref
import zlib
from collections.abc import AsyncGenerator, Callable, Coroutine, Generator
from typing import Any, NamedTuple, NoReturn, Protocol, cast

from sixfold import errors, tracebacks
from sixfold.workflows.failures import MESSAGE_CHARS_MAX, StuckError

CALLBACKS_MAX = 1_000_000
"""Callbacks that may run after one entry. More mean that the body polls with `asyncio.sleep(0)`."""
_CLOSE_ROUNDS_MAX = 100
_NEVER_S = 253_402_300_800
"""The year 10000, which `datetime` cannot represent. A later timer never fires."""
_UNFINISHED_HANDOVER = "a run.compensation() was not left by the task that entered it; use it in one `async with`"
_TIMEOUT_CALLBACKS = ("_on_timeout", "_release_waiter")
_GATHER_CALLBACK = "gather.<locals>._done_callback"
_LOG_SHIELDED_ERROR = getattr(asyncio.tasks, "_log_on_exception", None)
"""What Python 3.14 calls for a task whose `shield` was cancelled."""
_AS_COMPLETED_PARAMETERS = {"as_completed": "fs", "_AsCompletedIterator.__init__": "aws"}
_IO_METHODS = """
    add_reader add_signal_handler add_writer connect_accepted_socket connect_read_pipe connect_write_pipe
    create_connection create_datagram_endpoint create_server create_unix_connection create_unix_server getaddrinfo
    getnameinfo run_in_executor sendfile sock_accept sock_connect sock_recv sock_recv_into sock_recvfrom
    sock_recvfrom_into sock_sendall sock_sendfile sock_sendto start_tls subprocess_exec subprocess_shell
"""


class Timers(Protocol):
    """Makes the loop's timers durable."""

    def start_timer(self, due_ms: int) -> int:
        """Returns the number of a new timer. `due_ms` is 0 for one that never fires."""

    def cancel_timer(self, number: int) -> None: ...


class Future(asyncio.Future[Any]):
    """Hashes by the order of creation, not by address, because asyncio iterates over sets of futures."""

    def __init__(self, loop: WorkflowLoop) -> None:
        self._hash = next(loop.future_numbers)
        super().__init__(loop=loop)

    def set_exception(self, exception: type | BaseException) -> None:
        super().set_exception(exception)
        cast("WorkflowLoop", self.get_loop()).failed_futures.append(self)

    def __hash__(self) -> int:
        return self._hash


class Task(asyncio.Task[Any]):
    """Hashes as `Future` does."""

    def __init__(
        self, coroutine: Any, loop: WorkflowLoop, name: str | None, context: contextvars.Context | None
    ) -> None:
        number = next(loop.task_numbers)
        self._hash = loop.hash_base + number
        self.context = contextvars.copy_context() if context is None else context
        self._handover = _HANDOVER.get()
        # The default name has a counter of the process.
        super().__init__(coroutine, loop=loop, name=name or f"Task-{number}", context=self.context)
        self._log_destroy_pending = False
        self.cancellations = 0
        """How often other code has cancelled it, and not a timeout or a task group inside it."""
        self.creator: Task | None = None
        """The task that has created it. None for the body and for the task of a `Handover`."""
        self._is_watched = False
        self._gather_callback: Any = None
        """A weak reference, because the callback refers to this task."""

    def add_done_callback(self, callback: Any, /, **options: Any) -> None:
        if getattr(callback, "__qualname__", "") == _GATHER_CALLBACK and self._gather_callback is None:
            self._gather_callback = weakref.ref(callback)
        elif sys._getframe(1).f_globals is vars(asyncio.tasks):
            self._is_watched = True
        super().add_done_callback(callback, **options)

    @property
    def is_watched(self) -> bool:
        """Whether it was passed to `wait` or a similar function of asyncio, or to a `gather` that was awaited."""
        callback = self._gather_callback and self._gather_callback()
        gathered = callback and _get_gathering_future(callback)
        return self._is_watched or bool(gathered and (gathered.done() or _has_waiter(gathered)))

    @property
    def has_pending_cancellation(self) -> bool:
        """Whether its next wait would raise CancelledError."""
        return bool(self._must_cancel)  # type: ignore[attr-defined]

    @property
    def is_being_cancelled(self) -> bool:
        """Whether other code has cancelled the task, and not a timeout or a task group inside it."""
        return self.cancellations > 0 and self.cancelling() > 0

    def cancel(self, msg: Any = None) -> bool:
        if self.done():
            return False  # asyncio would count this call as the retrieval of its error
        handover = None if self._handover is None else next(iter(self._handover.list_open()), None)
        if handover is not None and handover.defer_cancellation(self):
            return False
        if sys._getframe(1).f_code.co_qualname not in ("TaskGroup._on_task_done", "Timeout._on_timeout"):
            self.cancellations += 1
        return super().cancel(msg)

    def __hash__(self) -> int:
        return self._hash


class _Uncancellable(Future):
    def cancel(self, msg: Any = None) -> bool:
        return False  # asyncio keeps the task waiting, and raises CancelledError when it wakes up


class Handover(Coroutine[Any, Any, None]):
    """Lends the coroutine of the current task to a new task, from `begin` until `end`.

    Timeouts and task groups cancel the task in which they were entered. So those around the lent part cancel the owner,
    which only waits, and `end` raises the CancelledError. Those inside it work as usual. If other code cancels the
    borrower or a task that it has created, that takes effect after `end`.
    """

    def __init__(self, loop: WorkflowLoop) -> None:
        self._loop = loop
        self._owner = cast("Task", asyncio.current_task())
        self._coroutine: Any = self._owner.get_coro()
        self._returned = _Uncancellable(loop)
        self._borrower: Task | None = None
        self._outer = _HANDOVER.get()
        self._deferred: list[tuple[Task, contextvars.Context]] = []

    def list_open(self) -> list[Handover]:
        """Returns this handover and those around it, unless they have ended."""
        outer = [] if self._outer is None else self._outer.list_open()
        return outer if self._returned.done() else [self, *outer]

    def defer_cancellation(self, task: Task) -> bool:
        """Returns False, and does nothing, if the calling code is inside the lent part."""
        if self._loop.is_closing or self in list_handovers():
            return False
        self._deferred.append((task, contextvars.copy_context()))
        return True

    @types.coroutine
    def begin(self) -> Generator[Any]:
        if self._loop.is_closing:
            return
        _HANDOVER.set(self)
        self._borrower = self._loop.create_task(self, name=self._owner.get_name(), context=self._owner.context)
        self._borrower.creator = None
        self._borrower.add_done_callback(self._on_borrower_done)
        self._returned._asyncio_future_blocking = True
        yield self._returned  # to the owner; the borrower continues from here

    @types.coroutine
    def end(self) -> Generator[Any]:
        if self._borrower is None:
            return
        if asyncio.current_task() is not self._borrower:
            self._loop.fail(_UNFINISHED_HANDOVER)
        _HANDOVER.set(self._outer)
        yield self  # to the borrower; the owner continues from here

    def send(self, value: None) -> Any:
        return self._pass_on(self._coroutine.send(value))

    def throw(self, *error: Any) -> Any:
        return self._pass_on(self._coroutine.throw(*error))

    def close(self) -> None:
        """The owner closes its coroutine."""

    def __await__(self) -> NoReturn:
        raise TypeError("only its task can run a handover")

    def _pass_on(self, yielded: object) -> object:
        if yielded is not self:
            return yielded
        self._returned.set_result(None)
        for task, context in self._deferred:
            self._loop.call_soon(task.cancel, context=context)
        raise StopIteration

    def _on_borrower_done(self, _: object) -> None:
        if not self._returned.done():
            self._returned.set_result(None)
            self._loop.problem = self._loop.problem or StuckError(_UNFINISHED_HANDOVER)


_HANDOVER: contextvars.ContextVar[Handover | None] = contextvars.ContextVar("handover", default=None)
"""The tasks and callbacks that a lent part creates inherit it."""


def list_handovers() -> list[Handover]:
    """Returns the open handovers that the calling code is inside, the innermost first."""
    handover = _HANDOVER.get()
    return [] if handover is None else handover.list_open()


class TaskError(NamedTuple):
    """The exception of a task or a future. `task` has the names of the task and its coroutine."""

    task: str
    error: BaseException


class _Timer(asyncio.TimerHandle):
    __slots__ = ("duration_ms", "number", "timed_task")
    number: int
    duration_ms: int
    timed_task: Task | None
    """For a timeout, the task that has set it; None for a sleep."""


class WorkflowLoop(asyncio.AbstractEventLoop):
    """The event loop of one run. It runs only during `run_until_idle`, inside a callback of the process's loop."""

    def __init__(self, timers: Timers, run_id: str) -> None:
        self.now_ms = 0
        self.future_numbers = itertools.count(1)
        self.task_numbers = itertools.count(1)
        self.hash_base = zlib.crc32(run_id.encode()) << 10
        """Differs between runs, because asyncio keeps the tasks of all loops in one set."""
        self.tasks: dict[Task, None] = {}
        """The tasks that have not ended, in the order of their creation."""
        self.generators: dict[AsyncGenerator[Any, Any], None] = {}
        """Async generators that have started. The reference keeps the garbage collector from closing them."""
        self.problem: StuckError | None = None
        """Why the run is stuck, even if its code catches the error."""
        self.is_closing = False
        self.has_interrupted_task = False
        """Whether a task has ended with an error or a cancellation."""
        self.failed_futures: list[asyncio.Future[Any]] = []
        """The tasks and futures that may have an unretrieved error, in the order of their failures."""
        self._timers = timers
        self._handles: dict[int, _Timer] = {}
        self._ready: collections.deque[asyncio.Handle] = collections.deque()
        self._unordered_coroutines: list[Any] = []

    @property
    def is_idle(self) -> bool:
        return not self._ready

    def time(self) -> float:
        return self.now_ms / 1000

    def get_debug(self) -> bool:
        return False

    def get_task_factory(self) -> None:
        return None

    def is_running(self) -> bool:
        return True

    def is_closed(self) -> bool:
        return False

    def create_future(self) -> Future:
        return Future(self)

    def create_task(
        self,
        coro: Coroutine[Any, Any, Any],
        *,
        name: str | None = None,
        context: contextvars.Context | None = None,
        eager_start: bool | None = None,
    ) -> Task:
        if eager_start:
            coro.close()
            self.fail("a task has eager_start=True, which a workflow does not support; remove it")
        task = Task(self._restore_order(coro), self, name, context)
        task.creator = cast("Task | None", asyncio.current_task(self))
        self.tasks[task] = None
        task.add_done_callback(self._on_task_done)
        return task

    def call_soon(  # type: ignore[override]
        self, callback: Callable[..., object], *args: Any, context: contextvars.Context | None = None
    ) -> asyncio.Handle:
        if callback is _LOG_SHIELDED_ERROR:
            return asyncio.Handle(callback, args, self, context)  # never runs: a log is no retrieval of the error
        if getattr(callback, "__qualname__", "") == _GATHER_CALLBACK and args[0]._exception is not None:
            # `gather` retrieves the error, and passes it to a future that this loop has not created.
            self.failed_futures.append(_get_gathering_future(callback))
        handle = asyncio.Handle(callback, args, self, context)
        self._ready.append(handle)
        return handle

    def call_later(  # type: ignore[override]
        self, delay: float, callback: Callable[..., object], *args: Any, context: contextvars.Context | None = None
    ) -> asyncio.TimerHandle:
        return self.call_at(self.time() + delay, callback, *args, context=context)

    def call_at(  # type: ignore[override]
        self, when: float, callback: Callable[..., object], *args: Any, context: contextvars.Context | None = None
    ) -> asyncio.TimerHandle:
        if math.isnan(when):
            raise ValueError("expected a number of seconds, found NaN")
        due_ms = 0 if when >= _NEVER_S else max(round(max(when, 0) * 1000), self.now_ms + 1)
        handle = _Timer(when, callback, args, self, context)
        handle.number = self._timers.start_timer(due_ms)
        handle.duration_ms = due_ms - self.now_ms
        is_timeout = due_ms and getattr(callback, "__name__", "") in _TIMEOUT_CALLBACKS
        handle.timed_task = cast("Task | None", asyncio.current_task(self)) if is_timeout else None
        self._handles[handle.number] = handle
        return handle

    def call_soon_threadsafe(self, *args: Any, **options: Any) -> NoReturn:  # type: ignore[override]
        raise StuckError("a thread cannot call into a workflow's body; use threads only in a step")

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        # Other calls come from the garbage collector, at a time that differs in a replay.
        if "handle" in context and self.problem is None:
            self.problem = bug_error(context["exception"])

    def fire_timer(self, number: int) -> None:
        self._ready.append(self._handles.pop(number))

    def find_timeouts(self, task: Task | None) -> dict[int, int]:
        """Returns the durations in milliseconds of the open timeouts of `task` and its creators, by timer number."""
        tasks = set()
        while task is not None:
            tasks.add(task)
            task = task.creator
        return {number: handle.duration_ms for number, handle in self._handles.items() if handle.timed_task in tasks}

    def fail(self, problem: str, error_class: type[StuckError] = StuckError) -> NoReturn:
        """Makes the run stuck, and raises StuckError in its code."""
        location = tracebacks.locate_calling_user_code()
        error = error_class(f"{problem} ({location})" if location else problem)
        self.problem = self.problem or error
        raise error

    def list_unretrieved_errors(self) -> list[TaskError]:
        """Returns the exceptions of tasks and futures that no code has retrieved, oldest first."""
        # `future.exception()` would count as a retrieval.
        return [
            TaskError(_describe_future(future), future._exception)
            for future in self.failed_futures
            if future._log_traceback
            and future._exception is not None
            and not isinstance(future._exception, asyncio.CancelledError)
        ]

    def run_until_idle(self) -> None:
        """Runs callbacks until all tasks wait, or until there is a `problem`."""
        outer_loop = asyncio._get_running_loop()
        outer_task = asyncio.current_task(outer_loop) if outer_loop else None
        outer_hooks = sys.get_asyncgen_hooks()
        if outer_loop and outer_task:
            asyncio._leave_task(outer_task.get_loop(), outer_task)
        asyncio._set_running_loop(self)
        sys.set_asyncgen_hooks(firstiter=self._on_generator_start, finalizer=_ignore_generator)
        try:
            self._run_ready()
            self.failed_futures = [future for future in self.failed_futures if future._log_traceback]
        finally:
            sys.set_asyncgen_hooks(*outer_hooks)
            asyncio._set_running_loop(outer_loop)
            if outer_loop and outer_task:
                asyncio._enter_task(outer_task.get_loop(), outer_task)

    def close_generators(self) -> None:
        """Starts a task for each async generator that is suspended, which runs its `finally` blocks."""
        generators, self.generators = self.generators, {}
        for generator in filter(_is_suspended, generators):
            self.create_task(_close_generator(generator))

    def close(self) -> None:
        """Ends all coroutines. Otherwise the garbage collector would run their `finally` blocks inside another run."""
        self.is_closing = True
        for _ in range(_CLOSE_ROUNDS_MAX):
            if not self.tasks:
                self.close_generators()
                if not self.tasks:
                    break
                self.run_until_idle()
            for task in self.tasks:
                task.cancel()
            self.run_until_idle()
        if self.tasks:  # they catch each cancellation
            self.call_soon(self._close_coroutines)
            self.run_until_idle()
        self._ready.clear()
        self._handles.clear()
        self.failed_futures.clear()
        del self._timers  # it refers to this loop, and such a cycle stays in memory until a rare full collection

    def _restore_order(self, coroutine: Any) -> Any:
        """Returns the coroutine for a new task, which is another one if the caller is `asyncio.as_completed`.

        That function starts its coroutines in the order of their addresses. It only collects the tasks, so each call can
        start the next coroutine of its argument instead.
        """
        if not self._unordered_coroutines:
            awaitables = _find_as_completed_argument()
            if awaitables is None:
                return coroutine
            is_sequence = isinstance(awaitables, list | tuple)
            coroutines = (
                [item for item in dict.fromkeys(awaitables) if not asyncio.isfuture(item)] if is_sequence else []
            )
            if not coroutines or not all(map(asyncio.iscoroutine, coroutines)):
                self.fail("asyncio.as_completed would start its coroutines in a random order; pass them as a list")
            self._unordered_coroutines = coroutines[::-1]
        return self._unordered_coroutines.pop()

    def _run_ready(self) -> None:
        for _ in range(CALLBACKS_MAX):
            if not self._ready or (self.problem and not self.is_closing):
                return
            handle = self._ready.popleft()
            if not handle.cancelled():
                try:
                    handle._run()
                except SystemExit as error:  # a run must not end its worker
                    self.problem = self.problem or bug_error(error)
        self._ready.clear()
        self.problem = self.problem or StuckError(
            f"the body ran {CALLBACKS_MAX:,} callbacks without waiting; wait for an asyncio.Event instead of polling, "
            "and use asyncio's task groups and timeouts, because AnyIO's cancel scopes poll"
        )

    def _close_coroutines(self) -> None:
        tasks, self.tasks = self.tasks, {}
        for task in tasks:
            with contextlib.suppress(Exception, asyncio.CancelledError):
                if coroutine := task.get_coro():
                    coroutine.close()

    def _on_task_done(self, task: Task) -> None:
        self.tasks.pop(task, None)
        task.creator = None  # otherwise a chain of tasks would stay in memory
        self.has_interrupted_task |= task.cancelled() or task._exception is not None
        if task._log_traceback:
            self.failed_futures.append(task)

    def _on_generator_start(self, generator: AsyncGenerator[Any, Any]) -> None:
        if len(self.generators) % 64 == 63:
            self.generators = dict.fromkeys(filter(_is_suspended, self.generators))
        self.generators[generator] = None

    def _timer_handle_cancelled(self, handle: _Timer) -> None:
        if self._handles.pop(handle.number, None) is not None:
            self._timers.cancel_timer(handle.number)


def _reject_io(method: str) -> Callable[..., NoReturn]:
    activity = "uses a thread" if method == "run_in_executor" else "does I/O"

    def reject(loop: WorkflowLoop, *args: object, **options: object) -> NoReturn:
        loop.fail(f"the body {activity} (loop.{method}), which a replay would repeat; do this in a step")

    return reject


def _reject_unsupported(method: str) -> Callable[..., NoReturn]:
    def reject(loop: WorkflowLoop, *args: object, **options: object) -> NoReturn:
        loop.fail(f"the body calls loop.{method}, which a workflow does not support; do this in a step")

    return reject


for _method in _IO_METHODS.split():
    setattr(WorkflowLoop, _method, _reject_io(_method))
for _method in vars(asyncio.AbstractEventLoop).keys() - vars(WorkflowLoop).keys():
    if not _method.startswith("_"):
        setattr(WorkflowLoop, _method, _reject_unsupported(_method))


def get_current_loop() -> WorkflowLoop | None:
    """Returns the loop of the workflow's body that this thread is running; None outside a body."""
    loop = asyncio._get_running_loop()
    return loop if isinstance(loop, WorkflowLoop) else None


def bug_error(error: BaseException) -> StuckError:
    """Returns the StuckError for an unexpected exception of a workflow's code."""
    if isinstance(error, StuckError):
        return error
    message = f"{type(error).__name__}: {errors.get_message(error)[:MESSAGE_CHARS_MAX]}"
    if isinstance(error, RuntimeError) and "different" in message and "loop" in message:
        message = "the body awaits a future, lock or connection from outside its run; use it in a step"
    if location := tracebacks.locate_user_code(error):
        message += f" ({location})"
    stuck = StuckError(message)
    stuck.__cause__ = error
    return stuck


def _get_gathering_future(callback: Any) -> Any:
    return inspect.getclosurevars(callback).nonlocals["outer"]


def _has_waiter(gathered: Any) -> bool:
    """Ignores the callback with which `gather` itself cleans up, in Python 3.14."""
    functions = (getattr(callback, "func", callback) for callback, _ in gathered._callbacks or ())
    return any(getattr(function, "__name__", "") != "_discard_awaited_by" for function in functions)


def _describe_future(future: asyncio.Future[Any]) -> str:
    if isinstance(future, asyncio.Task):
        return f"{future.get_name()} ({getattr(future.get_coro(), '__name__', 'coroutine')})"
    return "a future, such as that of gather or shield"


def _find_as_completed_argument() -> Any:
    """Returns the argument of `asyncio.as_completed` if that function is creating a task; else None."""
    frame = sys._getframe(3)  # the caller of `create_task`
    while frame.f_back is not None and frame.f_globals is vars(asyncio.tasks):
        if parameter := _AS_COMPLETED_PARAMETERS.get(frame.f_code.co_qualname):
            return frame.f_locals[parameter]
        frame = frame.f_back
    return None


def _is_suspended(generator: Any) -> bool:
    return generator.ag_frame is not None


async def _close_generator(generator: AsyncGenerator[Any, Any]) -> None:
    await generator.aclose()


def _ignore_generator(generator: object) -> None:
    """Keeps the garbage collector from running a generator that `close` could not end."""
