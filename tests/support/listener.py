"""A listener that records assigned and revoked partitions."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from sixfold.bus.base import TopicPartition


class Recorder:
    """Records its calls. While `gate` is not set, calls do not return. on_assigned raises `error`."""

    def __init__(self, error: Exception | None = None) -> None:
        self.calls: list[tuple[str, frozenset[int]]] = []
        self.gate: asyncio.Event | None = None
        self.error = error
        self.revoking = asyncio.Event()
        self.returned = asyncio.Event()

    @property
    def counts(self) -> list[tuple[str, int]]:
        return [(kind, len(numbers)) for kind, numbers in self.calls]

    async def _record(self, kind: str, partitions: Sequence[TopicPartition]) -> None:
        self.calls.append((kind, frozenset(partition.partition for partition in partitions)))
        if self.gate is not None:
            await self.gate.wait()

    async def on_assigned(self, partitions: Sequence[TopicPartition]) -> None:
        if self.error is not None:
            raise self.error
        await self._record("assigned", partitions)

    async def on_revoked(self, partitions: Sequence[TopicPartition]) -> None:
        self.revoking.set()
        await self._record("revoked", partitions)
        self.returned.set()

    async def on_lost(self, partitions: Sequence[TopicPartition]) -> None:
        await self._record("lost", partitions)
