"""The function of `repair_history.py`, as a user declares it, with its bugs."""

from __future__ import annotations

import contextlib
import datetime
import functools
import operator
import random
import types
from typing import Any, get_type_hints

from tests.models.repair_history import LAST_PERIOD, PERIOD_S, TOPICS, WINDOW_SIZES, Options, Output, Payment, Window

from sixfold import Batch, BatchContext, Context, Event, Hopping, PermanentError, Session, Tumbling, function
from sixfold.declaration.functions import AnyFunction
from sixfold.declaration.window_specs import ClosedWindow, Spec
from sixfold.state.windows import LateEventError


@functools.cache
def define_event(prefix: str, topic: str, key: str, partitions: int) -> Any:
    fields = {**get_type_hints(Payment), "card": str} if topic in TOPICS else get_type_hints(Output)
    declaration = {"key": key, "type": f"repair.{topic}", "topic": prefix + topic, "partitions": partitions}
    return types.new_class(topic.title(), (Event,), declaration, lambda body: body.update(__annotations__=fields))


class Application:
    """Names of topics and functions begin with `prefix`; the first period begins at `start_s`."""

    def __init__(self, options: Options, prefix: str, start_s: int, rng: random.Random) -> None:
        self.has_bugs = False
        self.own_rows: dict[str, int] = {}
        """What this instance has last written for `Payment.own_row`."""
        self.output_class = define_event(prefix, "outputs", "account", 1)
        self._options = options
        self._start_s = start_s
        self._rng = rng
        self._classes = {
            "cards": define_event(prefix, "cards", "card" if options.has_key_by else "account", options.partitions),
            "cash": define_event(prefix, "cash", "account", options.partitions),
        }
        self._windows = [self._declare_windows()] if options.windows else []
        handler: Any = self._handle_batch if options.has_batches else self._handle
        self.function: AnyFunction = function(
            name=f"{prefix}total",
            on=list(self._classes.values()),
            emits=self.output_class,
            tables={"totals": int},
            timers=True,
            windows=self._windows,
            key_by={self._classes["cards"]: "account"} if options.has_key_by else None,
            ordering=options.ordering,
            concurrency=4 if options.ordering == "key" else 1,
            batch=Batch(size=3) if options.has_batches else None,
            delivery=options.delivery,
        )(handler)

    def create_event(self, payment: Payment) -> Any:
        return self._classes[payment.topic](**payment._asdict(), card=f"card of {payment.account}")

    def _declare_windows(self) -> Spec:
        size_s = WINDOW_SIZES[self._options.windows] * PERIOD_S
        arguments: dict[str, Any] = {
            "name": "periods",
            "grace_s": 0,
            "idle_s": PERIOD_S / 2 if self._options.closes_idle_windows else None,
            "initial": 0,
            "add": operator.add,
            "result": self._to_result,
        }
        match self._options.windows:
            case "hopping":
                return Hopping(size_s=size_s, step_s=PERIOD_S, **arguments)
            case "session":
                return Session(gap_s=size_s, merge=operator.add, **arguments)
        return Tumbling(size_s=size_s, **arguments)

    def _to_result(self, window: ClosedWindow) -> Any:
        start, end = ((time_ms // 1000 - self._start_s) / PERIOD_S for time_ms in (window.start_ms, window.end_ms))
        return self.output_class(account=window.key, name=Window(window.key, start, end).name, cents=window.value)

    async def _handle_batch(self, payments: list[Any], ctx: BatchContext) -> None:
        for index, payment in enumerate(payments):
            try:
                await self._handle(payment, ctx[index])
            except PermanentError as error:
                ctx.fail(index, error)

    async def _handle(self, payment: Any, ctx: Context) -> None:
        bug = payment.bug if self.has_bugs else ""
        if bug == "dead letter":
            raise PermanentError("the planted bug")
        if bug == "ignored":
            return

        key = payment.account if self._options.joins_topics else f"{payment.account}/{payment.topic}"
        cents = payment.cents + 1000 * (bug == "amount")
        totals = ctx.table("totals", int)
        total = 2 * await totals.get(key, 0) + cents  # it depends on the order
        totals.put(key, total)
        if bug == "extra row":
            totals.put(f"{key}/extra", 1)
        if payment.own_row:
            await self._put_own_row(payment, ctx, key, cents)
        if self._windows and payment.bug != "dead letter":  # its redrive would be late
            period = payment.period + (bug == "later window") - (bug == "earlier window")
            at_ms = (self._start_s + period * PERIOD_S) * 1000 + 1
            with contextlib.suppress(LateEventError):  # the bug loses the value
                await ctx.window(self._windows[0]).add(payment.account, at_ms, cents)

        create_output = functools.partial(self.output_class, account=payment.account, cents=total)
        if bug == "extra emit":
            ctx.emit(create_output(name=f"extra {payment.name}"))
        if bug != "no emit":
            ctx.emit(create_output(name=f"receipt {payment.name}"))

        delay = datetime.timedelta(seconds=(payment.delay + 5 * (bug == "late timer")) * PERIOD_S)
        reminder = create_output(name=f"reminder {payment.name}")
        match "" if bug == "no timer" else payment.timer:
            case "unnamed":
                ctx.schedule(delay, reminder)
            case "named":
                ctx.schedule(delay, reminder, name=key)
            case "cancel":
                ctx.unschedule(key)

    async def _put_own_row(self, payment: Any, ctx: Context, key: str, cents: int) -> None:
        totals = ctx.table("totals", int)
        own_key = f"{key}/{payment.name}"
        if payment.own_row == "random":
            value = self._rng.getrandbits(62)
            totals.put(own_key, value)
        else:
            value = await totals.get(f"{key}/recent", 0) + cents
            totals.put(f"{key}/recent", value, ttl_s=PERIOD_S / 2)
            totals.put(own_key, value, ttl_s=2 * LAST_PERIOD * PERIOD_S)
        self.own_rows[own_key] = value
