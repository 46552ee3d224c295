"""The settings of a load balancer, which the catalog stores."""

from __future__ import annotations

import re
from pathlib import Path

import msgspec

from sixfold.errors import UsageError
from sixfold.files import private_files
from sixfold.files.lock import FileLock
from sixfold_functions.deploy.balancers import haproxy, servers
from sixfold_functions.deploy.entries import normalize_ip_address

_PATH = re.compile(r"/[A-Za-z0-9._~/?=&%-]{0,200}")


class Balancer(msgspec.Struct, frozen=True, kw_only=True, rename="camel"):
    """The settings of a load balancer, which is one backend in HAProxy. Raises UsageError if they are invalid."""

    name: str
    id: str
    """Differs from the id of an earlier balancer with this name."""
    backend: str
    instance_port: int
    socket: str = ""
    """The runtime API of the user's HAProxy: a path or `HOST:PORT`. Empty if Sixfold runs HAProxy."""
    host: str = "127.0.0.1"
    port: int = 8080
    """Sixfold's HAProxy listens on `host` and this port."""
    health_path: str = "/"
    drain_s: float = 60.0
    """Longest wait for the open requests of a blocked instance to finish."""
    health_s: float = 60.0
    """Longest wait for an instance to become healthy."""

    def __post_init__(self) -> None:
        name = "1 to 100 letters, digits or . _ -"
        port = "1 to 65535"
        seconds = f"more than 0 and at most {haproxy.WAIT_S_MAX} seconds"
        tcp = haproxy.TCP_SOCKET.fullmatch(self.socket)
        reachable = 0 < int(tcp[2]) < 65536 if tcp else self.socket[:1] in ("", "/")
        for label, value, valid, expected in (
            ("the name", self.name, servers.NAME.fullmatch(self.name), name),
            ("the backend", self.backend, servers.NAME.fullmatch(self.backend), name),
            ("the socket", self.socket, reachable, "an absolute path or HOST:PORT"),
            ("the host", self.host, normalize_ip_address(self.host), "an IP address"),
            ("the port", self.port, 0 < self.port < 65536, port),
            ("the instance port", self.instance_port, 0 < self.instance_port < 65536, port),
            ("the health path", self.health_path, _PATH.fullmatch(self.health_path), "a URL's path such as /health"),
            ("the drain limit", self.drain_s, 0 < self.drain_s <= haproxy.WAIT_S_MAX, seconds),
            ("the health limit", self.health_s, 0 < self.health_s <= haproxy.WAIT_S_MAX, seconds),
        ):
            if not valid:
                raise UsageError(f"{label} is {value!r:.120}; expected {expected}")

    @property
    def url(self) -> str:
        """The URL of the HAProxy that Sixfold runs; empty if the user runs their own HAProxy."""
        return "" if self.socket else f"http://{format_endpoint(self.host, self.port)}"

    def directory(self, data_dir: Path) -> Path:
        """Returns the directory of Sixfold's HAProxy."""
        return data_dir.absolute() / "deploy" / "balancers" / self.name

    def get_socket_address(self, data_dir: Path) -> str:
        """Returns the address of the socket on which this balancer's HAProxy accepts commands (its runtime API)."""
        return self.socket or str(self.directory(data_dir) / haproxy.SOCKET)

    def lock(self, data_dir: Path) -> FileLock:
        """Returns the lock that blocks changes to the load balancer while Sixfold starts an HAProxy process.

        Without the lock, a change could be lost: it could go to the old process after the new one has read the
        configuration.
        """
        private_files.make_directory(self.directory(data_dir))
        return FileLock(self.directory(data_dir) / "lock")

    async def read(self, data_dir: Path) -> haproxy.BackendState:
        """Asks HAProxy for the servers of this load balancer, and returns them. Raises HAProxyError."""
        return await haproxy.read(self.get_socket_address(data_dir), self.backend)


def format_endpoint(address: str, port: int) -> str:
    """Returns `IP:PORT` as HAProxy writes it."""
    return f"[{address}]:{port}" if ":" in address else f"{address}:{port}"
