"""`make simulate MODEL=delivery SEEDS=10 FIRST=0 STEPS=60`: compares Git, pipelines and deployments with a model.

Each seed runs on a new system. Prints the steps of a history that fails, keeps its directory, and exits with 1.
"""

from __future__ import annotations

import argparse
import asyncio
import shutil
import sys
import tempfile
import traceback
from pathlib import Path

from tests.models.delivery import history


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, default=10)
    parser.add_argument("--first", type=int, default=0)
    parser.add_argument("--steps", type=int, default=60, help="steps of each history")
    arguments = parser.parse_args()
    if min(arguments.seeds, arguments.steps) < 1:
        parser.error(f"expected at least 1 for --seeds and --steps, found {arguments.seeds} and {arguments.steps}")
    seeds = range(arguments.first, arguments.first + arguments.seeds)
    failed = [seed for seed in seeds if not _check(seed, arguments.steps)]
    _report(f"{len(seeds)} histories, {len(failed)} failed: {failed}")
    return 1 if failed else 0


def _check(seed: int, step_count: int) -> bool:
    directory = Path(tempfile.mkdtemp(prefix="history-")).resolve()
    try:
        asyncio.run(history.run(history.generate(seed, step_count), directory))
    except Exception:
        _report(f"seed {seed} FAILED: {traceback.format_exc()}The system's files and logs are in {directory}")
        _report(f"Repeat it with: make simulate MODEL=delivery FIRST={seed} SEEDS=1 STEPS={step_count}")
        return False
    shutil.rmtree(directory)
    _report(f"seed {seed}: the system agrees with the model")
    return True


def _report(text: str) -> None:
    sys.stdout.write(f"{text}\n")
    sys.stdout.flush()


if __name__ == "__main__":
    sys.exit(main())
