"""Sixfold's pytest plugin, alone and beside the other plugins for async tests."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from xml.etree import ElementTree

import pytest
from tests.support.pages import read_first_files

ANYIO = "-p anyio"
ASYNCIO = "-p pytest_asyncio.plugin -o asyncio_default_fixture_loop_scope=function"

OWN_TESTS = """
import asyncio
import pytest

loops = []

@pytest.fixture
async def loop():
    yield asyncio.get_running_loop()
    loops.append(asyncio.get_running_loop())

@pytest.fixture
async def doubled(number, loop):
    assert loop is asyncio.get_running_loop()
    return 2 * number

@pytest.mark.parametrize("number", [1, 2])
async def test_fixtures_share_the_loop(number, doubled, loop):
    assert (doubled, loop) == (2 * number, asyncio.get_running_loop())

def test_each_loop_was_closed_after_its_fixtures():
    assert [loop.is_closed() for loop in set(loops)] == [True, True]

class TestMethods:
    @pytest.fixture(autouse=True)
    async def prepare(self):
        self.is_prepared = True

    async def test_a_fixture_gets_the_same_instance(self):
        assert self.is_prepared

async def test_failure():
    await asyncio.sleep(0)
    assert 1 == 2

@pytest.fixture(scope="module")
async def shared():
    return 1

async def test_wide_scope(shared):
    pass
"""

OTHERS_TESTS = """
import inspect
import pytest
import pytest_asyncio

def is_run_by_sixfold():
    return any(frame.filename.endswith("pytest_sixfold.py") for frame in inspect.stack(0))

@pytest.fixture
def anyio_backend():
    return "asyncio"

@pytest.fixture
async def plain():
    return is_run_by_sixfold()

@pytest_asyncio.fixture
async def theirs():
    return is_run_by_sixfold()

async def test_unmarked(plain):
    assert plain and is_run_by_sixfold()

@pytest.mark.asyncio
async def test_asyncio(theirs):
    assert not theirs and not is_run_by_sixfold()

@pytest.mark.anyio
async def test_anyio(plain):
    assert not plain and not is_run_by_sixfold()

async def test_mixed(theirs):
    pass
"""


def run_pytest(directory: Path, options: str, tests: str) -> dict[str, str]:
    """Runs the test of the README's function and `tests` with only the named plugins. Returns each test's error, or "passed"."""
    for name, text in read_first_files().items():
        (directory / name).write_text(text)
    (directory / "test_more.py").write_text(tests)
    environment = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
    environment["PYTEST_DISABLE_PLUGIN_AUTOLOAD"] = "1"
    command = [sys.executable, "-m", "pytest", "-Werror", "--junitxml=report.xml", *options.split()]
    result = subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True, check=False)
    assert (directory / "report.xml").exists(), result.stdout + result.stderr
    outcomes = {}
    for case in ElementTree.parse(directory / "report.xml").iter("testcase"):
        name = "README" if case.get("classname") == "test_app" else case.attrib["name"]
        outcomes[name] = " ".join(problem.attrib["message"] for problem in case) or "passed"
    assert "README" in outcomes
    return outcomes


def test_async_tests_and_fixtures_run_without_configuration(tmp_path: Path) -> None:
    outcomes = run_pytest(tmp_path, "-p sixfold", OWN_TESTS)
    assert outcomes.pop("test_failure") == "assert 1 == 2"
    assert "has the scope 'module'" in outcomes.pop("test_wide_scope")
    assert list(outcomes.values()) == ["passed"] * 5, outcomes


@pytest.mark.slow
@pytest.mark.parametrize("options", [f"-p sixfold {ASYNCIO} {ANYIO}", f"{ANYIO} {ASYNCIO} -p sixfold"])
def test_marked_tests_stay_with_their_plugins_in_any_order_of_loading(tmp_path: Path, options: str) -> None:
    outcomes = run_pytest(tmp_path, options, OTHERS_TESTS)
    assert "mark the test with @pytest.mark.asyncio" in outcomes.pop("test_mixed")
    assert list(outcomes.values()) == ["passed"] * 4, outcomes


@pytest.mark.slow
@pytest.mark.parametrize("options", [f"{ASYNCIO} -o asyncio_mode=auto", f"{ANYIO} -o anyio_mode=auto"])
def test_a_plugin_in_automatic_mode_keeps_all_tests(tmp_path: Path, options: str) -> None:
    tests = OTHERS_TESTS[: OTHERS_TESTS.index("@pytest_asyncio.fixture")]
    tests += "async def test_unmarked(plain):\n    assert not plain and not is_run_by_sixfold()\n"
    outcomes = run_pytest(tmp_path, f"{options} -p sixfold", tests)
    assert list(outcomes.values()) == ["passed"] * 2, outcomes


def test_loading_the_plugin_imports_nothing_else() -> None:
    program = "import sys, pytest; before = {*sys.modules}; import pytest_sixfold; print(*{*sys.modules} - before)"
    assert subprocess.check_output([sys.executable, "-c", program], text=True).split() == ["pytest_sixfold"]
