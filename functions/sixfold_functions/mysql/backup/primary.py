"""Snapshots from the primary's files. They lead past gaps in the log (`gaps.py`).

`mariadb-backup` copies the files while the primary serves. A second MariaDB starts on the copy, notes its GTID and shuts
down, so the snapshot has the same form as those of the check.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, AsyncIterator

from sixfold.bus import reader
from sixfold.errors import SixfoldError
from sixfold.machine import clock as clocks
from sixfold.machine import times
from sixfold_events import Event
from sixfold_events.types.mysql import DatabaseBackupChecked, DatabaseGapFound, DatabaseSnapshotRequested
from sixfold_functions.mysql import topics
from sixfold_functions.mysql.backup import gaps, recovery, retention, snapshots
from sixfold_functions.mysql.engine.engine import Engine
from sixfold_functions.mysql.errors import DatabaseError, DivergedError
from sixfold_functions.mysql.member import Member
from sixfold_functions.mysql.replication.binlog import Gtid
from sixfold_functions.mysql.replication.log import RETRY_S, SnapshotLabel, parse_label
from sixfold_functions.volume import client as volumes

POLL_S = 0.5
RETRY_S_MIN = 2.0
RETRY_S_MAX = 600.0
"""The pause after a failed snapshot doubles between these limits."""
SNAPSHOT_S_MAX = 12 * 3600.0
VACANT_S = 2.0
"""After this time without a primary, a server that needs a snapshot tries to make it from a former primary's files."""
SILENT_S = 30.0
"""After this time without a primary, a server that needs a snapshot no longer expects a silent server to return."""
REPLAY_TRANSACTIONS_PER_S = 3000
REPLAY_BYTES_PER_S = 10_000_000
"""A replica's rough speed. Its time for a log is the sum of the times for the transactions and for the bytes."""
COPY_S_MIN = 10.0
COPY_BYTES_PER_S = 30_000_000
"""The rough time for a snapshot of the primary: a fixed part, and one for the size of the last snapshot."""
REPLAY_FACTOR_MAX = 2
"""A server asks for a snapshot if applying the log would take this many times as long as the snapshot."""
_WITHDRAWN = 0


class PrimarySnapshots:
    """Takes snapshots while the server `member` is the primary, and waits for them before it is re-created."""

    def __init__(self, member: Member, engine: Engine) -> None:
        self._member = member
        self._process = member.process
        self._engine = engine
        self._backup = volumes.Backup(member.process, member.database.volume)
        self._recovery_problem = ""
        """Why the files of a former primary did not give a snapshot; empty if that was not tried."""
        self._recovery_due_s = 0.0

    # -- as the primary -------------------------------------------------------------------------------------------

    async def serve_requests(self) -> None:
        """Takes a snapshot whenever a gap is open, or a user or a server asks for one, until cancelled. Reports its errors."""
        process = self._process
        volume = self._member.database.volume
        clock = self._process.clock
        has_news = False
        due_s = 0.0
        pause_s = RETRY_S_MIN

        def on_event(event: Event) -> None:
            nonlocal has_news, due_s
            if isinstance(event, DatabaseGapFound | DatabaseSnapshotRequested) and event.volume == volume:
                has_news = True
                due_s = 0.0 if isinstance(event, DatabaseSnapshotRequested) else due_s

        view = reader.TopicView(process.require_bus(), process.registry, clock, topics.BACKUPS.name, on_event)
        async with contextlib.aclosing(_poll(view, clock)) as updates:
            async for _ in updates:
                if not has_news or clock.monotonic() < due_s:
                    continue
                try:
                    gap = await gaps.load_open(process, volume)
                    if await self._is_durable(gap) or await self._is_requested():
                        async with asyncio.timeout(SNAPSHOT_S_MAX):
                            await self._take()
                    else:
                        has_news = gap is not None
                        pause_s = RETRY_S_MIN
                except (SixfoldError, OSError) as error:
                    await self._report_failure(str(error) or f"it took more than {SNAPSHOT_S_MAX / 3600:g} hours")
                    due_s, pause_s = clock.monotonic() + pause_s, min(2 * pause_s, RETRY_S_MAX)

    async def _is_durable(self, gap: DatabaseGapFound | None) -> bool:
        """Whether the volume has the bad transaction of `gap`. A restored system may know a gap after its log's end."""
        return gap is not None and gap.bad <= (await self._member.log.find())[1].sequence

    async def _is_requested(self) -> bool:
        requests = await topics.load_backup_events(
            self._process, self._member.database.volume, DatabaseSnapshotRequested
        )
        after = max((request.after for request in requests), default=_WITHDRAWN)
        if after == _WITHDRAWN:
            return False
        labels = [parse_label(snapshot.label) for snapshot in await self._backup.all()]
        return all(label.copied_at.sequence <= after for label in labels)

    async def _report_failure(self, reason: str) -> None:
        member = self._member
        message = f"{snapshots.PRIMARY_FAILED}: {reason}"
        member.logger.error(snapshots.PRIMARY_FAILED, action="mysql.snapshot.failed", error=reason)
        now_ms = clocks.now_ms(self._process.clock)
        with contextlib.suppress(SixfoldError):
            await topics.publish_to_backups(
                self._process,
                DatabaseBackupChecked(volume=member.database.volume, at_ms=now_ms, duration_ms=0, error=message),
            )

    async def _take(self) -> None:
        member = self._member
        process = self._process
        async with self._open_scratch_engine() as scratch:
            await asyncio.to_thread(snapshots.check_free_space_for_copy, self._engine.data)
            with contextlib.closing(await self._engine.connect()) as connection:
                # This changes nothing, but is logged. So no other snapshot has the same position.
                await connection.execute("CREATE DATABASE IF NOT EXISTS sixfold")
            with scratch.replace_data_dir() as data:
                gtid = await scratch.copy_running(self._engine, data)
            lsn = await self._wait_until_durable(gtid)
            await snapshots.start_scratch(scratch, member.database)
            await scratch.reset_position(gtid)
            await scratch.stop()
            await snapshots.save(process, member.database, member.keys, scratch, lsn, SnapshotLabel(gtid, gtid))
        member.logger.info("stored a snapshot of the primary's files", action="mysql.snapshot.stored", gtid=str(gtid))
        with contextlib.suppress(SixfoldError):  # the next check prunes too, and reports the error
            await self._backup.update()
            await retention.prune(process, member.database)

    async def _wait_until_durable(self, gtid: Gtid) -> int:
        """Returns the LSN of the record that ends with `gtid`. DDL is in the files before it is durable."""
        log = self._member.log
        while (await log.find())[1].sequence < gtid.sequence:
            await self._process.clock.sleep(RETRY_S)
        lsn, last_gtid = await log.find(gtid)
        if last_gtid != gtid:
            raise DatabaseError(f"expected a record of the volume that ends with transaction {gtid}, found {last_gtid}")
        return lsn

    @contextlib.asynccontextmanager
    async def _open_scratch_engine(self) -> AsyncIterator[Engine]:
        """Yields an engine without files. Afterwards, kills it and deletes all but MariaDB's log."""
        engine = self._engine
        scratch = Engine(engine.programs, engine.directory / "snapshot", self._member.keys, self._process.clock)
        await asyncio.to_thread(snapshots.remove_subdirectories, scratch.directory)
        try:
            yield scratch
        finally:
            await scratch.kill()
            await asyncio.to_thread(snapshots.remove_subdirectories, scratch.directory)

    # -- before a server is re-created ----------------------------------------------------------------------------

    async def wait_until_gaps_close(self, error: DivergedError | None) -> None:
        """Reports the gap that `error` names. Returns when the newest snapshot and the log give the primary's data.

        Without a primary, it makes the snapshot from the files that this server had as the primary, if it can. Raises
        DatabaseError if no server can take the snapshot, and the errors of the bus and the store.
        """
        member = self._member
        process = self._process
        clock = self._process.clock
        if error is not None:
            await gaps.report(process, member.log, good=error.good, bad=error.bad, differs=error.differs)
        vacant_since_s = clock.monotonic()
        while (gap := await gaps.load_open(process, member.database.volume)) and await self._is_durable(gap):
            member.update(message=f"waits for a snapshot of the primary's files, because {gaps.describe(gap)}")
            if member.election.leader:
                vacant_since_s = clock.monotonic()
                await snapshots.check_primary_attempt(process, member.database.volume, gap.at_ms)
            elif member.report.needs_primary or clock.monotonic() - vacant_since_s >= VACANT_S:
                if await self._recover(gap):
                    continue
                member.update(needs_primary=True)
                self._check_other_servers(gap, is_patient=clock.monotonic() - vacant_since_s < SILENT_S)
            await clock.sleep(POLL_S)
        member.update(needs_primary=False)
        self._recovery_problem = ""
        self._recovery_due_s = 0.0

    async def shorten_replay(self) -> None:
        """Gets a snapshot of the primary's files, if that is clearly faster than applying the log since the newest one.

        It waits at most as long as the log would take. It gives up earlier if the primary fails or is lost, because the
        log gives the same data. Raises the errors of the bus and the store.
        """
        member = self._member
        known_gaps = await gaps.load(self._process, member.database.volume)
        newest = next(reversed(gaps.filter_right(known_gaps, await self._backup.all())), None)
        log_bytes = await self._backup.measure_log_bytes(newest.lsn if newest else 0)
        if not log_bytes:
            return
        base = parse_label(newest.label) if newest else gaps.EMPTY
        _, durable = await member.log.find()
        replay_s = (durable.sequence - base.gtid.sequence) / REPLAY_TRANSACTIONS_PER_S + log_bytes / REPLAY_BYTES_PER_S
        copy_s = COPY_S_MIN + (newest.size_bytes if newest else 0) / COPY_BYTES_PER_S
        if replay_s < REPLAY_FACTOR_MAX * copy_s:
            return
        member.update(message="waits for a snapshot of the primary's files, because the log since the last one is long")
        try:
            await self._request_and_wait(durable.sequence, replay_s)
        except DatabaseError as error:
            member.logger.warning(
                "got no snapshot of the primary's files; applying the log instead",
                action="mysql.snapshot.withdrawn",
                error=str(error),
            )
            await self._request(_WITHDRAWN)

    async def _request(self, after: int) -> None:
        volume = self._member.database.volume
        request = DatabaseSnapshotRequested(id=f"{volume}/servers/{self._member.name}", volume=volume, after=after)
        await topics.publish_to_backups(self._process, request)

    async def _request_and_wait(self, after: int, timeout_s: float) -> None:
        """Returns when there is a snapshot that is later than the transaction `after`. Raises DatabaseError."""
        process = self._process
        clock = self._process.clock
        requested_ms = clocks.now_ms(clock)
        deadline_s = clock.monotonic() + timeout_s
        await self._request(after)
        vacant_since_s = clock.monotonic()
        while all(parse_label(snapshot.label).gtid.sequence <= after for snapshot in await self._backup.all()):
            await snapshots.check_primary_attempt(process, self._member.database.volume, requested_ms)
            if self._member.election.leader:
                vacant_since_s = clock.monotonic()
            elif clock.monotonic() - vacant_since_s >= VACANT_S:
                raise DatabaseError("the database has no primary")
            if clock.monotonic() >= deadline_s:
                raise DatabaseError(f"the primary took no snapshot within {timeout_s:.0f} s")
            await clock.sleep(POLL_S)

    async def recover_last_ddl(self) -> None:
        """Tries to make a snapshot from the files that this server had as the primary, before it had compared its DDL."""
        member = self._member
        files = self._engine.primary_files
        if files is None:
            return
        member.update(message="recovers the files of the former primary, because its last DDL is not compared")
        try:
            async with self._open_scratch_engine() as scratch:
                await recovery.save_snapshot(member, files, scratch, 0)
        except (SixfoldError, OSError) as error:
            member.logger.error(
                "the files of the former primary gave no snapshot", action="mysql.snapshot.failed", error=str(error)
            )

    async def _recover(self, gap: DatabaseGapFound) -> bool:
        """Tries to make a snapshot past `gap` from the files of a former primary. Returns whether that worked."""
        member = self._member
        files = self._engine.primary_files
        clock = self._process.clock
        if files is None or clock.monotonic() < self._recovery_due_s:
            return False
        member.update(message=f"recovers the files of the former primary, because {gaps.describe(gap)}")
        member.update(needs_primary=False)
        try:
            async with self._open_scratch_engine() as scratch:
                snapshot = await recovery.save_snapshot(member, files, scratch, gap.bad)
        except (SixfoldError, OSError) as error:
            self._recovery_problem = f"; the files in {files} are kept, but gave no snapshot: {error}"
            self._recovery_due_s = clock.monotonic() + RETRY_S_MAX
            return False
        member.logger.warning(
            "made a snapshot from the files of the former primary",
            action="mysql.snapshot.recovered",
            gtid=str(parse_label(snapshot.label).gtid),
            directory=str(files),
        )
        return True

    def _check_other_servers(self, gap: DatabaseGapFound, *, is_patient: bool) -> None:
        """Raises DatabaseError unless another server may still become the primary or recover its files."""
        member = self._member
        for name in set(member.database.servers) - {member.name}:
            report = member.election.reports.get(name)
            if is_patient if report is None else not report.needs_primary:
                return
        self._process.ready()  # the rest of the system can start without this database
        raise DatabaseError(
            f"{gaps.describe(gap)}, and no running server has the primary's files{self._recovery_problem}. Start the "
            f"former primary, or get the data up to that time with: sixfold mysql restore NEW --from "
            f"{member.database.name} --to {times.format_time(gap.good_ms)}"
        )


async def _poll(view: reader.TopicView, clock: clocks.Clock) -> AsyncGenerator[None]:
    """Updates `view` regularly, and yields after each attempt."""
    try:
        while True:
            with contextlib.suppress(SixfoldError):
                await view.catch_up()
            yield
            await clock.sleep(POLL_S)
    finally:
        await view.close()
