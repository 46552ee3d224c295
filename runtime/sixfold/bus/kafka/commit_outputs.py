"""Remembers which outputs of a failed commit Kafka has stored, so that the retry of the commit does not repeat them."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Sequence

from sixfold.bus.base import Output
from sixfold.bus.kafka.client.sender import Append, OwnershipCheck
from sixfold.bus.kafka.producer import KafkaProducer


class Outbox:
    """Publishes the outputs of one consumer's commits outside a transaction.

    A record is recognized by its identity, because equal records are different outputs.
    """

    def __init__(self, publisher: KafkaProducer) -> None:
        self._publisher = publisher
        self._failed_appends: list[Append] = []
        """The appends of failed commits. Their records in flight may still be stored."""
        self._stored: dict[int, list[Output]] = {}
        """By `id`: a stored record, once for each time that it was stored. This also keeps its id from being reused."""

    def clear(self) -> None:
        """Forgets failed commits, because their partitions are revoked."""
        self._failed_appends = []
        self._stored = {}

    @contextlib.asynccontextmanager
    async def publish(self, records: Sequence[Output], check_owned: OwnershipCheck) -> AsyncIterator[None]:
        """Publishes those of `records` that are not stored yet, then runs the rest of the commit in the block.

        If the publish or the block fails, a later call skips the records that are stored.
        """
        skipped: list[Output] = []
        appends: list[Append] = []
        if records and (self._failed_appends or self._stored):
            await self._collect_stored()
            records, skipped = self._take_stored(records)
        try:
            await self._publisher.store(records, appends, check_owned)
            yield
        except BaseException:
            self._failed_appends += appends
            self._remember(skipped)
            raise

    async def _collect_stored(self) -> None:
        await self._publisher.wait_for_in_flight(self._failed_appends)
        appends, self._failed_appends = self._failed_appends, []
        for append in appends:
            self._remember(append.records[: len(append.offsets)])

    def _remember(self, records: Sequence[Output]) -> None:
        for record in records:
            self._stored.setdefault(id(record), []).append(record)

    def _take_stored(self, records: Sequence[Output]) -> tuple[list[Output], list[Output]]:
        """Returns the records that are not stored and those that are. Forgets the latter."""
        missing = list[Output]()
        stored = list[Output]()
        for record in records:
            if copies := self._stored.get(id(record)):
                stored.append(copies.pop())
                if not copies:
                    del self._stored[id(record)]
            else:
                missing.append(record)
        return missing, stored
