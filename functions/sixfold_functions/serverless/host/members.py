"""The names of a function's workers in its consumer group, and the removal of those that were killed.

Kafka reserves the partitions of a killed member until its session times out, and delays each rebalance until then. The
host knows at once that a worker has ended, so it removes the member itself. On the embedded log, workers have no names, so that
they leave the group with their connection.
"""

from __future__ import annotations

import asyncio

from sixfold.bus import supports_static_membership
from sixfold.process import Process
from sixfold.supervisor import startup_values


class Members:
    """The members that this host has in the consumer group of one function."""

    def __init__(self, process: Process, group: str, host_id: str) -> None:
        self._bus = process.require_bus()
        self._group = group
        self._prefix = f"released.{host_id}."
        self._ended = [self._prefix]
        """Prefixes of members that may be left in the group; at first, those of an earlier process of this host."""
        self._removing = asyncio.Lock()

    def build_startup_values(self, slot: int) -> dict[startup_values.Key, str]:
        """Returns the values that give the worker with the number `slot` its name in the group."""
        return {startup_values.Key.MEMBER: self._format_name(slot)} if supports_static_membership(self._bus.url) else {}

    def _format_name(self, slot: int) -> str:
        return f"{self._prefix}{slot}.worker"

    def mark_ended(self, slot: int) -> None:
        self._ended.append(self._format_name(slot))

    async def remove_ended(self) -> None:
        """Removes the members that have ended. Call it before each start of a worker. Raises BusError."""
        async with self._removing:
            while self._ended:
                await self._bus.remove_members(self._group, self._ended[0])
                del self._ended[0]
