"""Functions and services refuse topics that lose the records which they need."""

from __future__ import annotations

import asyncio
import dataclasses
from pathlib import Path

import msgspec
import pytest
from tests.framework.sample_events import Order
from tests.support import waiting

from sixfold import Context, function
from sixfold.bus import Cleanup, open_bus
from sixfold.catalog import load_catalog
from sixfold.process import Process
from sixfold.topics.checks import UnsafeTopicError
from sixfold.worker import lifecycle
from sixfold.worker.control.settings import DEFAULT
from sixfold_events.records.type_registry import TypeRegistry

CATALOG = load_catalog(only=["kms"])
READS = [*CATALOG.function("kms.serve").reads, *CATALOG.function("kms.archive").reads]


@function(name="f", on=Order, reads=READS)
async def read_state(event: Order, ctx: Context) -> None: ...


@pytest.mark.parametrize(
    ("topic", "cleanup"),
    [
        ("system.schemas", Cleanup.DELETE),
        ("iam.directory", Cleanup.DELETE),
        ("kms.keys", Cleanup.COMPACT_DELETE),
        ("kms.audit", Cleanup.DELETE),
        ("f.dlq", Cleanup.COMPACT),
    ],
)
async def test_a_running_function_stops_when_a_topic_starts_to_lose_records(
    tmp_path: Path, topic: str, cleanup: Cleanup
) -> None:
    async with open_bus("embedded:", data_dir=tmp_path) as bus:
        process = Process(name="test", data_dir=tmp_path, registry=TypeRegistry([Order]), bus=bus)
        running = await process.resources.get(lifecycle.RunningFunctions)
        settings = dataclasses.replace(DEFAULT, topics_s=0.01)
        declared = CATALOG.topic_settings.values()
        task = asyncio.create_task(
            lifecycle.run_functions(
                process, [read_state], stopping=process.stopping, topics=declared, settings=settings
            )
        )
        await waiting.eventually(lambda: any(run.worker and run.worker._joined for run in running._runners), "it runs")
        spec = (await bus.topics([topic]))[topic]
        await bus.alter_topic(msgspec.structs.replace(spec, cleanup=cleanup, retention_ms=3_600_000))
        await waiting.eventually(task.done, "it stops")
        with pytest.raises(UnsafeTopicError, match=f"topic {topic} loses records .* topics apply"):
            await task


def test_the_system_does_not_start_if_the_state_of_a_service_is_not_compacted() -> None:
    existing = {spec.name: spec for spec in CATALOG.topics}
    assert CATALOG.list_topics_to_create(existing) == []
    existing["kms.keys"] = msgspec.structs.replace(existing["kms.keys"], cleanup=Cleanup.DELETE, retention_ms=1000)
    with pytest.raises(UnsafeTopicError, match=r"kms\.keys .* topics apply --all"):
        CATALOG.list_topics_to_create(existing)
