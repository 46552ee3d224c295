"""Remembers the newest error of each record that waits for another attempt.

A partition has the failures of its unfinished records, and forgets each one with its record. So a record that succeeds
costs nothing here. Nothing is stored: the next owner of a partition learns the error from its first attempt.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from sixfold import encryption, tracebacks
from sixfold.bus.base import Record
from sixfold.concurrency.repeat_filter import VARIANTS_MAX, remove_values
from sixfold.declaration import identity
from sixfold.declaration.functions import AnyFunction, Function
from sixfold.machine import clock as clocks
from sixfold.machine import times
from sixfold.telemetry.failing_records import Failure
from sixfold.worker.failures import retry
from sixfold.worker.failures.outage import CallFailedError
from sixfold.worker.ordering.blockers import format_key
from sixfold.worker.ordering.queues import QueuedRecord, Run
from sixfold.worker.partition import Partition
from sixfold_events.types.system import FailingRecord

DEFERRED_MAX = 10_000
OVERDUE_MS_MAX = 600_000
"""A record that has not returned from its timer by then has gone to another worker."""
_ERROR_CHARS_MAX = 2_000
_LOCATION_CHARS_MAX = 200
_ATTEMPTS_MAX = 2**53
_SAFE_ERRORS = (CallFailedError, encryption.KeyServiceUnavailableError)

Position = tuple[str, int, int]


class Cause(NamedTuple):
    """An error, as all records of a failed batch share it."""

    error: str
    location: str
    error_hash: int
    pattern_hash: int


class RetryState(NamedTuple):
    """Where a failed record stands."""

    attempts: int
    """The failed attempts that count."""
    excused: int
    wait_s: float
    age_s: float
    is_counted: bool
    """Whether further failures of this kind use attempts."""
    stops_function: bool


class FailureTracker:
    """The failing records of one worker."""

    def __init__(self, function: AnyFunction, clock: clocks.Clock, *, has_plaintext: bool, is_released: bool) -> None:
        """Set `has_plaintext` if the handler sees the values of encrypted fields, which its errors could quote."""
        self._function = function
        self._clock = clock
        self._has_plaintext = has_plaintext
        self._is_released = is_released
        self._attempts_max = int(min(function.retry.attempts_max, _ATTEMPTS_MAX))
        is_serial = function.ordering in ("partition", "time") or function.has_repeatable_batches
        self._holds_partition = is_serial and not function.uses_retry_topic
        self.deferred: dict[Position, tuple[Partition, Failure]] = {}
        """The records that wait in timers for the retry topic, by their original position."""

    def describe(self, error: BaseException) -> Cause:
        text = retry.describe(error)[:_ERROR_CHARS_MAX]
        reported = text
        if self._has_plaintext and not isinstance(error, _SAFE_ERRORS):
            reported = f"{type(error).__name__} (only the log has its message, which could quote an encrypted field)"
        location = tracebacks.locate_user_code(error)[-_LOCATION_CHARS_MAX:]
        return Cause(reported, location, hash(text), hash(remove_values(text)))

    def add(self, item: QueuedRecord, original: Record, cause: Cause, state: RetryState) -> bool:
        """Notes a failure of `item`. Returns whether its error is new: its first one here, or another than its last."""
        now_ms = clocks.now_ms(self._clock)
        previous = item.partition.failures.get(item.record.offset)
        record = FailingRecord(
            key=None if original.key is None else format_key(original.key),
            topic=original.topic,
            partition=original.partition,
            offset=original.offset,
            error=cause.error,
            location=cause.location,
            attempts=state.attempts,
            excused=state.excused,
            attempts_max=self._attempts_max,
            since_ms=now_ms - self._estimate_earlier_ms(state) if previous is None else previous.record.since_ms,
            next_at_ms=_add_seconds(now_ms, state.wait_s),
            gives_up_at_ms=self._estimate_end_ms(state, now_ms),
            stops_function=state.stops_function,
            holds_partition=self._holds_partition,
            skip_command=self._format_skip_command(item),
        )
        change_count = 0 if previous is None else previous.change_count
        if previous is None:
            is_new = True
        elif change_count < VARIANTS_MAX:
            is_new = cause.error_hash != previous.error_hash
        else:
            is_new = cause.pattern_hash != previous.pattern_hash
        failure = Failure(record, cause.error_hash, cause.pattern_hash, change_count + is_new)
        item.partition.failures[item.record.offset] = failure
        return is_new

    def _format_skip_command(self, item: QueuedRecord) -> str:
        """A rewind skips all earlier records, and forgets which later ones are finished. So there must be neither."""
        function = self._function
        record = item.record
        partition = item.partition
        is_serial = self._holds_partition and function.ordering == "partition" and function.batch is None
        is_input = record.topic in function.topics and record.topic != function.retry_topic
        if not (is_serial and is_input and type(function) is Function and partition.is_only_gap(record)):
            return ""
        if identity.is_own(function):  # a service needs --force
            return ""
        app = [] if self._is_released else ["--app", str(identity.get_file(function))]
        position = ["--topic", record.topic, "--partition", str(record.partition), "--to", str(record.offset + 1)]
        tables = ["--tables", "keep"] if function.tables else []
        return shlex.join(["sixfold", *app, "rewind", function.name, *position, *tables])

    def _estimate_earlier_ms(self, state: RetryState) -> int:
        """Returns how long a record has failed with earlier owners of its partition."""
        waits_s = retry.sum_backoffs_s(self._function.retry, 1, state.attempts + state.excused)
        return round(1000 * max(0.0, min(waits_s, state.age_s)))

    def _estimate_end_ms(self, state: RetryState, now_ms: int) -> int | None:
        """Returns the time of the last attempt, without the durations of the calls; None if there is no limit now."""
        policy = self._function.retry
        limits_s = [] if policy.age_max_s is None else [policy.age_max_s - state.age_s]
        if state.is_counted:
            first = state.attempts + state.excused + 1
            limits_s.append(state.wait_s + retry.sum_backoffs_s(policy, first, self._attempts_max + state.excused))
        return _add_seconds(now_ms, min(limits_s)) if limits_s else None

    def defer(self, item: QueuedRecord, original: Record) -> None:
        """Keeps the failure of `item`, which leaves its partition to wait in a timer."""
        if len(self.deferred) >= DEFERRED_MAX:
            del self.deferred[next(iter(self.deferred))]
        self.deferred[_get_position(original)] = item.partition, item.partition.failures.pop(item.record.offset)

    def follow(self, runs: Sequence[Run]) -> None:
        """Gives the failures of the records that have returned from their timers to the partitions of the retry topic."""
        for run in runs:
            for record in run.records if run.partition.tp.topic == self._function.retry_topic else ():
                if entry := self.deferred.pop(_get_position(retry.parse_retry_record(record).record), None):
                    _, run.partition.failures[record.offset] = entry

    def list_failures(self, partitions: Iterable[Partition]) -> list[Failure]:
        """Returns the failures in the worker's `partitions` and in their timers."""
        due_ms_min = clocks.now_ms(self._clock) - OVERDUE_MS_MAX
        self.deferred = {
            position: (partition, failure)
            for position, (partition, failure) in self.deferred.items()
            if partition.owned and failure.record.next_at_ms >= due_ms_min
        }
        in_place = [
            failure for partition in partitions if partition.accepting for failure in partition.failures.values()
        ]
        return [*in_place, *(failure for _, failure in self.deferred.values())]


def _get_position(record: Record) -> Position:
    return record.topic, record.partition, record.offset


def _add_seconds(time_ms: int, seconds: float) -> int:
    return round(min(time_ms + 1000 * seconds, times.LAST_MS))
