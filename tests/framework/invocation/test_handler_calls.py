"""A call of a handler: the context of plain handlers, `around=` hooks, and returned events."""

from __future__ import annotations

import contextlib
import contextvars
import functools
import itertools
import operator
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from typing import Any

import pytest
import structlog.testing
from tests.support.waiting import deliver, eventually

from sixfold import (
    App,
    Batch,
    Context,
    Event,
    PermanentError,
    Retry,
    SyncBatchContext,
    SyncContext,
    Tombstone,
    Tumbling,
    function,
)
from sixfold.declaration.functions import AnyFunction, FunctionDefinitionError, Hook
from sixfold.errors import AttemptEndedError
from sixfold.invocation.plain_outputs import UndeclaredEmitError
from sixfold.operations.replay.invoke import invoke
from sixfold.testing import Harness
from sixfold.worker.calls.handler_call import HookError, ResultError


class Placed(Event, topic="calls.placed", key="user"):
    user: str = "ada"
    number: int = 1


class Billed(Event, topic="calls.billed", key="user"):
    user: str = "ada"
    number: int = 1


class Noted(Event, topic="calls.noted"):
    pass


HOURS = Tumbling(name="hours", size_s=3600, grace_s=0, initial=0, add=operator.add)
ONCE = Retry(attempts_max=1)


def declare(body: Callable[[Any], Any], *, is_plain: bool, **options: Any) -> AnyFunction:
    """Returns a function on `Placed` whose handler returns `body(ctx)`."""

    def handle_plain(event, ctx):  # type: ignore[no-untyped-def]
        return body(ctx)

    async def handle_async(event, ctx):  # type: ignore[no-untyped-def]
        return body(ctx)

    return function(on=Placed, name="handle", **options)(handle_plain if is_plain else handle_async)


async def test_a_plain_handler_uses_tables_and_windows() -> None:
    @function(tables={"totals": int}, windows=HOURS)
    def add(event: Placed, ctx: SyncContext) -> Billed:
        table = ctx.table("totals", int)
        window = ctx.window(HOURS)
        table.put("ada", table.get("ada", 0) + event.number)
        table.put(f"ada/{event.number}", 0)
        table.delete(f"ada/{event.number - 1}")
        total = window.add("ada", round(ctx.clock.now() * 1000) - 1000, event.number)
        assert [open_window.value for open_window in window.get("ada")] == [total]
        assert table.scan("ada") == [("ada", total), (f"ada/{event.number}", 0)]
        return Billed(number=total)

    async with Harness(add) as harness:
        await harness.publish(*(Placed(number=number) for number in (1, 2, 3)))
        await harness.advance(1)
        assert await harness.table(add, "totals") == {"ada": 6, "ada/3": 0}
        assert [bill.number for bill in await harness.emitted(Billed)] == [1, 3, 6]


async def test_a_plain_batch_handler_uses_tables_and_resources() -> None:
    @function(tables="totals", resources=lambda: 10, batch=Batch(window_s=0))
    def add(events: list[Placed], ctx: SyncBatchContext) -> None:
        for event, record_ctx in zip(events, ctx, strict=True):
            table = record_ctx.table("totals")
            table.put("ada", table.get("ada", 0) + event.number * ctx.resource(ctx.function.resources[0]))

    async with Harness(add) as harness:
        await deliver(harness, Placed(), Placed())
        assert await harness.table(add, "totals") == {"ada": 20}


async def test_an_async_handler_below_a_plain_decorator_gets_the_async_context() -> None:
    async def add(event: Placed, ctx: Context) -> Billed:
        return Billed(number=await ctx.table("totals", int).get("ada", 7))

    decorated = functools.wraps(add)(lambda event, ctx: add(event, ctx))
    async with Harness(function(tables="totals")(decorated)) as harness:
        await deliver(harness, Placed())
        assert await harness.emitted(Billed) == [Billed(number=7)]


async def test_a_thread_that_has_timed_out_changes_nothing_and_its_hook_sees_an_error() -> None:
    released = threading.Event()
    ended = threading.Event()
    rejected: list[str] = []

    def transact(event: Placed, ctx: SyncContext) -> Iterator[None]:
        try:
            yield
        except AttemptEndedError:
            rejected.append("commit")
            raise
        finally:
            ended.set()

    async def release(event: Placed, ctx: Context) -> AsyncIterator[None]:
        try:
            yield
        finally:  # the attempt has timed out
            released.set()

    @function(tables="totals", resources=dict, around=[release, transact], timeout_s=600, retry=ONCE)
    def add(event: Placed, ctx: SyncContext) -> Billed:
        table = ctx.table("totals")
        table.put("ada/early", 1)
        started.set()
        released.wait()
        calls: dict[str, Callable[[], object]] = {
            "get": lambda: table.get("ada"),
            "put": lambda: table.put("ada", 1),
            "delete": lambda: table.delete("ada"),
            "resource": lambda: ctx.resource(dict),
        }
        for name, call in calls.items():
            try:
                call()
            except AttemptEndedError:
                rejected.append(name)
        return Billed()

    started = threading.Event()
    async with Harness(add) as harness:
        await harness.publish(Placed())
        await eventually(started.is_set, "the handler runs")

        def has_ended() -> bool:
            harness.clock.advance(600)  # type: ignore[attr-defined]
            return ended.is_set()

        await eventually(has_ended, "the thread has ended")
        await harness.until_idle()
        [letter] = await harness.dead_letters(add)
        assert "timeout_s" in letter.error_message
        assert (await harness.table(add, "totals"), await harness.emitted(Billed)) == ({}, [])
    assert rejected == ["get", "put", "delete", "resource", "commit"]


CURRENT: contextvars.ContextVar[str] = contextvars.ContextVar("current")


def build_hook(name: str, log: list[str], *, is_plain: bool) -> Hook:
    """Returns a hook that logs, sets `CURRENT`, and tries to suppress errors."""

    def plain_hook(event: Any, ctx: Any) -> Iterator[None]:
        log.append(f"enter {name}")
        token = CURRENT.set(name)
        try:
            yield
            log.append(f"commit {name}")
        except Exception:
            log.append(f"roll back {name}")
        finally:
            CURRENT.reset(token)

    async def async_hook(event: Any, ctx: Any) -> AsyncIterator[None]:
        with contextlib.contextmanager(plain_hook)(event, ctx):
            yield

    if name == "app":  # both spellings
        return contextlib.contextmanager(plain_hook) if is_plain else contextlib.asynccontextmanager(async_hook)
    return plain_hook if is_plain else async_hook


@pytest.mark.parametrize(
    ("is_plain", "is_outer_plain", "is_inner_plain"), list(itertools.product([False, True], repeat=3))
)
async def test_hooks_nest_and_cannot_suppress_an_error(
    is_plain: bool, is_outer_plain: bool, is_inner_plain: bool
) -> None:
    log: list[str] = []

    def body(ctx: Any) -> Billed:
        log.append(f"handle in {CURRENT.get()}")
        if ctx.record.offset == 1:
            raise PermanentError("no stock")
        return Billed()

    handle = declare(body, is_plain=is_plain, emits=Billed, around=build_hook("own", log, is_plain=is_inner_plain))
    outer = build_hook("app", log, is_plain=is_outer_plain)
    if is_plain and is_outer_plain and not is_inner_plain:
        with pytest.raises(FunctionDefinitionError, match="cannot be around the async hook"):
            App("shop", (handle,), around=outer)
        return
    async with Harness(App("shop", (handle,), around=outer)) as harness:
        await deliver(harness, Placed(), Placed())
        assert [letter.error_message for letter in await harness.dead_letters(handle)] == ["no stock"]
        assert await harness.emitted(Billed) == [Billed()]
    start = ["enter app", "enter own", "handle in own"]
    assert log == [*start, "commit own", "commit app", *start, "roll back own", "roll back app"]


async def test_a_plain_hook_runs_in_the_thread_of_a_plain_handler() -> None:
    threads = []

    def note_thread(event: Any, ctx: Any) -> Iterator[None]:
        threads.append(threading.get_ident())
        yield

    handle = declare(lambda _: threads.append(threading.get_ident()), is_plain=True, around=note_thread)
    async with Harness(handle) as harness:
        await deliver(harness, Placed())
    assert threads[0] == threads[1] != threading.get_ident()


@pytest.mark.parametrize("is_plain", [False, True])
@pytest.mark.parametrize("count", [0, 2])
async def test_a_hook_that_does_not_yield_once_stops_the_function(count: int, is_plain: bool) -> None:
    def repeat(event: Any, ctx: Any) -> Iterator[None]:
        yield from [None] * count

    handle = declare(lambda _: Billed(), is_plain=is_plain, emits=Billed, around=repeat)
    async with Harness(handle) as harness:
        with pytest.raises(HookError, match="the hook repeat must yield exactly once"):
            await deliver(harness, Placed())
        assert await harness.emitted(Billed) == []


def test_a_hook_without_yield_is_rejected() -> None:
    async def forget(event: Any, ctx: Any) -> None: ...

    with pytest.raises(FunctionDefinitionError, match="around= contains forget, expected a function"):
        declare(lambda _: None, is_plain=False, around=forget)


@function(cpu_bound=True)
def double(event: Placed, ctx: SyncContext) -> Billed:
    return Billed(number=2 * event.number)


async def test_a_cpu_bound_handler_returns_an_event_inside_a_hook() -> None:
    async def announce(event: Placed, ctx: Context) -> AsyncIterator[None]:
        ctx.emit(Billed(number=1))
        yield
        ctx.emit(Billed(number=3))

    async with Harness(App("shop", (double,), around=announce)) as harness:
        await deliver(harness, Placed())
        assert [bill.number for bill in await harness.emitted(Billed)] == [1, 2, 3]


@pytest.mark.parametrize("is_plain", [False, True])
async def test_returned_events_are_emitted_and_replies_are_not(is_plain: bool) -> None:
    results = [Billed(), [Billed(number=2), Billed(number=3)], (Tombstone(Billed, "ada"),), [], None, Noted()]
    handle = declare(lambda ctx: results[ctx.record.offset], is_plain=is_plain, emits=Billed | Noted, replies=Noted)
    async with Harness(handle) as harness:
        await deliver(harness, *[Placed()] * len(results))
        assert [bill.number for bill in await harness.emitted(Billed)] == [1, 2, 3]
        assert [record.value is None for record in await harness.records("calls.billed")] == [False] * 3 + [True]
        assert await harness.emitted(Noted) == []
        assert (await invoke(handle, Placed(), process=harness.process)).reply is not None


async def do_nothing() -> None: ...


@pytest.mark.parametrize(
    ("create_result", "options", "message"),
    [
        (Noted, {}, "emitted Noted, but declares nothing"),
        (Noted, {"replies": Billed}, "replied with Noted"),
        (lambda: {"user": "ada"}, {"emits": Billed}, "found dict; add its topic"),
        (lambda: [Billed(), None], {"emits": Billed}, "only events"),
        (lambda: Billed, {}, "return an instance"),
        (do_nothing, {}, "await it"),
        (lambda: (Billed() for _ in "1"), {}, "return a list"),
        (
            lambda: [Billed()],
            {"emits": Billed, "batch": Batch(window_s=0), "delivery": "at-least-once"},
            r"ctx\[index\].emit",
        ),
    ],
)
async def test_a_likely_mistake_as_result_stops_the_function_as_a_dry_run_predicts(
    create_result: Callable[[], object], options: dict[str, Any], message: str
) -> None:
    handle = declare(lambda _: create_result(), is_plain=False, **options)
    async with Harness(handle) as harness:
        assert (await invoke(handle, Placed(), process=harness.process)).verdict == "halt"
        with pytest.raises((ResultError, UndeclaredEmitError), match=message):
            await deliver(harness, Placed())


@pytest.mark.parametrize(("result", "emits"), [({"cents": 5}, False), ({"cents": 5}, True), ({"status": 200}, False)])
async def test_the_fields_of_an_event_as_a_dict_are_not_dropped(result: dict[str, int], emits: bool) -> None:
    class Charged(Event):
        cents: int

    @function(emits=Charged)
    async def charge(event: Placed, ctx: Context) -> dict[str, int]:
        if emits:
            ctx.emit(Charged(cents=5))
        return result

    is_mistake = "cents" in result and not emits
    async with Harness(charge) as harness:
        assert ((await invoke(charge, Placed(), process=harness.process)).verdict == "halt") == is_mistake
        with pytest.raises(ResultError, match=r"return Charged\(") if is_mistake else contextlib.nullcontext():
            await deliver(harness, Placed())


async def test_a_result_for_direct_invocations_is_logged_once_by_a_worker() -> None:
    @function(emits=Billed)
    async def count(event: Placed, ctx: Context) -> int:
        return 7

    async with Harness(count) as harness:
        with structlog.testing.capture_logs() as lines:
            await deliver(harness, Placed(), Placed())
        assert [line["type"] for line in lines if line.get("action") == "result.dropped"] == ["int"]
        assert (await invoke(count, Placed(), process=harness.process)).result == 7
