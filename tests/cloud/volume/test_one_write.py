"""One write to six storage nodes, as the messages that the real services exchange. Read this first."""

from __future__ import annotations

import asyncio

from tests.cloud.volume.in_process_cluster import FaultyBus, on_virtual_time, open_volume

from sixfold.bus.base import TopicPartition
from sixfold_events.types.volume import (
    VolumeAppendRequested,
    VolumeDurableAdvanced,
    VolumeNodeAcknowledged,
    VolumeRedoBatch,
)
from sixfold_functions.volume import topics
from sixfold_functions.volume.protocol.placement import NODES


@on_virtual_time
async def test_a_write_is_durable_when_four_of_six_nodes_have_acknowledged_it(tmp_path):
    async with open_volume(tmp_path) as volume:
        volume.bus = FaultyBus(volume.bus)  # it has no direct links, so all messages use topics, as on Kafka
        await volume.start(*NODES, "writer")
        exchange = Exchange(volume)
        assert await exchange.read() == []

        async with volume.client() as client:
            # The writer sends the record to all six nodes. Three acknowledgements are no quorum, so the client waits.
            await volume.stop("b2", "c1", "c2")
            append = asyncio.create_task(client.append([b"order 17"]))
            assert await exchange.read() == [
                "client -> writer  volume.append   b'order 17'",
                "writer -> a1      volume.redo     LSN 1: b'order 17'",
                "writer -> a2      volume.redo     LSN 1: b'order 17'",
                "writer -> b1      volume.redo     LSN 1: b'order 17'",
                "writer -> b2      volume.redo     LSN 1: b'order 17'",
                "writer -> c1      volume.redo     LSN 1: b'order 17'",
                "writer -> c2      volume.redo     LSN 1: b'order 17'",
                "    a1 -> writer  volume.acks     synced up to LSN 1",
                "    a2 -> writer  volume.acks     synced up to LSN 1",
                "    b1 -> writer  volume.acks     synced up to LSN 1",
            ]
            assert not append.done()

            # A fourth node finds the record in its partition. Its acknowledgement completes the quorum.
            await volume.start("b2")
            assert await exchange.read() == [
                "    b2 -> writer  volume.acks     synced up to LSN 1",
                "writer -> client  volume.durable  LSN 1 is durable",
            ]
            assert append.result().last_lsn == 1

            # Zone c catches up later. Nobody has waited for it.
            await volume.start("c1", "c2")
            assert await exchange.read() == [
                "    c1 -> writer  volume.acks     synced up to LSN 1",
                "    c2 -> writer  volume.acks     synced up to LSN 1",
            ]


class Exchange:
    """Reads the messages about records from a volume's topics. It leaves out heartbeats and repetitions."""

    PARTITIONS = (
        TopicPartition("volume.append", 0),
        *(TopicPartition("volume.redo", number) for number in range(len(NODES))),
        TopicPartition("volume.acks", 0),
        TopicPartition("volume.durable", 0),
    )

    def __init__(self, volume):
        self._volume = volume
        self._seen = set()

    async def read(self):
        """Lets a second of virtual time pass, and returns the new messages, topic by topic."""
        await self._volume.clock.sleep(1)
        lines = []
        for partition in self.PARTITIONS:
            start, end = await self._volume.bus.offsets(partition)
            records = await topics.read_range(self._volume.bus, partition, start, end)
            lines += sorted({self._describe(record) for record in records} - self._seen - {None})
        self._seen.update(lines)
        return lines

    def _describe(self, record):
        match self._volume.registry.decode(record.value, record.headers):
            case VolumeAppendRequested(records=[payload]):
                sender, receiver, text = "client", "writer", repr(payload)
            case VolumeRedoBatch(first_lsn=lsn, payloads=[payload]):
                sender, receiver, text = "writer", NODES[record.partition], f"LSN {lsn}: {payload!r}"
            case VolumeNodeAcknowledged(node=node, complete_lsn=lsn) if lsn:
                sender, receiver, text = node, "writer", f"synced up to LSN {lsn}"
            case VolumeDurableAdvanced(durable_lsn=lsn) if lsn:
                sender, receiver, text = "writer", "client", f"LSN {lsn} is durable"
            case _:
                return None
        return f"{sender:>6} -> {receiver:<6}  {record.topic:<14}  {text}"
