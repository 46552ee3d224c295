"""Sixfold: an event-driven function framework on Kafka.

These are the main packages. Those of a line import only those of the lines below it:

    cli, gateway, dashboard   what people and other programs talk to
    operations, testing       search, replay and repair; tests on simulated time
    client, supervisor        publishes from your programs; runs the processes of `sixfold up`
    workflows                 durable workflows, which are built from functions
    worker                    the loop: fetch records, call the handler, commit
    invocation, state         what a handler gets and does: its context, tables, windows and timers
    declaration               what `@function` and its options mean
    bus                       the log: Kafka, or SQLite on one machine

Of the loose modules, `user_code.py` imports the user's code, `catalog.py` lists the functions and event types, and
`outcomes.py` decides whether a record is skipped or becomes a dead letter without a call of its handler.

docs/internals/framework.md has the whole tree. Each public name below is imported at first use, so that a small
program can import a single module such as `sixfold.network.sigv4`.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from sixfold.app import App
    from sixfold.client.async_client import Client, FunctionStoppedError
    from sixfold.client.sync_client import SyncClient
    from sixfold.declaration.functions import (
        ALL,
        PER_PARTITION,
        Batch,
        Breaker,
        EffectivelyOnce,
        ExactlyOnce,
        Function,
        PerKey,
        Retry,
        TableSpec,
        TimeOrder,
        function,
    )
    from sixfold.declaration.window_specs import ClosedWindow, Hopping, Session, Sliding, Tumbling
    from sixfold.errors import PermanentError, SixfoldError, TemporaryError
    from sixfold.invocation.context import BatchContext, Context
    from sixfold.invocation.sync_context import SyncBatchContext, SyncContext
    from sixfold.publisher import Publisher
    from sixfold.services import Service, service
    from sixfold.state.table import Table
    from sixfold.state.windows import LateEventError
    from sixfold.workflows.client import (
        RunCancelledError,
        RunEndedError,
        RunError,
        RunFailedError,
        RunHandle,
        RunNotFoundError,
        RunStuckError,
        RunTimeoutError,
    )
    from sixfold.workflows.declaration import Workflow
    from sixfold.workflows.decorators import step, workflow
    from sixfold.workflows.failures import ChildError, RunNotResumableError, StepError
    from sixfold.workflows.run import Run
    from sixfold.workflows.step_context import StepContext, SyncStepContext
    from sixfold_events import AnyEvent, EncryptedValue, Event, Field, Tombstone, event_type

__all__ = [
    "ALL",
    "PER_PARTITION",
    "AnyEvent",
    "App",
    "Batch",
    "BatchContext",
    "Breaker",
    "ChildError",
    "Client",
    "ClosedWindow",
    "Context",
    "EffectivelyOnce",
    "EncryptedValue",
    "Event",
    "ExactlyOnce",
    "Field",
    "Function",
    "FunctionStoppedError",
    "Hopping",
    "LateEventError",
    "PerKey",
    "PermanentError",
    "Publisher",
    "Retry",
    "Run",
    "RunCancelledError",
    "RunEndedError",
    "RunError",
    "RunFailedError",
    "RunHandle",
    "RunNotFoundError",
    "RunNotResumableError",
    "RunStuckError",
    "RunTimeoutError",
    "Service",
    "Session",
    "SixfoldError",
    "Sliding",
    "StepContext",
    "StepError",
    "SyncBatchContext",
    "SyncClient",
    "SyncContext",
    "SyncStepContext",
    "Table",
    "TableSpec",
    "TemporaryError",
    "TimeOrder",
    "Tombstone",
    "Tumbling",
    "Workflow",
    "event_type",
    "function",
    "service",
    "step",
    "workflow",
]

_EXPORTS = {
    "sixfold.app": ("App",),
    "sixfold.invocation.context": ("BatchContext", "Context"),
    "sixfold.errors": ("PermanentError", "SixfoldError", "TemporaryError"),
    "sixfold.declaration.functions": (
        "ALL",
        "PER_PARTITION",
        "Batch",
        "Breaker",
        "EffectivelyOnce",
        "ExactlyOnce",
        "Function",
        "PerKey",
        "Retry",
        "TableSpec",
        "TimeOrder",
        "function",
    ),
    "sixfold.publisher": ("Publisher",),
    "sixfold.client.async_client": ("Client", "FunctionStoppedError"),
    "sixfold.client.sync_client": ("SyncClient",),
    "sixfold.services": ("Service", "service"),
    "sixfold.state.windows": ("LateEventError",),
    "sixfold.declaration.window_specs": ("ClosedWindow", "Hopping", "Session", "Sliding", "Tumbling"),
    "sixfold.invocation.sync_context": ("SyncBatchContext", "SyncContext"),
    "sixfold.state.table": ("Table",),
    "sixfold.workflows.client": (
        "RunCancelledError",
        "RunEndedError",
        "RunError",
        "RunFailedError",
        "RunHandle",
        "RunNotFoundError",
        "RunStuckError",
        "RunTimeoutError",
    ),
    "sixfold.workflows.declaration": ("Workflow",),
    "sixfold.workflows.decorators": ("step", "workflow"),
    "sixfold.workflows.failures": ("ChildError", "RunNotResumableError", "StepError"),
    "sixfold.workflows.run": ("Run",),
    "sixfold.workflows.step_context": ("StepContext", "SyncStepContext"),
    "sixfold_events": ("AnyEvent", "EncryptedValue", "Event", "Field", "Tombstone", "event_type"),
}


def __getattr__(name: str) -> Any:
    """Imports a public name at first use."""
    for module, names in _EXPORTS.items():
        if name in names:
            globals()[name] = getattr(importlib.import_module(module), name)
            return globals()[name]
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
