"""The outbox and the inbox on real databases. They are in one module, so that each server starts once."""

from __future__ import annotations

import asyncio
import contextlib
import datetime
import json
import math
import os
import subprocess
import sys
import zoneinfo
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from typing import Any, cast

import pydantic
import pytest
import sqlalchemy as sa
from sqlalchemy.orm import Session, registry
from tests.framework.sql.bank import RETENTION, SERVERS, Bank, Booked, Deposited
from tests.support.pages import ROOT
from tests.support.timeouts import HANG_TIMEOUT_S
from tests.support.waiting import eventually

from sixfold import (
    Context,
    EffectivelyOnce,
    Event,
    PermanentError,
    Retry,
    Run,
    StepContext,
    errors,
    event_type,
    function,
    step,
    workflow,
)
from sixfold.bus.base import BusRejectedError, BusUnavailableError, NewRecord, Position
from sixfold.declaration.functions import AnyFunction
from sixfold.sql import outbox_table
from sixfold.sql.relay import RETRY_INTERVAL, Relay
from sixfold.telemetry.metrics import Counters
from sixfold.testing import Faults, Harness
from sixfold_events.errors import EventDataError

pytestmark = pytest.mark.integrity


class Unlisted(Event, topic="bank.unlisted", key="account"):
    account: str


@event_type(topic="bank.measured", type="bank.measured", key="sensor")
class Measured(pydantic.BaseModel):
    sensor: str
    raw: bytes
    value: float


def deposit(number: int, account: str = "ada", note: str = "") -> Deposited:
    return Deposited(account=account, number=number, note=note)


def declare_booking(bank: Bank) -> AnyFunction:
    def book(event: Deposited, ctx: Context, connection: Any) -> Booked:
        bank.book(connection, event)
        if event.note == "invalid":
            raise PermanentError("invalid")
        return Booked(account=event.account, number=event.number)

    async def book_async(event: Deposited, ctx: Context, connection: Any) -> Booked:
        await bank.book(connection, event)
        if event.note == "invalid":
            raise PermanentError("invalid")
        return Booked(account=event.account, number=event.number)

    handler: Any = book_async if bank.is_async else book
    return function(name="bank.book", resources=[bank.opener])(bank.inbox.transactional(handler))


async def read_numbers(harness: Harness, account: str = "ada") -> list[int]:
    return [event.number for event in await harness.emitted(Deposited) if event.account == account]


@contextlib.asynccontextmanager
async def open_relays(bank: Bank, count: int) -> AsyncIterator[tuple[Harness, list[Relay]]]:
    """Yields relays that work only when the test calls them."""
    async with Harness(bank.relay) as harness:
        await harness.until_idle()
        await harness.stop()
        create: Any = bank.relay.background
        yield harness, [create(bank.relay, harness.process, harness.clock) for _ in range(count)]


def measure(harness: Harness, bank: Bank) -> Counters:
    [runner] = [runner for runner in harness._runners if runner.function.name == bank.relay.name]
    runner.update_gauges()
    return runner.counters


async def test_committed_events_take_effect_once_and_in_order_despite_crashes(any_bank: Bank) -> None:
    bank = any_bank
    faults = Faults(seed=3, duplicate=0.3, crash_before_commit=0.3)

    def add_after_rollback(number: int) -> None:
        with bank.engine.connect() as connection:
            bank.outbox.add(connection, deposit(-number))
            connection.rollback()
        bank.add(deposit(number))

    async with Harness(bank.relay, declare_booking(bank), faults=faults) as harness:
        await bank.add_with_pool(deposit(0, note="100% :name \\ ' \N{EURO SIGN} \0"))
        for number in range(1, 20):
            await asyncio.to_thread(add_after_rollback, number)
        await bank.add_with_pool(deposit(20, note="invalid"))
        await harness.until_idle()

        assert bank.read_numbers() == list(range(20))
        assert [event.number for event in await harness.emitted(Booked)] == list(range(20))
        assert (await harness.emitted(Deposited))[0].note == "100% :name \\ ' \N{EURO SIGN} \0"
        assert await harness.dead_letters(declare_booking(bank))
        assert bank.read(bank.outbox.table) == []


@pytest.mark.parametrize("url", SERVERS, indirect=True)  # SQLite has one writer at a time
async def test_a_transaction_that_commits_late_is_not_skipped_and_stops_nothing(bank: Bank) -> None:
    async with Harness(bank.relay) as harness:
        with bank.engine.begin() as slow:
            bank.outbox.add(slow, deposit(0))
            bank.add(*map(deposit, range(1, 9)))
            await harness.until_idle()
            assert await read_numbers(harness) == list(range(1, 9))
        await harness.until_idle()
        assert await read_numbers(harness) == [*range(1, 9), 0]


async def test_a_relay_that_dies_after_publishing_causes_no_copy_even_days_later(
    bank: Bank, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with open_relays(bank, 2) as (harness, [first, second]):
        publish = harness.bus.publish

        async def store_two(records: Sequence[NewRecord]) -> list[Position]:
            await publish(records[:2])
            raise BusUnavailableError("no response")

        bank.add(*map(deposit, range(4)))
        event_ids = [row.event_id for row in bank.read(bank.outbox.table)]
        with monkeypatch.context() as patch, pytest.raises(BusUnavailableError):  # noqa: PT012
            patch.setattr(harness.bus, "publish", store_two)
            await first.run_once()
        await harness.advance(3 * 24 * 3600)
        assert await second.run_once()

        assert await read_numbers(harness) == [0, 1, 2, 3]
        records = await harness.records("bank.deposits")
        assert [dict(record.headers)["ce_id"] for record in records] == [text.encode() for text in event_ids]


async def test_requests_commit_while_a_relay_waits_for_the_bus(bank: Bank, monkeypatch: pytest.MonkeyPatch) -> None:
    async with open_relays(bank, 1) as (harness, [relay]):
        publish = harness.bus.publish

        async def add_meanwhile(records: Sequence[NewRecord]) -> list[Position]:
            if records[0].topic == "bank.deposits":
                await asyncio.wait_for(asyncio.to_thread(bank.add, deposit(9)), HANG_TIMEOUT_S)
            return await publish(records)

        bank.add(*map(deposit, range(8)))
        monkeypatch.setattr(harness.bus, "publish", add_meanwhile)
        assert await relay.run_once()
        assert len(bank.read(bank.outbox.table)) == 1


@pytest.mark.parametrize("url", ["sqlite"], indirect=True)
async def test_a_plain_relay_needs_no_event_loop_to_release_sqlites_lock(bank: Bank) -> None:
    """An async test that calls plain code commits in the event loop."""
    async with open_relays(bank, 1) as (_, [relay]):
        bank.add(deposit(0))
        relaying = asyncio.create_task(relay.run_once())
        while not relaying.done():
            with bank.engine.begin() as connection:
                connection.execute(bank.journal.delete().where(bank.journal.c.id < 0))
            await asyncio.wait([relaying], timeout=0)
        assert await relaying


async def test_competing_relays_publish_each_row_once_and_in_order(bank: Bank, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(outbox_table, "BATCH_ROWS", 3)
    async with open_relays(bank, 0) as (harness, _):
        create: Any = bank.relay.background
        relays = [create(bank.relay, harness.process, harness._runners[0]._bus_clock) for _ in range(4)]
        bank.add(*(deposit(number, account) for number in range(20) for account in ("ada", "bob")))

        async def drain(relay: Relay) -> None:
            while bank.read(bank.outbox.table):
                await relay.run_once()

        await asyncio.gather(*map(drain, relays))
        assert await read_numbers(harness) == await read_numbers(harness, "bob") == list(range(20))


@pytest.mark.parametrize(
    ("event", "reason"),
    [(Unlisted(account="ada"), "is not declared here"), (deposit(9, note="x" * 1_100_000), "RecordTooLargeError")],
    ids=["unlisted", "too large"],
)
async def test_a_row_that_cannot_be_published_is_reported_and_stops_only_its_key(
    bank: Bank, event: Event, reason: str
) -> None:
    bank.add(deposit(0), event, deposit(1), deposit(0, "bob"))
    async with Harness(bank.relay) as harness:
        await harness.until_idle()
        bank.add(deposit(2), deposit(1, "bob"))
        await harness.advance(RETRY_INTERVAL)
        assert await read_numbers(harness) == [0]
        assert await read_numbers(harness, "bob") == [0, 1]
        failed = bank.read(bank.outbox.table)[0]
        assert reason in failed.error

        with bank.engine.begin() as connection:
            connection.execute(bank.outbox.table.update().values(created_at_ms=failed.created_at_ms - 3_600_000))
        await eventually(lambda: (measure(harness, bank).outbox_lag_s or 0) >= 3600, "the lag is measured")
        counts = {report.metric: report.count for report in measure(harness, bank).report_counts()}
        assert counts["sixfold_outbox_lag_seconds"] >= 3600
        assert counts["sixfold_outbox_failed_rows"] == 1
        assert counts["sixfold_outbox_published_rows_total"] == 3
        assert reason in measure(harness, bank).problem

        with bank.engine.begin() as connection:
            connection.execute(bank.outbox.table.delete().where(bank.outbox.table.c.id == failed.id))
        await harness.until_idle()
        assert await read_numbers(harness) == [0, 1, 2]


async def test_a_rejected_row_stops_its_key_in_other_topics_until_a_retry_succeeds(
    bank: Bank, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with Harness(bank.relay) as harness:
        publish = harness.bus.publish

        async def reject_deposits(records: Sequence[NewRecord]) -> list[Position]:
            allowed = [record for record in records if record.topic != "bank.deposits"]
            positions = await publish(allowed)  # as Kafka does with an ACL for only one of the topics
            if len(allowed) < len(records):
                raise BusRejectedError("not authorized")
            return positions

        with monkeypatch.context() as patch:
            patch.setattr(harness.bus, "publish", reject_deposits)
            bank.add(Booked(account="bob", number=0), deposit(0), Booked(account="ada", number=1))
            await harness.until_idle()
            assert [event.account for event in await harness.emitted(Booked)] == ["bob"]
        await harness.advance(RETRY_INTERVAL)
        assert await read_numbers(harness) == [0]
        assert sorted(event.account for event in await harness.emitted(Booked)) == ["ada", "bob"]


async def test_values_that_json_cannot_hold_are_published_unchanged(bank: Bank) -> None:
    events = [Measured(sensor="a", raw=b"\xff", value=1.5), Measured(sensor="a", raw=b"", value=math.inf)]
    bank.add(*events)
    async with Harness(bank.outbox.relay(name="bank.relay", events=Measured)) as harness:
        await harness.until_idle()
        published: list[Any] = await harness.emitted(Measured)
        assert published == events


def test_a_session_writes_its_changes_before_the_event_also_from_a_listener(bank: Bank) -> None:
    class Entry:
        pass

    registry().map_imperatively(Entry, bank.journal)
    tables = []
    sa.event.listen(bank.engine, "before_cursor_execute", lambda *arguments: tables.append(arguments[2].split()[2]))
    with Session(bank.engine) as session, session.begin():
        sa.event.listen(session, "after_flush", lambda *_: bank.outbox.add(session.connection(), deposit(1)))
        session.add(Entry())
        bank.outbox.add(session, deposit(2))
    assert tables == ["journal", "sixfold_outbox", "sixfold_outbox"]

    with Session(bank.engine) as session:
        sa.event.listen(session, "before_flush", lambda *_: bank.outbox.add(session, deposit(3)))
        session.add(Entry())
        with pytest.raises(errors.DeclarationError, match="in the middle of a flush"):
            session.flush()


@pytest.mark.parametrize("style", ["async_engine", "async_session"])
async def test_a_forgotten_await_fails_the_commit(url: sa.URL, style: str) -> None:
    bank = Bank(url, style)
    async with bank.opener() as pool:
        with pytest.raises(errors.DeclarationError, match="without `await`"):  # noqa: PT012
            async with pool.begin() as connection:
                await bank.book(connection, deposit(1))
                forgotten: Any = bank.outbox.add(connection, deposit(1))
                forgotten.close()  # avoids Python's warning
        async with pool.begin() as connection:
            await bank.book(connection, deposit(2))
    assert bank.read_numbers() == [2]


@pytest.mark.parametrize("style", ["async_engine", "async_session"])
async def test_an_add_must_end_before_the_next_one_and_within_its_transaction(url: sa.URL, style: str) -> None:
    bank = Bank(url, style)
    async with bank.opener() as pool, pool.connect() if style == "async_engine" else pool() as connection:
        await bank.book(connection, deposit(1))
        late = bank.outbox.add(connection, deposit(1))
        with pytest.raises(errors.DeclarationError, match="before the next one"):
            bank.outbox.add(connection, deposit(2))
        await connection.rollback()
        with pytest.raises(errors.DeclarationError, match="before the rollback"):
            await cast("Any", late)
        await cast("Any", bank.outbox.add(connection, deposit(3)))
        await connection.commit()
    assert [json.loads(row.payload)["data"]["number"] for row in bank.read(bank.outbox.table)] == [3]


def test_a_time_in_the_hour_that_repeats_is_accepted(bank: Bank) -> None:
    class Met(Event, topic="bank.met", format="json"):
        at: datetime.datetime

    bank.add(Met(at=datetime.datetime(2026, 10, 25, 2, 30, fold=1, tzinfo=zoneinfo.ZoneInfo("Europe/Berlin"))))
    assert "2026-10-25T02:30:00+01:00" in bank.read(bank.outbox.table)[0].payload


def test_an_invalid_event_fails_its_request_and_adds_nothing(bank: Bank) -> None:
    with bank.engine.begin() as connection, pytest.raises(EventDataError):
        bank.outbox.add(connection, deposit(0), deposit(2**70))
    assert bank.read(bank.outbox.table) == []


def test_a_connection_without_a_transaction_is_rejected(bank: Bank) -> None:
    engine = bank.engine.execution_options(isolation_level="AUTOCOMMIT")
    with engine.begin() as connection, pytest.raises(errors.DeclarationError, match="expected an open transaction"):
        bank.outbox.add(connection, deposit(0))


async def test_a_repeated_step_returns_its_first_result(bank: Bank) -> None:
    results = []

    @bank.inbox.transactional
    def book(event: Deposited, ctx: StepContext, connection: Any) -> int:
        return int(bank.book(connection, event).inserted_primary_key[0])

    @step(resources=[bank.opener], retry=Retry(backoff_s=0.01))
    def fail_after_commit(event: Deposited, ctx: StepContext) -> int:
        results.append(book(event, ctx))
        if ctx.attempt == 1:
            raise ConnectionError("the response to the commit is lost")
        return results[-1]

    @workflow(name="bank.book-twice", steps=[fail_after_commit])
    async def book_twice(event: Deposited, run: Run) -> list[int]:
        return [await run.step(fail_after_commit, event) for _ in range(2)]

    async with Harness(book_twice) as harness:
        await harness.publish(deposit(7))
        await harness.until_idle()
        await harness.advance(60)
    assert results == [1, 1, 2, 2]
    assert bank.read_numbers() == [7, 7]


async def test_timers_and_emitted_events_survive_a_crash_after_the_commit(bank: Bank) -> None:
    @function(
        name="bank.remind",
        resources=[bank.opener],
        emits=[Booked, Unlisted],
        timers=True,
        ordering="partition",
        delivery="at-least-once",
    )
    @bank.inbox.transactional
    def remind(event: Deposited | Unlisted, ctx: Context, connection: Any) -> None:
        if isinstance(event, Deposited):
            bank.book(connection, event)
            ctx.emit(Booked(account=event.account, number=1), headers={"tenant": "a"})
            ctx.schedule(datetime.timedelta(minutes=1), Unlisted(account=event.account), name=event.account)
        else:
            ctx.emit(Booked(account=event.account, number=2))

    async with Harness(remind, faults=Faults(seed=5, crash_before_commit=0.4)) as harness:
        await harness.publish(*(deposit(number, str(number)) for number in range(8)))
        await harness.until_idle()
        assert [dict(record.headers)["tenant"] for record in await harness.records("bank.bookings")] == [b"a"] * 8
        await harness.advance(120)
        assert sorted(event.number for event in await harness.emitted(Booked)) == [1] * 8 + [2] * 8
    assert sorted(bank.read_numbers()) == list(range(8))


async def test_the_inbox_knows_an_id_for_its_retention_and_then_deletes_it(bank: Bank) -> None:
    async with Harness(declare_booking(bank)) as harness:
        for wait in (RETENTION * 0.9, RETENTION * 0.2):
            await harness.publish(deposit(1), event_id="deposit-1")
            await harness.until_idle()
            await harness.advance(wait)
        await harness.publish(deposit(2))
        await harness.until_idle()
        assert bank.read_numbers() == [1, 2]
        assert len(await harness.emitted(Booked)) == 2
        assert len(bank.read(bank.inbox.table)) == 1


async def test_a_handler_that_changes_a_table_commits_nothing(bank: Bank) -> None:
    @function(name="bank.count", resources=[bank.opener], tables={"counts": int})
    @bank.inbox.transactional
    def count(event: Deposited, ctx: Context, connection: Any) -> None:
        bank.book(connection, event)
        ctx.table("counts").put(event.account, 1)

    with pytest.raises(errors.DeclarationError, match="changed a table or a window"):  # noqa: PT012
        async with Harness(count) as harness:
            await harness.publish(deposit(1))
            await harness.until_idle()
    assert bank.read_numbers() == []


async def test_an_event_that_is_published_again_with_its_id_is_skipped_for_dedupe_s() -> None:
    @function(name="bank.count", tables={"counts": int}, delivery=EffectivelyOnce(dedupe_s=300))
    async def count(event: Deposited, ctx: Context) -> None:
        counts = ctx.table("counts")
        counts.put(event.account, await counts.get(event.account, 0) + 1)

    async with Harness(count) as harness:
        for wait_s, expected in ((0, 1), (290, 1), (3600, 2)):
            await harness.advance(wait_s)
            await harness.client.publish(deposit(1), event_id="deposit-1")
            await harness.until_idle()
            assert await harness.table(count, "counts") == {"ada": expected}
        with pytest.raises(errors.UsageError, match="expected one event"):
            await harness.client.publish(deposit(1), deposit(2), event_id="deposit-1")
        with pytest.raises(errors.UsageError, match="1 to 200 printable"):
            await harness.client.publish(deposit(1), event_id="")


@pytest.mark.slow
def test_a_django_project_has_both_from_its_migrations(bank: Bank, tmp_path: Path) -> None:
    bank.journal.metadata.drop_all(bank.engine)
    address = bank.engine.url.render_as_string(hide_password=False)
    command = [sys.executable, "-m", "tests.framework.sql.django_bank", address]
    subprocess.run(
        command, cwd=tmp_path, env=os.environ | {"PYTHONPATH": str(ROOT)}, check=True, timeout=HANG_TIMEOUT_S
    )


@pytest.mark.slow
def test_neither_library_is_imported_unless_the_application_does() -> None:
    program = """if True:
        import sys, sixfold.app, sixfold.testing, sixfold.sql.inbox, sixfold.sql.outbox
        assert not {"django", "sqlalchemy"} & sys.modules.keys()
        import sixfold.sql.sqlalchemy
        assert "django" not in sys.modules"""
    subprocess.run([sys.executable, "-c", program], check=True, timeout=HANG_TIMEOUT_S)
