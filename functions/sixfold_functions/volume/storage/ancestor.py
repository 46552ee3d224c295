"""Reads the records that a cloned volume inherits from its source volume. They stay in the source's backup."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Protocol

from sixfold import errors
from sixfold_events.formats import avro
from sixfold_events.types.volume import VolumeReadRequested, VolumeRedoBatch, VolumeRestored
from sixfold_functions.volume.nodes import disk
from sixfold_functions.volume.protocol.acceptor import Acceptor
from sixfold_functions.volume.protocol.log import LogEnd
from sixfold_functions.volume.storage import index, segment_log


class AncestorMismatchError(errors.SixfoldError):
    """The volume was restored from a backup, but this storage node's log was not created from that backup."""


class AncestorReader(Protocol):
    """Reads the records that a clone shares with its source volume, from that volume's backup."""

    def between(self, first_lsn: int, last_lsn: int) -> Iterator[VolumeRedoBatch]:
        """Yields the batches that have records from `first_lsn` to `last_lsn`, in order. Raises LogDamagedError."""

    def prepare(self, first_lsn: int) -> None:
        """Caches enough records from `first_lsn` on for one reply, so that the method `between` need not wait.

        This call blocks, so run it in a thread.
        """


def is_shared(location: index.BatchLocation) -> bool:
    """Whether a cloned volume reads the batch at `location` from its source volume's backup, not from the node's disk.

    For such a batch, the segment number in `location` is 0, and the position is the batch's first LSN.
    """
    return not location.frame.segment


class AncestorLog:
    """Gives a storage node of a cloned volume access to the records from before the clone was made.

    These records are not on the node's disk. They are read from the backup of the source volume.
    """

    def __init__(self, get_acceptor: Callable[[], Acceptor[index.BatchLocation]], directory: Path, label: str) -> None:
        self._get_acceptor = get_acceptor
        self._directory = directory
        self._label = label
        self.reader: AncestorReader | None = None
        """Reads the shared records. It must be set before the node replies to reads."""

    @property
    def origin(self) -> VolumeRestored | None:
        """The event that names the source volume and its backup, if the volume is a clone; else None."""
        origin = self._get_acceptor().origin
        return origin if origin is not None and origin.shared else None

    @property
    def last_lsn(self) -> int:
        """Last LSN that this clone reads from the backup of its source volume; 0 if the volume is not a clone."""
        return self.origin.last_lsn if self.origin is not None else 0

    @property
    def start(self) -> LogEnd:
        """Log position just before the first record that this clone reads from the backup of its source volume.

        If there were earlier records, the clone gets their state from a snapshot.
        """
        if self.origin is None:
            return LogEnd()
        lsn = self.origin.first_lsn - 1
        epoch = self.origin.first_backlink_epoch
        return LogEnd(lsn, epoch, lsn, epoch)

    async def prepare(self, request: VolumeReadRequested) -> None:
        """Loads the requested records from the backup of the volume that this one was cloned from, if it has them.

        Loading runs in a thread, so that the node does not block on the object store when it builds the reply.
        """
        if self.reader is not None and request.count and request.from_lsn <= self.last_lsn:
            await asyncio.to_thread(self.reader.prepare, request.from_lsn)

    def iter_locations(self, first_lsn: int, last_lsn: int) -> Iterator[index.BatchLocation]:
        """Yields a reference to each batch from `first_lsn` to `last_lsn` that is in the source volume's backup.

        The method `read_batch` reads the batch for such a reference. Raises LogDamagedError.
        """
        first_lsn = max(first_lsn, self.start.last_lsn + 1)
        last_lsn = min(last_lsn, self.last_lsn)
        if first_lsn <= last_lsn:
            for event in self._read_between(first_lsn, last_lsn):
                yield index.BatchLocation(segment_log.FrameLocation(0, event.first_lsn), 0)

    def read_batch(self, location: index.BatchLocation) -> VolumeRedoBatch:
        """Reads the batch that `location` refers to from the source volume's backup. Raises LogDamagedError."""
        return next(self._read_between(location.frame.position, location.frame.position))

    def encode(self, event: VolumeRedoBatch) -> bytes:
        """Encodes a batch from before the volume was cloned. The format is Avro, as in this node's own log."""
        return avro.codec(VolumeRedoBatch).encode(event)

    def _read_between(self, first_lsn: int, last_lsn: int) -> Iterator[VolumeRedoBatch]:
        if self.reader is None:
            raise disk.LogDamagedError(
                f"{self._label}: cannot read the records that it shares with another volume yet; try again"
            )
        return self.reader.between(first_lsn, last_lsn)

    def check(self, event: VolumeRestored) -> None:
        """Checks that the node's log was created from the backup that `event` names.

        `event` is the first record of the node's partition. Raises AncestorMismatchError if the log was created from
        another backup or before the volume was restored.
        """
        acceptor = self._get_acceptor()
        if not acceptor.epoch:
            raise AncestorMismatchError(
                f"{self._label}: the volume was restored from {event.url} after this node had started; restart the node"
            )
        if acceptor.origin is None and acceptor.epoch < event.epoch:
            raise AncestorMismatchError(
                f"{self._label}: the volume was restored from {event.url}, but {self._directory} is from the time "
                "before; move the directory away and start the node again, which creates a new log"
            )
        if acceptor.origin is not None and acceptor.origin.epoch != event.epoch:
            raise AncestorMismatchError(
                f"{self._label}: the volume begins with {event.source} at LSN {event.last_lsn} from "
                f"{event.url}, but {self._directory} was created from {acceptor.origin.source} at LSN "
                f"{acceptor.origin.last_lsn} from {acceptor.origin.url}; move the directory away and start the node "
                "again, which creates a new log"
            )
