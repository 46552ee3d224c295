"""Reads tables from outside their group: keeps local replicas of the changelogs, and updates them before each read.

A reader joins no group and starts no transaction, so it cannot fence the owner of a partition.
"""

from __future__ import annotations

import collections
import contextlib
import functools
import itertools
import math
from collections.abc import AsyncIterator
from typing import NamedTuple

from sixfold.bus.base import BusUnavailableError, TopicPartition
from sixfold.bus.kafka.context import ClientContext
from sixfold.bus.kafka.state import restore, store
from sixfold.concurrency.single_flight import SingleFlightLock

FILE_PREFIX = "reader-"
"""The files of group members have a dot before their number, so a reader never takes one of them."""
TRANSACTION_WAIT_S = 2.0
"""How long a read waits for an open transaction. That of a killed worker stays open until it is fenced or expires."""
_POLL_INTERVAL_S = 0.005


class _Moment(NamedTuple):
    sequence: int
    """Orders calls and updates even if the clock does not advance."""
    monotonic_s: float


_NEVER = _Moment(0, -math.inf)


class ReaderReplicas:
    """The local replicas from which one bus reads the tables of any group."""

    def __init__(self, context: ClientContext) -> None:
        self._context = context
        self._store = store.StateStore(context.data_dir, FILE_PREFIX, context.clock)
        self._locks: dict[TopicPartition, SingleFlightLock] = collections.defaultdict(
            lambda: SingleFlightLock(BusUnavailableError)
        )
        self._sequence = itertools.count(1)
        self._updated: dict[TopicPartition, _Moment] = {}
        """When the last complete update of each replica began."""
        self._abandoned: dict[TopicPartition, int] = {}
        """The first offset of a transaction that did not end in time."""

    def close(self) -> None:
        """Closes the file. The next reader on this data directory continues with its replicas."""
        self._store.close()

    async def read_row(self, group: str, log: TopicPartition, key: bytes, as_of_s: float | None = None) -> bytes | None:
        """Implements `Bus.read_row` for the changelog partition `log`."""
        async with self._open_current(group, log, as_of_s):
            return self._store.get_partition(*log).get(key)

    async def read_rows(
        self,
        group: str,
        log: TopicPartition,
        start: bytes,
        end: bytes | None,
        limit: int | None,
        as_of_s: float | None = None,
    ) -> list[tuple[bytes, bytes]]:
        """Implements `Bus.read_rows` for the changelog partition `log`."""
        async with self._open_current(group, log, as_of_s):
            return await restore.read_pages(functools.partial(self._store.read_page, *log), start, end, limit)

    @contextlib.asynccontextmanager
    async def _open_current(self, group: str, log: TopicPartition, as_of_s: float | None) -> AsyncIterator[None]:
        """Runs the `with` block while the replica of `log` has all rows that were committed before the call, or `as_of_s`.

        Concurrent calls share an update. After a cancellation, the next call continues where this one ended.
        """
        requested = next(self._sequence)
        losses = self._store.losses
        async with self._locks[log]:
            updated = self._updated.get(log, _NEVER)
            is_current = updated.sequence > requested or (as_of_s is not None and updated.monotonic_s > as_of_s)
            if not is_current:
                started = _Moment(next(self._sequence), self._context.clock.monotonic())
                await self._update(group, log, losses)
                self._updated[log] = started
            yield
            self._check_losses(log, losses)

    async def _update(self, group: str, log: TopicPartition, losses: int) -> None:
        await self._wait_for_transaction(log)
        restorer = restore.Restorer(self._context, group, self._store)
        ranges = await restorer.plan_ranges([log], {})
        # A reader runs in a user's script, where the log would go to standard output.
        progress = restore.RestoreProgress(self._context.clock, group, is_logged=False)
        try:
            await restorer.read(ranges, progress)
        finally:
            self._check_losses(log, losses)
        await restorer.sweep()

    def _check_losses(self, log: TopicPartition, losses: int) -> None:
        """Discards the replica if the disk has rejected a write. The write of another replica can include its rows."""
        if self._store.losses != losses:
            self._updated.pop(log, None)
            self._store.drop(*log)
            raise BusUnavailableError(f"cannot write the copy of {log.topic} to the local disk; free some space")

    async def _wait_for_transaction(self, log: TopicPartition) -> None:
        """Waits until the written rows are readable. Kafka acknowledges a commit before it writes the marker."""
        written = (await self._context.bus.written_offsets([log]))[log].end
        deadline_s = self._context.clock.monotonic() + TRANSACTION_WAIT_S
        while (readable := (await self._context.bus.offsets(log)).end) < written and readable != self._abandoned.get(
            log
        ):
            if self._context.clock.monotonic() >= deadline_s:
                self._abandoned[log] = readable
                return
            await self._context.clock.sleep(_POLL_INTERVAL_S)
