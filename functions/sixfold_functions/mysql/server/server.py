"""The life of one server of a database: it starts as a replica, may become the primary, and then ends.

There is no way back from primary to replica. MariaDB starts again instead, so every failure takes the same path.
All SQL and file access is in `Engine`, so that the failover simulator can run this module on virtual time.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from collections.abc import AsyncIterator

from sixfold.concurrency.tasks import cancel_and_wait, race
from sixfold.machine import clock as clocks
from sixfold_functions.mysql import addresses, election, saved_accounts, topics
from sixfold_functions.mysql.backup import primary, snapshots
from sixfold_functions.mysql.comparison.ddl import DdlHistory
from sixfold_functions.mysql.comparison.verdict import Verification
from sixfold_functions.mysql.endpoint import proxy_protocol
from sixfold_functions.mysql.engine.engine import Engine
from sixfold_functions.mysql.errors import ApplyError, DatabaseError, DivergedError, EngineError, PositionError
from sixfold_functions.mysql.member import REPORT_S, ComparisonTriggers, Member
from sixfold_functions.mysql.replication.binlog import START, Gtid
from sixfold_functions.mysql.replication.recorder import Recorder
from sixfold_functions.mysql.server import health
from sixfold_functions.volume import client as volumes

RESPONSE_TIMEOUT_S = 20.0
"""MariaDB is killed if it does not respond within this time; the primary's earlier, if a replica has little lag."""
DRAIN_TIMEOUT_S = 3
"""How long a primary that stops or hands over waits for running writes. Then a stop ends them; a switch-over waits."""
DRAIN_RETRY_S = 7.0
"""How long writes continue until a switch-over tries that again."""
CATCH_UP_TIMEOUT_S = 1.0
"""How long writes pause for the target of a switch-over to apply the last commits. Then the primary continues."""
APPLY_TIMEOUT_S = 2.0
"""A server that is still applying the log this long after its claim gives way to one that has applied all of it."""
VERIFY_TIMEOUT_S = 30.0
"""An unverified replica that stays ahead of the primary for this time is rebuilt: it has non-durable transactions."""
FAILURES_MAX = 3
"""A server is rebuilt from a snapshot after this number of failures without progress."""


class _ClaimWithdrawnError(DatabaseError):
    """The server has won the election, but must not become the primary. It is still a replica."""


class Server:
    """Runs one MariaDB server of a database. It starts as a replica, and becomes the primary if it is elected."""

    def __init__(self, member: Member, engine: Engine) -> None:
        self._member = member
        self._process = member.process
        self._engine = engine
        self._blockers = health.BlockerMonitor(member, engine)
        self._applied = START
        self._failures = 0
        self._saved_accounts: saved_accounts.SavedAccounts | None = None
        self._snapshots = primary.PrimarySnapshots(member, engine)
        self._furthest = 0
        """The highest sequence number that this process has seen applied."""
        self._stuck_at: int | None = None
        """The sequence number after which the server last rejected a transaction, or failed until it was rebuilt."""
        self._divergence: DivergedError | None = None
        """Why the next start needs a snapshot of the primary's files."""
        self._may_be_last_primary = True
        """False once another primary has followed, or the files that this server had as the primary were tried."""
        self._needs_crashed_files = False
        """Whether only those files have the result of the last DDL for certain."""
        self._has_no_commits = False
        """Whether no commit waits, so that MariaDB may shut down in an orderly way."""

    async def serve(self) -> None:
        """Runs MariaDB until MariaDB fails, this server hands the primary role to another one, or this process stops.

        Raises SixfoldError or OSError.
        """
        self._has_no_commits = False
        try:
            # The other servers wait long for one that starts, unless it reports that its disk has failed.
            await race(self._start(), self._wait_for_stop(), health.watch_disk(self._member, self._engine))
            if not self._process.stopping.is_set():
                disk_watch = health.watch_disk(self._member, self._engine)
                await race(self._engine.wait(), self._take_roles(), self._watch_responses(), disk_watch)
            if self._has_no_commits:
                await self._engine.stop()
        except PositionError:
            self._failures = FAILURES_MAX
            raise
        except DivergedError as error:
            self._failures = FAILURES_MAX
            self._divergence = error
            self._member.update(verdict=election.DIFFERENT)
            raise
        except EngineError as error:
            self._count_failure(error)
            raise
        finally:
            await self._engine.kill()

    def _count_failure(self, error: EngineError) -> None:
        """Blames the log instead of the files if the server is stuck at one transaction for the second time."""
        self._failures += 1
        if isinstance(error, ApplyError):
            applied = error.applied
        elif self._failures == FAILURES_MAX and self._has_unapplied():  # a transaction may also crash MariaDB
            applied = self._applied.sequence
        else:
            return
        if applied == self._stuck_at:
            self._failures = FAILURES_MAX
            self._divergence = DivergedError(str(error), good=applied, bad=applied + 1, differs=False)
        self._stuck_at = applied

    def _has_unapplied(self) -> bool:
        member = self._member
        return member.report.role != election.STARTING and member.feed.sent_sequence > self._applied.sequence

    async def _wait_for_stop(self) -> None:
        await self._process.stopping.wait()

    async def _start(self) -> None:
        member = self._member
        engine = self._engine
        member.update(role=election.STARTING, proxy_networks=member.database.proxy_networks)
        if problem := await health.check_disk(member, engine):  # MariaDB would fail, and its files be replaced
            raise DatabaseError(f"{problem}; free some space or repair the disk, and the server starts by itself")
        if self._failures >= FAILURES_MAX or not engine.is_usable:
            await self._rebuild()
        self._saved_accounts = await saved_accounts.load(self._process, member.keys)  # so a failover need not
        options = proxy_protocol.build_options(member.database.proxy_networks)
        host, port = addresses.choose_listen_address(member.database, member.name, member.host)
        host = member.listen_host or host
        await engine.start(database=member.database, host=host, port=port, names=member.feed.names, options=options)
        await engine.correct_position()
        self._applied = await engine.read_gtid()
        member.feed.ddl = DdlHistory(self._applied.sequence)
        # The first report needs the verdict. A claim that must be withdrawn makes the other servers wait again.
        self._report_verdict(await engine.read_verification(member.name, member.feed.ddl))
        await member.feed.attach(engine)
        member.update(role=election.UNVERIFIED, port=engine.port, pid=engine.pid, message="", needs_bootstrap=True)
        self._has_no_commits = True
        self._process.ready()

    @property
    def _has_crashed_files(self) -> bool:
        """Whether the files that this server has set aside may be the only ones with the result of the last DDL."""
        return self._may_be_last_primary and self._engine.has_primary_files_aside

    def _report_verdict(self, verification: Verification) -> None:
        is_recoverable = verification.verdict == election.PENDING and self._has_crashed_files  # see `_check_data`
        self._member.update(
            verdict="" if is_recoverable else verification.verdict,
            compared_ms=verification.compared_ms,
            unverified_ms=verification.unverified_ms,
        )

    async def _rebuild(self) -> None:
        member = self._member
        engine = self._engine
        has_files = engine.has_files
        # After a crash of the machine, the files cannot tell their last transaction. But the first primary creates the
        # schema `sixfold` only after the volume has acknowledged its earlier statements.
        has_transactions = has_files and (self._applied != START or engine.has_system_schema)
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
        if self._needs_crashed_files:
            await self._snapshots.recover_last_ddl()
            self._may_be_last_primary = self._needs_crashed_files = False
        await self._snapshots.wait_until_gaps_close(self._divergence)
        await self._snapshots.shorten_replay()
        member.update(message="makes its files from the newest snapshot")
        old_files = engine.old_files
        with engine.replace_data_dir() as data:
            if not await snapshots.unpack_newest(self._process, member.database, member.keys, data):
                await engine.install(data)
        self._failures = 0
        self._applied = START
        self._divergence = None
        if has_files:
            # A volume that is only shorter is not rejected: until a writer takes over, its known end can be too low.
            member.logger.warning(
                "the server replaced its files; if the volume has lost transactions, only the old files may have them; "
                "copy their directory, because the next replacement deletes it",
                action="mysql.server.discarded",
                directory=str(old_files),
            )

    async def _take_roles(self) -> None:
        member = self._member
        while True:
            try:
                return await self._follow_and_lead()
            except _ClaimWithdrawnError as error:
                member.logger.info("the server stays a replica", action="mysql.server.withdrawn", reason=str(error))
                member.update(role=election.UNVERIFIED)

    async def _follow_and_lead(self) -> None:
        member = self._member
        await self._poll_replication()
        election_task = asyncio.create_task(race(member.wait_until_elected(), self._wait_for_stop()))
        try:
            await self._follow(election_task)
        finally:
            await cancel_and_wait(election_task)
        if not self._process.stopping.is_set():
            await race(member.lead(self._lead), self._delay_stop_if_primary())

    async def _delay_stop_if_primary(self) -> None:
        await self._wait_for_stop()
        if self._member.report.role == election.PRIMARY:
            await self._process.clock.sleep(2 * DRAIN_TIMEOUT_S)  # `_lead` returns earlier

    async def _watch_responses(self) -> None:
        """Raises DatabaseError if MariaDB hangs. Other steps may wait for good reasons, such as a lost quorum."""
        while True:
            await self._process.clock.sleep(REPORT_S)
            async with self._limit_response_time():
                await race(self._engine.ping(), self._step_back_while_silent())

    async def _step_back_while_silent(self) -> None:
        """Gives up the role after the database's `failover_ms`. Raises DatabaseError if the primary must end.

        Like the election, it counts steps instead of reading a clock. So a pause of this process blames nobody. A
        replica with little lag shows that not all servers hang. If it is not verified, this server returns as the primary.
        """
        member = self._member
        limit = member.election.timeout_reports
        for count in itertools.count(1):
            await self._process.clock.sleep(REPORT_S)
            role = member.report.role
            if role == election.REPLICA and count >= limit - 2:  # first, in case the primary hangs too
                member.update(role=election.UNVERIFIED, message="MariaDB does not respond")
            elif role in (election.PROMOTING, election.PRIMARY) and count >= limit and member.election.close_replicas:
                raise DatabaseError(f"MariaDB has not responded for {count * REPORT_S:g} s")

    @contextlib.asynccontextmanager
    async def _limit_response_time(self) -> AsyncIterator[None]:
        try:
            async with asyncio.timeout(RESPONSE_TIMEOUT_S):
                yield
        except TimeoutError:
            raise DatabaseError(f"MariaDB has not responded for {RESPONSE_TIMEOUT_S:g} s") from None

    # -- as a replica ---------------------------------------------------------------------------------------------

    async def _follow(self, until: asyncio.Task[None]) -> None:
        member = self._member
        clock = self._process.clock
        unverified_since_s = clock.monotonic()
        while not (await asyncio.wait([until], timeout=self._choose_poll_interval_s()))[0]:
            await self._poll_replication()
            async with self._limit_response_time():
                await self._blockers.check()
            leader = member.election.reports.get(member.election.leader)
            if member.feed.is_verified or leader is None or _parse_sequence(leader.gtid) >= self._applied.sequence:
                unverified_since_s = clock.monotonic()
            elif clock.monotonic() - unverified_since_s > VERIFY_TIMEOUT_S:
                raise PositionError(f"transaction {self._applied} never became durable")

    def _choose_poll_interval_s(self) -> float:
        member = self._member
        is_awaited = not member.feed.is_verified or member.election.preferred == member.name
        return 0.05 if is_awaited else REPORT_S

    async def _poll_replication(self) -> None:
        member = self._member
        try:
            async with self._limit_response_time():
                is_bootstrapped = not member.report.needs_bootstrap or await self._engine.is_bootstrapped(
                    self._saved_accounts
                )
                applied = await self._engine.read_applied_gtid()
                verification = await self._engine.read_verification(member.name, member.feed.ddl, cached=True)
                if verification.verdict == election.DIFFERENT:
                    verification.check((await self._engine.read_applied_gtid()).sequence)
        finally:
            member.feed.check()
        leader = member.election.reports.get(member.election.leader)
        if leader and leader.role == election.PRIMARY and leader.server != member.name:
            self._end_former_leadership()
        self._report_verdict(verification)
        if applied.sequence > self._applied.sequence or (leader and leader.gtid == str(applied)):
            self._failures = 0
        if applied.sequence > self._furthest or (
            leader and leader.role == election.PRIMARY and leader.gtid == str(applied)
        ):
            member.update(failures=0)
        self._applied = applied
        self._furthest = max(self._furthest, applied.sequence)
        member.update(gtid=str(applied), lag_ms=member.feed.compute_lag_ms(applied, clocks.now_ms(self._process.clock)))
        member.update(needs_bootstrap=not is_bootstrapped)
        # The lag covers only what the feed has sent. A feed that starts has not yet read what the server has missed.
        is_lag_known = member.report.lag_ms > 0 or leader is None or _parse_sequence(leader.gtid) <= applied.sequence
        if member.feed.is_verified and is_lag_known and member.report.role == election.UNVERIFIED:
            member.update(role=election.REPLICA, message="")

    def _end_former_leadership(self) -> None:
        """Notes that another primary has followed. Raises PositionError if this server may lack rows that it has logged."""
        may_lack_rows = self._may_be_last_primary and self._engine.has_undecided_commits()
        self._may_be_last_primary = False
        if may_lack_rows:
            raise PositionError("this server has not compared its last bulk insert, and may lack rows of it")

    # -- as the primary -------------------------------------------------------------------------------------------

    async def _lead(self, recorder: Recorder) -> None:
        engine = self._engine
        try:
            await self._catch_up(recorder.gtid)
        finally:
            self._member.feed.check()
        is_verified = await self._check_data(recorder.gtid)
        await engine.wait_for_gtid(recorder.gtid)
        self._has_no_commits = False
        self._may_be_last_primary = True
        async with engine.open_binlog_stream(recorder.gtid) as stream:
            recording = recorder.run(stream, engine.data, self._inspect_commits)
            barrier = self._member.feed.barrier.run(
                engine.read_cancelled_sequence, lambda: recorder.gtid.sequence, self._process.clock
            )
            await race(recording, barrier, self._accept_writes(recorder, is_verified=is_verified))

    async def _inspect_commits(self, events: list[bytes]) -> None:
        """Gets the binlog's events before they are stored. Raises DatabaseError to reject them."""
        for event in events:
            self._member.feed.ddl.add(event)
        await self._engine.check_commits(events)

    async def _catch_up(self, last: Gtid) -> None:
        """Applies the log up to `last`. Withdraws the claim if that takes long, and another server has done it."""
        clock = self._process.clock
        deadline_s = clock.monotonic() + APPLY_TIMEOUT_S
        while not await self._engine.catch_up(last):
            servers = self._member.election.list_current_replicas(str(last))
            if servers and clock.monotonic() >= deadline_s:
                raise _ClaimWithdrawnError(f"server {servers[0]} has applied the log first, so it takes over")

    async def _check_data(self, last: Gtid) -> bool:
        """Returns whether the data at the end of the log is verified. Raises DatabaseError if it must not be promoted.

        The election knew only an earlier verdict.
        """
        member = self._member
        async with self._limit_response_time():
            verification = await self._engine.read_verification(member.name, member.feed.ddl)
        verification.check(last.sequence)
        if verification.verdict == election.VERIFIED:
            return True
        reason = "its last DDL is not compared with the former primary, so it waits for that one's files"
        if self._has_crashed_files:
            self._failures = FAILURES_MAX
            self._needs_crashed_files = True
            raise DatabaseError(reason)
        if not member.is_last_resort:
            raise _ClaimWithdrawnError(reason)
        member.logger.error(
            "promoting a server whose last DDL is not compared with the former primary; values that this DDL computed "
            "may have changed",
            action="mysql.server.promoted_unverified",
            gtid=str(last),
        )
        return False

    async def _accept_writes(self, recorder: Recorder, *, is_verified: bool) -> None:
        member = self._member
        engine = self._engine
        await engine.bootstrap(topics.get_schema_name(member.database), self._saved_accounts)
        await engine.prepare_comparisons(member.name, recorder.gtid, member.feed.ddl, is_verified=is_verified)
        # The first commit proves that commits reach the volume. It also takes the next GTID, so that a former primary
        # which has used the same sequence number sees that it has diverged.
        await engine.commit_promotion(member.name)
        await engine.advance_sequences()
        await engine.allow_writes()
        self._failures = 0
        member.update(needs_bootstrap=False)
        member.update(role=election.PRIMARY, gtid=str(recorder.gtid), lag_ms=0, verdict=election.VERIFIED)
        await race(self._serve_until_handover(recorder), engine.watch_tables(member.update), member.watch_isolation())

    async def _serve_until_handover(self, recorder: Recorder) -> None:
        member = self._member
        engine = self._engine
        pause_s = 0.0
        while True:
            await race(
                self._wait_for_switchover(pause_s),
                self._wait_for_stop(),
                self._snapshots.serve_requests(),
                engine.compare(ComparisonTriggers(member, recorder)),
            )
            member.update(message="waits for a running statement before it hands over")
            is_drained = await engine.drain_writes(DRAIN_TIMEOUT_S)
            if is_drained:
                member.update(message="")
            if self._process.stopping.is_set() or (is_drained and await self._wait_for_target(recorder)):
                break
            # The lag shows the age of a transaction, not how long the replica will need for it.
            reason = "the replica is still busy" if is_drained else "a statement still runs"
            member.logger.info("writes continue", action="mysql.server.switchover_postponed", reason=reason)
            await engine.allow_writes()
            pause_s = CATCH_UP_TIMEOUT_S if is_drained else DRAIN_RETRY_S
        self._has_no_commits = is_drained
        if not is_drained:
            member.logger.warning("the stop ends statements that still run", action="mysql.server.statements_ended")

    async def _wait_for_switchover(self, pause_s: float) -> None:
        """Returns when a user has asked for a switch-over, and the target can start: it needs the volume's quorum."""
        member = self._member
        await self._process.clock.sleep(pause_s)
        member.update(message="")
        while True:
            await member.wait_for_switchover()
            await self._engine.commit_probe()
            if member.election.preferred:
                return

    async def _wait_for_target(self, recorder: Recorder) -> bool:
        """Returns whether the target of the switch-over has applied all commits in time, and is verified."""
        member = self._member
        if target := member.election.requested:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(CATCH_UP_TIMEOUT_S):
                    await member.wait_for_replica(lambda: recorder.gtid, target)
                    return True
        return False


def _parse_sequence(gtid: str) -> int:
    return int(gtid.rpartition("-")[2] or 0)
