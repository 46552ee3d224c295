"""The host applies the limits, and reports them."""

from __future__ import annotations

import os

import pytest
from msgspec.structs import replace
from tests.cloud.serverless.hosts import Host
from tests.support.records import read_all
from tests.support.waiting import collect, eventually

from sixfold.bus.base import NewRecord, TopicPartition, TopicSpec
from sixfold_functions.serverless import launch
from sixfold_functions.serverless.host import checks
from sixfold_functions.serverless.model import Configuration, Declaration

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("bus_location", ["embedded"], indirect=True)]

SOURCE = """
import time
from sixfold import Context, Event, Retry, function

class Asked(Event, topic="asked", format="json"):
    size_mb: int

class Done(Event, topic="done", format="json"):
    size_mb: int

def fill(size_mb):
    data = b"x" * (size_mb << 20)
    time.sleep(0.6 if size_mb < 128 else 100)

{prelude}

@function(on=Asked, emits=Done, retry=Retry(attempts_max=2), ordering="partition")
def work(event: Asked, ctx: Context) -> None:
    fill(event.size_mb)
    ctx.emit(Done(size_mb=event.size_mb))
"""
WORK = [Declaration(name="work", topics=("asked",))]
LIMIT = Configuration(memory_mb=128)


async def test_an_event_that_exceeds_the_memory_limit_becomes_a_dead_letter(host: Host) -> None:
    bus = host.process.require_bus()
    await bus.create_topics([TopicSpec(name=name, partitions=1) for name in ("asked", "done")])
    await host.release(await host.publish_version(SOURCE.format(prelude=""), WORK, configuration=LIMIT))
    await bus.publish([NewRecord("asked", b'{"size_mb":%d}' % size_mb) for size_mb in (140, 60)])
    async with bus.assign([TopicPartition("done", 0)]) as consumer:
        assert [record.value for record in await collect(consumer, 1)] == [b'{"size_mb":60}']
    assert [record.value for record in await read_all(bus, "work.dlq")] == [b'{"size_mb":140}']
    status = await host.wait_for("work", lambda status: status.workers[0].crashes == 2)
    assert status.workers[0].reason == "exceeded its memory limit of 128 MB"


async def test_an_import_that_exceeds_the_memory_limit_fails_the_check_and_the_start(host: Host) -> None:
    version = await host.publish_version(SOURCE.format(prelude="fill(140)"), WORK, configuration=LIMIT)
    checked = await checks.check(host.process, replace(version, declarations=()), None)
    assert checked.results[-1].problems == ("the process has exceeded its memory limit of 128 MB",)
    await host.move_alias(version)
    reason = "the import has exceeded its memory limit of 128 MB"
    await host.wait_for("work", lambda status: any(reason in worker.reason for worker in status.workers))


WRITE_FILES = """
import os, pathlib, tempfile
tempfile.gettempdir()

def fill(size_mb):
    directory = {1: tempfile.gettempdir(), 2: pathlib.Path.home(), 3: os.environ["SIXFOLD_DATA_DIR"]}[size_mb]
    with open(f"{directory}/large", "wb") as file:
        os.posix_fallocate(file.fileno(), 0, 513 << 20)
    time.sleep(100)
"""


async def test_temporary_files_are_limited_and_end_with_their_worker(host: Host) -> None:
    bus = host.process.require_bus()
    launches = host.process.data_dir / launch.LAUNCHES
    await bus.create_topics([TopicSpec(name=name, partitions=1) for name in ("asked", "done")])
    source = SOURCE.format(prelude=WRITE_FILES).replace("attempts_max=2", "attempts_max=1")
    await host.release(await host.publish_version(source, WORK))

    async def fill(number: int, description: str) -> None:
        await bus.publish([NewRecord("asked", b'{"size_mb":%d}' % number)])
        await host.wait_for("work", lambda status: f"512 MB for {description}" in status.workers[0].reason)

    for number, description in enumerate(("its temporary files", "the /tmp and home directory"), 1):
        await fill(number, description)
        await eventually(lambda: not any("large" in names for _, _, names in os.walk(launches)), "the file is deleted")
    await fill(3, "its data directory")
    for path in (host.process.data_dir / launch.DATA).glob("*/large"):
        path.unlink()
