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

from sixfold.errors import SixfoldError
from sixfold.machine import platform
from sixfold_functions.deploy.balancers.servers import CHECK, Server, Status

WAIT_S_MAX = 600
CHECK_TIMEOUT_S = 5
"""Time for an instance to answer one health check."""
CONFIGURATION = "haproxy.cfg"
SOCKET = "admin.sock"
LISTEN_VARIABLE = "LISTEN_FD"
"""Tells Sixfold's HAProxy the descriptor of its listening socket."""
TIMEOUT_S = 5.0
"""Time limit of one command."""
RESPONSE_BYTES_MAX = 16 << 20
TCP_SOCKET = re.compile(r"\[?([A-Za-z0-9.:-]{1,253}?)\]?:([0-9]{1,5})")
_SERVERS_AND_BACKEND = 6
"""The types of rows that `show stat` returns: 2 for the backend plus 4 for servers."""


class HAProxyError(SixfoldError):
    """HAProxy does not respond, or its response is not the expected one."""


class BackendState(NamedTuple):
    """The state of a backend, as one HAProxy process reports it."""

    pid: int
    servers: dict[str, Status]


def render_configuration(servers: Mapping[str, Server], *, backend: str, health_path: str, drain_s: float) -> bytes:
    """Returns the configuration file for the HAProxy that Sixfold runs, with the servers in `servers`.

    A process that starts with this file has each server in its wanted state at once.
    """
    lines = [
        f"  server {name} {server.address} weight {server.weight} {CHECK}{' disabled' * (server.state != 'ready')}\n"
        for name, server in servers.items()
        if server.address and server.state != "removed"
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
  timeout check {CHECK_TIMEOUT_S}s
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


async def send_command(socket: str, command: str) -> str:
    """Sends a command to a Unix socket (a path) or a TCP socket (`HOST:PORT`). Returns the response.

    Raises HAProxyError.
    """
    try:
        async with asyncio.timeout(TIMEOUT_S):
            reader, writer = await _connect(socket)
            with contextlib.closing(writer):
                writer.write(f"{command}\n".encode())
                response = bytearray()
                while len(response) <= RESPONSE_BYTES_MAX and (chunk := await reader.read(1 << 16)):
                    response += chunk
    except OSError as error:
        reason = error.strerror or str(error) or f"nothing within {TIMEOUT_S:g} s"
        raise HAProxyError(f"HAProxy does not respond at {socket} ({reason}); check that it is running") from error
    if not response.endswith(b"\n"):
        raise HAProxyError(
            f"expected a response from HAProxy's runtime API at {socket}, found {bytes(response[:80])!r}"
        )
    return response.decode(errors="replace").strip()


async def _connect(socket: str) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    if tcp := TCP_SOCKET.fullmatch(socket):
        return await asyncio.open_connection(tcp[1], int(tcp[2]))
    with platform.open_socket_address(Path(socket)) as address:
        return await asyncio.open_unix_connection(address)


async def read(socket: str, backend: str) -> BackendState:
    """Returns the servers of a backend. Raises HAProxyError."""
    # One connection, so that both responses come from the same process.
    response = await send_command(socket, f"show info; show stat {backend} {_SERVERS_AND_BACKEND} -1")
    info, _, table = response.partition("\n# ")
    pid = re.search(r"^Pid: ([0-9]{1,10})$", info, re.MULTILINE)
    try:
        rows = {row["svname"]: row for row in csv.DictReader(table.splitlines())}
        if pid and rows.pop("BACKEND", None):  # the last row, so none is missing
            return BackendState(int(pid[1]), {name: _parse_status(row) for name, row in rows.items()})
    except KeyError, TypeError, ValueError, csv.Error:
        pass
    last = response.rpartition("\n")[2][:120]
    raise HAProxyError(f"expected the backend {backend!r} in HAProxy at {socket}, found {last!r}; check its name")


def _parse_status(row: dict[str, str]) -> Status:
    return Status(
        status=row["status"],
        address=row["addr"],
        weight=int(row["uweight"]),
        connections=int(row["scur"]) + int(row["qcur"]),
        sessions=int(row["stot"]),
    )


def list_old_processes(socket: str, pid: int, earlier: Iterable[int] = ()) -> list[int] | None:
    """Returns the pids of old HAProxy processes that are still finishing requests after a reload.

    It checks the pids in `earlier`, and those in the option `-sf` of the process `pid`. Returns None if HAProxy does
    not run on this machine.
    """
    tcp = TCP_SOCKET.fullmatch(socket)
    argv = _read_command_line(pid)
    if not argv or (tcp and not re.fullmatch(r"localhost|::1|127\.[0-9.]+", tcp[1])):
        return None
    match = re.search(r" -sf((?: [0-9]+)+)", " ".join(argv))
    candidates = {*earlier, *map(int, match[1].split() if match else ())} - {pid}
    return sorted(candidate for candidate in candidates if _read_command_line(candidate))


def _read_command_line(pid: int) -> list[str]:
    """Returns the command line of the process `pid`; empty if it has ended or is not HAProxy."""
    argv = platform.read_process_file(pid, "cmdline").decode(errors="replace").split("\0")
    return argv if "haproxy" in Path(argv[0]).name else []
