"""`Compensation`: the block of `run.compensation()`, which no cancellation and no error can leave unfinished."""

from __future__ import annotations

import asyncio
import sys
from types import TracebackType

from sixfold import errors, tracebacks
from sixfold.workflows import failures
from sixfold.workflows.failures import Again, UnfinishedCompensationError
from sixfold.workflows.loop import Handover, bug_error
from sixfold.workflows.operations import Operations


class Compensation:
    """An async context manager for one use. Its block runs in a task that only the block's own code can cancel."""

    def __init__(self, operations: Operations) -> None:
        self._operations = operations
        self._loop = operations.loop
        self._handover: Handover | None = None
        self._handled_error: BaseException | None = None

    async def __aenter__(self) -> None:
        if self._handover is not None:
            self._loop.fail("a run.compensation() is entered a second time; call it again for each block")
        self._handover = Handover(self._loop)
        self._handled_error = sys.exception()
        self._operations.compensations += 1
        await self._handover.begin()

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        assert self._handover is not None
        if isinstance(error, GeneratorExit) and self._loop.is_closing:
            return
        if error is not None and not self._loop.is_closing:
            self._check_error(error)
        self._operations.compensations -= 1
        await self._handover.end()

    def _check_error(self, error: BaseException) -> None:
        """Makes the run stuck, unless the block has only raised the error again that it compensates for."""
        handled = [] if self._handled_error is None else failures.list_leaves(self._handled_error)
        for leaf in failures.list_leaves(error):
            if isinstance(leaf, Again) or any(leaf is other for other in handled):
                continue
            location = tracebacks.locate_user_code(leaf)
            is_cancelled = isinstance(leaf, asyncio.CancelledError)
            advice = "create the tasks that it awaits inside it" if is_cancelled else "raise it after the block"
            problem = UnfinishedCompensationError(
                f"a compensation has not finished, because {failures.to_failure(leaf)} left its block ({location}); "
                f"catch it in the block, or {advice}"
            )
            is_expected = isinstance(
                leaf, (errors.PermanentError, TimeoutError, asyncio.CancelledError, *self._operations.raises)
            )
            self._loop.problem = self._loop.problem or (problem if is_expected else bug_error(leaf))
