"""What must hold of a volume, whatever happens to it; looked at after every step of its life."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator

from tests.models.volume.outcomes import ViolationError
from tests.models.volume.world import World
from tests.models.volume.writer import Writer

from sixfold_events.types.volume import VolumeRedoBatch
from sixfold_functions.volume.nodes import disk
from sixfold_functions.volume.protocol.quorum import FOUR_OF_SIX


class Checker:
    """Looks at a world from outside."""

    def __init__(self, world: World) -> None:
        self._world = world
        world.on_acknowledged = self._on_acknowledged
        self.needed_lsn: Callable[[], int] = lambda: 0
        """Records up to here nobody has yet to read."""
        self._acknowledged: dict[int, int] = {}
        """The last LSN of which clients were told, by epoch."""
        self._durable: dict[tuple[str, int], int] = {}
        """By writer and epoch."""
        self.durable_lsn = 0
        """The highest LSN that any writer has known to be durable."""
        self._epoch_starts: dict[int, int] = {}
        """Where each epoch started that was established."""
        self._committed: dict[int, bytes] = {}
        """Records that a node knew to be durable."""
        self.batches: dict[int, VolumeRedoBatch] = {}
        """Those that a node knew to be committed, by their first LSN."""
        self._compared_lsns: dict[str, int] = {}
        """Up to where each node's were compared."""

    def _on_acknowledged(self, writer: Writer, lsn: int, data: bytes) -> None:
        previous = self._world.acknowledged.get(lsn, data)
        if previous != data:
            raise ViolationError("I1", f"LSN {lsn} was acknowledged as {previous!r}, and now as {data!r}")
        epoch = writer.recovery.epoch
        newest = max(self._epoch_starts, default=epoch)
        if newest > epoch and lsn > self._epoch_starts[newest]:
            raise ViolationError(
                "I6", f"{writer.name} acknowledged LSN {lsn}, a newer epoch began at {self._epoch_starts[newest]}"
            )
        self._acknowledged[epoch] = max(lsn, self._acknowledged.get(epoch, 0))

    def durable_record(self, lsn: int) -> bytes | None:
        return self._committed.get(lsn, self._world.acknowledged.get(lsn))

    def check(self, writers: Iterable[Writer]) -> None:
        """Raises ViolationError."""
        for writer in writers:
            self._check_durable(writer)
            if writer.established and writer.recovery.epoch not in self._epoch_starts:
                self._check_epoch_start(writer)
        for node in list(self._world.nodes):
            self._check_committed(node)
            self._check_log_start(node)

    def _check_log_start(self, node: str) -> None:
        storage_node = self._world.nodes.get(node)
        needed_lsn = self.needed_lsn()
        if storage_node is not None and storage_node.compacted_lsn > needed_lsn:
            raise ViolationError(
                "I9",
                f"{node} keeps records above LSN {storage_node.compacted_lsn}, those above {needed_lsn} are needed",
            )

    def _check_durable(self, writer: Writer) -> None:
        key = (writer.name, writer.recovery.epoch)
        lsn = writer.tracker.durable_lsn
        before = self._durable.get(key, 0)
        if lsn < before:
            raise ViolationError("I2", f"{writer.name} has LSN {lsn} durable, it had {before} before")
        if lsn > before:
            self._durable[key] = lsn
            self.durable_lsn = max(self.durable_lsn, lsn)
            nodes = [
                node for node, stored_lsn in self._world.stored[writer.recovery.epoch].items() if stored_lsn >= lsn
            ]
            if not FOUR_OF_SIX.is_write_quorum(nodes, writer.membership.quorum_sets):
                raise ViolationError("I10", f"{writer.name} has LSN {lsn} durable, but only {nodes} have stored it")

    def _check_epoch_start(self, writer: Writer) -> None:
        assert writer.recovery.epoch_start is not None
        epoch = writer.recovery.epoch
        start_lsn = writer.recovery.epoch_start.durable_lsn
        earlier = max((lsn for ack_epoch, lsn in self._acknowledged.items() if ack_epoch < epoch), default=0)
        if start_lsn < earlier:
            raise ViolationError("I2", f"{writer.name} begins at LSN {start_lsn}, LSN {earlier} had been acknowledged")
        self._epoch_starts[epoch] = start_lsn
        self.check_content(writer)

    def check_content(self, writer: Writer) -> None:
        """Raises ViolationError where the volume as this writer has it lacks what clients were told of."""
        durable = writer.durable()
        first_lsn = min(durable, default=0)  # older ones were given up
        missing = {
            lsn: data
            for lsn, data in self._world.acknowledged.items()
            if durable and first_lsn <= lsn <= writer.tracker.durable_lsn and durable.get(lsn) != data
        }
        for lsn, data in missing.items():
            raise ViolationError(
                "I1", f"LSN {lsn} was acknowledged as {data!r}, {writer.name} has {durable.get(lsn)!r}"
            )

    def _check_committed(self, node: str) -> None:
        storage_node = self._world.nodes[node]
        commit_lsn = storage_node.acceptor.commit_lsn
        before = self._compared_lsns.get(node, 0)
        if commit_lsn == before:
            return
        compared_lsn = max(min(before, commit_lsn), storage_node.compacted_lsn)
        for batch in self._records(node, compared_lsn + 1, commit_lsn):
            self.batches.setdefault(batch.first_lsn, batch)
            for number, data in enumerate(batch.payloads, batch.first_lsn):
                if compared_lsn < number <= commit_lsn and self._committed.setdefault(number, data) != data:
                    raise ViolationError("I3", f"{node} has {data!r} for LSN {number}, not {self._committed[number]!r}")
            compared_lsn = batch.first_lsn + len(batch.payloads) - 1
        self._compared_lsns[node] = min(compared_lsn, commit_lsn)

    def _records(self, node: str, first_lsn: int, last_lsn: int) -> Iterator[VolumeRedoBatch]:
        """Read where the node keeps them, without a request and its replies."""
        storage_node = self._world.nodes[node]
        try:
            yield from map(storage_node.read_batch, storage_node.iter_locations(first_lsn, last_lsn))
        except disk.LogDamagedError as damage:
            self._world.broken(node, damage)
