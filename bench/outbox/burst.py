"""Starts many runs at once, each with a slow transactional step. Sixfold, the pools and PostgreSQL have their defaults.

`python -m bench.outbox.burst SETUP URL RUNS DIRECTORY` runs one setup, because Django's settings are global.
"""

from __future__ import annotations

import asyncio
import contextlib
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import django
import sqlalchemy as sa
from django import db
from django.conf import settings
from sqlalchemy.ext.asyncio import create_async_engine
from tests.support import postgresql

from bench.broker import create_directory
from bench.runtime import rounds, scale
from bench.runtime.outcome import Outcome
from bench.runtime.sides import ROOT
from sixfold import App, Event, Run, step, workflow
from sixfold.sql.sqlalchemy import Inbox

RUNS = 300
TIMEOUT_S = 300.0
PROBE_INTERVAL_S = 0.25
DJANGO_SETTINGS: dict[str, dict[str, Any]] = {
    "django": {},
    "django-persistent": {"CONN_MAX_AGE": 600},
    "django-pool": {"OPTIONS": {"pool": True}},
}
SETUPS = (*DJANGO_SETTINGS, "sqlalchemy", "sqlalchemy-async")

_BOOK = "INSERT INTO bookings SELECT %s FROM pg_sleep(1)"
_COUNT_CONNECTIONS = "SELECT COUNT(*) - 1 FROM pg_stat_activity WHERE backend_type = 'client backend'"


class Requested(Event, key="number", topic="requested", type="burst.requested"):
    number: int


class Report(NamedTuple):
    """The result of one setup."""

    unfinished: int
    retried: int
    rejected: int
    """Connections of another client."""
    connections_max: int
    duration_s: int


def open_database() -> Iterator[sa.Engine]:
    engine = sa.create_engine(sys.argv[2])
    yield engine
    engine.dispose()


async def open_async_database() -> AsyncIterator[Any]:
    engine = create_async_engine(sys.argv[2])
    yield engine
    await engine.dispose()


def book_with_django(event: Requested, ctx: Any) -> None:
    with db.connection.cursor() as cursor:
        cursor.execute(_BOOK, (ctx.attempt,))


def book_plain(event: Requested, ctx: Any, connection: Any) -> None:
    connection.exec_driver_sql(_BOOK, (ctx.attempt,))


async def book_async(event: Requested, ctx: Any, connection: Any) -> None:
    await connection.exec_driver_sql(_BOOK, (ctx.attempt,))


def declare_step(setup: str, url: sa.URL) -> Any:
    if setup == "sqlalchemy":
        return step(resources=[open_database])(Inbox(sa.MetaData(), open_database).transactional(book_plain))
    if setup == "sqlalchemy-async":
        inbox = Inbox(sa.MetaData(), open_async_database)
        return step(resources=[open_async_database])(inbox.transactional(book_async))

    address = {"NAME": url.database, "USER": url.username, "HOST": url.host, "PORT": url.port}
    settings.configure(
        DATABASES={"default": {"ENGINE": "django.db.backends.postgresql", **address, **DJANGO_SETTINGS[setup]}}
    )
    django.setup()
    from sixfold.sql.django import Inbox as DjangoInbox

    return step()(DjangoInbox().transactional(book_with_django))


async def run_burst(setup: str, url: sa.URL, runs: int, directory: Path) -> None:
    """Raises an error unless all runs complete."""
    book = declare_step(setup, url)

    @workflow(name="burst", steps=[book])
    async def burst(event: Requested, run: Run) -> None:
        await run.step(book, event)

    app = App("burst", functions=[burst])
    async with app.running("embedded:", data_dir=directory) as client, asyncio.timeout(TIMEOUT_S):
        handles = await asyncio.gather(*(client.start(burst, Requested(number=number)) for number in range(runs)))
        for handle in handles:
            await handle.result(timeout_s=None)


def measure(setup: str, url: str, runs: int, directory: Path) -> Report:
    """Runs the burst in a process, and meanwhile connects again and again."""
    engine = sa.create_engine(url, poolclass=sa.NullPool)
    metadata = sa.MetaData()
    bookings = sa.Table("bookings", metadata, sa.Column("attempt", sa.Integer))
    Inbox(metadata, open_database)
    metadata.drop_all(engine)
    metadata.create_all(engine)

    started_s = time.monotonic()
    probes = 0
    counts = []
    with subprocess.Popen([sys.executable, "-m", __name__, setup, url, str(runs), directory], cwd=ROOT) as worker:
        while worker.poll() is None:
            probes += 1
            with contextlib.suppress(sa.exc.OperationalError), engine.connect() as connection:
                counts.append(connection.execute(sa.text(_COUNT_CONNECTIONS)).scalar_one())
            time.sleep(PROBE_INTERVAL_S)

    with engine.connect() as connection:
        attempts = connection.scalars(bookings.select()).all()
    return Report(
        unfinished=abs(runs - len(attempts)) or int(worker.returncode != 0),
        retried=sum(attempt > 1 for attempt in attempts),
        rejected=probes - len(counts),
        connections_max=max(counts),
        duration_s=round(time.monotonic() - started_s),
    )


def check(outcome: Outcome, size: scale.Scale) -> bool:
    """Adds the results of all setups to `outcome`. Returns whether they have no violation."""
    reports = []
    with create_directory() as directory, postgresql.run(directory, "max_connections=100") as server:
        for setup in SETUPS:
            report = measure(setup, server.get_url(), size.records(RUNS, 10), directory / setup)
            print(f"burst, {setup}: {report}", flush=True)
            outcome.details[f"burst-{setup}"] = report._asdict()
            reports.append(report)

    for name in ("unfinished", "retried", "rejected"):
        values = [getattr(report, name) for report in reports]
        outcome.add(f"burst_{name}", rounds.Figure(sum(values), min(values), max(values)))
    return not any(report.unfinished or report.retried or report.rejected for report in reports)


if __name__ == "__main__":
    asyncio.run(run_burst(sys.argv[1], sa.make_url(sys.argv[2]), int(sys.argv[3]), Path(sys.argv[4])))
