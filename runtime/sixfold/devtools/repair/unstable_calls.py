"""Finds a function's calls of the system's clock and of the modules `random` and `secrets`.

Two replays can agree on such a result, for example on today's date, although the worker had another one. A profile of the
handler sees into libraries, but neither other threads nor calls by compiled code, such as that of a `default_factory`.
So the user's code and types are read too.
"""

from __future__ import annotations

import contextlib
import datetime
import functools
import gc
import inspect
import os
import random
import sys
import time
import traceback
import types
from collections.abc import Iterator

from sixfold import tracebacks
from sixfold.declaration.functions import AnyFunction
from sixfold.state import declarations
from sixfold.worker import handler_call
from sixfold.workflows import determinism
from sixfold_events import models

_CLOCKS = (
    *(time.time, time.time_ns, time.monotonic, time.monotonic_ns, time.perf_counter, time.perf_counter_ns),
    *(datetime.datetime.now, datetime.datetime.utcnow, datetime.datetime.today, datetime.date.today),
)
_DEFAULT_CLOCKS = (time.strftime, time.localtime, time.gmtime, time.ctime)
"""They read the clock unless they get a time. Libraries usually pass one."""
_SHARED_GENERATOR = random.random.__self__  # type: ignore[attr-defined]
_EXEMPT_PACKAGES = ("sixfold", "asyncio", "logging", "structlog", "importlib", "_frozen_importlib", "opentelemetry")
"""What these call does not reach a row."""


class UnstableCalls:
    """Add `watch` to the `around=` hooks of the function."""

    def __init__(self, function: AnyFunction) -> None:
        self.descriptions: set[str] = set()
        """Such as `today() at FILE:LINE`."""
        self._visited: set[object] = set()
        self._inspect_code(inspect.unwrap(function.handler))
        for table in function.tables:
            self._inspect_type(declarations.get_row_type(function, table))

    def _inspect_code(self, target: object) -> None:
        if not inspect.isfunction(target) or target in self._visited:
            return
        self._visited.add(target)
        if not tracebacks.is_user_file(target.__code__.co_filename):
            return
        for reference, place in determinism.list_references(target):
            if inspect.isbuiltin(reference) and (_is_unstable(reference) or reference in _DEFAULT_CLOCKS):
                self.descriptions.add(f"{_format_call(reference)} at {place.file}:{place.line}")
            elif inspect.isfunction(reference):
                self._inspect_code(reference)
            elif models.has_fields(reference):
                self._inspect_type(reference)

    def _inspect_type(self, hint: object) -> None:
        with contextlib.suppress(models.UnresolvedTypeError):
            for field in models.list_fields_with_factories(hint):
                factory = field.factory.func if isinstance(field.factory, functools.partial) else field.factory
                if inspect.isbuiltin(factory) and _is_unstable(factory):
                    self.descriptions.add(f"{_format_call(factory)} for the default of the field {field.name}")
                self._inspect_code(factory)

    def watch(self, event: object, ctx: object) -> Iterator[None]:
        """Profiles the handler's thread."""
        previous = sys.getprofile()
        sys.setprofile(self._on_profile_event)
        try:
            yield
        finally:
            sys.setprofile(previous)

    def _on_profile_event(self, frame: types.FrameType, event: str, target: types.BuiltinFunctionType) -> None:
        if event != "c_call":
            return
        is_secret = target is os.urandom and frame.f_globals is vars(random)  # `uuid4` differs in each replay
        if (is_secret or _is_unstable(target)) and _is_called_by_handler(frame):
            self.descriptions.add(f"{_format_call(target)} at {tracebacks.locate_calling_user_code()}")


def _is_unstable(target: types.BuiltinFunctionType) -> bool:
    return target in _CLOCKS or getattr(target, "__self__", None) is _SHARED_GENERATOR


def _format_call(target: types.BuiltinFunctionType) -> str:
    return f"{target.__name__}()" if target in (*_CLOCKS, *_DEFAULT_CLOCKS) else "a random generator"


def _is_called_by_handler(innermost: types.FrameType) -> bool:
    collector_callbacks = {getattr(callback, "__code__", None) for callback in gc.callbacks}
    for frame, _ in traceback.walk_stack(innermost):
        if frame.f_code in collector_callbacks:  # they interrupt any code
            return False
        module = str(frame.f_globals.get("__name__"))
        if module.partition(".")[0] in _EXEMPT_PACKAGES:
            return module == handler_call.__name__
    return False
