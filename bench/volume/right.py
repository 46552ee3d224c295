"""`restore_right_seconds`, beside the other results: how many seconds of ten minutes are restored as they were.

The volume is a simulated one, so the result does not depend on the machine. Writer, nodes, backup and restore are the
real ones. Each restored state is compared with a plain list of the records.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Iterator
from pathlib import Path

from tests.models.volume.backups import read_payloads
from tests.models.volume.lossy import LossyDisk
from tests.models.volume.world import World
from tests.models.volume.writer import Writer, stabilize
from tests.support.object_store import MemoryStore

from bench.runtime import rounds
from bench.runtime.lab import Lab
from bench.runtime.outcome import Outcome
from sixfold_functions.volume.backup import archive, chain, restore
from sixfold_functions.volume.storage.node import StorageNode

RESULTS = ("restore_right_seconds",)
SECONDS = 600
BEFORE = 30
"""Seconds that a life starts before those that are looked at, so that each of them is promised."""


DAY_MS = 24 * 3_600_000
FOLLOWED_EVERY = 97
"""Seconds after which another writer comes."""
BACKED_UP_EVERY = 5


class SimulatedVolume:
    """A volume, of which the last `window_s` seconds are looked at."""

    def __init__(self, *, window_s: int = 600, seed: int = 7) -> None:
        self.world = World(seed)
        self.rng = random.Random(seed)
        self.writer = Writer(self.world, "w0")
        stabilize(self.world, self.writer)
        self.backup = archive.Archive(MemoryStore(), "default")
        self.backup.refresh()
        self._window_ms = window_s * 1000
        self.model: list[tuple[int, bytes]] = []
        """The plain model: when each record was committed, and what it is."""

    def run_second(self, number: int) -> None:
        """Some appends at moments of their own, or none; now and then another writer comes."""
        started_at_s = self.world.clock.seconds
        if number % FOLLOWED_EVERY == FOLLOWED_EVERY - 1:
            self.writer = Writer(self.world, f"w{number}")
            stabilize(self.world, self.writer)
        for moment in sorted(self.rng.random() for _ in range(self.rng.choice([0, 1, 1, 3]))):
            self.world.clock.seconds = max(started_at_s + moment, self.world.clock.seconds)
            before = len(self.world.acknowledged)
            self.writer.append(self.rng.choice([1, 2, 4]))
            self._deliver_all()
            stamp = int(self.world.clock.seconds * 1000)
            for lsn in range(before + 1, len(self.world.acknowledged) + 1):
                self.model.append((stamp, self.world.acknowledged[lsn]))
        self.world.clock.seconds = max(started_at_s + 1.0, self.world.clock.seconds)
        self.writer.send_heartbeat()
        self._deliver_all()
        if number % BACKED_UP_EVERY == BACKED_UP_EVERY - 1:
            self.back_up()

    def _deliver_all(self) -> None:
        for _ in range(3):
            self.world.deliver_all()
            self.writer.listen()
            self.writer.pump()

    def back_up(self) -> None:
        """Take what is durable, and merge."""
        acks = [node.acceptor.build_acknowledgement() for node in self.world.nodes.values()]
        source = max(acks, key=lambda ack: ack.commit_lsn)
        tail = self.backup.read_tail()
        while tail.last_lsn < source.commit_lsn:
            stored = self.world.batches(source.node, tail.last_lsn + 1, source.commit_lsn)
            self.backup.add(tail.select_next_batches(stored, source.commit_lsn))
            tail = self.backup.read_tail()
        idle_marker = chain.find_latest_idle_marker(acks)
        assert idle_marker is not None
        self.backup.store_idle_marker(idle_marker)
        self.backup.compact(retention_ms=DAY_MS)

    def moments(self) -> list[int]:
        """The seconds of the window, that are promised to be restorable."""
        first_ms = max(self.model[0][0], self.backup.latest_ms - self._window_ms)
        return list(range(-(-first_ms // 1000) * 1000, self.backup.latest_ms, 1000))

    def compare(self, moments: list[int], *, node_every: int = 30) -> Iterator[tuple[int, bool]]:
        """Whether the volume restored at each moment is the one of then; now and then a copy of it is made and read."""
        for number, at_ms in enumerate(moments):
            expected = [data for stamp, data in self.model if stamp <= at_ms]
            right = self.read_at(at_ms) == expected
            if right and number % node_every == 0:
                right = self.read_restored_node(at_ms) == expected
            yield at_ms, right

    def read_at(self, at_ms: int) -> list[bytes]:
        """What the nodes of a new volume get that was restored to then."""
        origin = restore.find_origin(self.backup, at_ms, volume="again")
        batches = restore.to_redo_events(self.backup.read_batches(1, origin.last_lsn), origin)
        return [payload for batch in batches for payload in batch.payloads]

    def read_restored_node(self, at_ms: int) -> list[bytes]:
        """What a copy of a new volume has that was restored to then."""
        origin = restore.find_origin(self.backup, at_ms, volume="again")
        node = StorageNode(LossyDisk(), Path("/again"), volume="again", name="a1", registry=self.world.registry)
        node.open(1)
        for group in restore.read_event_groups(origin, self.backup):
            node.apply_from_peer(*group)
        assert node.acceptor.commit_lsn == origin.last_lsn
        return read_payloads(node)


async def measure_correctness(lab: Lab, broker: int | None) -> Outcome:
    """Of the last ten minutes of a life, the seconds that are right."""
    seconds = await asyncio.to_thread(_simulate)
    outcome = Outcome()
    outcome.add("restore_right_seconds", rounds.figure([float(sum(seconds))]))
    outcome.details["restore_right"] = {"checked_seconds": len(seconds), "wrong_of_records": seconds.count(False)}
    return outcome


def _simulate() -> list[bool]:
    simulation = SimulatedVolume(window_s=SECONDS)
    for number in range(SECONDS + BEFORE):
        simulation.run_second(number)
    return [is_right for _, is_right in simulation.compare(simulation.moments()[-SECONDS:])]
