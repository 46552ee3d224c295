"""A MariaDB without SQL: its data is a list of transactions. It has the methods of `Engine` that a server calls.

It sends and receives real binlog events, so the recorder, the log's format and the check of a replica's position are real.
A call that would harm a real MariaDB fails an assertion.
"""

from __future__ import annotations

import asyncio
import contextlib
import types
from collections.abc import AsyncIterator, Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any
from unittest import mock

from tests.models.failover import files as model
from tests.models.failover.files import Files, Transaction
from tests.models.failover.scheduler import Signal, Switch

from sixfold_functions.mysql.comparison.verdict import Verification
from sixfold_functions.mysql.election import VERIFIED
from sixfold_functions.mysql.errors import ApplyError, EngineError, PositionError, ProtocolError
from sixfold_functions.mysql.replication.binlog import Gtid
from sixfold_functions.mysql.replication.cancelled_commits import Barrier
from sixfold_functions.mysql.replication.log import EventBatch, TransactionLog
from sixfold_functions.mysql.replication.protocol import build_packet

if TYPE_CHECKING:
    from tests.models.failover.cluster import Machine

ER_KEY_NOT_FOUND = 1032
ER_MASTER_FATAL_ERROR = 1236


class BinlogServer:
    """Takes the place of the binlog server, without its sockets."""

    def __init__(self, log: TransactionLog, tls: object, passwords: object, on_delivery: Any) -> None:
        self.log = log
        self.on_delivery = on_delivery
        self.barrier = Barrier()

    async def run(self, listener: object) -> None:
        await asyncio.Event().wait()


class Mariadb:
    """One run of `mariadbd`."""

    def __init__(self, machine: Machine, files: Files, server_id: int) -> None:
        self.machine = machine
        self.files = files
        self.server_id = server_id
        self.changed = Signal()
        self.frozen = Switch()
        self.is_running = True
        self.is_read_only = True
        self.is_semi_synchronous = False
        self.replication: list[asyncio.Task[None]] = []
        self.replication_error = 0
        self.has_blocker = False
        """Whether a client has a lock for which replicated DDL waits."""
        self._relay_log: asyncio.Queue[Transaction] = asyncio.Queue()

    def kill(self) -> None:
        self.is_running = False
        self.stop_replication()
        self.changed.notify()

    def close_blocker(self) -> None:
        self.has_blocker = False
        self.changed.notify()

    async def respond(self) -> None:
        """Takes the place of a round trip."""
        await self.frozen.wait_until_off()
        if not self.is_running:
            raise ProtocolError("MariaDB has closed the connection")

    async def wait_until(self, condition: Any) -> None:
        await self.changed.wait_until(lambda: not self.is_running or condition())
        await self.respond()

    async def commit(self, kind: str, content: str = "") -> Transaction:
        """Returns when the transaction is acknowledged. Raises ProtocolError if its outcome is unknown."""
        await self.respond()
        await self.machine.disk_stall.wait_until_off()
        await self.respond()
        assert not self.replication, "a replica executes a transaction of its own"
        transactions = self.files.transactions
        if kind == model.DEPENDENT:
            content = str(self.files.checksum)
        elif kind == model.COMPARISON:
            content = f"{self.files.checksum} {(self.files.find_uncompared() or len(transactions)) - 1}"
        transaction = Transaction(Gtid(0, self.server_id, len(transactions) + 1), kind, content)
        transactions.append(transaction)
        if not self.is_semi_synchronous:
            self.files.committed = len(transactions)
        self.changed.notify()
        await self.wait_until(lambda: self.files.committed >= transaction.gtid.sequence)
        return transaction

    def start_replication(self, source: BinlogServer, user: str) -> None:
        self.replication = [asyncio.create_task(self._receive(source, user)), asyncio.create_task(self._apply())]

    def stop_replication(self) -> None:
        for task in self.replication:
            task.cancel()
        self.replication = []

    async def _receive(self, source: BinlogServer, user: str) -> None:
        async def deliver(batch: EventBatch) -> None:
            source.on_delivery(user, batch)
            for transaction in model.decode(batch.events):
                self._relay_log.put_nowait(transaction)

        try:
            await source.log.follow(self.files.gtid, deliver)
        except PositionError as error:
            source.on_delivery(user, error)
            self.replication_error = ER_MASTER_FATAL_ERROR
            self.changed.notify()

    async def _apply(self) -> None:
        machine = self.machine
        while True:
            transaction = await self._relay_log.get()
            if transaction.kind in model.DDL_KINDS:
                await self.changed.wait_until(lambda: not self.has_blocker)
            if machine.slow_applier:
                await asyncio.sleep(1.0)
            await machine.disk_stall.wait_until_off()
            await self.frozen.wait_until_off()
            if not self.files.can_apply(transaction):
                break
            self.files.apply(transaction, machine.cluster.rng.randint(1, 2))
            self.changed.notify()
        if transaction.kind == model.FATAL:
            await machine.work(0.1)
            self.kill()
        self.replication_error = ER_KEY_NOT_FOUND
        self.changed.notify()


class BinlogStream:
    """The recorder's connection to the primary."""

    def __init__(self, mariadb: Mariadb) -> None:
        self._mariadb = mariadb
        self._sent = len(mariadb.files.transactions)
        self._sender: asyncio.Task[None] | None = None

    async def execute(self, statement: str) -> None:
        await self._mariadb.respond()

    async def read_packet(self) -> None:
        await self._mariadb.respond()

    def send(self, packet: bytes, *, first: bool) -> None:
        if packet[0] == 0xEF and self._mariadb.is_running:  # an acknowledgement; positions count transactions
            self._mariadb.files.committed = int.from_bytes(packet[1:9], "little")
            self._mariadb.changed.notify()

    def set_receiver(self, receiver: asyncio.Protocol) -> None:
        receiver.connection_made(mock.Mock(asyncio.Transport))
        self._sender = asyncio.create_task(self._send_binlog(receiver))

    async def _send_binlog(self, receiver: asyncio.Protocol) -> None:
        transactions = self._mariadb.files.transactions
        with contextlib.suppress(ProtocolError):
            while True:
                await self._mariadb.wait_until(lambda: len(transactions) > self._sent)
                unsent, self._sent = transactions[self._sent :], len(transactions)
                events = [event for new in unsent for event in new.encode(new.gtid.sequence)]
                receiver.data_received(b"".join(build_packet(b"\0\xef\1" + event, 0) for event in events))
        receiver.connection_lost(None)

    def close(self) -> None:
        if self._sender is not None:
            self._sender.cancel()


class FakeEngine:
    """Takes the place of `Engine` in one run of a server's process."""

    port = pid = 1
    data = old_files = Path("data")

    def __init__(self, machine: Machine) -> None:
        self._machine = machine

    @property
    def _mariadb(self) -> Mariadb:
        assert self._machine.mariadb is not None, "start the engine first"
        return self._machine.mariadb

    @property
    def has_files(self) -> bool:
        return self._machine.files is not None

    @property
    def has_system_schema(self) -> bool:
        files = self._machine.files
        return files is not None and any(
            transaction.content == model.SYSTEM_SCHEMA for transaction in files.transactions
        )

    @property
    def is_usable(self) -> bool:
        files = self._machine.files
        return files is not None and files.boot in (None, self._machine.boot)

    @property
    def primary_files(self) -> Files | None:
        files = self._machine.files
        return files if files is not None and files.was_primary else self._machine.former_primary

    @property
    def has_primary_files_aside(self) -> bool:
        return self.primary_files is not None and self.primary_files is not self._machine.files

    @contextlib.contextmanager
    def replace_data_dir(self) -> Iterator[Files]:
        draft = Files(boot=self._machine.boot)
        yield draft
        self._machine.note("replaces its files")
        self._machine.former_primary = self.primary_files
        self._machine.files = draft

    async def install(self, data: Files) -> None:
        await self._machine.work(0.3)

    async def start(self, **_: object) -> None:
        machine = self._machine
        files = self._machine.files
        assert files is not None
        assert machine.mariadb is None or not machine.mariadb.is_running, "two servers use the same files"
        assert self.is_usable, "MariaDB starts with files that a crash of the machine has damaged"
        files.boot = machine.boot
        machine.mariadb = Mariadb(machine, files, next(machine.cluster.server_ids))
        machine.cluster.files_by_server_id[machine.mariadb.server_id] = files
        await machine.work(0.3)
        if files.is_corrupt or not machine.mariadb.is_running:
            raise EngineError("MariaDB did not start")
        files.recover()

    async def correct_position(self) -> None:
        """The model's recovery leaves the right position."""

    async def wait(self) -> None:
        mariadb = self._mariadb
        await mariadb.changed.wait_until(lambda: not mariadb.is_running)
        raise EngineError("MariaDB ended with code -9")

    async def kill(self) -> None:
        if self._machine.mariadb is not None:
            self._machine.mariadb.kill()

    async def stop(self) -> None:
        mariadb = self._mariadb
        files = self._mariadb.files
        await mariadb.frozen.wait_until_off()
        if mariadb.is_running:
            assert files.committed == len(files.transactions), "a clean shutdown keeps a commit that is not durable"
            mariadb.kill()
            await self._machine.work(0.1)
            files.synced = files.committed
            files.boot = None

    async def read_gtid(self) -> Gtid:
        await self._mariadb.respond()
        return self._mariadb.files.gtid

    async def replicate(self, address: tuple[str, int], user: str, password: str) -> None:
        await self._mariadb.respond()
        self._mariadb.start_replication(self._machine.binlog_server, user)

    async def read_applied_gtid(self) -> Gtid:
        await self._mariadb.respond()
        if self._mariadb.replication_error == ER_KEY_NOT_FOUND:
            raise ApplyError(f"replication stopped with error {ER_KEY_NOT_FOUND}", self._mariadb.files.committed)
        if self._mariadb.replication_error:
            raise EngineError(f"replication stopped with error {self._mariadb.replication_error}")
        return self._mariadb.files.gtid

    async def catch_up(self, gtid: Gtid) -> bool:
        mariadb = self._mariadb
        await mariadb.respond()
        try:
            async with asyncio.timeout(1.0):
                await mariadb.wait_until(lambda: mariadb.replication_error or mariadb.files.committed >= gtid.sequence)
        except TimeoutError:
            await self.disconnect([])
            return False
        if (applied := await self.read_applied_gtid()) != gtid:
            raise PositionError(f"expected the durable transaction {gtid} as the last one, found {applied}")
        return True

    async def wait_for_gtid(self, gtid: Gtid) -> None:
        while not await self.catch_up(gtid):
            pass
        self._mariadb.stop_replication()

    @contextlib.asynccontextmanager
    async def open_binlog_stream(self, after: Gtid) -> AsyncIterator[BinlogStream]:
        await self._mariadb.respond()
        self._mariadb.is_semi_synchronous = self._mariadb.files.was_primary = True
        with contextlib.closing(BinlogStream(self._mariadb)) as stream:
            yield stream

    def has_undecided_commits(self) -> bool:
        return False

    async def check_commits(self, events: list[bytes]) -> None:
        pass

    async def read_cancelled_sequence(self) -> int:
        return 0

    async def bootstrap(self, schema: str, saved: object) -> None:
        if not self.has_system_schema:
            await self._mariadb.commit(model.DDL, "first user")
            await self._mariadb.commit(model.DDL, model.SYSTEM_SCHEMA)

    async def is_bootstrapped(self, saved: object) -> bool:
        return self.has_system_schema

    async def commit_promotion(self, server: str) -> None:
        await self._mariadb.commit(model.PROMOTION, server)

    async def advance_sequences(self) -> None:
        await self._mariadb.respond()

    async def read_verification(self, server: str = "", ddl: object = None, *, cached: bool = False) -> Verification:
        await self._mariadb.respond()
        files = self._mariadb.files
        verification = files.read_verification()
        if verification.verdict == VERIFIED or not files.was_primary:
            return verification
        promotion = model.find_promotion(files.transactions)
        return Verification(VERIFIED) if promotion and promotion.content == server else verification

    async def prepare_comparisons(self, server: str, after: Gtid, ddl: object, *, is_verified: bool) -> None:
        mariadb = self._mariadb
        if not is_verified:
            self._machine.cluster.check_no_right_copy(server)
            await mariadb.commit(model.RESET)
        if not mariadb.files.read_verification().compared_ms:
            await mariadb.commit(model.COMPARISON)

    async def compare(self, triggers: Any) -> None:
        mariadb = self._mariadb
        with contextlib.suppress(ProtocolError):
            while True:
                await self._machine.work(0.1)
                await self._machine.slow_comparison.wait_until_off()
                await mariadb.commit(model.COMPARISON)
                await mariadb.wait_until(mariadb.files.find_uncompared)
        await asyncio.Event().wait()

    async def allow_writes(self) -> None:
        await self._mariadb.respond()
        self._mariadb.is_read_only = False

    async def commit_probe(self) -> None:
        await self._mariadb.commit(model.ROWS, "probe")

    async def drain_writes(self, timeout_s: int) -> bool:
        mariadb = self._mariadb
        await mariadb.respond()
        mariadb.is_read_only = True
        try:
            async with asyncio.timeout(timeout_s):
                await self._machine.disk_stall.wait_until_off()
                await asyncio.sleep(0.001)  # commits that have begun reach the binlog
                await mariadb.wait_until(lambda: mariadb.files.committed == len(mariadb.files.transactions))
        except TimeoutError:
            await self.allow_writes()
            return False
        return True

    async def probe_disk(self) -> int:
        if self._machine.disk_full:
            return 0
        await self._machine.disk_stall.wait_until_off()
        return 10**12

    async def find_blockers(self) -> list[Any]:
        await self._mariadb.respond()
        return [types.SimpleNamespace(id=1)] if self._mariadb.has_blocker else []

    async def disconnect(self, sessions: Sequence[object]) -> None:
        await self._mariadb.respond()
        self._mariadb.close_blocker()

    async def watch_tables(self, on_change: object) -> None:
        await asyncio.Event().wait()

    async def ping(self) -> None:
        await self._mariadb.frozen.wait_until_off()
