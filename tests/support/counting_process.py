"""A function that counts events in a table, run by `sixfold run` and fed by another Kafka client."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import signal
import sys
from collections.abc import AsyncIterator, Mapping
from pathlib import Path
from typing import Any

from aiokafka import AIOKafkaConsumer, AIOKafkaProducer
from aiokafka.admin import NewTopic
from tests.support import brokers, waiting
from tests.support.timeouts import HANG_TIMEOUT_S

_APP = """
from sixfold import Context, Event, function

class Pay(Event, topic="{input}", key="k", format="json"):
    k: str

class Paid(Event, topic="{input}.paid", key="k", format="json"):
    k: str
    total: int

@function(on=Pay, emits=Paid, name="{name}", tables="totals", delivery="exactly-once")
async def count(pay: Pay, ctx: Context) -> None:
    totals = ctx.table("totals")
    total = await totals.get(pay.k, 0) + 1
    totals.put(pay.k, total)
    ctx.emit(Paid(k=pay.k, total=total))
"""


class CountingProcess:
    """A running `sixfold run`."""

    def __init__(self, process: asyncio.subprocess.Process, directory: Path) -> None:
        self.process = process
        self._directory = directory

    @property
    def log(self) -> str:
        """Its output so far, with each line break and indentation as one space."""
        return " ".join(" ".join(self.lines).split())

    @property
    def lines(self) -> list[str]:
        return (self._directory / "output").read_text().splitlines()

    def is_ready(self) -> bool:
        """What a container's health check finds."""
        return any(self._directory.glob("data/run/*.ready"))

    async def wait_for_log(self, text: str) -> None:
        await waiting.eventually(lambda: text in self.log, f"the log has {text!r}", every_s=0.1)

    async def wait_for_exit(self) -> int | None:
        await waiting.eventually(lambda: self.process.returncode is not None, "the command ends")
        return self.process.returncode


@contextlib.asynccontextmanager
async def run_counting(
    directory: Path, bootstrap: str, name: str, topic: str, *options: str, settings: Mapping[str, object] | None = None
) -> AsyncIterator[CountingProcess]:
    """Runs the function `name` on `topic`. `settings` has variables by their name after `SIXFOLD_KAFKA_`."""
    await asyncio.to_thread(directory.mkdir, exist_ok=True)
    (directory / "app.py").write_text(_APP.format(name=name, input=topic))
    environment = {key: value for key, value in os.environ.items() if not key.startswith("SIXFOLD_")}
    environment |= {f"SIXFOLD_KAFKA_{key}": str(value) for key, value in (settings or {}).items()}
    command = ["-m", "sixfold", "--data-dir", "data", "--bus", f"kafka://{bootstrap}", "run", "app.py", *options]
    with (directory / "output").open("w") as output:
        process = await asyncio.create_subprocess_exec(
            sys.executable, *command, cwd=directory, env=environment, stdout=output, stderr=output, process_group=0
        )
    counting = CountingProcess(process, directory)
    try:
        yield counting
    except BaseException as error:
        error.add_note("\n".join([f"{len(counting.lines)} lines of output, which end with:", *counting.lines[-25:]]))
        raise
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        await process.wait()


async def create_topics(client_options: Mapping[str, Any], topic: str) -> None:
    async with brokers.administrator(**client_options) as admin:
        await brokers.create_topics(admin, [NewTopic(name, 1, 1) for name in (topic, f"{topic}.paid")])


async def pay(client_options: Mapping[str, Any], topic: str, count: int = 1) -> None:
    async with AIOKafkaProducer(**client_options) as producer:
        for _ in range(count):
            await producer.send_and_wait(topic, b'{"k": "a"}', b"a")


async def read_totals(client_options: Mapping[str, Any], topic: str, count: int) -> list[int]:
    """The totals in the first `count` events that the function has emitted."""
    consumer = AIOKafkaConsumer(
        f"{topic}.paid", auto_offset_reset="earliest", isolation_level="read_committed", **client_options
    )
    async with consumer, asyncio.timeout(HANG_TIMEOUT_S):
        return [json.loads((await consumer.getone()).value)["total"] for _ in range(count)]
