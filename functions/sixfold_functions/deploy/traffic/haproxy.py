"""HAProxy's configuration file, and a client of its runtime API.

Source: HAProxy 2.6, management guide, "Unix socket commands".
"""

from __future__ import annotations

import asyncio
import contextlib
import csv
import re
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import NamedTuple

from sixfold import platform
from sixfold.errors import SixfoldError
from sixfold_functions.deploy.traffic.servers import CHECK, Server, Status

WAIT_S_MAX = 600
CHECK_S = 5
"""Time for an instance to answer one health check."""
CONFIGURATION, SOCKET = "haproxy.cfg", "admin.sock"
LISTEN_VARIABLE = "LISTEN_FD"
"""Tells Sixfold's HAProxy the descriptor of its listening socket."""
TIMEOUT_S = 5.0
"""Time limit of one command."""
ANSWER_BYTES_MAX = 16 << 20
TCP_SOCKET = re.compile(r"\[?([A-Za-z0-9.:-]{1,253}?)\]?:([0-9]{1,5})")
_SERVERS_AND_BACKEND = 6
"""The types of rows that `show stat` returns: 2 for the backend plus 4 for servers."""


class HAProxyError(SixfoldError):
    """HAProxy does not answer, or its answer is not the expected one."""


class Reading(NamedTuple):
    """The state of a backend, as one HAProxy process reports it."""

    pid: int
    servers: dict[str, Status]


def configuration(wanted: Mapping[str, Server], *, backend: str, health_path: str, drain_s: float) -> bytes:
    """Returns the configuration file for the HAProxy that Sixfold runs, with the servers in `wanted`.

    A process that starts with this file has each server in its wanted state at once.
    """
    lines = [
        f"  server {name} {each.address} weight {each.weight} {CHECK}{' disabled' * (each.state != 'ready')}\n"
        for name, each in wanted.items()
        if each.address and each.state != "removed"
    ]
    return f"""\
# Sixfold writes this file and replaces it at each change.
global
  stats socket unix@{SOCKET} mode 600 level admin
  hard-stop-after {round(drain_s * 1000)}ms

defaults
  mode http
  # Only a request that no server has got goes to another one. Other retries could run it twice.
  retries 3
  retry-on conn-failure
  option redispatch 1
  # Without this, a reload closes idle connections while their clients send the next request.
  option idle-close-on-response
  option forwardfor
  timeout connect 5s
  timeout check {CHECK_S}s
  timeout http-request 30s
  timeout http-keep-alive 10s
  timeout client {WAIT_S_MAX}s
  timeout server {WAIT_S_MAX}s

listen {backend}
  bind "fd@${{{LISTEN_VARIABLE}}}"
  balance roundrobin
  option httpchk
  http-check send meth GET uri {health_path} ver HTTP/1.1 hdr Host localhost
{"".join(lines)}""".encode()


async def ask(socket: str, command: str) -> str:
    """Sends a command to a Unix socket (a path) or a TCP socket (`HOST:PORT`). Returns the answer.

    Raises HAProxyError.
    """
    try:
        async with asyncio.timeout(TIMEOUT_S):
            reader, writer = await _connect(socket)
            with contextlib.closing(writer):
                writer.write(f"{command}\n".encode())
                answer = bytearray()
                while len(answer) <= ANSWER_BYTES_MAX and (more := await reader.read(1 << 16)):
                    answer += more
    except OSError as error:
        reason = error.strerror or str(error) or f"nothing within {TIMEOUT_S:g} s"
        raise HAProxyError(f"HAProxy does not answer at {socket} ({reason}); check that it is running") from error
    if not answer.endswith(b"\n"):
        raise HAProxyError(f"expected an answer of HAProxy's runtime API at {socket}, found {bytes(answer[:80])!r}")
    return answer.decode(errors="replace").strip()


async def _connect(socket: str) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    if tcp := TCP_SOCKET.fullmatch(socket):
        return await asyncio.open_connection(tcp[1], int(tcp[2]))
    with platform.socket_address(Path(socket)) as address:
        return await asyncio.open_unix_connection(address)


async def read(socket: str, backend: str) -> Reading:
    """Returns the servers of a backend. Raises HAProxyError."""
    # One connection, so that both answers come from the same process.
    answer = await ask(socket, f"show info; show stat {backend} {_SERVERS_AND_BACKEND} -1")
    info, _, table = answer.partition("\n# ")
    pid = re.search(r"^Pid: ([0-9]{1,10})$", info, re.MULTILINE)
    try:
        rows = {row["svname"]: row for row in csv.DictReader(table.splitlines())}
        if pid and rows.pop("BACKEND", None):  # the last row, so none is missing
            return Reading(int(pid[1]), {name: _status(row) for name, row in rows.items()})
    except (KeyError, TypeError, ValueError, csv.Error):
        pass
    last = answer.rpartition("\n")[2][:120]
    raise HAProxyError(f"expected the backend {backend!r} in HAProxy at {socket}, found {last!r}; check its name")


def _status(row: dict[str, str]) -> Status:
    return Status(
        status=row["status"],
        address=row["addr"],
        weight=int(row["uweight"]),
        connections=int(row["scur"]) + int(row["qcur"]),
        sessions=int(row["stot"]),
    )


def old_processes(socket: str, pid: int, earlier: Iterable[int] = ()) -> list[int] | None:
    """Returns the pids of old HAProxy processes that are still finishing requests after a reload.

    It checks the pids in `earlier`, and those in the option `-sf` of the process `pid`. Returns None if HAProxy does
    not run on this machine.
    """
    tcp, words = TCP_SOCKET.fullmatch(socket), _command_of(pid)
    if not words or (tcp and not re.fullmatch(r"localhost|::1|127\.[0-9.]+", tcp[1])):
        return None
    named = re.search(r" -sf((?: [0-9]+)+)", " ".join(words))
    candidates = {*earlier, *map(int, named[1].split() if named else ())} - {pid}
    return sorted(each for each in candidates if _command_of(each))


def _command_of(pid: int) -> list[str]:
    """Returns the command line of the process `pid`; empty if it has ended or is not HAProxy."""
    words = platform.read_process_file(pid, "cmdline").decode(errors="replace").split("\0")
    return words if "haproxy" in Path(words[0]).name else []
