"""Tells an outage of a handler's surroundings from a fault of one record. Free of I/O."""

from __future__ import annotations

from collections.abc import Hashable

from sixfold import errors
from sixfold.declaration.functions import Retry

OUTAGE_S_MAX = 3600.0
"""After this time without a success, failures count again. So records that always fail cannot wait forever."""


class CallFailedError(errors.TemporaryError):
    """Sixfold's own verdict on a call, such as a timeout. It says nothing about an outage."""


def _is_outage_error(error: BaseException) -> bool:
    if isinstance(error, BaseExceptionGroup):
        return all(map(_is_outage_error, error.exceptions))
    return isinstance(error, ConnectionError | errors.TemporaryError) and not isinstance(error, CallFailedError)


class OutageDetector:
    """Sees the failures of one handler. An outage begins when two different records fail with no success between them.

    A success costs it nothing: each failure brings the number of successes so far.
    """

    def __init__(self, retry: Retry, successes: int = 0) -> None:
        self._retry = retry
        self._initial_successes = self._successes = successes
        self._first_subject: Hashable | None = None
        """What has failed first since the last success."""
        self._first_failure_s = 0.0
        self._is_outage = False

    def excuses(
        self, subject: Hashable, error: BaseException, *, attempt: int, excused: int, successes: int, now_s: float
    ) -> bool:
        """Notes that `subject` has failed, and returns whether that uses none of its attempts.

        `attempt` is the number of the attempt, without the `excused` earlier ones. The first one always counts, because
        only a record with a failed attempt is stored as one. So does the last, which the handler was told.
        """
        if self._retry.has_own_limit or not _is_outage_error(error):
            return False
        if successes != self._successes or self._first_subject is None:
            self._successes = successes
            self._first_subject = subject
            self._first_failure_s = now_s
            self._is_outage = False
        has_outlasted_restart = excused > 0 and successes == self._initial_successes
        if subject != self._first_subject or has_outlasted_restart:
            self._is_outage = True
        is_recent = now_s - self._first_failure_s < OUTAGE_S_MAX
        return self._is_outage and is_recent and 1 < attempt < self._retry.attempts_max
