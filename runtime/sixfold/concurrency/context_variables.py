"""Gives a call of the user's code context variables of its own."""

from __future__ import annotations

import contextvars
import decimal
from collections.abc import Callable


def _find_decimal_variable() -> contextvars.ContextVar[decimal.Context]:
    """`decimal` does not export its variable, and `getcontext` would create settings for calls that need none."""
    context = contextvars.Context()
    context.run(decimal.getcontext)
    return next(iter(context), contextvars.ContextVar("unused"))  # Python can be built without that variable


_DECIMAL = _find_decimal_variable()


def copy_context() -> contextvars.Context:
    """As `contextvars.copy_context`, but also copies the settings of `decimal`, which code changes in place."""
    context = contextvars.copy_context()
    if _DECIMAL in context:
        context.run(_DECIMAL.set, context[_DECIMAL].copy())
    return context


def select_copy() -> Callable[[], contextvars.Context]:
    """Returns the cheapest function that gives many calls their own copies of the current context."""
    context = contextvars.copy_context()
    return copy_context if _DECIMAL in context else context.copy


def isolate[A, R](function: Callable[[A], R]) -> Callable[[A], R]:
    """Wraps `function` so that each call has its own `copy_context`."""
    return lambda argument: copy_context().run(function, argument)
