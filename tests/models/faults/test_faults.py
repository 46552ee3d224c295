"""Real faults on real processes: a short run on each bus, and that what is broken on purpose is found out."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from tests.conftest import missing
from tests.support.checkout import ROOT
from tests.support.timeouts import HANG_TIMEOUT_S

pytestmark = [pytest.mark.timeout(600), pytest.mark.slow, pytest.mark.integrity]


def run(directory: Path, *args: str) -> tuple[int, dict[str, Any], str]:
    """`python -m tests.models.faults …`: its exit code, its summary and all that it said."""
    command = [sys.executable, "-m", "tests.models.faults", "--directory", str(directory / "run"), *args]
    result = subprocess.run(
        command, cwd=ROOT, env=os.environ, capture_output=True, text=True, timeout=10 * HANG_TIMEOUT_S, check=False
    )
    assert result.stdout.endswith("}\n"), result.stdout + result.stderr
    return result.returncode, json.loads(result.stdout.splitlines()[-1]), result.stdout + result.stderr


def check(directory: Path, faults: set[str], code: int, summary: dict[str, Any], output: str) -> None:
    """Everything held, these faults hit, and each client had answers before and after them."""
    assert code == 0, output
    assert summary["violations"] == 0
    assert faults <= {*summary["hits"], *summary["left_out"]}, output
    assert summary["operations"]["ok"] >= 16, output
    assert not (directory / "run").exists(), "nothing is kept of a run in which all held"
    if summary["left_out"]:
        missing(f"some faults were left out: {summary['left_out']}")


def test_a_volume_keeps_its_guarantees_through_faults_on_the_embedded_bus(tmp_path: Path) -> None:
    """The log's owner is killed, a paused writer is followed and wakes up, a disk is full, quorum and links are lost."""
    faults = {"owner of the log killed", "writer followed while paused", "writer killed", "disk full", "quorum lost"}
    faults |= {"link cut", "link stalled", "links of three nodes cut", "links of a zone stalled"}
    code, summary, output = run(tmp_path, "--no-mysql", "--bus", "embedded", "--rounds", "4", "--seed", "2566")
    check(tmp_path, faults, code, summary, output)
    assert summary["hits"]["open link closed"] > 0


@pytest.mark.kafka
@pytest.mark.long
def test_a_volume_keeps_its_guarantees_through_faults_on_kafka(java: None, tmp_path: Path) -> None:
    """The broker is killed too, and a zone's network is cut."""
    faults = {
        "broker killed",
        "broker paused",
        "zone cut off",
        "zone killed",
        "writer followed while paused",
        "disk full",
    }
    check(tmp_path, faults, *run(tmp_path, "--no-mysql", "--bus", "kafka", "--rounds", "4", "--seed", "3980"))


def test_a_writer_that_forgets_its_predecessors_requests_is_detected(tmp_path: Path) -> None:
    code, summary, output = run(
        tmp_path, "--no-mysql", "--rounds", "1", "--seed", "3668", "--mutation", "forget-requests"
    )
    assert code == 1, output
    assert summary["hits"]["writer killed"] == 1
    assert "is there 2 times" in output
