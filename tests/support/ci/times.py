"""A plugin for pytest that stores the wall time and the CPU time of each test file.

The CPU time includes the processes that the tests start. One that leaves the process tree, such as a broker, is sampled
each second, and counts for the file that runs at that time. Processes in containers may be missing.
"""

from __future__ import annotations

import collections
import contextlib
import csv
import dataclasses
import os
import re
import threading
from collections.abc import Generator
from pathlib import Path
from time import process_time
from typing import NamedTuple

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


class _Process(NamedTuple):
    parent: int
    ticks: int
    """Its CPU time, with that of the children that it has waited for."""


def _read_processes() -> dict[int, _Process]:
    processes = {}
    for pid in map(int, filter(str.isdigit, os.listdir("/proc"))):
        with contextlib.suppress(OSError), open(f"/proc/{pid}/stat", "rb") as file:
            fields = file.read().rpartition(b")")[2].split()  # see proc_pid_stat(5)
            processes[pid] = _Process(parent=int(fields[1]), ticks=sum(map(int, fields[11:15])))
    return processes


def _read_owner(pid: int) -> int | None:
    with contextlib.suppress(OSError):
        if match := re.search(rf"{OWNER_VARIABLE}=(\d+)".encode(), Path(f"/proc/{pid}/environ").read_bytes()):
            return int(match[1])
    return None


class CpuMeter:
    """Measures the CPU time of owners, which are the processes of pytest, with all that they start. Needs Linux."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._owners: dict[int, int | None] = {}
        """Of each living process that has been seen."""
        self._tree_ticks: dict[int, dict[int, int]] = {}
        """By owner, and by the root of each of its process trees. A tree that has ended keeps its last value."""
        self._reported_ticks: dict[int, int] = {}

    def sample(self) -> None:
        with self._lock:
            processes = _read_processes()
            self._owners = {pid: self._owners[pid] if pid in self._owners else _read_owner(pid) for pid in processes}
            self._owners |= {owner: owner for owner in self._tree_ticks}
            ticks_by_root: collections.Counter[int] = collections.Counter()
            for pid, process in processes.items():
                if root := self._find_root(pid, processes):
                    self._owners[pid] = self._owners[root]
                    ticks_by_root[root] += process.ticks
            for owner, trees in self._tree_ticks.items():
                trees |= {root: ticks for root, ticks in ticks_by_root.items() if self._owners[root] == owner}

    def _find_root(self, pid: int, processes: dict[int, _Process]) -> int | None:
        """Returns the oldest of a process and its ancestors that has an owner."""
        root = None
        while pid in processes:
            if self._owners[pid] in self._tree_ticks:
                root = pid
            pid = processes[pid].parent
        return root

    def read_increase_s(self, owner: int) -> float:
        """Returns the CPU time of `owner` since the last call, or since its start."""
        with self._lock:
            trees = self._tree_ticks.setdefault(owner, {})
        self.sample()
        with self._lock:
            ticks = sum(trees.values())
        previous_ticks = self._reported_ticks.get(owner, 0)
        self._reported_ticks[owner] = max(ticks, previous_ticks)
        return max(0, ticks - previous_ticks) / os.sysconf("SC_CLK_TCK")


class Recorder:
    """Writes the times of this run to `path`. With xdist, the controller measures, so that tests get no thread."""

    def __init__(self, path: Path, *, is_worker: bool) -> None:
        self._is_worker = is_worker
        self._path = path
        self._meter = CpuMeter()
        self._times: dict[str, FileTime] = collections.defaultdict(FileTime)
        self._stopping = threading.Event()
        self._is_last_of_file = False
        self._collection_s = 0.0

    def pytest_sessionstart(self) -> None:
        os.environ[OWNER_VARIABLE] = str(os.getpid())
        if not self._is_worker:
            threading.Thread(target=self._sample, daemon=True).start()

    def _sample(self) -> None:
        while not self._stopping.wait(1):
            self._meter.sample()

    def pytest_collection_finish(self) -> None:
        self._collection_s = process_time()

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_protocol(self, item: pytest.Item, nextitem: pytest.Item | None) -> None:
        self._is_last_of_file = nextitem is None or nextitem.path != item.path

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        """Runs in the test's process. Requests a reading in its first report, and in the last one of each file."""
        report = yield
        if self._collection_s or (self._is_last_of_file and report.when == "teardown"):
            vars(report).update(owner=os.getpid(), collection_s=self._collection_s)
            self._collection_s = 0
        return report

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        time = self._times[report.fspath]
        time.wall_s += report.duration
        time.tests += report.when == "setup"
        if hasattr(report, "owner") and not self._is_worker:
            time.cpu_s += max(0, self._meter.read_increase_s(report.owner) - report.collection_s)

    def pytest_sessionfinish(self) -> None:
        self._stopping.set()
        if not self._is_worker:
            write(self._path, self._times)
