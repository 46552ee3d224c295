"""The options and rules that CI adds to pytest. It imports nothing of Sixfold, so that its own tests start quickly."""

from __future__ import annotations

import os
import shlex
import sys
from collections.abc import Generator
from pathlib import Path

import pytest
from tests.support.ci import areas, repeats, times

SEED_VARIABLE = "SIXFOLD_TEST_SEED"
"""Gives generated tests other examples and seeds than their fixed ones."""
REPEAT_PREFIX = "Repeat it with: "


def read_seed() -> int | None:
    """Returns the value of `SEED_VARIABLE`; None if it is not set. Raises pytest's UsageError."""
    text = os.environ.get(SEED_VARIABLE, "")
    if text and not text.isdecimal():
        raise pytest.UsageError(f"{SEED_VARIABLE}={text}: expected a number from 0, as `.ci/run explore` prints it")
    return int(text) if text else None


def format_variables(seed: int, *extra_names: str) -> str:
    """Returns the assignments with which a command repeats the cases of this run."""
    names = ("CI", "SIXFOLD_TEST_TIMEOUT_FACTOR", "SIXFOLD_TEST_EXAMPLES_FACTOR", *extra_names)
    assignments = [f"{name}={shlex.quote(os.environ[name])}" for name in names if name in os.environ]
    return " ".join([*assignments, f"{SEED_VARIABLE}={seed}"])


def pytest_load_initial_conftests() -> None:
    read_seed()  # an error in the import of conftest.py would have a traceback


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--area", choices=areas.NAMES, help="Run only the tests of this area.")
    parser.addoption(
        "--repeat-failed",
        type=Path,
        metavar="DIRECTORY",
        help="Run each failed slow test once more, alone, and keep the logs of its failure in DIRECTORY.",
    )
    parser.addoption("--times", type=Path, metavar="FILE", help="Store the wall time and CPU time of each test file.")


@pytest.hookimpl(tryfirst=True)  # before Hypothesis reads its option
def pytest_configure(config: pytest.Config) -> None:
    config.pluginmanager.register(repeats.InternalErrorGuard())
    if directory := config.getoption("repeat_failed"):
        config.pluginmanager.register(repeats.Repeater(directory.resolve()))
    if path := config.getoption("times"):
        if path.is_dir():
            raise pytest.UsageError(f"--times={path}: expected a file, found a directory; try {path}/times.tsv")
        config.pluginmanager.register(times.Recorder(path.resolve(), is_worker=hasattr(config, "workerinput")))
    if (seed := read_seed()) is not None:
        config.option.hypothesis_seed = str(seed)


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    area = config.getoption("area")
    is_test_file = area and collection_path.is_file() and collection_path.is_relative_to(areas.TESTS)
    if is_test_file and areas.find_area(collection_path) != area:
        return True
    return None


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report() -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    report = yield
    _fail_skip_in_ci(report)
    return report


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    _fail_skip_in_ci(report)
    return report


def _fail_skip_in_ci(report: pytest.TestReport | pytest.CollectReport) -> None:
    """Where CI=true, a skip is a failure, also one by a library. So is an expected failure, which any crash satisfies."""
    if report.skipped and os.environ.get("CI") == "true":
        vars(report).pop("wasxfail", None)  # with it, pytest would not count the failure
        report.outcome = "failed"
        reason = report.longrepr[-1] if isinstance(report.longrepr, tuple) else report.longrepr
        report.longrepr = f"expected no skip and no expected failure where CI=true, found: {reason}"


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """With a seed, prints the command that repeats each failure."""
    if (seed := read_seed()) is None:
        return
    for outcome in ("failed", "error"):
        for report in terminalreporter.stats.get(outcome, []):
            command = shlex.join([os.path.relpath(sys.executable), "-m", "pytest", report.nodeid])
            terminalreporter.write_line(f"{REPEAT_PREFIX}{format_variables(seed)} {command}")
