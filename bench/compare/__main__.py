"""`python -m bench.compare REVISION [NAME]`: this checkout beside a revision; the last line is one JSON object."""

from __future__ import annotations

import argparse
import contextlib
import ctypes
import fcntl
import hashlib
import itertools
import json
import os
import shutil
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

from bench.compare import commit_path, ratios, work
from bench.runtime import environments

ROOT = Path(__file__).parents[2]
COMMIT_PATH = "commit-path"
BASIC = "bench"
"""Stands for `make bench` without a name."""
SAMPLE_S = 0.2
EXIT_TIMEOUT_S = 180.0
"""Time for a broker to stop after a run, on a busy machine."""
PR_SET_CHILD_SUBREAPER = 36
TICKS_PER_S = os.sysconf("SC_CLK_TCK")


def git(directory: Path, *arguments: str) -> str:
    """What git prints. Raises CalledProcessError."""
    return subprocess.run(
        ["git", "-C", directory, *arguments], check=True, stdout=subprocess.PIPE, text=True
    ).stdout.strip()


def checkout(revision: str) -> Path:
    """Return a clone of `revision` with its own virtual environment; build it if there is none yet.

    It has the same Python as this checkout, and the versions of its own lock file.
    """
    commit = git(ROOT, "rev-parse", "--verify", f"{revision}^{{commit}}")
    home = (
        environments.directory().parent
        / "compare"
        / f"{commit[:12]}-{hashlib.sha256(sys.version.encode()).hexdigest()[:8]}"
    )
    home.parent.mkdir(parents=True, exist_ok=True)
    with Path(f"{home}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (home / ".venv" / ".installed").exists():
            print(f"building {commit[:12]} in {home}", flush=True)
            shutil.rmtree(home, ignore_errors=True)
            git(ROOT, "clone", "--quiet", "--no-checkout", str(ROOT), str(home))
            git(home, "checkout", "--quiet", "--detach", commit)
            python = getattr(sys, "_base_executable", sys.executable)
            subprocess.run(["make", "-C", home, "setup", f"PYTHON={python}"], check=True)
    return home


def read_usage() -> ratios.Usage:
    """CPU time of all descendants of this process, and of the machine. This process itself is not counted.

    A parent's figure includes the children that it has waited for. Children are read first, so a process that ends
    during the reading may count twice, but is never missed.
    """
    at_s = time.monotonic()
    parents = {}
    used = {}
    for pid in sorted((int(name) for name in os.listdir("/proc") if name.isdigit()), reverse=True):
        with contextlib.suppress(OSError):
            fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
            parents[pid] = int(fields[1])
            used[pid] = sum(map(int, fields[11:15]))
    ours = {os.getpid()}
    count = 0
    while len(ours) > count:
        count = len(ours)
        ours |= {pid for pid, parent in parents.items() if parent in ours}
    user, nice, system, idle, waiting, interrupts, soft, stolen = map(int, Path("/proc/stat").read_text().split()[1:9])
    own = time.process_time() * TICKS_PER_S
    busy = user + nice + system + interrupts + soft + stolen - own
    ours_s = (sum(used[pid] for pid in ours) - own) / TICKS_PER_S
    return ratios.Usage(at_s, ours_s, busy / TICKS_PER_S, (busy + idle + waiting) / TICKS_PER_S)


@contextlib.contextmanager
def metered() -> Iterator[list[ratios.Usage]]:
    """Read the usage five times a second while the block runs."""
    readings = [read_usage()]
    stopping = threading.Event()

    def read() -> None:
        while not stopping.wait(SAMPLE_S):
            readings.append(read_usage())
            reap()

    thread = threading.Thread(target=read)
    thread.start()
    try:
        yield readings
    finally:
        stopping.set()
        thread.join()
        readings.append(read_usage())
        # CPU time never falls: a reading above a later one counted a process twice.
        least = list(itertools.accumulate((reading.ours_s for reading in reversed(readings)), min))[::-1]
        readings[:] = [reading._replace(ours_s=ours_s) for reading, ours_s in zip(readings, least, strict=True)]


def run(command: Sequence[str], only: str) -> ratios.Run:
    """Run a benchmark once. Raises ValueError if its last line is no report."""
    environment = {
        name: value for name, value in os.environ.items() if name not in ("MAKEFLAGS", "MFLAGS", "MAKELEVEL")
    }
    with tempfile.NamedTemporaryFile("r") as log:
        environment = {"SIXFOLD_BENCH_ROUNDS": "1", **environment, "SIXFOLD_BENCH_ONLY": only, work.LOG: log.name}
        last = ""
        with (
            metered() as readings,
            subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True) as process,
        ):
            for line in process.stdout or ():
                print(f"  {line}", end="", flush=True)
                last = line
        await_descendants()
        try:
            report = json.loads(last)
        except ValueError:
            raise ValueError(f"{' '.join(command)}: expected a JSON object on the last line, found {last!r}") from None
        return ratios.Run(report, [work.Work(*json.loads(line)) for line in log], readings)


def find_make_target(directory: Path, name: str) -> list[str]:
    """The arguments of make that run the benchmark `name` in a checkout. Old revisions have a target for each."""
    if name == BASIC:
        return ["bench", "NAME="]
    if f"\nbench-{name}:" in (directory / "Makefile").read_text():
        return [f"bench-{name}"]
    return ["bench", f"NAME={name}"]


def run_in_turns(bench: str, old: Path, count: int, only: str) -> list[tuple[ratios.Run, ratios.Run]]:
    """Run each revision's own benchmark `count` times. Return the runs of each turn: new, old."""
    directories = {"new": ROOT, "old": old}
    turns = []
    for index in range(count):
        runs = {}
        for side in ("new", "old") if index % 2 == 0 else ("old", "new"):
            print(f"turn {index + 1} of {count}, {side}", flush=True)
            target = find_make_target(directories[side], bench)
            runs[side] = run(["make", "--no-print-directory", "-C", str(directories[side]), *target], only)
        turns.append((runs["new"], runs["old"]))
    return turns


def run_commit_path(old: Path, bus: str, count: int, only: str) -> list[tuple[ratios.Run, ratios.Run]]:
    """Like `run_in_turns`, with both revisions running side by side. It is a child process because of `reap`."""
    both = run([sys.executable, "-m", commit_path.__name__, str(old), bus, str(count)], only)
    return [(both._replace(report=turn["new"]), both._replace(report=turn["old"])) for turn in both.report["turns"]]


def reap() -> bool:
    """Wait for descendants that have ended, as init would: scripts look whether a pid is gone. Return whether any is left."""
    try:
        while os.waitpid(-1, os.WNOHANG)[0]:
            pass
    except ChildProcessError:
        return False
    return True


def await_descendants() -> None:
    """Wait until all processes of a run have ended, so that they do not disturb the next run."""
    deadline_s = time.monotonic() + EXIT_TIMEOUT_S
    while reap():
        if time.monotonic() > deadline_s:
            raise RuntimeError(
                f"expected all processes of the benchmark to end within {EXIT_TIMEOUT_S:g} s; see `ps --ppid {os.getpid()}`"
            )
        time.sleep(SAMPLE_S)


def main() -> None:
    parser = argparse.ArgumentParser(prog="make compare", description=__doc__)
    parser.add_argument("revision")
    parser.add_argument(
        "bench",
        nargs="?",
        default=COMMIT_PATH,
        choices=[COMMIT_PATH, BASIC, "deploy", "git", "kms", "runtime", "volume"],
    )
    parser.add_argument("--bus", choices=["embedded", "kafka"], default="embedded", help=f"of {COMMIT_PATH}")
    parser.add_argument("--turns", type=int, default=5)
    parser.add_argument("--only", default="", help="results to measure, with commas between")
    parser.add_argument(
        "--mode", choices=["", "rate", "cpu"], default="", help="what to compare, regardless of the machine's load"
    )
    arguments = parser.parse_args()
    only = [*filter(None, arguments.only.split(","))]
    if arguments.bench == COMMIT_PATH and not set(only) <= set(commit_path.KEYS):
        parser.error(f"ONLY={arguments.only}: expected some of {', '.join(commit_path.KEYS)}, or another NAME")
    try:
        git(ROOT, "rev-parse", "--verify", "--quiet", f"{arguments.revision}^{{commit}}")
    except subprocess.CalledProcessError:
        parser.error(
            f"REV={arguments.revision}: expected a commit, branch or tag of this repository; git log --oneline lists commits"
        )
    ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)  # servers that detach stay below this process
    old = checkout(arguments.revision)
    if arguments.bench == COMMIT_PATH:
        turns = run_commit_path(old, arguments.bus, arguments.turns, arguments.only)
        only = []  # the reports have just these keys, and their CPU times
    else:
        turns = run_in_turns(arguments.bench, old, arguments.turns, arguments.only)
    others = statistics.median(ratios.others_share(side_run.usage) for turn in turns for side_run in turn)
    by_cpu = arguments.mode == "cpu" or (not arguments.mode and others > ratios.OTHERS_MAX)
    comparison = ratios.compare(turns, by_cpu=by_cpu, only=only)
    print(f"\nOther programs used {others:.0%} of the processors.", end=" ")
    print("Compared: " + ("CPU time per operation; rates and times mean nothing here." if by_cpu else "results."))
    print("\n".join(ratios.table(comparison)))
    report = {
        "revision": arguments.revision,
        "bench": arguments.bench,
        "turns": arguments.turns,
        "compared": "cpu" if by_cpu else "rate",
        "others_share": round(others, 3),
        "ratios": {key: ratio and ratio._asdict() for key, ratio in comparison.items()},
        "missed": [key for key, ratio in comparison.items() if ratio and ratio.missed],
    }
    print(json.dumps(report))


if __name__ == "__main__":
    main()
