"""Replica lag as Aurora's paper defines it: from the commit of an append until its record is visible in a replica.

The writer and its clients are this process, the replica is another one (`visible.py`), six storage nodes are six more.
One machine has one monotonic clock, so both ends are read off the same one; no stamp of ours is believed.
"""

from __future__ import annotations

import array
import asyncio
import sys
import time
from typing import NamedTuple

from bench.load import percentile
from bench.runtime import rounds
from bench.runtime.lab import Lab
from bench.runtime.outcome import Outcome
from bench.runtime.sides import SideError, start_process
from bench.volume.appending import open_writer
from bench.volume.load import RECORD
from bench.volume.volumes import Volume, volume, volume_name
from sixfold_functions.volume.client import VolumeWriter

RESULTS = ("replica_lag_p50_ms", "replica_lag_p99_ms", "replica_lag_max_ms")
PER_S = 1_000
SECONDS = 60.0
"""At a tenth of the scale six seconds."""
WARM_S = 2.0
"""What is committed before counts as warming up."""
LAST = b"last"
"""The record behind which the replica says what it saw."""


async def replica_lag(lab: Lab, broker: int | None) -> Outcome:
    """p50, p99 and the highest of all appends of a minute at 1,000 appends a second."""
    seconds = max(SECONDS * lab.scale.share, 1.0)
    async with (
        volume(lab.bus, lab.directory, volume_name(lab, "lag"), broker=broker) as test_volume,
        test_volume.nodes(),
    ):
        lag = await measure_lag(test_volume, per_s=PER_S, seconds=seconds)
    outcome = Outcome()
    lags = lag.lags_ms
    for name, value in zip(RESULTS, (percentile(lags, 0.5), percentile(lags, 0.99), max(lags)), strict=True):
        outcome.add(name, rounds.figure([value]))
    outcome.details["replica_lag"] = {
        "appends": len(lags),
        "per_s": round(lag.per_s),
        "append_p50_ms": round(percentile(lag.appends_ms, 0.5), 1),
        "append_p99_ms": round(percentile(lag.appends_ms, 0.99), 1),
    }
    return outcome


class Lag(NamedTuple):
    """What one run found."""

    lags_ms: list[float]
    appends_ms: list[float]
    """How long each took until it was acknowledged: two hops and an fsync, where the lag is one hop."""
    per_s: float
    """Acknowledged."""


async def measure_lag(test_volume: Volume, *, per_s: int, seconds: float) -> Lag:
    """Of every append but the first. Raises SideError where the replica lacks one."""
    job = test_volume.job()
    async with (
        open_writer(job) as writer,
        start_process([sys.executable, "-m", "bench.volume.visible", job.text()]) as replica,
    ):
        await replica.read_report()  # it follows
        committed = await append_paced(writer, per_s=per_s, seconds=WARM_S + seconds)
        await writer.append([LAST])
        report = await replica.read_report()
    visible_at_ns = array.array("q")  # of LSN 1 and those that follow
    with open(report["path"], "rb") as file:  # noqa: ASYNC230 (all is over)
        visible_at_ns.frombytes(file.read())
    missing_lsns = [lsn for lsn in committed if lsn > len(visible_at_ns)]
    if missing_lsns:
        raise SideError(
            f"expected {max(committed)} records at the replica, found {len(visible_at_ns)}; LSN {missing_lsns[0]} is lacking"
        )
    started_at_ns = min(committed.values()).at_ns + int(WARM_S * 1e9)
    measured_commits = {lsn: commit for lsn, commit in committed.items() if commit.at_ns >= started_at_ns}
    return Lag(
        lags_ms=[max(visible_at_ns[lsn - 1] - commit.at_ns, 0) / 1e6 for lsn, commit in measured_commits.items()],
        appends_ms=[commit.duration_ms for commit in measured_commits.values()],
        per_s=len(measured_commits) / ((max(measured_commits.values()).at_ns - started_at_ns) / 1e9),
    )


class Committed(NamedTuple):
    """An append of one record."""

    at_ns: int
    """When it was acknowledged."""
    duration_ms: float


async def append_paced(writer: VolumeWriter, *, per_s: int, seconds: float) -> dict[int, Committed]:
    """Append one record after the other at that pace, whatever the volume does; what became of each LSN."""
    committed: dict[int, Committed] = {}

    async def append() -> None:
        started_at_ns = time.monotonic_ns()
        result = await writer.append([RECORD])
        at_ns = time.monotonic_ns()
        committed[result.last_lsn] = Committed(at_ns, (at_ns - started_at_ns) / 1e6)

    started_at = time.monotonic()
    async with asyncio.TaskGroup() as tasks:
        for number in range(round(per_s * seconds)):
            if (wait_s := started_at + number / per_s - time.monotonic()) > 0:
                await asyncio.sleep(wait_s)
            tasks.create_task(append())
    return committed
