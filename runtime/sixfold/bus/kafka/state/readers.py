"""Reads tables from outside their group: keeps local replicas of the changelogs, and updates them before each read.

A reader joins no group and starts no transaction, so it cannot fence the owner of a partition.
"""

from __future__ import annotations

import asyncio
import collections
import itertools
from collections.abc import Callable
from pathlib import Path

from sixfold import clock as clocks
from sixfold.bus.base import Bus, BusUnavailableError, TopicPartition
from sixfold.bus.kafka.state import restore, store

FILE_PREFIX = "reader-"
"""The files of group members have a dot before their number, so a reader never takes one of them."""
TRANSACTION_WAIT_S = 2.0
"""How long a read waits for an open transaction. That of a killed worker stays open until it is fenced or expires."""
_POLL_INTERVAL_S = 0.005


class ReaderReplicas:
    """The local replicas from which one bus reads the tables of any group."""

    def __init__(
        self,
        bus: Bus,
        clock: clocks.Clock,
        data_dir: Path,
        create_restorer: Callable[[str, store.StateStore], restore.Restorer],
    ) -> None:
        self.store = store.StateStore(data_dir, FILE_PREFIX, clock)
        self._bus = bus
        self._clock = clock
        self._create_restorer = create_restorer
        self._locks: dict[TopicPartition, asyncio.Lock] = collections.defaultdict(asyncio.Lock)
        self._sequence = itertools.count(1)
        self._updated: dict[TopicPartition, int] = {}
        """The sequence number at which the last complete update of each replica began."""
        self._abandoned: dict[TopicPartition, int] = {}
        """The first offset of a transaction that did not end in time."""

    async def catch_up(self, group: str, log: TopicPartition) -> None:
        """Returns when the replica of `log` has all rows that were committed before the call.

        Concurrent calls share an update. After a cancellation, the next call continues where this one ended.
        """
        requested = next(self._sequence)
        async with self._locks[log]:
            if self._updated.get(log, 0) > requested:
                return
            began, losses = next(self._sequence), self.store.losses
            await self._wait_for_transaction(log)
            restorer = self._create_restorer(group, self.store)
            ranges = await restorer.plan_ranges([log], {})
            progress = restore.RestoreProgress(self._clock, group)
            await restorer.read(ranges, progress)
            progress.finish()
            await restorer.sweep()
            if self.store.losses != losses:
                self.store.drop(*log)
                raise BusUnavailableError(f"cannot write the copy of {log.topic} to the local disk; free some space")
            self._updated[log] = began

    async def _wait_for_transaction(self, log: TopicPartition) -> None:
        """Waits until the written rows are readable. Kafka acknowledges a commit before it writes the marker."""
        written = (await self._bus.written_offsets([log]))[log].end
        deadline_s = self._clock.monotonic() + TRANSACTION_WAIT_S
        while (readable := (await self._bus.offsets(log)).end) < written and readable != self._abandoned.get(log):
            if self._clock.monotonic() >= deadline_s:
                self._abandoned[log] = readable
                return
            await self._clock.sleep(_POLL_INTERVAL_S)
