"""Names and records of changelogs, the compacted topics that store a group's tables. Free of I/O.

The topic `<group>.<table>.changelog` has as many partitions as the group's input topics. Each commit ends its rows in a
changelog partition with one more row, `Progress`. So a new owner knows which records the rows already include,
independently of the committed offsets, and whether a changelog has lost commits.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

import msgspec

from sixfold.bus import changelog_topics
from sixfold.bus.base import Rows, TopicPartition
from sixfold.bus.kafka import positions

PROGRESS_KEY = b"\xffsixfold-progress"
"""Key of the row `Progress`. It is not valid UTF-8, so no table has such a key. Scans leave it out."""


class Progress(msgspec.Struct, frozen=True):
    """The state of all tables of one partition number after a commit. Stored as JSON."""

    sequence: int
    """Identifies the commit. It ascends, and is the time in Unix milliseconds unless the clock was set back."""
    tables: dict[str, int]
    """For each table, the sequence of the last commit that changed it."""
    inputs: dict[str, str]
    """For each input topic, the encoded `StoredPosition` that the rows reflect."""

    def to_position(self, log: positions.LogVersion, offset: int, text: str = "") -> positions.StoredPosition:
        """Returns a position that is only valid while the changelogs have this commit."""
        changed = [table for table, sequence in self.tables.items() if sequence == self.sequence]
        table = positions.hash_name(min(changed)) if changed else ""
        return positions.StoredPosition(log, offset, self.sequence, table, text)


NO_PROGRESS = Progress(0, {}, {})
_DECODER = msgspec.json.Decoder(Progress)


def decode_progress(row: bytes | None) -> Progress:
    """Decodes the row `PROGRESS_KEY`. A missing or damaged row is `NO_PROGRESS`, so its table counts as incomplete."""
    try:
        return NO_PROGRESS if row is None else _DECODER.decode(row)
    except msgspec.DecodeError, UnicodeDecodeError:
        return NO_PROGRESS


def select_newest(tables: Iterable[Progress]) -> Progress:
    """Returns the progress of the latest commit."""
    return max(tables, key=lambda progress: progress.sequence, default=NO_PROGRESS)


def next_sequence(sequence: int, now_ms: int) -> int:
    """Returns the sequence of the commit after the one with `sequence`."""
    return max(sequence + 1, now_ms)


class ChangelogWrite(NamedTuple):
    """The state rows that one commit writes to one partition of a table's changelog topic."""

    table: str
    log: TopicPartition
    rows: Rows
    """Contains at least one row."""
    first_offset_min: int = 0
    """The end of the writer's own copy. If a row gets a lower offset, the changelog has lost records."""
    leader_epoch: int = -1
    """The last leader epoch of `log` that was seen before the write."""


def build_write(group: str, table: str, partition: int, rows: Rows, progress: Progress) -> ChangelogWrite:
    """Returns the write of `rows` and then `progress` to a table. Raises UsageError for an invalid table name."""
    log = TopicPartition(changelog_topics.format_topic_name(group, table), partition)
    return ChangelogWrite(table, log, {**rows, PROGRESS_KEY: msgspec.json.encode(progress)})
