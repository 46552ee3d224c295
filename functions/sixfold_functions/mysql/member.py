"""The part of a database server that works together with the other servers of its database.

It publishes status reports, takes part in the election of the primary, and serves the binlog to replicas. If it is
elected, it becomes the volume's only writer.
"""

from __future__ import annotations

import asyncio
import collections
import contextlib
import secrets
import socket
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from typing import Any

import msgspec
import structlog

from sixfold.bus.base import BusError, BusUnavailableError
from sixfold.concurrency.tasks import race
from sixfold.machine import clock as clocks
from sixfold.process import Process, run_with_restarts
from sixfold_events.types.mysql import (
    DatabaseComparisonRequested,
    DatabaseDefined,
    DatabasePromotionRequested,
    DatabaseServerReported,
)
from sixfold_functions.mysql import election, topics
from sixfold_functions.mysql.accounts import REPLICA
from sixfold_functions.mysql.comparison.ddl import DdlHistory
from sixfold_functions.mysql.engine import engine
from sixfold_functions.mysql.errors import DatabaseError, PositionError
from sixfold_functions.mysql.keys import Keys
from sixfold_functions.mysql.replication.binlog import Gtid
from sixfold_functions.mysql.replication.binlog_server import BinlogServer
from sixfold_functions.mysql.replication.log import RETRY_S, EventBatch, TransactionLog
from sixfold_functions.mysql.replication.recorder import Recorder
from sixfold_functions.shared.stores.object_store import StoreError
from sixfold_functions.volume import client as volumes

REPORT_S = election.REPORT_MS / 1000
CLAIM_TIMEOUT_S = 5.0
"""A server withdraws a claim that has not come back from the bus within this time, because the others wait for it."""
_LOCAL_USER = "local"
_LAG_STEP_MS = 50
_LASTING_ERRORS = (DatabaseError, OSError, StoreError, volumes.ObjectDamagedError, volumes.BackupError)
"""Errors that count as failures of a server. The bus and the volume recover by themselves."""


class BinlogFeed:
    """A binlog server at `host` that sends the volume's transactions to the MariaDB server that this process runs.

    It remembers what it has sent, to measure the replication lag.
    """

    def __init__(self, log: TransactionLog, keys: Keys, host: str, *names: str, listen_host: str = "") -> None:
        self.listener: socket.socket = engine.listen(listen_host or host)
        self.address = host, self.listener.getsockname()[1]
        self.is_verified = False
        """Whether the engine's last transaction was found in the volume."""
        self.sent_sequence = 0
        """The sequence number of the last transaction that the engine has got since its start."""
        self.ddl = DdlHistory()
        """The DDL that the engine has got or executed since its start."""
        self._rejection: PositionError | None = None
        self._password = secrets.token_hex(16)  # MariaDB writes it to a file, so each process makes a new one
        self._sent: collections.deque[tuple[int, int]] = collections.deque(maxlen=100_000)
        self._keys = keys
        self.names = [host, *names]
        """The names in its certificate. A change takes effect with `reload_secrets`."""
        self._passwords = {_LOCAL_USER: self._password, REPLICA: keys.derive_password(REPLICA)}
        self._tls = keys.build_server_context(self.names)
        self._server = BinlogServer(log, self._tls, self._passwords, self._on_delivery)
        self.barrier = self._server.barrier

    def reload_secrets(self) -> None:
        """Uses the current certificate authority and password of `replica` for new connections."""
        self._passwords[REPLICA] = self._keys.derive_password(REPLICA)
        self._keys.load_certificate(self._tls, self.names)

    async def run(self) -> None:
        """Runs the binlog server, from which MariaDB replicates the volume's transactions, until cancelled."""
        with self.listener:
            await self._server.run(self.listener)

    async def attach(self, server: engine.Engine) -> None:
        """Makes the MariaDB `server` replicate from this binlog server."""
        self.is_verified = False
        self.sent_sequence = 0
        self._rejection = None
        self._sent.clear()
        await server.replicate(self.address, _LOCAL_USER, self._password)

    def check(self) -> None:
        """Raises PositionError if the local MariaDB cannot continue replication from its last transaction."""
        if self._rejection is not None:
            raise self._rejection

    def compute_lag_ms(self, applied: Gtid, now_ms: int) -> int:
        """Returns the age of the oldest transaction that was sent to MariaDB and comes after the GTID `applied`."""
        while self._sent and self._sent[0][0] <= applied.sequence:
            self._sent.popleft()
        return max(now_ms - self._sent[0][1], 0) if self._sent else 0

    def _on_delivery(self, user: str, outcome: EventBatch | PositionError) -> None:
        if user != _LOCAL_USER:
            return
        if isinstance(outcome, PositionError):
            self._rejection = outcome
            return
        self.is_verified = True
        for event in outcome.events:
            self.ddl.add(event)
        self.sent_sequence = outcome.gtid.sequence if outcome.gtid else self.sent_sequence
        if not outcome.events:  # the first batch may only confirm the position, and then has the current time
            return
        if outcome.gtid and (not self._sent or outcome.at_ms - self._sent[-1][1] >= _LAG_STEP_MS):
            self._sent.append((outcome.gtid.sequence, outcome.at_ms))


class Member:
    """One server of a database, as a member of the group that elects the primary.

    `name` is the server's name. The other servers reach it at `host`. In a zone, it listens at `listen_host`.
    """

    def __init__(
        self, process: Process, database: DatabaseDefined, keys: Keys, name: str, host: str, listen_host: str = ""
    ) -> None:
        self.process = process
        self.database = database
        self.keys = keys
        self.name = name
        self.host = host
        self.listen_host = listen_host
        self.log = TransactionLog(process, database.volume, keys)
        self.feed = BinlogFeed(self.log, keys, host, database.host, listen_host=listen_host)
        self.election = election.Election(name, database.servers, database.failover_ms)
        self.report = DatabaseServerReported(
            server=name, role=election.STARTING, at_ms=0, host=host, binlog_port=self.feed.address[1]
        )
        self.logger = structlog.get_logger().bind(database=database.name, server=name)
        self.comparison_requested_ms = 0
        """When a user last asked to compare all tables."""
        self.is_last_resort = False
        """Whether this server made its last claim although it was known not to be verified."""
        self._event_received = asyncio.Event()
        self._report_changed = asyncio.Event()

    def update(self, **fields: object) -> None:
        """Changes fields of this server's status report. If the role changes, the report is published at once."""
        role, self.report = self.report.role, msgspec.structs.replace(self.report, **fields)
        if self.report.role != role:
            if self.report.role == election.PRIMARY:
                self.report = msgspec.structs.replace(self.report, failures=0)
            self._report_changed.set()
            self.logger.info("new role", action="mysql.server.role", role=self.report.role, gtid=self.report.gtid)

    async def run(self, serve: Callable[[], Awaitable[None]]) -> None:
        """Takes part in the election of the primary, and serves the binlog, until the process stops.

        It also runs the callback `serve`, and restarts the callback whenever it ends. The callback must return soon
        after the process is asked to stop.
        """
        await race(self._serve(serve), self._publish(), self._listen(), self.feed.run())
        with contextlib.suppress(BusError, TimeoutError):
            async with asyncio.timeout(1.0):
                await self._publish_once()

    async def _serve(self, serve: Callable[[], Awaitable[None]]) -> None:
        def report_stopped(message: str) -> None:
            self.update(role=election.STOPPED, epoch=0, pid=0, lag_ms=0, message=message)

        async def serve_once() -> None:
            await serve()
            report_stopped("")

        def on_error(error: Exception) -> None:
            if isinstance(error, _LASTING_ERRORS):
                self.update(failures=self.report.failures + 1)
            self.logger.warning("the server starts again", action="mysql.server.failed", error=str(error))
            report_stopped(str(error))

        def has_progressed(error: Exception) -> bool:
            return isinstance(error, _LASTING_ERRORS) and not self.report.failures

        await run_with_restarts(self.process, serve_once, on_error=on_error, has_progressed=has_progressed)

    async def _publish(self) -> None:
        while True:
            self._report_changed.clear()
            with contextlib.suppress(BusError):
                await self._publish_once()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(REPORT_S):
                    await self._report_changed.wait()

    async def _publish_once(self) -> None:
        report = msgspec.structs.replace(self.report, at_ms=clocks.now_ms(self.process.clock))
        await topics.publish_to_servers(self.process, self.database.name, report)

    async def _listen(self) -> None:
        async for event in topics.follow_servers(self.process, self.database.name):
            if isinstance(event, DatabaseServerReported):
                self.election.on_status(event)
            elif isinstance(event, DatabasePromotionRequested):
                self.election.prefer(event.server)
            elif isinstance(event, DatabaseComparisonRequested):
                self.comparison_requested_ms = max(self.comparison_requested_ms, event.at_ms)
            self._event_received.set()
            self._event_received = asyncio.Event()

    async def _wait_until(self, condition: Callable[[], object]) -> None:
        while not condition():
            await self._event_received.wait()

    def _is_reported_as(self, role: str) -> bool:
        own_report = self.election.reports.get(self.name)
        return own_report is not None and own_report.role == role

    async def wait_until_elected(self) -> None:
        """Waits until this server is elected as the database's primary. Its role is then `promoting`."""
        while True:
            await self._event_received.wait()  # a server that gets no reports must not claim again
            await self._wait_until(lambda: self._is_reported_as(self.report.role) and self.election.should_claim())
            role = self.report.role
            self.is_last_resort = self.election.reports[self.name].verdict == election.PENDING
            self.update(role=election.PROMOTING)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(CLAIM_TIMEOUT_S):
                    await self._wait_until(lambda: self._is_reported_as(election.PROMOTING))
                if self.election.leader == self.name:
                    return
            self.update(role=role)

    async def watch_isolation(self) -> None:
        """Raises BusUnavailableError if the bus is silent for so long that another machine may have taken over."""
        with contextlib.suppress(TimeoutError):
            while True:
                async with asyncio.timeout(election.ISOLATION_S if self._has_other_machines else None):
                    await self._event_received.wait()
        raise BusUnavailableError(
            f"no report has arrived for {election.ISOLATION_S:g} s, so another machine may have the primary"
        )

    @property
    def _has_other_machines(self) -> bool:
        """Whether a server can reach the bus while this one cannot."""
        return bool(self.listen_host) or any(report.host != self.host for report in self.election.reports.values())

    async def wait_for_switchover(self) -> None:
        """Returns when a user has asked to make a replica the primary, and that replica has little lag."""
        await self._wait_until(lambda: self.election.preferred)

    async def wait_for_replica(self, get_gtid: Callable[[], Gtid], server: str) -> None:
        """Waits until the replica `server` is healthy, and verified at `get_gtid()`."""
        await self._wait_until(lambda: server in self.election.list_current_replicas(str(get_gtid())))

    async def lead(self, work: Callable[[Recorder], Coroutine[Any, Any, None]]) -> None:
        """Makes this server the volume's writer, so that no earlier primary can commit, and then calls `work`.

        The takeover waits for a quorum of storage nodes. Raises StaleWriterError or DatabaseError if another server
        takes over the volume.
        """
        async with self._open_writer() as writer:
            while True:
                with contextlib.suppress(volumes.NodeUnavailableError):
                    _, gtid = await self.log.search(writer.client, writer.epoch, writer.durable_lsn)
                    break
                await self.process.clock.sleep(RETRY_S)
            self.update(epoch=writer.epoch, message="")
            recorder = Recorder(writer, self.keys, gtid)
            await race(work(recorder), self._monitor_leadership(writer, recorder))

    @contextlib.asynccontextmanager
    async def _open_writer(self) -> AsyncIterator[volumes.VolumeWriter]:
        process = self.process
        writer = volumes.VolumeWriter(
            process.require_bus(),
            registry=process.registry,
            name=process.name,
            volume=self.log.volume,
            clock=process.clock,
            clock_guard=process.clock_guard,
        )
        self.update(message="waits for four copies of the volume")
        try:
            await writer.start()
            await writer.wait_until_ready()
            yield writer
        finally:
            # Closing may take time, and nobody needs to wait for it.
            self.update(role=election.STOPPED, epoch=0, commit_wait_ms=0)
            await writer.close()

    async def _monitor_leadership(self, writer: volumes.VolumeWriter, recorder: Recorder) -> None:
        while writer.failure is None:
            leader = self.election.reports.get(self.election.leader)
            if leader is not None and leader.epoch > writer.epoch:
                raise DatabaseError(f"server {leader.server} has taken over")
            self.update(gtid=str(recorder.gtid), commit_wait_ms=recorder.wait_ms)
            await self.process.clock.sleep(REPORT_S)
        raise writer.failure


class ComparisonTriggers:
    """Tells the comparison on the primary `member` when to run, and reports its progress."""

    def __init__(self, member: Member, recorder: Recorder) -> None:
        self._member = member
        self._recorder = recorder

    @property
    def sequence(self) -> int:
        """The sequence number of the last durable transaction."""
        return self._recorder.gtid.sequence

    @property
    def requested_ms(self) -> int:
        """When a user last asked to compare all tables; 0 for never."""
        return self._member.comparison_requested_ms

    @property
    def is_urgent(self) -> bool:
        """Whether a switch-over waits for the comparison."""
        return bool(self._member.election.requested)

    def report(self, **fields: int) -> None:
        """Changes fields of the primary's status report."""
        self._member.update(**fields)
