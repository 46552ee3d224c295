"""Resources: every form of opener, the order of opening and closing, and failures."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import functools
import sqlite3
import threading
import traceback
from collections.abc import AsyncIterator, Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from tests.support.waiting import deliver

from sixfold import App, Context, Event, SyncContext, function
from sixfold.aws_lambda import invoke as lambda_invoke
from sixfold.declaration.functions import AnyFunction, FunctionDefinitionError, Opener
from sixfold.errors import UsageError
from sixfold.invocation import resources
from sixfold.invocation.resources import ResourceError, UndeclaredResourceError
from sixfold.process import Process
from sixfold.testing import Harness
from sixfold.testing.harness import LIMITS
from sixfold.worker.lifecycle import run_functions


class Used(Event, topic="resources.used"):
    number: int = 0


def build_openers(log: list[str]) -> dict[str, Opener]:
    """Returns one opener of each form. Each logs `open NAME` and `close NAME`, and its resource has this `name`."""

    class Connection:
        def __init__(self, name: str) -> None:
            self.name = name
            log.append(f"open {name}")

        def close(self) -> None:
            log.append(f"close {self.name}")

    class Client(Connection):
        async def aclose(self) -> None:
            self.close()

    class OpenPool(Connection):
        async def __aenter__(self) -> None:
            raise AssertionError("it is open already")

        async def __aexit__(self, *error: object) -> None: ...

    def generate(name: str) -> Iterator[Connection]:
        thread = threading.current_thread()
        connection = Connection(name)
        yield connection
        assert threading.current_thread() is thread is not threading.main_thread()
        connection.close()

    async def generate_async(name: str) -> AsyncIterator[Connection]:
        task = asyncio.current_task()
        connection = Connection(name)
        yield connection
        assert asyncio.current_task() is task
        connection.close()

    async def connect(name: str, cls: Callable[[str], object]) -> object:
        return cls(name)

    manager = contextlib.contextmanager(generate)
    async_manager = contextlib.asynccontextmanager(generate_async)
    forms: dict[str, Callable[[str], object]] = {
        "class": Connection,
        "coroutine": functools.partial(connect, cls=Client),
        "coroutine of an open pool": functools.partial(connect, cls=OpenPool),
        "coroutine of a manager": functools.partial(connect, cls=async_manager),
        "generator": generate,
        "async generator": generate_async,
        "manager": manager,
        "async manager": async_manager,
    }

    def open_with_process(process: Process) -> Connection:
        assert process.data_dir.is_dir()
        return Connection("process")

    return {name: functools.partial(form, name) for name, form in forms.items()} | {"process": open_with_process}


def declare_idle(*openers: Opener) -> AnyFunction:
    @function(resources=openers)
    async def idle(event: Used, ctx: Context) -> None: ...

    return idle


async def test_each_form_opens_once_before_the_first_event_and_closes_in_reverse_after_the_last(tmp_path: Path) -> None:
    log: list[str] = []
    openers = build_openers(log)
    entered = asyncio.Event()
    released = asyncio.Event()

    @function(resources=list(openers.values()))
    async def use(event: Used, ctx: Context) -> None:
        entered.set()
        await released.wait()
        assert [(await ctx.resource(opener)).name for opener in openers.values()] == list(openers)
        log.append("handled")

    app = App("shop", (use, declare_idle(*openers.values())))
    opened = [f"open {name}" for name in openers]
    async with app.running("embedded:", data_dir=tmp_path) as client:
        assert log == opened
        await client.publish(Used())
        await entered.wait()
        asyncio.get_running_loop().call_soon(released.set)  # the handler still runs when the stop begins
    assert log == [*opened, "handled", *(f"close {name}" for name in reversed(openers))]


async def test_a_lock_is_not_acquired_and_a_sqlite_connection_is_closed() -> None:
    def open_database() -> sqlite3.Connection:
        return sqlite3.connect(":memory:", check_same_thread=False)

    values: list[Any] = []

    @function(resources=[asyncio.Semaphore, threading.Lock, open_database])
    def use(event: Used, ctx: SyncContext) -> None:
        values.extend(ctx.resource(opener) for opener in ctx.function.resources)

    async with Harness(use) as harness:
        await deliver(harness, Used())
        semaphore, lock, database = values
        assert (semaphore.locked(), lock.locked()) == (False, False)
    with pytest.raises(sqlite3.ProgrammingError, match="closed"):
        database.execute("select 1")


@pytest.mark.parametrize("host", ["harness", "running"])
async def test_a_failed_opener_fails_the_start_shows_no_secret_and_closes_the_others(
    host: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SHOP_TOKEN", "hunter1")
    monkeypatch.setenv("SHOP_DATABASE", "mysql://ada:hunter2@db")
    message = "hunter1 hunter2 postgres://ada:hun/t@er3@db/shop password='hunter 4' {'password': 'hunter5'} port=5432"
    log: list[str] = []
    openers = build_openers(log)

    def open_pool() -> None:
        raise OSError(message)

    app = App("shop", (declare_idle(openers["generator"], openers["async generator"], open_pool, openers["class"]),))
    with pytest.raises(ResourceError, match=r"open_pool: OSError: .*@db/shop.*port=5432 .*test_resources.py") as raised:
        async with Harness(app) if host == "harness" else app.running("embedded:", data_dir=tmp_path):
            pytest.fail("it has started")
    shown = "".join(traceback.format_exception(raised.value))
    assert ("hun" in shown, "er3" in shown) == (False, False), shown
    assert log == ["open generator", "open async generator", "close async generator", "close generator"]


async def test_an_opener_that_hangs_is_named() -> None:
    released = threading.Event()

    def block() -> None:
        released.wait()

    async def wait() -> None:
        await asyncio.Event().wait()

    try:
        for opener in (block, wait):
            with pytest.raises(ResourceError, match=rf"{opener.__name__}: it is not ready after 0\.01 s"):
                async with Harness(declare_idle(opener), limits=dataclasses.replace(LIMITS, open_s=0.01)):
                    pytest.fail("it has started")
    finally:
        released.set()


async def test_a_stop_does_not_wait_for_an_opener() -> None:
    log: list[str] = []

    async def wait(process: Process) -> None:
        process.stopping.set()
        await asyncio.Event().wait()

    async with Harness() as harness:
        process = harness.process
        functions = [declare_idle(build_openers(log)["class"], wait)]
        await run_functions(process, functions, stopping=process.stopping, ready=lambda: log.append("ready"))
        assert log == ["open class", "close class"]


async def test_a_close_that_fails_or_hangs_is_reported_and_the_others_are_closed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    log: list[str] = []

    async def fail() -> AsyncIterator[None]:
        yield
        raise OSError("broken")

    async def hang() -> AsyncIterator[None]:
        yield
        await asyncio.Event().wait()

    monkeypatch.setattr(resources, "CLOSE_TIMEOUT_S", 0.05)
    for opener, message in ((fail, "close the resource fail: OSError: broken"), (hang, "hang: it did not end")):
        log.clear()
        with pytest.raises(ResourceError, match=message):
            async with Harness(declare_idle(build_openers(log)["async generator"], opener)):
                pass
        assert log == ["open async generator", "close async generator"]


async def test_a_resource_whose_task_group_fails_requests_a_new_process() -> None:
    is_broken = asyncio.Event()
    reasons = asyncio.Queue[str]()

    async def keep_alive() -> None:
        await is_broken.wait()
        raise OSError("connection lost")

    async def open_session() -> AsyncIterator[None]:
        async with asyncio.TaskGroup() as group:
            group.create_task(keep_alive())
            yield

    harness = await Harness(declare_idle(open_session)).__aenter__()
    harness.process.replace = reasons.put_nowait
    is_broken.set()
    try:
        assert "open_session: OSError: connection lost" in await reasons.get()
    finally:
        with pytest.raises(ResourceError, match="connection lost"):
            await harness.__aexit__(None, None, None)


async def test_a_harness_replaces_a_resource_and_rejects_an_unused_key() -> None:
    log: list[str] = []
    openers = build_openers(log)
    replacement = openers["coroutine"]
    fake = await replacement()

    @function()
    async def use(event: Used, ctx: Context) -> None:
        log.append((await ctx.resource(openers["class"])).name)

    app = App("shop", (use,), resources=openers["class"])
    async with Harness(app, resources={openers["class"]: fake}) as harness:
        await deliver(harness, Used())
    assert log == ["open coroutine", "coroutine"], "the opener is not called, and the replacement is not closed"
    with pytest.raises(UsageError, match=r"replaces open_with_process, which no function declares.*: Connection"):
        Harness(app, resources={openers["process"]: fake})


async def test_an_undeclared_resource_stops_the_function_even_if_another_has_opened_it() -> None:
    @function()
    async def use(event: Used, ctx: Context) -> None:
        await ctx.resource(dict)

    async with Harness(use, declare_idle(dict)) as harness:
        with pytest.raises(UndeclaredResourceError, match="use used the resource dict, but declares none"):
            await deliver(harness, Used())


async def test_a_lambda_invocation_reports_a_failed_opener_and_the_next_one_opens_it_again() -> None:
    attempts: list[None] = []

    async def open_pool() -> int:
        attempts.append(None)
        if len(attempts) == 1:
            raise OSError("refused")
        return len(attempts)

    @function(resources=open_pool)
    async def use(event: Used, ctx: Context) -> int:
        return await ctx.resource(open_pool)

    async with Harness(events=[Used]) as harness:
        failed, *others = [await lambda_invoke.call(use, b"{}", process=harness.process, request_id="1") for _ in "123"]
    assert (failed.error, "open_pool: OSError: refused" in failed.reason) == ("Unhandled", True)
    assert [outcome.body for outcome in others] == [b"2", b"2"]


@contextlib.contextmanager
def open_nothing() -> Iterator[None]:
    yield


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"resources": "mysql://ada:secret@db"}, "contains an instance of str, expected a function"),
        ({"resources": open_nothing()}, "pass the function and not its result"),
        ({"resources": lambda host, port: None}, "without parameters"),
        ({"resources": open_nothing, "cpu_bound": True}, "cpu_bound=True cannot have resources="),
    ],
)
def test_a_wrong_opener_is_rejected(options: dict[str, Any], message: str) -> None:
    with pytest.raises(FunctionDefinitionError, match=message):
        function(on=Used, name="use", **options)(lambda event, ctx: None)
