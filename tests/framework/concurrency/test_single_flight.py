"""Callers that wait for the same work share its failure, and do not repeat it one after the other."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from sixfold.bus import open_bus
from sixfold.bus.base import BusUnavailableError
from sixfold.process import Process
from sixfold_events.records.type_registry import TypeRegistry


@pytest.mark.parametrize("work", ["resource", "view"])
async def test_waiting_callers_share_a_failure_and_a_later_caller_tries_again(
    work: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    attempts = []

    async def fail(argument: object) -> None:
        attempts.append(argument)
        await asyncio.sleep(0)
        raise BusUnavailableError("no broker responds")

    async with open_bus("embedded:", data_dir=tmp_path) as bus:
        process = Process(name="test", data_dir=tmp_path, registry=TypeRegistry(), bus=bus)
        monkeypatch.setattr(bus, "offsets", fail)
        view = process.create_topic_view("topic", lambda event: None)
        for count in (1, 2):
            calls = [process.resources.get(fail) if work == "resource" else view.catch_up() for _ in range(20)]
            outcomes = await asyncio.gather(*calls, return_exceptions=True)
            assert ({type(outcome) for outcome in outcomes}, len(attempts)) == ({BusUnavailableError}, count)
