"""Crashes and hangs of the parts of a database while clients transfer money and run DDL, and how long commits stop."""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import itertools
import os
import queue
import random
import select
import signal
import statistics
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

import pymysql
from pymysql.cursors import Cursor

from bench.mysql import history, migrations
from bench.mysql.databases import WAIT_S, Database, Login, percentile
from bench.mysql.history import ACCOUNTS, CENTS, Account, Tables, Transfer
from bench.runtime.sides import SideError
from sixfold.machine import platform
from sixfold.supervisor import control

CLIENTS = 32
MARIADB = "primary's mariadbd"
SERVER = "primary's process"
SUPERVISOR = "supervisor"
REPLICA_MARIADB = "replica's mariadbd"
REPLICA_SERVER = "replica's process"
ZONE = "zone"
NODE = "node"
HUNG_MARIADB = "primary's mariadbd hangs"
RANDOM_DDL = "after DDL with random values"
"""Not a victim: just before the kill, the replica gets other rows than the primary."""
ROUNDS = (
    *[(MARIADB,), (HUNG_MARIADB,), (SERVER,)] * 6,
    *[(ZONE, RANDOM_DDL), (ZONE, NODE), (SUPERVISOR,), (REPLICA_SERVER, NODE)],
    *[(MARIADB, ZONE), (SERVER, ZONE), (SERVER, ZONE, NODE), (MARIADB, REPLICA_MARIADB)],
    *[(SERVER, REPLICA_SERVER), (SERVER, SUPERVISOR), (MARIADB, NODE, RANDOM_DDL), (SERVER, NODE)],
)
"""What is killed at once. They are repeated in random order."""
FAILOVERS = {"killed": MARIADB, "hung": HUNG_MARIADB, "lost": SERVER}
"""The rounds whose pauses are reported. A killed process stays away, and takes its MariaDB along, like a lost machine."""
RETRY_S = 0.05
VERDICT_S = 0.7
"""After this time without a primary, the replica has applied the log and reported its verdict."""
DDL_PAUSE_S_MAX = 4.0
"""Before each migration that computes values. The pause is random, so kills come before and after its comparison."""
REINDEX_PAUSE_S = 1.0
"""Before each series of statements that compute nothing."""
COMPUTED_S = 1.0
"""A fault is reported separately if it comes during DDL that computes values, or within this time after it."""
PAUSE_S = 0.3
"""Between two transfers of a client while the killed processes return. Otherwise the clients do not pause."""
ROLLBACK_SHARE = 0.1
TABLES = (
    "CREATE TABLE accounts (id INT PRIMARY KEY, version INT NOT NULL, cents INT NOT NULL)",
    f"INSERT INTO accounts SELECT seq, 0, {CENTS} FROM seq_0_to_{ACCOUNTS - 1}",
    f"CREATE TABLE transfers ({', '.join(f'{name} INT NOT NULL' for name in Transfer._fields)}, PRIMARY KEY (id))",
    *migrations.TABLES,
)


class Clients:
    """Threads that transfer money at the primary's address, two that run DDL there, and one that adds up at the replicas'."""

    def __init__(self, login: Login, rng: random.Random, count: int = CLIENTS) -> None:
        self.history = history.History()
        self.migrations = migrations.Migrations()
        self.hurrying = threading.Event()
        """While it is set, they do not pause."""
        self._login = login
        self._rng = rng
        self._count = count
        self._numbers = itertools.count()
        self._commits = queue.SimpleQueue[tuple[float, float]]()
        """When each acknowledged transfer started and ended."""
        self._stopping = threading.Event()
        self._migration_due_s = 0.0

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """Runs them while the block does."""
        work = [(self._login, self._transfer)] * self._count + [(self._login.at(self._login.port + 1), self._add_up)]
        work += [(self._login, self._migrate), (self._login, self._reindex)]
        with concurrent.futures.ThreadPoolExecutor(len(work)) as pool:
            threads = [pool.submit(self._repeat, *task) for task in work]
            try:
                yield
            finally:
                self._stopping.set()
        for thread in threads:
            thread.result()

    def next_commit(self, after_s: float) -> float:
        """Waits for a transfer that started after `after_s`. Returns when it was acknowledged. Raises SideError."""
        with contextlib.suppress(queue.Empty):
            while True:
                started_at_s, ended_s = self._commits.get(timeout=WAIT_S)
                if started_at_s > after_s:
                    return ended_s
        raise SideError(f"expected a commit within {WAIT_S:g} s, found none")

    def _repeat(self, login: Login, work: Callable[[Cursor], None]) -> None:
        while not self._stopping.wait(RETRY_S):
            with contextlib.suppress(pymysql.MySQLError), login.connect() as connection:
                while not self._stopping.is_set():
                    work(connection.cursor())

    def _transfer(self, cursor: Cursor) -> None:
        """Writes values that it has computed from what it read, so that an update can be lost."""
        self.hurrying.wait(PAUSE_S)
        started_at_s = time.monotonic()
        cents = self._rng.randint(-99, 99)
        cursor.execute("BEGIN")
        cursor.execute("SELECT * FROM accounts WHERE id IN (%s, %s) FOR UPDATE", self._rng.sample(range(ACCOUNTS), 2))
        source, target = read = [Account(*row) for row in cursor.fetchall()]
        self.history.reads.update(read)
        for account, change in ((source, -cents), (target, cents)):
            values = account.version + 1, account.cents + change, account.id
            cursor.execute("UPDATE accounts SET version = %s, cents = %s WHERE id = %s", values)
        transfer = Transfer(next(self._numbers), source.id, source.version, target.id, target.version, cents)
        cursor.execute(f"INSERT INTO transfers VALUES {tuple(transfer)}")
        if self._rng.random() < ROLLBACK_SHARE:
            cursor.execute("ROLLBACK")
            self.history.rolled_back += 1
            return
        self.history.sent.add(transfer)
        cursor.execute("COMMIT")
        self.history.acknowledged.add(transfer)
        self._commits.put((started_at_s, time.monotonic()))

    def add_random_column(self) -> None:
        """Runs DDL that gives other values on each server. Raises MySQLError."""
        with self._login.connect() as connection:
            self.migrations.add_column(connection.cursor(), migrations.RANDOM)

    def _migrate(self, cursor: Cursor) -> None:
        self._stopping.wait(max(self._migration_due_s - time.monotonic(), 0))
        cursor.execute("DO 0")  # after a crash, the migration is still due
        self._migration_due_s = time.monotonic() + self._rng.uniform(0, DDL_PAUSE_S_MAX)
        self.migrations.add_column(cursor, migrations.DETERMINISTIC)
        cursor.execute("ALTER TABLE accounts FORCE")

    def _reindex(self, cursor: Cursor) -> None:
        self._stopping.wait(REINDEX_PAUSE_S)
        for statement in migrations.REINDEX:
            cursor.execute(statement)

    def _add_up(self, cursor: Cursor) -> None:
        self._stopping.wait(0.1)
        cursor.execute("SELECT * FROM accounts")
        read = [Account(*row) for row in cursor.fetchall()]
        self.history.reads.update(read)
        self.history.sums.append(sum(account.cents for account in read))


class Outage(NamedTuple):
    """The result of one round."""

    pause_s: float
    """From the kill to the next commit."""
    has_computed: bool
    """Whether DDL had just computed values. The replica may then wait for the primary's files."""


async def _crash(database: Database, clients: Clients, victims: Sequence[str], rng: random.Random) -> Outage:
    """Kills `victims` under load, and starts them again.

    If the database may commit without the killed processes, they stay away until it has.
    """
    system = database.system
    (primary, replica) = await database.ready()
    status = await control.send_request(system.data_dir, "status")
    (zone, other_zone) = rng.sample("abc", 2)
    prefixes = {
        SERVER: f"mysql.server.{database.name}.{primary.server}",
        REPLICA_SERVER: f"mysql.server.{database.name}.{replica.server}",
        ZONE: f"mysql.storage.{database.name}.{zone}",
        NODE: f"mysql.storage.{database.name}.{other_zone}{rng.randint(1, 2)}",
    }
    victim_prefixes = tuple(prefixes[victim] for victim in victims if victim in prefixes)
    processes = {
        process.name: process.pid
        for process in status.processes
        if process.pid and process.name.startswith(victim_prefixes)
    }
    others = {MARIADB: primary.pid, REPLICA_MARIADB: replica.pid, SUPERVISOR: status.pid}
    clients.hurrying.set()
    await asyncio.to_thread(clients.next_commit, time.monotonic())
    await asyncio.sleep(rng.uniform(0.05, DDL_PAUSE_S_MAX / 2))
    if RANDOM_DDL in victims:
        await asyncio.to_thread(clients.add_random_column)
    for pid in (*(others[victim] for victim in victims if victim in others), *processes.values()):
        os.kill(pid, signal.SIGKILL)
    if HUNG_MARIADB in victims:
        os.kill(primary.pid, signal.SIGSTOP)
    killed_s = time.monotonic()
    has_computed = killed_s < clients.migrations.ended_s + COMPUTED_S
    committed = asyncio.create_task(asyncio.to_thread(clients.next_commit, killed_s))
    was_pending = False
    if SUPERVISOR in victims:  # it owns the embedded bus, and all processes end without it
        await _wait_for_exit(status.pid)
        await system.run("up", "--detach", "--port", str(system.port))
    else:
        if processes:
            await control.send_request(system.data_dir, "stop", list(processes))
        needs_processes = {ZONE, NODE} <= set(victims) or {SERVER, REPLICA_SERVER} <= set(victims)
        while not (needs_processes or was_pending or (await asyncio.wait([committed], timeout=VERDICT_S))[0]):
            was_pending = bool({SERVER, MARIADB} & set(victims)) and await database.is_pending(replica.server)
        if committed.done():
            clients.hurrying.clear()
        if processes:
            await control.send_request(system.data_dir, "start", list(processes), timeout_s=WAIT_S)
    await committed
    clients.hurrying.clear()
    return Outage(committed.result() - killed_s, has_computed)


async def _wait_for_exit(pid: int) -> None:
    with contextlib.suppress(ProcessLookupError), open(platform.open_process(pid), "rb") as process:  # noqa: ASYNC230
        await asyncio.to_thread(select.select, [process], [], [])


async def read_tables(database: Database) -> list[Tables]:
    """Returns the tables of each server, once it has applied what the primary has."""
    servers = await database.ready()
    # A commit of its own comes after all commits whose clients have gone.
    ((gtid,),) = await database.login.run("CREATE TABLE last (id INT)", "SELECT @@last_gtid")
    tables = []
    for login in (database.login.at(server.port) for server in servers):
        if login.port != servers[0].port:
            await login.run(f"DO MASTER_GTID_WAIT('{gtid}', {WAIT_S / 2})")
        accounts = frozenset(Account(*row) for row in await login.run("SELECT * FROM accounts"))
        transfers = frozenset(Transfer(*row) for row in await login.run("SELECT * FROM transfers"))
        tables.append(Tables(accounts, transfers, frozenset(await login.run("SELECT * FROM notes"))))
    return tables


async def measure(database: Database, kills: int, seed: int) -> dict[str, float]:
    """Runs `kills` rounds. Each starts when the database has a primary and a verified replica again."""
    rng = random.Random(seed)
    outages = defaultdict[Sequence[str], list[Outage]](list)
    clients = Clients(database.login, random.Random(seed))
    plan = [victims for _ in range(0, kills, len(ROUNDS)) for victims in rng.sample(ROUNDS, len(ROUNDS))]
    await database.login.run(*TABLES)
    with clients.running():
        for number, victims in enumerate(plan[:kills], 1):
            outages[victims].append(outage := await _crash(database, clients, victims, rng))
            label = ", ".join(victims) + (" (DDL has just computed values)" if outage.has_computed else "")
            count = len(clients.history.acknowledged)
            print(f"  {number}: {label}: next commit after {outage.pause_s:.2f} s; {count:,} so far", flush=True)
    client_history = clients.history
    servers = await read_tables(database)
    with database.login.connect() as connection:
        clients.migrations.check(connection.cursor())
    results = {
        "kills": kills,
        "migrations": clients.migrations.acknowledged,
        "acknowledged": len(client_history.acknowledged),
        "in_doubt": len(client_history.sent - client_history.acknowledged),
        "in_doubt_stored": len(servers[0].transfers - client_history.acknowledged),
        **history.judge(client_history, servers),
    }
    results["lost"] += len(clients.migrations.lost)
    kinds = {
        name: [outage for outage in outages[victim,] if not outage.has_computed] for name, victim in FAILOVERS.items()
    }
    kinds["computed"] = [outage for victim in FAILOVERS.values() for outage in outages[victim,] if outage.has_computed]
    for kind, selected in kinds.items():
        if values := [outage.pause_s for outage in selected]:
            results |= {
                f"failover_{kind}_count": len(values),
                f"failover_{kind}_p50_s": statistics.median(values),
                f"failover_{kind}_p99_s": percentile(values, 99),
            }
    return results
