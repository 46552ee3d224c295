"""Passes the TLS connections of the instance's programs from the agent's loopback port to a gateway that responds.

The agent does not decrypt them. A program verifies the gateway's certificate itself, so another program that takes the
port while the agent is down learns nothing. The gateway sees the instance's address.
"""

from __future__ import annotations

import select
import socket

HOST = "localhost"
"""The name that programs use. Each gateway accepts it as `Host`, and has a generated certificate for it."""
_HANDSHAKE_RECORD = b"\x16"
"""First byte of every TLS connection (RFC 8446, section 5.1)."""
_CHUNK_BYTES = 1 << 16


def is_tls(connection: socket.socket) -> bool:
    """Waits for the first byte of a connection, and leaves it there. Raises OSError."""
    return connection.recv(1, socket.MSG_PEEK) == _HANDSHAKE_RECORD


def copy_both_ways(client: socket.socket, gateway: socket.socket) -> None:
    """Returns when either side closes. Raises OSError, also if the gateway is lost; an SDK then repeats its call."""
    client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    client.settimeout(gateway.gettimeout())
    directions = {client.fileno(): (client, gateway), gateway.fileno(): (gateway, client)}
    poller = select.poll()
    for descriptor in directions:
        poller.register(descriptor, select.POLLIN)
    while True:
        for descriptor, _ in poller.poll():
            source, target = directions[descriptor]
            chunk = source.recv(_CHUNK_BYTES)
            if not chunk:
                return
            target.sendall(chunk)
