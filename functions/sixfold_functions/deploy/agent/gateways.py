"""The gateways that an agent can use: that of `--gateway`, and those of all zones, which it learns from its polls.

A lost zone drops packets and closes no connection. So if there is more than one address, short timeouts apply.
"""

from __future__ import annotations

import json
import socket
import urllib.parse
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from sixfold.machine import platform
from sixfold_functions.deploy.agent.settings import Settings

FILE = "gateways.json"
"""In the agent's data directory. It has `ZoneGateways` by the value of `--gateway`."""
CONNECT_TIMEOUT_S = 2.0
PEER_TIMEOUT_S = 4
"""A connection fails if the gateway's machine acknowledges nothing for this time. A slow gateway is no reason."""


class ZoneGateways(NamedTuple):
    """What an agent knows about the zones."""

    urls: list[str]
    is_relayed: bool
    """Whether programs reach the gateways through `relay.py`."""


def read_zone_gateways(settings: Settings) -> ZoneGateways:
    """Returns no gateways if the file is missing or damaged, or is from another system. The next poll replaces it."""
    try:
        urls, is_relayed = json.loads(Path(settings.directory, FILE).read_bytes())[settings.gateway]
        return ZoneGateways([str(url) for url in urls], bool(is_relayed))
    except OSError, LookupError, TypeError, ValueError:
        return ZoneGateways([], False)


class Connector:
    """Connects to the addresses of gateways. Threads may share it."""

    def __init__(self) -> None:
        self._unreachable: set[tuple[str, int]] = set()
        """The addresses to which the last attempt has failed. They are tried last."""

    def connect_each(self, urls: list[str], timeout_s: float) -> Iterator[tuple[str, socket.socket]]:
        """Yields each reachable address of `urls` as its URL and a TCP connection. Raises OSError after the last."""
        failure: Exception | None = None
        url_by_address: dict[tuple[str, int], str] = {}
        for url in urls:
            try:
                url_by_address |= {address: url for address in _resolve(url) if address not in url_by_address}
            except (OSError, ValueError) as error:
                failure = error
        has_alternative = len(url_by_address) > 1
        for address in sorted(url_by_address, key=self._unreachable.__contains__):
            try:
                connection = socket.create_connection(address, CONNECT_TIMEOUT_S if has_alternative else timeout_s)
            except OSError as error:
                failure = error
                self._unreachable.add(address)
                continue
            self._unreachable.discard(address)
            connection.settimeout(timeout_s)
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            if has_alternative:
                platform.set_keepalive(connection, idle_s=PEER_TIMEOUT_S // 2, timeout_s=PEER_TIMEOUT_S)
            yield url_by_address[address], connection
        raise ConnectionError(failure)


def _resolve(url: str) -> list[tuple[str, int]]:
    parts = urllib.parse.urlsplit(url)
    port = parts.port or (443 if parts.scheme == "https" else 80)
    results = socket.getaddrinfo(parts.hostname or "", port, type=socket.SOCK_STREAM)
    return [(str(address[0]), port) for *_, address in results]
