"""A plugin for pytest that stores the wall time and the CPU time of each test file.

The CPU time includes the processes that the tests start. One that has left the process tree, such as a broker, counts
up to the end of the last test that it has outlived. Processes in containers do not count.
"""

from __future__ import annotations

import collections
import contextlib
import csv
import dataclasses
import os
from collections.abc import Generator
from pathlib import Path

import pytest

OWNER_VARIABLE = "PYTEST_TIMES_OWNER"
"""The pid of the pytest process, in the environment of the processes that it starts."""


@dataclasses.dataclass
class FileTime:
    wall_s: float = 0
    cpu_s: float = 0
    tests: int = 0


def read(path: Path) -> dict[str, FileTime]:
    """Returns the times in a table that `write` has written, by the path of the test file."""
    with path.open() as file:
        rows = csv.DictReader(file, delimiter="\t")
        return {row["file"]: FileTime(float(row["wall_s"]), float(row["cpu_s"]), int(row["tests"])) for row in rows}


def write(path: Path, times: dict[str, FileTime]) -> None:
    """Writes a table with tabs between its columns, and one row for each test file."""
    rows = [f"{name}\t{time.wall_s:.1f}\t{time.cpu_s:.1f}\t{time.tests}\n" for name, time in sorted(times.items())]
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("".join(["file\twall_s\tcpu_s\ttests\n", *rows]))


class CpuMeter:
    """Measures the CPU time of this process, and of the processes that it starts from now on. Needs Linux."""

    def __init__(self) -> None:
        os.environ[OWNER_VARIABLE] = str(os.getpid())
        self._ticks_by_root: dict[int, int] = {}
        self._total_s = 0.0

    def read_increase_s(self) -> float:
        """Returns the CPU time since the last call."""
        parents: dict[int, int] = {}
        ticks: dict[int, int] = {}
        for pid in map(int, filter(str.isdigit, os.listdir("/proc"))):
            with contextlib.suppress(OSError):
                fields = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()  # see proc_pid_stat(5)
                parents[pid] = int(fields[1])
                ticks[pid] = sum(map(int, fields[11:15]))

        owned = {pid for pid in parents if _is_owned(pid)}
        ticks_by_root: collections.Counter[int] = collections.Counter()
        for pid in parents:
            roots = [ancestor for ancestor in _list_ancestors(pid, parents) if ancestor in owned]
            if roots:
                ticks_by_root[roots[-1]] += ticks[pid]
        self._ticks_by_root.update(ticks_by_root)

        previous_s = self._total_s
        self._total_s = sum(self._ticks_by_root.values()) / os.sysconf("SC_CLK_TCK")
        return max(0, self._total_s - previous_s)


def _is_owned(pid: int) -> bool:
    if pid == os.getpid():
        return True
    try:
        return f"{OWNER_VARIABLE}={os.getpid()}".encode() in Path(f"/proc/{pid}/environ").read_bytes().split(b"\0")
    except OSError:
        return False


def _list_ancestors(pid: int, parents: dict[int, int]) -> list[int]:
    """Returns `pid`, its parent, and so on."""
    ancestors = []
    while pid in parents:
        ancestors.append(pid)
        pid = parents[pid]
    return ancestors


class Recorder:
    """Adds the times of this run to the table in `path`."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._meter = CpuMeter()
        self._times: dict[str, FileTime] = collections.defaultdict(FileTime)
        self._is_last_of_file = False

    def pytest_collection_finish(self) -> None:
        self._meter.read_increase_s()  # the collection belongs to no file

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_protocol(self, item: pytest.Item, nextitem: pytest.Item | None) -> None:
        self._is_last_of_file = nextitem is None or nextitem.path != item.path

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        """Runs in the test's process. A reading takes milliseconds, which is too long for each quick test."""
        report = yield
        if self._is_last_of_file or report.duration > 1:
            report.cpu_s = self._meter.read_increase_s()  # type: ignore[attr-defined]
        return report

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        time = self._times[report.fspath]
        time.wall_s += report.duration
        time.cpu_s += getattr(report, "cpu_s", 0)
        time.tests += report.when == "setup"

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        if hasattr(session.config, "workerinput"):
            return
        earlier = read(self._path) if self._path.exists() else {}
        write(self._path, earlier | self._times)
