"""`make fuzz MINUTES=10`: coverage-guided fuzzing (atheris) of every parser in `targets.py`, or of those that are named.

Each target runs in a process of its own, from its seeds in `corpus/` and from what earlier runs found (`.fuzz/`, which
is nobody's but this machine's). An input that raises what is not declared, or takes more than ten seconds, is kept in
`.fuzz/TARGET/`, and named; the exit code is 1 then. The last line is one JSON object.
"""

from __future__ import annotations

import argparse
import importlib
import json
import re
import subprocess
import sys
from pathlib import Path

CORPUS = Path(__file__).with_name("corpus")
OUTPUT_DIRECTORY = Path(".fuzz")
INPUT_BYTES_MAX = 4096
INPUT_S_MAX = 10
MEMORY_MB_MAX = 2048
INSTRUMENTED = ["sixfold_functions", "sixfold.gateway", "joserfc"]


def main() -> int:
    """The command."""
    names = sorted(path.name for path in CORPUS.iterdir())
    parser = argparse.ArgumentParser(prog="python -m tests.models.fuzz", description=__doc__)
    parser.add_argument("targets", nargs="*", choices=[[], *names], metavar="TARGET", help=", ".join(names))
    parser.add_argument("--minutes", type=float, default=10.0, help="of all targets together")
    parser.add_argument("--child", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.child:
        return fuzz(options.child, options.minutes)
    try:
        importlib.import_module("atheris")
    except ImportError:
        parser.error("atheris is missing; install it: pip install -e '.[fuzz]'")
    targets = options.targets or names
    outcomes = {}
    for name in targets:
        seconds = max(1, round(60 * options.minutes / len(targets)))
        sys.stderr.write(f"{name}: {seconds} s\n")
        outcomes[name] = run(name, seconds)
    sys.stdout.write(json.dumps(outcomes) + "\n")
    return 1 if any(outcome["crashes"] for outcome in outcomes.values()) else 0


def run(name: str, seconds: int) -> dict[str, object]:
    """Fuzz one target in a process of its own; how many inputs it had, and which were too much for it."""
    directory = OUTPUT_DIRECTORY / name
    (directory / "corpus").mkdir(parents=True, exist_ok=True)
    before = set(directory.glob("crash-*")) | set(directory.glob("timeout-*")) | set(directory.glob("oom-*"))
    command = [sys.executable, "-m", "tests.models.fuzz", "--child", name, "--minutes", str(seconds / 60)]
    completed = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False)
    (directory / "log").write_text(completed.stdout)
    artifacts = {*directory.glob("crash-*"), *directory.glob("timeout-*"), *directory.glob("oom-*")} - before
    inputs = re.findall(r"#(\d+)\s+DONE.*cov: (\d+)", completed.stdout)
    if completed.returncode and not artifacts:
        artifacts = {directory / "log"}
    for path in sorted(artifacts):
        sys.stderr.write(f"{name}: see {path}\n{completed.stdout[-3000:]}\n")
    return {
        "inputs": int(inputs[-1][0]) if inputs else None,
        "coverage": int(inputs[-1][1]) if inputs else None,
        "crashes": sorted(str(path) for path in artifacts),
    }


def fuzz(name: str, minutes: float) -> int:
    """Run one target until the time is over; atheris ends the process."""
    import atheris

    with atheris.instrument_imports(include=INSTRUMENTED):
        targets = importlib.import_module("tests.models.fuzz.targets")
    directory = OUTPUT_DIRECTORY / name
    options = [
        f"-max_total_time={max(1, round(60 * minutes))}",
        f"-max_len={INPUT_BYTES_MAX}",
        f"-timeout={INPUT_S_MAX}",
        f"-rss_limit_mb={MEMORY_MB_MAX}",
        f"-artifact_prefix={directory}/",
        f"-dict={Path(__file__).with_name('words.txt')}",
        str(directory / "corpus"),
        str(CORPUS / name),
    ]
    atheris.Setup(["fuzz", *options], targets.TARGETS[name])
    atheris.Fuzz()
    return 0


if __name__ == "__main__":
    sys.exit(main())
