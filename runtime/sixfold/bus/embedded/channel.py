"""The `Channel` of the embedded bus: a consumer of one partition, and writes that do not wait for the disk."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from types import TracebackType
from typing import Self

import msgspec
import structlog

from sixfold import errors
from sixfold.bus.base import BusUnavailableError, Consumer, NewRecord, Record, TopicPartition
from sixfold.bus.embedded.topic_cache import TopicCache

RECORDS_MAX = 500
"""Maximum records that `receive` returns."""
RETRY_S = 0.1
"""Delay before `send` tries again while the bus is unavailable."""


class EmbeddedChannel:
    """Reads one partition and writes to any. Implements `Channel`."""

    def __init__(
        self, topic_cache: TopicCache, consumer: Consumer, partition: TopicPartition, offset: int | None
    ) -> None:
        """`consumer` is not open yet, and starts at the end of `partition`."""
        self._topic_cache = topic_cache
        self._consumer = consumer
        self._partition = partition
        self._offset = offset
        self._records: list[Record] = []
        """Records that `receive` has not returned yet. They stay here if it is cancelled or fails."""
        self._unsent: dict[tuple[str, int | None], NewRecord] = {}
        """The newest record that `send` got for each topic and partition, until it is written."""
        self._sender: asyncio.Task[None] | None = None
        self._is_closing = False

    async def __aenter__(self) -> Self:
        start, end = await self._topic_cache.offsets(self._partition)
        await self._consumer.__aenter__()
        if self._offset is not None:
            await self._consumer.seek(self._partition, self._offset if start <= self._offset <= end else start)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._is_closing = True
        try:
            await self._consumer.__aexit__(kind, error, trace)
        finally:
            if self._sender is not None and not self._sender.done():
                await self._sender

    async def receive(self, *, wait_s: float, count: int = 1) -> list[Record]:
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + wait_s
        while len(self._records) < min(count, RECORDS_MAX):
            fetched = await self._consumer.fetch(
                records_max=RECORDS_MAX - len(self._records), wait_s=deadline_s - loop.time()
            )
            if not fetched:
                break
            self._records += fetched[self._partition]
        records, self._records = self._records, []
        return records

    async def store(self, records: Sequence[NewRecord], partitions: Sequence[int]) -> None:
        copies = [msgspec.structs.replace(record, partition=number) for number in partitions for record in records]
        await self._topic_cache.write(copies, durable=False)

    async def send(self, record: NewRecord) -> None:
        self._unsent[record.topic, record.partition] = record
        if self._sender is None or self._sender.done():
            self._sender = asyncio.create_task(self._write_unsent(), name="channel sends")

    async def _write_unsent(self) -> None:
        while self._unsent:
            destination = next(iter(self._unsent))
            record = self._unsent.pop(destination)
            try:
                await self._topic_cache.write([record], durable=False)
            except BusUnavailableError:
                if self._is_closing:
                    return
                self._unsent.setdefault(destination, record)
                await asyncio.sleep(RETRY_S)
            except errors.SixfoldError as error:
                structlog.get_logger(__name__).warning(
                    "a record sent without acknowledgement was not stored",
                    action="bus.channel.rejected",
                    error=str(error),
                )
