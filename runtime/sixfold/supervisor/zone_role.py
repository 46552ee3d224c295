"""What the supervisor knows about its place in a system of several zones. `Capability.zone_member` decides it."""

from __future__ import annotations

import enum
import os
import socket
from collections.abc import Awaitable, Callable, Sequence
from typing import Protocol

from sixfold.network.tls import settings as tls_settings
from sixfold_events.types.zones import ZoneSyncRequested

Reconcile = Callable[[Sequence[ZoneSyncRequested]], Awaitable[list[str]]]
"""Executes requests, and returns the problems of the zone. After an error, it gets the same requests again."""


class Role(enum.Enum):
    """What a zone may do."""

    HOME = "home"
    ORDINARY = "ordinary"
    SUSPENDED = "suspended"
    """It was the home zone, and its lease has ended. Another zone may have taken over."""


class Member(Protocol):
    """This zone on the bus. It is created with the supervisor's `Process`, its host, and the URL of its gateway."""

    role: Role

    async def join(self) -> None:
        """Announces this zone, and sets `role`. Raises SixfoldError."""

    async def run(self, reconcile: Reconcile, change_role: Callable[[Role], Awaitable[None]]) -> None:
        """Follows the system until cancelled. Raises SixfoldError when another machine has taken this zone over."""

    async def leave(self) -> None:
        """Reports that this zone has stopped."""


def list_names(host: str) -> list[str]:
    """Returns the names of this machine, which listens at `host`. Other zones use the first one."""
    addresses = [] if host in ("0.0.0.0", "::") else [host]  # noqa: S104 (nothing listens here)
    return list(dict.fromkeys([*tls_settings.parse_names(os.environ), *addresses])) or [socket.gethostname()]
