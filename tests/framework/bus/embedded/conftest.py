"""Fixtures for tests of the embedded bus."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest
from tests.framework.bus.embedded.processes import Processes

from sixfold.bus.base import TopicSpec
from sixfold.bus.embedded.bus import EmbeddedBus
from sixfold.machine import clock as clocks


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    return tmp_path / "bus"


@pytest.fixture
async def bus(directory: Path) -> AsyncIterator[EmbeddedBus]:
    """The owner of the log, with a topic `t` of two partitions."""
    async with EmbeddedBus(directory, clock=clocks.SystemClock()) as embedded_bus:
        await embedded_bus.create_topics([TopicSpec(name="t", partitions=2)])
        yield embedded_bus


@pytest.fixture
def processes(directory: Path, tmp_path: Path) -> Iterator[Processes]:
    notes = tmp_path / "notes"
    notes.mkdir()
    process_group = Processes(directory, notes)
    yield process_group
    process_group.close()
