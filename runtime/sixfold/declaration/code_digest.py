"""A digest of what a function of the user computes, which is the same in each version of Python.

It covers the syntax of the function's body, the constants that it uses, and the user's functions that it calls. It does
not cover the function's name or place, the names of its variables, annotations, docstrings, comments or formatting.
"""

from __future__ import annotations

import ast
import contextlib
import functools
import hashlib
import inspect
import linecache
import operator
import re
import types
from collections.abc import Iterator
from typing import Any, NamedTuple

from sixfold import app_imports

_Definition = ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda
_CONSTANTS = (str, bytes, int, float, re.Pattern, operator.itemgetter, operator.attrgetter, types.MethodDescriptorType)
"""Types whose `repr` has their whole value, and no address."""
_IGNORED_FIELDS = frozenset({"annotation", "returns", "type_comment", "type_params", "kind", "ctx"})


def compute_digest(target: object) -> str:
    """Returns eight hexadecimal digits; an empty text if the source of `target` is not available."""
    application = getattr(getattr(target, "func", target), "__module__", None) or ""
    words = list(_describe_value(target, application, set()))
    return hashlib.sha256(ascii(words).encode()).hexdigest()[:8] if words else ""


def _describe_value(value: Any, application: str, seen: set[object]) -> Iterator[str]:
    """Omits mutable values, which can differ at each start."""
    if isinstance(value, _CONSTANTS):
        yield repr(value)
    elif isinstance(value, frozenset):
        yield from sorted(repr(item) for item in value if isinstance(item, _CONSTANTS))
    elif isinstance(value, tuple | functools.partial):
        items = value if isinstance(value, tuple) else (value.func, *value.args, *value.keywords.items())
        for item in items:
            yield from _describe_value(item, application, seen)
    elif inspect.isroutine(value):
        function = inspect.unwrap(getattr(value, "__func__", value))
        if inspect.isfunction(function) and function not in seen:
            seen.add(function)
            if app_imports.is_own(application, function.__module__ or "", function.__code__.co_filename):
                yield from _describe_function(function, application, seen)


def _describe_function(function: types.FunctionType, application: str, seen: set[object]) -> Iterator[str]:
    definition = _find_definition(function)
    if definition is None:
        return
    code = function.__code__
    syntax = _read_syntax(definition)
    yield from syntax.words
    yield from _describe_value(function.__defaults__, application, seen)

    scope = dict(function.__globals__)
    for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
        with contextlib.suppress(ValueError):  # it is not assigned yet
            scope[name] = cell.cell_contents
    for name, attribute in syntax.references:
        value = scope.get(name)
        if attribute is None:
            yield from _describe_value(value, application, seen)
        elif inspect.ismodule(value) and inspect.isfunction(member := vars(value).get(attribute)):
            yield from _describe_value(member, application, seen)


class _Syntax(NamedTuple):
    words: tuple[str, ...]
    references: tuple[tuple[str, str | None], ...]
    """The names that the body reads, alone or with one of their attributes."""


@functools.lru_cache(maxsize=256)  # each start of a worker asks again
def _read_syntax(definition: _Definition) -> _Syntax:
    variables = {name: f"#{index}" for index, name in enumerate(_list_variables(definition))}
    body = definition.body if isinstance(definition.body, list) else [definition.body]
    references: list[tuple[str, str | None]] = []
    for node in (node for statement in body for node in ast.walk(statement)):
        if isinstance(node, ast.Name) and node.id not in variables and not node.id.startswith("__"):
            references.append((node.id, None))
        elif isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name):
            references.append((node.value.id, node.attr))
    return _Syntax(tuple(_describe_syntax([definition.args, definition.body], variables)), tuple(references))


def _list_variables(definition: _Definition) -> list[str]:
    names = []
    for node in ast.walk(definition):
        if isinstance(node, ast.arg):
            names.append(node.arg)
        elif isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
            names.append(node.id)
    return list(dict.fromkeys(names))


def _describe_syntax(node: object, variables: dict[str, str]) -> Iterator[str]:
    """Omits empty fields and texts, because new versions of Python add some."""
    if isinstance(node, list):
        for item in node:
            yield from _describe_syntax(item, variables)
    elif isinstance(node, ast.Name | ast.arg):
        name = node.id if isinstance(node, ast.Name) else node.arg
        yield variables.get(name, name)
    elif isinstance(node, ast.Constant):
        yield from [] if node.value == "" else [ascii(node.value)]
    elif isinstance(node, ast.AST):
        is_docstring = isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)
        if is_docstring or isinstance(node, ast.Import | ast.ImportFrom):
            return
        yield type(node).__name__
        for name, value in sorted(ast.iter_fields(node)):
            if name not in _IGNORED_FIELDS and (words := list(_describe_syntax(value, variables))):
                yield from (name, *words, "end")
    elif node is not None:
        yield str(node)


def _find_definition(function: types.FunctionType) -> _Definition | None:
    """One line can have several lambdas. The right one contains most of the function's instructions."""
    code = function.__code__
    linecache.checkcache(code.co_filename)
    source = "".join(linecache.getlines(code.co_filename, function.__globals__))
    starts = [(line, column) for line, _, column, _ in code.co_positions() if line and column is not None]

    def count_instructions(definition: _Definition) -> int:
        node = definition.body if isinstance(definition, ast.Lambda) else definition
        end = (node.end_lineno or 0, node.end_col_offset or 0)
        return sum((node.lineno, node.col_offset) <= start < end for start in starts)

    return max(_index_definitions(source).get(code.co_firstlineno, ()), key=count_instructions, default=None)


@functools.lru_cache(maxsize=16)
def _index_definitions(source: str) -> dict[int, list[_Definition]]:
    """Returns the functions of a module by their first line, which can be that of a decorator."""
    definitions: dict[int, list[_Definition]] = {}
    with contextlib.suppress(SyntaxError, ValueError):  # the file has changed since its import
        for node in ast.walk(ast.parse(source)):
            if isinstance(node, _Definition):
                decorators = [] if isinstance(node, ast.Lambda) else node.decorator_list
                first_line = decorators[0].lineno if decorators else node.lineno
                definitions.setdefault(first_line, []).append(node)
    return definitions
