"""Tells MariaDB the address of a client that connects through the endpoint.

MariaDB accepts a PROXY header only from trusted addresses: `LOCAL_SOURCE`, from which an endpoint on the server's machine
connects, and the networks that the operator names. A connection without a header works from every address.

Source: HAProxy, "The PROXY protocol", version 1; MariaDB Knowledge Base, "Proxy Protocol Support".
"""

from __future__ import annotations

import ipaddress
import socket
from collections.abc import Iterable, Sequence

from sixfold import errors
from sixfold_functions.mysql.replication import protocol

LOCAL_SOURCE = "127.6.6.6"
"""A loopback address that no client has unless it binds to it."""
LOGIN_PACKET_BYTES_MAX = 1 << 17
"""Twice the limit that MariaDB has for connection attributes."""


def parse_networks(text: str) -> list[str]:
    """Parses networks such as `10.0.1.0/24,10.0.2.7`. Raises UsageError."""
    try:
        return [str(ipaddress.ip_network(part.strip())) for part in text.split(",") if part.strip()]
    except ValueError as error:
        raise errors.UsageError(f"expected networks such as 10.0.1.0/24,10.0.2.7, but {error}") from None


def build_options(networks: Iterable[str]) -> list[str]:
    """Returns the options of a MariaDB that trusts local endpoints, and those in `networks`."""
    return [f"--proxy-protocol-networks={','.join((LOCAL_SOURCE, *networks))}"]


def choose_source(host: str) -> tuple[str, int] | None:
    """Returns the local address from which to connect to the server at the IP address `host`; None for the default."""
    try:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
            probe.connect((host, 1))  # sends nothing; the kernel only chooses a route
            is_local = probe.getsockname()[0] == host or ipaddress.ip_address(host).is_loopback
    except OSError:
        return None
    return (LOCAL_SOURCE, 0) if is_local else None


def is_trusted(source: str, networks: Sequence[str]) -> bool:
    """Whether a server that was started with `networks` accepts a header from the IP address `source`."""
    address = ipaddress.ip_address(source)
    return source == LOCAL_SOURCE or any(address in ipaddress.ip_network(network) for network in networks)


def build_header(client: tuple[str, int], endpoint: tuple[str, int]) -> bytes:
    """Returns the header for a connection from `client` to `endpoint`."""
    family = "TCP6" if ":" in client[0] else "TCP4"
    client_host, endpoint_host = (host.partition("%")[0] for host in (client[0], endpoint[0]))  # without IPv6's zone
    return f"PROXY {family} {client_host} {endpoint_host} {client[1]} {endpoint[1]}\r\n".encode()


class LoginFilter:
    """Checks that a client sends only small MySQL packets until it starts TLS or sends its first command. Does no I/O.

    The server trusts the endpoint's connection, so nothing else may reach it during the login.
    """

    def __init__(self) -> None:
        self.is_finished = False
        """Whether the login is over. Further data needs no check."""
        self._buffer = bytearray()
        self._is_first_packet = True

    def add(self, data: bytes) -> bytes:
        """Adds data from the client, and returns what may be forwarded now. Raises ValueError."""
        buffer = self._buffer
        end = 0
        buffer += data
        while not self.is_finished and len(buffer) >= end + 4:
            length = int.from_bytes(buffer[end : end + 3], "little")
            sequence = buffer[end + 3]
            if sequence == 0 and not self._is_first_packet:
                self.is_finished = True
            elif length > LOGIN_PACKET_BYTES_MAX:
                raise ValueError(f"expected a login packet of at most {LOGIN_PACKET_BYTES_MAX:,} bytes")
            elif len(buffer) < end + 4 + length:
                break
            else:
                capabilities = int.from_bytes(buffer[end + 4 : end + 4 + min(length, 2)], "little")
                self.is_finished = self._is_first_packet and bool(capabilities & protocol.CLIENT_SSL)
                self._is_first_packet = False
                end += 4 + length
        ready = bytes(buffer if self.is_finished else buffer[:end])
        del buffer[: len(ready)]
        return ready
