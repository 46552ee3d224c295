"""`make simulate MODEL=worker SEEDS=5000 FIRST=0 BUS=embedded`: runs many seeds of a model.

Prints the first failures, and exits with 1 if there is one. On the embedded log it also prints a digest of all
histories, which is the same in each run. With one seed, it prints the workers' log.
"""

from __future__ import annotations

import argparse
import asyncio
import hashlib
import logging
import sys
import traceback

import structlog
from tests.models import runner
from tests.support import brokers

from sixfold.machine import clock as clocks

FAILURES_SHOWN = 3


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--model", default="worker", help="a module of tests/models")
    parser.add_argument("--seeds", type=int, default=500)
    parser.add_argument("--first", type=int, default=0)
    parser.add_argument("--bus", choices=["embedded", "kafka"], default="embedded")
    parser.add_argument("--mutation", default="", help="break the code on purpose, so that seeds must fail")
    arguments = parser.parse_args()
    mutations = runner.load_mutations(arguments.model) if arguments.bus == "embedded" else {}
    if arguments.mutation not in ("", *mutations):
        parser.error(f"expected one of the mutations {sorted(mutations)}, found {arguments.mutation}")
    if arguments.seeds < 1:
        parser.error(f"expected at least one seed, found {arguments.seeds}")
    if arguments.seeds > 1:
        structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.CRITICAL))
        logging.disable()
    seeds = range(arguments.first, arguments.first + arguments.seeds)
    clock = clocks.SystemClock()
    started_s = clock.monotonic()
    if arguments.bus == "kafka":
        with brokers.find_or_start() as bootstrap:
            failures = asyncio.run(runner.run_on_kafka(arguments.model, seeds, bootstrap))
    else:
        failures = _simulate(arguments.model, seeds, arguments.mutation)
    for seed in sorted(failures)[:FAILURES_SHOWN]:
        traceback.print_exception(failures[seed], limit=-3, file=sys.stdout)
    seconds = clock.monotonic() - started_s
    sys.stdout.write(f"{len(seeds):,} seeds in {seconds:.0f} s, {len(failures):,} failed: {sorted(failures)[:20]}\n")
    return 1 if failures else 0


def _simulate(model: str, seeds: range, mutation: str) -> dict[int, Exception]:
    failures: dict[int, Exception] = {}
    digest = hashlib.sha256()
    summarize = runner.load_summarizer(model)
    histories = []
    for seed in seeds:
        try:
            history = runner.simulate(model, seed, mutation)
            digest.update(repr(history).encode())
            if summarize is not None:
                histories.append(history)
        except Exception as error:
            failures[seed] = error
            sys.stdout.write(f"{error.__notes__[-1]}\n")  # its command; immediately, because a later seed may hang
            sys.stdout.flush()
    if summarize is not None:
        sys.stdout.write(f"{summarize(histories)}\n")
    sys.stdout.write(f"digest of the histories: {digest.hexdigest()[:16]}\n")
    return failures


if __name__ == "__main__":
    sys.exit(main())
