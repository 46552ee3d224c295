"""The size of commits follows the rate of the bus."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Any
from unittest import mock

import pytest

from sixfold.bus.base import NewRecord, TopicPartition
from sixfold.telemetry.metrics import Counters
from sixfold.worker.committer import Committer
from sixfold.worker.control.settings import WorkerSettings
from sixfold.worker.partition import Partition

RESULT_BYTES = 32 * 1024
SETTINGS = WorkerSettings()


@pytest.mark.parametrize("is_quota", [False, True], ids=["slow connection", "quota"])
async def test_commits_grow_on_a_fast_bus_and_shrink_on_a_slow_one(is_quota: bool) -> None:
    """Under a quota, a commit returns at once, and the broker delays the next one."""
    clock = mock.Mock(**{"monotonic.return_value": 0.0})
    consumer = mock.Mock(throttled_s=0.0)
    sizes: list[int] = []
    bytes_per_s = 10**9

    async def commit(records: Sequence[NewRecord], **_: Any) -> None:
        sizes.append(len(records) * RESULT_BYTES)
        if is_quota:
            consumer.throttled_s += sizes[-1] / bytes_per_s
        else:
            clock.monotonic.return_value += sizes[-1] / bytes_per_s

    async def handle_until_full() -> None:
        while not committer.is_full:
            partition.add_output([NewRecord("out", b"")], {}, RESULT_BYTES)
            committer.add(partition, RESULT_BYTES)
        await committer.commit_now()

    consumer.commit = commit
    committer = Committer("f", consumer, mock.Mock(), clock, SETTINGS, Counters("f"), lambda: None)
    partition = Partition(TopicPartition("in", 0), consumer)
    task = asyncio.create_task(committer.run())
    for _ in range(8):
        await handle_until_full()
    assert (sizes[0], max(sizes)) == (SETTINGS.uncommitted_bytes_min, SETTINGS.commit_bytes_max)
    bytes_per_s = 80 * 1024
    for _ in range(2):
        await handle_until_full()
    assert sizes[-1] == pytest.approx(bytes_per_s * SETTINGS.uncommitted_s, abs=RESULT_BYTES)
    task.cancel()
    await asyncio.wait({task})
