"""The functions of `event_time_history.py`, as a user declares them. They also record their calls."""

from __future__ import annotations

import asyncio
import datetime
import functools
import random
import types
from typing import Any

from tests.models import event_time_history as history
from tests.models.event_time_history import Call, Kind, Options, Outcome, Payload

from sixfold import ALL, Context, Event, TableSpec, TemporaryError, TimeOrder, Tumbling, function
from sixfold.bus import origin
from sixfold.bus.base import NewRecord
from sixfold.declaration import key_by
from sixfold.declaration.functions import AnyFunction
from sixfold_events.records.type_registry import TypeRegistry

TOPICS = ("sales", "cleaned", "rates", "regional", "reminders", "totals", "grand")
HANDLER_S_MAX = 0.1
FAILURE_RATE = 0.05


@functools.cache
def define_events(prefix: str) -> tuple[dict[str, Any], TypeRegistry]:
    """Returns an event type with the fields of `Payload` for each topic, and a registry of these types."""
    fields = {"name": str, "key": str, "region": str, "at_ms": int, "amount": int}
    classes = {}
    for topic in TOPICS:
        declaration = {"key": "key", "type": f"history.{topic}", "topic": prefix + topic}
        classes[topic] = types.new_class(
            topic.title(), (Event,), declaration, lambda namespace: namespace.update(__annotations__=fields)
        )
    return classes, TypeRegistry(classes.values())


def to_payload(event: Any) -> Payload:
    return Payload(event.name, event.key, event.region, event.at_ms, event.amount)


class Application:
    """The functions of one history. Names of topics and functions begin with `prefix`; the history at `start_ms`."""

    def __init__(self, options: Options, prefix: str, start_ms: int, rng: random.Random) -> None:
        self.outcomes = {name: Outcome({n: [] for n in range(options.partitions)}) for name in ("total", "grand")}
        self.rekeyed: dict[int, list[str]] = {number: [] for number in range(options.partitions)}
        """If `rekey` has a table: the events that it handled, by partition."""
        self.unexpected_errors: list[str] = []
        self._options = options
        self._prefix = prefix
        self._start_ms = start_ms
        self._rng = rng
        self._classes, self.registry = define_events(prefix)
        self.functions = key_by.expand(self._declare())

    def create_event(self, topic: str, payload: Payload) -> Event:
        event: Event = self._classes[topic](**payload._asdict())
        return event

    def on_stored(self, record: NewRecord) -> None:
        """Notes a function's output, if it is the result of a window or a dead letter."""
        topic = record.topic.removeprefix(self._prefix)
        if topic not in ("totals", "grand") and not topic.endswith(".dlq"):
            return
        name = to_payload(self.registry.decode(record.value, record.headers)).name
        headers = dict(record.headers)
        if not topic.endswith(".dlq"):
            self.outcomes[topic.removesuffix("s")].results.add(name)
        elif (headers["sixfold_dlq_error-type"] or b"").endswith(b".LateEventError"):
            self.outcomes[topic.removesuffix(".dlq")].late.add(name)
        else:
            self.unexpected_errors.append((headers["sixfold_dlq_error-stack"] or b"").decode())

    def _declare(self) -> tuple[AnyFunction, ...]:
        options = self._options
        classes = self._classes
        self._totals = self._declare_windows("totals", lambda parts, part: [*parts, part])
        self._grand = self._declare_windows("grand", lambda parts, part: sorted([*parts, part]))
        concurrent: dict[str, Any] = {"concurrency": options.upstream_concurrency}
        if options.upstream_concurrency > 1:
            concurrent["ordering"] = "none"
        calls = TableSpec("calls", shared=True)
        stateful: dict[str, Any] = {"tables": calls} if options.kind is Kind.TABLES else concurrent
        ordered: dict[str, Any] = {"ordering": TimeOrder(delay_s=history.DELAY_MS / 1000)}
        if options.is_exactly_once:  # all or none, because such a function does not skip the duplicates of others
            for declaration in (concurrent, stateful, ordered):
                declaration["delivery"] = "exactly-once"
        joined: dict[str, Any] = {"tables": ["rates", calls]}
        if options.has_key_by:
            keys = {classes["regional"]: "region", classes["rates"]: ALL}
            joined = {"key_by": keys, "tables": [calls, TableSpec("rates", shared=True)]}
        reminders = [classes["reminders"]] if options.has_timers else []
        prefix = self._prefix
        clean = function(name=f"{prefix}clean", on=classes["sales"], emits=classes["cleaned"], **concurrent)
        rekey = function(name=f"{prefix}rekey", on=classes["cleaned"], emits=classes["regional"], **stateful)
        total = function(
            name=f"{prefix}total",
            on=[classes["rates"], classes["regional"], *reminders],
            emits=[classes["totals"], *reminders],
            windows=self._totals,
            timers=options.has_timers,
            **joined,
            **ordered,
        )
        grand = function(
            name=f"{prefix}grand",
            on=classes["totals"],
            emits=classes["grand"],
            windows=self._grand,
            tables=calls,
            **ordered,
        )
        return clean(self._clean), rekey(self._rekey), total(self._total), grand(self._add_total)

    def _declare_windows(self, topic: str, add: Any) -> Any:
        def to_result(window: Any) -> Event:
            start_ms = window.start_ms - self._start_ms
            return self.create_event(topic, history.summarize(window.key, start_ms, window.value))

        initial: list[str] = []
        size_s = history.SIZE_MS / 1000
        grace_s = history.GRACE_MS / 1000
        idle_s = None if self._options.idle_ms is None else self._options.idle_ms / 1000
        return Tumbling(
            name="windows", size_s=size_s, grace_s=grace_s, idle_s=idle_s, initial=initial, add=add, result=to_result
        )

    async def _clean(self, sale: Event, ctx: Context) -> None:
        await self._take_time()
        for part in history.split(to_payload(sale)):
            ctx.emit(self.create_event("cleaned", part))

    async def _rekey(self, sale: Event, ctx: Context) -> None:
        await self._take_time()
        payload = to_payload(sale)
        ctx.emit(self.create_event("regional", history.assign_region(payload, self._options)))
        if self._options.kind is Kind.TABLES:
            await _append(ctx, self.rekeyed[ctx.record.partition], payload.name)

    async def _total(self, event: Event, ctx: Context) -> None:
        await self._take_time()
        payload = to_payload(event)
        rates = ctx.table("rates", int)
        rate = await rates.get(payload.region, 1)
        if isinstance(event, self._classes["rates"]):
            rates.put(payload.region, payload.amount)
        elif isinstance(event, self._classes["reminders"]):
            rates.put(payload.region, rate + 1)
        else:
            await ctx.window(self._totals).add(payload.region, self._start_ms + payload.at_ms, f"{payload.name}*{rate}")
            if delay_ms := history.compute_reminder_delay_ms(payload, self._options):
                reminder = self.create_event("reminders", payload._replace(key=payload.region))
                ctx.schedule(datetime.timedelta(milliseconds=delay_ms), reminder)
        await self._record_call("total", event, ctx)
        if ctx.attempt == 1 and self._rng.random() < FAILURE_RATE:
            raise TemporaryError("the test fails this attempt")

    async def _add_total(self, event: Event, ctx: Context) -> None:
        payload = to_payload(event)
        await ctx.window(self._grand).add(payload.region, self._start_ms + payload.at_ms, payload.name)
        await self._record_call("grand", event, ctx)

    async def _record_call(self, name: str, event: Event, ctx: Context) -> None:
        time_us = origin.get_time_us(ctx.record.origin) - self._start_ms * 1000
        call = Call(time_us, event.__event__.topic.removeprefix(self._prefix), to_payload(event).name)
        await _append(ctx, self.outcomes[name].calls[ctx.record.partition], call)

    async def _take_time(self) -> None:
        if self._rng.random() < 0.2:
            await asyncio.sleep(self._rng.uniform(0, HANDLER_S_MAX))


async def _append(ctx: Context, calls: list[Any], call: object) -> None:
    """Appends `call` to `calls`. A row counts them, so the calls that a crash has undone are replaced."""
    table = ctx.table("calls", int)
    count = await table.get("count", 0)
    table.put("count", count + 1)
    calls[count:] = [call]
