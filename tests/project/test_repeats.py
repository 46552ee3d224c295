"""A failed slow test runs once more, and no other failure can pass in that way."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest
from tests.support.checkout import ROOT
from tests.support.ci import repeats

pytestmark = pytest.mark.slow

SAMPLE = """
import os, pathlib, pytest

def count_runs(name):
    with open(name, "a") as file:
        file.write("x")
    return len(pathlib.Path(name).read_text())

@pytest.mark.slow
def test_unstable(tmp_path):
    (tmp_path / "system.log").write_text("what the system logged")
    print("what the test printed")
    assert count_runs("unstable") > 1

@pytest.mark.slow
def test_broken():
    assert count_runs("broken") > 2

@pytest.mark.slow
@pytest.mark.integrity
def test_data():
    assert count_runs("data") > 1

def test_quick():
    assert count_runs("quick") > 1

@pytest.mark.slow
def test_crash():
    if count_runs("crash") == 1:
        os._exit(1)

@pytest.fixture
def unclean():
    yield
    assert count_runs("teardown") > 1

@pytest.mark.slow
def test_teardown(unclean):
    pass

@pytest.mark.slow
def test_excused():
    assert count_runs("excused") > 1
    pytest.xfail()

@pytest.mark.slow
def test_exit():
    assert count_runs("exit") > 1
    pytest.exit("stop", returncode=0)

@pytest.mark.xfail
def test_expected():
    assert not count_runs("expected")

def test_skipped():
    count_runs("skipped")
    raise __import__("unittest").SkipTest
"""


def run_sample(directory: Path, *options: str) -> int:
    (directory / "pytest.ini").write_text("[pytest]\nmarkers =\n slow\n integrity\n")
    (directory / "test_sample.py").write_text(SAMPLE)
    environment = {"PATH": os.environ["PATH"], "PYTHONPATH": str(ROOT), "CI": "true"}
    environment |= {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_PLUGINS": "xdist.plugin,tests.support.ci.plugin"}
    command = [sys.executable, "-m", "pytest", "--repeat-failed=failures", *options]
    return subprocess.run(command, cwd=directory, env=environment, check=False).returncode


def test_an_unstable_test_passes_and_is_listed_with_its_logs(tmp_path: Path) -> None:
    assert run_sample(tmp_path, "--numprocesses=1", "-k", "test_unstable") == 0
    nodeid, logs = (tmp_path / "failures" / repeats.UNSTABLE_FILE).read_text().removesuffix("\n").split("\t")
    assert nodeid == "test_sample.py::test_unstable"
    assert "what the test printed" in (Path(logs) / "call.txt").read_text()
    assert [path.read_text() for path in Path(logs).rglob("system.log")] == ["what the system logged"]


@pytest.mark.parametrize(
    "name", ["broken", "data", "quick", "crash", "teardown", "excused", "exit", "expected", "skipped"]
)
def test_any_other_failure_fails_the_session(tmp_path: Path, name: str) -> None:
    options = ["--numprocesses=1", "--max-worker-restart=0"] if name == "crash" else []
    assert run_sample(tmp_path, *options, "-k", f"test_unstable or test_{name}") == 1
    assert len((tmp_path / name).read_text()) == (2 if name in ("broken", "excused", "exit") else 1)


def test_a_failure_whose_logs_cannot_be_written_fails_the_session(tmp_path: Path) -> None:
    (tmp_path / "failures").touch()
    assert run_sample(tmp_path, "--numprocesses=1", "-k", "test_data") == pytest.ExitCode.INTERNAL_ERROR


def test_a_skipped_module_fails_the_session(tmp_path: Path) -> None:
    (tmp_path / "test_other.py").write_text("raise __import__('unittest').SkipTest")
    assert run_sample(tmp_path, "-k", "test_unstable") == pytest.ExitCode.INTERRUPTED


def test_a_session_that_stopped_early_does_not_pass(tmp_path: Path) -> None:
    assert run_sample(tmp_path, "--exitfirst") == 1
