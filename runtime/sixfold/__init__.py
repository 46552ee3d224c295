"""Sixfold: an event-driven function framework on Kafka."""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

from sixfold.app import App
from sixfold.errors import PermanentError, SixfoldError, TemporaryError
from sixfold.function import Batch, Breaker, Function, Retry, function
from sixfold_events import EncryptedValue, Event, Field, Tombstone

if TYPE_CHECKING:
    from sixfold.context import BatchContext, Context
    from sixfold.publisher import Publisher
    from sixfold.services import Service, service
    from sixfold.state.windows import Hopping, Session, Sliding, Tumbling

__all__ = [
    "App",
    "Batch",
    "BatchContext",
    "Breaker",
    "Context",
    "EncryptedValue",
    "Event",
    "Field",
    "Function",
    "Hopping",
    "PermanentError",
    "Publisher",
    "Retry",
    "Service",
    "Session",
    "SixfoldError",
    "Sliding",
    "TemporaryError",
    "Tombstone",
    "Tumbling",
    "function",
    "service",
]

_LAZY = {
    "sixfold.context": ("BatchContext", "Context"),
    "sixfold.publisher": ("Publisher",),
    "sixfold.services": ("Service", "service"),
    "sixfold.state.windows": ("Hopping", "Session", "Sliding", "Tumbling"),
}


def __getattr__(name: str) -> Any:
    """Imports the names in `_LAZY` at first use, because their modules are slow to import."""
    for module, names in _LAZY.items():
        if name in names:
            return getattr(importlib.import_module(module), name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
