"""`python -m bench.kubernetes`: each measurement as it comes; the last line is one JSON object.

The exit code is 1 if a result is outside its limits. `SIXFOLD_BENCH_SEED` selects the events, the order of the releases,
and the targets and delays of the kills.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import logging
import os
import random
import sys
from collections.abc import Mapping

import structlog
from tests.cloud.kubernetes import clusters

from bench.kubernetes import lost_pod, memory, releases, timers
from bench.runtime import scale
from bench.runtime.outcome import Outcome

PARTS = {"releases": releases.measure, "lost-pod": lost_pod.measure, "timers": timers.measure, "memory": memory.measure}
LIMITS = {
    **dict.fromkeys((*releases.VIOLATIONS, "lost_pod_violations"), (0, 0)),
    "lost_pod_pause_s": (0, 5),
    "timers_fired_once": (timers.TIMERS, timers.TIMERS),
    "timer_late_s": (0, 2),
    **{f"memory_{case}_pause_s": (0, 60) for case in memory.CASES},
    "memory_violations": (0, 0),
}
"""The lowest and the highest value that passes."""


def list_missed(values: Mapping[str, float | None]) -> list[str]:
    """Returns the names of the results that are outside their limits."""
    missed = []
    for name, (lowest, highest) in LIMITS.items():
        value = values.get(name, lowest)
        if value is None or not lowest <= value <= highest:
            missed.append(name)
    return missed


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", default="", help=f"some of {','.join(PARTS)}")
    names = [name for name in parser.parse_args().only.split(",") if name] or list(PARTS)
    if unknown := set(names) - PARTS.keys():
        parser.error(f"expected some of {', '.join(PARTS)}, found {', '.join(sorted(unknown))}")
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.WARNING))
    share = scale.from_environment(rounds=1).share
    seed = int(os.environ.get("SIXFOLD_BENCH_SEED") or random.randrange(10**6))
    outcome = Outcome(details={"seed": seed, "share": share, "cores": os.cpu_count(), "load": {}})
    print("starting the cluster, and building the images", flush=True)
    with clusters.find_or_start() as cluster:
        for extras in ((), ("kubernetes",)):
            cluster.pull(cluster.images.sixfold_image(extras))
        for name in names:
            print(f"{name} with the seed {seed}", flush=True)
            part = asyncio.run(PARTS[name](cluster, share, seed))
            for result, value in part.values.items():
                print(f"{result:28} {'null' if value is None else f'{value:.4g}':>10}", flush=True)
            outcome.merge(part)
            outcome.details["load"][name] = round(os.getloadavg()[0], 1)
    missed = list_missed(outcome.values)
    print(json.dumps({**outcome.report(), "missed": missed}))
    return int(bool(missed))


if __name__ == "__main__":
    sys.exit(main())
