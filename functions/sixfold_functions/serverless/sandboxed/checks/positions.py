"""Finds the line of the user's code that declares something."""

from __future__ import annotations

import inspect
from typing import Any

from sixfold import tracebacks
from sixfold.declaration.functions import AnyFunction
from sixfold.declaration.key_by import KeyByFunction
from sixfold.workflows.functions import WorkflowFunction


def locate(declared: Any) -> str:
    """Returns `FILE:LINE` of a class or a Python function; empty if it is not in the user's code."""
    try:
        file = inspect.getfile(inspect.unwrap(declared))
        (_, line) = inspect.getsourcelines(declared)
    except OSError, TypeError:
        return ""
    return f"{file}:{line}" if tracebacks.is_user_file(file) else ""


def locate_function(function: AnyFunction) -> str:
    """As `locate`. A function that Sixfold adds has the position of its cause."""
    if isinstance(function, KeyByFunction):
        return locate_function(function.target)
    return locate(function.workflow.body if isinstance(function, WorkflowFunction) else function.handler)


def add_position(problem: str, position: str) -> str:
    """Returns `problem` with a position, if there is one."""
    return f"{problem} ({position})" if position else problem
