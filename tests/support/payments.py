"""An application that counts payments, for tests of positions on Kafka. It uses only Sixfold's public interface."""

from __future__ import annotations

import asyncio
import contextlib
import re
import shlex
import sys
import uuid
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from pathlib import Path
from types import ModuleType
from typing import Any

from tests.support import waiting

from sixfold.bus import Bus, NewRecord, TopicPartition, TopicSpec, open_bus
from sixfold.process import Process
from sixfold.worker import lifecycle
from sixfold_events.records.type_registry import TypeRegistry

SOURCE = """
import typing
from sixfold import Context, Event, TableSpec, TemporaryError, function

HANDLED, ATTEMPTS, FAILING, TOTALS = [], {{}}, set(), [0]

class Pay(Event, topic="{name}.pay", key="k", format="json"):
    k: str
    n: int

@function(on=Pay, name="{name}", **{options!r})
async def count(event: Pay, ctx: Context) -> None:
    ATTEMPTS.setdefault(event.n, ctx.attempt)
    if event.n in FAILING:
        raise TemporaryError("not yet", delay_s=3600)
    for table in count.shared_tables:
        total = await ctx.table(table).get("total", 0) + 1
        ctx.table(table).put("total", total)
    TOTALS.append(total if count.shared_tables else 0)
    HANDLED.append(event.n)
"""
DEADLINE_S = 20.0


class Payments:
    """A function with its own topic of one partition. `options` are those of `@function`."""

    def __init__(self, url: str, directory: Path, **options: Any) -> None:
        self.name = f"pay-{uuid.uuid4().hex[:8]}"
        self.url = url
        self.partition = TopicPartition(f"{self.name}.pay", 0)
        self.directory = directory / self.name
        self.directory.mkdir()
        self.declare(**options)

    def declare(self, **options: Any) -> None:
        """Replaces the function's code."""
        source = SOURCE.format(name=self.name, options=options)
        (self.directory / "app.py").write_text(source)
        self.app: Any = ModuleType(self.name)
        sys.modules[self.name] = self.app
        exec(source, vars(self.app))

    @property
    def total(self) -> int:
        """The table's row after the last event."""
        return int(self.app.TOTALS[-1])

    def open_bus(self) -> Bus:
        return open_bus(self.url, data_dir=self.directory, threaded=True)

    async def publish(self, numbers: Iterable[int], timestamp_ms: int | None = None) -> None:
        """Publishes events without ids, each with its own key."""
        topic = self.partition.topic
        async with self.open_bus() as bus:
            await bus.create_topics([TopicSpec(name=topic, partitions=1)])
            await bus.publish(
                [NewRecord(topic, b'{"k":"%d","n":%d}' % (n, n), b"%d" % n, timestamp_ms=timestamp_ms) for n in numbers]
            )

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator[asyncio.Task[None]]:
        """Runs the function. The task ends within the block only if the function stops with an error."""
        async with self.open_bus() as bus:
            process = Process(name="test", data_dir=self.directory, registry=TypeRegistry([self.app.Pay]), bus=bus)
            task = asyncio.create_task(lifecycle.run_functions(process, [self.app.count], stopping=process.stopping))
            try:
                yield task
            finally:
                process.stopping.set()
                await asyncio.gather(task, return_exceptions=True)

    async def wait_for(self, number: int) -> None:
        """Waits until the event `number` is handled."""
        await waiting.eventually(lambda: number in self.app.HANDLED, f"{self.name} handles {number}", DEADLINE_S)

    async def wait_for_commit(self, offset: int) -> None:
        async with self.open_bus() as bus:
            await waiting.wait_until_equal(lambda: bus.committed(self.name), {self.partition: offset}, DEADLINE_S)

    async def handle(self, numbers: Sequence[int]) -> None:
        """Publishes events, and runs the function until it has handled the last one."""
        await self.publish(numbers)
        async with self.running():
            await self.wait_for(numbers[-1])

    async def wait_for_error(self, task: asyncio.Task[None], forbidden: int) -> str:
        """Returns the error with which the function stops. Fails as soon as it handles the event `forbidden`."""
        await waiting.eventually(lambda: task.done() or forbidden in self.app.HANDLED, "it stops", DEADLINE_S)
        assert task.done(), f"it continues, and its table has {self.total}"
        return str(task.exception())

    async def repair(self, message: str, ending: str, time: str = "") -> None:
        """Runs the command in an error's `message` that ends with `ending`."""
        (line,) = [line for line in re.findall(r"`sixfold ([^`]+)`", message) if line.endswith(ending)]
        options = ["--bus", self.url, "--data-dir", str(self.directory), "--app", str(self.directory / "app.py")]
        words = shlex.split(line.replace("TIME", time))
        command = await asyncio.create_subprocess_exec(sys.executable, "-m", "sixfold", *options, *words)
        assert await command.wait() == 0

    def select_logs(self, logs: Iterable[Mapping[str, Any]], action: str) -> list[Mapping[str, Any]]:
        return [log for log in logs if log.get("action") == action and log.get("group") == self.name]
