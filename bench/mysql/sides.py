"""The databases whose commits are compared: Sixfold's, two kinds of semi-synchronous MariaDB pair, and Galera."""

from __future__ import annotations

import asyncio
import contextlib
import os
import time
from collections.abc import AsyncIterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import pymysql

from bench.mysql import peers
from bench.mysql.databases import POLL_S, WAIT_S, Database, Login, free_port
from bench.runtime.sides import SideError, start_process
from sixfold_functions.mysql.engine import engine
from sixfold_functions.shared.programs import debian

_ENCRYPTED = {"innodb_encrypt_tables": "FORCE", "innodb_encrypt_log": "ON", "encrypt_binlog": "ON"}
_SEMI_SYNC = {"Rpl_semi_sync_master_status": "ON", "Rpl_semi_sync_master_no_tx": "0"}
_HAPROXY = """\
defaults
    mode tcp
    maxconn 1000
    timeout connect 10s
    timeout client 1h
    timeout server 1h
listen primary
    bind 127.0.0.1:{port}
    server primary 127.0.0.1:{server_port}
"""
_RSYNC = """\
#!/bin/sh
[ "$1" = --daemon ] && set -- "$@" --dparam=uid=0 --dparam=gid=0
exec '{rsync}' "$@"
"""
"""For root, whose rsync daemon would become a user that cannot write to the data directory."""


class Member(NamedTuple):
    """A process of a side."""

    part: str
    pid: int
    zone: str = "a"
    """Where it would run in production. The primary and its clients are in `a`."""


@dataclass(frozen=True, kw_only=True)
class Side:
    """A primary and its replicas."""

    proxy: Login
    """At the endpoint, or at HAProxy."""
    primary: Login
    replicas: Sequence[Login]
    members: Sequence[Member]
    synced_copies: Mapping[str, int]
    """How many copies each part syncs before a commit returns."""
    expected: Mapping[Login, Mapping[str, str]]
    """The settings and status variables of each server that make the side what it is called."""
    is_galera: bool = False

    def pids(self, part: str) -> list[int]:
        """Returns the processes of `part`."""
        return [member.pid for member in self.members if member.part == part]

    def cpu_s(self) -> dict[str, float]:
        """Returns the CPU time of each part since its start."""
        used_s = dict.fromkeys((member.part for member in self.members), 0.0)
        for member in self.members:
            used_s[member.part] += time.clock_gettime(~member.pid << 3 | 2)  # as clock_getcpuclockid(3)
        return used_s

    async def wait_until_synced(self) -> None:
        """Waits until the replicas have applied all commits, so that they do not work in another side's turn."""
        if self.is_galera:
            for replica in self.replicas:
                await replica.run("SET wsrep_sync_wait=1", "SELECT 1")
            return
        ((gtid,),) = await self.primary.run("SELECT @@gtid_binlog_pos")
        for replica in self.replicas:
            if await replica.run(f"SELECT MASTER_GTID_WAIT('{gtid}', {WAIT_S / 2})") != [(0,)]:
                raise SideError(f"expected the replica to apply {gtid} within {WAIT_S / 2:g} s")

    async def check(self) -> None:
        """Raises SideError unless the servers have the expected settings and status."""
        for login, expected in self.expected.items():
            actual = await _read_variables(login, expected)
            if actual != expected:
                raise SideError(f"expected {expected} at port {login.port}, found {actual}")


async def _read_variables(login: Login, names: Mapping[str, str]) -> dict[str, str]:
    rows = [*await login.run("SHOW GLOBAL VARIABLES"), *await login.run("SHOW GLOBAL STATUS")]
    return {name: value for name, value in rows if name in names}


async def _wait_for(login: Login, expected: Mapping[str, str]) -> None:
    async with asyncio.timeout(WAIT_S):
        while await _read_variables(login, expected) != expected:  # noqa: ASYNC110 (it gives no signal)
            await asyncio.sleep(POLL_S)


async def describe(database: Database) -> Side:
    """Returns Sixfold's side. It uses only SQL and the command line, so `database` may be of another revision."""
    where = "SELECT @@port, @@datadir"
    ((port, directory),) = await database.login.run(where)
    async with asyncio.timeout(WAIT_S):
        while True:  # the replicas' address leads to the primary until a replica is ready
            with contextlib.suppress(pymysql.OperationalError):  # a new replica may lack the account
                ((replica_port, replica_directory),) = await database.login.at(database.login.port + 1).run(where)
                if replica_port != port:
                    break
            await asyncio.sleep(POLL_S)
    status = await database.system.run("status")
    members = [
        *_find_server(Path(directory), "primary", "recorder", "a"),
        *_find_server(Path(replica_directory), "replica", "feed", "b"),
        Member("bus", status["pid"]),
    ]
    if database.broker_pid:
        members.append(Member("bus", database.broker_pid))
    for process in status["processes"]:
        name = process["name"]
        pid = process.get("pid")
        if name.startswith("mysql.storage."):
            members.append(Member("storage", pid, zone=name.rpartition(".")[2][0]))
        elif name.startswith("mysql.endpoint."):
            members.append(Member("proxy", pid))
        elif pid and not name.startswith("mysql.server."):
            members.append(Member("others", pid))
    primary = database.login.at(port)
    return Side(
        proxy=database.login,
        primary=primary,
        replicas=[database.login.at(replica_port)],
        members=members,
        synced_copies={"storage": 4},
        expected={primary: _ENCRYPTED | _SEMI_SYNC},
    )


def _find_server(directory: Path, part: str, parent_part: str, zone: str) -> tuple[Member, Member]:
    """Returns the MariaDB of a data directory, and the process of Sixfold that has started it."""
    pid = int((directory / "mariadb.pid").read_text())
    parent_pid = int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[1])
    return Member(part, pid, zone), Member(parent_part, parent_pid, zone)


@contextlib.asynccontextmanager
async def _haproxy(directory: Path, login: Login, environment: Mapping[str, str]) -> AsyncIterator[peers.Server]:
    programs = await asyncio.to_thread(debian.find, "haproxy", ["haproxy"])
    proxied = login.at(free_port())
    configuration = directory / "haproxy.cfg"
    configuration.write_text(_HAPROXY.format(port=proxied.port, server_port=login.port))
    command = [programs.path("haproxy"), "-db", "-f", str(configuration)]
    async with start_process(command, {**programs.environment, **environment}) as running:
        await peers.wait_until_responding(proxied, running)
        yield peers.Server(proxied, running.process.pid)


def _to_options(settings: Mapping[str, str]) -> list[str]:
    return [f"--{name}={value}" for name, value in settings.items()]


@contextlib.asynccontextmanager
async def pair(directory: Path, environment: Mapping[str, str], *, syncs_relay_log: bool) -> AsyncIterator[Side]:
    """Runs an encrypted primary that syncs each commit and waits for its replica, in the new directory `directory`.

    The replica acknowledges a commit when it is in the relay log. It does not sync what it applies, so it keeps up.
    """
    key_file = directory.with_suffix(".key")
    key_file.write_text(f"1;{os.urandom(32).hex()}\n")
    common = ("--plugin-load-add=file_key_management", f"--file-key-management-filename={key_file}")
    primary_settings = _ENCRYPTED | {
        "binlog_format": "ROW",
        "sync_binlog": "1",
        "innodb_flush_log_at_trx_commit": "1",
        "rpl_semi_sync_master_enabled": "ON",
        "rpl_semi_sync_master_wait_point": "AFTER_SYNC",
        "rpl_semi_sync_master_timeout": str(10**9),
    }
    replica_settings = _ENCRYPTED | {
        "innodb_flush_log_at_trx_commit": "2",
        "rpl_semi_sync_slave_enabled": "ON",
        "sync_relay_log": "1" if syncs_relay_log else "0",
    }
    primary_options = (
        *common,
        "--server-id=1",
        "--binlog-annotate-row-events=OFF",
        "--log-bin=binlog",
        *_to_options(primary_settings),
    )
    replica_options = (*common, "--server-id=2", *_to_options(replica_settings))
    async with (
        peers.plain(directory / "primary", *primary_options, environment=environment) as primary,
        peers.plain(directory / "replica", *replica_options, environment=environment) as replica,
        _haproxy(directory, primary.login, environment) as proxy,
    ):
        await replica.login.run(
            f"CHANGE MASTER TO MASTER_HOST='127.0.0.1', MASTER_PORT={primary.login.port}, MASTER_USER='root', "
            f"MASTER_PASSWORD='{primary.login.password}', MASTER_USE_GTID=slave_pos",
            "START SLAVE",
        )
        await _wait_for(primary.login, {"Rpl_semi_sync_master_clients": "1"})
        yield Side(
            proxy=proxy.login,
            primary=primary.login,
            replicas=[replica.login],
            members=[Member("primary", primary.pid), Member("replica", replica.pid, "b"), Member("proxy", proxy.pid)],
            synced_copies={"primary": 1, "replica": int(syncs_relay_log)},
            expected={primary.login: primary_settings | _SEMI_SYNC, replica.login: replica_settings},
        )


def _prepare_state_transfer(programs: debian.Programs, directory: Path) -> dict[str, str]:
    """Returns the environment in which a new Galera node can copy the first one's files with rsync."""
    mariadb = engine.find_programs().environment
    environment = {
        name: os.pathsep.join(filter(None, (mariadb.get(name), path))) for name, path in programs.environment.items()
    }
    if os.geteuid() == 0:
        directory.mkdir()
        (directory / "rsync").write_text(_RSYNC.format(rsync=programs.path("rsync")))
        (directory / "rsync").chmod(0o700)
        environment["PATH"] = f"{directory}{os.pathsep}{environment['PATH']}"
    return environment


@contextlib.asynccontextmanager
async def galera(directory: Path, environment: Mapping[str, str]) -> AsyncIterator[Side]:
    """Runs three Galera nodes in the new directory `directory`, without encryption and without a binlog.

    Clients use the first one, which syncs each commit. The others do not, because no commit would wait for that.
    """
    programs = await asyncio.to_thread(debian.fetch, "galera", ("galera-4", "rsync"))
    environment = {**_prepare_state_transfer(programs, directory), **environment}
    ports = {zone: free_port() for zone in "abc"}
    common = (
        *("--wsrep-on", f"--wsrep-provider={programs.root}/usr/lib/galera/libgalera_smm.so"),
        *("--binlog-format=ROW", "--innodb-autoinc-lock-mode=2"),
        "--wsrep-auto-increment-control=OFF",  # sysbench expects ids without gaps
    )
    async with contextlib.AsyncExitStack() as stack:
        nodes = list[peers.Server]()
        expected = dict[Login, Mapping[str, str]]()
        for zone, port in ports.items():
            settings = {"innodb_flush_log_at_trx_commit": "2" if nodes else "1"}
            seed = f"127.0.0.1:{ports['a']}" if nodes else ""
            addresses = (
                f"--wsrep-cluster-address=gcomm://{seed}",
                f"--wsrep-node-address=127.0.0.1:{port}",
                f"--wsrep-sst-receive-address=127.0.0.1:{port + 2}",
                f"--wsrep-provider-options=gmcast.listen_addr=tcp://127.0.0.1:{port}",
            )
            options = (*common, *addresses, *_to_options(settings))
            node = await stack.enter_async_context(peers.plain(directory / zone, *options, environment=environment))
            nodes.append(node)
            expected[node.login] = settings | {"wsrep_cluster_size": "3", "wsrep_local_state_comment": "Synced"}
        for login, variables in expected.items():
            await _wait_for(login, variables)
        first, second, third = nodes
        proxy = await stack.enter_async_context(_haproxy(directory, first.login, environment))
        yield Side(
            proxy=proxy.login,
            primary=first.login,
            replicas=[second.login, third.login],
            members=[
                Member("primary", first.pid),
                Member("replica", second.pid, "b"),
                Member("replica", third.pid, "c"),
                Member("proxy", proxy.pid),
            ],
            synced_copies={"primary": 1},
            expected=expected,
            is_galera=True,
        )
