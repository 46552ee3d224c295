"""A volume inside one process: its services as tasks, on a real embedded bus with real directories, and faults of both."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import functools
import os
import shutil
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

import pytest
import structlog
from rich.console import Console
from tests.support import buses
from tests.support.timeouts import HANG_TIMEOUT_S
from tests.support.waiting import eventually

from sixfold.bus.base import Bus, BusUnavailableError, NewRecord, Position, Record, TopicPartition, TopicSpec
from sixfold.catalog import load_catalog
from sixfold.machine import clock as clocks
from sixfold.process import Process
from sixfold.testing import simulation
from sixfold_functions.volume.cli import status as drawing
from sixfold_functions.volume.client import VolumeClient, VolumeWriter, WriterSettings
from sixfold_functions.volume.nodes.disk import OsFile, get_node_directory
from sixfold_functions.volume.protocol import placement
from sixfold_functions.volume.protocol.retention import ReadPoints
from sixfold_functions.volume.services.storage import run_storage
from sixfold_functions.volume.services.writer import run_writer
from sixfold_functions.volume.storage.node import StorageNode
from sixfold_functions.volume.tracker.status import VolumeState
from sixfold_functions.volume.writer import retention

LONG_TIMEOUTS = WriterSettings(append_timeout_s=60.0, takeover_timeout_s=60.0)


def _create_clock(ahead_s: float = 0.0) -> clocks.Clock:
    return (
        _SkewedClock(ahead_s)
        if simulation.get_loop() is None
        else simulation.VirtualClock(simulation.START_S + ahead_s)
    )


class _SkewedClock(clocks.SystemClock):
    def __init__(self, ahead_s: float) -> None:
        self._ahead_s = ahead_s

    def now(self) -> float:
        return super().now() + self._ahead_s


class InProcessVolume:
    """Services by name: the six copies, and `writer`."""

    def __init__(self, bus: Bus, data_dir: Path, name: str = placement.DEFAULT_VOLUME) -> None:
        self.bus = bus
        self.name = name
        self.data_dir = data_dir
        self.registry = load_catalog().registry
        self.clock = _create_clock()
        self.options: dict[str, str] = {}
        """Further options of the nodes."""
        self.writer_options: dict[str, str] = {}
        self._running: dict[str, tuple[Process, asyncio.Task[None]]] = {}

    def process(self, name: str, options: Mapping[str, str] | None = None) -> Process:
        """The context of a service or a command of this volume."""
        all_options = {"volume": self.name, **(options or {})}
        return Process(
            name=name,
            data_dir=self.data_dir,
            registry=self.registry,
            clock=self.clock,
            bus=self.bus,
            options=all_options,
        )

    async def start(self, *names: str) -> None:
        """Start services; returns once each is ready. Raises what made one end instead."""
        await asyncio.gather(*(self._start(name) for name in names))

    async def _start(self, name: str) -> None:
        ready = asyncio.Event()
        process = self.process(name, self.writer_options if name == "writer" else {"node": name, **self.options})
        process.ready = ready.set
        run = run_writer if name == "writer" else run_storage
        task = asyncio.create_task(run(process), name=name)
        waiting = asyncio.create_task(ready.wait())
        await asyncio.wait([task, waiting], return_when=asyncio.FIRST_COMPLETED)
        waiting.cancel()
        if task.done():
            task.result()  # or it has nothing to do any more
        self._running[name] = process, task

    async def run_to_end(self, name: str) -> None:
        """Run a node until it ends by itself. Raises what made it."""
        await run_storage(self.process(name, {"node": name}))

    async def stop(self, *names: str) -> None:
        """Stop services as a SIGTERM would."""
        for name in names:
            process, task = self._running.pop(name)
            process.stopping.set()
            await asyncio.gather(task, return_exceptions=True)

    def has_finished(self, name: str) -> bool:
        """Whether a service returned by itself, for good."""
        process, task = self._running[name]
        return task.done() and task.exception() is None and process.finished

    async def close(self) -> None:
        await self.stop(*self._running)

    def directory(self, node: str) -> Path:
        return get_node_directory(self.data_dir, self.name, node)

    async def lose(self, node: str) -> None:
        await self.stop(node)
        shutil.rmtree(self.directory(node))

    def writer(self, name: str = "test", settings: WriterSettings | None = None) -> VolumeWriter:
        return VolumeWriter(
            self.bus, registry=self.registry, name=name, volume=self.name, clock=self.clock, settings=settings
        )

    def client(self, ahead_s: float = 0.0) -> VolumeClient:
        """One on a machine whose clock is so far ahead."""
        return VolumeClient(self.bus, registry=self.registry, volume=self.name, clock=_create_clock(ahead_s))

    async def append_each(self, records: Iterable[bytes]) -> None:
        """Each record in an append of its own; returns once all six copies know them to be durable."""
        async with self.writer(settings=LONG_TIMEOUTS) as writer, self.client() as client:
            for record in records:
                last_lsn = await append_everywhere(writer, [record])

            async def is_durable_everywhere() -> bool:
                commit_lsns = [reply.status.commit_lsn for reply in (await client.node_client.request_all()).values()]
                return len(commit_lsns) == len(placement.NODES) and min(commit_lsns) >= last_lsn

            await eventually(is_durable_everywhere, "all know that all is durable", 60.0)

    async def read(self, node: str | None = None, first_lsn: int = 1) -> list[bytes]:
        """All records from one on, of any node or of this one."""
        async with self.client() as client:
            return (await client.read(first_lsn, 1_000, node=node, timeout_s=HANG_TIMEOUT_S)).payloads

    async def status(self, ahead_s: float = 0.0) -> VolumeState:
        """The first state for which all running nodes have responded in time."""

        async def read_complete_state() -> VolumeState | None:
            async with self.client(ahead_s) as client:
                state = await client.status()
            running_names = {name for name, (_, task) in self._running.items() if not task.done()}
            is_complete = all(node.is_responding for node in state.nodes if node.node in running_names)
            return state if is_complete else None

        state = await eventually(read_complete_state, "all running nodes respond")
        assert state is not None
        return state

    async def get_node_state(self, node: str) -> str:
        return next(node_state.state for node_state in (await self.status()).nodes if node_state.node == node)

    async def is_caught_up(self, last_lsn: int) -> bool:
        """Whether all six copies are up and hold everything up to `last_lsn`."""
        return all(node.state == "up" and node.complete_lsn >= last_lsn for node in (await self.status()).nodes)


def render_status(state: VolumeState) -> str:
    """What a person sees, in one line."""
    console = Console(width=400)
    with console.capture() as captured:
        console.print(drawing.render_volume(state))
    return captured.get()


async def append_everywhere(writer: VolumeWriter, records: list[bytes]) -> int:
    """Appends `records`, waits until all six nodes have them, and returns their last LSN.

    A node that gets several batches at once stores them in one frame, and a segment ends only between frames. So a
    test that expects segments of a certain size appends with this function.
    """
    last_lsn = (await writer.append(records)).last_lsn
    await writer.links.flush()

    def is_stored_everywhere() -> bool:
        return sum(ack.complete_lsn >= last_lsn for ack in writer.tracker.acks.values()) == len(placement.NODES)

    await eventually(is_stored_everywhere, "all nodes have the records", 60.0, every_s=0.002)
    return last_lsn


def collect_soon(monkeypatch: pytest.MonkeyPatch, segment_bytes: int) -> None:
    """Have nodes start a new segment after so many bytes, and writers give up what nobody reads after 0.2 s, not 10."""
    init = StorageNode.__init__
    monkeypatch.setattr(init, "__kwdefaults__", {**(init.__kwdefaults__ or {}), "segment_bytes_max": segment_bytes})
    monkeypatch.setattr(retention, "ReadPoints", lambda timeout_s: ReadPoints(0.2))


@contextlib.asynccontextmanager
async def open_volume(data_dir: Path, *specs: TopicSpec, name: str = "default") -> AsyncIterator[InProcessVolume]:
    """A volume whose services do not run yet; `specs` are topics that are made before it makes its own."""
    structlog.configure(logger_factory=structlog.ReturnLoggerFactory())
    async with buses.open_bus(buses.BusLocation("embedded:", data_dir), _create_clock()) as bus:
        await bus.create_topics(specs)
        volume = InProcessVolume(bus, data_dir, name)
        try:
            yield volume
        finally:
            await volume.close()


@contextlib.asynccontextmanager
async def running(data_dir: Path, *specs: TopicSpec, name: str = "default") -> AsyncIterator[InProcessVolume]:
    """A volume whose six copies run."""
    async with open_volume(data_dir, *specs, name=name) as volume:
        await volume.start(*placement.NODES)
        yield volume


def on_virtual_time(test: Callable[[Path], Coroutine[Any, Any, None]]) -> Callable[[Path], None]:
    """Runs a test whose only fixture is `tmp_path` in a simulation, so that its timeouts and counts are exact."""

    @functools.wraps(test)
    def simulate(tmp_path: Path) -> None:
        simulation.run(test(tmp_path))

    return simulate


class FaultyBus:
    """As a cluster whose brokers fail one by one; what it is not asked to break is the real bus."""

    def __init__(self, bus: Bus) -> None:
        self._bus = bus
        self._healthy = asyncio.Event()
        self._healthy.set()
        self._hanging: set[tuple[str, int | None]] = set()
        self.rejected: set[str] = set()
        """Topics whose records are not taken."""
        self._silent: set[TopicPartition] = set()
        self.calls: list[list[int]] = []
        """Partitions of each call of a channel."""

    def __getattr__(self, name: str) -> Any:
        return getattr(self._bus, name)

    def get_socket_path(self, name: str) -> None:
        """As on Kafka, there are no links."""

    def hang(self, topic: str, nodes: Iterable[str]) -> None:
        """The leaders of these nodes' partitions are away: a call with one of them waits for `heal`."""
        self._hanging = {(topic, placement.PARTITION[node]) for node in nodes}
        self._healthy.clear()

    def silence(self, topic: str, nodes: Iterable[str]) -> None:
        """Readers of these nodes' partitions get nothing any more."""
        self._silent = {TopicPartition(topic, placement.PARTITION[node]) for node in nodes}

    def assign(self, partitions: Sequence[TopicPartition], **options: Any) -> Any:
        consumer = self._bus.assign(partitions, **options)
        fetch = consumer.fetch

        async def filtered_fetch(**options: Any) -> dict[TopicPartition, list[Record]]:
            fetched = await fetch(**options)
            return {partition: records for partition, records in fetched.items() if partition not in self._silent}

        consumer.fetch = filtered_fetch  # type: ignore[method-assign]
        return consumer

    def channel(self, partition: TopicPartition, offset: int | None = None) -> Any:
        channel = self._bus.channel(partition, offset)
        store = channel.store
        receive = channel.receive

        async def faulty_store(records: Sequence[NewRecord], partitions: Sequence[int]) -> None:
            topic = records[0].topic
            self.calls.append(list(partitions))
            self._check({topic})
            stuck = [number for number in partitions if (topic, number) in self._hanging]
            if len(stuck) < len(partitions):
                await store(records, [number for number in partitions if number not in stuck])
            if stuck:  # what the other brokers took is stored; the call as a whole is not over
                await self._healthy.wait()
                await store(records, stuck)

        async def filtered_receive(**options: Any) -> list[Record]:
            records = await receive(**options)
            return [] if partition in self._silent else records

        channel.store = faulty_store  # type: ignore[method-assign]
        channel.receive = filtered_receive  # type: ignore[method-assign]
        return channel

    def heal(self) -> None:
        self._hanging = set()
        self._healthy.set()

    async def publish(self, records: Sequence[NewRecord]) -> list[Position]:
        self._check({record.topic for record in records})
        return await self._bus.publish(records)

    def _check(self, topics: set[str]) -> None:
        if rejected := self.rejected & topics:
            raise BusUnavailableError(f"no broker has {', '.join(sorted(rejected))}")


SECTOR_BYTES = 4096


class BadSectors:
    """Of all files of this process."""

    def __init__(self, patch: pytest.MonkeyPatch) -> None:
        self._bad: set[tuple[int, int]] = set()
        """Inode and number of each."""
        read_at = OsFile.read_at
        write_at = OsFile.write_at

        def read(file: OsFile, position: int, size: int) -> bytes:
            if self._bad and self._bad & self._sectors(file, position, min(size, file.size() - position)):
                raise OSError(errno.EIO, os.strerror(errno.EIO))
            return read_at(file, position, size)

        def write(file: OsFile, position: int, data: bytes) -> None:
            write_at(file, position, data)
            self._bad -= self._sectors(file, position, len(data))

        patch.setattr(OsFile, "read_at", read)
        patch.setattr(OsFile, "write_at", write)

    def _sectors(self, file: OsFile, position: int, size: int) -> set[tuple[int, int]]:
        inode = os.fstat(file._descriptor).st_ino
        return {(inode, number) for number in range(position // SECTOR_BYTES, -(-(position + size) // SECTOR_BYTES))}

    def lose(self, path: Path, position: int) -> None:
        """The sector with the byte at `position`."""
        self._bad.add((path.stat().st_ino, position // SECTOR_BYTES))


def get_reader_lsns(points: ReadPoints) -> dict[str, int]:
    """Returns the LSN at which each reader reads."""
    return {name: reader.lsn for name, reader in points._readers.items()}
