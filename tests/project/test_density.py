"""Each statement does one thing."""

from __future__ import annotations

import ast
from collections.abc import Callable

import pytest
from tests.project.test_structure import ROOT, SOURCES


def is_parallel_assignment(node: ast.AST) -> bool:
    """Matches `a, b = x, y`, unless a value reads one of the targets, as in a swap."""
    match node:
        case ast.Assign(targets=[ast.Tuple(elts=targets)], value=ast.Tuple(elts=values)):
            if any(isinstance(element, ast.Starred) for element in (*targets, *values)):
                return False
            reads = {ast.unparse(part) for value in values for part in ast.walk(value)}
            return reads.isdisjoint(map(ast.unparse, targets))
    return False


def is_nested_conditional(node: ast.AST) -> bool:
    """Matches a conditional expression that contains another one."""
    return isinstance(node, ast.IfExp) and sum(isinstance(part, ast.IfExp) for part in ast.walk(node)) > 1


RULES = {
    is_parallel_assignment: "assign each value in a statement of its own",
    is_nested_conditional: "use an if statement, or name the inner value",
}


@pytest.mark.parametrize(
    ("rule", "source", "is_dense"),
    [
        (is_parallel_assignment, "low, high = 0, len(items)", True),
        (is_parallel_assignment, "task, self.task = self.task, None", False),
        (is_parallel_assignment, "low, high = bounds", False),
        (is_nested_conditional, "a if b else c if d else e", True),
        (is_nested_conditional, "f(a if b else c) if d else e", True),
        (is_nested_conditional, "f(a if b else c, d if e else g)", False),
    ],
)
def test_the_rules_recognize_dense_code(rule: Callable[[ast.AST], bool], source: str, is_dense: bool) -> None:
    assert any(map(rule, ast.walk(ast.parse(source)))) == is_dense


def test_no_statement_is_dense() -> None:
    problems = [
        f"{path.relative_to(ROOT)}:{node.lineno}: {advice}"
        for path in SOURCES
        for node in ast.walk(ast.parse(path.read_bytes()))
        if isinstance(node, ast.Assign | ast.IfExp)
        for rule, advice in RULES.items()
        if rule(node)
    ]
    assert not problems, "\n".join(problems)
