"""Saves a local replica whose changelog has lost records, because it may be the last copy of its rows.

Each line of a file is a stored row, in the form that `sixfold tables import` reads. Only the operator deletes it.
"""

from __future__ import annotations

import asyncio
import tempfile
from pathlib import Path

import msgspec
import structlog

from sixfold.bus import changelog_topics
from sixfold.bus.base import BusUnavailableError, TopicPartition
from sixfold.bus.kafka import changelog
from sixfold.bus.kafka.state import store
from sixfold.machine import platform

DIRECTORY = "lost"
"""Directory beside the replicas."""
PAGE_ROWS = 1000


async def save(state_store: store.StateStore, group: str, log: TopicPartition, checkpoint: store.Checkpoint) -> None:
    """Writes the replica of `log` to a file, unless it is empty. Raises BusUnavailableError if the disk rejects it."""
    page = state_store.read_page(*log, b"", None, PAGE_ROWS)
    if all(key == changelog.PROGRESS_KEY for key, _ in page):
        return
    directory = state_store.directory / DIRECTORY / log.topic
    path = directory / f"{log.partition}-{checkpoint.synced_ms}-{checkpoint.next_offset}.jsonl"
    table = changelog_topics.parse_table_name(group, log.topic)
    encoder = msgspec.json.Encoder()
    try:
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=directory) as staging:
            unfinished = Path(staging) / path.name
            with unfinished.open("wb") as file:
                while page:
                    rows = [
                        {"internal": table, "partition": log.partition, "key": key, "value": value}
                        for key, value in page
                        if key != changelog.PROGRESS_KEY
                    ]
                    file.write(encoder.encode_lines(rows))
                    await asyncio.sleep(0)  # a large table must not delay heartbeats
                    last_key, _ = page[-1]
                    page = state_store.read_page(*log, last_key + b"\0", None, PAGE_ROWS)
                file.flush()
                await asyncio.to_thread(platform.sync_file, file.fileno())
            await asyncio.to_thread(unfinished.replace, path)
        await asyncio.to_thread(platform.sync_path, directory)
    except OSError as error:
        raise BusUnavailableError(
            f"{log.topic} has lost records, and its local copy cannot be saved in {directory}: {error.strerror}; "
            "check the free space and the permissions"
        ) from error
    structlog.get_logger().warning(
        "a changelog has lost records; its local copy was saved", action="tables.saved", topic=log.topic, path=str(path)
    )


def list_directories(data_dir: Path, group: str) -> list[Path]:
    """Returns the directories with saved replicas of `group`, one for each changelog."""
    directories = (data_dir / store.DIRECTORY / DIRECTORY).glob("*")
    return sorted(path for path in directories if changelog_topics.parse_table_name(group, path.name) is not None)
