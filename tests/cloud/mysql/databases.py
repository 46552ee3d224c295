"""A running system with databases, used through the command line and a real driver."""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import itertools
import os
import secrets
import signal
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pymysql
from tests.framework.cli import commands
from tests.support import forked
from tests.support.timeouts import HANG_TIMEOUT_S
from tests.support.tree import run_detached
from tests.support.waiting import eventually_sync

from sixfold import bus
from sixfold.catalog import load_catalog
from sixfold.machine import platform
from sixfold.process import Process
from sixfold_functions.mysql import accounts, keys, topics
from sixfold_functions.mysql.cli import creation
from sixfold_functions.mysql.engine import engine

UP_OPTIONS = ["--only=mysql", *(f"--without=volume.{name}" for name in ("storage", "writer", "backup"))]
"""Options of `sixfold up` for a system with what databases need."""
WAITING = "SELECT 1 FROM information_schema.processlist WHERE state LIKE 'Waiting for semi-sync ACK%'"


def free_port() -> str:
    """The first of three free ports, below those that the kernel gives out."""
    while True:
        with contextlib.suppress(Exception):
            return str(creation.find_free_port("127.0.0.1", [], 10_000 + secrets.randbelow(20_000)))


class Database:
    """A database in `sixfold`. `access` is the JSON that the command which made it printed."""

    def __init__(self, sixfold: commands.Sixfold, access: dict[str, Any]) -> None:
        self.sixfold = sixfold
        self.access = access
        self.name: str = access["name"]

    def connect(self, *, port: int = 0, **options: Any) -> pymysql.Connection[Any]:
        """A connection of the user `admin` with autocommit; by default to the primary's address."""
        access = self.access
        return pymysql.connect(
            host=access["host"],
            port=port or access["port"],
            user=access["user"],
            password=Path(access["password_file"]).read_text(),
            database=access["schema"],
            **{"autocommit": True, "read_timeout": HANG_TIMEOUT_S, **options},
        )

    def connect_as_operator(self, server: str) -> pymysql.Connection[Any]:
        """A connection with all privileges at the socket of `server`."""

        async def derive_password() -> str:
            data_dir = self.sixfold.data_dir
            async with bus.open_bus("embedded:", data_dir=data_dir) as event_bus:
                process = Process(name="cli", data_dir=data_dir, registry=load_catalog().registry, bus=event_bus)
                database = await topics.load_definition(process, self.name)
                return (await keys.unlock(process, database, wait=False)).derive_password(accounts.OPERATOR)

        path = self.sixfold.data_dir / "mysql" / self.name / "servers" / server / "data" / engine.SOCKET
        with platform.open_socket_address(path) as address:
            password = asyncio.run(derive_password())
            return pymysql.connect(unix_socket=address, user=accounts.OPERATOR, password=password, autocommit=True)

    def run(self, *statements: str, port: int = 0) -> list[tuple[Any, ...]]:
        """Runs statements on a new connection. Returns the rows of the last one."""
        with self.connect(port=port) as connection, connection.cursor() as cursor:
            for statement in statements:
                cursor.execute(statement)
            return list(cursor.fetchall())

    def servers(self) -> dict[str, dict[str, Any]]:
        return {server["server"]: server for server in self.sixfold.json("mysql", "status", self.name)["servers"]}

    def wait_until_synced(self) -> dict[str, dict[str, Any]]:
        """Waits until there is a primary, and all other servers are verified replicas that have what it has now."""
        servers: dict[str, dict[str, Any]] = {}

        def is_synced() -> bool:
            servers.update(self.servers())
            roles = sorted(server["role"] for server in servers.values())
            if roles != ["primary", *["replica"] * (len(roles) - 1)]:
                return False
            with contextlib.suppress(pymysql.OperationalError):
                last = self.run("SELECT @@gtid_binlog_pos")[0][0]
                compared = max(
                    server["compared_sequence"] for server in servers.values() if server["role"] == "primary"
                )
                return last.endswith(f"-{compared}") and all(
                    (server["gtid"], server["verdict"]) == (last, "verified")
                    and os.path.exists(f"/proc/{server['pid']}")
                    for server in servers.values()
                )
            return False

        eventually_sync(is_synced, f"all servers of {self.name} are level")
        return servers

    def wait_until_healthy(self) -> None:
        """Waits until all processes of the database run, all storage nodes count, and all servers are level."""

        def are_processes_running() -> bool:
            processes = self.sixfold.json("status")["processes"]
            return all(
                process["state"] == "running" for process in processes if self.name in process["name"].split(".")
            )

        def are_nodes_up() -> bool:
            nodes = self.sixfold.json("mysql", "status", self.name)["volume"]["nodes"]
            return all(node["state"] == "up" for node in nodes)

        eventually_sync(are_processes_running, f"all processes of {self.name} run")
        eventually_sync(are_nodes_up, f"all storage nodes of {self.name} are up")
        self.wait_until_synced()

    def primary(self) -> dict[str, Any]:
        """The primary's report, once all servers are level."""
        return next(server for server in self.wait_until_synced().values() if server["role"] == "primary")

    def replica(self) -> dict[str, Any]:
        """The first replica's report, once all servers are level."""
        return next(server for server in self.wait_until_synced().values() if server["role"] == "replica")

    def signal(self, prefix: str, signal_number: signal.Signals = signal.SIGKILL) -> None:
        """Sends a signal to the system's processes whose names start with `prefix`."""
        pids = [
            process["pid"] for process in self.sixfold.json("status")["processes"] if process["name"].startswith(prefix)
        ]
        assert pids, prefix
        for pid in pids:
            os.kill(pid, signal_number)


def query(connection: pymysql.Connection[Any], statement: str) -> list[tuple[Any, ...]]:
    with connection.cursor() as cursor:
        cursor.execute(statement)
        return list(cursor.fetchall())


def is_closed(connection: pymysql.Connection[Any]) -> bool:
    """Asks in a new thread. After a failed write, `ssl` repeats its error in that thread's next read of any connection."""
    try:
        with concurrent.futures.ThreadPoolExecutor() as pool:
            pool.submit(query, connection, "SELECT 1").result()
    except pymysql.OperationalError, pymysql.InterfaceError:
        return True
    return False


def up(sixfold: commands.Sixfold, name: str, *args: str) -> Database:
    """Makes a database. It is patient with its primary, because the machine may be overloaded."""
    small = ("--buffer-pool-mb", "32", "--failover-ms", "5000", "--port", free_port())
    return Database(sixfold, sixfold.json("mysql", "create", name, *small, *args))


@contextlib.contextmanager
def system(directory: Path, *args: str) -> Iterator[commands.Sixfold]:
    """Runs a system with what databases need. `args` are further options of `sixfold up`."""
    with run_detached(commands.Sixfold(directory / "data"), *UP_OPTIONS, *args) as sixfold:
        yield sixfold


def shell(sixfold: commands.Sixfold, script: str, directory: Path | None = None) -> str:
    """What a script of the documentation prints."""
    return forked.run_script(script, sixfold.environment, directory, ["--data-dir", str(sixfold.data_dir)])


def files_with(secret: bytes, directory: Path) -> Iterator[str]:
    """The names of the files below `directory` that contain `secret`."""
    for path in directory.rglob("*"):
        with contextlib.suppress(FileNotFoundError):
            if path.is_file() and secret in path.read_bytes():
                yield path.name


@contextlib.contextmanager
def writing(
    connect: Callable[[], pymysql.Connection[Any]], table: str, acknowledged: list[int], pause_s: float = 0
) -> Iterator[Callable[[], None]]:
    """Four clients insert rows. Yields a function that waits for more commits."""
    numbers = itertools.count(max(acknowledged, default=0) + 1000)
    stopping = threading.Event()

    def write() -> None:
        while not stopping.wait(pause_s):
            with contextlib.suppress(pymysql.MySQLError), connect() as connection:
                while not stopping.wait(pause_s):
                    connection.cursor().execute(f"INSERT INTO {table} (id) VALUES ({(number := next(numbers))})")
                    acknowledged.append(number)

    def wait_for_commits() -> None:
        count = len(acknowledged) + 50
        eventually_sync(lambda: len(acknowledged) > count, "commits go on")

    with concurrent.futures.ThreadPoolExecutor() as pool:
        clients = [pool.submit(write) for _ in range(4)]
        try:
            wait_for_commits()
            yield wait_for_commits
        finally:
            stopping.set()
    for client in clients:
        client.result()
