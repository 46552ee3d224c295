"""Runs histories on a real database, with failovers, and compares what each copy of the database returns."""

from __future__ import annotations

import contextlib
import os
import random
import signal
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any

import pymysql
from tests.cloud.mysql import databases
from tests.cloud.mysql.databases import Database
from tests.models.mysql import contents, statements, variables
from tests.models.mysql.contents import Contents
from tests.models.mysql.sessions import Sessions
from tests.support.waiting import eventually_sync

from sixfold.machine import clock as clocks
from sixfold.machine import times

STATEMENTS = 100
"""A history has at least this number of statements that succeed."""
SWITCHOVER = "switch-over"
KILL_MARIADB = "kill of the primary's MariaDB"
KILL_PROCESS = "kill of the primary's process"


class HistoryError(AssertionError):
    """A copy of the database differs, or the database does not recover."""


@dataclass
class History:
    """The run of one seed, in a schema of its own."""

    seed: int
    sessions: Sessions
    contents: Contents = field(default_factory=dict)
    """What the primary returned at the end."""


class Runner:
    """Runs histories on `database`, one after another. Its methods raise AssertionError and MySQLError."""

    def __init__(self, database: Database, clock: clocks.Clock) -> None:
        self._database = database
        self._clock = clock
        with database.connect() as connection:
            self.settable = variables.list_settable(connection)
        if unknown := sorted(self.settable - variables.CLASSIFIED):
            raise HistoryError(f"expected each session variable in tests/models/mysql/variables.py; add {unknown}")

    def create(self, seed: int) -> History:
        """Creates the empty schema of a history."""
        schema = f"{self._database.access['schema']}_{seed}"
        self._database.run(f"CREATE DATABASE {schema}")
        return History(seed, Sessions(self._database.connect, schema))

    def run(self, history: History, failovers: Sequence[str] = (), count: int = STATEMENTS) -> None:
        """Runs `count` statements with `failovers` in between; by default a switch-over and a kill, in any order."""
        rng = random.Random(history.seed)
        sessions = history.sessions
        failovers = failovers or rng.sample([SWITCHOVER, rng.choice([KILL_MARIADB, KILL_PROCESS])], 2)
        positions = sorted(rng.sample(range(count // 4, count), len(failovers)))
        generator = statements.Generator(history.seed, sessions, self.settable)
        with contextlib.closing(sessions):
            generator.create_objects()
            for position, failover in zip(positions, failovers, strict=True):
                while sessions.succeeded < position:
                    generator.step()
                generator.prepare_failover()
                before = self.read(self._database, sessions.schema)
                sessions.transcript.append(f"-- {failover}")
                self.fail_over(failover)
                _check_equal(f"the primary after the {failover}", before, self.read(self._database, sessions.schema))
                generator.recover()
            while sessions.succeeded < count:
                generator.step()
            generator.end_transactions()
        history.contents = self.read(self._database, sessions.schema)
        self.wait_for("each replica returns what the primary does", lambda: self._compare_replicas(history))

    def check_backup(self, histories: Sequence[History]) -> None:
        """Checks a clone. Then drops the schemas of `histories`, and checks a restore to the time before that."""
        with self.copy("clone") as clone:
            self._check_copy("the clone", clone, histories)
        before_drop = times.format_time(clocks.now_ms(self._clock))
        self._database.run(*(f"DROP DATABASE {history.sessions.schema}" for history in histories))
        with self.copy("restore", "--to", before_drop) as restored:
            self._check_copy("the restored database", restored, histories)

    @contextlib.contextmanager
    def copy(self, verb: str, *args: str) -> Iterator[Database]:
        """Yields the database that the command `verb` makes from this one."""
        sixfold = self._database.sixfold
        options = ("--from", self._database.name, "--replicas", "0", "--port", databases.free_port(), *args)
        yield Database(sixfold, sixfold.json("mysql", verb, "copy", *options))
        sixfold.run_ok("mysql", "delete", "copy", "--yes")

    def _check_copy(self, name: str, copy: Database, histories: Sequence[History]) -> None:
        for history in histories:
            _check_equal(f"seed {history.seed} in {name}", history.contents, self.read(copy, history.sessions.schema))

    @staticmethod
    def read(database: Database, schema: str, port: int = 0) -> Contents:
        # Values stay in the server's text, so that the driver rounds and rejects nothing.
        with database.connect(port=port, conv={}) as connection:
            return contents.read(connection, schema)

    def fail_over(self, failover: str) -> None:
        """Does not wait for the replica first. It may be behind, differ, or be re-created at this moment."""
        database = self._database
        primary = next(server for server in database.servers().values() if server["role"] == "primary")
        if failover == SWITCHOVER:
            database.sixfold.run_ok("mysql", "promote", database.name)
        elif failover == KILL_MARIADB:
            os.kill(primary["pid"], signal.SIGKILL)
        else:
            database.signal(f"mysql.server.{database.name}.{primary['server']}")
        self.wait_for_successor(primary, failover)

    def wait_for_successor(self, primary: dict[str, Any], failover: str) -> None:
        """Waits until a server accepts statements in place of the one whose report is `primary`."""
        database = self._database

        def check_successor() -> str:
            servers = database.servers().values()
            if not any(server["role"] == "primary" and server["epoch"] > primary["epoch"] for server in servers):
                return self.describe_servers()
            database.run("DO 0")
            return ""

        self.wait_for(f"a new primary after the {failover}", check_successor)

    def _compare_replicas(self, history: History) -> str:
        servers = self._database.servers().values()
        if sorted(server["role"] for server in servers) != ["primary", *["replica"] * (len(servers) - 1)]:
            return self.describe_servers()
        for server in servers:
            actual = self.read(self._database, history.sessions.schema, server["port"])
            if difference := contents.describe_difference(history.contents, actual):
                return f"{self.describe_servers()}\nserver {server['server']} differs:\n{difference}"
        return ""

    def describe_servers(self) -> str:
        return "; ".join(
            f"{name} is {server['role']} at {server['gtid']} {server['message']}".strip()
            for name, server in self._database.servers().items()
        )

    def wait_for(self, expectation: str, find_problem: Callable[[], str]) -> None:
        """Waits until `find_problem` returns an empty text."""
        problem = ""

        def is_solved() -> bool:
            nonlocal problem
            try:
                problem = find_problem()
            except pymysql.MySQLError as error:
                problem = f"{error}; {self.describe_servers()}"
            return not problem

        try:
            eventually_sync(is_solved, expectation, 60)
        except AssertionError as error:
            raise HistoryError(f"{error}; found: {problem}") from error


def _check_equal(name: str, expected: Contents, actual: Contents) -> None:
    if difference := contents.describe_difference(expected, actual):
        raise HistoryError(f"{name} differs from what the client read before:\n{difference}")
