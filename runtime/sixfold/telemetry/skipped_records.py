"""Counts and logs records that a function skips, by reason.

A reason is logged for its first record, and then whenever its count has grown tenfold. So a topic of mostly skipped
records causes few log lines. Deletions by retention are always logged.
"""

from __future__ import annotations

import enum

import structlog

from sixfold_events.types.system import CountReport

METRIC = "sixfold_function_skipped_total"


class SkipReason(enum.Enum):
    """Why a record is not passed to the handler."""

    DELETED = "deleted"
    """Retention deleted the record before the function read it."""
    TOMBSTONE = "tombstone"
    """The record has no value, so it holds no event."""
    OTHER_TYPE = "other_type"
    """The function does not consume events of this type, or it is a schedule event for another function."""
    UNKNOWN_TYPE = "unknown_type"
    """The event type is unknown, on a topic with several types."""
    FILTER = "filter"
    """The function's `filter` does not match."""
    DUPLICATE = "duplicate"
    """The event was handled before, within the last `dedupe_s` seconds."""
    CONFLICT = "conflict"
    """The record has the id of a handled event, but another value, key or topic."""
    FINISHED = "finished"
    """The previous owner of the partition had handled the record, but could not commit it yet."""


_LEVELS = {
    SkipReason.TOMBSTONE: "warning",
    SkipReason.CONFLICT: "warning",
    SkipReason.UNKNOWN_TYPE: "warning",
    SkipReason.OTHER_TYPE: "info",
}
"""Log levels by reason. Skips that the user requested, or that are harmless, are logged only for debugging."""
_HINTS = {
    SkipReason.TOMBSTONE: "they have no value, and delete their keys; to get them, annotate the event as `… | None` or "
    "`… | Tombstone`, and to pass them on, call ctx.emit(None, key=ctx.key)",
    SkipReason.UNKNOWN_TYPE: "no class has their type; if one should read them, give it that type=, the name of "
    "their Avro record, their Protobuf message as format=, or their value as a Literal",
    SkipReason.CONFLICT: "they have the ce_id of handled events, but another value, key or topic; if they "
    "are other events, their producer must give each its own ce_id, or remove the header that it has copied",
}
_GROWTH = 10


class SkippedRecords:
    """Counts the records that one function skips in this process."""

    def __init__(self, function: str) -> None:
        self.counts: dict[SkipReason, int] = {}
        self._function = function
        self._logged_at: dict[SkipReason, int] = {}
        """Counts at which the next log line is due."""

    @property
    def total(self) -> int:
        """Number of skipped records for all reasons."""
        return sum(self.counts.values())

    def add(self, reason: SkipReason, topic: str, partition: int, offset: int, *, records: int = 1) -> None:
        """Counts skipped records. `records` is their number, and `offset` is the offset of the last one."""
        count = self.counts[reason] = self.counts.get(reason, 0) + records
        if count >= self._logged_at.get(reason, 1):
            self._logged_at[reason] = count * _GROWTH
            log = structlog.get_logger().bind(function=self._function, topic=topic, partition=partition, offset=offset)
            if reason in _HINTS:
                log = log.bind(hint=_HINTS[reason])
            log_at_level = getattr(log, _LEVELS.get(reason, "debug"))
            log_at_level("records were skipped", action="skip", reason=reason.value, records=count)

    def add_deleted(self, topic: str, partition: int, first: int, end: int) -> None:
        """Reports that retention deleted the offsets from `first` to before `end`.

        This is an upper limit of the number of records, because transaction markers and compacted records also have
        offsets.
        """
        records = end - first
        self.counts[SkipReason.DELETED] = self.counts.get(SkipReason.DELETED, 0) + records
        structlog.get_logger().warning(
            f"{records} records of {topic}:{partition} were deleted before {self._function} read them",
            action="skip",
            reason=SkipReason.DELETED.value,
            function=self._function,
            offsets=f"{first} to {end - 1}",
            hint="increase the topic's retention, or run the function more often; the number counts offsets, "
            "including those of transaction markers",
        )

    def report(self) -> list[CountReport]:
        """Returns the number of skipped records for each reason, to be published in the process's metrics report."""
        return [
            CountReport(metric=METRIC, labels={"function": self._function, "reason": reason.value}, count=count)
            for reason, count in self.counts.items()
        ]
