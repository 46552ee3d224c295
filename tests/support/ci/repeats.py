"""A plugin for pytest that runs each failed slow test once more, alone, and lists those that pass then as unstable.

The session passes only if all its failures are unstable tests. A test with the marker `integrity` is never repeated:
data that was lost once is a defect, even if the next run loses nothing.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import re
import subprocess
import sys
import tempfile
from collections.abc import Generator
from pathlib import Path

import pytest

UNSTABLE_FILE = "unstable.txt"
"""Has one line for each unstable test: its id, a tab, and the directory of its logs."""
REPEATS_MAX = 5
"""More failures than this are no accident, and repeating them would only delay the result."""
LOG_BYTES_MAX = 1_000_000
"""The end of each log file is kept."""


class InternalErrorGuard:
    """Fails the session after an error in a plugin. xdist only prints it, and loses the result of the running test."""

    def __init__(self) -> None:
        self._has_error = False

    def pytest_internalerror(self) -> None:
        self._has_error = True

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        if self._has_error:
            session.exitstatus = pytest.ExitCode.INTERNAL_ERROR


class Repeater:
    """Keeps the output and the log files of each failed test below `directory`, and repeats the tests at the end."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._failures: dict[str, pytest.TestReport | pytest.CollectReport] = {}
        self._file_starts_s: dict[Path, float] = {}

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(
        self, item: pytest.Item, call: pytest.CallInfo[None]
    ) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        """Runs in the test's process, before the fixtures delete their files."""
        report = yield
        file_start_s = self._file_starts_s.setdefault(
            item.path, call.start
        )  # a module's system may have failed earlier
        if report.failed:
            target = self._log_directory(report.nodeid)
            target.mkdir(parents=True, exist_ok=True)
            sections = [f"--- {title}\n{text}" for title, text in report.sections]
            (target / f"{report.when}.txt").write_text("\n".join([report.longreprtext, *sections]), errors="replace")
            factory: pytest.TempPathFactory = item.config._tmp_path_factory  # type: ignore[attr-defined]
            _copy_logs(factory.getbasetemp(), target, changed_since_s=file_start_s)
        return report

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.failed:
            self._failures[report.nodeid] = report

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        if report.failed:
            self._failures[report.nodeid] = report

    @pytest.hookimpl(trylast=True)  # after xdist has stopped its processes
    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        is_worker = hasattr(session.config, "workerinput")
        is_complete = not session.shouldfail and not session.shouldstop
        if is_worker or not is_complete or session.exitstatus != pytest.ExitCode.TESTS_FAILED:
            return
        if len(self._failures) > REPEATS_MAX:
            _print(f"No test is repeated, because more than {REPEATS_MAX} have failed.")
            return
        passed = [self._repeat(session, report) for report in self._failures.values()]
        if passed and all(passed):
            _print(f"The session passes, because its failed tests are unstable; see {self._directory / UNSTABLE_FILE}.")
            session.exitstatus = pytest.ExitCode.OK

    def _repeat(self, session: pytest.Session, report: pytest.TestReport | pytest.CollectReport) -> bool:
        """Runs a failed test again, if that is allowed. Returns whether it passed."""
        nodeid = report.nodeid
        if not _may_repeat(report):
            _print(f"Not repeating {nodeid}: only the setup or call of a slow test without the marker integrity is.")
            return False
        _print(f"Repeating {nodeid}")
        if not _run_alone(nodeid, session.config.rootpath):
            return False
        with (self._directory / UNSTABLE_FILE).open("a") as file:
            file.write(f"{nodeid}\t{self._log_directory(nodeid)}\n")
        return True

    def _log_directory(self, nodeid: str) -> Path:
        name = re.sub(r"[^\w.-]+", "-", nodeid.removeprefix("tests/"), flags=re.ASCII).strip("-")
        digest = hashlib.sha256(nodeid.encode()).hexdigest()
        return self._directory / f"{name[:200]}-{digest[:6]}"


def _print(line: str) -> None:
    sys.stdout.write(f"\n{line}\n")
    sys.stdout.flush()


def _run_alone(nodeid: str, directory: Path) -> bool:
    """Runs a test in a new process. Returns whether it passed; a skip or an expected failure does not count."""
    with tempfile.TemporaryDirectory() as temporary:
        results = Path(temporary, "results.xml")
        command = [sys.executable, "-m", "pytest", f"--junit-xml={results}", nodeid]
        process = subprocess.Popen(command, cwd=directory)
        try:
            process.wait()
        finally:
            process.wait()  # after Ctrl-C, which it gets too, it stops the systems of its test
        return process.returncode == pytest.ExitCode.OK and 'skipped="0" tests="1"' in results.read_text()


def _may_repeat(report: pytest.TestReport | pytest.CollectReport) -> bool:
    """A teardown is not repeated, because it may be that of a fixture which only earlier tests have used."""
    if not isinstance(report, pytest.TestReport) or report.when not in ("setup", "call"):
        return False
    return "slow" in report.keywords and "integrity" not in report.keywords


def _copy_logs(source: Path, target: Path, *, changed_since_s: float) -> None:
    for parent, _, names in os.walk(source):
        for path in (Path(parent, name) for name in names if name.endswith(".log")):
            with contextlib.suppress(OSError):  # the system may still run
                if not path.is_file() or path.stat().st_mtime < changed_since_s - 1:
                    continue
                with path.open("rb") as file:
                    file.seek(max(0, path.stat().st_size - LOG_BYTES_MAX))
                    content = file.read(LOG_BYTES_MAX)
                copy = target / path.relative_to(source)
                copy.parent.mkdir(parents=True, exist_ok=True)
                copy.write_bytes(content)
