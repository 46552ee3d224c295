"""Fixtures of the tests on a real Kafka."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Iterable, Iterator
from pathlib import Path
from unittest import mock

import pytest
from tests.support import buses, naming

from sixfold import Event
from sixfold.bus.base import Bus
from sixfold.bus.kafka.client.raw_protocol import ProduceRequest, ProduceResponse
from sixfold.declaration.functions import AnyFunction
from sixfold.errors import DeclarationError
from sixfold.process import Process
from sixfold.worker import lifecycle
from sixfold_events.records.type_registry import TypeRegistry


@contextlib.asynccontextmanager
async def working(
    bus: Bus, data_dir: Path, *functions: AnyFunction, events: Iterable[type[Event]]
) -> AsyncIterator[asyncio.Task[None]]:
    """Runs functions in this process. The task ends within the block only with an error."""
    process = Process(name="test", data_dir=data_dir, registry=TypeRegistry(events), bus=bus)
    task = asyncio.create_task(lifecycle.run_functions(process, functions, stopping=process.stopping))
    try:
        yield task
    finally:
        process.stopping.set()
        with contextlib.suppress(DeclarationError):  # a test may wait for it
            await task


@contextlib.contextmanager
def lose_produce_responses(count: float) -> Iterator[list[ProduceResponse]]:
    """Breaks the connection in place of each of the next `count` responses to Produce. Yields the lost ones."""
    lost: list[ProduceResponse] = []
    decode = ProduceRequest.decode_response

    def lose(data: memoryview) -> ProduceResponse:
        if len(lost) >= count:
            return decode(data)
        lost.append(decode(data))
        raise ConnectionResetError

    with mock.patch.object(ProduceRequest, "decode_response", staticmethod(lose)):
        yield lost


@pytest.fixture
def cluster(kafka_bootstrap: str, tmp_path: Path) -> buses.BusLocation:
    return buses.BusLocation(f"kafka://{kafka_bootstrap}", tmp_path)


@pytest.fixture
async def kafka(cluster: buses.BusLocation, names: naming.Names) -> AsyncIterator[Bus]:
    async with buses.open_bus(cluster) as bus:
        yield bus
        await names.delete_all(cluster)
