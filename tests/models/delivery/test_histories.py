"""Histories of pushes, pull requests, executions and restarts. `make simulate MODEL=delivery` runs more of them."""

from __future__ import annotations

from pathlib import Path

import pytest
from tests.models.delivery import history
from tests.support.examples import seeds

pytestmark = [pytest.mark.slow, pytest.mark.needs("bwrap"), pytest.mark.integrity]

STEPS: tuple[history.Step, ...] = (
    *history.FIRST_STEPS,
    # Branches share their stages, and a newer commit replaces a waiting one. Pull requests wait for none of them.
    ("push", "topic"),
    ("push", "main"),
    ("push", "main"),
    ("push", "feature-a"),
    ("open_pull", "feature-a", "release"),
    ("push", "feature-b"),
    ("open_pull", "feature-b", "main"),
    ("merge_pull", "pull/1", "squash"),
    # Work that is no longer needed stops.
    ("delete_branch", "topic"),
    ("push", "feature-a", "force"),
    ("close_pull", "pull/2"),
    # An instance leaves the load balancer, also if the group changes before the retag is handled.
    ("fill_balancer",),
    ("retag", "running", "i-1=b"),
    # A deployment that a crash or a stop ends is rolled back. A build starts again.
    ("finish", "main c4", "Succeeded"),
    ("restart", "SIGKILL"),
    ("rename", "shop"),
    ("retry", "main c4", "deploy"),
    ("roll_back", "main c1"),
    ("stop", "main c4", "now"),
    ("retry", "main c4", "deploy"),
    ("finish", "main c4", "Succeeded"),
    ("roll_back", "main c1"),
    ("finish", "main c1'", "Succeeded"),
    # The check of a pull request follows its execution, also through a restore.
    ("finish", "pull/1 c7", "Failed"),
    ("merge_pull", "pull/1", "three_way"),
    ("retry", "pull/1 c7", "build"),
    ("restore",),
    ("finish", "pull/1 c7", "Succeeded"),
    ("merge_pull", "pull/1", "three_way"),
    ("stop", "release c8", "wait"),
    ("finish", "release c8", "Succeeded"),
    ("restart", "SIGTERM"),  # without a build, for which it would wait 20 s
    ("retag", "paused", "i-3=b", "group=c"),
    # These start nothing.
    ("push", "release"),
    ("push", "main", "ci.skip"),
    ("push_tags", "main", "v01", "v02", "v03", "v04"),
    ("push", "docs"),
    ("open_pull", "docs", "release"),
    ("merge_pull", "pull/3", "squash"),
    # The restored system still knows the revision to roll back to.
    ("push", "main"),
    ("push_tags", "main", "v05"),
    ("finish", "main c12", "Succeeded"),
    ("finish", "main c12", "Failed"),
    ("finish", "v05 c12", "Succeeded"),
    # A forced push that stops an execution starts its replacement, although it changes no path.
    ("push", "topic", "docs"),
    ("amend", "topic"),
    ("finish", "topic c14", "Succeeded"),
)


@pytest.mark.timeout(900)
async def test_the_system_follows_the_model_through_every_kind_of_step(tmp_path: Path) -> None:
    assert {kind for kind, *_ in STEPS} == set(history.WEIGHTS)
    await history.run(STEPS, tmp_path)


@pytest.mark.long
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("seed", seeds(3))
async def test_the_system_follows_the_model_through_a_generated_history(tmp_path: Path, seed: int) -> None:
    await history.run(history.generate(seed, 60), tmp_path)
