"""Decides where a new owner continues in a partition, from the committed offset and from what the tables reflect.

| found | result |
|---|---|
| the tables are ahead of the offset | continues at the tables' position |
| the log has lost records that were handled | continues where the logs diverge |
| another program has set the offset, or a mirror has translated it | continues there, without the old metadata |
| the topic was created again | starts at its beginning |
| the tables come from another cluster, or have lost changes | raises PositionError |
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from pathlib import Path
from typing import NamedTuple

import structlog

from sixfold.bus import changelog_topics, offset_metadata
from sixfold.bus.base import PositionError, TopicPartition
from sixfold.bus.kafka import changelog, leader_epochs, positions
from sixfold.bus.kafka.admin import CommittedOffset
from sixfold.bus.kafka.positions import LogVersion, StoredPosition
from sixfold.bus.kafka.state import lost_rows
from sixfold.machine import times


class Evidence(NamedTuple):
    """What Kafka has stored about a group's progress in one partition."""

    partition: TopicPartition
    log: LogVersion
    """The partition's current log."""
    committed: CommittedOffset | None
    applied: StoredPosition | None
    """The position that the tables reflect."""

    @property
    def noted(self) -> StoredPosition | None:
        """The position in the metadata of the committed offset."""
        return None if self.committed is None else positions.decode(self.committed.metadata)

    @property
    def own(self) -> StoredPosition | None:
        """The committed position, if the group itself has committed this offset for this topic."""
        noted = self.noted
        if noted is None or self.committed is None or noted.offset != self.committed.offset:
            return None
        return noted if noted.log.has_same_topic(self.log) else None

    @property
    def latest(self) -> StoredPosition | None:
        """The later one of the group's own positions in this topic."""
        candidates = [stored for stored in (self.own, self.applied) if stored and stored.log.has_same_topic(self.log)]
        return max(candidates, key=lambda p: (p.log.leader_epoch, p.offset, p.sequence), default=None)

    @property
    def moved_offset(self) -> int | None:
        """The committed offset, if another program has set it."""
        if self.committed is None or self.own is not None or self.is_from_deleted_topic(self.noted):
            return None
        return self.committed.offset

    def is_from_deleted_topic(self, stored: StoredPosition | None) -> bool:
        """Whether `stored` belongs to an earlier topic with the same name."""
        return stored is not None and stored.log.has_same_cluster(self.log) and not stored.log.has_same_topic(self.log)


def _get_noted_sequence(evidence: Evidence, declared: Collection[str] | None) -> int:
    """Returns the commit with rows that the committed offset requires; 0 if its table is no longer `declared`."""
    noted = evidence.noted
    if noted is None or (declared is not None and noted.table not in map(positions.hash_name, declared)):
        return 0
    return noted.sequence


def check_cluster(
    group: str, evidence: Evidence, tables: Iterable[changelog.Progress], declared: Collection[str] | None
) -> None:
    """Raises PositionError if the group's `tables` for this partition number were written on another cluster.

    `declared` has the names of the tables that the group uses; None stands for all.
    """
    stored = [positions.decode(progress.inputs.get(evidence.partition.topic, "")) for progress in tables]
    if _get_noted_sequence(evidence, declared):
        stored.append(evidence.noted)
    if any(position and not position.log.has_same_cluster(evidence.log) for position in stored):
        raise PositionError(
            f"{group}: expected tables of this Kafka cluster, found that those of partition "
            f"{evidence.partition.partition} were written on another one. A mirror changes offsets, so it is unknown "
            f"which events the tables include. To keep them, name the first event that they lack: `sixfold rewind "
            f"{group} --to TIME --tables keep`. {_advise_rebuild(group)}. See "
            "docs/operations/mirror-maker.md"
        )


def check_complete(
    group: str,
    evidence: Evidence,
    tables: Mapping[str, changelog.Progress],
    declared: Collection[str] | None,
    data_dir: Path,
    known_progress: changelog.Progress = changelog.NO_PROGRESS,
) -> None:
    """Raises PositionError if a changelog lacks a commit that another one, the committed offset or `known_progress` names.

    `tables` has the progress in each changelog of the partition number. No other member may be writing them.
    """
    newest = changelog.select_newest([*tables.values(), known_progress])
    behind = sorted(
        table
        for table, sequence in newest.tables.items()
        if (declared is None or table in declared) and tables.get(table, changelog.NO_PROGRESS).sequence < sequence
    )
    expected = max((newest.tables[table] for table in behind), default=_get_noted_sequence(evidence, declared))
    if not behind and expected <= newest.sequence:
        return
    if not behind and (noted := evidence.noted):
        behind = [table for table in declared or () if positions.hash_name(table) == noted.table]
    names = " and ".join(changelog_topics.format_topic_name(group, table) for table in behind) or "a changelog"
    directories = " and ".join(map(str, lost_rows.list_directories(data_dir, group)))
    saved = (
        f"This machine's copy of the rows is kept in {directories} (docs/operations/kafka.md). " if directories else ""
    )
    raise PositionError(
        f"{group}: expected the table changes of {times.format_optional_time(expected)} in partition "
        f"{evidence.partition.partition} of {names}, found only older ones or none. The changelog has lost its last "
        f"records or was deleted, while the offsets stayed. {saved}"
        "If you have an export, and the function has no time order, try `sixfold tables repair` before any rewind. "
        f"{_advise_rebuild(group)}. To continue without the lost changes: `sixfold rewind {group} --to "
        "committed --tables keep`"
    )


def beyond_end_error(group: str, partition: TopicPartition, offset: int) -> PositionError:
    """The error for a group with tables whose offset is beyond the end, if no leader epoch tells where to continue."""
    return PositionError(
        f"{group}: expected offset {offset} in {partition.topic}:{partition.partition}, found that the partition ends "
        f"before it. To keep the tables, name the first event that they lack: `sixfold rewind {group} --to TIME "
        f"--tables keep`. If only the offset is wrong, and the input has never lost an event, compute all tables again: "
        f"`sixfold rewind {group} --to earliest --tables empty --force`"
    )


def _advise_rebuild(group: str) -> str:
    return f"If the input still has all events, compute all tables again: {_format_rebuild_command(group)}"


def _format_rebuild_command(group: str) -> str:
    return f"`sixfold rewind {group} --to earliest --tables empty`"


def select_start(group: str, evidence: Evidence, change: leader_epochs.LogChange | None) -> StoredPosition | None:
    """Returns where reading starts, and logs why if that is not the committed offset. None if nothing is stored.

    `change` compares the log of `evidence.latest` with the current one. Without it, the result keeps the old version
    of the log, so the first fetch repeats the comparison.
    """
    partition = evidence.partition
    start = evidence.latest
    moved_offset = evidence.moved_offset
    log = structlog.get_logger().bind(group=group, topic=partition.topic, partition=partition.partition)
    if start is not None and change is not None:
        start = _cut(group, partition, start, change)
    if moved_offset is not None and (start is None or moved_offset > start.offset):
        is_mirrored = evidence.noted is not None and not evidence.noted.log.has_same_cluster(evidence.log)
        log.warning(
            "another program has set the committed offset; reading continues there, so events may be repeated or skipped",
            action="offset.mirrored" if is_mirrored else "offset.moved",
            offset=moved_offset,
        )
        text = "" if start is None else offset_metadata.restrict(start.offset, start.text, start=moved_offset)
        return StoredPosition(evidence.log, moved_offset, text=text)
    if start is None:
        if not any(map(evidence.is_from_deleted_topic, (evidence.noted, evidence.applied))):
            return None
        log.warning("the topic was created again; reading starts at its beginning", action="topic.recreated")
        has_rows = evidence.is_from_deleted_topic(evidence.applied)
        return StoredPosition(evidence.log, 0, text=f"{offset_metadata.RECREATED_PREFIX}1" if has_rows else "")
    if moved_offset is not None and moved_offset < start.offset:
        log.warning(
            "the tables are ahead of the committed offset, which another program has set; reading continues after the "
            "events that they include",
            action="tables.ahead",
            to_handle_again=_format_rebuild_command(group).strip("`"),
            offset=moved_offset,
            continues_at=start.offset,
        )
    return start


def _cut(
    group: str, partition: TopicPartition, stored: StoredPosition, change: leader_epochs.LogChange
) -> StoredPosition:
    """Returns `stored` as a position in the current log, without anything about records that this log lacks."""
    known_end = offset_metadata.find_end(stored.offset, stored.text)
    if known_end <= change.common_end:
        return stored._replace(log=change.log)
    leader_epochs.log_truncation(partition, known_end, change.common_end, group)
    offset = min(stored.offset, change.common_end)
    text = offset_metadata.restrict(stored.offset, stored.text, start=offset, end=change.common_end)
    return stored._replace(log=change.log, offset=offset, text=text)
