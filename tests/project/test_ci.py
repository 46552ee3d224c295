"""`.ci/run` and the tests that it runs give no false pass."""

from __future__ import annotations

import importlib
import os
import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

import pytest
from tests.conftest import missing
from tests.project.test_support import read_sources
from tests.support.ci import areas, simulations

ROOT = Path(__file__).parents[2]
CONTRIBUTING = (ROOT / "CONTRIBUTING.md").read_text()
PASSED = dict.fromkeys(("test", "core", "slow", "simulations", "audit", "total"), "passed")

# A tool that notes its call, and answers what .ci/run reads.
TOOL = """#!/bin/sh
echo "$(basename "$0") $*${SIXFOLD_FETCH_PROGRAMS:+ (fetched programs)}${PYTHON:+ (another Python)}$SIXFOLD_TEST_SEED" >>"$CALLS"
case "$(basename "$0") $*" in
  ${FAILS:-nothing}) printf %s "$SAYS"; exit 7 ;;
  "containers engine") echo "export DOCKER_HOST=unix:///nowhere" ;;
  "containers image") echo an-image ;;
  "make test-slow"*/slow) [ -z "$UNSTABLE" ] || printf '%s\\tits-logs\\n' "$UNSTABLE" >build/ci/slow/unstable.txt ;;
esac
"""


class Run(NamedTuple):
    code: int
    calls: list[str]
    output: str

    @property
    def table(self) -> dict[str, str]:
        """The result of each requested stage."""
        return dict(re.findall(r"^(\w+) +(passed|FAILED|not run) +\d+:\d\d", self.output, re.MULTILINE))


def run_ci(directory: Path, *stages: str, **variables: str) -> Run:
    """Runs `.ci/run` with every tool of it replaced. A call that matches the pattern `FAILS` prints `SAYS` and fails."""
    tools = directory / "bin"
    clone = directory / "clone"
    for path in (
        *(tools / name for name in ("make", "apt-get", "git", "setpriv")),
        *(clone / name for name in ("tests/support/kafka/containers", "tests/support/kafka/local")),
        *(clone / "build/venv/bin" / name for name in ("uv", "python")),
    ):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(TOOL)
        path.chmod(0o755)
    (tools / "nice").write_text('#!/bin/sh\nshift 2; exec "$@"\n')
    (tools / "nice").chmod(0o755)
    (clone / ".ci").mkdir(exist_ok=True)
    script = (ROOT / ".ci" / "run").read_text()
    # With the lowest priority, the test would wait for as long as the machine is busy.
    (clone / ".ci" / "run").write_text(script.replace("/proc/self/autogroup", os.devnull))
    (clone / "packaging").mkdir(exist_ok=True)
    shutil.copy(ROOT / "packaging" / "requirements-dev.lock", clone / "packaging")
    calls = directory / "calls"
    calls.touch()
    environment = {"PATH": f"{tools}:{os.environ['PATH']}", "CALLS": str(calls), **variables}
    command = ["bash", str(clone / ".ci" / "run"), *stages]
    result = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    return Run(result.returncode, calls.read_text().splitlines(), result.stdout + result.stderr)


def test_all_stages_but_two_run_by_default(tmp_path: Path) -> None:
    run = run_ci(tmp_path, PYTHON="/usr/bin/python3", SIXFOLD_TEST_SEED="7")
    assert (run.code, run.table) == (0, PASSED)
    assert re.findall(r"^(\w+) +not run", run.output, re.MULTILINE) == ["explore", "long"]
    [make_test] = [call for call in run.calls if call.startswith("make test ")]
    assert make_test.endswith(" TIMES=build/ci/test/times.tsv (fetched programs)")


def test_each_model_is_explored() -> None:
    paths = [*ROOT.glob("tests/models/*.py"), *ROOT.glob("tests/models/*/__init__.py")]
    models = [path for path in paths if re.search(r"^async def check\(seed", path.read_text(), re.MULTILINE)]
    names = {path.parent.name if path.stem == "__init__" else path.stem for path in models}
    assert {simulation.name for simulation in simulations.SIMULATIONS} == {*names, "volume"}


@pytest.mark.parametrize("simulation", simulations.SIMULATIONS, ids=lambda simulation: simulation.name)
def test_make_repeats_a_seed_of_each_simulation(simulation: simulations.Simulation) -> None:
    command = ["make", "--dry-run", "simulate", f"MODEL={simulation.name}", "FIRST=7", "SEEDS=1"]
    output = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True).stdout
    _, _, module, *_ = simulation.build_command(range(7, 8))
    assert re.search(rf" -m {module} .*--first 7 --seeds 1\b", output)


def test_the_stage_core_has_each_file_that_the_stage_slow_leaves_to_it() -> None:
    recipe = (ROOT / "Makefile").read_text().partition("\ntest-core:")[2].partition("\n\n")[0]
    marked = {f"tests/{name}" for name, text in read_sources().items() if re.search(r"mark\.core\b", text)}
    assert set() < marked <= set(re.findall(r"tests/\S+\.py", recipe))


@pytest.mark.parametrize(
    ("fails", "stage"),
    [
        ("uv audit*", "audit"),
        ("make test *", "test"),
        ("*test-core*", "core"),
        ("make test-slow*/slow", "slow"),
        ("containers image", "slow"),
        ("python -m tests.support.ci.simulations", "simulations"),
    ],
)
def test_a_failed_stage_fails_the_run_and_all_others_still_run(tmp_path: Path, fails: str, stage: str) -> None:
    run = run_ci(tmp_path, FAILS=fails, SAYS="h11 0.16.0 has 1 known vulnerability")
    assert (run.code, run.table) == (1, PASSED | {stage: "FAILED", "total": "FAILED"})
    assert run.calls[-1] == "containers stop"


def test_an_audit_without_its_database_is_not_run(tmp_path: Path) -> None:
    run = run_ci(tmp_path, "audit", FAILS="uv audit*")
    assert (run.code, run.table) == (0, {"audit": "not run", "total": "not run"})
    assert re.search(r"^audit +not run .* did not respond", run.output, re.MULTILINE)
    assert run_ci(tmp_path, FAILS="uv audit*").table == PASSED | {"audit": "not run"}


def test_a_failed_exploration_ends_with_the_commands_that_repeat_it(tmp_path: Path) -> None:
    run = run_ci(
        tmp_path, "explore", FAILS="python -m tests.support.ci.explore*", SAYS="Repeat it with: make it\nmore\n"
    )
    assert (run.code, run.table) == (1, {"explore": "FAILED", "total": "FAILED"})
    assert "Repeat it with: make it\n\nstage " in run.output


def test_an_unstable_test_is_in_the_table_of_its_run_only(tmp_path: Path) -> None:
    run = run_ci(tmp_path, "slow", UNSTABLE="tests/test_a.py::test_b")
    assert (run.code, run.table) == (0, {"slow": "passed", "total": "passed"})
    assert re.search(r"UNSTABLE +tests/test_a.py::test_b; logs in its-logs", run.output)
    assert "UNSTABLE" not in run_ci(tmp_path, "slow").output


def test_an_unknown_stage_is_rejected_before_anything_runs(tmp_path: Path) -> None:
    run = run_ci(tmp_path, "test", "mysql")
    assert (run.code, run.calls) == (2, [])
    assert "Expected one of the stages test core" in run.output


def test_a_missing_service_is_a_failure_in_ci(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CI", "true")
    with pytest.raises((pytest.fail.Exception, pytest.skip.Exception)) as raised:
        missing("no Kafka")
    assert raised.type is pytest.fail.Exception


def test_each_pattern_of_an_area_selects_tests() -> None:
    """A pattern that a renamed file has left behind would move its tests to another area without notice."""
    for area, patterns in areas.PATTERNS.items():
        for pattern in patterns.split():
            assert area in {areas.find_area(path) for path in areas.TESTS.glob(pattern)}, pattern


@pytest.mark.slow
def test_the_command_of_an_area_that_has_the_name_of_a_directory_is_accepted() -> None:
    """pytest looks for its plugins in each argument that is a path."""
    command = ["make", "--dry-run", "test-slow", "AREA=runtime"]
    lines = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True).stdout.splitlines()
    _, *arguments = shlex.split(next(line for line in lines if "--area" in line))
    subprocess.run([sys.executable, *arguments, "--collect-only", "tests/models"], cwd=ROOT, check=True)


def test_contributing_lists_each_area_with_its_tests() -> None:
    rows = dict(re.findall(r"^\| `(\w+)` \|[^|]+\|([^|]+)\|", CONTRIBUTING, re.MULTILINE))
    assert rows.keys() == set(areas.NAMES)
    for area, patterns in areas.PATTERNS.items():
        assert re.findall(r"`(.+?)`", rows[area]) == [pattern.replace("/*", "/") for pattern in patterns.split()]


def test_ci_runs_the_test_of_each_guarantee() -> None:
    page = (ROOT / "docs" / "internals" / "tests.md").read_text()
    links = re.findall(r"\[`(test_\w+)`\]\(\.\./\.\./(tests/\S+)\.py\)", page)
    assert len(links) == page.count("[`test_") > 0
    for name, path in links:
        module = importlib.import_module(path.replace("/", "."))
        module_marks = getattr(module, "pytestmark", [])
        marks = [*getattr(getattr(module, name), "pytestmark", [])]
        marks += module_marks if isinstance(module_marks, list) else [module_marks]
        assert "long" not in {mark.name for mark in marks}, f"{name} is the test of a guarantee, so CI must run it"
