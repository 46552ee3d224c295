"""`make simulate MODEL=volume SEEDS=500`: lives of a volume, one for each seed, as many side by side as there are processors.

Prints how often each fault hit and, for a life in which something did not hold, the shortest like it that was found.
Exits with 1 where one was found, or with `--mutation`, which breaks the volume on purpose, where none was.
The last line is one JSON object.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import multiprocessing
import os
import sys
from collections import Counter
from collections.abc import Iterator

from tests.models.volume import life
from tests.models.volume.mutations import MUTATIONS
from tests.models.volume.outcomes import Outcome, Plan

from sixfold.machine import clock as clocks

PROGRESS_INTERVAL_S = 2.0
CHUNK = 4


def main() -> int:
    if os.environ.get("PYTHONHASHSEED") != "0":  # nothing may depend on it; if something did, a seed would not replay
        os.execve(
            sys.executable,
            [sys.executable, "-m", "tests.models.volume", *sys.argv[1:]],
            {**os.environ, "PYTHONHASHSEED": "0"},
        )
    parser = _build_parser()
    args = parser.parse_args()
    if min(args.seeds, args.processes) < 1 or args.first < 0:
        parser.error("expected at least one seed and one process, and a first seed of 0 or more: --seeds 500")
    plans = [Plan(seed, args.mutation) for seed in range(args.first, args.first + args.seeds)]
    _print(f"{args.seeds:,} seeds from {args.first}, mutation {args.mutation or 'none'}")
    clock = clocks.SystemClock()
    started_s = clock.monotonic()
    violated = None
    runs = appends = acknowledged = 0
    virtual_s = 0.0
    hits = Counter[str]()
    hit_runs = Counter[str]()
    for outcome in _run_all(plans, args.processes, clock):
        runs += 1
        appends += outcome.appends
        acknowledged += outcome.acknowledged
        virtual_s += outcome.seconds
        hits += outcome.hits
        hit_runs.update((+outcome.hits).keys())
        if outcome.violation:
            violated = outcome
            break
    seconds = clock.monotonic() - started_s
    _print(
        f"{runs:,} lives in {seconds:.0f} s: {virtual_s:,.0f} virtual seconds, {appends:,} appends, "
        f"{acknowledged:,} records acknowledged"
    )
    for fault, count in sorted(hits.items()):
        _print(f"  {fault:<28} {count:>12,} times, in {hit_runs[fault]:,} lives")
    if violated is not None:
        _show(violated)
    _print(
        json.dumps(
            {
                "seeds": runs,
                "violations": int(violated is not None),
                "mutation": args.mutation,
                "seed": violated.plan.seed if violated else None,
                "invariant": violated.invariant if violated else None,
                "virtual_s": round(virtual_s),
                "appends": appends,
                "hits": dict(sorted(hits.items())),
                "seconds": round(seconds, 1),
            }
        )
    )
    return int((violated is not None) != bool(args.mutation))


def _print(line: str, *, progress: bool = False) -> None:
    stream = sys.stderr if progress else sys.stdout
    stream.write(line + "\n")
    stream.flush()


def _build_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m tests.models.volume", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--seeds", type=int, default=500, help="how many lives (default: 500)")
    parser.add_argument("--first", type=int, default=0, help="the first seed; replays one with --seeds 1")
    parser.add_argument("--mutation", choices=sorted(MUTATIONS), default="", help="break the volume on purpose")
    parser.add_argument("--processes", type=int, default=os.cpu_count() or 1, help="lives side by side")
    return parser


def _run_all(plans: list[Plan], processes: int, clock: clocks.Clock) -> Iterator[Outcome]:
    started_s = reported_s = clock.monotonic()
    finished = 0
    with contextlib.ExitStack() as stack:
        life.silence_logs()
        outcomes: Iterator[Outcome] = map(life.simulate, plans)
        if processes > 1:
            pool = stack.enter_context(multiprocessing.get_context("spawn").Pool(processes, life.silence_logs))
            outcomes = pool.imap(life.simulate, plans, chunksize=CHUNK)
        for outcome in outcomes:
            yield outcome
            finished += 1
            if clock.monotonic() - reported_s > PROGRESS_INTERVAL_S:
                reported_s = clock.monotonic()
                left_s = (reported_s - started_s) / finished * (len(plans) - finished)
                _print(f"  {finished:,} of {len(plans):,} lives, about {left_s:.0f} s left", progress=True)


def _show(outcome: Outcome) -> None:
    _print(f"seed {outcome.plan.seed}: {outcome.violation}")
    shorter = life.shorten(outcome)
    happened = [f"{step} {name}" for step, name in enumerate(shorter.steps, 1) if step not in shorter.plan.left_out]
    _print(f"shortened to {len(happened)} of {len(outcome.steps)} steps, {shorter.violation}")
    _print("  " + ", ".join(happened))
    options = f"SEEDS=1 FIRST={outcome.plan.seed} MUTATION={outcome.plan.mutation}"
    _print(f"Repeat it with: make simulate MODEL=volume {options}")


if __name__ == "__main__":
    sys.exit(main())
