"""`python -m bench.hot_keys`: a failing key and a slow key among 1,000 others, on Kafka. The last line is one JSON object.

The exit code is 1 if a result of this checkout exceeds its limit.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import signal
import statistics
import sys
import time
from collections.abc import Iterator
from pathlib import Path

from bench import broker
from bench.hot_keys import work
from bench.hot_keys.traffic import Traffic
from bench.stateful.__main__ import provide_broker
from bench.stateful.lab import Lab, Trial, open_lab
from bench.stateful.work import KEYS
from bench.stateful.workers import SIXFOLD, Side

APP = Path(__file__).with_name("app.py")
FAILING_PER_SLOW = 16
"""The failing key has this many events for each event of the slow key."""
TIMEOUT_S = 40.0
LIMITS = {"others_p99_s": 1.0, "memory_ratio": 1.2, "wrong_rows": 0, "out_of_order": 0, "parked_when_all_slow": 0}


@contextlib.contextmanager
def open_traffic(lab: Lab, side: Side) -> Iterator[Traffic]:
    job = lab.create_job("hot-keys")
    with contextlib.ExitStack() as stack:
        trial = Trial(lab, side, job, stack)
        lab.create_topics(job.bids)
        yield Traffic(trial)


def compute_p99(values: list[float]) -> float:
    return statistics.quantiles(values, n=100, method="inclusive")[-1]


def measure_baseline(lab: Lab, side: Side, uptime_s: float) -> dict[str, float]:
    """Measures the other keys alone. It has one kill, because a restore needs memory too."""
    with open_traffic(lab, side) as traffic:
        traffic.start_others()
        traffic.run_for(2 * uptime_s)
        traffic.restart()
        traffic.run_for(uptime_s)
        traffic.stop_others(TIMEOUT_S)
        return {"baseline_p99_s": compute_p99(traffic.list_delays_s()), "baseline_mb": traffic.measure_peak_mb()}


def measure_hot_keys(lab: Lab, side: Side, event_count: int, kills: int, uptime_s: float) -> dict[str, float]:
    """The other keys get events from before the first hot event until the two keys have caught up."""
    with open_traffic(lab, side) as traffic:
        traffic.start_others()
        for number in range(event_count):
            traffic.backlog.append(work.FAILING_KEY)
            if number % FAILING_PER_SLOW == 0:
                traffic.backlog.append(work.SLOW_KEY)
        traffic.run_until(lambda: not traffic.backlog, float("inf"))
        for key in work.HOT_KEYS:
            traffic.send(key)
        traffic.run_for(uptime_s)
        for _ in range(kills):
            traffic.restart()
            traffic.run_for(uptime_s)

        before_fix_mb = traffic.measure_peak_mb()
        (traffic.worker.directory / work.FIXED_FILE).touch()
        fixed_s = time.monotonic()
        traffic.run_until(lambda: all(map(traffic.has_last_result, work.HOT_KEYS)), TIMEOUT_S)
        catch_up_s = time.monotonic() - fixed_s
        traffic.stop_others(TIMEOUT_S / 4)
        if traffic.count_wrong_rows():
            print(traffic.worker.read_log_tail(), file=sys.stderr)
        delays_s = traffic.list_delays_s()
        return {
            "others_p99_s": compute_p99(delays_s),
            "others_max_s": max(delays_s),
            "others_events": len(delays_s),
            "left_out_s": sum(outage.end_s - outage.start_s for outage in traffic.outages),
            "catch_up_s": catch_up_s,
            "before_fix_mb": before_fix_mb,
            "memory_mb": traffic.measure_peak_mb(),
            "parked": traffic.count_parkings(),
            "wrong_rows": traffic.count_wrong_rows(),
            "out_of_order": traffic.count_out_of_order(),
        }


def measure_all_slow(lab: Lab, side: Side, event_count: int, duration_s: float) -> dict[str, float]:
    with open_traffic(lab, side) as traffic:
        traffic.backlog.extend(f"{work.SLOW_KEY}-{number % KEYS}" for number in range(event_count))
        traffic.run_until(lambda: not traffic.backlog, float("inf"))
        traffic.run_for(duration_s)
        return {"parked_when_all_slow": traffic.count_parkings()}


def measure(lab: Lab, side: Side, arguments: argparse.Namespace) -> dict[str, float]:
    figures = measure_baseline(lab, side, arguments.uptime_s)
    figures |= measure_hot_keys(lab, side, arguments.events, arguments.kills, arguments.uptime_s)
    figures |= measure_all_slow(lab, side, arguments.events // 2, 2 * arguments.uptime_s)
    figures["memory_ratio"] = figures["memory_mb"] / figures["baseline_mb"]
    return {name: round(value, 3) for name, value in figures.items()}


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.hot_keys", description=__doc__)
    parser.add_argument("--checkout", type=Path, help="another checkout of Sixfold, which is measured too")
    parser.add_argument("--events", type=int, default=100_000, help="events of the failing key")
    parser.add_argument("--kills", type=int, default=10)
    parser.add_argument("--uptime-s", type=float, default=4.0, help="how long the worker runs between two kills")
    arguments = parser.parse_args()
    if arguments.checkout and not (arguments.checkout / "runtime" / "sixfold").is_dir():
        parser.error(f"--checkout={arguments.checkout}, expected a directory with runtime/sixfold")

    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # which kills the workers
    with (
        broker.create_directory() as directory,
        provide_broker(directory / "kafka") as bootstrap,
        open_lab(bootstrap, directory) as lab,
    ):
        results = measure(lab, SIXFOLD._replace(app=APP), arguments)
        if arguments.checkout:
            print(json.dumps(results), flush=True)
            figures = measure(lab, Side("checkout", "sixfold", arguments.checkout.resolve(), APP), arguments)
            results |= {f"{name}_checkout": value for name, value in figures.items()}
    print(json.dumps(results))
    return int(any(results[name] > limit for name, limit in LIMITS.items()))


if __name__ == "__main__":
    sys.exit(main())
