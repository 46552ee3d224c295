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
from collections.abc import Generator
from pathlib import Path

import pytest

UNSTABLE_FILE = "unstable.txt"
"""Has one line for each unstable test: its id, a tab, and the directory of its logs."""
REPEATS_MAX = 5
"""More failures than this are no accident, and repeating them would only delay the result."""
LOG_BYTES_MAX = 1_000_000
"""The end of each log file is kept."""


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
        if not 0 < len(self._failures) <= REPEATS_MAX:
            return
        passed = [_may_repeat(report) and self._repeat(session, name) for name, report in self._failures.items()]
        if all(passed):
            session.exitstatus = pytest.ExitCode.OK

    def _repeat(self, session: pytest.Session, nodeid: str) -> bool:
        """Runs a test in a new process. Returns whether it passed."""
        sys.stdout.write(f"\nRepeating {nodeid}\n")
        sys.stdout.flush()
        result = subprocess.run([sys.executable, "-m", "pytest", nodeid], cwd=session.config.rootpath, check=False)
        if result.returncode != pytest.ExitCode.OK:
            return False
        with (self._directory / UNSTABLE_FILE).open("a") as file:
            file.write(f"{nodeid}\t{self._log_directory(nodeid)}\n")
        return True

    def _log_directory(self, nodeid: str) -> Path:
        name = re.sub(r"[^\w.-]+", "-", nodeid.removeprefix("tests/"), flags=re.ASCII).strip("-")
        digest = hashlib.sha256(nodeid.encode()).hexdigest()
        return self._directory / f"{name[:200]}-{digest[:6]}"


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
