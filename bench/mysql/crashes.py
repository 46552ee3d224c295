"""`kill -9` of the parts of a database while clients transfer money, and how long commits stop."""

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

import pymysql
from pymysql.cursors import Cursor

from bench.mysql import history
from bench.mysql.databases import WAIT_S, Database, Login, percentile
from bench.mysql.history import ACCOUNTS, CENTS, Account, Tables, Transfer
from bench.runtime.sides import SideError
from sixfold.supervisor import control

CLIENTS = 32
MARIADB, SERVER, BUS_OWNER = "primary's mariadbd", "primary's process", "bus owner"
REPLICA_MARIADB, REPLICA_SERVER, ZONE, NODE = "replica's mariadbd", "replica's process", "zone", "node"
ROUNDS = (
    *[(MARIADB,), (SERVER,)] * 4,
    *[(ZONE,), (ZONE, NODE), (BUS_OWNER,), (REPLICA_SERVER, NODE)],
    *[(MARIADB, ZONE), (SERVER, ZONE), (SERVER, ZONE, NODE), (MARIADB, REPLICA_MARIADB)],
    *[(SERVER, REPLICA_SERVER), (SERVER, BUS_OWNER), (MARIADB, NODE), (SERVER, NODE)],
)
"""What is killed at once. They are repeated in random order."""
RETRY_S = 0.05
PAUSE_S = 0.3
"""Between two transfers of a client while the killed processes return. Otherwise the clients do not pause."""
_TABLES = (
    "CREATE TABLE accounts (id INT PRIMARY KEY, version INT NOT NULL, cents INT NOT NULL)",
    f"INSERT INTO accounts SELECT seq, 0, {CENTS} FROM seq_0_to_{ACCOUNTS - 1}",
    f"CREATE TABLE transfers ({', '.join(f'{name} INT NOT NULL' for name in Transfer._fields)}, PRIMARY KEY (id))",
)


class Clients:
    """Threads that transfer money at the primary's address, and one that adds it up at the replicas' address."""

    def __init__(self, login: Login, rng: random.Random) -> None:
        self.history = history.History()
        self.hurrying = threading.Event()
        """While it is set, they do not pause."""
        self._login, self._rng = login, rng
        self._numbers = itertools.count()
        self._commits = queue.SimpleQueue[tuple[float, float]]()
        """When each acknowledged transfer started and ended."""
        self._stopping = threading.Event()

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """Runs them while the block does."""
        work = [(self._login, self._transfer)] * CLIENTS + [(self._login.at(self._login.port + 1), self._add_up)]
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
        started_at_s, cents = time.monotonic(), self._rng.randint(-99, 99)
        cursor.execute("BEGIN")
        cursor.execute("SELECT * FROM accounts WHERE id IN (%s, %s) FOR UPDATE", self._rng.sample(range(ACCOUNTS), 2))
        source, target = read = [Account(*row) for row in cursor.fetchall()]
        self.history.reads.update(read)
        for account, change in ((source, -cents), (target, cents)):
            values = account.version + 1, account.cents + change, account.id
            cursor.execute("UPDATE accounts SET version = %s, cents = %s WHERE id = %s", values)
        transfer = Transfer(next(self._numbers), source.id, source.version, target.id, target.version, cents)
        cursor.execute(f"INSERT INTO transfers VALUES {tuple(transfer)}")
        self.history.sent.add(transfer)
        cursor.execute("COMMIT")
        self.history.acknowledged.add(transfer)
        self._commits.put((started_at_s, time.monotonic()))

    def _add_up(self, cursor: Cursor) -> None:
        self._stopping.wait(0.1)
        cursor.execute("SELECT * FROM accounts")
        read = [Account(*row) for row in cursor.fetchall()]
        self.history.reads.update(read)
        self.history.sums.append(sum(account.cents for account in read))


async def _crash(database: Database, clients: Clients, victims: Sequence[str], rng: random.Random) -> float:
    """Kills `victims` under load, and starts them again. Returns the seconds from the kill to the next commit.

    If the database can commit without the killed processes, they stay away until it has.
    """
    system, (primary, replica) = database.system, await database.ready()
    status, (zone, other_zone) = await control.send_request(system.data_dir, "status"), rng.sample("abc", 2)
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
    others = {MARIADB: primary.pid, REPLICA_MARIADB: replica.pid, BUS_OWNER: status.pid}
    clients.hurrying.set()
    await asyncio.to_thread(clients.next_commit, time.monotonic())
    await asyncio.sleep(rng.uniform(0.05, 0.5))
    for pid in (*(others[victim] for victim in victims if victim in others), *processes.values()):
        os.kill(pid, signal.SIGKILL)
    killed_s = time.monotonic()
    committed = asyncio.create_task(asyncio.to_thread(clients.next_commit, killed_s))
    if BUS_OWNER in victims:  # that is the supervisor, and all processes end without it
        await _wait_for_exit(status.pid)
        await system.run("up", "--detach", "--port", str(system.port))
    elif processes:
        await control.send_request(system.data_dir, "stop", list(processes))
        if not ({ZONE, NODE} <= set(victims) or {SERVER, REPLICA_SERVER} <= set(victims)):
            await committed
            clients.hurrying.clear()
        await control.send_request(system.data_dir, "start", list(processes), timeout_s=WAIT_S)
    await committed
    clients.hurrying.clear()
    return committed.result() - killed_s


async def _wait_for_exit(pid: int) -> None:
    with contextlib.suppress(ProcessLookupError), open(os.pidfd_open(pid), "rb") as process:  # noqa: ASYNC230
        await asyncio.to_thread(select.select, [process], [], [])


async def _tables(database: Database) -> list[Tables]:
    """Returns the tables of each server, once it has applied what the primary has."""
    servers = await database.ready()
    # A commit of its own comes after all commits whose clients have gone.
    ((gtid,),) = await database.login.run("CREATE TABLE last (id INT)", "SELECT @@last_gtid")
    tables = []
    for login in (database.login.at(server.port) for server in servers):
        if login.port != servers[0].port:
            await login.run(f"DO MASTER_GTID_WAIT('{gtid}', {WAIT_S / 2})")
        accounts = frozenset(Account(*row) for row in await login.run("SELECT * FROM accounts"))
        tables.append(Tables(accounts, frozenset(Transfer(*row) for row in await login.run("SELECT * FROM transfers"))))
    return tables


async def measure(database: Database, kills: int, seed: int) -> dict[str, float]:
    """Runs `kills` rounds. Each starts when the database has a primary and a replica again."""
    rng, pauses_s = random.Random(seed), defaultdict[Sequence[str], list[float]](list)
    clients = Clients(database.login, random.Random(seed))
    plan = [victims for _ in range(0, kills, len(ROUNDS)) for victims in rng.sample(ROUNDS, len(ROUNDS))]
    await database.login.run(*_TABLES)
    with clients.running():
        for number, victims in enumerate(plan[:kills], 1):
            pauses_s[victims].append(pause_s := await _crash(database, clients, victims, rng))
            count = len(clients.history.acknowledged)
            print(f"  {number}: {', '.join(victims)}: next commit after {pause_s:.2f} s; {count:,} so far", flush=True)
    client_history, servers = clients.history, await _tables(database)
    results = {
        "kills": kills,
        "acknowledged": len(client_history.acknowledged),
        "in_doubt": len(client_history.sent - client_history.acknowledged),
        "in_doubt_stored": len(servers[0].transfers - client_history.acknowledged),
        **history.judge(client_history, servers),
    }
    kinds = {"_mariadbd": pauses_s[MARIADB,], "_process": pauses_s[SERVER,]}
    for kind, values in {**kinds, "": [*itertools.chain(*kinds.values())]}.items():
        if values:
            results |= {
                f"failover{kind}_p50_s": statistics.median(values),
                f"failover{kind}_p99_s": percentile(values, 99),
            }
    return results
