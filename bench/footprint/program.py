"""The command line of one checkout, and what its processes use."""

from __future__ import annotations

import contextlib
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Collection
from pathlib import Path

from bench import checkouts
from bench.footprint.cluster import Cluster
from bench.workflows.load import list_descendants

APP = str(Path(__file__).with_name("app.py"))
TIMEOUT_S = 300.0
_POLL_INTERVAL_S = 0.1
_ESTABLISHED = "01"


class Program:
    """Runs `sixfold` in its own directory, where `APP` has `function_count` functions."""

    def __init__(self, checkout: Path, cluster: Cluster, directory: Path, function_count: int) -> None:
        self.data_dir = directory / "data"
        self._cluster = cluster
        self._directory = directory
        self._log = directory / "log"
        self._delays = directory / "delays"
        self._delays.touch()
        self._process: subprocess.Popen[bytes] | None = None
        options = ["--data-dir", str(self.data_dir), "--bus", f"kafka://{cluster.bootstrap}"]
        self._command = [sys.executable, "-m", "sixfold", *options]
        self._environment = {
            **{name: value for name, value in os.environ.items() if not name.startswith("SIXFOLD_")},
            "PYTHONPATH": os.pathsep.join(checkouts.list_import_paths(checkout)),
            "BENCH_DELAYS": str(self._delays),
            "BENCH_FUNCTIONS": str(function_count),
        }

    @property
    def pid(self) -> int:
        assert self._process is not None
        return self._process.pid

    def call(self, *args: str) -> str:
        """Runs a command to its end, and returns its output."""
        command = [*self._command, *args]
        return subprocess.check_output(
            command, cwd=self._directory, env=self._environment, text=True, timeout=TIMEOUT_S
        )

    def start(self, *args: str) -> None:
        command = [*self._command, *args]
        with self._log.open("w") as log:
            self._process = subprocess.Popen(
                command, cwd=self._directory, env=self._environment, stdout=log, stderr=log
            )

    def kill(self) -> None:
        """Sends SIGKILL to all its processes, as if its machine had failed."""
        if self._process is None or self._process.poll() is not None:
            return
        for pid in list_descendants(self.pid):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        self._process.wait()

    def wait_until(self, is_done: Callable[[], object], expected: str) -> None:
        """Raises RuntimeError after `TIMEOUT_S`, or if the program ends or a function halts."""
        assert self._process is not None
        deadline_s = time.monotonic() + TIMEOUT_S
        while not is_done():
            has_failed = self._process.poll() is not None or "action=halt" in self.read_log()
            if has_failed or time.monotonic() > deadline_s:
                raise RuntimeError(f"expected {expected}, found this log:\n{self.read_log()[-3_000:]}")
            time.sleep(_POLL_INTERVAL_S)

    def wait_for_events(self, numbers: Collection[int]) -> list[float]:
        """Waits until the events are handled, and returns their delays in seconds."""
        self.wait_until(lambda: self.read_delays_s().keys() >= set(numbers), f"{len(numbers)} handled events")
        delays_s = self.read_delays_s()
        return [delays_s[number] for number in numbers]

    def read_log(self) -> str:
        return self._log.read_text()

    def read_delays_s(self) -> dict[int, float]:
        """Returns the delay of each handled event, by its number."""
        lines = re.findall(r"(\d+) (\S+)\n", self._delays.read_text())
        return {int(number): float(delay_s) for number, delay_s in lines}

    def read_pss_mb(self) -> float:
        total_kb = 0
        for pid in list_descendants(self.pid):
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # it has ended meanwhile
                rollup = Path(f"/proc/{pid}/smaps_rollup").read_text()
                total_kb += sum(map(int, re.findall(r"^Pss: +(\d+)", rollup, re.MULTILINE)))
        return total_kb / 1024

    def count_connections(self) -> int:
        """Returns the number of its open connections to the broker (proc_net(5))."""
        sockets = set()
        for line in Path("/proc/net/tcp").read_text().splitlines()[1:]:
            _, _, remote, state, *_, inode = line.split()[:10]
            if state == _ESTABLISHED and remote.endswith(f":{self._cluster.port:04X}"):
                sockets.add(f"socket:[{inode}]")
        files = set()
        for pid in list_descendants(self.pid):
            for path in Path(f"/proc/{pid}/fd").glob("*"):
                with contextlib.suppress(OSError):  # it was closed meanwhile
                    files.add(str(path.readlink()))
        return len(sockets & files)
