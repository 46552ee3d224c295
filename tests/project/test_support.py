"""Tests start a system and wait in one way, and their deadlines follow `SIXFOLD_TEST_TIMEOUT_FACTOR`."""

from __future__ import annotations

import ast
import asyncio
import functools
import re
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from tests.support import waiting

from sixfold.testing import simulation

TESTS = Path(__file__).parents[1]
GUARD_S_MIN = 5
"""A shorter timeout is expected to expire. A longer one guards against a hang."""
VIRTUAL_TIME = ("models/", "framework/workflows/", "framework/testing/test_simulation.py", "support/travel_app.py")
"""Simulations, and workflows whose timeouts are the subject of a test."""
REAL_TIME = ("models/delivery/", "models/faults/", "models/fuzz/", "models/mysql/", "models/retries/")
"""The simulations that use the real clock. No exemption applies to them."""
HANDLERS = ("framework/aws_lambda/invoked_app.py", "support/lambda_handlers.py")
"""Handlers that block until a test releases them."""


def find_lines(keywords: str, is_match: Callable[[ast.AST], bool], *, exempt: tuple[str, ...]) -> list[str]:
    """Returns the places of matching nodes. Only parses files that match the pattern `keywords`."""
    places = []
    for name, text in read_sources().items():
        is_exempt = name.startswith(exempt) and not name.startswith(REAL_TIME)
        if not is_exempt and re.search(keywords, text):
            nodes = filter(is_match, ast.walk(ast.parse(text)))
            places += [f"tests/{name}:{getattr(node, 'lineno', 0)}" for node in nodes]
    return places


@functools.cache
def read_sources() -> dict[str, str]:
    paths = [path for path in TESTS.rglob("*.py") if "node_modules" not in path.parts]
    return {path.relative_to(TESTS).as_posix(): path.read_text() for path in sorted(paths)}


def get_called_name(node: ast.AST) -> str:
    """Returns `b` for the calls `b()` and `a.b()`, and an empty string for other nodes."""
    return getattr(node.func, "attr", getattr(node.func, "id", "")) if isinstance(node, ast.Call) else ""


def list_timeouts(call: ast.Call) -> Iterator[ast.expr]:
    yield from (keyword.value for keyword in call.keywords if keyword.arg == "timeout")
    name = get_called_name(call)
    if name in ("timeout", "settimeout", "communicate", "until_idle") and "mark" not in ast.unparse(call.func):
        yield from call.args[:1]
    if name == "wait_for" and ast.unparse(call.func) == "asyncio.wait_for":
        yield from call.args[1:]


def has_literal_guard(node: ast.AST) -> bool:
    timeouts = list_timeouts(node) if isinstance(node, ast.Call) else ()
    values = [timeout.value for timeout in timeouts if isinstance(timeout, ast.Constant)]
    return any(isinstance(value, int | float) and value >= GUARD_S_MIN for value in values)


def is_polling_loop(node: ast.AST) -> bool:
    """Whether `node` is a `while` loop that does nothing but check, fail and sleep."""
    if not isinstance(node, ast.While):
        return False
    work = [statement for statement in node.body if not isinstance(statement, ast.Assert | ast.If)]
    if len(work) != 1 or not isinstance(work[0], ast.Expr):
        return False
    call = work[0].value.value if isinstance(work[0].value, ast.Await) else work[0].value
    return get_called_name(call) == "sleep" and not ast.unparse(call).endswith("sleep(0)")


def imports_uvicorn(node: ast.AST) -> bool:
    return isinstance(node, ast.Import | ast.ImportFrom) and ast.unparse(node).split()[1].startswith("uvicorn")


def test_only_the_shared_fixture_starts_a_server() -> None:
    places = find_lines("uvicorn", imports_uvicorn, exempt=("support/servers.py",))
    assert not places, "use `run_system` of tests/support/system.py, or `serve_app` of tests/support/servers.py"


def test_no_guard_against_a_hang_ignores_the_factor() -> None:
    keywords = r"(timeout[=(]|communicate\(|until_idle\()\s*\d|asyncio\.wait_for"
    places = find_lines(keywords, has_literal_guard, exempt=VIRTUAL_TIME)
    assert not places, "use HANG_TIMEOUT_S of tests/support/timeouts.py"


def test_no_test_has_its_own_polling_loop() -> None:
    places = find_lines(
        r"(?s)while .*sleep\(", is_polling_loop, exempt=("support/waiting.py", *VIRTUAL_TIME, *HANDLERS)
    )
    assert not places, "use `eventually` or `eventually_sync` of tests/support/waiting.py"


async def test_the_factor_applies_to_both_ways_to_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(waiting, "TIMEOUT_FACTOR", 2)
    with pytest.raises(AssertionError, match=r"not in 0\.002 s: a result; last result: \[\]"):
        await waiting.eventually(list, "a result", 0.001, every_s=0.001)
    with pytest.raises(AssertionError, match=r"not in 0\.002 s: a result; last result: \[\]"):
        waiting.eventually_sync(list, "a result", 0.001, every_s=0.001)


async def test_a_wait_for_a_value_reports_the_value_that_it_found() -> None:
    with pytest.raises(AssertionError, match="it is 42; last result: 41"):
        await waiting.wait_until_equal(lambda: asyncio.sleep(0, 41), 42, 0.001)


def test_the_factor_does_not_apply_to_virtual_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(waiting, "TIMEOUT_FACTOR", 2)
    with pytest.raises(AssertionError, match="not in 3 s"):
        simulation.run(waiting.eventually(list, "a result", 3))
