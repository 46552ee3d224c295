"""`StepContext` and `SyncStepContext`: the optional second argument of a step."""

from __future__ import annotations

from typing import TYPE_CHECKING, NoReturn

import msgspec
import structlog

from sixfold.declaration.functions import AnyFunction
from sixfold.invocation.context import AsyncResources
from sixfold.invocation.sync_context import Portal, SyncResources
from sixfold.process import Process
from sixfold_events.records import cloudevents

if TYPE_CHECKING:
    from sixfold.workflows.store import Task


class BaseStepContext(msgspec.Struct, eq=False):
    """What `StepContext` and `SyncStepContext` have in common."""

    _task: Task
    _attempts_max: int
    function: AnyFunction
    """The function that owns the workflow's runs."""
    process: Process

    def __repr__(self) -> str:
        return f"<StepContext of {self._task.name} in the run {self.run_id!r}, attempt {self.attempt}>"

    if not TYPE_CHECKING:  # a type checker must still reject unknown names

        def __getattr__(self, name: str) -> NoReturn:
            cure = "; to publish, return the event, and let the body return it or pass it to run.emit"
            raise AttributeError(f"the context of a step has no {name!r}" + (cure if name == "emit" else ""))

    @property
    def event_id(self) -> str:
        """The idempotency key, 32 hex digits. It is the same in each attempt of a step, and differs for all others."""
        return cloudevents.derive_event_id(self.function.name, self._task.history_id, self._task.number)

    @property
    def run_id(self) -> str:
        return self._task.run_id

    @property
    def step_name(self) -> str:
        return self._task.name

    @property
    def attempt(self) -> int:
        """Number of this attempt, from 1. An attempt that a stop or a crash interrupts is repeated with its number."""
        return self._task.attempt

    @property
    def is_last_attempt(self) -> bool:
        """Whether this is the last attempt that the step's `Retry.attempts_max` allows."""
        return self.attempt >= self._attempts_max

    @property
    def log(self) -> structlog.stdlib.BoundLogger:
        """A logger that adds the workflow, the run, the step, the attempt and the correlation id to each line."""
        logger: structlog.stdlib.BoundLogger = structlog.get_logger().bind(
            workflow=self.function.name,
            run_id=self.run_id,
            step=self._task.name,
            attempt=self.attempt,
            correlation=self._task.correlation_id,
        )
        return logger


class StepContext(BaseStepContext, AsyncResources):
    """The context of an async step: its idempotency key, its attempt and its resources."""


class SyncStepContext(BaseStepContext, SyncResources):
    """The context of a plain `def` step. It is like `StepContext`, but `resource` needs no `await`."""

    _portal: Portal
