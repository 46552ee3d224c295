"""Repair of a full segment: replaces damaged bytes with the same batches from other nodes.

A damaged range lies between two valid frames. The index names its durable batches, and the node's state the other ones.
All nodes store the same bytes for the same batch. The batches are written into frames with the same positions, entries
and sizes, so the index and the checkpoints stay valid. Readers do not need other entries, for example epoch starts and
positions; they are replaced by LOST entries. The segment is copied to a new file with the repaired bytes, synced and
renamed to the old name. Then the directory is synced. A crash leaves either the old or the new file.
"""

from __future__ import annotations

import errno
import itertools
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import NamedTuple

import msgspec

from sixfold_events.classes.event import Event
from sixfold_events.errors import DecodeError
from sixfold_events.formats import avro
from sixfold_events.types.volume import VolumeReadReplied, VolumeRedoBatch
from sixfold_functions.volume.nodes import disk
from sixfold_functions.volume.nodes.disk import Disk
from sixfold_functions.volume.protocol.acceptor import Acceptor
from sixfold_functions.volume.storage import frames, index, segment_log
from sixfold_functions.volume.storage.segment_log import FrameLocation

TEMP_SUFFIX = ".repaired"
STEP_BYTES = 262_144
SYNC_BYTES = 4 * 1024 * 1024
_ROWS = 256
_BATCHES = (frames.EntryKind.BATCH, frames.EntryKind.REPAIRED)
_FILLER = [frames.FrameEntry(frames.EntryKind.LOST, -1, b"")]
_FILLER_BYTES = len(frames.encode(0, _FILLER))


class RepairFailedError(disk.LogError):
    """The damage could not be repaired. The message says why."""


class CorruptRange(NamedTuple):
    """A range of damaged bytes in a segment file, with the sequence numbers of the frames that were there."""

    segment: int
    start: int
    end: int
    first_sequence: int
    """Sequence of the first damaged frame."""
    last_sequence: int


class MissingBatch(NamedTuple):
    """A batch in a damaged range, which must be fetched from another node."""

    location: index.BatchLocation
    first_lsn: int
    last_lsn: int
    origins: tuple[int, int] | None
    """Backlink epoch and origin epoch, which identify the batch together with its LSNs; None if it is durable."""


class SegmentRepair:
    """Replaces damaged bytes in a storage node's segment files with batches that were fetched from other nodes."""

    def __init__(
        self,
        disk: Disk,
        directory: Path,
        log: segment_log.SegmentLog,
        rows: index.Index,
        acceptor: Acceptor[index.BatchLocation],
        *,
        decode: Callable[[frames.FrameEntry], Event],
        label: str,
    ) -> None:
        self.log = log
        self.rows = rows
        self.acceptor = acceptor
        self.disk = disk
        self.directory = directory
        self._decode = decode
        self._label = label

    def read_batch_at(self, location: index.BatchLocation) -> VolumeRedoBatch | None:
        """Returns the batch at the position `location` in the node's log; None if the batch is damaged or missing."""
        frame = self.log.read_frame_at(location.frame)
        return None if frame is None else self.decode_batch(frame, location.entry)

    def decode_batch(self, frame: frames.Frame, number: int) -> VolumeRedoBatch | None:
        """Decodes entry `number` of `frame`. Returns None if it is not a batch."""
        if number >= len(frame.entries) or frame.entries[number].kind not in _BATCHES:
            return None
        try:
            event = self._decode(frame.entries[number])
        except DecodeError:
            return None
        return event if isinstance(event, VolumeRedoBatch) else None

    def iter_readable_frames(self) -> Iterator[tuple[FrameLocation, frames.Frame]]:
        """Yields the frames of each segment, up to its first damage. Skips segments that are deleted meanwhile."""
        for segment in range(self.log.first, self.log.newest + 1):
            position = 0
            size = self.log.get_size(segment) if segment >= self.log.first else 0
            while position < size and (frame := self.log.read_frame_at(FrameLocation(segment, position))) is not None:
                yield FrameLocation(segment, position), frame
                position += frame.size

    # -- damaged batches-------------------------------------------------------------------------------------------

    def iter_missing_batches(self, damage: CorruptRange) -> Iterator[list[MissingBatch]]:
        """Yields the batches that were stored in the damaged range, a few at a time, so that the caller can pause.

        Raises LogDamagedError if a row of the index is damaged, and RepairFailedError if the segment was deleted.
        """
        self._check_not_deleted(damage)
        for start in range(self.rows.base, len(self.rows), _ROWS):
            missing = []
            for number in range(start, min(start + _ROWS, len(self.rows))):
                row = self.rows.try_read_row(max(number, self.rows.base))
                if row is None:
                    raise disk.LogDamagedError(f"{self._label}: row {number} of the index is damaged")
                if _is_within(row.location, damage):
                    missing.append(MissingBatch(row.location, row.first_lsn, row.last_lsn, None))
            yield missing
        state = self.acceptor.prefix.state()
        yield [
            MissingBatch(entry.location, entry.first_lsn, entry.last_lsn, (entry.backlink_epoch, entry.origin_epoch))
            for entry in (*state.entries, *state.staged, *state.out_of_order)
            if _is_within(entry.location, damage)
        ]

    def is_same_batch(self, missing: MissingBatch, reply: VolumeReadReplied, batch: VolumeRedoBatch) -> bool:
        """Returns whether `batch`, which another node sent in `reply`, is the same batch that this node has lost.

        `missing` describes the lost batch.
        """
        last_lsn = batch.first_lsn + len(batch.payloads) - 1
        if (batch.first_lsn, last_lsn) != (missing.first_lsn, missing.last_lsn):
            return False
        if missing.origins is not None:
            return (batch.backlink_epoch, batch.origin_epoch) == missing.origins
        before = self.rows.find_row(missing.first_lsn - 1)
        after = self.rows.find_row(missing.last_lsn + 1)
        previous = self.read_batch_at(before.location) if before is not None else None
        following = self.read_batch_at(after.location) if after is not None else None
        return (
            reply.status.commit_lsn >= last_lsn
            and (previous is None or previous.origin_epoch == batch.backlink_epoch)
            and (following is None or following.backlink_epoch == batch.origin_epoch)
        )

    # -- replacement ----------------------------------------------------------------------------------------------

    def build_replacement(self, damage: CorruptRange, batches: Mapping[index.BatchLocation, bytes]) -> bytes:
        """Encodes the frames that replace the damaged bytes. Raises RepairFailedError if they do not fit into that range.

        `batches` maps positions in this node's log to the encoded batches that other nodes have sent for them.
        """
        self._check_not_deleted(damage)
        smaller = {batch_location: self._encode_smallest(value) for batch_location, value in batches.items()}
        for values in (batches, smaller):
            if (data := self._encode_frames(damage, values)) is not None:
                return data
        raise RepairFailedError(f"{self._label}: the batches of other nodes do not fit into segment {damage.segment}")

    def _encode_smallest(self, value: bytes) -> bytes:
        """Encodes the batch in `value` again, in as few bytes as possible.

        To save bytes, two fields get smaller numbers: the epoch becomes the one in which the batch was first written,
        and the durable LSN becomes 0.
        """
        event = self._decode(frames.FrameEntry(frames.EntryKind.BATCH, -1, value))
        assert isinstance(event, VolumeRedoBatch)
        event = msgspec.structs.replace(event, epoch=event.origin_epoch, durable_lsn=0)
        return avro.codec(VolumeRedoBatch).encode(event)

    def _encode_frames(self, damage: CorruptRange, batches: Mapping[index.BatchLocation, bytes]) -> bytes | None:
        seal_at = self.log.file(damage.segment).size() - frames.SEAL_BYTES
        starts = {damage.start, *(batch_location.frame.position for batch_location in batches)}
        if damage.start <= seal_at < damage.end:
            starts.add(seal_at)
        fillers = damage.last_sequence - damage.first_sequence + 1 - len(starts)
        sequence = damage.first_sequence
        data = b""
        bounds = [*sorted(starts), damage.end]
        for start, stop in itertools.pairwise(bounds):
            location = FrameLocation(damage.segment, start)
            entries = [frames.seal(start)] if start == seal_at else self._build_entries(location, batches)
            spare_bytes = stop - start - len(frames.encode(sequence, entries))
            count = min(fillers, max(spare_bytes, 0) // _FILLER_BYTES)
            spare_bytes -= count * _FILLER_BYTES
            if spare_bytes < 0:
                return None
            for frame in (_pad_entries(entries, spare_bytes), *[_FILLER] * count):
                data += frames.encode(sequence, frame)
                sequence += 1
            fillers -= count
        return data if not fillers and len(data) == damage.end - damage.start else None

    def _build_entries(
        self, location: FrameLocation, batches: Mapping[index.BatchLocation, bytes]
    ) -> list[frames.FrameEntry]:
        values = {
            batch_location.entry: value for batch_location, value in batches.items() if batch_location.frame == location
        }
        entries = [
            frames.FrameEntry(frames.EntryKind.REPAIRED, -1, values[number])
            if number in values
            else frames.FrameEntry(frames.EntryKind.LOST, -1, b"")
            for number in range(max(values, default=0) + 1)
        ]
        if location.position == 0:
            entries.insert(0, self.log.build_header(location.segment))
        return entries

    def remove_temporary_files(self) -> None:
        """Deletes the temporary files that an interrupted repair has left. Raises LogFailedError."""
        try:
            for name in self.disk.names(self.directory):
                if name.endswith(TEMP_SUFFIX):
                    self.disk.remove(self.directory / name)
        except OSError as error:
            raise disk.write_error(error, self.directory, self._label) from error

    # -- writing --------------------------------------------------------------------------------------------------

    def write(self, damage: CorruptRange, data: bytes) -> Iterator[int]:
        """Replaces the damaged bytes by `data`, in steps. Each step yields the number of bytes copied.

        Raises RepairFailedError (the segment is unchanged) or LogFailedError (the node must stop).
        """
        path = self.log.path(damage.segment)
        new = path.with_name(path.name + TEMP_SUFFIX)
        self._check_not_deleted(damage)
        try:
            source = self.disk.open(path)
            target = self.disk.open(new, create=True)
            try:
                target.truncate(0)
                head = disk.read_or_zeros(source, 0, STEP_BYTES)
                for position in range(0, source.size(), STEP_BYTES):
                    target.append(disk.read_or_zeros(source, position, min(STEP_BYTES, source.size() - position)))
                    if position % SYNC_BYTES == 0:
                        target.fdatasync()
                    yield STEP_BYTES
                target.write_at(damage.start, data)
                target.fdatasync()
                self._check_not_deleted(damage)
                current = self.disk.open(path)
                changed = disk.read_or_zeros(current, 0, STEP_BYTES) != head or current.size() != source.size()
                current.close()
            finally:
                source.close()
                target.close()
            if changed:
                raise RepairFailedError(f"{path} was replaced during the repair")
            self.disk.rename(new, path)
            self.disk.sync_directory(self.directory)
        except OSError as error:
            if error.errno in (errno.ENOSPC, errno.EDQUOT, errno.EROFS):
                raise RepairFailedError(f"{self._label}: cannot rewrite {path}: {error.strerror}") from error
            raise disk.write_error(error, self.directory, self._label) from error
        self.log.reopen_segment(damage.segment)

    def _check_not_deleted(self, damage: CorruptRange) -> None:
        if damage.segment < self.log.first:
            raise RepairFailedError(f"{self.log.path(damage.segment)} was deleted")


def _is_within(location: index.BatchLocation, damage: CorruptRange) -> bool:
    return location.frame.segment == damage.segment and damage.start <= location.frame.position < damage.end


def _pad_entries(entries: list[frames.FrameEntry], spare_bytes: int) -> list[frames.FrameEntry]:
    """Returns `entries` with `spare_bytes` zero bytes appended to one entry, so that they fill a given space in the log.

    Only an entry that replaces a damaged one (kind LOST or REPAIRED) can be padded. If there is none, nothing is added.
    """
    if not spare_bytes:
        return entries
    paddable = [
        number
        for number, entry in enumerate(entries)
        if entry.kind in (frames.EntryKind.LOST, frames.EntryKind.REPAIRED)
    ]
    if not paddable:
        return entries
    number = min(paddable, key=lambda number: entries[number].kind is not frames.EntryKind.LOST)
    padded = list(entries)
    padded[number] = entries[number]._replace(data=entries[number].data + bytes(spare_bytes))
    return padded
