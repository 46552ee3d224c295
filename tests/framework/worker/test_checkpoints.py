"""Outputs are published at once, and their rows and offsets follow within the guaranteed time. On virtual time."""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections.abc import AsyncIterator, Sequence
from typing import Any
from unittest import mock

import pytest

from sixfold import topics
from sixfold.bus.base import NewRecord, Record, State, TopicPartition
from sixfold.telemetry.metrics import Counters
from sixfold.testing import simulation
from sixfold.worker.committer import Committer
from sixfold.worker.control.settings import WorkerSettings
from sixfold.worker.partition import Partition

SETTINGS = WorkerSettings()
LAG_S_MAX = 0.5
PUBLISH_S = 0.01


class Function:
    """Writes a row and an output for each record, and notes when a bus with Kafka's order of steps stores them."""

    def __init__(self, transaction_s: float) -> None:
        self.clock = simulation.VirtualClock()
        self.transaction_s = transaction_s
        self.handled_s: dict[bytes, float] = {}
        self.published_s: dict[bytes, float] = {}
        self.stored_s: dict[bytes, float] = {}
        self.commits: list[dict[str, Any]] = []
        consumer = mock.Mock(throttled_s=0.0, commit=self._commit, get_row_nowait=lambda *_: None)
        self.partition = Partition(TopicPartition("in", 0), consumer)
        self.committer = Committer("f", consumer, mock.Mock(), self.clock, SETTINGS, Counters("f"), lambda: None)
        self.committer.checkpoint_s = SETTINGS.checkpoint_s
        self.committer.collect_s = SETTINGS.collect_s

    async def _commit(self, records: Sequence[NewRecord], state: State, **options: Any) -> None:
        self.commits.append({"records": records, "state": state, **options})
        if records:
            await self.clock.sleep(PUBLISH_S)
        for record in records:
            assert record.key is not None
            assert record.key not in self.published_s
            self.published_s[record.key] = self.clock.monotonic()
        if state:
            await self.clock.sleep(self.transaction_s)
            self.stored_s |= dict.fromkeys(state["rows", 0], self.clock.monotonic())
        assert all(offset == len(self.stored_s) for offset in options["offsets"].values())

    def handle(self, topic: str = "out", **options: Any) -> bytes:
        """Handles the next record, and returns its key."""
        offset = len(self.handled_s)
        key = b"%d" % offset
        record = Record("in", 0, offset, 0, key, b"", ())
        self.handled_s[key] = self.clock.monotonic()
        self.partition.track([record])
        self.partition.add_output([NewRecord(topic, b"", key)], {("rows", 0): {key: b"row"}}, 10, **options)
        self.partition.complete_all([record])
        self.committer.add(self.partition, 10)
        return key


@contextlib.asynccontextmanager
async def run_function(transaction_s: float = 0.04) -> AsyncIterator[Function]:
    """Runs a function whose first checkpoint has just ended."""
    function = Function(transaction_s)
    task = asyncio.create_task(function.committer.run())
    function.handle()
    await function.committer.commit_now()
    yield function
    assert not task.done(), task.exception()
    task.cancel()
    await asyncio.wait({task})


@pytest.mark.parametrize("transaction_s", [0.005, 0.04, 0.15, 0.3, 0.45])
def test_a_table_lags_an_output_by_at_most_half_a_second(transaction_s: float) -> None:
    async def scenario() -> None:
        rng = random.Random(1)
        async with run_function(transaction_s) as function:
            for _ in range(1000):
                function.transaction_s = transaction_s * rng.uniform(0.9, 1)
                function.handle()
                await function.clock.sleep(rng.choices([0.005, 0.2, 2.0], weights=[200, 2, 1])[0])
            await function.clock.sleep(2)
            assert function.committer.is_idle()
        lags_s = [function.stored_s[key] - function.published_s[key] for key in function.handled_s]
        assert max(lags_s) <= LAG_S_MAX

    simulation.run(scenario())


def test_a_retry_waits_for_an_atomic_commit_with_its_offset() -> None:
    async def scenario() -> None:
        async with run_function() as function:
            function.committer.atomic_topics = frozenset({"f.retry"})
            function.committer.commits_separately = True
            function.commits.clear()
            function.handle("f.retry")
            function.handle()
            await function.clock.sleep(LAG_S_MAX)
        commits = [(record.topic, commit["atomic"]) for commit in function.commits for record in commit["records"]]
        assert commits == [("out", False), ("f.retry", True)]
        assert function.commits[-1]["offsets"]

    simulation.run(scenario())


def test_outputs_do_not_wait_for_the_few_commits_of_rows() -> None:
    async def scenario() -> None:
        async with run_function() as function:
            for _ in range(300):
                function.handle()
                await function.clock.sleep(0.01)
            await function.clock.sleep(1)
        assert sum(bool(commit["state"]) for commit in function.commits) <= 12
        assert max(function.published_s[key] - handled_s for key, handled_s in function.handled_s.items()) < 0.1

    simulation.run(scenario())


def test_the_runs_of_a_thread_share_commits_and_a_blocked_thread_holds_none_back() -> None:
    async def scenario() -> None:
        async with run_function() as function:
            function.committer.threaded_runs = 1
            for _ in range(200):
                function.handle()
                await function.clock.sleep(0.01)
            await function.clock.sleep(1)
            assert function.committer.is_idle()
        assert len(function.commits) < 50
        assert max(function.published_s[key] - handled_s for key, handled_s in function.handled_s.items()) < 0.15

    simulation.run(scenario())


def test_handlers_read_their_rows_until_the_checkpoint() -> None:
    async def scenario() -> None:
        async with run_function() as function:
            key = function.handle()
            await function.clock.sleep(0.1)
            assert key in function.published_s
            assert key not in function.stored_s
            assert function.commits[-1]["sources"] == [function.partition.tp]
            assert await function.partition.tables.get_row("rows", 0, key) == b"row"
            assert not function.committer.is_idle()

    simulation.run(scenario())


@pytest.mark.parametrize("cause", ["flush", "commit_now", "callback", "timer", "failed attempt"])
def test_a_checkpoint_that_is_needed_is_not_deferred(cause: str) -> None:
    async def scenario() -> None:
        async with run_function() as function:
            key = function.handle(on_stored=mock.Mock() if cause == "callback" else None)
            if cause == "flush":
                await function.committer.flush([function.partition])
            elif cause == "commit_now":
                await function.committer.commit_now()
            elif cause == "timer":
                function.partition.state.note_timer_output(NewRecord("out", b""))
            elif cause == "failed attempt":
                function.partition.fail(Record("in", 0, 2, 0, None, b"", ()), 1)
            await function.clock.sleep(1)
        assert function.stored_s[key] - function.handled_s[key] < 0.1

    simulation.run(scenario())


def test_records_that_finish_without_a_pause_share_a_commit() -> None:
    async def scenario() -> None:
        async with run_function() as function:
            for _ in range(12):
                function.handle()
                await asyncio.sleep(0)
            await function.clock.sleep(0.1)
        assert [len(commit["records"]) for commit in function.commits] == [1, 12]

    simulation.run(scenario())


def test_only_a_reply_waits_until_its_rows_are_written() -> None:
    async def scenario() -> None:
        async with run_function() as function:
            function.handle(topics.REPLIES.name)
            await function.committer.commit_now()
        assert [commit["state_first"] for commit in function.commits] == [False, True]

    simulation.run(scenario())
