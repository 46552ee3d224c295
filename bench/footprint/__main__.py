"""`python -m bench.footprint`: what idle functions cost Kafka and their machine. The last line is one JSON object."""

from __future__ import annotations

import argparse
import contextlib
import json
import signal
import sys
import tempfile
import threading
from collections.abc import Mapping
from concurrent import futures
from pathlib import Path

from bench.footprint import parts
from bench.footprint.cluster import start_cluster

ROOT = Path(__file__).parents[2]
PARTS = {
    "ten": parts.measure_ten,
    "up": parts.measure_up,
    "fifty": parts.measure_fifty,
    "takeover": parts.measure_takeover,
}
DELAYS = ("first_event_ms", "first_event_max_ms", "busy_delay_ms", "pause_s")
"""The figures that are compared by their difference. The others have a ratio."""


def measure_side(name: str, checkout: Path, barrier: threading.Barrier) -> parts.Figures:
    """Runs a part on a new broker. Returns nothing if the other side has failed, which raises its own error."""
    with contextlib.ExitStack() as stack:
        try:
            directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="sixfold-footprint-")))
            cluster = stack.enter_context(start_cluster(directory / "kafka"))
            return PARTS[name](parts.Trial(checkout, cluster, directory, barrier, stack))
        except threading.BrokenBarrierError:
            return {}
        except BaseException:
            barrier.abort()
            raise


def measure(name: str, checkouts: Mapping[str, Path]) -> dict[str, parts.Figures]:
    """Returns the figures of a part, by side."""
    barrier = threading.Barrier(len(checkouts))
    with futures.ThreadPoolExecutor() as pool:
        running = {side: pool.submit(measure_side, name, checkout, barrier) for side, checkout in checkouts.items()}
        return {side: future.result() for side, future in running.items()}


def summarize(name: str, sides: Mapping[str, parts.Figures]) -> dict[str, float]:
    results = {}
    for figure, ours in sides["sixfold"].items():
        key = f"{name}_{figure}"
        results[key] = ours
        if "checkout" not in sides:
            continue
        other = sides["checkout"][figure]
        results[f"{key}_checkout"] = other
        if figure in DELAYS:
            results[f"{key}_added"] = ours - other
        else:
            results[f"{key}_ratio"] = ours / other
    return {key: round(value, 3) for key, value in results.items()}


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.footprint", description=__doc__)
    parser.add_argument("--only", default="", help=f"some of {','.join(PARTS)}")
    parser.add_argument("--checkout", type=Path, help="another checkout of Sixfold, to compare with")
    arguments = parser.parse_args()

    names = arguments.only.split(",") if arguments.only else list(PARTS)
    if not set(names) <= PARTS.keys():
        parser.error(f"--only={arguments.only}, expected some of {','.join(PARTS)}")
    checkouts = {"sixfold": ROOT}
    if arguments.checkout:
        if not (arguments.checkout / "runtime" / "sixfold").is_dir():
            parser.error(f"--checkout={arguments.checkout}, expected a directory with runtime/sixfold")
        checkouts["checkout"] = arguments.checkout.resolve()

    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # the current part then ends, and kills its processes
    results: dict[str, float] = {}
    for name in names:
        summary = summarize(name, measure(name, checkouts))
        for key, value in summary.items():
            print(f"{key:40} {value:10.3f}", flush=True)
        results |= summary
    print(json.dumps(results))


if __name__ == "__main__":
    main()
