"""One function for each format and each option of `@function`. Each emits `Done` with the key of its input."""

from __future__ import annotations

import asyncio
import dataclasses
import datetime
import operator
import types
from collections.abc import AsyncIterator, Sequence
from typing import Any, NamedTuple

from tests.support import orders_pb2

from sixfold import (
    App,
    Batch,
    BatchContext,
    Breaker,
    Context,
    EffectivelyOnce,
    Event,
    PerKey,
    Retry,
    Run,
    TableSpec,
    TemporaryError,
    TimeOrder,
    Tombstone,
    Tumbling,
    function,
    workflow,
)
from sixfold.bus import TopicPartition, reader
from sixfold.declaration.functions import AnyFunction
from sixfold.workflows.functions import build_functions


class Case(NamedTuple):
    functions: tuple[AnyFunction, ...]
    """Each runs as its own user."""
    request: type[Event]
    done: type[Event]


CASES: dict[str, Case] = {}
OPTIONS = {"on", "emits", "name"}
"""The options that the cases use."""


def define(topic: str, event_format: Any = "json") -> Any:
    def fill(namespace: dict[str, Any]) -> None:
        namespace.update(__annotations__={"order_id": str}, __module__=__name__)

    options = {"type": topic, "key": "order_id", "format": event_format}
    cls = types.new_class(topic.title().replace(".", "").replace("-", ""), (Event,), options, fill)
    globals()[cls.__name__] = cls  # for the process of a CPU-bound handler
    return cls


def add(name: str, handler: Any, event_format: Any = "json", **options: Any) -> AnyFunction:
    request = define(f"{name}.in", event_format)
    done = define(f"{name}.done", event_format)
    OPTIONS.update(options)
    options = {option: value(request) if callable(value) else value for option, value in options.items()}
    on = [request, *options.pop("on", ())]
    declared = function(name=name, on=on, emits=done, **options)(handler)
    CASES[name] = Case((declared,), request, done)
    return declared


def build_done(event: Any, ctx: Context) -> Any:
    done: Any = ctx.function.emits[0]
    return done(order_id=event.order_id)


async def emit(event: Any, ctx: Context) -> None:
    if hasattr(event, "order_id"):  # not a schedule event
        ctx.emit(build_done(event, ctx))


async def count(event: Any, ctx: Context) -> None:
    for name in ctx.function.tables:
        ctx.table(name).put(event.order_id, await ctx.table(name).get(event.order_id, 0) + 1)
    await emit(event, ctx)


async def set_timer(event: Any | Tombstone, ctx: Context) -> None:
    assert not isinstance(event, Tombstone)
    ctx.schedule(datetime.timedelta(milliseconds=1), build_done(event, ctx), name=event.order_id)


async def fail_once(event: Any, ctx: Context) -> None:
    if ctx.attempt == 1:
        raise TemporaryError("the first attempt fails")
    await emit(event, ctx)


async def emit_all(events: Sequence[Any], ctx: BatchContext) -> None:
    for index, event in enumerate(events):
        await emit(event, ctx[index])


async def reply(event: Any, ctx: Context) -> Any:
    await emit(event, ctx)
    reply_type: Any = ctx.function.replies[0]
    return reply_type(order_id=event.order_id)


async def read_other_topic(event: Any, ctx: Context) -> None:
    await reader.read_once(ctx.process.require_bus(), ctx.process.registry, "avro.in", lambda _: None)
    await emit(event, ctx)


async def delete_records(event: Any, ctx: Context) -> None:
    bus = ctx.process.require_bus()
    partition = TopicPartition("json.in", 0)
    await bus.committed("json")
    await bus.delete_records(partition, (await bus.offsets(partition)).start)
    await emit(event, ctx)


WINDOW = Tumbling(name="seconds", size_s=1, grace_s=0, idle_s=0, initial=0, add=operator.add)


async def add_to_window(event: Any, ctx: Context) -> None:
    await ctx.window(WINDOW).add(event.order_id, 4_000_000_000_000, 1)
    await emit(event, ctx)


async def run_handler(event: Any, ctx: Context) -> AsyncIterator[None]:
    yield


def compute(event: Any, ctx: Context) -> None:
    ctx.emit(build_done(event, ctx))


for format_name in ("avro", "json", "json-schema", "cloudevents"):
    add(format_name, emit, format_name)
add("resources", emit, resources=[dict], around=[run_handler])
add("rate", emit, rate="50/s", per_key=PerKey(rate="50/s"), workers=(0, 6))
add("protobuf", emit, orders_pb2.OrderCancelled)
add(
    "tables",
    count,
    tables=[TableSpec("totals", standby=True), TableSpec("shared", shared=True)],
    delivery=EffectivelyOnce(dedupe_s=60),
)
add("exactly-once", emit, delivery="exactly-once", ordering="key", concurrency=2, timeout_s=30)
add(
    "timers",
    set_timer,
    timers=True,
    start=datetime.datetime(2020, 1, 1, tzinfo=datetime.UTC),
    ordering="partition",
    delivery="at-least-once",
)
add("retry-topic", fail_once, retry=Retry(mode="topic", backoff_s=0.01, breaker=Breaker(), on_failure="failures"))
add(
    "batch",
    emit_all,
    batch=Batch(window_s=0),
    delivery="at-least-once",
    filter={"value": {"order_id": [{"exists": True}]}},
)
add("schedule", emit, every=datetime.timedelta(seconds=1), on_decrypt_error="error")
add("patterns", emit, on=["patterns.i*", "patterns.other"])
add("replies", reply, replies=[define("replies.answer", "avro")])
add("reads", read_other_topic, reads=[CASES["avro"].request])
_deleter = dataclasses.replace(add("deletes", delete_records), deletes=(CASES["json"].request,))
CASES["deletes"] = CASES["deletes"]._replace(functions=(_deleter,))
add(
    "windows",
    add_to_window,
    windows=[WINDOW],
    key_by=lambda request: {request: "order_id"},
    ordering=TimeOrder(delay_s=0.1),
)
cpu_bound = add("cpu-bound", compute, cpu_bound=True)

_first = add("upstream", count, tables="totals")
_done = define("awaiting.done")
_second = function(name="awaiting", on=_first.emits, emits=_done, ordering=TimeOrder(delay_s=0.1))(emit)
CASES["upstream"] = CASES["upstream"]._replace(functions=(_first, _second), done=_done)
_start = define("workflow.in")
_signal = define("workflow.signal")
_end = define("workflow.done")


@workflow(name="workflow", on=_start, by="order_id", signals=_signal, emits=_end)
async def sleep_briefly(event: Any, run: Run) -> None:
    await asyncio.sleep(0.001)  # the owner asks how far the router is
    run.emit(_end(order_id=event.order_id))


CASES["workflow"] = Case(build_functions(sleep_briefly), _start, _end)

app = App("acl", tuple(declared for case in CASES.values() for declared in case.functions))
