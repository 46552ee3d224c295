"""`python -m bench.size [KEY …]`: how large Sixfold is at rest, and how fast it starts. The last line is one JSON object."""

from __future__ import annotations

import compileall
import contextlib
import json
import os
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from sixfold.files import system_file

ROOT = Path(__file__).parents[1]
ROOTS = ("events", "runtime", "functions")
SIXFOLD = str(Path(sys.executable).with_name("sixfold"))
COMMANDS = (("topics", "list"), ("functions", "list"), ("deploy", "list"), ("kms", "status"))
COMMAND_RUNS = 9
ONLY = "git,pipeline"
STARTS = 5
WARM_UP_S = 15.0
"""After a start, before the system counts as idle."""
IDLE_S = 60.0
_TICKS_PER_S = os.sysconf("SC_CLK_TCK")


@contextlib.contextmanager
def system(*options: str) -> Iterator[tuple[Path, float]]:
    """Runs `sixfold up` with `options` in a new directory. Yields the directory, and the seconds until it was ready."""
    with tempfile.TemporaryDirectory(prefix="sixfold-size-") as name:
        start_s = time.perf_counter()
        try:
            run("--data-dir", name, "up", "--detach", "--port", "0", *options)
            yield Path(name), time.perf_counter() - start_s
        finally:
            subprocess.run([SIXFOLD, "--data-dir", name, "down"], capture_output=True, check=False)


def run(*arguments: str) -> float:
    """Run `sixfold` with `arguments`; returns the seconds of CPU time that the command itself took."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith("SIXFOLD_")}
    with tempfile.TemporaryFile() as errors:
        process = subprocess.Popen([SIXFOLD, *arguments], stdout=subprocess.DEVNULL, stderr=errors, env=environment)
        _, status, usage = os.wait4(process.pid, 0)
        process.returncode = os.waitstatus_to_exitcode(status)
        if process.returncode:
            errors.seek(0)
            raise RuntimeError(f"sixfold {' '.join(arguments)} failed: {errors.read().decode()[-2000:]}")
    return usage.ru_utime + usage.ru_stime


def ready_s() -> float:
    """Median time until `sixfold up --detach` returns, after one start that does not count."""
    times = []
    for _ in range(STARTS + 1):
        with system() as (data_dir, took_s):
            times.append(took_s)
            print(f"ready in {took_s:.2f} s; CPU time of the system: {cpu_s(data_dir):.2f} s", flush=True)
    return statistics.median(times[1:])


def cli_cpu_s(data_dir: Path) -> float:
    """CPU time of the command of `COMMANDS` that takes most, each the median of its runs."""
    cpu_s_by_command = {}
    for args in COMMANDS:
        cpu_s_by_command[" ".join(args)] = statistics.median(
            run("--data-dir", str(data_dir), *args) for _ in range(COMMAND_RUNS)
        )
    print("  ".join(f"{name}: {value:.2f} s" for name, value in cpu_s_by_command.items()), flush=True)
    return max(cpu_s_by_command.values())


def tree(data_dir: Path) -> dict[int, list[str]]:
    """All processes of the system: the supervisor and all below it, with the fields of /proc/PID/stat after the name."""
    recorded = system_file.read(data_dir)
    assert recorded is not None, f"no system runs on {data_dir}"
    stats = {}
    for path in Path("/proc").glob("[0-9]*/stat"):
        with contextlib.suppress(OSError):  # it has ended meanwhile
            stats[int(path.parent.name)] = path.read_text().rpartition(")")[2].split()
    processes = {}
    waiting = [recorded.pid]
    while waiting:
        pid = waiting.pop()
        processes[pid] = stats[pid]
        waiting += [child for child, fields in stats.items() if int(fields[1]) == pid]
    return processes


def cpu_s(data_dir: Path) -> float:
    """CPU time of the system since its start, with that of processes that have ended."""
    return sum(int(ticks) for fields in tree(data_dir).values() for ticks in fields[11:15]) / _TICKS_PER_S


def pss_mb(data_dir: Path) -> float:
    """Memory of all processes of the system; pages that several share count once (PSS, proc_pid_smaps(5))."""
    total = 0.0
    for pid in tree(data_dir):
        rollup = Path(f"/proc/{pid}/smaps_rollup").read_text()
        megabytes = int(next(line for line in rollup.splitlines() if line.startswith("Pss:")).split()[1]) / 1024
        argv = Path(f"/proc/{pid}/cmdline").read_text().replace("\0", " ").split()
        print(f"{megabytes:8.1f} MB  {' '.join(argv[-4:])}", flush=True)
        total += megabytes
    return total


def pss_only_mb() -> float:
    """Memory of an idle system that runs only the capabilities `ONLY`."""
    with system("--only", ONLY) as (data_dir, _):
        time.sleep(WARM_UP_S)
        return pss_mb(data_dir)


def idle_cpu_percent(data_dir: Path) -> float:
    """CPU time over a minute without a request, in percent of one core."""
    before = cpu_s(data_dir)
    start_s = time.perf_counter()
    time.sleep(IDLE_S)
    return (cpu_s(data_dir) - before) / (time.perf_counter() - start_s) * 100


RUNNING: dict[str, Callable[[Path], float]] = {
    "idle_cpu_percent": idle_cpu_percent,
    "pss_mb": pss_mb,
    "cli_cpu_s": cli_cpu_s,
}
OWN_SYSTEM: dict[str, Callable[[], float]] = {"pss_only_mb": pss_only_mb, "ready_s": ready_s}


def main(keys: list[str]) -> None:
    """Measure `keys`, all unless some are given."""
    all_keys = [*RUNNING, *OWN_SYSTEM]
    if unknown := set(keys) - set(all_keys):
        sys.exit(f"unknown: {', '.join(sorted(unknown))}; expected some of {', '.join(all_keys)}")
    selected = keys or all_keys
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # which stops the system that runs
    for root in ROOTS:  # as pip does when it installs a package; Python may be told not to (PYTHONDONTWRITEBYTECODE)
        compileall.compile_dir(ROOT / root, quiet=1)
    results: dict[str, float] = {}
    if any(name in selected for name in RUNNING):
        with system() as (data_dir, _):
            if {"idle_cpu_percent", "pss_mb"} & set(selected):
                time.sleep(WARM_UP_S)
            results |= {name: measure(data_dir) for name, measure in RUNNING.items() if name in selected}
    results |= {name: measure() for name, measure in OWN_SYSTEM.items() if name in selected}
    for name, value in results.items():
        print(f"{name:20} {value:>10,.2f}", flush=True)
    print(json.dumps({name: round(value, 2) for name, value in results.items()}))


if __name__ == "__main__":
    main(sys.argv[1:])
