"""Warns about calls in a workflow's body whose result differs in a replay: the time, randomness and I/O.

Nothing is patched, and there is no audit hook, which would slow the whole process. Instead:

- `inspect_body` reads the bytecode at the declaration. It sees all branches, but only calls by a global name.
- `watch` profiles the thread while the body runs. It also sees methods and libraries. It is slow, so it watches only the
  first entries of each kind and name.
"""

from __future__ import annotations

import _thread
import builtins
import collections
import contextlib
import datetime
import dis
import gc
import inspect
import os
import random
import socket
import sys
import time
import types
import uuid
import warnings
from collections.abc import Callable, Iterable, Iterator
from typing import Any, NamedTuple

from sixfold import tracebacks
from sixfold.workflows.loop import WorkflowLoop, get_current_loop

WATCHED_ENTRIES = 20
"""How many entries of each kind and name a process watches for each workflow."""

_TIME = "use run.now()"
_RANDOM = "use run.random() or run.uuid()"
_IO = "do this in a step"
_ADVICE: dict[object, str] = {
    **dict.fromkeys([time.time, time.time_ns, time.monotonic, time.monotonic_ns], _TIME),
    **dict.fromkeys([time.perf_counter, time.perf_counter_ns], _TIME),
    **dict.fromkeys([datetime.datetime.now, datetime.datetime.utcnow, datetime.datetime.today], _TIME),
    datetime.date.today: _TIME,
    time.sleep: "use `await asyncio.sleep(…)`",
    **dict.fromkeys([os.urandom, uuid.uuid1, uuid.uuid4], _RANDOM),
    **dict.fromkeys([open, os.open, os.stat, os.listdir, os.scandir, os.mkdir, os.remove, os.unlink], _IO),
    **dict.fromkeys([os.rename, os.replace, os.system], _IO),
    getattr(_thread, "start_joinable_thread", _thread.start_new_thread): _IO,
}
_ADVICE_BY_MODULE = {"secrets": _IO, "subprocess": _IO, "_posixsubprocess": _IO, "_socket": _IO, "_sqlite3": _IO}
_SHARED_GENERATOR = random.random.__self__  # type: ignore[attr-defined]
_EXEMPT_MODULES = (
    *("logging", "structlog", "warnings", "_py_warnings", "traceback", "linecache", "importlib", "_frozen_importlib"),
    *("zoneinfo", "sixfold.workflows.checksum", "sixfold.workflows.stored_values"),
)
"""What these modules call does not decide what a run does."""


class DeterminismWarning(RuntimeWarning):
    """A workflow's body calls something whose result differs in a replay, or whose effect a replay repeats."""


class _Place(NamedTuple):
    file: str
    line: int


_reported_places: set[_Place] = set()


def reject_in_body(problem: str, advice: str) -> None:
    """Makes the run stuck and raises StuckError, if the caller is a workflow's body."""
    if loop := get_current_loop():
        loop.fail(f"{problem} in a workflow's body; {advice}")


class Checker:
    """Checks the body of one workflow. It warns with DeterminismWarning, once for each line of code."""

    def __init__(self, step_handlers: Iterable[Callable[..., Any]]) -> None:
        self._step_codes = {getattr(handler, "__code__", None) for handler in step_handlers}
        self._watched_entries: collections.Counter[tuple[str, str]] = collections.Counter()

    def inspect_body(self, body: Callable[..., Any]) -> None:
        """Checks `body`, and the functions of the user's code that it names, except steps."""
        functions = [inspect.unwrap(body)]
        for function in functions:
            if not inspect.isfunction(function):
                continue
            for target, place in list_references(function):
                if problem := _describe_call(target):
                    _warn(problem, place)
                elif inspect.isfunction(target) and target not in functions and self._is_helper(target.__code__):
                    functions.append(target)

    def watch(self, kind: str, name: str) -> contextlib.AbstractContextManager[None]:
        """Checks the calls during a block, in which the body continues after an entry of this kind and name."""
        if self._watched_entries[kind, name] >= WATCHED_ENTRIES or sys.getprofile() is not None:
            return contextlib.nullcontext()
        self._watched_entries[kind, name] += 1
        return self._profile()

    def _is_helper(self, code: types.CodeType) -> bool:
        return code not in self._step_codes and tracebacks.is_user_file(code.co_filename)

    @contextlib.contextmanager
    def _profile(self) -> Iterator[None]:
        problems: dict[_Place, str] = {}

        def on_event(frame: types.FrameType, event: str, target: object) -> None:
            if event == "c_call" and (problem := _describe_call(target)):
                place = _find_caller(frame)
            elif event == "call" and frame.f_code in self._step_codes:
                problem = f"the step {frame.f_code.co_name} directly; use `await run.step(STEP, argument)`"
                place = _find_caller(frame.f_back) or _Place(frame.f_code.co_filename, frame.f_code.co_firstlineno)
            else:
                return
            if place:
                problems.setdefault(place, problem)

        was_collecting = gc.isenabled()
        gc.disable()  # a collection calls finalizers and callbacks, which are not the body's code
        sys.setprofile(on_event)
        try:
            yield
        finally:
            sys.setprofile(None)
            if was_collecting:
                gc.enable()
        for place, problem in problems.items():
            _warn(problem, place)


def _describe_call(target: Any) -> str:
    """Returns the name of `target` with what to use instead; empty if a body may call it."""
    if not isinstance(target, types.BuiltinFunctionType | types.FunctionType | types.MethodType):
        return ""
    instance = getattr(target, "__self__", None)
    module = target.__module__ or type(instance).__module__
    if instance is _SHARED_GENERATOR:
        return f"random.{target.__name__}(); {_RANDOM}"
    if isinstance(instance, socket.socket) or module == "sqlite3":
        return f"{target.__qualname__}(); {_IO}"
    advice = _ADVICE.get(target) or _ADVICE_BY_MODULE.get(module)
    return f"{target.__qualname__}(); {advice}" if advice else ""


def _warn(problem: str, place: _Place) -> None:
    if place not in _reported_places:
        message = f"a workflow's body runs again in each replay, but line {place.line} calls {problem}"
        warnings.warn_explicit(message, DeterminismWarning, place.file, place.line)
        _reported_places.add(place)  # not if the warning is an error


def _find_caller(frame: types.FrameType | None) -> _Place | None:
    """Returns the innermost line of the body's own code in a stack; None if the call is exempt or outside the body."""
    places = []
    while frame is not None and frame.f_code is not WorkflowLoop.run_until_idle.__code__:
        module = f"{frame.f_globals.get('__name__')}."
        if any(module.startswith(f"{name}.") for name in _EXEMPT_MODULES):
            return None
        if not module.startswith(("asyncio.", "sixfold.")):
            places.append(_Place(frame.f_code.co_filename, frame.f_lineno))
        frame = frame.f_back
    if frame is None or not places:
        return None
    return next((place for place in places if tracebacks.is_user_file(place.file)), places[-1])


def list_references(function: types.FunctionType) -> Iterator[tuple[Any, _Place]]:
    """Yields the global and enclosed objects that `function` names, with their places."""
    return _list_references(function.__code__, _read_visible_names(function))


def _read_visible_names(function: types.FunctionType) -> collections.ChainMap[str, Any]:
    closure = {}
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        with contextlib.suppress(ValueError):  # it is assigned later
            closure[name] = cell.cell_contents
    return collections.ChainMap(closure, function.__globals__, vars(builtins))


def _list_references(code: types.CodeType, names: collections.ChainMap[str, Any]) -> Iterator[tuple[Any, _Place]]:
    """Yields the objects that `code` and its inner functions name, as in `open` or `datetime.datetime.now`."""
    names = names.new_child(dict.fromkeys(code.co_cellvars))
    target = None
    for instruction in dis.get_instructions(code):
        is_attribute = instruction.opname in ("LOAD_ATTR", "LOAD_METHOD")
        if instruction.opname in ("LOAD_GLOBAL", "LOAD_DEREF"):
            target = names.get(instruction.argval)
        elif is_attribute and isinstance(target, types.ModuleType):
            target = vars(target).get(instruction.argval)
        elif is_attribute and (target is datetime.datetime or target is datetime.date):
            target = getattr(target, instruction.argval, None)
        elif instruction.opname != "EXTENDED_ARG":
            target = None
        if target is not None and instruction.positions and instruction.positions.lineno:
            yield target, _Place(code.co_filename, instruction.positions.lineno)
    for constant in code.co_consts:
        if isinstance(constant, types.CodeType):
            yield from _list_references(constant, names)
