"""The gateway with the routes of Git alone: in this process, or as one to be killed.

`python -m tests.cloud.git.local_server DATA_DIR [stuck]` prints its URL and runs until it is killed. With `hang` a
publish never ends, so it can be killed between the move of a ref and its event.
"""

from __future__ import annotations

import asyncio
import contextlib
import sys
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any, cast
from unittest import mock

from tests.support.checkout import ROOT
from tests.support.system import run_gateway

from sixfold.bus import open_bus, reader
from sixfold.bus.base import Bus, TopicPartition, TopicSpec
from sixfold.capability import Capability
from sixfold.network import credentials
from sixfold.process import Process
from sixfold_events.records import cloudevents
from sixfold_events.records.type_registry import TypeRegistry
from sixfold_events.types.git import GitCatalogChanged, GitPushed
from sixfold_events.types.iam import IamCallRecorded
from sixfold_functions.git import routes
from sixfold_functions.git.capability import capability
from sixfold_functions.git.settings import GitSettings
from sixfold_functions.iam.topics import CALLS

TOPIC = TopicSpec(name="git.pushed", partitions=2)


async def hang(records: object) -> None:
    """Instead of a bus's `publish`: never ends."""
    await asyncio.Event().wait()


@contextlib.contextmanager
def replace_publish(bus: Bus, effect: Any) -> Iterator[mock.AsyncMock]:
    """Gives the bus's `publish` the side effect `effect`, except for the audit record that precedes a push."""
    original = bus.publish
    replacement = mock.AsyncMock(side_effect=effect)

    async def publish(records: Any) -> Any:
        return await (original if records[0].topic == CALLS.name else replacement)(records)

    with mock.patch.object(bus, "publish", publish):
        yield replacement


@contextlib.asynccontextmanager
async def serve_capability(process: Process, served_capability: Capability) -> AsyncIterator[str]:
    """The URL of a gateway with one capability, which git's credential helper finds."""
    async with run_gateway(process, [served_capability]) as url:
        (process.data_dir / "gateway.json").write_text(f'{{"url": "{url}"}}')
        yield url


@contextlib.asynccontextmanager
async def serve_git(data_dir: Path, bus: Bus, *, settings: GitSettings | None = None) -> AsyncIterator[str]:
    """The URL of a gateway for Git."""
    process = Process(
        name="gateway",
        data_dir=data_dir,
        registry=TypeRegistry([GitPushed, GitCatalogChanged, IamCallRecorded]),
        bus=bus,
    )
    await bus.create_topics([CALLS])
    credentials.bootstrap(data_dir)
    with mock.patch.object(routes, "GitSettings", return_value=settings or GitSettings()):
        async with serve_capability(process, capability) as url:
            yield url


async def read_pushes(bus: Bus) -> list[tuple[str, GitPushed]]:
    """Every `git.pushed` in the log with its id, in each repository's order."""
    registry = TypeRegistry([GitPushed])
    partitions = [TopicPartition(TOPIC.name, partition) for partition in range(TOPIC.partitions)]
    async with bus.assign(partitions) as consumer:
        batches = reader.read_to_end(consumer, await reader.end_offsets(bus, partitions))
        records = [record async for batch in batches for record in batch]
    events = [cast("GitPushed", registry.decode(record.value, record.headers)) for record in records]
    return [
        (cloudevents.parse_attributes(record.headers).id, event) for record, event in zip(records, events, strict=True)
    ]


async def main(data_dir: Path, publish: Any) -> None:
    async with open_bus(data_dir=data_dir) as bus:
        await bus.create_topics([TOPIC])
        with replace_publish(bus, publish or bus.publish):
            async with serve_git(data_dir, bus) as url:
                sys.stdout.write(f"{url}\n")
                sys.stdout.flush()
                await asyncio.Event().wait()


@contextlib.asynccontextmanager
async def spawn_gateway(data_dir: Path, *options: str) -> AsyncIterator[tuple[str, asyncio.subprocess.Process]]:
    """The gateway as a process of its own: its URL, and the process to kill."""
    child = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "tests.cloud.git.local_server", str(data_dir), *options),
        stdout=asyncio.subprocess.PIPE,
        cwd=ROOT,
    )
    assert child.stdout is not None
    try:
        while not (line := (await child.stdout.readline()).decode()).startswith("http://"):
            assert line, "the gateway ended before it started"
        yield line.strip(), child
    finally:
        if child.returncode is None:
            child.kill()
        await child.communicate()


if __name__ == "__main__":
    asyncio.run(main(Path(sys.argv[1]), hang if "stuck" in sys.argv else None))
