"""Rebuilds a storage node's state at startup by reading its log, from the newest checkpoint or from the beginning."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import msgspec

from sixfold_functions.volume.nodes import disk
from sixfold_functions.volume.protocol.acceptor import Acceptor, NodeState, Redo
from sixfold_functions.volume.storage import ancestor, frames, index, segment_log


class Checkpoint(msgspec.Struct, frozen=True):
    """A storage node's state at the start of a segment file. With it, a restart need not read earlier files."""

    node: NodeState[index.BatchLocation]
    position: int
    index_rows: int
    is_reset: bool = False
    """Whether earlier segments are invalid, because the node continued here at the start of another node's log."""


class Replay:
    """Reads a storage node's log at the node's start, and rebuilds its protocol state and its index.

    The constructor takes the state as `acceptor` and the index as `rows`. Its callback `on_frame` is called after each
    frame (one write to the log).
    """

    def __init__(
        self,
        log: segment_log.SegmentLog,
        rows: index.Index,
        acceptor: Acceptor[index.BatchLocation],
        shared: ancestor.AncestorLog,
        *,
        decode: Callable[[frames.FrameEntry], Redo],
        on_frame: Callable[[Replay], None],
        remedy: Callable[[], str],
    ) -> None:
        self._log = log
        self._rows = rows
        self._acceptor = acceptor
        self._shared = shared
        self._decode = decode
        self._on_frame = on_frame
        self._remedy = remedy
        self._lost = False
        """Whether damaged entries were skipped."""
        self.position = 0
        """Next offset to read from the node's partition."""

    def run(self, *, from_start: bool) -> bool:
        """Reads the node's log from the newest checkpoint on, or from the start if `from_start` is true. Raises LogError.

        Returns False if the newest checkpoint is not usable. In that case, call this method again with
        `from_start=True`; that call returns True or raises.
        """
        has_started = False
        for location, frame in self._log.replay(from_start=from_start):
            if not has_started and not self._start_from(frame, from_start=from_start):
                return False
            for entry_index, entry in enumerate(frame.entries):
                self._apply_entry(index.BatchLocation(location, entry_index), entry, first=not has_started)
            has_started = True
            self._on_frame(self)
        if not has_started:
            self._rows.restart(0, 0)
        return True

    def _start_from(self, frame: frames.Frame, *, from_start: bool) -> bool:
        checkpoint_data = next(
            (entry.data for entry in frame.entries if entry.kind is frames.EntryKind.CHECKPOINT), None
        )
        if checkpoint_data is None:
            if self._log.first > 1:
                raise disk.LogDamagedError(
                    f"{self._log.path(self._log.first)}: expected a checkpoint at the start, because no "
                    f"earlier segments exist, but it is damaged. {self._remedy()}"
                )
            self._rows.start_lsn = 0
            if from_start or not self._rows.trim(0, 0):
                self._rows.restart(0, 0)
            return True
        checkpoint = self._decode_checkpoint(checkpoint_data, needed=from_start)
        if checkpoint is None:
            return False
        self._restore(checkpoint)
        if from_start:
            self._rows.restart(checkpoint.index_rows, self._acceptor.prefix.compacted_lsn)
            return True
        return self._rows.trim(checkpoint.index_rows, self._acceptor.prefix.compacted_lsn)

    def _decode_checkpoint(self, data: bytes, *, needed: bool) -> Checkpoint | None:
        """Decodes a checkpoint. If another version wrote it, returns None, or raises LogDamagedError if `needed`."""
        try:
            return msgspec.json.decode(data, type=Checkpoint)
        except msgspec.DecodeError as error:
            if not needed:
                return None
            raise disk.LogDamagedError(
                f"{self._log.path(1).parent}: the log cannot be read without a checkpoint that another version "
                f"of Sixfold wrote ({error}). {self._remedy()}"
            ) from error

    def _restore(self, checkpoint: Checkpoint) -> None:
        self._acceptor.restore(checkpoint.node)
        self.position = checkpoint.position
        self._rows.start_lsn = self._shared.last_lsn

    def _apply_entry(self, location: index.BatchLocation, entry: frames.FrameEntry, *, first: bool) -> None:
        if entry.kind is frames.EntryKind.STARTED:
            self._acceptor.start(int.from_bytes(entry.data, "big"))
        elif entry.kind is frames.EntryKind.JOINING:
            self._acceptor.join()
        elif entry.kind is frames.EntryKind.POSITION:
            self.position = entry.offset
        elif entry.kind in frames.EVENT_TYPES:
            self._acceptor.apply(self._decode(entry), location)
            self.position = entry.offset + 1
            self._rows.start_lsn = self._shared.last_lsn
        elif entry.kind is frames.EntryKind.REPAIRED:
            self._acceptor.apply(msgspec.structs.replace(self._decode(entry), epoch=self._acceptor.epoch), location)
        elif entry.kind is frames.EntryKind.LOST:
            self._lost = True
        elif entry.kind is frames.EntryKind.CHECKPOINT and not first:
            checkpoint = self._decode_checkpoint(entry.data, needed=self._lost)
            if checkpoint is not None:
                self._on_checkpoint(checkpoint)

    def _on_checkpoint(self, checkpoint: Checkpoint) -> None:
        """Handles a checkpoint that is found in the middle of the log while the log is replayed.

        The checkpoint's state is loaded only if a new log starts there, or if damaged entries before it were skipped.
        """
        if checkpoint.is_reset:
            self._restore(checkpoint)
            self._rows.restart(checkpoint.index_rows, self._acceptor.prefix.compacted_lsn)
        elif self._lost:
            self._restore(checkpoint)
            if (len(self._rows), self._rows.last_lsn) != (checkpoint.index_rows, self._acceptor.prefix.compacted_lsn):
                raise disk.LogDamagedError(
                    f"{Path(self._log.path(1)).parent}: the index is missing and cannot be rebuilt, because "
                    f"the segments are damaged where they say which records count. {self._remedy()}"
                )
        else:
            return
        self._lost = False
