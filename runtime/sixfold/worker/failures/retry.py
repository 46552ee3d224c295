"""Decides what happens after each attempt to handle a record: commit, retry, dead letter or stop.

The module also has the circuit breaker and the record format of the retry topic.

Records return to a function through the topic `NAME.retry`. A failed record is stored in a timer, which publishes it
there when its next attempt is due. `sixfold dlq redrive` publishes dead letters there. Headers keep the original
position and the number of the attempt. So the handler sees the original record, and emits the same event ids in every
attempt.
"""

from __future__ import annotations

import enum
import math
import random
from dataclasses import dataclass
from typing import NamedTuple

import msgspec

from sixfold import errors
from sixfold.bus.base import UNREAD_HEADER, NewRecord, Record
from sixfold.concurrency.backoff import Backoff
from sixfold.declaration.functions import AnyFunction, Breaker, Retry
from sixfold.state import timers
from sixfold.worker.failures.outage import CallFailedError
from sixfold_events import DecodeError

PREFIX = "sixfold_retry_"
REQUEST = PREFIX + "request"
"""Header whose value is the same in all records that were redriven together."""
EXCUSED = PREFIX + "excused"
"""Header with the number of failed attempts that do not count (`outage.py`)."""
OUT_OF_ORDER = (PREFIX + "out-of-order", b"1")
"""Header of a redriven record that may undo later events of its key."""


class RetriedRecord(NamedTuple):
    """A record from the retry topic."""

    record: Record
    """The record as in its original topic."""
    attempt: int
    """Number of the attempt that is due now."""
    redrives: int = 0
    """How often the record was redriven from the dead-letter topic."""


def create_retry_timer(
    function: AnyFunction, retried: RetriedRecord, *, now_ms: int, wait_s: float, partitions: int, excused: int = 0
) -> timers.Timer:
    """Returns a timer that publishes a failed record to the function's retry topic after `wait_s`.

    `partitions` is the partition count of that topic. The record goes to the partition with the same number as its
    original one, if that exists.
    """
    partition = retried.record.partition
    record = to_retry_record(function, retried, partition if partition < partitions else None)
    if excused:
        record = msgspec.structs.replace(record, headers=[*record.headers, (EXCUSED, b"%d" % excused)])
    return timers.create_timer(record, due_ms=now_ms + round(wait_s * 1000), set_ms=now_ms)


def to_retry_record(function: AnyFunction, retried: RetriedRecord, partition: int | None = None) -> NewRecord:
    """Builds the record that puts the failed record `retried` into the function's retry topic.

    If `partition` is None, the record's key selects the partition.
    """
    record = retried.record
    details = {
        "attempt": retried.attempt,
        "redrives": retried.redrives,
        "topic": record.topic,
        "partition": record.partition,
        "offset": record.offset,
        "timestamp": record.timestamp_ms,
    }
    headers = [*record.headers, *((PREFIX + name, str(value).encode()) for name, value in details.items())]
    return NewRecord(
        topic=function.retry_topic, key=record.key, value=record.value, headers=headers, partition=partition
    )


def format_timer_name(record: Record) -> str:
    """Returns the name for the timer that later publishes `record` to the retry topic.

    Each record has its own name. So if a record is delivered again, its new timer replaces its old one. The
    timestamp is part of it, because after a truncation or on a mirror another record can have the same offset.
    """
    return f"{timers.RETRY_PREFIX}{record.topic}/{record.partition}/{record.offset}/{record.timestamp_ms}"


def parse_retry_record(record: Record) -> RetriedRecord:
    """Restores the original record from a record of the retry topic.

    If `record` lacks the headers that describe a retry, it is returned unchanged, with attempt number 1.
    """
    retry_headers = {name: value for name, value in record.headers if name.startswith(PREFIX) and value is not None}
    headers = [(name, value) for name, value in record.headers if not name.startswith(PREFIX)]
    try:
        details = {name.removeprefix(PREFIX): value.decode() for name, value in retry_headers.items()}
        return RetriedRecord(
            Record(
                topic=details["topic"],
                partition=int(details["partition"]),
                offset=int(details["offset"]),
                timestamp_ms=int(details["timestamp"]),
                key=record.key,
                value=record.value,
                headers=headers,
                origin=record.origin,
                defect=(dict(headers).get(UNREAD_HEADER) or b"").decode(errors="replace"),
            ),
            int(details["attempt"]),
            int(details.get("redrives", "0")),
        )
    except KeyError, ValueError:
        return RetriedRecord(record, 1)


def parse_excused(record: Record) -> int:
    """Returns the number in the header `EXCUSED` of a record from the retry topic."""
    text = dict(record.headers).get(EXCUSED) or b""
    return int(text) if text.isdigit() else 0


class BreakerState(enum.Enum):
    """The states of a circuit breaker. The class `CircuitBreaker` moves between them."""

    CLOSED = "closed"
    OPEN = "open"
    HALF_OPEN = "half-open"


class CircuitBreaker:
    """A circuit breaker: stops calling a handler while a dependency is down. Times are monotonic seconds.

    ========== ============================== =========== ===========================================================
    state      event                          new state   effect
    ========== ============================== =========== ===========================================================
    CLOSED     the n-th failure in a row      OPEN        no call starts during the pause, at first `reset_timeout_s`
    CLOSED     a success                      CLOSED      the count starts again
    OPEN       the pause is over              HALF_OPEN   one call is let through as a trial
    HALF_OPEN  the trial succeeds             CLOSED      the next pause is `reset_timeout_s` again
    HALF_OPEN  the trial fails                OPEN        the next pause is twice as long, `pause_max_s` at most
    ========== ============================== =========== ===========================================================

    Calls that started before the breaker opened may still end. Their failures change nothing; a success closes it.
    Source of the pattern: M. Nygard, "Release It!" (2007), chapter 5.2.
    """

    def __init__(self, breaker: Breaker) -> None:
        self._breaker = breaker
        self._failures = 0
        self._backoff = Backoff(breaker.reset_timeout_s, max(breaker.reset_timeout_s, breaker.pause_max_s))
        self._is_trial_running = False
        self.state = BreakerState.CLOSED
        self.until_s = 0.0
        """While OPEN: when the trial may start."""

    def may_call(self, now_s: float) -> bool:
        """Returns whether the circuit breaker lets a call start now. While half-open, it allows only one trial call."""
        if self.state is BreakerState.OPEN and now_s >= self.until_s:
            self.state = BreakerState.HALF_OPEN
            self._is_trial_running = False
        if self.state is BreakerState.HALF_OPEN and not self._is_trial_running:
            self._is_trial_running = True
            return True
        return self.state is BreakerState.CLOSED

    def cancel_call(self) -> None:
        """Tells the circuit breaker that an allowed call was not made, for example because a filter skipped the record.

        A half-open breaker can now allow another trial call.
        """
        self._is_trial_running = False

    def record_result(self, error: BaseException | None, now_s: float) -> bool:
        """Tells the circuit breaker that a call has ended, with `error` if it failed.

        Returns whether the breaker's state changed.
        """
        if error is None:
            self._failures = 0
            changed = self.state is not BreakerState.CLOSED
            self.state = BreakerState.CLOSED
            self._backoff.reset()
            return changed
        if not isinstance(error, self._breaker.on):
            if self.state is BreakerState.HALF_OPEN:
                self._is_trial_running = False  # says nothing about the dependency: the next call is the trial
            return False
        self._failures += 1
        if self.state is BreakerState.HALF_OPEN:
            self._open(now_s)
            return True
        if self.state is BreakerState.CLOSED and self._failures >= self._breaker.failure_threshold:
            self._open(now_s)
            return True
        return False

    def _open(self, now_s: float) -> None:
        self.state = BreakerState.OPEN
        self.until_s = now_s + self._backoff.next_delay_s()
        self._failures = 0


# The decision after each failed attempt. Free of I/O; `processor.py` carries it out.
# The first row of `RULES` whose error class matches decides:
# ==========================  ================================================================================
# attempt                     decision
# ==========================  ================================================================================
# was abandoned               `Drop`: a rebalance or a shutdown ended it; not counted, redelivered
# `DeclarationError`          `StopFunction`: the code contradicts its declaration; the function stops
# `PermanentError`            `SendToDeadLetters` at once
# `DecodeError`               `SendToDeadLetters` at once: retries do not help
# `TemporaryError`            `RetryAt`, no sooner than its `delay_s`; `SendToDeadLetters` after the last attempt
# took longer than timeout_s  `RetryAt`; `SendToDeadLetters` after the last attempt
# raised anything else        `RetryAt`; `SendToDeadLetters` after the last attempt
# ==========================  ================================================================================
# With `bisect`, a batch is split in halves where a single record would be retried or dead-lettered. A record is stored
# in the dead-letter topic before its offset is committed. The number of attempts survives restarts and rebalances: it
# is stored in the metadata of the committed offset (`partition.py`) and, for attempts that end the process, in the
# journal (`journal.py`).


def count_container_ends_max(function: AnyFunction) -> float:
    """Returns after how many ends of its container a record is a dead letter. Two can have other causes."""
    if function.extension is not None:  # a workflow makes the run stuck instead
        return math.inf
    return max(3, function.retry.attempts_max // 10)


class AttemptTimeoutError(CallFailedError):
    """An attempt took longer than the function's `timeout_s` and was cancelled."""


class ProcessDiedError(CallFailedError):
    """A process was killed or had to be replaced while it handled the record."""


class HandlerExitedError(CallFailedError):
    """A handler called `sys.exit`. This ends only the attempt, not the process."""


def to_handler_exited_error(error: SystemExit) -> HandlerExitedError:
    """Converts a handler's SystemExit to a failed attempt."""
    return HandlerExitedError(f"the handler called sys.exit({error.code!r})").with_traceback(error.__traceback__)


class AbandonedError(errors.SixfoldError):
    """An attempt was cancelled because its partition was revoked or the process stops.

    The record is not at fault.
    """


@dataclass(frozen=True)
class RetryAt:
    """The decision to retry a record as attempt number `attempt`, no earlier than `at_s` on the monotonic clock."""

    at_s: float
    attempt: int
    is_excused: bool = False
    """Whether the failed attempt does not count, so that the next one has the same number."""


@dataclass(frozen=True)
class SplitBatch:
    """The decision to retry the two halves of a batch separately, at `at_s` or later. No attempt is counted."""

    at_s: float


@dataclass(frozen=True)
class SendToDeadLetters:
    """The decision to send a record to the dead-letter topic, with the reason."""

    reason: str


@dataclass(frozen=True)
class StopFunction:
    """The decision to stop the function at the current record. The field `reason` says why."""

    reason: str


@dataclass(frozen=True)
class Drop:
    """The decision to ignore an attempt that was cancelled. The next owner of the partition gets the record."""


Decision = RetryAt | SplitBatch | SendToDeadLetters | StopFunction | Drop
ABANDON = Drop()


class Rule(enum.Enum):
    """What the worker does after a handler's exception: ignore the attempt, stop, dead-letter or retry."""

    ABANDON = "abandon"
    HALT = "halt"
    DEAD_LETTER = "dead_letter"
    RETRY = "retry"


RULES: dict[type[BaseException], Rule] = {
    AbandonedError: Rule.ABANDON,
    errors.DeclarationError: Rule.HALT,
    errors.PermanentError: Rule.DEAD_LETTER,
    DecodeError: Rule.DEAD_LETTER,
    errors.TemporaryError: Rule.RETRY,
    BaseException: Rule.RETRY,
}


def get_rule(error: BaseException) -> Rule:
    """Returns how `error` is treated: the rule of the first entry of `RULES` whose exception class matches."""
    return next(rule for cls, rule in RULES.items() if isinstance(error, cls))


def decide_after_attempt(
    retry: Retry,
    attempt: int,
    error: BaseException,
    now_s: float,
    rng: random.Random,
    *,
    age_s: float = 0.0,
    bisect: bool = False,
    excused: int = 0,
    is_excused: bool = False,
) -> Decision:
    """Decides what happens after a handler's failed attempt, for example a retry or a dead letter.

    The attempt ended at `now_s`. `attempt` is its number, from 1.

    `age_s` is the current age of the record. With `bisect`, the attempt was for a batch that may be split to find the
    failing records. `is_excused` is the verdict of `OutageDetector`, and `excused` counts the earlier such attempts.
    """
    rule = get_rule(error)
    if rule is Rule.ABANDON:
        return ABANDON
    if rule is Rule.HALT:
        return StopFunction(describe(error))
    if rule is Rule.DEAD_LETTER:
        return SplitBatch(now_s) if bisect else SendToDeadLetters(describe(error))
    if attempt >= retry.attempts_max and not bisect:
        return SendToDeadLetters(f"attempt {attempt} of {retry.attempts_max} failed: {describe(error)}")
    wait_s = compute_backoff_s(retry, attempt + excused, rng)
    if isinstance(error, errors.TemporaryError) and error.delay_s is not None:
        wait_s = max(wait_s, error.delay_s)
    if bisect:
        return SplitBatch(now_s + wait_s)
    if retry.age_max_s is not None and age_s + wait_s > retry.age_max_s:
        return SendToDeadLetters(
            f"it would be older than age_max_s={retry.age_max_s:g} at the next attempt: {describe(error)}"
        )
    return RetryAt(now_s + wait_s, attempt if is_excused else attempt + 1, is_excused)


def compute_backoff_s(retry: Retry, attempt: int, rng: random.Random) -> float:
    """Returns the seconds to wait after failed attempt number `attempt`: exponential backoff with jitter.

    The wait starts at `retry.compute_backoff_s` and doubles with each attempt, up to `retry.backoff_max_s`. Then the jitter is
    applied.
    """
    jitter = (1 - retry.jitter, 1 + retry.jitter)
    return Backoff(retry.backoff_s, retry.backoff_max_s, rng=rng, jitter=jitter).compute_delay_s(attempt)


def sum_backoffs_s(retry: Retry, first: int, last: int) -> float:
    """Returns the waits between the attempts with the numbers `first` and `last` in total, without jitter."""
    total_s = 0.0
    for attempt in range(first, last):
        wait_s = min(retry.backoff_s * 2.0 ** min(attempt - 1, 1000), retry.backoff_max_s)
        if wait_s in (0, retry.backoff_max_s):
            return total_s + wait_s * (last - attempt)
        total_s += wait_s
    return total_s


def describe(error: BaseException) -> str:
    """Class and message of `error` in one line."""
    message = errors.get_message(error).strip()
    return f"{type(error).__name__}: {message}" if message else type(error).__name__
