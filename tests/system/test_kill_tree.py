"""kill -9 of the whole system, again and again: nothing acknowledged is missing, nothing is repaired by hand.

Each writer dies in the same moment as the system. So the next `sixfold up` is the first to open what was left: no
client that survived has replayed its own writes or closed the log.
"""

from __future__ import annotations

import asyncio
import os
import random
import signal
import sys
from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path

import msgspec
import pytest
from examples.demo import system
from tests.support import leftovers, writer
from tests.support.checkout import ROOT
from tests.support.tree import ProcessTree
from tests.support.waiting import eventually

from sixfold.bus import EARLIEST, Bus, TopicPartition, open_bus, reader
from sixfold.catalog import load_catalog
from sixfold_functions.volume.client import VolumeClient

KILLS = int(os.environ.get("SIXFOLD_TEST_KILLS", "6"))
"""Each costs a start of the whole system; twenty and more are for changes to what is stored, or how."""
WRITERS = ("publish", "append", "watch")
ROUND_NUMBERS = 100_000_000


@dataclass
class Acknowledged:
    """What the system said that it holds."""

    records: dict[tuple[int, int], int] = field(default_factory=dict)
    """Numbers by (partition, offset) on the topic, and by (-1, LSN) in the volume."""
    committed: dict[TopicPartition, int] = field(default_factory=dict)

    def add_lines(self, lines: list[bytes]) -> None:
        """Take in what a writer said; a number or a place never comes twice."""
        for line in lines:
            message = msgspec.json.decode(line, type=writer.Written | writer.Committed)
            if isinstance(message, writer.Committed):
                self.advance({TopicPartition(topic, number): offset for topic, number, offset in message.offsets})
            else:
                place = (message.partition, message.place)
                assert place not in self.records, f"{place} was acknowledged twice"
                self.records[place] = message.number

    def advance(self, committed: dict[TopicPartition, int]) -> None:
        """Take in committed offsets; they never go back."""
        back = {tp: (at, committed.get(tp)) for tp, at in self.committed.items() if committed.get(tp, -1) < at}
        assert not back, f"committed offsets went back, from and to: {back}"
        self.committed = committed


async def start_writer(data_dir: Path, kind: str, first: int, output_path: Path) -> asyncio.subprocess.Process:
    """Returns after its first acknowledgement. It writes them to a file, which holds them whatever becomes of it."""
    command = [sys.executable, "-m", "tests.support.writer", str(data_dir), kind, str(first)]
    with output_path.open("wb") as out:
        process = await asyncio.create_subprocess_exec(*command, cwd=ROOT, stdout=out)
    await eventually(lambda: output_path.stat().st_size or process.returncode is not None, f"an answer to {kind}", 60)
    return process


async def check(bus: Bus, client: VolumeClient, acknowledged: Acknowledged) -> None:
    """Everything acknowledged is there, byte for byte, where it was said to be."""
    acknowledged.advance(await bus.committed(writer.GROUP))
    stored: dict[tuple[int, int], bytes | None] = {}
    if writer.TOPIC.name in await bus.topics():
        partitions = [TopicPartition(writer.TOPIC.name, number) for number in range(writer.TOPIC.partitions)]
        async with bus.assign(partitions, start=EARLIEST) as consumer:
            async for records in reader.read_to_end(consumer, await reader.end_offsets(bus, partitions)):
                stored.update(((record.partition, record.offset), record.value) for record in records)
    lsn = 1
    while payloads := (await client.read(lsn, 5000)).payloads:
        stored.update(((-1, lsn + index), payload) for index, payload in enumerate(payloads))
        lsn += len(payloads)
    lost = {at: number for at, number in acknowledged.records.items() if stored.get(at) != writer.payload(number)}
    assert not lost, f"{len(lost)} records acknowledged, but not there: {dict(list(lost.items())[:5])}"
    counts = Counter((partition == -1, payload) for (partition, _), payload in stored.items())
    twice = [at for at, number in acknowledged.records.items() if counts[at[0] == -1, writer.payload(number)] != 1]
    assert not twice, f"{len(twice)} records are there more than once: {twice[:5]}"


async def start_and_check(tree: ProcessTree, acknowledged: Acknowledged) -> None:
    """`sixfold up` comes back by itself, and has everything."""
    await tree.start()
    registry = load_catalog().registry
    async with open_bus(data_dir=tree.data_dir) as bus, VolumeClient(bus, registry=registry) as client:
        await check(bus, client, acknowledged)


@pytest.mark.slow
@pytest.mark.timeout(1200)
@pytest.mark.integrity
async def test_a_killed_tree_comes_back_with_everything_that_it_acknowledged(tmp_path: Path) -> None:
    rng = random.Random(20141112)
    tree = ProcessTree(tmp_path / "data")
    acknowledged = Acknowledged()
    try:
        for kill in range(KILLS):
            await start_and_check(tree, acknowledged)
            starts = (start_writer(tree.data_dir, kind, kill * ROUND_NUMBERS, tmp_path / kind) for kind in WRITERS)
            writers = await asyncio.gather(*starts)
            await asyncio.sleep(rng.uniform(0.05, 1.5))  # the moment of the kill is the seed's, not a condition
            await tree.kill(*(writer_process.pid for writer_process in writers))
            for kind, writer_process in zip(WRITERS, writers, strict=True):
                assert await writer_process.wait() == -signal.SIGKILL, f"{kind} ended by itself"
                acknowledged.add_lines((tmp_path / kind).read_bytes().split(b"\n")[:-1])
            await eventually(lambda: not leftovers.find_file_holders(tree.data_dir), "nobody holds the directory open")
        await start_and_check(tree, acknowledged)
        assert await tree.stop() == 0
    finally:
        system.kill_processes(leftovers.find_processes(tree.data_dir))  # where the test fails
    appended = sum(partition == -1 for partition, _ in acknowledged.records)
    published = len(acknowledged.records) - appended
    assert min(appended, published) > KILLS, f"only {published} records published and {appended} appended"
    assert acknowledged.committed, "no function committed anything"
