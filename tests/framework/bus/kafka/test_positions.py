"""Where a new owner starts, for any mix of stored positions, truncations and moved offsets."""

from __future__ import annotations

import itertools
from typing import Any
from unittest import mock

import pytest
from hypothesis import given, strategies
from structlog.testing import capture_logs

from sixfold import bus
from sixfold.bus import offset_metadata
from sixfold.bus.base import OFFSET_METADATA_CHARS_MAX, TopicPartition
from sixfold.bus.kafka import leader_epochs, offsets, positions, start_positions
from sixfold.bus.kafka.admin import CommittedOffset
from sixfold.bus.kafka.client.topic_versions import Leader, TopicVersion
from sixfold.bus.kafka.positions import LogVersion, StoredPosition
from sixfold.testing import ManualClock

PARTITION = TopicPartition("pay", 0)
OLD = LogVersion("a" * 8, "b" * 16, 3)
NEW = OLD._replace(leader_epoch=4)
OFFSETS = strategies.integers(0, 20)


def list_handled(position: StoredPosition) -> set[int]:
    ranges = offset_metadata.decode(position.offset, position.text).ranges
    return set(itertools.chain(range(position.offset), *itertools.starmap(range, ranges)))


@given(
    offset=OFFSETS,
    finished=strategies.sets(OFFSETS),
    common_end=strategies.integers(0, 25),
    moved_to=strategies.none() | OFFSETS,
    keeps_metadata=strategies.booleans(),
)
def test_a_group_with_tables_handles_exactly_the_records_that_they_lack(
    offset: int, finished: set[int], common_end: int, moved_to: int | None, *, keeps_metadata: bool
) -> None:
    gaps = offset_metadata.encode(offset, [(number, number + 1) for number in sorted(finished) if number > offset])
    text = ";".join(filter(None, (gaps, offset_metadata.encode_attempts(offset, {offset: 2}))))
    applied = StoredPosition(OLD, offset, 1, "", text)
    committed = CommittedOffset(offset, applied.encode())
    if moved_to is not None and moved_to != offset:
        committed = CommittedOffset(moved_to, applied.encode() if keeps_metadata else "")
    evidence = start_positions.Evidence(PARTITION, NEW, committed, applied)
    with capture_logs() as logs:
        start = start_positions.select_start("count", evidence, leader_epochs.LogChange(NEW, common_end))
    assert start is not None
    skipped_on_purpose = set() if committed.offset == offset else set(range(committed.offset))
    assert (
        list_handled(start) == {number for number in list_handled(applied) if number < common_end} | skipped_on_purpose
    )
    is_same_record = start.offset == offset < common_end
    assert offset_metadata.decode_attempts(start.offset, start.text) == ({offset: 2} if is_same_record else {})
    assert start.log == NEW
    assert logs or (start.offset, start.text) == (committed.offset, text)


@pytest.mark.parametrize(
    "before",
    [
        LogVersion(positions.hash_name(""), "0" * 16, -1),
        OLD._replace(topic_id="0" * 16, leader_epoch=-1),
        OLD._replace(topic_id="0" * 16),
    ],
    ids=["0.1.0 on Kafka 2.7", "Kafka 2.7", "the protocol of 2.7"],
)
async def test_an_id_that_an_upgrade_gives_to_a_topic_is_adopted(before: LogVersion) -> None:
    versions = {PARTITION.topic: TopicVersion(b"\xbb" * 16, 1, "cluster", {0: Leader(1, OLD.leader_epoch)})}
    current = positions.get_log_version(versions, PARTITION)
    assert current is not None
    stored = StoredPosition(before._replace(cluster=current.cluster) if before.cluster == OLD.cluster else before, 2, 1)
    evidence = start_positions.Evidence(PARTITION, current, CommittedOffset(2, stored.encode()), stored)
    start_positions.check_cluster("count", evidence, [], None)
    changes = await leader_epochs.find_changes(mock.Mock(), {PARTITION: stored.log}, versions)
    with capture_logs() as logs:
        start = start_positions.select_start("count", evidence, changes.get(PARTITION))
    assert (start, logs) == (stored._replace(log=current), [])


@pytest.mark.parametrize(
    ("first", "second", "is_same"),
    [
        ("kafka:a:0000000000000000", "kafka:a:00000000000000b0", True),
        ("kafka:a:0000000000000000", "kafka:b:0000000000000000", False),
        ("kafka:a:00000000000000a0", "kafka:a:00000000000000b0", False),
        ("embedded:a:0", "embedded:a:1", False),
        ("embedded:a", "embedded:a", True),
        ("", "kafka:a:0000000000000000", False),
    ],
)
def test_only_a_missing_topic_id_matches_another_log_id(first: str, second: str, *, is_same: bool) -> None:
    assert bus.is_same_log(first, second) == bus.is_same_log(second, first) == is_same


def test_the_longest_metadata_fits_the_limit_of_kafka() -> None:
    text = "x" * OFFSET_METADATA_CHARS_MAX
    position = StoredPosition(OLD._replace(leader_epoch=2**31 - 1), 2**63 - 1, 10**14, "c" * 8, text)
    assert len(f"atomic {position.encode()}") <= 4096
    assert positions.decode(position.encode()) == position


def test_a_rejected_epoch_is_not_taken_for_an_offset_out_of_range() -> None:
    admin: Any = mock.Mock()
    tracker = leader_epochs.EpochTracker(admin, ManualClock(0))
    tracker.logs[PARTITION] = NEW
    fenced = 74
    out_of_range = 1
    not_leader = 6
    assert (tracker.check_response(PARTITION, 4, fenced), tracker.rejected) == (out_of_range, {PARTITION})
    assert (tracker.check_response(PARTITION, 3, 0), tracker.rejected) == (not_leader, {PARTITION})
    assert (tracker.check_response(PARTITION, 4, out_of_range), tracker.rejected) == (out_of_range, set())


async def test_a_start_at_a_time_includes_a_record_that_arrives_between_the_requests() -> None:
    class Client:
        end = 5

        async def end_offsets(self, partitions: list[Any]) -> dict[Any, int]:
            return dict.fromkeys(partitions, self.end)

        async def offsets_for_times(self, times_ms: dict[Any, int]) -> dict[Any, None]:
            self.end += 1  # just after the search has found nothing
            return dict.fromkeys(times_ms)

    assert await offsets.offsets_for_times(Client(), {PARTITION: 1000}) == {PARTITION: 5}
