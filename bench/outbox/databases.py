"""Creates the two databases on PostgreSQL or on Sixfold's MySQL, and reads them."""

from __future__ import annotations

import contextlib
import functools
import os
import signal
from collections.abc import Callable, Collection, Iterator
from pathlib import Path
from typing import NamedTuple

import sqlalchemy as sa
from tests.cloud.mysql import databases as mysql
from tests.support import pgbouncer, postgresql

from bench.outbox import app, checker, schema

_OUTBOX = app.outbox.table.name
_COUNT_SOURCE = sa.text(f"SELECT (SELECT COUNT(*) FROM transfers), COUNT(*), COUNT(attempted_at_ms) FROM {_OUTBOX}")
_COUNT_TARGET = sa.text(
    "SELECT (SELECT COUNT(*) FROM journal), (SELECT COUNT(*) FROM credits), (SELECT COUNT(*) FROM received_references)"
)


class Server(NamedTuple):
    """A running database server."""

    url: sa.URL
    crash: Callable[[], None]
    """Ends it without a warning. It starts again, possibly after the call has returned."""
    pgbouncer_port: int | None = None
    """The application connects to it. The checks use `url`."""


@contextlib.contextmanager
def run_postgresql(directory: Path) -> Iterator[Server]:
    with postgresql.run(directory) as server:

        def crash() -> None:
            server.crash()
            server.start()

        yield Server(sa.make_url(server.get_url()), crash)


@contextlib.contextmanager
def run_pgbouncer(directory: Path) -> Iterator[Server]:
    """PostgreSQL behind PgBouncer, which keeps running during a crash."""
    with run_postgresql(directory) as server:
        assert server.url.port is not None
        with pgbouncer.run(directory, server.url.port) as port:
            yield server._replace(pgbouncer_port=port)


@contextlib.contextmanager
def run_mysql(directory: Path) -> Iterator[Server]:
    """A primary and a replica, in a system with an embedded log of its own."""
    with mysql.system(directory) as sixfold:
        database = mysql.up(sixfold, "bank")
        crash = functools.partial(os.kill, database.primary()["pid"], signal.SIGKILL)
        access = database.access
        password = Path(access["password_file"]).read_text()
        yield Server(sa.URL.create("mysql+pymysql", access["user"], password, access["host"], access["port"]), crash)


class Progress(NamedTuple):
    """The number of rows in each table."""

    transfers: int
    outbox: int
    claimed: int
    """Rows of the outbox that a relay has taken."""
    journal: int
    credits: int
    references: int


class Databases:
    """Creates a source and a target, whose names start with `prefix`, with their tables and accounts."""

    def __init__(self, server: Server, prefix: str) -> None:
        self.source = _create_database(server, f"{prefix}_source", schema.source, schema.payers)
        self.target = _create_database(server, f"{prefix}_target", schema.target, schema.payees)
        port = server.pgbouncer_port or server.url.port
        self.environment = {
            schema.SOURCE_VARIABLE: self.source.url.set(port=port).render_as_string(hide_password=False),
            schema.TARGET_VARIABLE: self.target.url.set(port=port).render_as_string(hide_password=False),
        }
        if server.pgbouncer_port:
            self.environment[schema.PGBOUNCER_VARIABLE] = "1"

    def close(self) -> None:
        self.source.dispose()
        self.target.dispose()

    def read_progress(self) -> Progress | None:
        """Returns None while the server is down."""
        try:
            with self.target.connect() as target:
                written = target.execute(_COUNT_TARGET).one()
            with self.source.connect() as source:
                return Progress(*source.execute(_COUNT_SOURCE).one(), *written)
        except sa.exc.DBAPIError:
            return None

    def read_handled_us(self) -> dict[int, int]:
        """Returns the time of the handler's call for each transfer."""
        with self.target.connect() as target:
            return {row.transfer_id: row.handled_us for row in target.execute(schema.journal.select())}

    def read_history(self, acknowledged: Collection[int]) -> checker.History:
        with self.source.connect() as source, self.target.connect() as target:

            def list_transfers(table: sa.Table) -> list[int]:
                return list(target.scalars(sa.select(table.c.transfer_id).order_by(table.c.id)))

            return checker.History(
                acknowledged=acknowledged,
                committed=[checker.Transfer(*row) for row in source.execute(schema.transfers.select())],
                journal=list_transfers(schema.journal),
                credits=list_transfers(schema.credits),
                payer_balances={row.id: row.balance for row in source.execute(schema.payers.select())},
                payee_balances={row.id: row.balance for row in target.execute(schema.payees.select())},
                sent_references=_read_references(source, schema.sent_references),
                received_references=_read_references(target, schema.received_references),
            )


def _read_references(connection: sa.Connection, table: sa.Table) -> dict[int, int]:
    return {row.transfer_id: row.reference for row in connection.execute(table.select())}


def _create_database(server: Server, name: str, metadata: sa.MetaData, accounts: sa.Table) -> sa.Engine:
    with sa.create_engine(server.url, isolation_level="AUTOCOMMIT", poolclass=sa.NullPool).connect() as connection:
        connection.exec_driver_sql(f"CREATE DATABASE {name}")
    engine = sa.create_engine(server.url.set(database=name))
    with engine.begin() as connection:
        metadata.create_all(connection)
        connection.execute(accounts.insert(), [{"id": number + 1} for number in range(schema.ACCOUNTS)])
    return engine
