"""Data types and interfaces to export the changes of a bus for a backup, and to import them again.

A bus exports its topics, records with their offsets, consumer groups' offsets and tables as a series of `Page` objects.
An importer applies the pages in order. After a page whose field `complete` is true, it has the content of the bus at
one moment; `kafka/export/exporter.py` says what that means on Kafka. See the functions `open_exporter` and
`open_importer` in `sixfold.bus`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Protocol

import msgspec

from sixfold.bus.base import BusError, TopicSpec

PAGE_BYTES = 4 * 1024 * 1024
"""Approximate maximum size of the records and rows in a page."""


class NotEmptyError(BusError):
    """A backup cannot be imported, because the target bus already has records."""


class Topic(msgspec.Struct, frozen=True, array_like=True):
    """A topic in an export of the bus. A topic that is deleted and created again gets another `id`."""

    id: str
    spec: TopicSpec
    starts: tuple[int, ...]
    """First offset of each partition."""


class Batch(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Records of one partition in an export of the bus.

    After a compaction, the first records may repeat those of an earlier page of the export.
    """

    topic_id: str
    partition: int
    base_offset: int
    last_offset: int
    payload: bytes
    """Encoded by `embedded/record_batch.py`."""


class Row(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A row of a consumer group's state table in an export of the bus. The value None deletes the row."""

    group: str
    table: str
    partition: int
    key: bytes
    value: bytes | None


class Commit(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A committed offset of a consumer group in an export of the bus."""

    group: str
    topic_id: str
    partition: int
    offset: int
    metadata: str = ""
    """Only on Kafka. The embedded bus has it in a row."""


class Page(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One part of an export of the bus: the changes since the previous part.

    An importer applies the changes in the order of the fields.
    """

    topic_ids: list[str] | None = None
    """All topics that exist, in the order in which they are filled on Kafka; None if they are the same as before."""
    topics: list[Topic] = []
    batches: list[Batch] = []
    clears_tables: bool = False
    """Whether all rows of earlier pages are void, because all tables are exported again."""
    rows: list[Row] = []
    commits: list[Commit] = []
    complete: bool = True
    """Whether nothing was left for the next page."""
    diverged: bool = False
    """Whether the bus has lost records that were exported. The page is empty then, and the export must start from scratch."""
    left_out: list[str] = []
    """Names of the topics that are not exported."""
    emptied_changelogs: list[str] = []
    """Names of changelogs on Kafka whose tables an importer restores without rows, although their group continues."""


class Exporter(Protocol):
    """Reads the changes of a bus page by page, for a backup. After an error or a cancelled read, use a new exporter."""

    async def read(self, positions: Mapping[str, int]) -> Page:
        """Returns the next page of changes for a backup. Raises BusError.

        `positions` has the next offset to read for each partition; the function `format_position_key` makes its keys. Other
        partitions are read from their start. The page has the records from these offsets on, all topics and committed
        offsets, and the table rows that changed since the last call.
        """


class Importer(Protocol):
    """Fills a new bus from the pages of an export, to restore a backup. Its methods block the thread."""

    def apply(self, page: Page) -> None:
        """Applies the next page of the export to the new bus. Raises BusError."""

    def finish(self, progress: Callable[[str], None]) -> None:
        """Makes the imported data durable. Raises BusError and UsageError.

        Calls `progress` with the name of each part that it works on.
        """

    def close(self) -> None:
        """Closes the files that the importer has open."""


def format_position_key(topic_id: str, partition: int) -> str:
    """Returns the key of a partition in the `positions` argument of `Exporter.read`."""
    return f"{topic_id}:{partition}"


class StoredLog(msgspec.Struct, frozen=True):
    """The format version and the topics that were found in the SQLite file of an embedded bus."""

    path: Path
    version: int
    """Version of its format. If this is not the current one, the topics are not read."""
    topics: dict[str, TopicSpec] = {}
    unreadable: list[str] = []
    """A message for each topic with settings that this version does not know."""
