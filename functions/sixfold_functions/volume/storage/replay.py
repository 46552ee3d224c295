"""Rebuilds a storage node's state at startup by reading its log, from the newest checkpoint or from the beginning."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import msgspec

from sixfold_functions.volume import disk
from sixfold_functions.volume.protocol.acceptor import Acceptor, NodeState, Redo
from sixfold_functions.volume.storage import ancestor, frames, index, segment_log


class Checkpoint(msgspec.Struct, frozen=True):
    """A storage node's state at the start of a segment file. With it, a restart need not read earlier files."""

    node: NodeState[index.Place]
    position: int
    index_rows: int
    afresh: bool = False
    """Whether earlier segments are invalid, because the node continued here at the start of another node's log."""


class Replay:
    """Reads a storage node's log at the node's start, and rebuilds its protocol state and its index.

    The constructor takes the state as `node` and the index as `rows`. Its callback `released` is called after each
    frame (one write to the log).
    """

    def __init__(
        self,
        log: segment_log.SegmentLog,
        rows: index.Index,
        node: Acceptor[index.Place],
        shared: ancestor.AncestorLog,
        *,
        decode: Callable[[frames.Entry], Redo],
        released: Callable[[Replay], None],
        remedy: Callable[[], str],
    ) -> None:
        self._log = log
        self._rows = rows
        self._node = node
        self._shared = shared
        self._decode = decode
        self._released = released
        self._remedy = remedy
        self._lost = False
        """Whether damaged entries were skipped."""
        self.position = 0
        """Next offset to read from the node's partition."""

    def run(self, *, whole: bool) -> bool:
        """Reads the node's log from the newest checkpoint on, or from the start if `whole` is true. Raises LogError.

        Returns False if the newest checkpoint is not usable. In that case, call this method again with `whole=True`;
        that call returns True or raises.
        """
        begun = False
        for location, frame in self._log.replay(whole=whole):
            if not begun and not self._begin(frame, whole=whole):
                return False
            for number, entry in enumerate(frame.entries):
                self._take(index.Place(location, number), entry, first=not begun)
            begun = True
            self._released(self)
        if not begun:
            self._rows.restart(0, 0)
        return True

    def _begin(self, frame: frames.Frame, *, whole: bool) -> bool:
        known = next((entry.data for entry in frame.entries if entry.kind is frames.Kind.CHECKPOINT), None)
        if known is None:
            if self._log.first > 1:
                raise disk.LogDamagedError(
                    f"{self._log.path(self._log.first)}: expected a checkpoint at the start, because no "
                    f"earlier segments exist, but it is damaged. {self._remedy()}"
                )
            self._rows.begin_lsn = 0
            if whole or not self._rows.trim(0, 0):
                self._rows.restart(0, 0)
            return True
        checkpoint = self._checkpoint(known, needed=whole)
        if checkpoint is None:
            return False
        self._restore(checkpoint)
        if whole:
            self._rows.restart(checkpoint.index_rows, self._node.prefix.compacted_lsn)
            return True
        return self._rows.trim(checkpoint.index_rows, self._node.prefix.compacted_lsn)

    def _checkpoint(self, data: bytes, *, needed: bool) -> Checkpoint | None:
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
        self._node.restore(checkpoint.node)
        self.position = checkpoint.position
        self._rows.begin_lsn = self._shared.last_lsn

    def _take(self, place: index.Place, entry: frames.Entry, *, first: bool) -> None:
        if entry.kind is frames.Kind.STARTED:
            self._node.start(int.from_bytes(entry.data, "big"))
        elif entry.kind is frames.Kind.JOINING:
            self._node.join()
        elif entry.kind is frames.Kind.POSITION:
            self.position = entry.offset
        elif entry.kind in frames.CLASS:
            self._node.take(self._decode(entry), place)
            self.position, self._rows.begin_lsn = entry.offset + 1, self._shared.last_lsn
        elif entry.kind is frames.Kind.MENDED:
            self._node.take(msgspec.structs.replace(self._decode(entry), epoch=self._node.epoch), place)
        elif entry.kind is frames.Kind.LOST:
            self._lost = True
        elif entry.kind is frames.Kind.CHECKPOINT and not first:
            checkpoint = self._checkpoint(entry.data, needed=self._lost)
            if checkpoint is not None:
                self._pass(checkpoint)

    def _pass(self, checkpoint: Checkpoint) -> None:
        """Handles a checkpoint that is found in the middle of the log while the log is replayed.

        The checkpoint's state is loaded only if a new log begins there, or if damaged entries before it were skipped.
        """
        if checkpoint.afresh:
            self._restore(checkpoint)
            self._rows.restart(checkpoint.index_rows, self._node.prefix.compacted_lsn)
        elif self._lost:
            self._restore(checkpoint)
            if (len(self._rows), self._rows.last_lsn) != (checkpoint.index_rows, self._node.prefix.compacted_lsn):
                raise disk.LogDamagedError(
                    f"{Path(self._log.path(1)).parent}: the index is missing and cannot be rebuilt, because "
                    f"the segments are damaged where they say which records count. {self._remedy()}"
                )
        else:
            return
        self._lost = False
