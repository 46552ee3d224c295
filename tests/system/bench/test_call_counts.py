"""The Python calls for a record in the benchmark's workloads. Unlike a time, they are the same on each machine."""

import gc
import importlib
import json
import sys
from typing import Any

import pytest
from bench.stateful import work

from sixfold.bus.base import NewRecord
from sixfold.testing import Harness, simulation
from sixfold.worker.control.settings import WorkerSettings

RECORDS = 1_500
KEYS = 50
QUICK = ("map", "map-plain", "total", "total-plain")
CALLS_MAX = {
    "map": 34,
    "map-plain": 30,
    "total": 54,
    "total-plain": 46.5,
    "total-eos": 54,
    "total-eos-plain": 46.5,
    "join": 54.5,
    "join-plain": 47.5,
    "tumbling": 85,
    "tumbling-plain": 78,
    "hopping": 111,
    "hopping-plain": 103,
    "rekey": 152,
    "rekey-plain": 155,
}
"""Lower a limit when a change saves calls. Never raise one. `total-def` needs real time; see `test_thread_processor.py`."""


async def count_calls(ours: Any, record_count: int) -> int:
    """Returns the calls of a worker and the embedded log for a backlog, with their start."""
    call_count = 0

    def on_event(frame: Any, event: str, argument: Any) -> None:
        nonlocal call_count
        call_count += event == "call"

    inputs = [(ours.JOB.auctions, ours.Auction, work.list_auctions())] if "join" in ours.JOB.workload else []
    inputs.append((ours.JOB.bids, ours.Bid, list(work.generate_bids(record_count))))
    async with Harness(ours.app, limits=WorkerSettings()) as harness:
        await harness.stop()
        for topic, cls, values in inputs:
            if ours.JOB.workload in work.PLAIN:
                records = [NewRecord(topic, json.dumps(value).encode(), value["auction"].encode()) for value in values]
                await harness.publish_records(*records)
            else:
                await harness.publish(*(cls(**value) for value in values))
        gc.collect()  # the finalizers of earlier tests would count
        harness.start()
        sys.setprofile(on_event)
        try:
            await harness.until_idle()
        finally:
            sys.setprofile(None)
    return call_count


@pytest.mark.parametrize(
    "workload",
    [pytest.param(name, marks=() if name in QUICK else pytest.mark.slow) for name in work.MEAN_WORKLOADS + work.PLAIN],
)
def test_a_record_needs_no_more_calls_than_before(workload: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(work, "KEYS", KEYS)
    monkeypatch.setenv(work.JOB_VARIABLE, json.dumps(work.Job(workload, "", "counted", "input")))
    for module in ("bench.stateful.events", "bench.stateful.ours"):  # they read the job when they are imported
        sys.modules.pop(module, None)
    ours = importlib.import_module("bench.stateful.ours")
    _, few, many = (simulation.run(count_calls(ours, count)) for count in (0, RECORDS, 2 * RECORDS))
    assert (many - few) / RECORDS <= CALLS_MAX[workload]
