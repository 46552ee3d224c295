"""The measurements. Each runs for all sides at the same time, so that other load affects them equally."""

from __future__ import annotations

import contextlib
import statistics
import tempfile
import threading
import time
from dataclasses import dataclass
from pathlib import Path

from bench.footprint.cluster import PARTITIONS, Cluster
from bench.footprint.program import APP, Program
from bench.workflows.load import list_descendants, read_cpu_s

QUIET_S = 45.0
"""Unused connections are closed about 35 seconds after the last event."""
WINDOW_S = 20
EVENTS_PER_S = 10
WARM_UP_EVENTS = 4 * PARTITIONS
"""For each function, so that nearly all its partitions have been used."""
FIRST_EVENTS = 9

Figures = dict[str, float]


@dataclass(frozen=True)
class Trial:
    """One side in one measurement. Closing `stack` kills its programs."""

    checkout: Path
    cluster: Cluster
    directory: Path
    barrier: threading.Barrier
    stack: contextlib.ExitStack

    def create_program(self, function_count: int) -> Program:
        program = Program(self.checkout, self.cluster, Path(tempfile.mkdtemp(dir=self.directory)), function_count)
        self.stack.callback(program.kill)
        return program

    def wait_until_idle(self) -> None:
        """Waits for the other side, and then until both are idle."""
        self.barrier.wait()
        time.sleep(QUIET_S)


def measure_ten(trial: Trial) -> Figures:
    program = _start_functions(trial, 10, is_shared=False)
    figures = _measure_idle(trial, program) | _measure_first_events(trial, program)
    trial.barrier.wait()
    program.call("--app", APP, "topics", "apply")
    return figures | {"compacted_partitions": trial.cluster.count_compacted_partitions()}


def measure_up(trial: Trial) -> Figures:
    program = trial.create_program(0)
    program.start("up", "--port", "0")
    markers = [program.data_dir / "run" / f"{name}.ready" for name in ("gateway", "functions")]
    program.wait_until(lambda: all(map(Path.exists, markers)), "a ready system")
    time.sleep(WINDOW_S)  # its functions join their groups and create their changelogs after that
    return _measure_idle(trial, program)


def measure_fifty(trial: Trial) -> Figures:
    function_count = 50
    program = _start_functions(trial, function_count, is_shared=True)
    figures = _measure_idle(trial, program) | _measure_first_events(trial, program)
    trial.barrier.wait()

    numbers = []
    start_s = time.monotonic()
    for step in range(WINDOW_S * EVENTS_PER_S):
        time.sleep(max(0.0, start_s + step / EVENTS_PER_S - time.monotonic()))
        numbers.append(trial.cluster.send(step % function_count))
    figures["busy_connections"] = program.count_connections()
    figures["busy_delay_ms"] = 1000 * statistics.median(program.wait_for_events(numbers))
    return figures


def measure_takeover(trial: Trial) -> Figures:
    """Kills one of two idle workers of a function with a table. The pause is the longest delay of its events."""
    trial.cluster.create_topics(1)
    survivor = trial.create_program(1)
    victim = trial.create_program(1)
    for program in (survivor, victim):
        _start_member(program)
    keys = {trial.cluster.send(0, f"key-{index}"): f"key-{index}" for index in range(WARM_UP_EVENTS)}
    victim.wait_until(lambda: {*survivor.read_delays_s(), *victim.read_delays_s()} >= set(keys), "all events")
    trial.wait_until_idle()

    victim.kill()
    # Only for the victim's partitions, so that no event wakes the survivor.
    numbers = [trial.cluster.send(0, keys[number]) for number in victim.read_delays_s()]
    return {"pause_s": max(survivor.wait_for_events(numbers))}


def _start_member(program: Program) -> None:
    program.start("run", APP)
    program.wait_until(lambda: "in-0:" in program.read_log(), "assigned partitions")


def _start_functions(trial: Trial, count: int, *, is_shared: bool) -> Program:
    """Returns when each function has handled events. A version without `--shared-process` runs them as it can."""
    trial.cluster.create_topics(count)
    program = trial.create_program(count)
    options = ["--shared-process"] if is_shared and "shared-process" in program.call("run", "--help") else []
    numbers = [trial.cluster.send(index) for index in range(count) for _ in range(WARM_UP_EVENTS)]
    program.start("run", *options, APP)
    program.wait_for_events(numbers)
    return program


def _measure_idle(trial: Trial, program: Program) -> Figures:
    trial.wait_until_idle()
    first = trial.cluster.count_requests()
    trial.barrier.wait()
    start_s = time.monotonic()
    start_cpu_s = read_cpu_s(program.pid)
    connections = []
    while time.monotonic() - start_s < WINDOW_S:
        time.sleep(WINDOW_S / 10)
        connections.append(program.count_connections())
    core_share = (read_cpu_s(program.pid) - start_cpu_s) / (time.monotonic() - start_s)
    last = trial.cluster.count_requests()
    return {
        "connections": statistics.mean(connections),
        "requests_per_s": (last.total - first.total) / (last.at_s - first.at_s),
        "core_percent": 100 * core_share,
        "pss_mb": program.read_pss_mb(),
        "processes": len(list_descendants(program.pid)),
    }


def _measure_first_events(trial: Trial, program: Program) -> Figures:
    """Wakes functions one after the other. `_measure_idle` has left them quiet for more than a minute."""
    trial.barrier.wait()
    delays_s = []
    for index in range(FIRST_EVENTS):
        time.sleep(0.5)
        delays_s += program.wait_for_events([trial.cluster.send(index)])
    return {"first_event_ms": 1000 * statistics.median(delays_s), "first_event_max_ms": 1000 * max(delays_s)}
