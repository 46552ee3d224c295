"""An event's encrypted field is stored nowhere as plaintext."""

from __future__ import annotations

import datetime
from collections.abc import Callable
from typing import Annotated, Any, NamedTuple, TypedDict

import msgspec
import pytest
from tests.support.workflow_driver import Driver, Order

from sixfold import Context, Event, Field, Retry, Run, Tumbling, errors, function, workflow
from sixfold.declaration.functions import FunctionDefinitionError
from sixfold.sql import stored_events
from sixfold.telemetry import logs
from sixfold.testing import Harness

CARD = "4111-secret"
REASON = "encrypted field Payment.card as plaintext"
WINDOW = Tumbling(name="seen", size_s=60, grace_s=1, initial=None, add=lambda _, payment: [payment])


class Payment(Event, type="plaintext.payment", key="id"):
    id: str
    card: Annotated[str, Field(encrypted=True)]


class Reminder(Payment, type="plaintext.reminder", key="id"):
    pass


class Audited(Event, type="plaintext.audited", format="json"):
    details: dict[str, Any]


class Account(msgspec.Struct):
    last: Payment | None


class Pair(NamedTuple):
    payment: Payment


class Entry(TypedDict):
    payment: Payment


PAYMENT = Payment(id="a", card=CARD)


@pytest.mark.parametrize("hint", [Payment, list[Payment], dict[str, Account], Pair, Entry])
def test_a_table_of_such_events_is_rejected_at_its_declaration(hint: Any) -> None:
    async def keep(payment: Payment, ctx: Context) -> None: ...

    with pytest.raises(FunctionDefinitionError, match=REASON):
        function(tables={"open": hint})(keep)


@pytest.mark.parametrize(
    ("store", "reason"),
    [
        (lambda ctx, payment: ctx.table("any").put("a", payment), REASON),
        (lambda ctx, payment: ctx.table("dict").put("a", {"last": [payment]}), REASON),
        (lambda ctx, payment: ctx.window(WINDOW).add("a", ctx.record.timestamp_ms, payment), REASON),
        (lambda ctx, payment: ctx.emit(Audited(details={"payment": payment})), REASON),
        (lambda ctx, payment: int(str(payment)), "card=<encrypted>"),
        (lambda ctx, payment: ctx.schedule(datetime.timedelta(days=1), Reminder(id="a", card=payment.card)), ""),
    ],
)
async def test_a_handler_cannot_store_such_an_event_behind_any(store: Callable[..., Any], reason: str) -> None:
    tables: dict[str, Any] = {"any": Any, "dict": dict}

    @function(tables=tables, windows=[WINDOW], emits=[Audited, Reminder], timers=True, retry=Retry(attempts_max=1))
    async def keep(payment: Payment, ctx: Context) -> None:
        if (result := store(ctx, payment)) is not None:
            await result

    async with Harness(keep) as harness:
        await harness.publish(PAYMENT)
        await harness.until_idle()
        letters = await harness.dead_letters(keep)
    assert len(letters) == bool(reason)
    assert reason in repr(letters)
    assert "secret" not in repr(letters)


def test_an_outbox_and_an_inbox_reject_such_an_event() -> None:
    with pytest.raises(errors.DeclarationError, match=REASON):
        stored_events.store(PAYMENT)


def test_the_state_of_a_workflow_rejects_such_an_event() -> None:
    @workflow(on=Order)
    async def pay(order: Order, run: Run) -> None:
        run.set_state("payments", [PAYMENT])

    with pytest.raises(Exception, match=REASON):
        Driver(pay).start()


def test_a_log_line_hides_the_field() -> None:
    line = msgspec.json.encode(logs.redact(None, "info", {"data": PAYMENT, "all": [Account(PAYMENT)]})).decode()
    assert CARD not in line
    assert "id='a'" in line
