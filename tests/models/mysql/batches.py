"""Runs histories without DDL. They share their failovers and a restore, because those take most of the time.

The service compares its servers after DDL, and re-creates one that differs. That would hide a difference. So all DDL
comes first, and the batch fails if a server is re-created afterwards.
"""

from __future__ import annotations

import concurrent.futures
import contextlib
import random
import time
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import pymysql
from tests.cloud.mysql.databases import Database
from tests.models.mysql import contents, ledger, runner, statements
from tests.models.mysql.contents import Contents
from tests.models.mysql.row_events import RowEvents
from tests.models.mysql.sessions import Sessions

from sixfold.machine import clock as clocks
from sixfold.machine import times

STEPS = 40
"""The number of steps of a history before each failover. A step has one or several statements."""
LOADER_PAUSE_S = 1.5
THREADS = 8
"""How many histories run at the same time. They mostly wait for commits."""
LOST = "lost"
SERVERS_DIFFER = "servers_differ"
RESTORE_DIFFERS = "restore_differs"
EVENTS_DIFFER = "events_differ"
UNACKNOWLEDGED = "unacknowledged"
REPEATED = "values_repeated"
KINDS = (LOST, SERVERS_DIFFER, RESTORE_DIFFERS, EVENTS_DIFFER, UNACKNOWLEDGED, REPEATED)
_TABLES = (*statements.TABLES, *ledger.TABLES)


class Violation(NamedTuple):
    kind: str
    description: str


@dataclass
class History:
    """The run of one seed, in a schema of its own."""

    seed: int
    sessions: Sessions
    ledger: ledger.Ledger
    generator: statements.DmlGenerator
    contents: Contents = field(default_factory=dict)
    """What the primary returned at the last comparison."""
    violations: list[Violation] = field(default_factory=list)

    def report(self, kind: str, where: str, evidence: object) -> None:
        """Notes a violation, unless `evidence` is empty."""
        if evidence:
            self.violations.append(Violation(kind, f"{where}: {evidence}"))

    def describe(self) -> str:
        """Returns the statements, and the first violation of each kind."""
        first = {violation.kind: violation for violation in reversed(self.violations)}
        lines = [f"FAILED, seed {self.seed}, {kind}, {description}" for kind, description in reversed(first.values())]
        return "\n".join([f"-- seed {self.seed}", *self.sessions.transcript, *lines])


class Batch:
    """The histories of `seeds`. `run` raises AssertionError or MySQLError if the database does not recover."""

    def __init__(self, database: Database, clock: clocks.Clock, seeds: Sequence[int]) -> None:
        self._database = database
        self._clock = clock
        self._runner = runner.Runner(database, clock)
        self._events = RowEvents(database)
        self._directories: dict[str, int] = {}
        """The inode of each server's data directory, which changes when the server is re-created."""
        self.replayed_tables = 0
        self.rejected_commits = 0
        self.failures: list[str] = []
        """The violations that any of the histories may have caused."""
        self.histories = [self._create(seed) for seed in seeds]

    def run(self, failovers: Sequence[str]) -> None:
        """Runs statements before each of `failovers`. The restore goes to the time just before the last one."""
        self._run_each(_create_objects)
        self._database.wait_until_synced()
        self._directories = self._read_directories()
        self._events.subscribe([(history.sessions.schema, table) for history in self.histories for table in _TABLES])
        for history in self.histories:
            self._load(history)
        restore_time = ""
        for failover in failovers:
            restore_time = self._run_until_failover(failover)
            self._check_primary(self._database, SERVERS_DIFFER, f"after the {failover}")
        with self._runner.copy("restore", "--to", restore_time) as restored:
            self._check_primary(restored, RESTORE_DIFFERS, "in the restored database")
        self._run_each(_finish)
        self._compare_servers("at the end")
        self._check_events()

    def _create(self, seed: int) -> History:
        sessions = self._runner.create(seed).sessions
        entries = ledger.Ledger(sessions)
        return History(seed, sessions, entries, statements.DmlGenerator(seed, sessions, self._runner.settable, entries))

    def _load(self, history: History) -> None:
        """Runs while no other history does, because a commit that the service rejects closes all connections."""
        try:
            if history.generator.load():
                # As the docs say, the service may miss a wrong commit beside another loader. It tells them apart by time.
                time.sleep(LOADER_PAUSE_S)
        except pymysql.OperationalError:
            self.rejected_commits += 1
            self._wait_for_replicas()
        history.sessions.close()

    def _run_until_failover(self, failover: str) -> str:
        """Returns a time between the last commit and the failover."""
        with contextlib.ExitStack() as until_failover:
            self._run_each(lambda history: self._run_steps(history, failover, until_failover))
            self._compare_servers(f"before the {failover}")
            moment = times.format_time(clocks.now_ms(self._clock))
            self._runner.fail_over(failover)
        return moment

    def _run_steps(self, history: History, failover: str, until_failover: contextlib.ExitStack) -> None:
        until_failover.callback(history.sessions.close)
        history.generator.recover()
        for _ in range(STEPS):
            history.generator.step()
        history.generator.prepare_failover()
        rng = random.Random(f"{history.seed}.{failover}")
        with contextlib.ExitStack() as slow_statement:
            slow_statement.enter_context(history.ledger.reserve_slowly(rng, self._database.connect))
            history.ledger.commit_rows()
            # If it ends, its reservation is logged after newer ones. A switch-over would wait for it.
            if failover != runner.SWITCHOVER and rng.random() < 0.6:
                until_failover.enter_context(slow_statement.pop_all())
                history.sessions.transcript.append("-- the slow statement is still running")
        history.sessions.transcript.append(f"-- {failover}")

    def _run_each(self, action: Callable[[History], None]) -> None:
        with concurrent.futures.ThreadPoolExecutor(THREADS) as pool:
            list(pool.map(action, self.histories))

    def _compare_servers(self, when: str) -> None:
        servers = self._wait_for_replicas()
        with self._database.connect(conv={}) as primary:
            for history in self.histories:
                history.contents = contents.read(primary, history.sessions.schema, history.contents)
                history.report(LOST, when, history.ledger.find_lost(primary))
                history.report(UNACKNOWLEDGED, when, history.ledger.find_unacknowledged(primary))
        for server in servers:
            with self._database.connect(port=server["port"], conv={}) as replica:
                for history in self.histories:
                    history.report(SERVERS_DIFFER, f"on the replica {when}", _compare(history, replica))
        directories, self._directories = self._directories, self._read_directories()
        if directories != self._directories:
            self.failures.append(f"a server was re-created {when}, so it has differed; its mariadb.log names the table")

    def _wait_for_replicas(self) -> list[dict[str, Any]]:
        """Returns the reports of the replicas, once they have applied all commits."""
        replicas: list[dict[str, Any]] = []

        def find_problem() -> str:
            ((last,),) = self._database.run("SELECT @@gtid_binlog_pos")
            servers = self._database.servers().values()
            replicas[:] = [server for server in servers if server["role"] != "primary"]
            is_level = len(replicas) == len(servers) - 1 and all(
                (server["role"], server["gtid"]) == ("replica", last) for server in replicas
            )
            return "" if is_level else self._runner.describe_servers()

        self._runner.wait_for("each replica has applied all commits", find_problem)
        return replicas

    def _read_directories(self) -> dict[str, int]:
        servers = self._database.sixfold.data_dir / "mysql" / self._database.name / "servers"
        return {str(path): path.stat().st_ino for path in servers.glob("*/data")}

    def _check_primary(self, database: Database, kind: str, where: str) -> None:
        """Checks a new primary against what the clients have seen before the last failover."""
        with database.connect(conv={}) as primary:
            for history in self.histories:
                history.report(kind, where, _compare(history, primary))
                history.report(LOST, where, history.ledger.find_lost(primary))
                history.report(REPEATED, where, history.ledger.find_repeated(primary))

    def _check_events(self) -> None:
        replays = self._events.replay()
        self.replayed_tables = len(replays)
        if len(replays) < len(self.histories) * len(ledger.TABLES):
            self.failures.append(f"the events of only {len(replays)} tables are complete")
        by_schema = {history.sessions.schema: history for history in self.histories}
        with self._database.connect() as primary:
            for (schema, table), replay in replays.items():
                rows = Counter(contents.query(primary, f"SELECT n, v FROM {schema}.{table}"))
                history = by_schema[schema]
                where = f"in the events of {table}"
                history.report(EVENTS_DIFFER, f"only {where}", list(replay.rows - rows))
                history.report(EVENTS_DIFFER, f"not {where}", list(rows - replay.rows))
                history.report(EVENTS_DIFFER, f"unknown rows {where}", replay.unmatched)


def _create_objects(history: History) -> None:
    history.generator.create_objects()
    history.sessions.close()
    history.sessions.lock_wait_s = 0  # only the history's own sessions have locks from now on


def _finish(history: History) -> None:
    history.generator.recover()
    history.ledger.commit_rows()
    history.sessions.close()


def _compare(history: History, connection: pymysql.Connection[Any]) -> str:
    actual = contents.read(connection, history.sessions.schema, history.contents)
    return contents.describe_difference(history.contents, actual)
