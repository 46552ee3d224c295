"""An application with an outbox and an inbox, for each way to use SQLAlchemy."""

from __future__ import annotations

import contextlib
import datetime
from collections.abc import AsyncIterator, Iterator
from typing import Any

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker, create_async_engine
from sqlalchemy.orm import sessionmaker

from sixfold import Event
from sixfold.sql.sqlalchemy import Inbox, Outbox
from sixfold_events import AnyEvent

RETENTION = datetime.timedelta(hours=2)
SERVERS = [
    pytest.param("postgresql", marks=pytest.mark.slow),
    pytest.param("mysql", marks=[pytest.mark.slow, pytest.mark.long]),
]
_ASYNC_DRIVERS = {"sqlite": "sqlite+aiosqlite", "mysql": "mysql+aiomysql", "postgresql": "postgresql+psycopg"}


class Deposited(Event, topic="bank.deposits", type="bank.deposited", key="account"):
    account: str
    number: int
    note: str = ""


class Booked(Event, topic="bank.bookings", type="bank.booked", key="account"):
    account: str
    number: int


class Bank:
    """Creates empty tables at `url`. `style` is the kind of pool that handlers and the relay get."""

    def __init__(self, url: sa.URL, style: str) -> None:
        self.engine = sa.create_engine(url, poolclass=sa.NullPool)
        self.is_async = style.startswith("async")

        @contextlib.contextmanager
        def open_plain() -> Iterator[Any]:
            engine = sa.create_engine(url)
            yield sessionmaker(engine) if style == "session" else engine
            engine.dispose()

        @contextlib.asynccontextmanager
        async def open_async() -> AsyncIterator[Any]:
            engine = create_async_engine(url.set(drivername=_ASYNC_DRIVERS[url.get_backend_name()]))
            if style == "async_session_class":  # the form of SQLAlchemy 1.4
                yield sessionmaker(engine, class_=AsyncSession)  # type: ignore[call-overload]
            else:
                yield async_sessionmaker(engine) if style == "async_session" else engine
            await engine.dispose()

        self.opener: Any = open_async if self.is_async else open_plain
        metadata = sa.MetaData()
        self.outbox = Outbox(metadata, self.opener)
        self.inbox = Inbox(metadata, self.opener, retention=RETENTION)
        self.relay = self.outbox.relay(name="bank.relay", events=[Deposited, Booked])
        self.journal = sa.Table(
            "journal",
            metadata,
            sa.Column("id", sa.Integer, primary_key=True),
            sa.Column("account", sa.String(16)),
            sa.Column("number", sa.Integer),
        )
        metadata.drop_all(self.engine)
        metadata.create_all(self.engine)

    def add(self, *events: AnyEvent) -> None:
        """Commits `events` to the outbox."""
        with self.engine.begin() as connection:
            self.outbox.add(connection, *events)

    async def add_with_pool(self, event: Event) -> None:
        """Does the same in the bank's style."""
        if self.is_async:
            async with self.opener() as pool, pool.begin() as connection:
                await self.outbox.add(connection, event)
        else:
            with self.opener() as pool, pool.begin() as connection:
                self.outbox.add(connection, event)

    def book(self, connection: Any, event: Deposited) -> Any:
        """A write that must not be repeated. Await it for an async connection."""
        return connection.execute(self.journal.insert().values(account=event.account, number=event.number))

    def read(self, table: sa.Table) -> list[sa.Row[Any]]:
        with self.engine.connect() as connection:
            return list(connection.execute(table.select().order_by(table.c.id)))

    def read_numbers(self) -> list[int]:
        return [row.number for row in self.read(self.journal)]
