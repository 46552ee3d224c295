"""The host names under which the gateway accepts requests."""

from __future__ import annotations

import contextlib
import ipaddress
import socket
from collections.abc import Mapping
from urllib.parse import urlsplit

from sixfold.gateway.problems import Problem
from sixfold.network.tls import settings as tls_settings

_HOST_CHARS_MAX = 255


class HostNames:
    """The names in the Host header that the gateway accepts."""

    def __init__(self, environment: Mapping[str, str], url: str) -> None:
        """Accepts loopback names, this machine's name, the host in `url`, and the names that `environment` adds.

        `url` is the gateway's address.
        """
        added = tls_settings.parse_names(environment)
        names = ("localhost", "127.0.0.1", "::1", socket.gethostname(), urlsplit(url).hostname or "", *added)
        self._names = frozenset(filter(None, map(_normalize, names)))

    def has(self, host: str, address: str) -> bool:
        """Whether a `Host` header names this gateway. `address` is the local address of the connection."""
        name = _without_port(host)
        if name in self._names or name == address or name.endswith(".localhost"):
            return True
        ip = _parse_address(name)
        if ip is None:
            return False
        return str(ip) in self._names or ip.is_loopback or ip.is_unspecified or ip == _parse_address(address)

    def check(self, host: str | None, address: str) -> None:
        """Raises Problem (421) if the Host header `host` does not name this gateway. A missing header is accepted."""
        if host and not self.has(host, address):
            name = _without_port(host)[:_HOST_CHARS_MAX]
            raise Problem(
                421,
                f"expected one of the gateway's own names, found {name!r} in the Host header; use the "
                f"gateway's address, or add the name to {tls_settings.NAMES} (separated by commas) where the "
                "gateway is started",
            )


def _normalize(name: str) -> str:
    """Returns a configured name as a client sends it, and an IP address in its shortest form."""
    name = name.lower().removesuffix(".")
    if (ip := _parse_address(name.strip("[]"))) is not None:
        return str(ip)
    with contextlib.suppress(UnicodeError):
        return name.encode("idna").decode()
    return name


def _without_port(host: str) -> str:
    name = host[1:].partition("]")[0] if host.startswith("[") else host.partition(":")[0]
    return name.lower().removesuffix(".")


def _parse_address(text: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    try:
        ip = ipaddress.ip_address(text)
    except ValueError:
        return None
    return getattr(ip, "ipv4_mapped", None) or ip  # a dual-stack socket reports IPv4 addresses this way
