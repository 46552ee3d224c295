"""Fails each call of the scenarios once: `python -m tests.models.retries [SCENARIO…]`. The exit code is 1 after a problem."""

from __future__ import annotations

import argparse
import collections
import logging
import sys
import tempfile
import textwrap
from pathlib import Path

import structlog
from tests.models.retries.scenarios import SCENARIOS
from tests.models.retries.sweep import Scenario, Sweep


def write_line(text: str) -> None:
    sys.stdout.write(f"{text}\n")
    sys.stdout.flush()


def run_scenario(scenario: Scenario, directory: Path, *, match: str, every: int) -> int:
    """Prints each fault from which the scenario did not recover, and a summary. Returns their number."""
    sweep = Sweep(scenario, directory)
    faults = [fault for fault in sweep.list_faults() if match in str(fault)][::every]
    problem_count = 0
    for fault in faults:
        if problem := sweep.check(fault):
            problem_count += 1
            write_line(f"{scenario.name}: {fault}\n{textwrap.indent(problem, '    ')}")
    for call in sweep.unstable_calls:
        write_line(f"{scenario.name}: not tested, because only one of two runs made it: {call}")
    kinds = collections.Counter(call.site.kind for call in sweep.calls)
    counts = ", ".join(f"{count} {kind}" for kind, count in sorted(kinds.items()))
    write_line(
        f"{scenario.name}: {len(sweep.calls)} calls ({counts}), {len(faults)} faults, {problem_count} problems; "
        f"{len(sweep.unstable_calls)} more calls depend on timing and were not tested"
    )
    return problem_count


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("scenarios", nargs="*", metavar="SCENARIO", help=f"default: {' '.join(SCENARIOS)}")
    parser.add_argument("--match", default="", help="only the faults whose description has this text")
    parser.add_argument("--every", type=int, default=1, help="only every n-th fault")
    parser.add_argument("--log", action="store_true", help="show the system's log")
    options = parser.parse_args()
    if unknown_names := set(options.scenarios) - SCENARIOS.keys():
        parser.error(f"expected scenarios from {', '.join(SCENARIOS)}, found {', '.join(sorted(unknown_names))}")
    if not options.log:
        structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.CRITICAL))
        logging.disable()
    problem_count = 0
    for name in options.scenarios or SCENARIOS:
        with tempfile.TemporaryDirectory(prefix="sixfold-") as directory:
            path = Path(directory).resolve()
            problem_count += run_scenario(SCENARIOS[name], path, match=options.match, every=options.every)
    return 1 if problem_count else 0


if __name__ == "__main__":
    sys.exit(main())
