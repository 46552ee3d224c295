"""An application that tests release on either platform, through the command `sixfold` and the bus."""

from __future__ import annotations

import asyncio
import collections
import contextlib
import json
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Protocol

import msgspec
from anyio.from_thread import BlockingPortal, start_blocking_portal
from tests.framework.cli.commands import Sixfold
from tests.support.records import read_all
from tests.support.waiting import eventually_sync

from sixfold.bus import open_bus
from sixfold.bus.base import Bus, NewRecord, TopicSpec
from sixfold.bus.partitioner import select_partition

PARTITIONS = 3
KEYS = [next(key for key in "abcdefghij" if select_partition(key.encode(), PARTITIONS) == n) for n in range(PARTITIONS)]
"""One for each partition."""
IDLE_SETTINGS = {"SIXFOLD_IDLE_TIMEOUT_S": "2"}
MANY_ATTEMPTS = "retry=Retry(attempts_max=999, backoff_max_s=2)"
"""For a broken version, so that no event becomes a dead letter however long the release takes."""
DEADLINE_S = 240.0
POLL_S = 0.5

EVENTS = """
import asyncio, os
from sixfold import Context, Event, PermanentError, Retry, Run, function, workflow

class Added(Event, topic="{name}.added", key="key", format="json"):
    key: str
    sequence: int

class Counted(Event, topic="{name}.counted", key="key", format="json"):
    key: str
    sequence: int
    total: int
    label: str
"""
COUNTER = """
@function(
    name="{name}-count", on=Added, emits=Counted, tables="totals", delivery="exactly-once", workers={workers}, {options}
)
async def count(added: Added, ctx: Context) -> None:
    label = "{label}"
    {statement}
    total = await ctx.table("totals").get(added.key, 0) + 1
    ctx.table("totals").put(added.key, total)
    ctx.emit(Counted(key=added.key, sequence=added.sequence, total=total, label=label))
"""


class Counted(msgspec.Struct):
    key: str
    sequence: int
    total: int
    label: str


class Command(Sixfold):
    """`sixfold` on one bus. A system that it starts has `IDLE_SETTINGS`."""

    def __init__(self, data_dir: Path, bus_url: str) -> None:
        super().__init__(data_dir)
        self.bus_url = bus_url

    @property
    def environment(self) -> dict[str, str]:
        return super().environment | IDLE_SETTINGS

    def run(self, *args: str, text: str = "") -> subprocess.CompletedProcess[str]:
        return super().run("--bus", self.bus_url, *args, text=text)


class Driver(Protocol):
    """What tests do differently on each platform."""

    sixfold: Command
    host: str
    """The address at which workers reach a server of the test."""

    def package(self, application: str, source: str) -> list[str]:
        """Returns the arguments with which `sixfold release` releases the module `source`."""

    def list_workers(self, application: str) -> list[str]:
        """Returns the processes or pods of the workers of an application that still exist."""


class Application:
    """Its function counts the events of each key. Each partition has one key."""

    def __init__(self, driver: Driver, name: str, portal: BlockingPortal, bus: Bus) -> None:
        self.name = name
        self.function = f"{name}-count"
        self.sixfold = driver.sixfold
        self.host = driver.host
        self.bus = bus
        self.portal = portal
        """Runs the coroutines of `bus` in another thread, because commands start an event loop in this one."""
        self._driver = driver
        self._rounds = 0

    def format_source(
        self, label: str, statement: str = "pass", workers: tuple[int, int] = (1, 1), options: str = ""
    ) -> str:
        """Returns a version whose results have `label`, and whose handler first runs `statement`."""
        return (EVENTS + COUNTER).format(
            name=self.name, label=label, statement=statement, workers=workers, options=options
        )

    def release(self, source: str, *options: str, code: int = 0) -> Any:
        return self.call("release", *self._driver.package(self.name, source), *options, code=code)

    def call(self, *args: str, code: int = 0) -> Any:
        """Returns the JSON of a command that must exit with `code`."""
        result = self.sixfold.run(*args, "--json")
        assert result.returncode == code, f"{args}: {result.returncode}\n{result.stdout}\n{result.stderr}"
        return json.loads(result.stdout)

    def describe(self) -> Any:
        return self.call("releases", "show", self.name)

    def list_workers(self) -> list[str]:
        return self._driver.list_workers(self.name)

    def list_members(self) -> list[str]:
        return self.portal.call(self.bus.list_members, self.function)

    def publish(self, topic: str, key: str, **fields: object) -> None:
        value = json.dumps({"key": key, **fields}).encode()
        record = NewRecord(f"{self.name}.{topic}", value, key=key.encode())
        self.portal.call(self.bus.publish, [record])

    def add_round(self) -> None:
        """Publishes one event in each partition."""
        self._rounds += 1
        for key in KEYS:
            self.publish("added", key, sequence=self._rounds)

    def wait_for_results(self, count: int) -> list[Counted]:
        def read() -> list[Counted]:
            records = self.portal.call(read_all, self.bus, f"{self.name}.counted")
            results = [msgspec.json.decode(record.value or b"", type=Counted) for record in records]
            return results if len(results) >= count else []

        return eventually_sync(read, f"{self.name} has {count} results", DEADLINE_S, every_s=POLL_S)

    def read_labels(self) -> list[str]:
        """Returns the label of each partition's last result. Each event must have been counted once, and in order."""
        by_key = collections.defaultdict(list)
        for result in self.wait_for_results(self._rounds * PARTITIONS):
            by_key[result.key].append(result)
        expected = [(number, number) for number in range(1, self._rounds + 1)]
        for results in by_key.values():
            assert [(result.sequence, result.total) for result in results] == expected
        return [by_key[key][-1].label for key in KEYS]

    def probe(self) -> list[str]:
        """Returns the label of the version that handles each partition now."""
        self.add_round()
        return self.read_labels()

    def wait_for_labels(self, labels: list[str]) -> None:
        eventually_sync(lambda: self.probe() == labels, f"the partitions have {labels}", DEADLINE_S, every_s=POLL_S)

    def wait_until_asleep(self) -> None:
        def is_asleep() -> bool:
            return all(function["sleep"] for function in self.describe()["functions"]) and not self.list_workers()

        eventually_sync(is_asleep, "the functions sleep", DEADLINE_S, every_s=2 * POLL_S)

    def has_crashed(self) -> bool:
        return any(worker["crashes"] for function in self.describe()["functions"] for worker in function["workers"])

    def wait_for_end(self) -> Any:
        """Returns the last release, when it has ended."""

        def find() -> Any:
            release = self.describe()["releases"][0]
            return release if release["finished_at_ms"] else None

        return eventually_sync(find, "the release has ended", DEADLINE_S, every_s=2 * POLL_S)

    def start_canary(self, source: str, *options: str) -> int:
        """Returns the partition of a canary that lasts an hour, when its workers are ready."""
        self.release(source, "--canary", "1h", "--no-wait", *options)

        def is_ready() -> bool:
            release = self.describe()["releases"][0]
            assert release["finished_at_ms"] is None, release
            return release["canary_ends_at_ms"] is not None

        eventually_sync(is_ready, "the canary is ready", DEADLINE_S, every_s=2 * POLL_S)
        [alias] = self.describe()["aliases"]
        [partition] = alias["canary"]["partitions"]
        return int(partition)

    @contextlib.contextmanager
    def under_load(self, add: Callable[[], None] | None = None) -> Iterator[None]:
        """Publishes a round of events each second during the block, or calls `add` instead."""
        stopping = asyncio.Event()

        async def publish() -> None:
            while not stopping.is_set():
                await asyncio.to_thread(add or self.add_round)
                await asyncio.sleep(1)

        publishing = self.portal.start_task_soon(publish)
        try:
            yield
        finally:
            self.portal.call(stopping.set)
            publishing.result()

    def delete(self) -> None:
        """Deletes the application if it exists, and waits until its workers have ended."""
        if self.name in [entry["application"]["name"] for entry in self.call("releases", "list")]:
            if self.describe()["releases"][0]["finished_at_ms"] is None:
                self.sixfold.run("releases", "rollback", self.name)
            self.call("releases", "delete", self.name, "--yes")
        eventually_sync(lambda: not self.list_workers(), "no worker is left", DEADLINE_S, every_s=POLL_S)


@contextlib.contextmanager
def open_application(driver: Driver, name: str) -> Iterator[Application]:
    """Yields an application that has its topics, but no version. It is deleted after the block."""
    sixfold = driver.sixfold
    with (
        start_blocking_portal() as portal,
        portal.wrap_async_context_manager(open_bus(sixfold.bus_url, data_dir=sixfold.data_dir)) as bus,
    ):
        topics = [
            TopicSpec(name=f"{name}.{topic}", partitions=PARTITIONS) for topic in ("added", "counted", "approved")
        ]
        portal.call(bus.create_topics, topics)
        application = Application(driver, name, portal, bus)
        try:
            yield application
        finally:
            application.delete()


def list_labels(stable: str, canary: str = "", partition: int | None = None) -> list[str]:
    """Returns the expected result of `Application.probe`."""
    return [canary if number == partition else stable for number in range(PARTITIONS)]
