"""Shared records of a clone: its storage nodes read them from the source volume's backup."""

from __future__ import annotations

import bisect
import functools
from collections.abc import Iterator

from sixfold import errors
from sixfold_events.types.volume import VolumeRedoBatch, VolumeRestored
from sixfold_functions.shared.stores import object_store
from sixfold_functions.volume.backup.archive import (
    READ_ATTEMPTS_MAX,
    Archive,
    BackupError,
)
from sixfold_functions.volume.backup.chain import BackupBatch, BackupObject
from sixfold_functions.volume.backup.restore import to_redo_events
from sixfold_functions.volume.nodes import disk

BLOCKS_MAX = 16
"""Maximum number of the backup's blocks in memory, about 4 MiB."""
HEADS_MAX = 64
REPLY_BLOCKS_MAX = 4
"""Maximum number of blocks that are loaded for one reply to a reader."""


class AncestorBackup:
    """Reads the records that a cloned volume inherited, from the backup of its source volume, and caches them."""

    def __init__(self, source: Archive, origin: VolumeRestored) -> None:
        self._archive = source
        self._origin = origin
        self._get_head = functools.lru_cache(HEADS_MAX)(source.read_head)
        self._get_block = functools.lru_cache(BLOCKS_MAX)(self._read_block)

    def prepare(self, first_lsn: int) -> None:
        """Loads the records from `first_lsn` on from the backup into the cache, enough for one reply to a reader.

        Call it in a thread, because object stores may be slow.
        """
        lsn = max(first_lsn, self._origin.first_lsn)
        try:
            for _ in range(REPLY_BLOCKS_MAX):
                if lsn > self._origin.last_lsn:
                    return
                lsn = self._load_block(lsn)[-1].last_lsn + 1
        except errors.SixfoldError:
            return  # `between` will report it

    def between(self, first_lsn: int, last_lsn: int) -> Iterator[VolumeRedoBatch]:
        lsn = first_lsn
        last_lsn = min(last_lsn, self._origin.last_lsn)
        while lsn <= last_lsn:
            try:
                block = self._load_block(lsn)
            except errors.SixfoldError as error:
                raise disk.LogDamagedError(
                    f"cannot read records that volume {self._origin.volume} shares with another one: {error}"
                ) from error
            # A node reads one batch at a time, and a block can have thousands.
            start = bisect.bisect_left(block, lsn, key=lambda batch: batch.last_lsn)
            end = bisect.bisect_right(block, last_lsn, key=lambda batch: batch.first_lsn)
            for event in to_redo_events(block[start:end], self._origin):
                yield event
                lsn = event.first_lsn + len(event.payloads)

    def _load_block(self, lsn: int) -> list[BackupBatch]:
        """Reads the block of the backup that contains the record at `lsn`, and returns its batches."""
        for _ in range(READ_ATTEMPTS_MAX - 1):
            backup_object = self._find_object(lsn)
            try:
                return self._read(backup_object, lsn)
            except object_store.ObjectMissingError:
                self._archive.refresh()  # merged in the meantime
        return self._read(self._find_object(lsn), lsn)

    def _find_object(self, lsn: int) -> BackupObject:
        if self._archive.chain.last_lsn < lsn:
            self._archive.refresh()
        backup_objects = self._archive.chain.objects
        index = bisect.bisect_left(backup_objects, lsn, key=lambda backup_object: backup_object.last_lsn)
        if index == len(backup_objects) or lsn < backup_objects[index].first_lsn:
            raise BackupError(
                f"{self._archive.url}: the backup of volume {self._archive.volume} has no record at LSN "
                f"{lsn}; a backup must be kept as long as a clone of it exists"
            )
        return backup_objects[index]

    def _read(self, backup_object: BackupObject, lsn: int) -> list[BackupBatch]:
        index = bisect.bisect_left(self._get_head(backup_object).blocks, lsn, key=lambda block: block.last_lsn)
        return self._get_block(backup_object, index)

    def _read_block(self, backup_object: BackupObject, index: int) -> list[BackupBatch]:
        head = self._get_head(backup_object)
        return self._archive.read_block(backup_object, head, head.blocks[index])
