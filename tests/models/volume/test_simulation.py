"""The simulator itself: its lives hold, replay, break where the volume is broken on purpose, and are made shorter."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest
from tests.models.volume import life, outcomes
from tests.models.volume.mutations import MUTATIONS
from tests.models.volume.outcomes import Plan

ROOT = Path(__file__).parents[3]
SEEDS_MAX = 1_000
"""A broken volume must be found within so many."""
FAULTS = """backup killed, bit flipped, clock that is wrong, nodes cut off, node killed, node removed, node replaced,
damage found by scrubbing, damage repaired, disk full, filled by another node, flipped bit found,
directory lost, garbage collected, level without a writer, log started where others do, machine lost for good,
membership learnt, much asked of several nodes, network turned over, object store failed, old membership at the start,
partition cut by retention, power lost, power lost everywhere, power of a zone lost, process ended by its disk,
request to another node, record lost, record overtaken, record twice, replacement started, replacement undone,
replica moved, replica restarted, sync failed (EIO), sync failed (ENOSPC),
tail of a partition lost, writer followed, zone cut off,
batch for readers, batch over links, batch past the links, durable by a response, frame without a response, link cut,
link stalled, stream of a link split""".replace("\n", " ").split(", ")


@pytest.mark.slow
@pytest.mark.integrity
def test_runs_keep_all_invariants_and_every_fault_happens_in_them() -> None:
    """A few of the seeds that `make simulate MODEL=volume` runs."""
    hits: Counter[str] = Counter()
    acknowledged = 0
    seeds = range(12)
    for seed in seeds:
        outcome = life.simulate(Plan(seed))
        assert outcome.violation == ""
        assert outcome.seconds >= outcomes.SECONDS
        assert outcome.appends >= outcomes.APPENDS
        assert outcome.acknowledged
        acknowledged += outcome.acknowledged
        hits += outcome.hits
    assert acknowledged > len(seeds) * outcomes.ACKNOWLEDGED
    assert sorted(hits) == sorted(FAULTS)
    assert hits["batch over links"] > 2 * hits["batch past the links"]


@pytest.mark.slow
@pytest.mark.integrity
def test_a_seed_replays_in_another_process_exactly() -> None:
    code = "from tests.models.volume import life; o = life.simulate(life.Plan(3)); print(o.digest, len(o.steps), dict(o.hits))"
    outputs = {
        subprocess.run(
            [sys.executable, "-c", code],
            cwd=ROOT,
            env={**os.environ, "PYTHONHASHSEED": hashes},
            capture_output=True,
            text=True,
            check=True,
        ).stdout
        for hashes in ("0", "17")
    }
    assert len(outputs) == 1
    assert outputs.pop().strip()


@pytest.mark.slow
@pytest.mark.parametrize("mutation", sorted(MUTATIONS))
@pytest.mark.long
@pytest.mark.integrity
def test_a_volume_that_is_broken_on_purpose_is_found_out(mutation: str) -> None:
    runs = (life.simulate(Plan(seed, mutation)) for seed in range(SEEDS_MAX))
    assert any(outcome.violation for outcome in runs)


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.integrity
def test_the_command_counts_faults_and_shows_the_shortest_failing_run() -> None:
    args = "--seeds", "4", "--processes", "1", "--mutation", "skip-gap-fill"
    command = [sys.executable, "-m", "tests.models.volume", *args]
    completed = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True)
    assert json.loads(completed.stdout.splitlines()[-1])["violations"] == 1
    assert "shortened to" in completed.stdout
    assert "writer followed" in completed.stdout
