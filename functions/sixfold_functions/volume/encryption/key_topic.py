"""The topic `volume.keys`, which has a volume's wrapped data keys.

Its first event decides for good whether the volume is encrypted: it has a data key, or says that there is none. The
writer publishes it before the first record. If two writers do so at the same time, both follow the first event.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from sixfold import publisher
from sixfold.bus import own_events
from sixfold.bus.base import Bus, TopicPartition
from sixfold.machine import clock as clocks
from sixfold_events.records.type_registry import TypeRegistry
from sixfold_events.types.volume import VolumeKeyAdded
from sixfold_functions.volume import topics
from sixfold_functions.volume.protocol import placement

NO_KEY = "none-"
"""Start of the id of an event without a key. The rest is random, so that compaction keeps the first event."""


def is_encrypted(keys: Sequence[VolumeKeyAdded]) -> bool:
    """Whether the volume that has `keys` is encrypted."""
    return bool(keys and keys[0].wrapped_key)


def get_partition(volume: str) -> TopicPartition:
    """Returns the partition that has the keys of `volume`."""
    return TopicPartition(placement.topics(volume).keys, 0)


async def read(bus: Bus, registry: TypeRegistry, volume: str) -> list[VolumeKeyAdded]:
    """Returns the data keys that were published before this call, oldest first. Raises BusError.

    An unencrypted volume has one event without a key. The list is empty if nothing is decided, or the topic was lost.
    """
    partition = get_partition(volume)
    start, end = (await bus.written_offsets([partition]))[partition]
    records = await topics.read_range(bus, partition, start, end)
    events = (own_events.try_decode(registry, record) for record in records)
    keys = [event for event in events if isinstance(event, VolumeKeyAdded)]
    if not is_encrypted(keys):
        return keys[:1]
    by_id = {key.key_id: key for key in keys if key.wrapped_key}
    return sorted(by_id.values(), key=lambda key: key.created_at_ms)


async def publish(bus: Bus, clock: clocks.Clock, volume: str, keys: Iterable[VolumeKeyAdded]) -> None:
    """Durably adds `keys` to those of `volume`. Raises BusError."""
    topic = placement.topics(volume).keys
    source = f"/volumes/{volume}/keys"
    records = [publisher.create_record(key, source=source, clock=clock, partition=0, topic=topic) for key in keys]
    if records:
        await bus.publish(records)
