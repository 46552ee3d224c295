"""`make simulate MODEL=faults MINUTES=10 SEED=1 BUS=kafka`: real faults on a volume and a MySQL database, and what their clients saw.

Prints each round of faults as the seed has it, how often each fault hit, and what does not hold. Exits with 1
where something does not; then the history is kept. The last line is one JSON object.
"""

from __future__ import annotations

import argparse
import asyncio
import collections
import json
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from bench.runtime.sides import SideError
from tests.models.faults import cell, runner
from tests.models.faults.broken import MUTATIONS
from tests.support import brokers

from sixfold.machine import clock as clocks
from sixfold_functions.mysql.engine import engine
from sixfold_functions.shared.programs import debian

INSIDE = "--inside"
TRACEBACK = b"Traceback (most recent call last)"


def main() -> int:
    parser = _parser()
    args = parser.parse_args()
    if args.minutes <= 0 or (args.rounds is not None and args.rounds < 1):
        parser.error("expected a run with faults in it: --minutes 10, or --rounds 3")
    if args.mysql:
        try:
            engine.find_programs()  # a cell has no network for a download
        except debian.PackageError as error:
            parser.error(f"{error}; or run without a database: --no-mysql")
    if not args.inside and not cell.unavailable_reason():
        if args.bus == "kafka":
            # What Kafka's start may have to fetch cannot be had from within.
            fetched = subprocess.run(
                [brokers.LOCAL, "tool", "kafka.tools.StorageTool", "random-uuid"], capture_output=True
            )
            if fetched.returncode:
                parser.error(f"no Kafka: {fetched.stderr.decode().strip()}")
        return cell.run([sys.executable, "-m", "tests.models.faults", *sys.argv[1:], INSIDE])
    args.directory = args.directory or Path(tempfile.mkdtemp(prefix="sixfold-faults-"))
    args.rounds = args.rounds or sys.maxsize
    options = runner.Options(**vars(args))
    clock = clocks.SystemClock()
    _print_line(f"seed {options.seed}, faults on {options.bus}, in {options.directory}")
    try:
        outcome = asyncio.run(runner.run(options, clock, _print_line))
    except brokers.NoBrokerError as error:
        parser.error(f"no Kafka: {error}")
    except (AssertionError, SideError) as error:
        _print_line(f"the system does not come back: {error}")
        outcome = runner.Outcome([str(error)])
    else:
        outcome.violations += _find_crashes(options.directory, outcome)
    return _report(options, outcome)


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m tests.models.faults", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--bus", choices=["embedded", "kafka"], default="embedded")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--minutes", type=float, default=10.0, help="no round of faults begins after that")
    parser.add_argument("--rounds", type=int, help="end after so many rounds of faults")
    parser.add_argument(
        "--directory", type=Path, help="a new directory for all of it, left where something does not hold"
    )
    parser.add_argument("--mutation", choices=sorted(MUTATIONS), default="", help="break the volume on purpose")
    parser.add_argument("--no-mysql", dest="mysql", action="store_false", help="only the volume, without a database")
    parser.add_argument(INSIDE, action="store_true", help=argparse.SUPPRESS)
    return parser


def _print_line(line: str) -> None:
    sys.stdout.write(line + "\n")
    sys.stdout.flush()


def _find_crashes(directory: Path, outcome: runner.Outcome) -> list[str]:
    # 1 is an error of which the last words tell.
    ended = [process_exit for process_exit in outcome.ended if process_exit.code != 1]
    logs = [log for log in sorted((directory / "data" / "logs").glob("*.log")) if TRACEBACK in log.read_bytes()]
    return [
        *(
            f"{process_exit.name} ended by itself with {process_exit.code}: {process_exit.last_line}"
            for process_exit in ended
        ),
        *(f"{log.name} has a traceback" for log in logs),
    ]


def _report(options: runner.Options, outcome: runner.Outcome) -> int:
    if outcome.operations:
        _print_line("operations: " + ", ".join(f"{count:,} {kind}" for kind, count in outcome.operations.items()))
        _print_line("faults that hit:")
        for fault, count in sorted(outcome.hits.items()):
            _print_line(f"  {fault:<30} {count:>5}")
        for (name, code, last_line), count in collections.Counter(
            (process_exit.name, process_exit.code, _strip_timestamp(process_exit.last_line))
            for process_exit in outcome.ended
        ).items():
            _print_line(f"  ended by itself {count} times: {name} with {code}: {last_line}")
    for violation in outcome.violations[:20]:
        _print_line(f"does not hold: {violation}")
    if outcome.violations:
        _print_line(f"the history is kept: {options.history}")
        _print_line(f"run it again: {_command(options)}")
    summary = {
        "bus": options.bus,
        "seed": options.seed,
        "rounds": outcome.rounds,
        "violations": len(outcome.violations),
        "operations": outcome.operations,
        "records": outcome.records,
        "hits": dict(sorted(outcome.hits.items())),
        "left_out": outcome.left_out,
        "link_shares": outcome.link_shares,
        **outcome.mysql,
    }
    _print_line(json.dumps(summary))
    if not outcome.violations:
        runner.unmount(options)
        shutil.rmtree(options.directory, ignore_errors=True)
    return int(bool(outcome.violations))


def _strip_timestamp(line: str) -> str:
    return re.sub(r"\d{4}-\d\d-\d\d[T ]\S+ ?| \(epoch \S+\)|, which node .*", "", line)


def _command(options: runner.Options) -> str:
    command = f"python -m tests.models.faults --bus {options.bus} --seed {options.seed} --minutes {options.minutes:g}"
    command += f" --rounds {options.rounds}" if options.rounds < sys.maxsize else ""
    command += "" if options.mysql else " --no-mysql"
    return command + (f" --mutation {options.mutation}" if options.mutation else "")


if __name__ == "__main__":
    sys.exit(main())
