"""One application with an inbox, an outbox, a table, a window, a timer, an encrypted field and a workflow.

`test_pairs.py` copies this file, and replaces `URL` and `VERSION`.
"""

import asyncio
import datetime
import math
from collections.abc import Iterator
from typing import Annotated

import sqlalchemy as sa

from sixfold import App, Context, Event, Field, PermanentError, Run, StepContext, Tumbling, function, step, workflow
from sixfold.sql.sqlalchemy import Inbox, Outbox

URL = ""
VERSION = 1


class Ordered(Event, topic="pairs.ordered", type="pairs.ordered", key="order", partitions=2):
    order: str


class Booked(Event, topic="pairs.booked", type="pairs.booked", key="order", partitions=2):
    order: str


class Reminded(Event, topic="pairs.reminded", type="pairs.reminded", key="order", partitions=2):
    order: str


class Billed(Event, topic="pairs.billed", type="pairs.billed", key="order", partitions=2):
    order: str
    card: Annotated[str, Field(encrypted=True, key="alias/cards")]


class Reported(Event, topic="pairs.reported", type="pairs.reported", key="order", partitions=2):
    order: str
    text: str


def open_database() -> Iterator[sa.Engine]:
    engine = sa.create_engine(URL)
    yield engine
    engine.dispose()


metadata = sa.MetaData()
journal = sa.Table("journal", metadata, sa.Column("action", sa.Text), sa.Column("order_id", sa.Text))
failing = sa.Table("failing", metadata, sa.Column("action", sa.Text))
outbox = Outbox(metadata, open_database)
inbox = Inbox(metadata, open_database)
relay = outbox.relay(name="relay", events=[Ordered, Booked])
DAYS = Tumbling(
    name="days",
    size_s=86_400,
    grace_s=0,
    idle_s=86_400,
    initial=0,
    add=lambda total, value: total + value,
    result=lambda window: Reported(order=window.key, text="closed"),
)


def write(connection: sa.Connection, action: str, order: str) -> None:
    connection.execute(journal.insert().values(action=action, order_id=order))
    if action in connection.scalars(failing.select()).all():
        raise PermanentError(f"cannot {action}")


@function(resources=[open_database], emits=[Reminded, Reported], timers=True, ordering="partition")
@inbox.transactional
def book(event: Ordered, ctx: Context, connection: sa.Connection) -> None:
    write(connection, "book", event.order)
    outbox.add(connection, Booked(order=event.order))
    ctx.schedule(datetime.timedelta(milliseconds=1), Reminded(order=event.order))
    ctx.emit(Reported(order=event.order, text=f"booked by {VERSION}"))


@function(tables={"counts": int}, windows=DAYS, emits=(Billed, Reported))
async def count(event: Booked, ctx: Context) -> None:
    counts = ctx.table("counts")
    counts.put(event.order, await counts.get(event.order, 0) + 1)
    await ctx.window(DAYS).add(event.order, 1_700_000_000_000, 1)
    ctx.emit(Billed(order=event.order, card="secret-4111"))


@function()
async def charge(event: Billed, ctx: Context) -> Reported:
    return Reported(order=event.order, text=f"charged to {event.card[-4:]} by {VERSION}")


@step(resources=[open_database])
@inbox.transactional
def ship(order: str, ctx: StepContext, connection: sa.Connection) -> None:
    write(connection, "ship", order)


@step(resources=[open_database])
@inbox.transactional
def recall(order: str, ctx: StepContext, connection: sa.Connection) -> None:
    write(connection, "recall", order)


@workflow(steps=[ship, recall])
async def fulfil(event: Reminded, run: Run) -> None:
    try:
        await run.step(ship, event.order)
        await asyncio.sleep(math.inf)
    except asyncio.CancelledError:
        async with run.compensation():
            await run.step(recall, event.order)
        raise


app = App("pairs", functions=(relay, book, count, charge, fulfil))
