"""Records what this process is waiting for, so that a command can show it.

Code that may take long declares a `Wait`. That prints nothing; `sixfold.cli.progress` shows the current waits.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from dataclasses import KW_ONLY, dataclass
from typing import Self

from sixfold.machine.clock import Clock

OUTCOME_WAIT_S = 15.0
"""How long a button or a short command waits for its outcome. A worker may need five seconds to find a retry topic."""
_POLL_S = 0.1

_current: dict[Wait, None] = {}
"""An ordered set."""


@dataclass(eq=False)
class Wait:
    """A step that may take long. It is current inside its `with` block, in any thread or task.

    `activity` names the step, for example "waiting for the gateway". An empty activity shows nothing at all; use it
    around a prompt. `reason` says why the step has not ended. If it is a function, another thread calls it when the
    wait is shown. With `is_endless`, the wait is shown only once, as suits `tail --follow`.

    `needs` names the supervised process without which the step cannot end, as `sixfold status` shows it. A command
    fails if that process is down, and adds the sentence `outcome` to its error. See `sixfold.cli.liveness`.
    """

    activity: str
    reason: str | Callable[[], str] = ""
    _: KW_ONLY
    is_endless: bool = False
    needs: str = ""
    outcome: str = ""

    def __enter__(self) -> Self:
        _current[self] = None
        return self

    def __exit__(self, *_: object) -> None:
        del _current[self]

    def update(self, reason: str) -> None:
        """Replaces the reason."""
        self.reason = reason

    def count(self, completed: int, total: int | None = None, unit: str = "") -> None:
        """Replaces the reason by the progress, for example "1,200 of 5,000 records"."""
        amount = f"{completed:,} of {total:,}" if total else f"{completed:,}"
        self.reason = f"{amount} {unit}".rstrip()

    def describe(self) -> str:
        """Returns the activity with the current reason."""
        reason = self.reason() if callable(self.reason) else self.reason
        return f"{self.activity}: {reason}" if reason else self.activity


def list_current() -> list[Wait]:
    """Returns the current waits, oldest first."""
    return list(_current)


async def poll[T](clock: Clock, read: Callable[[], Awaitable[T | None]], timeout_s: float) -> T | None:
    """Calls `read` until it returns a true value, and returns that. Returns None after `timeout_s`."""
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            while not (result := await read()):
                await clock.sleep(_POLL_S)
            return result
    return None
