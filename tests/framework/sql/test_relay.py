"""The relay among other buses, failed rows, other sessions and a database that does not respond."""

from __future__ import annotations

import asyncio
import contextlib
import copy
import random
import re
import shutil
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa
import structlog.testing
from opentelemetry.propagate import extract
from opentelemetry.sdk.trace import TracerProvider
from sqlalchemy.orm import DeclarativeBase, Session, sessionmaker
from tests.framework.sql.bank import SERVERS, Bank, Booked, Deposited
from tests.framework.sql.test_transactions import Unlisted, deposit, open_relays, read_numbers
from tests.support import forwarder
from tests.support.timeouts import HANG_TIMEOUT_S
from tests.support.waiting import eventually

from sixfold import errors
from sixfold.bus.base import BusRejectedError, BusUnavailableError, NewRecord, Position
from sixfold.concurrency.tasks import cancel_and_wait
from sixfold.machine.clock import SystemClock
from sixfold.sql import outbox_table, poller
from sixfold.sql.relay import RETRY_BATCHES, RETRY_INTERVAL, STALL_S, Relay
from sixfold.sql.sqlalchemy import Outbox
from sixfold.telemetry.metrics import NO_PROGRESS, Counters
from sixfold.testing import Harness

pytestmark = pytest.mark.integrity
only_sqlite = pytest.mark.parametrize("url", ["sqlite"], indirect=True)
only_servers = pytest.mark.parametrize("url", SERVERS, indirect=True)
only_postgresql = pytest.mark.parametrize("url", SERVERS[:1], indirect=True)


class SkippingClock(SystemClock):
    """Sleeps in real time. Its monotonic time moves only when the test sets it."""

    elapsed_s = 0.0

    def monotonic(self) -> float:
        return self.elapsed_s


@contextlib.asynccontextmanager
async def run_relay(bank: Bank, harness: Harness, clock: SystemClock) -> AsyncIterator[Relay]:
    create: Any = bank.relay.background
    relay = create(bank.relay, harness.process, clock)
    task = asyncio.create_task(relay.run())
    try:
        yield relay
    finally:
        await cancel_and_wait(task, reraise=True)


def read_gauges(relay: Relay) -> Counters:
    counters = Counters(function="bank.relay")
    relay.update_gauges(counters)
    return counters


def execute(bank: Bank, statement: str) -> None:
    with bank.engine.begin() as connection:
        connection.exec_driver_sql(statement)


async def test_another_bus_gets_no_row_until_the_statement_in_its_error_moves_the_outbox(bank: Bank) -> None:
    async with open_relays(bank, 1) as (first, [owner]), open_relays(bank, 1) as (second, [other]):
        first.process.is_test = False
        await owner.run_once()
        bank.add(deposit(1))
        with pytest.raises(errors.DeclarationError, match="give the tests their own database"):
            await other.run_once()
        second.process.is_test = False
        with pytest.raises(errors.DeclarationError, match="belongs to the bus embedded:") as raised:
            await other.run_once()

        execute(bank, *re.findall("UPDATE .*", str(raised.value)))
        with pytest.raises(errors.DeclarationError, match="belongs to the bus"):
            await owner.run_once()
        await other.run_once()
        assert (await read_numbers(first), await read_numbers(second)) == ([], [1])


async def test_an_outbox_adopts_the_id_that_an_upgrade_gives_to_a_topic(bank: Bank) -> None:
    async with open_relays(bank, 1) as (harness, [relay]):
        await harness.stop()
        harness.process.is_test = False
        for topic_id in ("0", "a", "0", "a"):  # brokers are upgraded one after another
            relay._bus_id = f"kafka:cluster:{topic_id:0>16}"
            await relay.run_once()
        relay._bus_id = "kafka:cluster:000000000000000b"
        with pytest.raises(errors.DeclarationError, match="belongs to the bus kafka:cluster:000000000000000a"):
            await relay.run_once()


async def test_an_embedded_log_keeps_its_id_and_a_copy_has_another(tmp_path: Path) -> None:
    async def read_id(directory: Path) -> str:
        async with Harness(events=[Deposited], data_dir=directory) as harness:
            return await harness.bus.read_id("bank.deposits")

    bus_id = await read_id(tmp_path / "data")
    assert await read_id(tmp_path / "data") == bus_id
    assert await read_id(shutil.copytree(tmp_path / "data", tmp_path / "copy")) != bus_id


async def test_a_relay_without_the_binding_table_publishes_nothing_and_names_it(bank: Bank) -> None:
    async with open_relays(bank, 1) as (harness, [relay]):
        await harness.stop()
        execute(bank, "DROP TABLE sixfold_outbox_binding")
        bank.add(deposit(1))
        with pytest.raises(sa.exc.DBAPIError, match="sixfold_outbox_binding"):
            await relay.run_once()
        assert len(bank.read(bank.outbox.table)) == 1


@pytest.mark.parametrize("seed", range(2))
async def test_each_key_is_published_in_order_up_to_its_first_failed_row(
    bank: Bank, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Rows are added, corrected and deleted at random, while two relays compete with small batches."""
    monkeypatch.setattr(outbox_table, "BATCH_ROWS", 3)
    rng = random.Random(seed)
    table = bank.outbox.table
    expected: dict[str, list[int]] = {account: [] for account in "abcd"}
    invalid: dict[int, str] = {}
    async with open_relays(bank, 0) as (harness, _):
        create: Any = bank.relay.background
        relays = [create(bank.relay, harness.process, SystemClock()) for _ in range(2)]
        clock: Any = harness.clock
        for number in range(1, 49):
            account = rng.choice("abcd")
            bank.add(deposit(number, account))
            expected[account].append(number)
            if rng.random() < 0.3:
                invalid[number] = account
                execute(bank, f"UPDATE {table} SET payload = REPLACE(payload, 'note', 'n_te') WHERE id = {number}")
            elif invalid and rng.random() < 0.4:
                chosen = rng.choice(sorted(invalid))
                execute(bank, f"UPDATE {table} SET payload = REPLACE(payload, 'n_te', 'note') WHERE id = {chosen}")
                if rng.random() < 0.5:
                    execute(bank, f"DELETE FROM {table} WHERE id = {chosen}")
                    expected[invalid[chosen]].remove(chosen)
                del invalid[chosen]
            if number % 8:
                continue

            clock.advance(RETRY_INTERVAL.total_seconds())
            while any(await asyncio.gather(*(relay.run_once() for relay in relays))):
                pass
            for account, numbers in expected.items():
                end = next((index for index, candidate in enumerate(numbers) if candidate in invalid), None)
                assert await read_numbers(harness, account) == numbers[:end]


@only_sqlite
async def test_a_retry_is_bounded_writes_nothing_and_does_not_go_first(
    bank: Bank, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(outbox_table, "BATCH_ROWS", 2)
    with structlog.testing.capture_logs() as lines:
        async with open_relays(bank, 1) as (harness, [relay]):
            bank.add(*(Unlisted(account=str(number)) for number in range(6 * RETRY_BATCHES)))
            while await relay.run_once():
                pass
            failed = bank.read(bank.outbox.table)
            await harness.advance(RETRY_INTERVAL)
            bank.add(deposit(1))
            await relay.run_once()
            assert await read_numbers(harness) == [1]
            assert relay._retried_id == 2 * RETRY_BATCHES
    assert bank.read(bank.outbox.table) == failed
    assert [line.get("action") for line in lines].count("outbox.failed") == 2


@only_sqlite
async def test_a_topic_that_cannot_be_searched_stops_only_its_rows_and_gets_no_copy(
    bank: Bank, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with open_relays(bank, 1) as (harness, [relay]):
        publish = harness.bus.publish

        async def lose_response(records: Sequence[NewRecord]) -> list[Position]:
            await publish(records)
            raise BusUnavailableError("no response")

        def reject(*_: object, **__: object) -> None:
            raise BusRejectedError("not authorized")

        bank.add(deposit(1))
        with monkeypatch.context() as patch:
            patch.setattr(harness.bus, "publish", lose_response)
            with pytest.raises(BusUnavailableError):
                await relay.run_once()
        bank.add(Booked(account="bob", number=2))
        with monkeypatch.context() as patch:
            patch.setattr(harness.bus, "assign", reject)
            await relay.run_once()
        assert len(await harness.emitted(Booked)) == 1
        await harness.advance(RETRY_INTERVAL)
        await relay.run_once()
        assert (await read_numbers(harness), bank.read(bank.outbox.table)) == ([1], [])


@only_sqlite
async def test_keys_with_two_topics_share_two_batches(bank: Bank, monkeypatch: pytest.MonkeyPatch) -> None:
    async with open_relays(bank, 1) as (harness, [relay]):
        publish = harness.bus.publish
        batches = []

        async def record_topics(records: Sequence[NewRecord]) -> list[Position]:
            batches.append([record.topic for record in records])
            return await publish(records)

        for account in "abc":
            bank.add(deposit(1, account), Booked(account=account, number=1))
        monkeypatch.setattr(harness.bus, "publish", record_topics)
        await relay.run_once()
        assert batches == [["bank.deposits"] * 3, ["bank.bookings"] * 3]


@only_sqlite
async def test_an_event_keeps_the_trace_of_its_request(any_bank: Bank) -> None:
    caller = extract({"traceparent": f"00-{'1' * 32}-{'1' * 16}-01", "tracestate": "a=1"})
    with TracerProvider(shutdown_on_exit=False).get_tracer("web").start_as_current_span("request", caller) as span:
        await any_bank.add_with_pool(deposit(1))
    async with Harness(any_bank.relay) as harness:
        await harness.until_idle()
        [record] = await harness.records("bank.deposits")
    assert b"-%032x-" % span.get_span_context().trace_id in (dict(record.headers)["traceparent"] or b"")
    assert dict(record.headers)["tracestate"] == b"a=1"


@only_servers
async def test_a_relay_behind_the_locks_of_another_session_reports_that(bank: Bank) -> None:
    clock = SkippingClock()
    async with open_relays(bank, 0) as (harness, _):
        bank.add(deposit(1))
        with bank.engine.connect() as frozen:
            frozen.execute(bank.outbox.table.select().with_for_update())
            async with run_relay(bank, harness, clock) as relay:
                await eventually(lambda: relay._first_ready_id, "it has seen the row")
                clock.elapsed_s += STALL_S + 1
                await eventually(lambda: "has locked the row 1" in read_gauges(relay).problem, "it reports the lock")
                assert read_gauges(relay).problem.startswith(NO_PROGRESS)
                frozen.rollback()
                await eventually(lambda: not read_gauges(relay).problem, "it continues")
        assert await read_numbers(harness) == [1]
        assert read_gauges(relay).outbox_lag_s is None, "a relay that does not run has no lag"


@only_postgresql
@pytest.mark.parametrize("style", ["engine", "async_session"])
async def test_a_relay_reports_connections_without_responses_and_replaces_them(url: sa.URL, style: str) -> None:
    link = forwarder.Link()
    clock = SkippingClock()
    async with forwarder.forward(lambda: f"{url.host}:{url.port}", link=link) as address:
        bank = await asyncio.to_thread(Bank, url.set(port=int(address.rpartition(":")[2])), style)
        async with open_relays(bank, 0) as (harness, _), run_relay(bank, harness, clock) as relay:
            await eventually(lambda: read_gauges(relay).outbox_lag_s == 0, "it has measured")
            link.is_up.clear()
            link.freeze()

            def is_reported() -> bool:
                clock.elapsed_s += 1
                gauges = read_gauges(relay)
                return gauges.problem.startswith(NO_PROGRESS) and (gauges.outbox_lag_s or 0) > STALL_S

            async def is_published() -> bool:
                if link.dropped_writes:  # it waits on one of the old connections
                    link.dropped_writes = 0
                    clock.elapsed_s += poller.TIMEOUT_S + 1
                return await read_numbers(harness) == [1]

            await eventually(is_reported, "the lag grows")
            link.restore()
            await asyncio.to_thread(bank.add, deposit(1))
            await eventually(is_published, "it uses a new connection")
            link.cut()
            link.restore()


@only_servers
@pytest.mark.parametrize("level", ["SERIALIZABLE", "READ UNCOMMITTED"])
async def test_an_open_transaction_stops_no_other_key_at_any_isolation_level(bank: Bank, level: str) -> None:
    engine = sa.create_engine(bank.engine.url, isolation_level=level, poolclass=sa.NullPool)
    async with Harness(bank.relay, resources={bank.opener: engine}) as harness:
        with engine.connect() as slow:
            bank.outbox.add(slow, deposit(1, "bob"))
            await asyncio.wait_for(asyncio.to_thread(bank.add, deposit(2)), HANG_TIMEOUT_S)
            await harness.until_idle()
            assert await harness.emitted(Deposited) == [deposit(2)]


@pytest.mark.parametrize("url", SERVERS[1:], indirect=True)
@pytest.mark.parametrize("increment", [1, 3])
async def test_a_server_that_shares_its_ids_with_other_writers_is_reported(bank: Bank, increment: int) -> None:
    options = {"init_command": f"SET auto_increment_increment = {increment}"}
    engine = sa.create_engine(bank.engine.url, connect_args=options, poolclass=sa.NullPool)
    with structlog.testing.capture_logs() as lines:
        async with Harness(bank.relay, resources={bank.opener: engine}) as harness:
            await harness.until_idle()
    assert any(line.get("action") == "outbox.unordered" for line in lines) == (increment > 1)


@only_postgresql
async def test_each_outbox_in_another_schema_is_reported_once(bank: Bank) -> None:
    with structlog.testing.capture_logs() as lines:
        async with open_relays(bank, 1) as (harness, [relay]):
            for schema in ("early", "late"):
                execute(bank, f"CREATE SCHEMA {schema}; CREATE TABLE {schema}.sixfold_outbox (LIKE sixfold_outbox)")
                await relay.run_once()
                await harness.advance(RETRY_INTERVAL)
    execute(bank, "DROP SCHEMA early, late CASCADE")
    reported = [line["tables"] for line in lines if line.get("action") == "outbox.unread"]
    assert reported == [["early.sixfold_outbox"], ["late.sixfold_outbox"]]


@only_sqlite
async def test_relays_with_other_names_and_data_directories_share_the_lock_of_a_file(
    bank: Bank, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with open_relays(bank, 1) as (harness, [first]):
        process = copy.copy(harness.process)
        process.data_dir = tmp_path / "other"
        renamed: Any = bank.outbox.relay(name="renamed", events=Deposited)
        second = renamed.background(renamed, process, SystemClock())
        second._open_database = first._open_database
        publish = harness.bus.publish

        async def start_second_and_publish(records: Sequence[NewRecord]) -> list[Position]:
            monkeypatch.setattr(harness.bus, "publish", publish)
            task = tasks.create_task(second.run_once())
            await eventually(lambda: task.done() or "locked" in second._ready_poller.describe_wait(), "it has tried")
            return await publish(records)

        bank.add(deposit(1))
        monkeypatch.setattr(harness.bus, "publish", start_second_and_publish)
        async with asyncio.TaskGroup() as tasks:
            await first.run_once()
        assert await read_numbers(harness) == [1]


@pytest.mark.parametrize("has_default", [False, True])
@pytest.mark.parametrize("kind", ["table", "base"])
async def test_a_session_with_several_databases_uses_that_of_the_outbox(
    tmp_path: Path, kind: str, *, has_default: bool
) -> None:
    class Base(DeclarativeBase):
        pass

    def open_database() -> sa.Engine:
        return other

    main, other = (sa.create_engine(f"sqlite:///{tmp_path}/{name}", poolclass=sa.NullPool) for name in "ab")
    orders = sa.Table("orders", Base.metadata, sa.Column("id", sa.Integer))
    outbox = Outbox(Base.metadata, open_database)
    Base.metadata.create_all(main)
    Base.metadata.create_all(other)
    default = main if has_default else None
    with Session(default, binds={orders: other}) as session, pytest.raises(errors.DeclarationError, match="binds="):
        outbox.add(session, deposit(0))

    sessions = sessionmaker(default, binds={Base if kind == "base" else outbox.table: other})
    for pool in (other, sessions):
        with sessions.begin() as session:
            outbox.add(session, deposit(1))
        async with Harness(outbox.relay(name="relay", events=Deposited), resources={open_database: pool}) as harness:
            await harness.until_idle()
            assert await read_numbers(harness) == [1]
