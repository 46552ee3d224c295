"""The inbox with existing code: that ends transactions, that runs many calls at once, and that is a Django project."""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, cast

import pytest
import sqlalchemy as sa
from sqlalchemy.orm import Session, declarative_base, sessionmaker
from tests.framework.sql.bank import Bank, Deposited
from tests.support.pages import ROOT, Page
from tests.support.timeouts import HANG_TIMEOUT_S
from tests.support.waiting import eventually

from sixfold import App, Context, PermanentError, Retry, Run, errors, function, step, workflow
from sixfold.declaration.functions import AnyFunction
from sixfold.sql.relay import RETRY_INTERVAL
from sixfold.testing import Faults, Harness

pytestmark = pytest.mark.integrity
only_sqlite = pytest.mark.parametrize("url", ["sqlite"], indirect=True)


def deposit(number: int) -> Deposited:
    return Deposited(account=str(number), number=number)


def declare(bank: Bank, work: Callable[[Any], None]) -> AnyFunction:
    """The handler calls `work` with a plain connection or session. For the number 0, it then fails."""

    def book(event: Deposited, ctx: Context, owner: Any) -> None:
        work(owner)
        if event.number == 0:
            raise PermanentError("invalid")

    async def book_async(event: Deposited, ctx: Context, owner: Any) -> None:
        await owner.run_sync(lambda plain: book(event, ctx, plain))

    handler: Any = book_async if bank.is_async else book
    return function(name="bank.book", resources=[bank.opener])(bank.inbox.transactional(handler))


async def check_all_or_nothing(bank: Bank, work: Callable[[Any], None], expected: list[int], **options: Any) -> None:
    book = declare(bank, work)
    async with Harness(book, **options) as harness:
        await harness.publish(deposit(0))
        await harness.until_idle()
        assert bank.read_numbers() == []
        assert bank.read(bank.inbox.table) == []

        await harness.publish(deposit(1))
        await harness.until_idle()
        assert bank.read_numbers() == expected
        assert bank.read(bank.inbox.table)
        assert len(await harness.dead_letters(book)) == 1


@pytest.mark.parametrize("style", ["session", "async_session"])
async def test_a_session_that_ends_its_transactions_stores_all_or_nothing(url: sa.URL, style: str) -> None:
    bank = Bank(url, style)

    def work(session: Session) -> None:
        with session.begin():
            bank.book(session, deposit(1))
        for number, end in enumerate([session.rollback, session.commit, session.close], 2):
            bank.book(session, deposit(number))
            end()
        with contextlib.suppress(sa.exc.IntegrityError), session.begin_nested():
            session.execute(bank.inbox.table.insert().values(id="a", expires_at_ms=None))
        bank.book(session, deposit(5))

    await check_all_or_nothing(bank, work, [1, 3, 5])


@only_sqlite
async def test_a_second_session_whose_commit_could_be_lost_stops_the_function(url: sa.URL) -> None:
    bank = Bank(url, "session")

    def work(session: Session) -> None:
        bank.book(session, deposit(1))
        with Session(session.get_bind()) as other, other.begin():
            bank.book(other, deposit(2))
        session.rollback()

    with pytest.raises(errors.DeclarationError, match="found a second one"):
        await check_all_or_nothing(bank, work, [2])


async def test_a_session_on_the_handlers_connection_stores_all_or_nothing(bank: Bank) -> None:
    def work(connection: sa.Connection) -> None:
        with Session(connection) as session:
            bank.book(session, deposit(1))
            session.commit()
            bank.book(session, deposit(2))
        with Session(connection, join_transaction_mode="create_savepoint") as session:
            bank.book(session, deposit(3))
            session.rollback()

    await check_all_or_nothing(bank, work, [1, 2])


@only_sqlite
@pytest.mark.parametrize("has_default", [True, False])
@pytest.mark.parametrize("has_base", [True, False])
async def test_the_transaction_is_on_the_bind_of_the_inboxs_table(
    bank: Bank, has_default: bool, has_base: bool
) -> None:
    def work(session: Session) -> None:
        bank.outbox.add(session, deposit(1))
        bank.book(session, deposit(1))
        session.commit()

    default = sa.create_engine("sqlite://") if has_default else None
    keys = [declarative_base(metadata=bank.journal.metadata)] if has_base else [bank.inbox.table, bank.outbox.table]
    sessions = sessionmaker(default, binds=dict.fromkeys([bank.journal, *keys], bank.engine))
    await check_all_or_nothing(bank, work, [1], resources={bank.opener: sessions})
    assert len(bank.read(bank.outbox.table)) == 1


@pytest.mark.parametrize("method", ["begin", "commit", "rollback", "close"])
async def test_a_connection_that_ends_its_transaction_stops_the_function(any_bank: Bank, method: str) -> None:
    bank = any_bank

    def work(owner: Any) -> None:
        bank.book(owner, deposit(1))
        connection = owner.connection() if isinstance(owner, Session) else owner
        with contextlib.suppress(errors.DeclarationError):  # catching it does not help
            getattr(connection, method)()

    with pytest.raises(errors.DeclarationError, match="leave its transaction to the inbox"):  # noqa: PT012
        async with Harness(declare(bank, work)) as harness:
            await harness.publish(deposit(1))
            await harness.until_idle()
    assert bank.read_numbers() == []
    assert bank.read(bank.inbox.table) == []


@only_sqlite
async def test_calls_wait_for_a_transaction_without_using_their_time_or_attempts(url: sa.URL) -> None:
    bank = Bank(url, "async_engine")
    started = asyncio.Queue[asyncio.Event]()
    options: dict[str, Any] = {"resources": [bank.opener], "timeout_s": 1000, "retry": Retry(attempts_max=1)}

    @bank.inbox.transactional
    async def book(event: Deposited, ctx: Any, connection: Any) -> None:
        may_end = asyncio.Event()
        started.put_nowait(may_end)
        await may_end.wait()
        await bank.book(connection, event)

    book_step = step(**options)(book)

    @workflow(name="bank.run", steps=[book_step])
    async def book_in_step(event: Deposited, run: Run) -> None:
        await run.step(book_step, event)

    book_function = function(name="bank.book", ordering="key", concurrency=3, **options)(book)
    async with Harness(book_function, book_in_step) as harness:
        await harness.publish(*map(deposit, range(3)))
        for _ in range(6):
            await eventually(started.qsize, "the next call starts")
            cast("Any", harness.clock).advance(600)  # `harness.advance` would wait for the call
            started.get_nowait().set()
        await harness.until_idle()
    assert sorted(bank.read_numbers()) == [0, 0, 1, 1, 2, 2]


@only_sqlite
async def test_the_hooks_of_an_app_do_not_run_around_its_relay(bank: Bank) -> None:
    events = []

    def note(event: object, ctx: object) -> Iterator[None]:
        events.append(event)
        yield

    async with Harness(App("bank", functions=[bank.relay], around=note)) as harness:
        await harness.until_idle()
        await harness.advance(2 * RETRY_INTERVAL)
    assert events == []


@pytest.mark.slow
@pytest.mark.parametrize("url", ["postgresql"], indirect=True)
def test_the_django_project_of_the_guides_passes_its_tests(url: sa.URL, tmp_path: Path) -> None:
    """The guides' database is SQLite. `django_cases.py` also uses the others."""

    def run(*arguments: str, **environment: str) -> None:
        command = [sys.executable, *arguments]
        subprocess.run(command, cwd=tmp_path, env=os.environ | environment, check=True, timeout=HANG_TIMEOUT_S)

    run("-m", "django", "startproject", "mysite", ".")
    (tmp_path / "ledger").mkdir()
    (tmp_path / "ledger/__init__.py").touch()
    for guide in ("transactions", "web-applications"):
        for block in Page(ROOT / f"docs/guides/{guide}.md").blocks:
            if match := re.match(r"# (\S+/\w+\.py)", block.text):
                with (tmp_path / match[1]).open("a") as file:
                    file.write(block.text)

    server = {"ENGINE": "django.db.backends.postgresql", "USER": url.username, "HOST": url.host, "PORT": url.port}
    databases = {
        "plain": {**server, "NAME": "plain"},
        "persistent": {**server, "NAME": "persistent", "CONN_MAX_AGE": None},
        "pooled": {**server, "NAME": "pooled", "OPTIONS": {"pool": True}},
        "memory": {"ENGINE": "django.db.backends.sqlite3"},
    }
    with (tmp_path / "mysite/settings.py").open("a") as file:
        file.write(f"INSTALLED_APPS = ['ledger']\nDATABASES |= {databases}\n")
    shutil.copy(Path(__file__).with_name("django_cases.py"), tmp_path / "test_cases.py")

    run("-c", "from worker import app")
    options = ["--ds=mysite.settings", "--no-migrations", "-Werror", "--tb=short", f"-opythonpath={ROOT}"]
    run("-m", "pytest", "-p", "pytest_django.plugin", *options, PYTEST_DISABLE_PLUGIN_AUTOLOAD="1")


@only_sqlite
async def test_plain_records_are_booked_once_and_their_outputs_survive_a_crash(url: sa.URL) -> None:
    bank = Bank(url, "engine")

    @function(on="deposits", emits="bookings", resources=[bank.opener], delivery="at-least-once")
    @bank.inbox.transactional
    def book(event: dict[str, Any], ctx: Context, connection: sa.Connection) -> dict[str, Any]:
        bank.book(connection, deposit(event["number"]))
        return event

    async with Harness(book, faults=Faults(seed=5, crash_before_commit=0.4)) as harness:
        for number in range(8):
            await harness.publish({"number": number}, topic="deposits", key=str(number))
        await harness.until_idle()
        assert sorted(bank.read_numbers()) == [*range(8)]
        outputs = {(record.key, record.value) for record in await harness.records("bookings")}
        assert outputs == {(b"%d" % number, b'{"number":%d}' % number) for number in range(8)}
