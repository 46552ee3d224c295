"""Names the bus, file, process and HTTP calls of a run, and makes one of them fail.

A call is named by its site and its number. The site is the operation, its target, and the stack of Sixfold's functions
that leads to it. The number counts the progress at this site alone, so it does not depend on how tasks interleave:

- A write or a request has the number of earlier ones.
- A fetch or a commit has the number of records that it follows or covers. So batching does not change it.
- Another read has the number 0. Its repetitions are polls, whose count depends on timing.
"""

from __future__ import annotations

import asyncio
import builtins
import collections
import contextlib
import contextvars
import errno
import functools
import inspect
import io
import os
import subprocess
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from pathlib import Path
from types import TracebackType
from typing import Any, Literal, NamedTuple, Self, cast

import pytest
from starlette.responses import Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send

import sixfold
import sixfold_functions
from sixfold.bus import export_format
from sixfold.bus.base import Bus, BusUnavailableError, Consumer, NewRecord, Record, TopicPartition
from sixfold_functions.shared.stores import object_store

Moment = Literal["before", "after"]

MESSAGE = "the test made this call fail"
RECOVERY_S = 12.0
"""Virtual time for background work after the last step of a scenario. Longer than the delay of any first retry."""
_RUNTIME = os.path.dirname(sixfold.__file__) + os.sep
_PRODUCT = (_RUNTIME, os.path.dirname(sixfold_functions.__file__) + os.sep)
_TESTING = os.path.join(_RUNTIME, "testing", "")
_BUS_WRITES = frozenset({"publish", "create_topics", "alter_topic", "delete_topic", "create_tables"})
_WRITE_FLAGS = os.O_CREAT | os.O_TRUNC

_request = contextvars.ContextVar("request", default="")
"""The name of the HTTP request that the current task serves."""
_is_exempt = contextvars.ContextVar("is_exempt", default=False)


class Site(NamedTuple):
    """The place from which a call is made."""

    kind: Literal["bus", "file", "process", "http"]
    operation: str
    target: str
    """A topic, a consumer group or a request. Empty for files, because many have random names."""
    stack: tuple[str, ...]
    """Innermost function first, each as `FILE:LINE NAME`. The name of the HTTP request comes last."""


class Call(NamedTuple):
    site: Site
    number: int
    has_effect: bool
    """False if a failure after the call is the same as one before it."""

    def __str__(self) -> str:
        site = self.site
        callers = " < ".join(site.stack[:6])
        return f"{site.kind} {site.operation} {site.target} #{self.number} in {callers}"


class Fault(NamedTuple):
    call: Call
    moment: Moment

    def __str__(self) -> str:
        return f"{self.moment} {self.call}"


class Injector:
    """Lists the calls of one run in `directory`, and injects `fault` once."""

    def __init__(self, directory: Path, fault: Fault | None = None) -> None:
        self.calls: dict[Call, None] = {}
        """The calls in the order in which they were first made."""
        self.is_injected = False
        self.tasks: collections.Counter[str] = collections.Counter()
        """The tasks of Sixfold that were running after the scenario."""
        self._directory = str(directory)
        self._fault = fault
        self._is_armed = False
        self._counts: collections.Counter[Site] = collections.Counter()
        self._children: list[subprocess.Popen[Any]] = []
        self._earlier_threads = set(threading.enumerate())

    def is_busy(self) -> bool:
        """Whether a process or a thread of this run works."""
        self._children = [child for child in self._children if child.returncode is None]
        return bool(self._children) or not self._earlier_threads.issuperset(threading.enumerate())

    @contextlib.asynccontextmanager
    async def armed(self) -> AsyncIterator[None]:
        """Counts calls, and injects the fault, in the block and during the background work after it."""
        self._is_armed = True
        try:
            yield
            await asyncio.sleep(RECOVERY_S)
        finally:
            self._is_armed = False
        if self.is_injected:
            await asyncio.sleep(RECOVERY_S)  # the fault may have come at the very end
        self.tasks = _count_tasks()

    @contextlib.contextmanager
    def exempt(self) -> Iterator[None]:
        """Ignores the calls of the current task. For the test's own reads."""
        token = _is_exempt.set(True)
        try:
            yield
        finally:
            _is_exempt.reset(token)

    def register(self, site: Site, *, has_effect: bool, number: int | None = None) -> Moment | None:
        """Notes a call. Returns when it must fail; None if it must not."""
        if not self._is_armed or _is_exempt.get():
            return None
        if number is None:
            number = self._counts[site]
            self._counts[site] += has_effect
        self.calls[Call(site, number, has_effect)] = None
        fault = self._fault
        if fault is None or self.is_injected or site != fault.call.site or number < fault.call.number:
            return None
        self.is_injected = True
        return fault.moment

    def wrap_bus(self, bus: Bus) -> Bus:
        return cast("Bus", _FaultyBus(bus, self))

    def wrap_importer(self, importer: export_format.Importer) -> export_format.Importer:
        return cast("export_format.Importer", _FaultyImporter(importer, self))

    def wrap_app(self, app: ASGIApp) -> ASGIApp:
        """Returns `app` behind a proxy that can lose a request or a response. The client then gets the status 502."""

        async def discard(_message: Message) -> None:
            pass

        async def serve(scope: Scope, receive: Receive, send: Send) -> None:
            if scope["type"] != "http":
                await app(scope, receive, send)
                return
            name = dict(scope["headers"]).get(b"x-test-request", b"").decode() or f"{scope['method']} {scope['path']}"
            moment = self.register(Site("http", "request", name, ()), has_effect=scope["method"] != "GET")
            token = _request.set(name)
            try:
                if moment != "before":
                    await app(scope, receive, discard if moment else send)
            finally:
                _request.reset(token)
            if moment:
                await Response(MESSAGE, 502)(scope, receive, send)

        return serve

    @contextlib.contextmanager
    def patch_system_calls(self) -> Iterator[None]:
        """Intercepts the file calls in the run's directory, and the start of programs."""
        with pytest.MonkeyPatch.context() as patch:
            for name in ("replace", "rename", "link", "symlink", "unlink", "rmdir", "mkdir", "chmod"):
                patch.setattr(os, name, self._wrap_file_call(getattr(os, name), lambda *_, **__: True))
            for name in ("listdir", "scandir"):
                patch.setattr(os, name, self._wrap_file_call(getattr(os, name), lambda *_, **__: False))
            patch.setattr(os, "open", self._wrap_file_call(os.open, _has_write_flag))
            for module in (io, builtins):
                patch.setattr(module, "open", self._wrap_file_call(module.open, _has_write_mode))
            for name in {"fsync", "fdatasync"} & set(dir(os)):
                patch.setattr(os, name, self._wrap_sync(getattr(os, name)))
            for store in (object_store.ObjectsStore, object_store.DirectoryStore):
                for name in ("read", "names"):
                    patch.setattr(store, name, self._wrap_store_read(getattr(store, name)))
            patch.setattr(subprocess.Popen, "__init__", self._wrap_spawn(subprocess.Popen.__init__))
            yield

    def _register_system_call(
        self, kind: Literal["file", "process"], operation: str, *, has_effect: bool
    ) -> Moment | None:
        stack = _read_stack() if self._is_armed else ()
        if not stack or "bus/embedded/connection.py" in "".join(stack):  # the test's own, or part of a bus call
            return None
        return self.register(Site(kind, operation, "", stack), has_effect=has_effect)

    def _wrap_file_call(self, function: Callable[..., Any], is_write: Callable[..., bool]) -> Callable[..., Any]:
        operation = function.__name__

        def call(*arguments: Any, **options: Any) -> Any:
            path = str(arguments[0]) if arguments else ""
            if not path.startswith(self._directory):
                return function(*arguments, **options)
            has_effect = is_write(*arguments, **options)
            if operation == "mkdir" and os.path.isdir(path):
                return function(*arguments, **options)
            moment = self._register_system_call("file", operation, has_effect=has_effect)
            if moment is None:
                return function(*arguments, **options)
            if moment == "after":  # for `open`, this is a write that fails
                with contextlib.suppress(OSError):
                    _close(function(*arguments, **options))
            raise OSError(errno.EIO, MESSAGE, path)

        return call

    def _wrap_sync(self, function: Callable[[int], None]) -> Callable[[int], None]:
        def sync(_descriptor: int) -> None:  # no run loses power, so the disk's time is saved
            if self._register_system_call("file", function.__name__, has_effect=False):
                raise OSError(errno.EIO, MESSAGE)

        return sync

    def _wrap_store_read[T](self, method: Callable[..., T]) -> Callable[..., T]:
        def read(*arguments: Any, **options: Any) -> T:
            if self._register_system_call("file", f"store.{method.__name__}", has_effect=False):
                raise object_store.StoreError(MESSAGE)
            return method(*arguments, **options)

        return read

    def _wrap_spawn(self, initialize: Callable[..., None]) -> Callable[..., None]:
        def spawn(child: subprocess.Popen[Any], *arguments: Any, **options: Any) -> None:
            if self._register_system_call("process", "start", has_effect=False):
                raise OSError(errno.ENOMEM, MESSAGE)
            initialize(child, *arguments, **options)
            self._children.append(child)

        return spawn


def _has_write_flag(_path: object, flags: int, *_: object, **__: object) -> bool:
    return bool(flags & _WRITE_FLAGS)


def _has_write_mode(_path: object, mode: str = "r", *_: object, **__: object) -> bool:
    return not mode.startswith("r")


def _close(result: object) -> None:
    if isinstance(result, int):
        os.close(result)
    elif isinstance(result, io.IOBase):
        result.close()


@functools.cache
def _to_product_path(filename: str) -> str:
    """Returns the path of a module within Sixfold's packages; empty for other modules."""
    if filename.startswith(_TESTING):
        return ""
    return next((filename.removeprefix(root) for root in _PRODUCT if filename.startswith(root)), "")


def _read_stack() -> tuple[str, ...]:
    stack = []
    frame = inspect.currentframe()
    while frame is not None:
        if frame.f_code.co_name == "_find_and_load":  # an import happens only in the first run
            return ()
        if path := _to_product_path(frame.f_code.co_filename):
            stack.append(f"{path}:{frame.f_lineno} {frame.f_code.co_name}")
        frame = frame.f_back
    return (*stack, _request.get()) if stack else ()


def _count_tasks() -> collections.Counter[str]:
    codes = (getattr(task.get_coro(), "cr_code", None) for task in asyncio.all_tasks())
    return collections.Counter(
        f"{path} {code.co_qualname}" for code in codes if code and (path := _to_product_path(code.co_filename))
    )


def _describe_target(argument: object) -> str:
    """Returns the topics or the group that the first argument of a bus call names."""
    match argument:
        case str():
            return argument
        case TopicPartition() | NewRecord():
            return argument.topic
        case list() | tuple():
            return ",".join(sorted({_describe_target(item) for item in argument}))
        case _:
            return ""


class _Proxy:
    """Passes everything on to a bus or a consumer. Each coroutine method is a call that can fail."""

    def __init__(self, wrapped: object, injector: Injector, target: str = "") -> None:
        self._wrapped: Any = wrapped
        self._injector = injector
        self._target = target

    def __getattr__(self, name: str) -> Any:
        attribute = getattr(self._wrapped, name)
        if not inspect.iscoroutinefunction(attribute):
            return attribute

        def call(*arguments: Any, **options: Any) -> Awaitable[Any]:
            target = self._target or _describe_target(arguments[:1])
            method = functools.partial(attribute, *arguments, **options)
            return self._call(name, target, method, has_effect=name in _BUS_WRITES)

        return call

    def _call[T](
        self,
        operation: str,
        target: str,
        method: Callable[[], Awaitable[T]],
        *,
        has_effect: bool = False,
        number: int | None = None,
    ) -> Awaitable[T]:
        """Not a coroutine, because the stack is lost if the caller runs the result as a task."""
        site = Site("bus", operation, target, _read_stack())
        moment = self._injector.register(site, has_effect=has_effect, number=number)

        async def run() -> T:
            if moment is None:
                return await method()
            if moment == "after":
                await method()
            raise BusUnavailableError(MESSAGE)

        return run()


class _FaultyImporter(_Proxy):
    def apply(self, page: export_format.Page) -> None:
        self._write("apply", page)

    def finish(self, progress: Callable[[str], None]) -> None:
        self._write("finish", progress)

    def _write(self, operation: str, argument: object) -> None:
        moment = self._injector.register(Site("bus", operation, "", _read_stack()), has_effect=True)
        if moment != "before":
            getattr(self._wrapped, operation)(argument)
        if moment:
            raise BusUnavailableError(MESSAGE)


class _FaultyBus(_Proxy):
    def subscribe(self, group: str, topics: Sequence[str], **options: Any) -> Consumer:
        consumer = self._wrapped.subscribe(group, topics, **options)
        return cast("Consumer", _FaultyConsumer(consumer, self._injector, group))

    def assign(self, partitions: Sequence[TopicPartition], **options: Any) -> Consumer:
        consumer = self._wrapped.assign(partitions, **options)
        return cast("Consumer", _FaultyConsumer(consumer, self._injector, _describe_target(partitions)))


class _FaultyConsumer(_Proxy):
    def __init__(self, consumer: Consumer, injector: Injector, target: str) -> None:
        super().__init__(consumer, injector, target)
        self._fetched: list[Record] = []
        self._committed: dict[TopicPartition, int] = {}

    async def __aenter__(self) -> Self:
        await self._call("open", self._target, self._wrapped.__aenter__)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self._wrapped.__aexit__(kind, error, trace)

    def fetch(self, **options: Any) -> Awaitable[dict[TopicPartition, list[Record]]]:
        async def fetch_and_count() -> dict[TopicPartition, list[Record]]:
            batches: dict[TopicPartition, list[Record]] = await self._wrapped.fetch(**options)
            for records in batches.values():
                self._fetched += records
            return batches

        return self._call("fetch", self._target, fetch_and_count, number=len(self._fetched))

    def commit(self, **arguments: Any) -> Awaitable[None]:
        self._committed.update(arguments.get("offsets") or {})
        covered = sum(
            record.offset < self._committed.get(TopicPartition(record.topic, record.partition), 0)
            for record in self._fetched
        )
        method = functools.partial(self._wrapped.commit, **arguments)
        return self._call("commit", self._target, method, has_effect=True, number=covered)
