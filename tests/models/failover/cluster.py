"""The machines of a simulated database, its clients, and the checks of what they see."""

from __future__ import annotations

import asyncio
import contextlib
import io
import itertools
import random
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from pathlib import Path
from typing import Any, NamedTuple
from unittest import mock

from tests.models.failover import backup, engine, network
from tests.models.failover.engine import Mariadb
from tests.models.failover.files import RESET, ROWS, Files, Transaction, decode, find_promotion
from tests.models.failover.scheduler import Scheduler, Signal, Switch, TaskGroup

from sixfold.bus import reader
from sixfold.process import Process
from sixfold.testing.simulation import VirtualClock
from sixfold_events import Event
from sixfold_events.types.mysql import DatabaseDefined
from sixfold_functions.mysql import election, member, topics
from sixfold_functions.mysql.backup import primary, recovery, snapshots
from sixfold_functions.mysql.errors import DatabaseError
from sixfold_functions.mysql.keys import Keys
from sixfold_functions.mysql.replication import log
from sixfold_functions.mysql.replication.binlog import START
from sixfold_functions.mysql.server.server import Server
from sixfold_functions.volume import client as volumes

RUN_S_MAX = 1000.0
POLL_S = 0.1
STOP_TIMEOUT_S = 10.0
"""A process that was asked to stop is killed after this time."""
DISTURBANCE_S_MIN = 20.0
"""Faults that are shorter in all are no reason to give up a right copy."""


class Commit(NamedTuple):
    """A transaction that a client saw acknowledged."""

    started_s: float
    server: str
    transaction: Transaction


class _Keys(Keys):
    def build_server_context(self, hosts: object) -> Any:
        return None  # there are no sockets


KEYS = _Keys(bytes(32))


class _Listener(contextlib.nullcontext[None]):
    def getsockname(self) -> tuple[str, int]:
        return "", 0


class _Member(member.Member):
    machine: Machine

    def update(self, **fields: object) -> None:
        role = self.report.role
        super().update(**fields)
        if self.report.role != role:
            self.machine.on_role(self.report.role)


class Machine:
    """A machine with one server, whose process a supervisor starts again."""

    def __init__(self, cluster: Cluster, name: str) -> None:
        self.cluster = cluster
        self.name = name
        self.link: network.Link = network.Link(cluster.network)
        self.clock = VirtualClock()
        self.boot = 0
        self.files: Files | None = None
        self.former_primary: Files | None = None
        self.mariadb: Mariadb | None = None
        self.disk_stall: Switch = Switch()
        """The disk is full or hangs. MariaDB waits in both cases."""
        self.disk_full = Switch()
        self.slow_applier: Switch = Switch()
        self.slow_comparison: Switch = Switch()
        self.down = Switch()
        """The supervisor does not start the process."""
        self.role = election.STOPPED
        self.tasks = TaskGroup()
        self.member: member.Member
        self._ended = Signal()

    @property
    def binlog_server(self) -> Any:
        return self.member.feed._server

    @property
    def is_writable(self) -> bool:
        return self.mariadb is not None and self.mariadb.is_running and not self.mariadb.is_read_only

    def note(self, text: str) -> None:
        self.cluster.note(f"{self.name} {text}")

    async def work(self, duration_s: float) -> None:
        """Uses the disk for about `duration_s`."""
        await asyncio.sleep(duration_s * self.cluster.rng.uniform(0.5, 1.5))
        await self.disk_stall.wait_until_off()

    def on_role(self, role: str) -> None:
        self.role = role
        self.note(f"is {role} {self.member.report.message}".strip())
        if role == election.REPLICA and self.files is not None:
            durable = [START, *(transaction.gtid for transaction in self.cluster.list_durable())]
            assert self.files.gtid in durable, f"{self.name} shows a transaction that is not durable"
        self.cluster.changed.notify()

    async def supervise(self) -> None:
        while True:
            await self.down.wait_until_off()
            self.tasks = TaskGroup()
            self.tasks.spawn(self.cluster.watch(self._run_process()))
            await self._ended.wait_until(lambda: self.tasks.is_killed)
            await asyncio.sleep(0.2)

    async def _run_process(self) -> None:
        cluster = self.cluster
        ports: dict[str, Any] = {"bus": self.link, "registry": None, "clock": self.clock}
        process = Process(name=self.name, data_dir=cluster.directory, **ports)
        process.clock_guard = ports["registry"]
        self.member = _Member(process, cluster.database, KEYS, self.name, "127.0.0.1")
        self.member.machine = self
        fake_engine: Any = engine.FakeEngine(self)
        await self.member.run(Server(self.member, fake_engine).serve)
        self.kill_process()

    def kill_process(self) -> None:
        if not self.tasks.is_killed:
            self.tasks.kill()
            self.role = election.STOPPED
            self.kill_engine()
            self._ended.notify()

    def kill_engine(self) -> None:
        if self.mariadb is not None:
            self.mariadb.kill()

    def crash(self) -> None:
        self.kill_process()
        self.boot += 1

    async def stop(self) -> None:
        tasks = self.tasks
        self.member.process.stopping.set()
        try:
            async with asyncio.timeout(STOP_TIMEOUT_S):
                await self._ended.wait_until(lambda: tasks.is_killed)
        except TimeoutError:
            self.note("does not stop in time")
            self.kill_process()


class Cluster:
    """A database with the servers `names`. `latency_s` is the mean time of a message."""

    def __init__(self, rng: random.Random, names: str, latency_s: float, directory: Path) -> None:
        self.rng = rng
        self.directory = directory
        self.network = network.Network(rng, latency_s)
        self.database = DatabaseDefined(
            name="shop", volume="mysql-shop", kms_key="", data_key=b"", origin="shop", servers=list(names)
        )
        self.server_ids = itertools.count(2)
        self.files_by_server_id: dict[int, Files] = {}
        self.machines = {name: Machine(self, name) for name in names}
        self.changed = Signal()
        """Notified at each new role and each commit."""
        self.commits: list[Commit] = []
        self.history: list[str] = []
        self.faults: list[tuple[float, float]] = []
        """The start and the end of each fault."""
        self.ddl_share = 0.2
        self.is_idle = False
        """Whether the clients have stopped their regular writes."""
        self._decoder = log.Decoder(KEYS, START, START, io.BytesIO())
        self._decoded = 0
        self._durable: list[Transaction] = []
        self._numbers = itertools.count(1)
        self._loop = asyncio.get_running_loop()
        self._failure: asyncio.Future[None] = self._loop.create_future()
        self._tasks: list[asyncio.Task[None]] = []

    @property
    def now_s(self) -> float:
        return self._loop.time()

    def note(self, text: str) -> None:
        self.history.append(f"{self.now_s:8.3f} {text}")

    def find(self, *roles: str) -> list[Machine]:
        """Returns the machines whose servers have one of `roles`."""
        return [machine for machine in self.machines.values() if machine.role in roles]

    def list_durable(self) -> list[Transaction]:
        """Returns all transactions in the volume."""
        for record in self.network.records[self._decoded :]:
            self._decoded += 1
            for batch in self._decoder.decode(record, self._decoded):
                self._durable += decode(batch.events)
        return self._durable

    def count(self, text: str) -> int:
        """Returns the number of lines of the history that contain `text`."""
        return sum(text in line for line in self.history)

    async def watch(self, coroutine: Coroutine[Any, Any, None]) -> None:
        """Runs `coroutine`. An error in it fails the simulation."""
        try:
            await coroutine
        except Exception as error:
            if not self._failure.done():
                self._failure.set_exception(error)

    def spawn(self, coroutine: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        self._tasks.append(asyncio.create_task(self.watch(coroutine)))
        return self._tasks[-1]

    async def run(self, scenario: Callable[[Cluster], Coroutine[Any, Any, None]]) -> list[str]:
        """Starts the servers, runs `scenario`, and returns the history."""
        scheduler = Scheduler()
        with _replace_surroundings():
            try:
                for machine in self.machines.values():
                    self.spawn(machine.supervise())
                ends = [self.spawn(scenario(self)), self._failure]
                done, _ = await asyncio.wait(ends, timeout=RUN_S_MAX, return_when=asyncio.FIRST_COMPLETED)
                assert done, f"expected the scenario to end within {RUN_S_MAX:g} s"
                if self._failure.done():
                    self._failure.result()
                return self.history[:]
            except Exception as error:
                error.add_note("\n".join(["The end of the history:", *_shorten(self.history)[-70:]]))
                raise
            finally:
                self._failure.cancel()
                await scheduler.close()

    def write(self, kind: str = ROWS) -> None:
        """Starts a transaction on each server that accepts writes, also on a replaced primary."""
        for machine in self.machines.values():
            if machine.is_writable:
                self.spawn(self._commit(machine, kind))

    async def _commit(self, machine: Machine, kind: str) -> None:
        mariadb = machine.mariadb
        earlier = len(self.commits)
        started_s = self.now_s
        assert mariadb is not None
        with contextlib.suppress(DatabaseError):
            transaction = await mariadb.commit(kind, f"value {next(self._numbers)}")
            self.note(f"{machine.name} acknowledges {transaction.gtid} {kind} {transaction.content}")
            self.check_commits(machine.name, mariadb.files.transactions[: transaction.gtid.sequence - 1], earlier)
            self.commits.append(Commit(started_s, machine.name, transaction))
            self.changed.notify()

    def check_commits(self, server: str, transactions: list[Transaction], count: int) -> None:
        """Checks that `transactions` contain the first `count` acknowledged commits. Two primaries would fail this."""
        for commit in self.commits[:count]:
            sequence = commit.transaction.gtid.sequence
            stored = transactions[sequence - 1 : sequence]
            if stored == [commit.transaction]:
                continue
            problem = f"{commit}; {server} has {stored}"
            gtids = [transaction.gtid for transaction in stored]
            assert gtids == [commit.transaction.gtid], f"an acknowledged commit is lost: {problem}"
            is_reset = any(transaction.kind == RESET for transaction in transactions[sequence:])
            assert is_reset, f"an acknowledged commit has silently got another result: {problem}"

    def check_no_right_copy(self, server: str) -> None:
        """Checks that `server`, which is not verified, is promoted only after the last primary's files were given up."""
        self.note(f"{server} is promoted although it is not verified")
        promotion = find_promotion(self.list_durable())
        if promotion is None:
            return
        disturbed_s = sum(min(end_s, self.now_s) - start_s for start_s, end_s in self.faults)
        assert self.files_by_server_id[promotion.gtid.server].is_corrupt or disturbed_s >= DISTURBANCE_S_MIN, (
            f"{server} is promoted although it is not verified, and {promotion.content} has a right copy"
        )


def _shorten(history: list[str]) -> list[str]:
    """Keeps the first and the last two lines of each series of commits."""
    lines = []
    for is_commit, group in itertools.groupby(history, lambda line: "acknowledges" in line):
        series = list(group)
        lines += [series[0], *series[1:][-2:]] if is_commit else series
    return lines


async def _publish(process: Any, name: str, event: Event) -> None:
    await process.bus.publish(event)


def _follow(process: Any, name: str) -> AsyncIterator[Event]:
    return process.bus.follow()  # type: ignore[no-any-return]


@contextlib.contextmanager
def _replace_surroundings() -> Iterator[None]:
    with (
        mock.patch.multiple(
            volumes,
            VolumeWriter=network.VolumeWriter,
            VolumeClient=network.VolumeClient,
            VolumeReplica=network.VolumeReplica,
            Backup=backup.Backup,
        ),
        mock.patch.multiple(topics, publish_to_servers=_publish, follow_servers=_follow),
        mock.patch.multiple(
            topics, publish_to_backups=backup.publish_to_backups, load_backup_events=backup.load_backup_events
        ),
        mock.patch.multiple(topics, load_saved_accounts=mock.AsyncMock(return_value=None)),
        mock.patch.multiple(reader, TopicView=backup.TopicView),
        mock.patch.multiple(snapshots, unpack_newest=backup.unpack_newest),
        mock.patch.multiple(primary, PrimarySnapshots=backup.PrimarySnapshots),
        mock.patch.multiple(recovery, save_snapshot=backup.recover_snapshot),
        mock.patch.multiple(member, BinlogServer=engine.BinlogServer),
        mock.patch("sixfold_functions.mysql.engine.engine.listen", return_value=_Listener()),
    ):
        yield
