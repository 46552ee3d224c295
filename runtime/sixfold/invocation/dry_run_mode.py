"""Tells an inbox and an outbox that the current call of a handler is no real delivery.

It is a context variable, because `outbox.add` does not get the handler's `ctx`.
"""

from __future__ import annotations

import contextvars
import enum

from sixfold import errors


class Mode(enum.Enum):
    """What a call may do with an inbox and an outbox."""

    COMMIT = enum.auto()
    """A real delivery."""
    ROLL_BACK = enum.auto()
    """The inbox rolls its transaction back. The outbox takes events only within that transaction."""
    IN_TRANSACTION = enum.auto()
    """The call is within that transaction."""
    REJECT = enum.auto()
    """The results are compared or published, so they must not come from a transaction that is rolled back."""


MODE = contextvars.ContextVar("dry_run_mode", default=Mode.COMMIT)


class DryRunError(errors.UsageError):
    """A function cannot be called in this dry run."""


def inbox_error(name: str) -> DryRunError:
    return DryRunError(
        f"expected a function without an inbox, found {name}. Its results depend on what its database has committed, "
        "so a dry run cannot compare or publish them. Test it with a Harness on a database of its own, or with "
        "`sixfold invoke` without --emit, which rolls the transaction back"
    )


def timers_error(name: str) -> errors.PermanentError:
    """For a real delivery without a record, by Lambda's Invoke."""
    return errors.PermanentError(
        f"{name} uses timers, which belong to partitions of its topics; publish its event instead"
    )


def check_outbox_use() -> None:
    """Raises DryRunError if a dry run could commit a row of the outbox."""
    if MODE.get() in (Mode.ROLL_BACK, Mode.REJECT):
        raise DryRunError(
            "expected a dry run to publish nothing, found a call of outbox.add, whose event a relay would publish; "
            "test the function with a Harness on a database of its own"
        )
