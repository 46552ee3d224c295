"""The services of a volume use the topics that they declare."""

from __future__ import annotations

import asyncio
import dataclasses
from collections.abc import Sequence
from typing import Any

from tests.cloud.volume.in_process_cluster import InProcessVolume

from sixfold.bus.base import Bus, NewRecord, TopicPartition
from sixfold_functions.volume import handlers


class TopicRecorder:
    """A bus that records which topics a service reads and writes."""

    def __init__(self, bus: Bus) -> None:
        self._bus = bus
        self.reads: set[str] = set()
        self.writes: set[str] = set()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._bus, name)

    async def publish(self, records: Sequence[NewRecord]) -> Any:
        self.writes.update(record.topic for record in records)
        return await self._bus.publish(records)

    def assign(self, partitions: Sequence[TopicPartition], **options: Any) -> Any:
        self.reads.update(partition.topic for partition in partitions)
        return self._bus.assign(partitions, **options)

    def channel(self, partition: TopicPartition, offset: int | None = None) -> Any:
        self.reads.add(partition.topic)
        channel: Any = self._bus.channel(partition, offset)
        store = channel.store
        send = channel.send

        async def record_and_store(records: Sequence[NewRecord], partitions: Sequence[int]) -> None:
            self.writes.update(record.topic for record in records)
            await store(records, partitions)

        async def record_and_send(record: NewRecord) -> None:
            self.writes.add(record.topic)
            await send(record)

        channel.store = record_and_store
        channel.send = record_and_send
        return channel


async def test_the_services_use_only_the_topics_that_they_declare(volume: InProcessVolume) -> None:
    await volume.stop("a1", "b1", "c1")  # so that the append needs the recorded node
    options = {handlers.store.name: {"node": "a1"}}
    services = (handlers.store, handlers.write, handlers.back_up)
    recorders: dict[str, Any] = {service.name: TopicRecorder(volume.bus) for service in services}
    stopping = asyncio.Event()
    async with asyncio.TaskGroup() as tasks:
        for service in services:
            ready = asyncio.Event()
            process = volume.process(service.name, options.get(service.name))
            process = dataclasses.replace(process, bus=recorders[service.name], ready=ready.set, stopping=stopping)
            tasks.create_task(service.run(process))  # type: ignore[arg-type]
            await ready.wait()
        async with volume.client() as client:
            await client.append([b"record"])
        stopping.set()
    for service in services:
        recorder = recorders[service.name]
        assert recorder.reads <= set(service.reads), service.name
        assert recorder.writes <= set(service.writes), service.name
    assert "volume.redo" in recorders["volume.writer"].writes & recorders["volume.storage"].reads
    assert "volume.acks" in recorders["volume.storage"].writes & recorders["volume.writer"].reads
