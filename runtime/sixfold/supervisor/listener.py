"""The gateway's listening socket. The supervisor opens it, so it stays open while a gateway restarts.

Several gateways share it, so that connections are accepted while one of them is down (`gateway/server.py`).
"""

from __future__ import annotations

import contextlib
import errno
import json
import socket
from collections.abc import Iterator

from sixfold import errors
from sixfold.network import addresses

_BACKLOG = 1024
_HEALTH_TIMEOUT_S = 2.0
_HEALTH_BYTES_MAX = 64 * 1024


class PortInUseError(errors.SixfoldError):
    """Another process uses the gateway's port."""


@contextlib.contextmanager
def open_listener(host: str, port: int) -> Iterator[socket.socket]:
    """Opens a listening socket on `host` and `port`."""
    if host and not addresses.is_host(host):
        raise errors.UsageError(f"expected a host name or an IP address, found {host!r}; check --host")
    sock = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET)
    with sock:
        # Allows a restart while old connections are in TIME_WAIT. A port with a listening process is still rejected.
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            sock.bind((host, port))
            sock.listen(_BACKLOG)
        except OSError as error:
            if error.errno == errno.EADDRINUSE:
                choose = "choose another with --port, or --port 0 for any free port"
                if _is_sixfold(host, port):
                    raise PortInUseError(
                        f"port {port} on {host} is in use by another Sixfold system; {choose}, or stop the "
                        "other one with `sixfold --data-dir ITS_DIRECTORY down`"
                    ) from error
                raise PortInUseError(f"port {port} on {host} is in use by another process; {choose}") from error
            raise errors.UsageError(
                f"the gateway cannot listen on {host}:{port}: {error.strerror}; check --host"
            ) from error
        yield sock


def _is_sixfold(host: str, port: int) -> bool:
    """Whether a gateway responds on this port."""
    import http.client  # slow to import and rarely needed

    connection = http.client.HTTPConnection(host, port, timeout=_HEALTH_TIMEOUT_S)
    try:
        connection.request("GET", "/health")
        health = json.loads(connection.getresponse().read(_HEALTH_BYTES_MAX))
    except OSError, http.client.HTTPException, ValueError, RecursionError:
        return False
    finally:
        connection.close()
    return isinstance(health, dict) and health.keys() >= {"status", "bus", "processes"}


def get_local_url(listen: socket.socket, *, has_tls: bool = False) -> str:
    """The URL with which local clients reach the socket."""
    host, port = listen.getsockname()[:2]
    if host in ("0.0.0.0", "::"):  # noqa: S104 (compared, not bound)
        host = "127.0.0.1"
    scheme = "https" if has_tls else "http"
    return f"{scheme}://[{host}]:{port}" if ":" in host else f"{scheme}://{host}:{port}"
