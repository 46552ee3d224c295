"""The function of `repair_history.py`, as a user declares it, with its bugs."""

from __future__ import annotations

import datetime
import functools
import operator
import types
from typing import Any, get_type_hints

from tests.models.repair_history import PERIOD_S, TOPICS, Options, Output, Payment

from sixfold import Batch, BatchContext, Context, Event, PermanentError, Tumbling, function
from sixfold.declaration.functions import AnyFunction
from sixfold.declaration.window_specs import ClosedWindow


@functools.cache
def define_event(prefix: str, topic: str, key: str, partitions: int) -> Any:
    fields = {**get_type_hints(Payment), "card": str} if topic in TOPICS else get_type_hints(Output)
    declaration = {"key": key, "type": f"repair.{topic}", "topic": prefix + topic, "partitions": partitions}
    return types.new_class(topic.title(), (Event,), declaration, lambda body: body.update(__annotations__=fields))


class Application:
    """Names of topics and functions begin with `prefix`; the first period begins at `start_s`."""

    def __init__(self, options: Options, prefix: str, start_s: int) -> None:
        self.has_bugs = False
        self.output_class = define_event(prefix, "outputs", "account", 1)
        self._options = options
        self._start_s = start_s
        self._classes = {
            "cards": define_event(prefix, "cards", "card" if options.has_key_by else "account", options.partitions),
            "cash": define_event(prefix, "cash", "account", options.partitions),
        }
        self._windows = Tumbling(
            name="periods",
            size_s=PERIOD_S,
            grace_s=0,
            idle_s=PERIOD_S / 2 if options.closes_idle_windows else None,
            initial=0,
            add=operator.add,
            result=self._to_result,
        )
        handler: Any = self._handle_batch if options.has_batches else self._handle
        self.function: AnyFunction = function(
            name=f"{prefix}total",
            on=list(self._classes.values()),
            emits=self.output_class,
            tables={"totals": int},
            timers=True,
            windows=[self._windows] if options.has_windows else [],
            key_by={self._classes["cards"]: "account"} if options.has_key_by else None,
            ordering=options.ordering,
            concurrency=4 if options.ordering == "key" else 1,
            batch=Batch(size=3) if options.has_batches else None,
            delivery="effectively-once",
        )(handler)

    def create_event(self, payment: Payment) -> Any:
        return self._classes[payment.topic](**payment._asdict(), card=f"card of {payment.account}")

    def _to_result(self, window: ClosedWindow) -> Any:
        period = (window.start_ms // 1000 - self._start_s) // PERIOD_S
        return self.output_class(account=window.key, name=f"window {period}", cents=window.value)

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
        if self._options.has_windows and payment.bug != "dead letter":  # its redrive would be late
            at_ms = (self._start_s + payment.period * PERIOD_S) * 1000 + 1
            await ctx.window(self._windows).add(payment.account, at_ms, cents)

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
