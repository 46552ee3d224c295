"""A worker keeps no memory for each sleeping run."""

from __future__ import annotations

import asyncio
import gc

import pytest

from sixfold import Event, Run, workflow
from sixfold.bus import partitioner
from sixfold.bus.base import Record
from sixfold.testing import Harness
from sixfold.workflows.execution import Execution

RUNS = 400
DAY_S = 86400


class NapStarted(Event, key="id", topic="naps"):
    id: str
    sleep_s: int


class NapEnded(Event, key="id"):
    id: str


@workflow(on=NapStarted, emits=[NapEnded])
async def nap(event: NapStarted, run: Run) -> None:
    await asyncio.sleep(event.sleep_s)
    run.emit(NapEnded(id=event.id))


def count_coroutines() -> int:
    gc.collect()
    return sum(type(value) is Execution and value._workflow is nap for value in gc.get_objects())


def count_records() -> int:
    """The garbage collector does not track records, but it tracks the lists that hold them."""
    lists = (value for value in gc.get_objects() if type(value) is list)
    return sum(type(item) is Record and item.topic == "naps" for items in lists for item in items)


@pytest.mark.slow
async def test_runs_that_sleep_long_leave_no_coroutines_records_or_keys(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(partitioner, "KEYS_CACHED", 10)
    async with Harness(nap) as harness:
        await harness.publish(*(NapStarted(id=str(number), sleep_s=DAY_S if number else 60) for number in range(RUNS)))
        await harness.until_idle()
        assert count_coroutines() == 1
        assert count_records() < RUNS / 2
        assert len(partitioner._hashes) <= 10
        await harness.advance(DAY_S)
        assert len(await harness.emitted(NapEnded)) == RUNS
