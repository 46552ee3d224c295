"""Fixtures for tests of the embedded bus."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest
from tests.runtime.bus.embedded.processes import Processes

from sixfold import clock as clocks
from sixfold.bus.base import TopicSpec
from sixfold.bus.embedded.bus import EmbeddedBus


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    return tmp_path / "bus"


@pytest.fixture
async def bus(folder: Path) -> AsyncIterator[EmbeddedBus]:
    """The owner of the log, with a topic `t` of two partitions."""
    async with EmbeddedBus(folder, clock=clocks.SystemClock()) as opened:
        await opened.create_topics([TopicSpec(name="t", partitions=2)])
        yield opened


@pytest.fixture
def processes(folder: Path, tmp_path: Path) -> Iterator[Processes]:
    notes = tmp_path / "notes"
    notes.mkdir()
    started = Processes(folder, notes)
    yield started
    started.close()
