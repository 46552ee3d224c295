"""`.ci/run explore` draws new cases, and its commands repeat them."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest
from tests.support.checkout import ROOT
from tests.support.ci import explore, plugin
from tests.support.waiting import CLOCK

SAMPLE = """
import pytest
from hypothesis import given, strategies
from tests.support import examples

examples.configure_hypothesis()

def note(value):
    with open("cases", "a") as file:
        print(ascii(value), file=file)

def test_import():
    import literals

@pytest.mark.parametrize("name", ["it's - odd"])
def test_examples(name):
    given(strategies.text())(note)()
    assert False

@pytest.mark.parametrize("seed", examples.seeds(1))
def test_seeds(seed):
    note(seed)
    assert False
"""


@pytest.mark.slow
def test_each_seed_has_its_own_cases_and_the_printed_commands_repeat_them(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def take_cases() -> list[str]:
        lines = Path("cases").read_text().splitlines()
        Path("cases").unlink()
        return lines

    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    monkeypatch.setenv("PYTEST_PLUGINS", "_hypothesis_pytestplugin,tests.support.ci.plugin")
    Path("test_sample.py").write_text(SAMPLE)
    Path("literals.py").write_text("NAMES = ['ada', 'grace']")
    jobs = [explore.Job("sample", explore.PYTEST)]

    explore.Explorer(1, tmp_path, CLOCK).run_jobs(jobs)
    *first_examples, first_seed = take_cases()
    commands = explore.Explorer(2, tmp_path, CLOCK).run_jobs(jobs)
    *examples, seed = take_cases()
    assert examples != first_examples
    assert seed != first_seed

    assert [subprocess.call(command, shell=True) for command in commands] == [1, 1]
    assert take_cases() == [*examples, seed]


@pytest.mark.slow
def test_each_failed_seed_of_a_simulation_has_its_command(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "tests.models", "--model=changes", "--seeds=1", "--mutation=key-by-unchecked"]
    commands = explore.Explorer(1, tmp_path, CLOCK).run_jobs([explore.Job("changes", command)])
    assert commands == ["make simulate MODEL=changes FIRST=0 SEEDS=1 MUTATION=key-by-unchecked"]


@pytest.mark.parametrize(
    ("script", "has_independent_cases", "case_commands"),
    [
        ("exit 1", True, []),
        ("echo Repeat it with: case; exit 124", True, ["case"]),
        ("echo Repeat it with: case; exit 1", False, []),
    ],
    ids=["no named failure", "timeout", "shared fixtures"],
)
def test_a_job_is_repeated_as_a_whole_if_its_cases_are_not_enough(
    tmp_path: Path, script: str, has_independent_cases: bool, case_commands: list[str]
) -> None:
    job = explore.Job("job", ["sh", "-c", script], has_independent_cases)
    *commands, last = explore.Explorer(7, tmp_path, CLOCK).run_jobs([job])
    assert commands == case_commands
    assert last.endswith(f"{plugin.SEED_VARIABLE}=7 sh -c '{script}'")


def test_no_job_starts_after_the_limit(tmp_path: Path) -> None:
    explorer = explore.Explorer(7, tmp_path, CLOCK)
    jobs = [explore.Job("passes", ["true"]), explore.Job("fails", ["false"])]
    assert explorer.run_jobs(jobs, limit_s=0) == []
    assert len(explorer.run_jobs(jobs)) == 1
