"""`make simulate MODEL=mysql KIND=ddl SEEDS=40 FIRST=0`: runs generated histories on a real database.

A history has random statements, session variables, and two failovers. With KIND=ddl, the replica is compared after each
history, a clone and a restore after each batch. With KIND=dml, all DDL comes first, and the histories of a batch share
their failovers and a restore. Prints the statements of a history that fails, and exits with 1. With one seed, it always
prints them.
"""

from __future__ import annotations

import argparse
import shutil
import sys
import tempfile
from collections import Counter, deque
from pathlib import Path

import pymysql
from tests.cloud.mysql import databases
from tests.models.mysql import batches
from tests.models.mysql.runner import KILL_MARIADB, KILL_PROCESS, SWITCHOVER, History, Runner

from sixfold.machine import clock as clocks

BATCH_SIZES = {"ddl": 5, "dml": 25}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, default=40)
    parser.add_argument("--first", type=int, default=0)
    parser.add_argument("--kind", choices=list(BATCH_SIZES), default="ddl")
    parser.add_argument("--batch", type=int, help="histories for each restore")
    arguments = parser.parse_args()
    if arguments.batch is None:
        arguments.batch = BATCH_SIZES[arguments.kind]
    if min(arguments.seeds, arguments.batch) < 1:
        parser.error(f"expected at least 1 for --seeds and --batch, found {arguments.seeds} and {arguments.batch}")
    clock = clocks.SystemClock()
    started_s = clock.monotonic()
    seeds = deque(range(arguments.first, arguments.first + arguments.seeds))
    failed = list[int]()
    if arguments.kind == "dml":
        return _run_batches(list(seeds), arguments.batch, clock)
    while seeds:  # a failure may have damaged the database, so the next seed gets a new one
        failed += _run_until_failure(seeds, arguments.batch, clock, is_verbose=arguments.seeds == 1)
    _report(f"{arguments.seeds} histories in {clock.monotonic() - started_s:.0f} s, {len(failed)} failed: {failed}")
    return 1 if failed else 0


def _run_until_failure(seeds: deque[int], batch_size: int, clock: clocks.Clock, *, is_verbose: bool) -> list[int]:
    """Takes seeds from `seeds`, and runs them in a new system. Returns those of the first failure."""
    with tempfile.TemporaryDirectory() as directory, databases.system(Path(directory)) as sixfold:
        database = databases.up(sixfold, "shop")
        _report(f"MariaDB {database.run('SELECT VERSION()')[0][0]}")
        runner = Runner(database, clock)
        batch = list[History]()
        suspects = list[History]()
        try:
            while seeds:
                started_s = clock.monotonic()
                history = runner.create(seeds.popleft())
                suspects = [history]
                runner.run(history)
                batch.append(history)
                if is_verbose:
                    _report("\n".join(history.sessions.transcript))
                counts = f"{history.sessions.succeeded} statements succeeded, {history.sessions.failed} were rejected"
                _report(f"seed {history.seed}: {counts}; the servers agree ({clock.monotonic() - started_s:.0f} s)")
                if len(batch) == batch_size or not seeds:
                    started_s, suspects, batch = clock.monotonic(), batch, []
                    runner.check_backup(suspects)
                    _report(f"a clone and a restore agree ({clock.monotonic() - started_s:.0f} s)")
        except (AssertionError, pymysql.MySQLError) as error:
            if not suspects:
                raise
            for history in suspects:
                _report("\n".join([f"-- seed {history.seed}", *history.sessions.transcript]))
            _report(f"FAILED: {error}")
            _report(f"The logs are in {_save_logs(sixfold.data_dir)}")
            _report(f"Repeat it with: make simulate MODEL=mysql FIRST={suspects[0].seed} SEEDS={len(suspects)}")
            return [history.seed for history in suspects]
    return []


def _run_batches(seeds: list[int], batch_size: int, clock: clocks.Clock) -> int:
    """Runs histories without DDL, and reports how many of them have each kind of violation. Returns the exit code."""
    started_s = clock.monotonic()
    results = [_run_batch(seeds[start : start + batch_size], clock) for start in range(0, len(seeds), batch_size)]
    failed = [history for batch in results for history in batch.histories if history.violations]
    counts = Counter[str]()
    for history in failed:
        kinds = sorted({violation.kind for violation in history.violations})
        counts.update(kinds)
        _report(f"seed {history.seed}: {', '.join(kinds)}")
    if failed:
        _report(f"Repeat one with: make simulate MODEL=mysql KIND=dml FIRST={failed[0].seed} SEEDS=1")
    failed_batches = sum(bool(batch.failures) for batch in results)
    _report(f"{len(seeds)} histories in {clock.monotonic() - started_s:.0f} s, {len(failed)} failed")
    _report(" ".join([*(f"{kind}={counts[kind]}" for kind in batches.KINDS), f"failed_batches={failed_batches}"]))
    return 1 if failed or failed_batches else 0


def _run_batch(seeds: list[int], clock: clocks.Clock) -> batches.Batch:
    """Runs `seeds` in a new system."""
    started_s = clock.monotonic()
    kill = KILL_PROCESS if seeds[0] // len(seeds) % 2 else KILL_MARIADB
    with tempfile.TemporaryDirectory() as directory, databases.system(Path(directory)) as sixfold:
        batch = batches.Batch(databases.up(sixfold, "shop"), clock, seeds)
        try:
            batch.run([SWITCHOVER, kill])
        except (AssertionError, pymysql.MySQLError) as error:
            batch.failures.append(f"the batch has stopped: {error!r}")
        for history in batch.histories:
            if history.violations or len(seeds) == 1:
                _report(history.describe())
        for failure in batch.failures:
            _report(f"FAILED: {failure}")
        if batch.failures or any(history.violations for history in batch.histories):
            _report(f"The logs are in {_save_logs(sixfold.data_dir)}")
    succeeded = sum(history.sessions.succeeded for history in batch.histories)
    rejected = sum(history.sessions.failed for history in batch.histories)
    _report(
        f"seeds {seeds[0]} to {seeds[-1]}: {succeeded} statements succeeded, {rejected} were rejected; the events of "
        f"{batch.replayed_tables} tables were replayed; the service rejected {batch.rejected_commits} commits "
        f"({clock.monotonic() - started_s:.0f} s)"
    )
    return batch


def _save_logs(data_dir: Path) -> Path:
    directory = Path(tempfile.mkdtemp(prefix="history-"))
    for path in (*data_dir.glob("logs/mysql.[sb][ea]*"), *data_dir.glob("mysql/**/mariadb.log")):
        shutil.copy(path, directory / "-".join(path.relative_to(data_dir).parts))
    return directory


def _report(text: str) -> None:
    sys.stdout.write(f"{text}\n")
    sys.stdout.flush()


if __name__ == "__main__":
    sys.exit(main())
