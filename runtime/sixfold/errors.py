"""Base exception classes. An exception that one package raises is defined in that package."""

from __future__ import annotations

import datetime
import errno
from collections.abc import Iterable

_DELAY_MAX_S = 366 * 86400
_TRANSIENT_ERRNOS = frozenset(
    {errno.EAGAIN, errno.EDQUOT, errno.EIO, errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.ENOSPC, errno.ESTALE}
)


class SixfoldError(Exception):
    """Base class of all errors that Sixfold raises on purpose.

    The message says what was expected, what was found, and what to do next.
    """


class UsageError(SixfoldError):
    """A command or call got invalid arguments. Nothing was changed."""


class TemporaryError(SixfoldError):
    """Raised by a handler when a later attempt may succeed.

    `delay_s` is the minimum wait before the next attempt, at most a year. If it is None, the function's retry settings
    decide.
    """

    def __init__(self, message: str = "", *, delay_s: float | datetime.timedelta | None = None) -> None:
        super().__init__(message)
        if isinstance(delay_s, datetime.timedelta):
            delay_s = delay_s.total_seconds()
        self.delay_s = None if delay_s is None else float(delay_s)  # the value of an HTTP header is text
        if self.delay_s is not None and not self.delay_s <= _DELAY_MAX_S:
            raise UsageError(f"delay_s={delay_s}, expected the seconds to wait, at most a year; {message}")


class PermanentError(SixfoldError):
    """Raised by a handler when no retry can help. The record goes to the dead-letter topic at once."""


class DeclarationError(SixfoldError):
    """A function's code contradicts its declaration.

    The records are not at fault, so none is skipped or sent to the dead-letter topic. The function's worker stops. It
    continues with the same record after the code was fixed and the process restarted.
    """


class AttemptEndedError(SixfoldError):
    """A task or thread used a context after its handler had returned, failed or timed out. Nothing was changed."""

    def __str__(self) -> str:
        return (
            "this attempt has ended, so its context cannot be used; wait for tasks and threads before the handler "
            "returns, and keep no context, table or window for a later call"
        )


def get_message(error: BaseException) -> str:
    """`str(error)`, or a replacement text if `__str__` of a user's exception fails."""
    try:
        return str(error)
    except Exception as failure:
        return f"no message: {type(failure).__name__} in {type(error).__name__}.__str__"


def find_transient_cause(error: BaseException) -> OSError | None:
    """Returns the OSError that is or caused `error`, if it is a failure of the machine that may pass.

    Examples are an I/O error, a full disk, and a lack of memory or file descriptors.
    """
    cause: BaseException | None = error
    seen_ids: set[int] = set()  # an error can be its own cause
    while cause is not None and id(cause) not in seen_ids:
        seen_ids.add(id(cause))
        if isinstance(cause, OSError) and cause.errno in _TRANSIENT_ERRNOS:
            return cause
        cause = cause.__cause__
    return None


def raise_if_transient(error: BaseException) -> None:
    """Raises the result of `find_transient_cause`, if there is one, so that the work is retried.

    Call it before an error becomes a lasting result, such as "the credential is unknown" or "the build has failed".
    """
    if cause := find_transient_cause(error):
        raise cause from None


class UnknownNameError(UsageError):
    """No installed object has this name. The message suggests similar names."""


class AmbiguousTypeError(UsageError):
    """Classes of several topics have this event type."""


def ambiguous_type_error(event_type: str, topics: Iterable[str], *, accepts_topic: bool = False) -> AmbiguousTypeError:
    """Creates the error for a type whose classes have several `topics`, where its name must select one class."""
    advice = "name the topic instead, or give" if accepts_topic else "give"
    return AmbiguousTypeError(
        f"expected one class of the event type {event_type}, found classes for the topics {', '.join(sorted(topics))}; "
        f"{advice} each class its own type="
    )


def unknown_name_error(kind: str, name: str, valid_names: Iterable[str], advice: str) -> UnknownNameError:
    """Creates the error "there is no <kind> <name>". It suggests similar `valid_names`, and ends with `advice`."""
    import difflib  # slow, and only an error needs it

    names = sorted(valid_names)
    similar = (
        difflib.get_close_matches(name, names, n=3, cutoff=0.6)
        or [candidate for candidate in names if name in candidate][:3]
    )
    guess = f"did you mean {' or '.join(similar)}? " if similar else ""
    return UnknownNameError(f"there is no {kind} {name!r}; {guess}{advice}")
