"""Finds a handler's calls of the system's clock and of the module `random`, also inside libraries.

Two replays can agree on such a result, for example on today's date, although the worker had another one.
"""

from __future__ import annotations

import datetime
import random
import sys
import time
import traceback
import types
from collections.abc import Iterator

from sixfold import tracebacks
from sixfold.worker import handler_call

_CLOCKS = (
    *(time.time, time.time_ns, time.monotonic, time.monotonic_ns, time.perf_counter, time.perf_counter_ns),
    *(datetime.datetime.now, datetime.datetime.utcnow, datetime.datetime.today, datetime.date.today),
)
_SHARED_GENERATOR = random.random.__self__  # type: ignore[attr-defined]
_EXEMPT_PACKAGES = ("sixfold", "asyncio", "logging", "structlog", "importlib", "_frozen_importlib", "opentelemetry")
"""What these call does not reach a row."""


class UnstableCalls:
    """Add `watch` to the `around=` hooks of a function."""

    def __init__(self) -> None:
        self.descriptions: set[str] = set()
        """Such as `today() at FILE:LINE`."""

    def watch(self, event: object, ctx: object) -> Iterator[None]:
        """Profiles the handler's thread."""
        previous = sys.getprofile()
        sys.setprofile(self._on_profile_event)
        try:
            yield
        finally:
            sys.setprofile(previous)

    def _on_profile_event(self, frame: types.FrameType, event: str, target: types.BuiltinFunctionType) -> None:
        if event == "c_call" and _is_unstable(target) and _is_called_by_handler(frame):
            self.descriptions.add(f"{target.__name__}() at {tracebacks.locate_calling_user_code()}")


def _is_unstable(target: types.BuiltinFunctionType) -> bool:
    return target in _CLOCKS or getattr(target, "__self__", None) is _SHARED_GENERATOR


def _is_called_by_handler(innermost: types.FrameType) -> bool:
    for frame, _ in traceback.walk_stack(innermost):
        module = str(frame.f_globals.get("__name__"))
        if module.partition(".")[0] in _EXEMPT_PACKAGES:
            return module == handler_call.__name__
    return False
