"""A call that is no real delivery commits nothing through an inbox. `cli/test_pairs.py` has the commands."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa
from sqlalchemy.orm import registry
from tests.framework.sql.bank import RETENTION, Bank, Booked, Deposited

from sixfold import Context, errors, function
from sixfold.aws_lambda import invoke as lambda_invoke
from sixfold.declaration.functions import AnyFunction
from sixfold.operations.replay.invoke import invoke, invoke_from
from sixfold.testing import Harness

DEPOSIT = Deposited(account="ada", number=1)
PAYLOAD = b'{"account": "ada", "number": 1}'


@pytest.fixture
def url(tmp_path: Path) -> sa.URL:
    return sa.make_url(f"sqlite:///{tmp_path}/bank.db")


def declare_version(bank: Bank, number: int) -> AnyFunction:
    booked = Booked(account="ada", number=number)

    def book(event: Deposited, ctx: Context, connection: Any) -> Booked:
        with connection.begin_nested():  # SQLite commits a savepoint that precedes all writes
            bank.book(connection, event)
        bank.outbox.add(connection, booked)
        return booked

    async def book_async(event: Deposited, ctx: Context, connection: Any) -> Booked:
        await bank.book(connection, event)
        await bank.outbox.add(connection, booked)
        return booked

    handler: Any = book_async if bank.is_async else book
    return function(name="bank.book", resources=[bank.opener])(bank.inbox.transactional(handler))


async def test_invoke_runs_the_new_code_for_a_known_event_and_changes_no_row(any_bank: Bank) -> None:
    bank = any_bank
    tables = (bank.journal, bank.inbox.table, bank.outbox.table)
    async with Harness(declare_version(bank, 1)) as harness:
        await harness.publish(DEPOSIT)
        await harness.until_idle()
        rows = [bank.read(table) for table in tables]
        records = await harness.records("bank.deposits")
        for _ in range(2):  # the second time, the inbox's row has expired
            [invocation] = await invoke_from(declare_version(bank, 2), records, process=harness.process)
            assert [output["data"]["number"] for output in invocation.outputs] == [2]
            assert [bank.read(table) for table in tables] == rows
            await harness.advance(RETENTION * 2)


async def test_an_inbox_is_also_rejected_in_code_that_the_handler_calls(bank: Bank) -> None:
    @function(resources=[bank.opener], emits=Booked)
    def delegate(event: Deposited, ctx: Context) -> None:
        declare_version(bank, 1)(event, ctx)

    async with Harness(delegate) as harness:
        with pytest.raises(errors.UsageError, match="without an inbox, found delegate"):
            await invoke(delegate, DEPOSIT, process=harness.process, emit=True)
    assert bank.read_numbers() == []


async def test_a_dry_run_cannot_publish_through_a_transaction_of_its_own(any_bank: Bank) -> None:
    @function(resources=[any_bank.opener])
    async def forward(event: Deposited, ctx: Context) -> None:
        pool: Any = await ctx.resource(any_bank.opener)
        if any_bank.is_async:
            async with pool.begin() as connection:
                await any_bank.outbox.add(connection, event)
        else:
            any_bank.add(event)

    async with Harness(forward) as harness:
        with pytest.raises(errors.UsageError, match="a relay would publish"):
            await invoke(forward, DEPOSIT, process=harness.process)
    assert any_bank.read(any_bank.outbox.table) == []


async def test_lambdas_invoke_commits_once_unless_it_fails(bank: Bank) -> None:
    @function(resources=[bank.opener], emits=Booked, timers=True, ordering="partition")
    @bank.inbox.transactional
    def remind(event: Deposited, ctx: Context, connection: Any) -> None:
        bank.book(connection, event)
        ctx.schedule(RETENTION, Booked(account="ada", number=1))

    book = declare_version(bank, 1)
    async with Harness(book, remind) as harness:
        for _ in range(2):
            assert not (await lambda_invoke.call(book, PAYLOAD, process=harness.process, request_id="1")).error
        outcome = await lambda_invoke.call(remind, PAYLOAD, process=harness.process, request_id="2")
        assert "uses timers" in outcome.reason
        assert bank.read_numbers() == [1]
        with pytest.raises(lambda_invoke.NotInvocableError, match="relay"):
            await lambda_invoke.call(bank.relay, b"{}", process=harness.process, request_id="3")


@pytest.mark.parametrize("style", ["session", "async_session"])
async def test_invoke_reports_an_object_that_the_commit_would_reject(url: sa.URL, style: str) -> None:
    bank = Bank(url, style)
    model = type("Entry", (), {})
    registry().map_imperatively(model, bank.journal)

    def book(event: Deposited, ctx: Context, session: Any) -> None:
        session.add(model(id="no number"))

    async def book_async(event: Deposited, ctx: Context, session: Any) -> None:
        book(event, ctx, session)

    handler: Any = book_async if bank.is_async else book
    declared = function(resources=[bank.opener])(bank.inbox.transactional(handler))
    async with Harness(declared) as harness:
        assert "IntegrityError" in str((await invoke(declared, DEPOSIT, process=harness.process)).error)
