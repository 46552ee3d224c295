"""Runs beside a database server: applies changed settings, controls scheduled events, saves the users, and measures.

It has its own connections, so it never holds up a failover, and it ignores a MariaDB that is down.
"""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Callable

import msgspec

from sixfold.bus.base import BusError
from sixfold.concurrency.tasks import race
from sixfold_events.types.mysql import ServerActivity
from sixfold_functions.mysql import election, saved_accounts, settings, topics
from sixfold_functions.mysql.engine import scheduler
from sixfold_functions.mysql.engine.engine import LOG_BYTES_MAX, Engine
from sixfold_functions.mysql.errors import ProtocolError, SqlError
from sixfold_functions.mysql.member import Member
from sixfold_functions.mysql.replication import cancelled_commits
from sixfold_functions.mysql.replication.protocol import Connection
from sixfold_functions.mysql.server.revoked_sessions import SessionCloser

SAMPLE_S = 1.0
VALUE_CHARS_MAX = 200
_COUNTERS = {
    "Threads_connected": "connections",
    "Threads_running": "running_connections",
    "Connection_errors_max_connections": "rejected_connections",
    "Questions": "queries",
    "Slow_queries": "slow_queries",
    "Innodb_deadlocks": "deadlocks",
}


class Monitor:
    """Watches the MariaDB server `engine`, and adds what it finds to the status reports of `member`."""

    def __init__(self, member: Member, engine: Engine) -> None:
        self._member = member
        self._engine = engine
        self._applied = member.database.settings_revision, member.database.settings
        self._interrupted_commits = 0
        self._session_closer = SessionCloser(0)
        self._saved_checksums: list[dict[str, str]] = []

    async def run(self) -> None:
        """Runs until cancelled."""
        await race(
            self._follow_settings(),
            self._repeat(self._sample, SAMPLE_S),
            self._repeat(self._update_scheduler, scheduler.POLL_S),  # on its own, because its commits may wait
            self._repeat(self._save_accounts, scheduler.POLL_S),
            self._repeat(self._close_sessions, SAMPLE_S),
        )

    async def _follow_settings(self) -> None:
        member = self._member
        async for database in topics.follow_definition(member.process, member.database):
            member.database = msgspec.structs.replace(
                member.database, settings=database.settings, settings_revision=database.settings_revision
            )
            self._engine.settings.values = database.settings

    async def _repeat(self, step: Callable[[Connection], Awaitable[None]], interval_s: float) -> None:
        member = self._member
        clock = self._member.process.clock
        while True:
            try:
                if member.report.role in election.RUNNING_ROLES:
                    with contextlib.closing(await self._engine.connect()) as connection:
                        while member.report.role in election.RUNNING_ROLES:
                            await step(connection)
                            await clock.sleep(interval_s)
            except ProtocolError:
                pass  # MariaDB has ended, which the server reports
            except (SqlError, OSError, BusError) as error:
                code = error.code if isinstance(error, SqlError) else type(error).__name__  # texts have users' names
                member.logger.warning("monitoring failed", action="mysql.server.monitoring_failed", code=code)
                await clock.sleep(SAMPLE_S)
            if member.report.role not in election.RUNNING_ROLES:
                member.update(activity=None)
            await clock.sleep(scheduler.POLL_S)

    async def _update_scheduler(self, connection: Connection) -> None:
        is_enabled = self._member.database.settings.get(settings.EVENT_SCHEDULER, "ON") == "ON"
        await self._engine.scheduler.update(connection, is_enabled=is_enabled)

    async def _save_accounts(self, connection: Connection) -> None:
        member = self._member
        if member.report.role != election.PRIMARY:
            self._saved_checksums = []
            return
        checksums = await connection.query(saved_accounts.CHECKSUM_QUERY)
        if checksums != self._saved_checksums:
            previous = await saved_accounts.load(member.process, member.keys)
            rows = await saved_accounts.read(connection)
            saved = saved_accounts.SavedAccounts(previous.restore_id if previous else "", rows)
            if saved != previous:
                await saved_accounts.store(member.process, member.keys, saved)
            self._saved_checksums = checksums

    async def _close_sessions(self, connection: Connection) -> None:
        if self._session_closer.pid != self._engine.pid:  # each start of MariaDB uses the same ids again
            self._session_closer = SessionCloser(self._engine.pid)
        await self._session_closer.update(connection)

    async def _sample(self, connection: Connection) -> None:
        member = self._member
        engine = self._engine
        revision = member.database.settings_revision
        values = member.database.settings
        if (revision, values) != self._applied:
            await engine.settings.apply(connection)
            self._applied = revision, values
        else:
            await engine.settings.retry(connection)
        differences = await engine.settings.find_differences(connection)
        names = ", ".join(f"'{name}'" for name in _COUNTERS)
        rows = await connection.query(f"SHOW GLOBAL STATUS WHERE variable_name IN ({names})")
        version, connections_max = await connection.values("SELECT VERSION(), @@max_connections")
        is_primary = member.report.role == election.PRIMARY
        activity = ServerActivity(
            version=version.partition("-")[0],
            connections_max=int(connections_max),
            settings_revision=revision,
            different_settings={name: value[:VALUE_CHARS_MAX] for name, value in differences.items()},
            suspended_events=await scheduler.count_suspended(connection) if is_primary else 0,
            **{_COUNTERS[row["Variable_name"]]: int(row["Value"]) for row in rows},
        )
        member.update(activity=activity)
        if member.database.server_port:
            await self._report_interrupted_commits(connection)
        if engine.slow_log.exists() and engine.slow_log.stat().st_size > LOG_BYTES_MAX:
            engine.slow_log.replace(engine.slow_log.with_suffix(".log.1"))
            await connection.execute("FLUSH LOCAL SLOW LOGS")

    async def _report_interrupted_commits(self, connection: Connection) -> None:
        """Logs cancelled commits. Only the endpoint keeps their OK from a client until they are durable."""
        total = await cancelled_commits.read_count(connection)
        if total > self._interrupted_commits:
            self._member.logger.error(
                "KILL ended the wait of a commit for the volume, so a client at the server's own port may have got OK "
                "before it was durable; if a failover follows, check the last writes; or use the endpoint",
                action="mysql.server.commit_interrupted",
                count=total - self._interrupted_commits,
            )
        self._interrupted_commits = total
