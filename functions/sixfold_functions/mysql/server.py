"""The life of one server of a database: it starts as a replica, may become the primary, and then ends.

There is no way back from primary to replica. MariaDB starts again instead, so every failure takes the same path.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator

from sixfold import clock as clocks
from sixfold_functions import debian
from sixfold_functions.mysql import election, topics
from sixfold_functions.mysql.backup import snapshots
from sixfold_functions.mysql.engine import Engine
from sixfold_functions.mysql.errors import DatabaseError, EngineError, PositionError
from sixfold_functions.mysql.member import REPORT_S, Member, race
from sixfold_functions.mysql.replication import protocol
from sixfold_functions.mysql.replication.binlog import START, Gtid
from sixfold_functions.mysql.replication.recorder import Recorder
from sixfold_functions.volume import client as volumes

ADMIN = "admin"
"""The user of applications. It cannot turn the binlog or semi-synchronous commits off."""
RESPONSE_TIMEOUT_S = 20.0
"""MariaDB is killed if it does not respond within this time."""
DRAIN_TIMEOUT_S = 3.0
"""How long a primary that hands over waits for running writes. Those that take longer fail."""
VERIFY_TIMEOUT_S = 30.0
"""An unverified replica that stays ahead of the primary for this time is rebuilt: it has non-durable transactions."""
FAILURES_MAX = 3
"""A server is rebuilt from a snapshot after this number of failures without progress."""


class Server:
    """Runs one MariaDB server of a database. It starts as a replica, and becomes the primary if it is elected."""

    def __init__(self, member: Member, programs: debian.Programs) -> None:
        self._member = member
        self._process = process = member.process
        directory = topics.get_database_directory(process.data_dir, member.database.name) / "servers" / member.name
        self._engine = Engine(programs, directory, member.keys, process.clock)
        self._applied = START
        self._failures = 0
        self._has_no_commits = False
        """Whether no commit waits, so that MariaDB may shut down in an orderly way."""

    async def serve(self) -> None:
        """Runs MariaDB until MariaDB fails, this server hands the primary role to another one, or this process stops.

        Raises SixfoldError or OSError.
        """
        self._has_no_commits = False
        try:
            await race(self._start(), self._wait_for_stop())
            if not self._process.stopping.is_set():
                await race(self._engine.wait(), self._take_roles())
            if self._has_no_commits:
                await self._engine.stop()
        except PositionError:
            self._failures = FAILURES_MAX
            raise
        except EngineError:
            self._failures += 1
            raise
        finally:
            await self._engine.kill()

    async def _wait_for_stop(self) -> None:
        await self._process.stopping.wait()

    async def _start(self) -> None:
        member, engine = self._member, self._engine
        member.update(role=election.STARTING)
        if self._failures >= FAILURES_MAX or not engine.is_usable:
            await self._rebuild()
        size = f"--innodb-buffer-pool-size={member.database.buffer_pool_mb}M"
        await engine.start(host=member.host, names=[member.database.host], options=[size])
        self._applied = await engine.read_gtid()
        await member.feed.attach(engine)
        member.update(role=election.UNVERIFIED, port=engine.port, pid=engine.pid, message="")
        self._has_no_commits = True
        self._process.ready()

    async def _rebuild(self) -> None:
        member, engine = self._member, self._engine
        has_files = engine.data.is_dir()
        # After a crash of the machine, the files cannot tell their last transaction. But the first primary creates the
        # schema `sixfold` only after the volume has acknowledged its earlier statements.
        has_transactions = has_files and (self._applied != START or (engine.data / "sixfold").is_dir())
        if has_transactions and (await member.log.find())[1] == START:
            raise DatabaseError(
                f"the volume {member.log.volume} is empty, but this server has transactions; "
                f"restore the volume, or delete {engine.data} to begin with an empty database"
            )
        backup = volumes.Backup(self._process, member.database.volume)
        if has_files and not await backup.all() and (await member.log.find(START))[1].sequence:
            raise DatabaseError(
                f"expected a snapshot in {(await backup.window()).url}, because the start of the log is deleted, but "
                "found none; name the store of the database's backup with --backup-url"
            )
        member.update(message="makes its files from the newest snapshot")
        with engine.replace_data_dir() as data:
            if not await snapshots.unpack_newest(self._process, member.database, member.keys, data):
                await engine.install(data)
        self._failures, self._applied = 0, START
        if has_files:
            # A volume that is only shorter is not rejected: until a writer takes over, its known end can be too low.
            member.logger.warning(
                "the server replaced its files; if the volume has lost transactions, only the old files may have them; "
                "copy their directory, because the next replacement deletes it",
                action="mysql.server.discarded",
                directory=str(engine.discarded),
            )

    async def _take_roles(self) -> None:
        member = self._member
        await self._poll_replication()
        election_task = asyncio.create_task(race(member.wait_until_elected(), self._wait_for_stop()))
        try:
            await self._follow(election_task)
        finally:
            election_task.cancel()
            await asyncio.gather(election_task, return_exceptions=True)
        if not self._process.stopping.is_set():
            await race(member.lead(self._lead), self._delay_stop_if_primary())

    async def _delay_stop_if_primary(self) -> None:
        await self._wait_for_stop()
        if self._member.report.role == election.PRIMARY:
            await self._process.clock.sleep(2 * DRAIN_TIMEOUT_S)  # `_lead` returns earlier

    @contextlib.asynccontextmanager
    async def _limit_response_time(self) -> AsyncIterator[None]:
        try:
            async with asyncio.timeout(RESPONSE_TIMEOUT_S):
                yield
        except TimeoutError:
            raise DatabaseError(f"MariaDB has not responded for {RESPONSE_TIMEOUT_S:g} s") from None

    # -- as a replica ---------------------------------------------------------------------------------------------

    async def _follow(self, until: asyncio.Task[None]) -> None:
        member, clock = self._member, self._process.clock
        unverified_since_s = clock.monotonic()
        while not (await asyncio.wait([until], timeout=REPORT_S if member.feed.is_verified else 0.05))[0]:
            await self._poll_replication()
            leader = member.election.reports.get(member.election.leader)
            if member.feed.is_verified or leader is None or not _is_behind(leader.gtid, self._applied):
                unverified_since_s = clock.monotonic()
            elif clock.monotonic() - unverified_since_s > VERIFY_TIMEOUT_S:
                raise PositionError(f"transaction {self._applied} never became durable")

    async def _poll_replication(self) -> None:
        member = self._member
        try:
            async with self._limit_response_time():
                applied = await self._engine.read_applied_gtid()
        finally:
            member.feed.check()
        leader = member.election.reports.get(member.election.leader)
        if applied.sequence > self._applied.sequence or (leader and leader.gtid == str(applied)):
            self._failures = 0
        self._applied = applied
        member.update(gtid=str(applied), lag_ms=member.feed.compute_lag_ms(applied, clocks.now_ms(self._process.clock)))
        if member.feed.is_verified and member.report.role == election.UNVERIFIED:
            member.update(role=election.REPLICA)

    # -- as the primary -------------------------------------------------------------------------------------------

    async def _lead(self, recorder: Recorder) -> None:
        engine = self._engine
        try:
            await engine.wait_for_gtid(recorder.gtid)
        finally:
            self._member.feed.check()
        self._has_no_commits = False
        domain = recorder.gtid.domain  # a database that was restored from a protected server continues in its domain
        await engine.admin.execute(f"SET GLOBAL gtid_domain_id={domain}, SESSION gtid_domain_id={domain}")
        await engine.admin.execute("SET GLOBAL rpl_semi_sync_master_enabled=1")  # set earlier, it stops replication
        stream = await engine.connect()
        try:
            await race(recorder.run(stream), self._accept_writes(recorder))
        finally:
            stream.close()

    async def _accept_writes(self, recorder: Recorder) -> None:
        member, admin = self._member, self._engine.admin
        if not await admin.query("SELECT 1 FROM information_schema.tables WHERE table_schema='sixfold'"):
            await admin.execute(
                *_build_bootstrap_statements(
                    topics.get_schema_name(member.database), member.keys.derive_password(ADMIN)
                )
            )
        # The first commit proves that commits reach the volume. It also takes the next GTID, so that a former primary
        # which has used the same sequence number sees that it has diverged.
        await admin.execute(f"INSERT INTO sixfold.promotions SET server={protocol.quote(member.name)}")
        await admin.execute("SET GLOBAL read_only=0")
        self._failures = 0
        member.update(role=election.PRIMARY, gtid=str(recorder.gtid), lag_ms=0)
        handover_task = asyncio.create_task(race(member.wait_for_switchover(), self._wait_for_stop()))
        try:
            while not (await asyncio.wait([handover_task], timeout=1.0))[0]:
                async with self._limit_response_time():
                    await admin.execute("DO 0")
        finally:
            handover_task.cancel()
            await asyncio.gather(handover_task, return_exceptions=True)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(DRAIN_TIMEOUT_S):
                await admin.execute("SET GLOBAL read_only=1")  # returns when no commit is under way
                self._has_no_commits = True


def _is_behind(gtid: str, other: Gtid) -> bool:
    return int(gtid.rpartition("-")[2] or 0) < other.sequence


def _build_bootstrap_statements(schema: str, password: str) -> list[str]:
    """Statements that create the application's schema and user. They may run again after a crash.

    The user gets no global privilege. Even those for monitoring show the statements of other users, with their passwords.
    """
    user, pattern = f"'{ADMIN}'@'%'", schema.replace("_", "\\_")
    now = "TIMESTAMP(3) DEFAULT CURRENT_TIMESTAMP(3)"
    return [
        f"CREATE DATABASE IF NOT EXISTS `{schema}`",
        f"CREATE USER IF NOT EXISTS {user} IDENTIFIED BY '{password}'",
        *(f"GRANT ALL ON `{name}`.* TO {user} WITH GRANT OPTION" for name in (pattern, f"{pattern}\\_%")),
        "CREATE DATABASE IF NOT EXISTS sixfold",
        f"CREATE TABLE sixfold.promotions (number SERIAL PRIMARY KEY, server TEXT, at {now})",
    ]
