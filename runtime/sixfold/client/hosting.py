"""Opens clients and runs functions inside another program, the host. `App.client` and `App.running` use it.

The host keeps its signal handlers, its logging and the settings of its garbage collector.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple, Protocol

from sixfold import encryption, errors
from sixfold.bus import open_bus, supports_static_membership
from sixfold.client.async_client import Client, FunctionStoppedError
from sixfold.concurrency.tasks import cancel_and_wait
from sixfold.declaration.functions import AnyFunction, DuplicateFunctionError
from sixfold.process import Process
from sixfold.schema_registry.resolver import open_schemas
from sixfold.telemetry import logs
from sixfold_events import Event
from sixfold_events.records.type_registry import TypeRegistry
from sixfold_events.types.system import RequestFailed

_START_POLL_INTERVAL_S = 0.02


class ClientSpec(NamedTuple):
    """What a client must know about its app."""

    name: str
    event_classes: Sequence[type[Event]]
    locate: Callable[[], tuple[Path, str]]
    """Returns the data directory and the bus URL. It is not called while a harness is open."""
    functions: Sequence[AnyFunction] = ()

    def build_registry(self) -> TypeRegistry:
        return TypeRegistry([*self.event_classes, RequestFailed])


class ClientProvider(Protocol):
    """Opens clients in place of the configured bus."""

    event_classes: tuple[type[Event], ...]

    def has_function(self, function: AnyFunction) -> bool: ...

    def open_client(self, spec: ClientSpec) -> contextlib.AbstractAsyncContextManager[Client]: ...


harnesses: list[ClientProvider] = []
"""The open harnesses, oldest first. It is not a context variable, because test clients of web frameworks run the
application in other threads."""

_running_apps: list[tuple[Path | str, ClientSpec]] = []
"""The apps that run in this process, each with the directory of its embedded log or the URL of its Kafka."""


def _select_harness(spec: ClientSpec) -> ClientProvider:
    """Returns the newest harness that runs a function of the app, or else has one of its event types, or else any."""
    newest_first = harnesses[::-1]
    with_functions = [harness for harness in newest_first if any(map(harness.has_function, spec.functions))]
    with_events = [harness for harness in newest_first if set(harness.event_classes) & set(spec.event_classes)]
    return (with_functions or with_events or newest_first)[0]


@contextlib.asynccontextmanager
async def open_client(spec: ClientSpec) -> AsyncIterator[Client]:
    """Implements `App.client`."""
    if harnesses:
        async with _select_harness(spec).open_client(spec) as client:
            yield client
        return
    from sixfold.supervisor import formats

    logs.forward_to_stdlib()
    data_dir, bus_url = spec.locate()
    formats.require_known_formats(data_dir)
    async with open_bus(bus_url, data_dir=data_dir) as bus:
        process = Process(name=f"client-of-{spec.name}", data_dir=data_dir, registry=spec.build_registry(), bus=bus)
        async with process.resources, _open_process_client(process, spec) as client:
            yield client


@contextlib.asynccontextmanager
async def _open_process_client(
    process: Process, spec: ClientSpec, check: Callable[[], None] = lambda: None
) -> AsyncIterator[Client]:
    """Opens a client with the bus, keys and schemas of `process`. `check` implements `Client.check`."""
    is_encrypted = encryption.has_encrypted_fields(spec.event_classes)
    client = Client(
        process.require_bus(),
        process.registry,
        source=f"/apps/{spec.name}",
        encryptor=await process.resources.get(encryption.open_encryptor) if is_encrypted else None,
        schemas=await process.resources.get(open_schemas),
        check=check,
    )
    try:
        yield client  # not entered, so it reads replies only from its first request on; most clients only publish
    finally:
        await client.close()


@contextlib.asynccontextmanager
async def run_app(spec: ClientSpec) -> AsyncIterator[Client]:
    """Implements `App.running`."""
    if harnesses:
        if not any(map(_select_harness(spec).has_function, spec.functions)):
            raise errors.UsageError(
                f"app {spec.name}: running() starts nothing while a harness is open, and no open harness runs one of "
                "its functions; pass the app to Harness(…), or use app.client()"
            )
        async with open_client(spec) as client:
            yield client
        return
    from sixfold.supervisor import control, entrypoint, formats, member_names

    logs.forward_to_stdlib()
    data_dir, bus_url = spec.locate()
    formats.claim(data_dir, bus_url)
    data_dir.mkdir(parents=True, exist_ok=True, mode=0o700)
    async with contextlib.AsyncExitStack() as stack:
        stack.enter_context(_reserve_names(spec, data_dir.resolve() if bus_url.startswith("embedded:") else bus_url))
        # Each worker process of a web server needs its own name, for its metrics and for Kafka's groups.
        name = stack.enter_context(member_names.reserve_member_name(data_dir / control.DIRECTORY, f"app.{spec.name}"))
        process = Process(
            name=name,
            data_dir=data_dir,
            registry=spec.build_registry(),
            bus=await stack.enter_async_context(open_bus(bus_url, data_dir=data_dir, threaded=True)),
            member=name if supports_static_membership(bus_url) else None,
        )
        stack.push_async_callback(process.resources.close)
        await stack.enter_async_context(entrypoint.watch_bus(process))
        check = await stack.enter_async_context(_run_functions(process, spec.functions, spec.event_classes))
        yield await stack.enter_async_context(_open_process_client(process, spec, check))


@contextlib.contextmanager
def _reserve_names(spec: ClientSpec, bus: Path | str) -> Iterator[None]:
    """Raises DuplicateFunctionError if this process runs another function on `bus` under a name that the app uses."""
    _running_apps.append((bus, spec))  # before the check, so that of two threads, one sees the other
    try:
        functions = {function.name: function for function in spec.functions}
        for other in [other for other_bus, other in _running_apps.copy() if other_bus == bus]:
            for function in other.functions:
                if functions.get(function.name, function) is not function:
                    raise DuplicateFunctionError(
                        f"app {spec.name}: another function named {function.name!r} runs on this bus, in the app "
                        f"{other.name}, and each would get only some of the events; rename one with name="
                    )
        yield
    finally:
        _running_apps.remove((bus, spec))


@contextlib.asynccontextmanager
async def _run_functions(
    process: Process, functions: Sequence[AnyFunction], events: Sequence[type[Event]]
) -> AsyncIterator[Callable[[], None]]:
    """Starts `functions`, and yields the function for `Client.check`. At the end, waits for their current work."""
    from sixfold.worker import lifecycle
    from sixfold.worker.calls import executor
    from sixfold.worker.control.settings import DEFAULT

    await lifecycle.create_topics(process.require_bus(), functions, events=events)
    running = await process.resources.get(lifecycle.RunningFunctions)
    overdue_threads = await process.resources.get(executor.OverdueThreads)
    ready = asyncio.Event()
    settings = dataclasses.replace(DEFAULT, is_hosted=True)
    task = asyncio.create_task(
        lifecycle.run_functions(
            process, functions, stopping=process.stopping, settings=settings, ready=ready.set, tunes_gc=False
        ),
        name=process.name,
    )

    def check() -> None:
        running.refresh()
        for counters in running.counters:
            if counters.halted:
                raise FunctionStoppedError(f"the function {counters.function} has stopped: {counters.halted}")
        if reasons := overdue_threads.list_reasons():
            raise FunctionStoppedError(f"{reasons[0]}, and its thread cannot be cancelled; restart this process")
        if task.done() or process.stopping.is_set():
            error = task.exception() if task.done() and not task.cancelled() else None
            reason = "see the log" if error is None else errors.get_message(error)
            raise FunctionStoppedError(f"the functions have stopped: {reason}") from error

    try:
        while not task.done() and not (ready.is_set() and running.check_started()):
            await asyncio.wait([task], timeout=_START_POLL_INTERVAL_S)
        if task.done():
            task.result()
    except BaseException:
        await cancel_and_wait(task)
        raise
    try:
        yield check
    finally:
        process.stopping.set()
        await task
