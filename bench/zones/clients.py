"""Applications on PyMySQL that verify the name in the certificate, and go through the list of hosts."""

from __future__ import annotations

import contextlib
import itertools
import ssl
import threading
import time
from collections.abc import Iterator
from typing import Any, NamedTuple

import pymysql
from tests.support.zones import Machine

TIMEOUT_S = 3
"""After this time without a response, a client tries the next host."""
INTERVAL_S = 0.1
CREATE_TABLE = "CREATE TABLE orders (zone CHAR(1), number INT, PRIMARY KEY (zone, number))"


class Login(NamedTuple):
    """What an application gets from `sixfold mysql create`."""

    hosts: list[str]
    user: str
    password: str
    schema: str
    tls: ssl.SSLContext

    @contextlib.contextmanager
    def open_cursor(self, address: str, timeout_s: int = TIMEOUT_S) -> Iterator[Any]:
        host, _, port = address.rpartition(":")
        with pymysql.connect(
            host=host,
            port=int(port),
            user=self.user,
            password=self.password,
            database=self.schema,
            ssl=self.tls,
            autocommit=True,
            connect_timeout=timeout_s,
            read_timeout=timeout_s,
            write_timeout=timeout_s,
        ) as connection:
            yield connection.cursor()

    def query(self, machine: Machine, address: str, statement: str, timeout_s: int = 60) -> list[tuple[Any, ...]]:
        """Runs one statement on a new connection from `machine`."""
        with machine.network(), self.open_cursor(address, timeout_s) as cursor:
            cursor.execute(statement)
            return list(cursor.fetchall())

    def is_primary(self, zone: Machine) -> bool:
        """Whether the zone's own endpoint leads an application there to a server that is not read-only."""
        address = next(host for host in self.hosts if host.startswith(f"{zone.address}:"))
        try:
            return self.query(zone, address, "SELECT @@read_only", TIMEOUT_S) == [(0,)]
        except pymysql.MySQLError:
            return False


class Writer:
    """Inserts rows from one zone. It never repeats an insert, so that no retry hides a lost row."""

    def __init__(self, zone: Machine, login: Login) -> None:
        self.zone = zone
        self.acknowledged: list[tuple[str, int]] = []
        self._commit_times_s: list[float] = []
        self._login = login
        self._numbers = itertools.count()
        self._stopping = threading.Event()
        self._thread: threading.Thread | None = None

    def start(self) -> None:
        self._stopping.clear()
        self._thread = threading.Thread(target=self._run, daemon=True)
        with self.zone.network():
            self._thread.start()

    def stop(self) -> None:
        self._stopping.set()
        if self._thread is not None:
            self._thread.join()

    def list_commit_times_s(self, since_s: float) -> list[float]:
        return [time_s for time_s in self._commit_times_s if time_s > since_s]

    def measure_pause_s(self, since_s: float) -> float:
        """Returns the longest time without a commit, from `since_s` until now."""
        times_s = [since_s, *self.list_commit_times_s(since_s), time.monotonic()]
        return max(later - earlier for earlier, later in itertools.pairwise(times_s))

    def _run(self) -> None:
        hosts = itertools.cycle(self._login.hosts)
        while not self._stopping.wait(INTERVAL_S):
            with contextlib.suppress(pymysql.MySQLError), self._login.open_cursor(next(hosts)) as cursor:
                while not self._stopping.wait(INTERVAL_S):
                    row = (self.zone.name, next(self._numbers))
                    cursor.execute("INSERT INTO orders VALUES (%s, %s)", row)
                    self.acknowledged.append(row)
                    self._commit_times_s.append(time.monotonic())
