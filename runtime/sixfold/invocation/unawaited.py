"""Finds the calls that user code has made without `await`, so that they never ran.

Python calls a private function of `warnings` when it frees a coroutine that has not started. This module wraps that
function, so a correct call costs nothing, and no filter of warnings can hide a wrong one.

A coroutine is also freed if it was passed to a task that is cancelled before it gets there. So other coroutines than
those of a context count only if the code drops them: at once, as a statement or a condition, or in a variable that it
never passes on.
"""

from __future__ import annotations

import ast
import contextlib
import contextvars
import dis
import functools
import gc
import inspect
import itertools
import sys
import traceback
import types
import warnings
from collections.abc import Iterator
from typing import Any

from sixfold import errors

CALLS = contextvars.ContextVar[list[str]]("unawaited_calls")
"""Set it to an empty list before user code runs. It gets the name of that code's first call without `await`."""

_CONTEXT_CALLS = {
    "Table.get": "ctx.table(…).get",
    "Table.scan": "ctx.table(…).scan",
    "BatchTable.get": "ctx.table(…).get",
    "BatchTable.scan": "ctx.table(…).scan",
    "Window.get": "ctx.window(…).get",
    "AsyncResources.resource": "ctx.resource",
    "Run.step": "run.step",
    "Run.child": "run.child",
    "Run.receive": "run.receive",
}
_WINDOW_ADD = "Window._add"
"""`Window.add` counts its calls itself, because each must also have ended."""
_DROPPING_INSTRUCTIONS = ("POP_TOP", "POP_JUMP", "JUMP_IF", "TO_BOOL", "UNARY_NOT")
_DROPPING_NODES = (ast.If, ast.IfExp, ast.While, ast.Assert, ast.BoolOp, ast.UnaryOp, ast.Compare, ast.FormattedValue)
_modules: set[str] = set()


def watch(module: str) -> None:
    """Makes the calls of `module` count whose coroutine only a variable holds."""
    _modules.add(module)


def check(owner: str, calls: list[str]) -> None:
    """Raises DeclarationError if `calls`, a value of `CALLS`, is not empty. `owner` names the function or the step."""
    if calls:
        raise errors.DeclarationError(describe(owner, calls[0]))


def check_failure(owner: str, calls: list[str], error: Exception) -> None:
    """Raises DeclarationError if `error` comes from the use of a coroutine as its result, as in `table.get(key) + 1`.

    Other errors stay as they are, because they can keep correct code from reaching an `await`.
    """
    if isinstance(error, errors.DeclarationError) or "coroutine" not in errors.get_message(error):
        return
    values = (value for frame, _ in traceback.walk_tb(error.__traceback__) for value in frame.f_locals.values())
    if names := calls or [get_name(value) for value in values if _is_unstarted(value)]:
        raise errors.DeclarationError(describe(owner, names[0])) from error


@contextlib.contextmanager
def explain_failure(owner: str, calls: list[str]) -> Iterator[None]:
    """Calls `check_failure` for an error of its block."""
    try:
        yield
    except Exception as error:
        check_failure(owner, calls, error)
        raise


def describe(owner: str, call: str) -> str:
    """Returns the message for one call without `await`."""
    return f"{owner} did not await {call}(…), so that call never ran; write `await {call}(…)` in an `async def`"


def _is_unstarted(value: object) -> bool:
    return type(value) is types.CoroutineType and inspect.getcoroutinestate(value) == inspect.CORO_CREATED


def get_name(coroutine: types.CoroutineType[Any, Any, Any]) -> str:
    """Returns the called function as the user's code names it."""
    name = coroutine.__qualname__
    return _CONTEXT_CALLS[name] if _is_context_call(coroutine) else name.rpartition("<locals>.")[2]


def _is_context_call(coroutine: types.CoroutineType[Any, Any, Any]) -> bool:
    module = "" if coroutine.cr_frame is None else coroutine.cr_frame.f_globals.get("__name__", "")
    return coroutine.__qualname__ in _CONTEXT_CALLS and module.startswith("sixfold.")


def _is_dropping_result(frame: types.FrameType | None) -> bool:
    """Whether `frame` has just made a call, and discards the result or uses it as a condition."""
    if frame is None:
        return False
    instructions = (item for item in dis.get_instructions(frame.f_code) if item.opname != "EXTENDED_ARG")
    for previous, current in itertools.pairwise(instructions):
        if current.offset == frame.f_lasti:
            return previous.opname.startswith("CALL") and current.opname.startswith(_DROPPING_INSTRUCTIONS)
    return False


def _is_kept_in_variable(coroutine: types.CoroutineType[Any, Any, Any]) -> bool:
    """The frame of that variable has ended, so only the source shows it."""
    own_module = "" if coroutine.cr_frame is None else coroutine.cr_frame.f_globals.get("__name__", "")
    return any(coroutine.__name__ in _list_kept_calls(module) for module in (own_module, *_modules))


@functools.cache
def _list_kept_calls(module: str) -> set[str]:
    """Returns the names of the functions whose result `module` assigns to a variable that it at most tests or formats."""
    try:
        tree = ast.parse(inspect.getsource(sys.modules[module]))
    except KeyError, OSError, TypeError, SyntaxError:
        return set()
    names = set()
    for scope in (node for node in ast.walk(tree) if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)):
        users = (node for node in ast.walk(scope) if not isinstance(node, _DROPPING_NODES))
        operands = (child for node in users for child in ast.iter_child_nodes(node) if isinstance(child, ast.Name))
        used = {operand.id for operand in operands if isinstance(operand.ctx, ast.Load)}
        for node in ast.walk(scope):
            match node:
                case (
                    ast.Assign(targets=[ast.Name(id=variable)], value=ast.Call(func=callee))
                    | ast.AnnAssign(target=ast.Name(id=variable), value=ast.Call(func=callee))
                ) if variable not in used:
                    names.add(str(getattr(callee, "attr", None) or getattr(callee, "id", "")))
    return names


def _on_unawaited(coroutine: types.CoroutineType[Any, Any, Any]) -> None:
    calls = CALLS.get(None)
    is_garbage = gc.is_finalized(coroutine)  # the collector frees the cycles of any code, at any time
    if calls == [] and not is_garbage and coroutine.__qualname__ != _WINDOW_ADD:
        caller = sys._getframe().f_back  # noqa: SLF001
        if _is_context_call(coroutine) or _is_dropping_result(caller) or _is_kept_in_variable(coroutine):
            calls.append(get_name(coroutine))
    if coroutine.cr_origin is None:  # `_warn` would name this line as the cause
        message = f"coroutine {coroutine.__qualname__!r} was never awaited"
        warnings.warn(message, RuntimeWarning, stacklevel=2, source=coroutine)
    else:
        _warn(coroutine)


_warn = warnings._warn_unawaited_coroutine  # type: ignore[attr-defined]  # noqa: SLF001
warnings._warn_unawaited_coroutine = _on_unawaited  # type: ignore[attr-defined]  # noqa: SLF001
