"""The function of a `Version`. It adds a weight for each event, so a total shows how often each event was counted."""

from __future__ import annotations

import operator
from collections.abc import Callable
from typing import Any, NamedTuple

import msgspec
from tests.models.changes.programs import Program, Version

from sixfold import Batch, BatchContext, Context, Event, Retry, TemporaryError, TimeOrder, Tumbling, function
from sixfold.declaration.functions import AnyFunction

BASE = 3


class Account(msgspec.Struct):
    balance: int = 0


class Extended(msgspec.Struct):
    balance: int = 0
    note: str = ""


class Renamed(msgspec.Struct):
    amount: int = 0


class Retyped(msgspec.Struct):
    balance: str = "0"


class Pair(NamedTuple):
    balance: int = 0
    limit: int = 0


class Reordered(NamedTuple):
    limit: int = 0
    balance: int = 0


class RowType(NamedTuple):
    cls: Any
    create: Callable[[int], Any]
    get_total: Callable[[Any], int]


ROW_TYPES = {
    "int": RowType(int, int, int),
    "float": RowType(float, float, int),
    "struct": RowType(Account, Account, lambda row: row.balance),
    "extended": RowType(Extended, Extended, lambda row: row.balance),
    "renamed": RowType(Renamed, Renamed, lambda row: row.amount),
    "retyped": RowType(Retyped, lambda total: Retyped(str(total)), lambda row: int(row.balance)),
    "tuple": RowType(Pair, Pair, lambda row: row.balance),
    "reordered": RowType(Reordered, lambda total: Reordered(balance=total), lambda row: row.balance),
}


class Application:
    """The event types of one run, whose topics begin with `name`, and its functions."""

    def __init__(self, name: str, program: Program) -> None:
        class First(Event, topic=f"{name}.first", key="shop", format="json"):
            number: int
            shop: str
            region: str

        class Second(First, topic=f"{name}.second", key="shop", format="json"):
            pass

        class Raw(First, topic=f"{name}.raw", key="shop", format="json"):
            pass

        class Handled(Event, topic=f"{name}.handled", format="json"):
            number: int
            run: int

        @function(name=f"{name}.write", on=Raw, emits=First, delivery="exactly-once")
        async def write(event: Any, ctx: Context) -> None:
            ctx.emit(First(number=event.number, shop=event.shop, region=event.region))

        self.name = name
        self.inputs: list[Any] = [First, Second]
        self.published: list[Any] = [Raw if program.has_writer else First, Second]
        self.handled: Any = Handled
        self.classes = list(dict.fromkeys([*self.inputs, *self.published, Handled]))
        self.writers: list[AnyFunction] = [write] if program.has_writer else []
        self._steps = {step.number: step for phase in program.phases for step in phase.steps}

    def declare(self, version: Version, run: int, on_call: Callable[[], None] = lambda: None) -> AnyFunction:
        """Returns the function. Its outputs have the number of the `run`."""
        row_type = ROW_TYPES.get(version.row_type or "")
        sums = version.window_s and Tumbling(
            name="sums", size_s=version.window_s, grace_s=0, idle_s=0, initial=0, add=operator.add
        )

        async def handle(event: Any, ctx: Context) -> None:
            on_call()
            step = self._steps[event.number]
            key = getattr(event, version.key_by or "shop")
            await ctx.clock.sleep(step.call_s)
            if step.fails_once and ctx.attempt == 1:
                raise TemporaryError("not yet")
            if row_type is not None:
                totals = ctx.table("totals")
                total = row_type.get_total(await totals.get(key, row_type.create(0)))
                totals.put(key, row_type.create(total + BASE**step.number))
            if sums:
                await ctx.window(sums).add(key, ctx.record.timestamp_ms, BASE**step.number)
            ctx.emit(self.handled(number=step.number, run=run))

        async def handle_batch(events: list[Any], ctx: BatchContext) -> None:
            for index, event in enumerate(events):
                try:
                    await handle(event, ctx[index])
                except TemporaryError as error:
                    ctx.fail(index, error)

        consumed = [self.inputs[topic] for topic in version.topics]
        handler: Any = handle if version.batch_size is None else handle_batch
        return function(
            name=self.name,
            on=consumed,
            emits=self.handled,
            ordering=TimeOrder(delay_s=0.05) if version.ordering == "time" else version.ordering,
            tables={} if row_type is None else {"totals": row_type.cls},
            windows=sums or (),
            key_by=dict.fromkeys(consumed, version.key_by) if version.key_by else {},
            batch=None if version.batch_size is None else Batch(size=version.batch_size, window_s=0.01),
            delivery=version.delivery,
            retry=Retry(backoff_s=0.03, mode=version.retry_mode),
            concurrency=4,
        )(handler)
