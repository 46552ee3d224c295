"""Notes on Kafka when the file of a secret was last replaced or deleted.

The cluster can outlive the files. A restore of the files alone then knows which secrets of the backup are outdated.
"""

from __future__ import annotations

from pathlib import Path

from sixfold import bus as buses
from sixfold.bus import Bus, Cleanup, NewRecord, TopicSpec, reader
from sixfold.machine import clock as clocks
from sixfold.process import Process

TOPIC = TopicSpec(name="system.secret-changes", partitions=1, cleanup=Cleanup.COMPACT, retention_ms=None)
"""The key is the path in the data directory, and the value the time in Unix milliseconds."""


async def announce(process: Process, *paths: Path) -> None:
    """Call this after the files at `paths` were replaced or deleted. Raises BusError."""
    if buses.has_changelogs(process.bus_url):
        now = b"%d" % clocks.now_ms(process.clock)
        records = [NewRecord(TOPIC.name, now, key=bytes(path.relative_to(process.data_dir))) for path in paths]
        await process.require_bus().create_topics([TOPIC])
        await process.require_bus().publish(records)


async def list_changed(bus: Bus, since_ms: int) -> set[bytes | None]:
    """Returns the relative paths of the secrets that were replaced or deleted since that time. Raises BusError."""
    if not await bus.topics([TOPIC.name]):
        return set()
    records = [record async for page in reader.read_topic(bus, TOPIC.name) for record in page]
    return {record.key for record in records if int(record.value or 0) >= since_ms}
