"""Awaits a coroutine step by step, for less than a task would cost."""

from __future__ import annotations

import types
from collections.abc import Callable, Coroutine, Generator
from typing import Any

RunStep = Callable[[Callable[[Any], Any], Any], Any]
"""Calls a function with one argument and returns its result, as `contextvars.Context.run` does."""


@types.coroutine
def await_in_steps[T](coroutine: Coroutine[Any, Any, T], run_step: RunStep) -> Generator[Any, Any, T]:
    """Does the same as `await coroutine`. `run_step` runs each part of it from one wait to the next."""
    try:
        awaited = run_step(coroutine.send, None)
    except StopIteration as stop:
        result: T = stop.value
        return result
    return (yield from resume_in_steps(coroutine, run_step, awaited))


@types.coroutine
def resume_in_steps[T](coroutine: Coroutine[Any, Any, T], run_step: RunStep, awaited: Any) -> Generator[Any, Any, T]:
    """Does the same as `await_in_steps` after the first step, which has returned `awaited`."""
    while True:
        try:
            argument = yield awaited
            resume: Callable[[Any], Any] = coroutine.send
        except BaseException as error:  # such as a cancellation
            argument = error
            resume = coroutine.throw
        try:
            awaited = run_step(resume, argument)
        except StopIteration as stop:
            result: T = stop.value
            return result
