"""`.ci/run` and the tests that it runs give no false pass."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest
from tests.conftest import missing

ROOT = Path(__file__).parents[2]


# A tool that notes its call, and answers what .ci/run reads.
TOOL = """#!/bin/sh
echo "$(basename "$0") $*${SIXFOLD_FETCH_PROGRAMS:+ (fetched programs)}${PYTHON:+ (another Python)}" >>"$CALLS"
case "$(basename "$0") $*" in
  "${FAILS:-nothing}"*) printf %s "$SAYS"; exit 7 ;;
  "containers engine") echo "export DOCKER_HOST=unix:///nowhere" ;;
  "containers image") echo an-image ;;
  "local start"*) echo 127.0.0.1:9092 ;;
esac
"""


def run_ci(directory: Path, **variables: str) -> tuple[int, list[str]]:
    """The exit code of `.ci/run` with every tool of it replaced, and the calls that it made.

    The tool whose call starts with `FAILS` prints `SAYS` and fails.
    """
    tools, clone = directory / "bin", directory / "clone"
    project_tools = ("tests/kafka/containers", "tests/kafka/local", ".venv/bin/python", ".venv/bin/uv")
    for path in (
        *(tools / name for name in ("make", "apt-get", "git", "micromamba", "setpriv")),
        *(clone / name for name in project_tools),
    ):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(TOOL)
        path.chmod(0o755)
    (clone / ".ci").mkdir()
    shutil.copy(ROOT / ".ci" / "run", clone / ".ci" / "run")
    shutil.copy(ROOT / "requirements-dev.lock", clone)
    calls = directory / "calls"
    environment = {"PATH": f"{tools}:{os.environ['PATH']}", "CALLS": str(calls), **variables}
    result = subprocess.run([clone / ".ci" / "run"], env=environment, capture_output=True, check=False)
    return result.returncode, calls.read_text().splitlines()


def test_a_known_vulnerability_of_a_locked_package_fails_the_checks(tmp_path: Path) -> None:
    """No test is run then."""
    code, calls = run_ci(tmp_path, FAILS="uv audit", SAYS="h11 0.16.0 has 1 known vulnerability")
    assert code == 1
    assert not [call for call in calls if call.startswith("make test")]


@pytest.mark.parametrize(
    "fails", ["make demo", "make test ", "micromamba", "make test-slow", "make simulate-worker simulate"]
)
def test_a_step_that_fails_fails_the_checks(tmp_path: Path, fails: str) -> None:
    code, calls = run_ci(tmp_path, FAILS=fails)
    assert (code, calls[-1]) == (7, "containers stop")


def test_the_readmes_commands_run_first_with_the_default_python_and_fetched_programs(tmp_path: Path) -> None:
    code, calls = run_ci(tmp_path, PYTHON="/usr/bin/python3")
    demo, test, *_ = (call for call in calls if call.startswith("make "))
    assert (code, demo) == (0, "make demo (fetched programs)")
    assert re.fullmatch(r"make test REPORTS=\S+ \(fetched programs\)", test)


def test_a_missing_service_is_a_failure_in_ci(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CI", "true")
    with pytest.raises((pytest.fail.Exception, pytest.skip.Exception)) as raised:
        missing("no Kafka")
    assert raised.type is pytest.fail.Exception
