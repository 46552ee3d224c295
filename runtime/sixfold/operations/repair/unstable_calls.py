"""Finds a function's calls of the system's clock and of the modules `random` and `secrets`.

Two replays can agree on such a result, for example on today's date, although the worker had another one. A profile of the
handler sees into libraries, but neither other threads nor calls by compiled code, such as that of a `default_factory`.
So the user's code and types are read too.

A profile makes the handler several times as slow. So after the first calls, it has only a sample of them, unless the code
names something that this module cannot read, such as a library.
"""

from __future__ import annotations

import collections
import contextlib
import datetime
import dis
import enum
import functools
import gc
import inspect
import os
import random
import sys
import threading
import time
import traceback
import types
import typing
from collections.abc import Callable, Iterable, Iterator

from sixfold import app_imports, tracebacks
from sixfold.declaration.functions import AnyFunction
from sixfold.operations.repair.outside_reads import IS_IN_HANDLER, OBSERVER, OutsideReads
from sixfold.state import stored_declarations
from sixfold.worker.calls import handler_call
from sixfold.workflows import determinism
from sixfold_events.classes import models

_CLOCKS = (
    *(time.time, time.time_ns, time.monotonic, time.monotonic_ns, time.perf_counter, time.perf_counter_ns),
    *(datetime.datetime.now, datetime.datetime.utcnow, datetime.datetime.today, datetime.date.today),
)
_DEFAULT_CLOCKS = (time.strftime, time.localtime, time.gmtime, time.ctime)
"""They read the clock unless they get a time. Libraries usually pass one."""
_SUSPECTED_CALLS = (*_DEFAULT_CLOCKS, hash)
"""They count only in the user's own code. The hash of a text differs in each process."""
_PROCESS_CALLS = (os.urandom, os.getpid)
"""A module-level value from them is the same in both replays."""
_SHARED_GENERATOR = random.random.__self__  # type: ignore[attr-defined]
_STABLE_PACKAGES = (
    *app_imports.EXEMPT_PACKAGES,
    *("builtins", "collections", "contextlib", "dataclasses", "datetime", "decimal", "json", "math", "msgspec", "re"),
)
"""Their code needs no profile."""
WATCHED_CALLS = 10_000
SAMPLE_INTERVAL = 101


class UnstableCalls:
    """Add `watch` to the `around=` hooks of the function."""

    def __init__(self, function: AnyFunction) -> None:
        self.descriptions: set[str] = set()
        """Such as `today() at FILE:LINE`."""
        self._visited: set[object] = set()
        self._needs_profile = False
        self._call_count = 0
        self._watched_calls: collections.Counter[int] = collections.Counter()
        """By thread: the calls that run."""
        row_types = [stored_declarations.get_row_type(function, table) for table in function.tables]
        plain_types = [hint for cls in function.plain_inputs for hint in cls.hints]
        input_types = (*function.on, *plain_types, *row_types)
        self.outside_reads = OutsideReads(function.module, _list_set_fields(input_types))
        self._inspect(inspect.unwrap(function.handler))
        for row_type in row_types:
            self._inspect_type(row_type)
        self._needs_profile |= any(map(_has_user_methods, input_types))

    def is_due(self) -> bool:
        """Counts a call of the handler. Returns whether it must have the hook `watch`."""
        self._call_count += 1
        return self._needs_profile or self._call_count <= WATCHED_CALLS or not self._call_count % SAMPLE_INTERVAL

    def _inspect(self, target: object) -> None:
        """Reads an object that the code names, or notes that only a profile can see into it."""
        if inspect.isfunction(target) and tracebacks.is_user_file(target.__code__.co_filename):
            self._inspect_code(target)
        elif isinstance(target, dict | list | tuple):
            self._needs_profile |= any(map(callable, target.values() if isinstance(target, dict) else target))
        elif models.has_fields(target) or isinstance(target, enum.EnumType):
            self._needs_profile |= _has_user_methods(target)
        elif not inspect.ismodule(target):
            module = getattr(target, "__module__", None) or type(target).__module__
            self._needs_profile |= module.partition(".")[0] not in _STABLE_PACKAGES

    def _inspect_code(self, target: object) -> None:
        if not inspect.isfunction(target) or target in self._visited:
            return
        self._visited.add(target)
        if not tracebacks.is_user_file(target.__code__.co_filename):
            return
        self.outside_reads.inspect_code(target.__code__, target.__globals__)
        self._needs_profile |= any(step.opname == "IMPORT_NAME" for step in dis.get_instructions(target))
        for reference, place in determinism.list_references(target):
            if inspect.isbuiltin(reference) and (_is_unstable(reference) or reference in _SUSPECTED_CALLS):
                self.descriptions.add(f"{_format_call(reference)} at {place.file}:{place.line}")
            elif models.has_fields(reference):
                self._inspect_type(reference)
            elif models.has_fields(type(reference)):  # it got its defaults during the import
                self._inspect_type(type(reference))
            self._inspect(reference)

    def _inspect_type(self, hint: object) -> None:
        with contextlib.suppress(models.UnresolvedTypeError):
            for field in models.list_fields_with_factories(hint):
                factory = field.factory.func if isinstance(field.factory, functools.partial) else field.factory
                if inspect.isbuiltin(factory) and _is_unstable(factory):
                    self.descriptions.add(f"{_format_call(factory)} for the default of the field {field.name}")
                self._inspect_code(factory)

    def watch(self, event: object, ctx: object) -> Iterator[None]:
        """Profiles the handler's thread."""
        thread = threading.get_ident()
        self._watched_calls[thread] += 1
        IS_IN_HANDLER.set(True)
        sys.setprofile(self._on_profile_event)
        try:
            yield
        finally:
            IS_IN_HANDLER.set(False)
            self._watched_calls[thread] -= 1
            if not self._watched_calls[thread]:
                sys.setprofile(None)

    def _on_profile_event(self, frame: types.FrameType, event: str, target: types.BuiltinFunctionType) -> None:
        if event in ("call", "return"):
            self.outside_reads.on_frame(frame, event)
        if event != "c_call":
            return
        is_secret = target is os.urandom and frame.f_globals is vars(random)  # `uuid4` differs in each replay
        if (is_secret or _is_unstable(target)) and _is_called_by_handler(frame):
            self.descriptions.add(f"{_format_call(target)} at {tracebacks.locate_calling_user_code()}")


def watch_import(load: Callable[[str], object], reference: str) -> set[str]:
    """Imports the application `reference` with `load`. Returns what its module-level values may have read."""
    reads = OutsideReads(reference.partition(":")[0])

    def on_profile_event(frame: types.FrameType, event: str, target: types.BuiltinFunctionType) -> None:
        if event in ("call", "return"):
            reads.on_frame(frame, event)
        elif event == "c_call" and (_is_unstable(target) or target in (*_PROCESS_CALLS, *_DEFAULT_CLOCKS)):
            reads.note(f"calls {_format_call(target)} during its import", frame)

    OBSERVER.set(reads)
    sys.setprofile(on_profile_event)
    try:
        load(reference)
    finally:
        sys.setprofile(None)
        OBSERVER.set(None)
    return reads.descriptions


def _list_set_fields(hints: Iterable[object]) -> set[str]:
    names: set[str] = set()
    for hint in hints:
        with contextlib.suppress(models.UnresolvedTypeError):
            fields = (field for part in models.list_types(hint) for field in models.list_declared_fields(part))
            names |= {field.name for field in fields if any(map(_is_set_type, models.list_types(field.type)))}
    return names


def _is_set_type(hint: object) -> bool:
    return (typing.get_origin(hint) or hint) in (set, frozenset, collections.abc.Set, collections.abc.MutableSet)


def _has_user_methods(hint: object) -> bool:
    """Whether the user has written a method or a property of a class within `hint`."""
    try:
        classes = [base for part in models.list_types(hint) for base in getattr(part, "__mro__", ())]
    except models.UnresolvedTypeError:
        return True
    members = (getattr(member, "fget", member) for cls in classes for member in vars(cls).values())
    functions = filter(inspect.isfunction, (getattr(member, "__func__", member) for member in members))
    return any(tracebacks.is_user_file(function.__code__.co_filename) for function in functions)


def _is_unstable(target: types.BuiltinFunctionType) -> bool:
    return target in _CLOCKS or getattr(target, "__self__", None) is _SHARED_GENERATOR


def _format_call(target: types.BuiltinFunctionType) -> str:
    is_random = target is os.urandom or getattr(target, "__self__", None) is _SHARED_GENERATOR
    return "a random generator" if is_random else f"{target.__name__}()"


def _is_called_by_handler(innermost: types.FrameType) -> bool:
    collector_callbacks = {getattr(callback, "__code__", None) for callback in gc.callbacks}
    for frame, _ in traceback.walk_stack(innermost):
        if frame.f_code in collector_callbacks:  # they interrupt any code
            return False
        module = str(frame.f_globals.get("__name__"))
        if module.partition(".")[0] in app_imports.EXEMPT_PACKAGES:
            return module == handler_call.__name__
    return False
