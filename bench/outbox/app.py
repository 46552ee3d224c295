"""Sixfold's side: `bank` for the crashes, `canary` for the upgrade, and `journal_only` for the speed."""

from __future__ import annotations

import os
import random
from collections.abc import Iterator

import msgspec
import sqlalchemy as sa

from bench.outbox import schema
from bench.outbox.checker import Transfer
from sixfold import App, Event, Retry, Run, SyncContext, SyncStepContext, function, step, workflow
from sixfold.sql.sqlalchemy import Inbox, Outbox

RETRY = Retry(attempts_max=300, backoff_s=0.1, backoff_max_s=1)
"""Lasts longer than the restart of a database."""
UPGRADE_VARIABLE = "BENCH_UPGRADED"
"""A process with this variable has version 2 of `Debited`."""

_IS_UPGRADED = UPGRADE_VARIABLE in os.environ
_CREDIT = schema.payees.update().where(schema.payees.c.id == sa.bindparam("payee"))
_CREDIT = _CREDIT.values(balance=schema.payees.c.balance + sa.bindparam("amount"))


class Debited(Event, key="payer", topic="debited", version=2 if _IS_UPGRADED else 1):
    transfer_id: int
    payer: int
    payee: int
    amount: int
    if _IS_UPGRADED:
        reference: int = 0


class Accepted(Event, key="transfer_id", topic="accepted"):
    transfer_id: int
    payee: int
    amount: int


def open_source() -> Iterator[sa.Engine]:
    engine = schema.create_engine(schema.SOURCE_VARIABLE)
    yield engine
    engine.dispose()


def open_target() -> Iterator[sa.Engine]:
    engine = schema.create_engine(schema.TARGET_VARIABLE)
    yield engine
    engine.dispose()


outbox = Outbox(schema.source, open_source)
inbox = Inbox(schema.target, open_target)
relay = outbox.relay(name="relay", events=[Debited])


def enqueue(connection: sa.Connection, transfer: Transfer) -> None:
    event = Debited(transfer_id=transfer.id, payer=transfer.payer, payee=transfer.payee, amount=transfer.amount)
    if _IS_UPGRADED:
        event = msgspec.structs.replace(event, reference=random.randint(1, 1_000_000))
        connection.execute(schema.sent_references.insert(), {"transfer_id": transfer.id, "reference": event.reference})
    outbox.add(connection, event)


@function(resources=[open_target], retry=RETRY, start="earliest")
@inbox.transactional
def store_reference(event: Debited, ctx: SyncContext, connection: sa.Connection) -> None:
    row = {"transfer_id": event.transfer_id, "reference": event.reference}
    connection.execute(schema.received_references.insert(), row)


@function(resources=[open_target], ordering="key", concurrency=schema.THREADS)
@inbox.transactional
def record(event: Debited, ctx: SyncContext, connection: sa.Connection) -> None:
    connection.execute(schema.journal.insert(), schema.create_row(event.transfer_id))


@function(resources=[open_target], ordering="key", concurrency=schema.THREADS, emits=[Accepted], retry=RETRY)
@inbox.transactional
def accept(event: Debited, ctx: SyncContext, connection: sa.Connection) -> None:
    connection.execute(schema.journal.insert(), schema.create_row(event.transfer_id))
    ctx.emit(Accepted(transfer_id=event.transfer_id, payee=event.payee, amount=event.amount))


@step(resources=[open_target], retry=RETRY)
@inbox.transactional
def credit(event: Accepted, ctx: SyncStepContext, connection: sa.Connection) -> None:
    connection.execute(_CREDIT, {"payee": event.payee, "amount": event.amount})
    connection.execute(schema.credits.insert(), schema.create_row(event.transfer_id))


@workflow(on=Accepted, steps=[credit])
async def pay(event: Accepted, run: Run) -> None:
    await run.step(credit, event)


bank = App("bank", functions=(relay, accept, pay))
canary = App("bank", functions=(relay, store_reference))
journal_only = App("journal", functions=(relay, record))
