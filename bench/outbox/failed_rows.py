"""The wait of valid events in an outbox with many rows whose class the relay does not list. Needs PostgreSQL."""

from __future__ import annotations

import asyncio
import contextlib
import sys
import time
from collections.abc import Callable, Sequence
from typing import NamedTuple

import sqlalchemy as sa
from tests.support.buses import BusLocation

from bench.outbox import app, processes
from bench.outbox.databases import Databases, Server
from sixfold import Event
from sixfold.telemetry.logs import LogFollower

WAIT_S_MAX = 2.0
RETRIES_S = 120.0
"""Includes the start of a pass over the failed rows, and the whole minute after it."""
REQUEST_INTERVAL_S = 0.25
PHASE_TIMEOUT_S = 600.0

_OUTBOX = app.outbox.table


class Unlisted(Event, key="number", topic="unlisted"):
    number: int


class Phase(NamedTuple):
    """What the valid events of one period have met."""

    wait_max_s: float
    """From a commit to its handler."""
    log_lines: int
    """Of the relay."""
    events: int
    duration_s: float


class Report(NamedTuple):
    """The result of a run."""

    first_failures: Phase
    retries: Phase


def _add_unlisted(engine: sa.Engine, count: int) -> sa.ColumnElement[bool]:
    """Commits `count` rows, each with its own id and key. Returns the condition for them."""
    numbers = sa.func.generate_series(2, count).table_valued("number").render_derived()
    unique = sa.func.md5(sa.cast(numbers.c.number, sa.Text))
    values: dict[str, sa.ColumnElement[object]] = {
        column.name: column for column in _OUTBOX.c if not column.primary_key
    }
    values |= {"event_id": unique, "key_hash": unique}
    with engine.begin() as connection:
        app.outbox.add(connection, Unlisted(number=-1))  # no payer has this key
        template_id = connection.execute(sa.select(sa.func.max(_OUTBOX.c.id))).scalar_one()
        copies = sa.select(*values.values()).join_from(_OUTBOX, numbers, _OUTBOX.c.id == template_id)
        connection.execute(_OUTBOX.insert().from_select(list(values), copies))
    return _OUTBOX.c.id.between(template_id, template_id + count - 1)


class _Scenario:
    def __init__(self, databases: Databases, site: processes.Site, log: LogFollower) -> None:
        self._databases = databases
        self._site = site
        self._log = log
        self._is_unlisted: sa.ColumnElement[bool] = sa.false()

    async def run(self, rows: int, retries_s: float) -> Report:
        await self._measure(lambda: True)  # warms up
        self._is_unlisted = _add_unlisted(self._databases.source, rows)
        first_failures = await self._measure(self._has_each_failed)
        print(f"  first failures: {first_failures}", flush=True)

        end_s = time.monotonic() + retries_s
        retries = await self._measure(lambda: time.monotonic() >= end_s)
        print(f"  retries: {retries}", flush=True)

        remaining = self._count_unlisted()
        assert remaining == rows, f"expected {rows} failed rows at the end, found {remaining}"
        assert not self._site.responses["failed"], f"expected no failed request, found {self._site.responses}"
        return Report(first_failures, retries)

    async def _measure(self, is_over: Callable[[], bool]) -> Phase:
        """Sends requests until `is_over`, and waits for their events. Raises TimeoutError."""
        started_s = time.monotonic()
        earlier = set(self._site.committed_us)
        transfers: list[int] = []
        log_lines = 0
        is_sending = True
        while is_sending or not self._is_handled(transfers):
            if time.monotonic() - started_s > PHASE_TIMEOUT_S:
                progress = self._databases.read_progress()
                raise TimeoutError(f"expected the end of a phase within {PHASE_TIMEOUT_S:g} s, found {progress}")
            if is_sending:
                await self._site.request()
                transfers = list(self._site.committed_us.keys() - earlier)
                is_sending = not (transfers and is_over())
            await asyncio.sleep(REQUEST_INTERVAL_S)
            log_lines += len(self._log.read())

        handled_us = self._databases.read_handled_us()
        wait_max_us = max(handled_us[transfer] - self._site.committed_us[transfer] for transfer in transfers)
        return Phase(wait_max_us / 1e6, log_lines, len(transfers), round(time.monotonic() - started_s, 1))

    def _is_handled(self, transfers: Sequence[int]) -> bool:
        return self._databases.read_handled_us().keys() >= set(transfers)

    def _has_each_failed(self) -> bool:
        """Begins with the newest row, which fails last, so that the check costs little."""
        untried = sa.select(sa.func.max(_OUTBOX.c.id)).where(self._is_unlisted, _OUTBOX.c.error.is_(None))
        with self._databases.source.connect() as connection:
            return connection.scalar(untried) is None

    def _count_unlisted(self) -> int:
        with self._databases.source.connect() as connection:
            return connection.execute(sa.select(sa.func.count()).where(self._is_unlisted)).scalar_one()


async def measure(server: Server, place: BusLocation, rows: int, retries_s: float) -> Report:
    """Adds all `rows` in one transaction, while one relay runs. Raises TimeoutError."""
    with (
        contextlib.closing(Databases(server, "failed")) as databases,
        processes.run_workers("journal_only", place, 1, databases.environment),
    ):
        path = place.data_dir / "logs" / f"bench.{app.relay.name}.0.log"
        with contextlib.closing(LogFollower(app.relay.name, path)) as log:
            async with processes.run_site(sys.executable, app.__name__, 1, databases.environment) as site:
                return await _Scenario(databases, site, log).run(rows, retries_s)
