"""In a system of several zones each has a writer. One writes, and another takes over when that one is silent."""

from __future__ import annotations

import asyncio
import random
from pathlib import Path
from typing import Any

import pytest
from tests.cloud.volume import in_process_cluster
from tests.support.timeouts import HANG_TIMEOUT_S
from tests.support.waiting import eventually

from sixfold.bus.base import BusUnavailableError, NewRecord
from sixfold.machine.clock import BootTime
from sixfold.network import zones
from sixfold_functions.volume import topics
from sixfold_functions.volume.protocol import placement
from sixfold_functions.volume.tracker.status import WRITER_SILENT_S
from sixfold_functions.volume.writer import standby


@pytest.mark.parametrize("for_a_minute", ["nodes acknowledge", "the bus is away"])
async def test_a_standby_waits_for_silence_on_a_bus_that_responds(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, for_a_minute: str
) -> None:
    async with in_process_cluster.open_volume(tmp_path, *topics.build_specs("default")) as volume:
        ack = [NewRecord(placement.topics("default").acks, b"", partition=0)]
        offsets = volume.bus.offsets

        class Clock:
            now_s = 0.0

            def now(self) -> float:
                return self.now_s

            monotonic = now

            def boot_time(self) -> BootTime:
                return BootTime("test", self.now_s)

            async def sleep(self, seconds: float) -> None:
                self.now_s += seconds
                if self.now_s <= 60 and for_a_minute == "nodes acknowledge":
                    await volume.bus.publish(ack)

        async def failing(partition: Any) -> Any:
            if 0 < clock.now_s <= 60 and for_a_minute == "the bus is away":
                raise BusUnavailableError("cut off")
            return await offsets(partition)

        clock = Clock()
        monkeypatch.setattr(volume.bus, "offsets", failing)
        await standby.wait_until_no_writer(volume.bus, "default", clock=clock, rng=random.Random(1))
        assert clock.now_s == 0, "a new volume gets its writer at once"
        await volume.bus.publish(ack)
        await standby.wait_until_no_writer(volume.bus, "default", clock=clock, rng=random.Random(1))
        assert WRITER_SILENT_S <= clock.now_s - 60 <= WRITER_SILENT_S + standby.JITTER_S + 2 * standby.POLL_INTERVAL_S


async def test_a_writer_that_was_replaced_waits_and_takes_over_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(zones.SECRET_FILE, str(tmp_path / "secret"))
    silences: asyncio.Queue[None] = asyncio.Queue()
    waits: list[object] = []

    async def until_no_writer(*args: object, **_: object) -> None:
        waits.append(args)
        await silences.get()

    monkeypatch.setattr(standby, "wait_until_no_writer", until_no_writer)
    async with in_process_cluster.open_volume(tmp_path) as volume:
        await volume.start(*placement.NODES, "writer")
        async with volume.client() as client:
            silences.put_nowait(None)
            await client.append([b"first"], timeout_s=HANG_TIMEOUT_S)
            await volume.append_each([b"of another zone"])
            await eventually(lambda: len(waits) == 2, "the writer waits again")
            silences.put_nowait(None)
            assert (await client.append([b"third"], timeout_s=HANG_TIMEOUT_S)).last_lsn == 3
