"""One call of a handler, in a worker or in a dry run: its context, its `around=` hooks, and its result."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import functools
import inspect
import operator
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from concurrent import futures
from typing import Any, cast

import structlog

from sixfold import errors
from sixfold.declaration.functions import AnyFunction, Hook, format_callable, is_async
from sixfold.invocation import unawaited
from sixfold.invocation.context import BatchContext, Context
from sixfold.invocation.effects import BatchEffects, Effects
from sixfold.invocation.resources import FunctionResources
from sixfold.invocation.sync_context import Portal, SyncBatchContext, SyncContext
from sixfold.worker.calls import django_connections
from sixfold_events import Tombstone, is_event, is_event_class
from sixfold_events.classes import models
from sixfold_events.errors import EventDataError
from sixfold_events.formats import json_format
from sixfold_events.records import plain

Submit = Callable[[Callable[[], Any]], futures.Future[Any]]
"""Starts a call in a thread."""


class ResultError(errors.DeclarationError):
    """A handler returned a value that is neither an event nor a result that its function declares."""


class HookError(errors.DeclarationError):
    """An `around=` hook did not yield exactly once."""

    @property
    def has_handler_returned(self) -> bool:
        """Whether the hook yielded again after a successful call."""
        return str(self.__cause__) == "generator didn't stop"


def create_context(effects: Effects | BatchEffects) -> Context | BatchContext:
    """Returns the context of an async handler."""
    return Context(effects) if isinstance(effects, Effects) else BatchContext(effects)


def create_sync_context(effects: Effects | BatchEffects, portal: Portal | None) -> SyncContext | SyncBatchContext:
    """Returns the context of a plain handler."""
    return SyncContext(effects, portal) if isinstance(effects, Effects) else SyncBatchContext(effects, portal)


def to_argument(function: AnyFunction, event: Any) -> Any:
    """Returns a decoded event, or the list of a batch, as the handler and its hooks get it."""
    if not (function.plain_inputs or function.takes_none):
        return event
    if isinstance(event, list):
        return [to_argument(function, item) for item in event]
    return None if function.takes_none and isinstance(event, Tombstone) else plain.get_value(event)


def select_to_argument(function: AnyFunction) -> Callable[[Any], Any] | None:
    """Returns the cheapest form of `to_argument`; None if the handler takes each event as it is."""
    if not (function.plain_inputs or function.takes_none):
        return None
    is_always_plain = all(map(plain.is_plain, function.on)) and not function.tombstones and function.batch is None
    return operator.attrgetter("value") if is_always_plain else functools.partial(to_argument, function)


async def call_handler(event: Any, effects: Effects | BatchEffects, submit: Submit) -> Any:
    """Calls the handler inside its hooks, and applies its result. Returns a result that is no event, or None.

    A plain handler runs in a thread, together with its plain hooks.
    """
    function = effects.function
    event = to_argument(function, event)
    if inspect.iscoroutinefunction(function.handler):
        call = functools.partial(function.call, event, create_context(effects))
        return await call_with_hooks(function.around, call, event, effects)
    if is_async(function.handler):  # a plain wrapper around an async handler

        async def call_wrapper() -> Any:
            return await run_in_thread(submit, function.call, event, create_context(effects))

        return await call_with_hooks(function.around, call_wrapper, event, effects)

    portal = Portal(await effects.process.resources.get(FunctionResources))
    plain_hooks = [hook for hook in function.around if not is_async(hook)]

    async def call_in_thread() -> Any:
        try:
            return await run_in_thread(submit, call_plain, plain_hooks, event, effects, portal)
        finally:
            portal.close()

    return await call_with_hooks(list(filter(is_async, function.around)), call_in_thread, event, effects)


async def call_with_hooks(
    hooks: Sequence[Hook], call: Callable[[], Awaitable[Any]], event: Any, effects: Effects | BatchEffects
) -> Any:
    """Awaits `call()` and applies its result, both inside `hooks`. Returns a result that is no event, or None."""
    if not hooks:
        result = await call()
        return None if apply_result(effects, result) else result
    call_and_apply = functools.partial(call_with_hooks, (), call, event, effects)
    return await await_in_hooks(effects.function, hooks, event, create_context(effects), call_and_apply)


async def await_in_hooks(
    function: AnyFunction, hooks: Sequence[Hook], event: Any, ctx: object, call: Callable[[], Awaitable[Any]]
) -> Any:
    """Awaits `call()` inside `hooks`, of which the first is the outermost. A hook cannot suppress an error."""
    if not hooks:
        return await call()
    failures: list[BaseException] = []
    manager = _create_manager(hooks[0], event, ctx)
    try:
        async with contextlib.AsyncExitStack() as stack:
            if isinstance(manager, contextlib.AbstractAsyncContextManager):
                await stack.enter_async_context(manager)
            else:
                stack.enter_context(manager)
            try:
                return await await_in_hooks(function, hooks[1:], event, ctx, call)
            except BaseException as error:
                failures.append(error)
                raise
    except RuntimeError as error:
        _check_yields(function, hooks[0], error, failures)
        raise
    raise failures[0]  # the hook has suppressed it


def call_plain(hooks: Sequence[Hook], event: Any, effects: Effects | BatchEffects, portal: Portal) -> Any:
    """Does the same as `call_with_hooks` for a plain handler, in its thread."""
    ctx = create_sync_context(effects, portal)
    if hooks:
        return call_in_hooks(ctx.function, hooks, event, ctx, functools.partial(call_plain, (), event, effects, portal))
    result = ctx.function.call(event, ctx)
    if inspect.isawaitable(result) and not ctx.function.around:
        return result  # for example of a lambda
    portal.check_open()  # a hook must not commit the work of an attempt that has timed out
    return None if apply_result(effects, result) else result


def call_in_hooks(
    function: AnyFunction, hooks: Sequence[Hook], event: Any, ctx: object, call: Callable[[], Any]
) -> Any:
    """Does the same as `await_in_hooks` for plain hooks and a plain `call`."""
    if not hooks:
        return call()
    failures: list[BaseException] = []
    try:
        with _create_manager(hooks[0], event, ctx):
            try:
                return call_in_hooks(function, hooks[1:], event, ctx, call)
            except BaseException as error:
                failures.append(error)
                raise
    except RuntimeError as error:
        _check_yields(function, hooks[0], error, failures)
        raise
    raise failures[0]  # the hook has suppressed it


def _create_manager(hook: Hook, event: Any, ctx: object) -> Any:
    value: Any = hook(event, ctx)
    if inspect.isasyncgen(value):
        return contextlib.asynccontextmanager(lambda: value)()
    return contextlib.contextmanager(lambda: value)() if inspect.isgenerator(value) else value


def _check_yields(function: AnyFunction, hook: Hook, error: RuntimeError, failures: list[BaseException]) -> None:
    """Raises HookError if `error` is how `contextlib` reports that `hook` yielded never or twice."""
    if error not in failures and errors.get_message(error).startswith("generator didn't"):
        raise HookError(
            f"{function.name}: the hook {format_callable(hook)} must yield exactly once, but its {error}; to reject an "
            "event, raise PermanentError; to skip events, use filter="
        ) from error


async def run_in_thread(submit: Submit, target: Callable[..., Any], *arguments: Any) -> Any:
    """Calls `target` in a thread. If it returns an awaitable, awaits that in the event loop."""

    def run() -> Any:
        try:
            return django_connections.call_as_request(target, *arguments)
        except StopIteration as error:  # a future cannot hold it, so asyncio would wait forever
            raise RuntimeError("the handler raised StopIteration") from error

    result = await asyncio.wrap_future(submit(functools.partial(contextvars.copy_context().run, run)))
    return await result if inspect.isawaitable(result) else result


def apply_result(effects: Effects | BatchEffects, result: Any) -> bool:
    """Emits the events or values that a handler returned, or replies with one. Returns False if `result` is another value.

    Raises ResultError and UndeclaredEmitError, and DeclarationError if the handler has not awaited a call.
    """
    unawaited.check(effects.function.name, effects.unawaited_calls)
    events = _list_returned_events(effects.function, result)
    if events is None and isinstance(result, dict) and effects.function.batch is None:
        _check_not_event(cast("Effects", effects), result)
    if not events:
        return events is not None
    assert isinstance(effects, Effects)
    if _is_reply(effects.function, result):
        Context(effects).reply(result)
    else:
        for event in events:
            Context(effects).emit(event)
    return True


def apply_worker_result(effects: Effects | BatchEffects, result: Any) -> None:
    """Like `apply_result`, where no caller waits for another value. Logs once for each function that it is dropped.

    Raises ResultError for a Struct or a model in a function that emits or replies: it was probably meant as an event.
    """
    function = effects.function
    if apply_result(effects, result):
        return
    for value in result if isinstance(result, list | tuple) else [result]:
        if (function.emits or function.replies) and models.has_fields(type(value)):
            raise ResultError(
                f"{function.name}: expected an event as the handler's result, found {type(value).__name__}; declare "
                "it with event_type(…), or add its topic to emits="
            )
    _log_dropped_value(function, type(result).__name__)


def list_output_types(function: AnyFunction) -> set[type]:
    """Returns types of a handler's result that are always one output."""
    types: set[type] = {*function.emits, dict} if function.plain_outputs else set(function.emits)
    return types.difference(function.replies) if function.batch is None else set()


@functools.lru_cache(maxsize=1024)
def _log_dropped_value(function: AnyFunction, type_name: str) -> None:
    structlog.get_logger().warning(
        "the handler's result is dropped, and only a direct invocation returns it; to publish it, add its topic to emits=",
        action="result.dropped",
        function=function.name,
        type=type_name,
    )


def _check_not_event(effects: Effects, result: dict[Any, Any]) -> None:
    """Raises ResultError if `result` has the fields of an event that the handler may send, and it has sent none."""
    function = effects.function
    if not result or effects.emitted or effects.reply is not None:
        return
    for cls in (*function.emits, *function.replies):
        with contextlib.suppress(EventDataError, TypeError):  # such as for a value that JSON lacks
            json_format.convert(cls, result)
            raise ResultError(
                f"{function.name}: expected an event as the handler's result, found a dict with the fields of "
                f"{cls.__name__}, which would be dropped; return {cls.__name__}(…)"
            )


def _is_reply(function: AnyFunction, result: Any) -> bool:
    if type(result) in function.replies:
        return True
    return bool(function.replies) and is_event(result) and type(result) not in function.emits  # `reply` rejects it


def _check_plain_result(function: AnyFunction, result: Any) -> None:
    """Raises ResultError for a result that its author may have meant as something else than the values of records."""
    if function.batch is not None:
        advice = "a batch handler emits with ctx[index].emit, because each output belongs to one record"
    elif isinstance(result, bool):
        advice = "to keep a record, return its value, and to drop it, None"
    elif isinstance(result, tuple) and not all(map(is_event, result)):
        advice = "for several records or for a key, call ctx.emit(value, key=…), and for a JSON array, return a list"
    else:
        return
    raise ResultError(f"{function.name}: cannot publish the handler's result, a {type(result).__name__}; {advice}")


def _is_declared(value: Any) -> bool:
    return is_event(value) or isinstance(value, Tombstone)


def _list_returned_events(function: AnyFunction, result: Any) -> Sequence[Any] | None:
    """Returns the events in `result`; None if it is a value for a direct invocation. Raises ResultError."""
    if result is None:
        return ()
    values = result if isinstance(result, list | tuple) else [result]
    if function.plain_outputs and not (inspect.isawaitable(result) or isinstance(result, Iterator | AsyncIterator)):
        _check_plain_result(function, result)
        return values if values and all(map(_is_declared, values)) else [result]
    events = [value for value in values if _is_declared(value)]
    if events and function.batch is not None:
        advice = "a batch handler emits with ctx[index].emit, because each output belongs to one record"
    elif len(events) == len(values):
        return events
    elif events:
        advice = "the list must contain only events"
    elif any(map(inspect.isawaitable, values)):
        for coroutine in filter(inspect.iscoroutine, values):
            coroutine.close()
        advice = "await it in an `async def` handler"
    elif is_event_class(result):
        advice = "return an instance of this class"
    elif any(hasattr(value, "__event__") for value in values):
        advice = "a subclass of a declared model needs its own event_type(…)"
    elif isinstance(result, Iterator | AsyncIterator):
        advice = "call ctx.emit for each value, or return a list of events"
    elif (function.emits or function.replies) and not function.returns_value:
        advice = (
            "add its topic to emits=, or, if the value is for direct invocations, annotate the handler's return type"
        )
    else:
        return None
    raise ResultError(
        f"{function.name}: expected None, an event or a list of events as the handler's result, found "
        f"{type(result).__name__}; {advice}"
    )
