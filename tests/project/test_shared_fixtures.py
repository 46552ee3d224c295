"""No test gets the fixture of a module from a test that has failed."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

from tests.support.checkout import ROOT

TESTS = """
import itertools, pytest, pytest_asyncio

pytestmark = pytest.mark.asyncio(loop_scope="module")
SESSIONS, SYSTEMS = itertools.count(), itertools.count()

@pytest.fixture(scope="session")
def broker():
    return next(SESSIONS)

@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def system(broker):
    return broker, next(SYSTEMS)

@pytest.fixture
def unhealthy(system):
    raise TimeoutError

@pytest.fixture
def unclean(system):
    yield
    raise TimeoutError

async def test_first(system): assert system == (0, 0)
async def test_after_a_pass(system): assert system == (0, 0)
async def test_failure(system): assert False
async def test_after_a_failure(system): assert system == (0, 1)
async def test_setup(unhealthy): pass
async def test_after_a_failed_setup(system): assert system == (0, 2)
async def test_teardown(unclean): pass
async def test_after_a_failed_teardown(system): assert system == (0, 3)
"""


def test_the_fixtures_of_a_module_are_created_again_after_a_failure(tmp_path: Path) -> None:
    path = tmp_path / "test_sample.py"
    path.write_text(TESTS)
    command = [sys.executable, "-m", "pytest", "-c", str(ROOT / "pyproject.toml"), "-p", "no:cacheprovider", str(path)]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert "1 failed, 6 passed, 2 errors" in result.stdout, result.stdout + result.stderr
