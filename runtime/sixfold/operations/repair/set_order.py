"""Finds results that can depend on the order of a set, which differs in each process for texts, bytes and dates."""

from __future__ import annotations

import ast
import functools
import inspect
import linecache
import types
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Any

_TRANSPARENT_NODES = (ast.BinOp, ast.Starred, ast.GeneratorExp, ast.comprehension)
"""They pass the order of their parts on to the enclosing expression."""
_UNORDERED_FUNCTIONS = ("len", "sorted", "min", "max", "any", "all")
_UNORDERED_METHODS = ("add", "discard", "remove", "update", "clear", "issubset", "issuperset", "isdisjoint")


def list_ordered_uses(code: types.CodeType, names: Mapping[str, Any], fields: Collection[str]) -> list[int]:
    """Returns the lines of `code` that use a set for more than a test, a change, or a call such as `sorted`.

    `names` are the globals of the code, and `fields` the names of the attributes that hold sets. A local variable is not
    followed, so the assignment of a set to one counts.
    """
    is_function = bool(code.co_flags & inspect.CO_OPTIMIZED)
    lines = {line for _, _, line in code.co_lines()}

    def is_set(node: ast.AST) -> bool:
        if isinstance(node, ast.Call):
            return _resolve(node.func, names) in (set, frozenset)
        is_field = isinstance(node, ast.Attribute) and node.attr in fields
        return is_field or isinstance(node, ast.Set | ast.SetComp) or type(_resolve(node, names)) in (set, frozenset)

    statements = _parse(code.co_filename).body
    if not is_function:  # the uses of a constant count, not its definition
        statements = [statement for statement in statements if not is_set(getattr(statement, "value", statement))]
    uses = (use for statement in statements for use in _find_sets(statement, is_set, is_ordered=True))
    return [line for line in uses if line in lines]


def is_reordered(left: Any, right: Any) -> bool:
    """Whether two decoded values differ, but only in the order of their lists."""
    return bool(left != right) and _format_sorted(left) == _format_sorted(right)


@functools.cache
def _parse(path: str) -> ast.Module:
    try:
        return ast.parse("".join(linecache.getlines(path)))
    except SyntaxError:  # it was edited after the import
        return ast.Module([], [])


def _resolve(node: ast.AST, names: Mapping[str, Any]) -> Any:
    """Returns the global object that `node` names, as in `TAGS` or `settings.TAGS`; None for other expressions."""
    if isinstance(node, ast.Name):
        return names.get(node.id, {"set": set, "frozenset": frozenset}.get(node.id))
    if isinstance(node, ast.Attribute) and type(module := _resolve(node.value, names)) is types.ModuleType:
        return vars(module).get(node.attr)
    return None


def _find_sets(node: ast.AST, is_set: Callable[[ast.AST], bool], *, is_ordered: bool) -> Iterator[int]:
    """`is_ordered` says whether the enclosing expression can see the order of `node`."""
    if is_ordered and isinstance(node, ast.expr) and is_set(node):
        yield node.lineno
    if not (is_set(node) or isinstance(node, _TRANSPARENT_NODES)):
        is_ordered = not _ignores_order(node)
    for child in ast.iter_child_nodes(node):
        yield from _find_sets(child, is_set, is_ordered=is_ordered)


def _ignores_order(node: ast.AST) -> bool:
    if isinstance(node, ast.Call):
        has_ties = any(keyword.arg == "key" for keyword in node.keywords)
        return getattr(node.func, "id", "") in _UNORDERED_FUNCTIONS and not has_ties
    if isinstance(node, ast.keyword):
        return node.arg in ("include", "exclude")  # as in pydantic
    return isinstance(node, ast.Compare) or (isinstance(node, ast.Attribute) and node.attr in _UNORDERED_METHODS)


def _format_sorted(value: Any) -> str:
    if isinstance(value, list | tuple):
        return repr(sorted(map(_format_sorted, value)))
    if isinstance(value, dict):
        return repr(sorted((repr(key), _format_sorted(item)) for key, item in value.items()))
    return repr(value)
