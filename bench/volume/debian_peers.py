"""The peers that come from Debian's packages."""

from __future__ import annotations

import contextlib

from sixfold_functions.shared.programs import debian

PACKAGES: dict[str, tuple[str, ...]] = {
    "etcd": ("etcd-server", "nghttp2-client"),
    "mariadb": ("mariadb-server-core", "mariadb-client-core", "mariadb-client"),
}
"""The packages of each peer: the server, and the client that loads it."""
SERVERS = {"etcd": "etcd", "mariadb": "mariadbd"}
"""The program that prints a peer's version."""


def programs(peer: str) -> debian.Programs:
    """Returns the programs of `peer`. Fetches them if they are missing. Raises PackageError."""
    return debian.fetch(peer, PACKAGES[peer])


def versions() -> dict[str, str]:
    """Returns the versions of the peers that are available."""
    versions_by_peer = {}
    for peer, server in SERVERS.items():
        with contextlib.suppress(debian.PackageError):
            versions_by_peer[f"{peer}-server"] = programs(peer).version(server)
    return versions_by_peer
