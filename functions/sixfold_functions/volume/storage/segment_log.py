"""Segment log of a storage node: files of frames. Each frame is fsynced before it is acknowledged.

A segment starts with a checkpoint of the complete state, and a full segment ends with a seal. So opening the log reads
only the newest segment. Earlier ones are only checked for existence and their seal. Damage in a sealed segment is found when it
is read.

Zeros may follow the frames of the newest segment, because a sync is faster if the file's size and blocks stay the same.
Opening the log cuts off the zeros and a torn frame. The cut is synced before the next append, so that no old bytes can
appear behind later frames. An invalid frame is damage instead if a valid one follows, or if the file `acknowledged`
says that it was synced. Then the log raises an error and changes nothing.
"""

from __future__ import annotations

import contextlib
import errno
import json
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

import msgspec

from sixfold_functions.volume.nodes import disk as disks
from sixfold_functions.volume.nodes.disk import LogDamagedError, LogFailedError, LogForeignError
from sixfold_functions.volume.storage import control_files, frames
from sixfold_functions.volume.storage.frames import SUFFIX

# Files of a segment log: their numbers and sizes, and the deletion of the oldest ones.


class SegmentFiles:
    """Keeps track of the paths and sizes of the segment files in `directory`, and deletes old ones."""

    def __init__(self, disk: disks.Disk, directory: Path) -> None:
        self._disk = disk
        self._directory = directory
        self._paths: dict[int, Path] = {}
        self._sizes: dict[int, int] = {}
        """Sizes of the segments that were read or sealed. The newest segment still grows."""
        self._bytes = 0
        """Total size of all segments."""

    def path(self, segment: int) -> Path:
        """Path of a segment's file."""
        path = self._paths.get(segment)
        if path is None:
            path = self._paths[segment] = self._directory / f"{segment:08d}{SUFFIX}"
        return path

    def list_numbers(self) -> list[int]:
        """Numbers of the existing segments, in order. Raises OSError."""
        stems = (name.removesuffix(SUFFIX) for name in self._disk.names(self._directory) if name.endswith(SUFFIX))
        return [int(stem) for stem in stems if stem.isdecimal()]

    def set_size(self, segment: int, size: int) -> None:
        """Remembers the size in bytes of a segment file, so that totals need no disk access."""
        self._bytes += size - self._sizes.get(segment, 0)
        self._sizes[segment] = size

    def count_full_bytes(self, newest: int) -> int:
        """Total size of all segments except the newest."""
        return self._bytes - self._sizes.get(newest, 0)

    def count_bytes_between(self, first: int, newest: int) -> int:
        """Returns the total size of the segments with numbers from `first` up to, but not including, `newest`."""
        return sum(self._sizes.get(segment, 0) for segment in range(first, newest))

    def remove_before(self, first: int) -> Iterator[int]:
        """Deletes the segment files whose numbers are lower than `first`. Raises OSError.

        Yields each segment's number before deleting it, so that the caller can close the file.
        """
        for segment in self.list_numbers():
            if segment < first:
                yield segment
                self._disk.remove(self.path(segment))
                self._bytes -= self._sizes.pop(segment, 0)
                self._paths.pop(segment, None)


FORMAT = 2
SEGMENT_BYTES_MAX = 64 * 1024 * 1024
"""Size after which a new segment is started. At 500 MB/s, such a file is read in an eighth of a second."""
PREALLOCATED_FRAMES = 256
"""A frame that makes its file grow is followed by zeros for this many frames of its size, so that few syncs wait for
zeros. The zeros at most double the file's size."""
PREALLOCATED_BYTES_MAX = 1024 * 1024
SMALL_FRAME_BYTES_MAX = 64 * 1024
"""Larger frames get no zeros, because they would need new ones too often."""


class FrameLocation(NamedTuple):
    """Position of a frame: its segment and the byte in the segment's file."""

    segment: int
    position: int


class SegmentLog:
    """The append-only log of a storage node, stored as numbered segment files in `directory`.

    Call `replay` once before anything else.
    """

    def __init__(
        self,
        disk: disks.Disk,
        directory: Path,
        *,
        label: str,
        checkpoint: Callable[[], bytes] = bytes,
        segment_bytes_max: int = SEGMENT_BYTES_MAX,
    ) -> None:
        self._disk = disk
        self._directory = directory
        self._label = label
        """Name of the node. A directory with another node's log is rejected."""
        self._checkpoint = checkpoint
        """Returns the complete state, for the start of a new segment. Empty for a log without checkpoints."""
        self._segment_bytes_max = segment_bytes_max
        self._segments = SegmentFiles(disk, directory)
        self.path = self._segments.path
        self._files = disks.FileCache(disk, self.path)
        self.first = 1
        """First segment of the log. Set it before `replay` if earlier ones were deleted."""
        self._last = 0
        self._end = 0
        """Bytes of the frames in the newest segment."""
        self._has_zeros = False
        """Whether this process has written zeros into the newest segment."""
        self._acknowledged = control_files.AcknowledgedFile(disk, directory)
        self._tail: tuple[FrameLocation, int] | None = None
        """Location and size of the last frame that was read when the log was opened."""
        self._sequence = 0
        self._failed = False
        self.suspects: set[int] = set()
        """Segments in which readers found damage. The scrubber removes those that it handles."""

    # -- start -----------------------------------------------------------------------------------------------------

    def replay(self, *, from_start: bool = False) -> Iterator[tuple[FrameLocation, frames.Frame]]:
        """Yields the log's frames with their locations, from the newest checkpoint on, or all if `from_start` is true.

        Frames can be appended only after this replay. If the newest checkpoint is not usable, replay with
        `from_start=True`.
        """
        self._disk.make_directory(self._directory)
        numbers = [number for number in self._segments.list_numbers() if number >= self.first]
        end = self.first + len(numbers)
        if numbers != list(range(self.first, end)) or (self.first > 1 and not numbers):
            raise LogDamagedError(
                f"{self._directory}: expected segments {self.first} to {max([self.first, *numbers])}, found "
                f"{numbers}; a file is missing. {self._format_remedy()}"
            )
        self._last = end - 1
        if not numbers:
            self._check_end(self._last, 0)
            self._start_segment()
            return
        start = self.first if from_start else self._find_newest_checkpoint()
        for segment in range(self.first, start):
            self._check_sealed(segment)
        head = self._read_first_frame(start)
        self._sequence = head.sequence - 1 if head is not None else 0
        for segment in range(start, self._last + 1):
            yield from self._read_segment(segment)

    def read_checkpoint(self, segment: int) -> bytes | None:
        """Returns the encoded node state with which `segment` starts; None if it has none or it is damaged."""
        head = self._read_first_frame(segment)
        entries = head.entries if head is not None else ()
        return next((entry.data for entry in entries if entry.kind is frames.EntryKind.CHECKPOINT), None)

    def _read_first_frame(self, segment: int) -> frames.Frame | None:
        """A segment's first frame; None if it is incomplete."""
        file = self._files.get(segment)
        length = frames.parse_length(disks.read_or_zeros(file, 0, frames.HEAD_BYTES))
        return frames.decode(disks.read_or_zeros(file, 0, length))

    def _find_newest_checkpoint(self) -> int:
        """The newest segment with a checkpoint, or the first segment if there is none."""
        candidates = (
            segment for segment in range(self._last, self.first, -1) if self.read_checkpoint(segment) is not None
        )
        return next(candidates, self.first)

    def _check_sealed(self, segment: int) -> None:
        """Checks that the file of the full segment `segment` was not cut short. Raises LogDamagedError if it was.

        It reads only the file's end marker. If that marker is missing, it reads the whole file.
        """
        file = self._files.get(segment)
        self._segments.set_size(segment, file.size())
        position = max(file.size() - frames.SEAL_BYTES, 0)
        end = frames.decode(disks.read_or_zeros(file, position, frames.SEAL_BYTES))
        if end is not None and end.entries[0] == frames.seal(position):
            return
        # The segment was cut off or has no seal. Read it to find out.
        head = self._read_first_frame(segment)
        following = self._read_first_frame(segment + 1)
        self._sequence = head.sequence - 1 if head is not None else 0
        for _ in self._read_segment(segment):
            pass
        if following is None or following.sequence != self._sequence + 1:
            raise LogDamagedError(
                f"{self.path(segment)}: ends with frame {self._sequence}, but the next file does not continue "
                f"there, so the end of this file is missing. {self._format_remedy()}"
            )

    def _read_segment(self, segment: int) -> Iterator[tuple[FrameLocation, frames.Frame]]:
        file = self._files.get(segment)
        data = disks.read_file(file, self.path(segment), self._format_remedy())
        self._segments.set_size(segment, len(data))
        position = 0
        while position < len(data):
            frame = frames.decode(data, position)
            if frame is None or frame.sequence != self._sequence + 1:
                self._check_torn(segment, data, position)
                break
            if position == 0:
                self._check_label(segment, frame)
            self._sequence = frame.sequence
            location = FrameLocation(segment, position)
            self._tail = location, frame.size
            yield location, frame
            position += frame.size
        self._check_end(segment, position)
        if segment != self._last:
            return
        self._end = position
        if position < len(data):
            self._truncate(file)
            self._sync(file)
        if position == 0:  # after a power loss between the file's creation and its first sync
            self._write_header(segment)

    def _check_torn(self, segment: int, data: bytes, position: int) -> None:
        """Raises LogDamagedError unless the bytes from `position` on can be zeros and a torn frame."""
        path = self.path(segment)
        valid = position if frames.decode(data, position) else frames.find_next_frame(data, position)
        if segment != self._last or valid is not None:
            raise LogDamagedError(
                f"{path}: expected frame {self._sequence + 1} at byte {position}, found damaged "
                f"bytes{f', and a valid frame again at byte {valid}' if valid is not None else ''}: the disk "
                f"lost data that was fsynced. {self._format_remedy()}"
            )

    def _check_end(self, segment: int, end: int) -> None:
        """Raises LogDamagedError if synced frames are missing, given that those of `segment` end at byte `end`."""
        try:
            synced = FrameLocation(*self._acknowledged.read())
        except OSError as error:
            raise self._write_error(error) from error
        if segment in (synced.segment, self._last) and FrameLocation(segment, end) < synced:
            raise LogDamagedError(
                f"{self.path(synced.segment)}: expected frames up to byte {synced.position}, found valid ones up to "
                f"byte {end if segment == synced.segment else 0}: the disk lost data that was fsynced. "
                f"{self._format_remedy()}"
            )

    def rewrite_tail(self) -> None:
        """Writes the last frame again at its position and syncs it, so that everything read so far is on disk.

        If a process ends after a failed sync, its last frame may stay in the page cache: readable and marked clean, but
        not on disk. Another sync alone would not write it (Rebello et al.). Only one frame is ever written but not
        synced. Writing the same bytes at the same position is always safe, even if the write is torn.
        """
        if self._tail is None:
            return
        location, size = self._tail
        file = self._files.get(location.segment)
        try:
            file.write_at(location.position, file.read_at(location.position, size))
        except OSError as error:
            raise self._write_error(error) from error
        self._sync(file)
        self._sync_directory()  # the same applies to the name of the newest file
        self._note_synced()

    def _format_remedy(self) -> str:
        return disks.repair_advice(self._directory, self._label)

    def _check_label(self, segment: int, frame: frames.Frame) -> None:
        try:
            label = json.loads(frame.entries[0].data)["label"]
        except (ValueError, KeyError, IndexError) as error:
            raise LogForeignError(f"{self.path(segment)} is not a segment of a volume's node") from error
        if label != self._label:
            raise LogForeignError(
                f"{self.path(segment)} belongs to {label}, expected {self._label}; use a separate directory for each node"
            )

    # -- writing ---------------------------------------------------------------------------------------------------

    def _start_segment(self) -> None:
        segment = self._last + 1
        try:
            self._files.create(segment)
        except OSError as error:
            raise self._write_error(error) from error
        self._last = segment
        self._end = 0
        self._write_header(segment)

    def build_header(self, segment: int) -> frames.FrameEntry:
        """Returns the first entry of a segment: JSON with the format, the node's name and the segment's number."""
        header = {"format": FORMAT, "label": self._label, "segment": segment}
        return frames.FrameEntry(frames.EntryKind.SEGMENT, -1, msgspec.json.encode(header))

    def _write_header(self, segment: int) -> None:
        entries = [self.build_header(segment)]
        if checkpoint := self._checkpoint():
            entries.append(frames.FrameEntry(frames.EntryKind.CHECKPOINT, -1, checkpoint))
        file = self._files.get(segment)
        self._write(file, entries)
        self._sync(file)
        self._sync_directory()
        self._note_synced()

    def _sync_directory(self) -> None:
        try:
            self._disk.sync_directory(self._directory)
        except OSError as error:
            raise self._write_error(error) from error

    def prepare_next_location(self) -> FrameLocation:
        """Returns where the next frame will be written. Starts a new segment file first if the current one is full."""
        if self._end >= self._segment_bytes_max:
            self.roll()
        return FrameLocation(self._last, self._end)

    def roll(self) -> None:
        """Writes the end marker to the current segment file, full or not, and starts a new one.

        Raises LogFailedError.
        """
        file = self._files.get(self._last)
        self._write(file, [frames.seal(self._end)])
        self._truncate(file)  # readers look for the seal at the end of the file
        self._sync(file)
        self._segments.set_size(self._last, self._end)
        self._start_segment()

    def reopen_segment(self, segment: int) -> None:
        """Closes the file of `segment`. Call it after the file was replaced on disk."""
        self._files.evict(segment)

    def list_missing_segments(self) -> list[int]:
        """Segments whose files were deleted while the node runs.

        The node can still read such a file as long as it has it open.
        """
        existing = set(self._segments.list_numbers())
        return [segment for segment in range(self.first, self._last + 1) if segment not in existing]

    def has_orphan_segments(self) -> bool:
        """Whether a crash has left behind segment files that are older than the log's first segment."""
        return any(number < self.first for number in self._segments.list_numbers())

    def delete_before(self, first: int) -> None:
        """Deletes the segments with numbers below `first`. Raises LogFailedError if the disk operation fails."""
        try:
            for segment in self._segments.remove_before(first):
                self.reopen_segment(segment)
        except OSError as error:
            raise self._write_error(error) from error
        self.first = first
        self.suspects = {segment for segment in self.suspects if segment >= first}
        self._sync_directory()

    def append(self, entries: Sequence[frames.FrameEntry]) -> None:
        """Appends `entries` to the log as one frame, and fsyncs it.

        Raises LogFailedError. After that error the log cannot be used any more.
        """
        file = self._files.get(self._last)
        frame_bytes = self._write(file, entries)
        if self._end == file.size() and frame_bytes <= SMALL_FRAME_BYTES_MAX:
            self._preallocate(file, min(PREALLOCATED_FRAMES * frame_bytes, PREALLOCATED_BYTES_MAX, self._end))
        self._sync(file)
        self._note_synced()

    def _write(self, file: disks.File, entries: Sequence[frames.FrameEntry]) -> int:
        """Writes the next frame, and returns its size in bytes."""
        if self._failed:
            raise LogFailedError(f"{self._label}: an earlier write failed; restart the process")
        self._sequence += 1
        frame = frames.encode(self._sequence, entries)
        try:
            file.write_at(self._end, frame)
        except OSError as error:
            raise self._write_error(error) from error
        self._end += len(frame)
        return len(frame)

    def _preallocate(self, file: disks.File, size: int) -> None:
        # Not fallocate(2): the first write to each of its blocks would still change the file's metadata.
        self._has_zeros = True
        try:
            file.append(bytes(size))
        except OSError as error:
            if error.errno not in (errno.ENOSPC, errno.EDQUOT, errno.EFBIG):
                raise self._write_error(error) from error

    def _truncate(self, file: disks.File) -> None:
        self._has_zeros = False
        try:
            file.truncate(self._end)
        except OSError as error:
            raise self._write_error(error) from error

    def _note_synced(self) -> None:
        try:
            self._acknowledged.write(self._last, self._end)
        except OSError as error:
            raise self._write_error(error) from error

    def _sync(self, file: disks.File) -> None:
        try:
            file.fdatasync()
        except OSError as error:
            raise self._write_error(error) from error

    def _write_error(self, error: OSError) -> LogFailedError:
        self._failed = True
        return disks.write_error(error, self._directory, self._label)

    # -- reading ---------------------------------------------------------------------------------------------------

    @property
    def size(self) -> int:
        """Total size of all segments in bytes."""
        return self._segments.count_full_bytes(self._last) + self._end

    def count_bytes_from(self, location: FrameLocation) -> int:
        """Returns the number of bytes from the position `location` to the end of the log."""
        return self._segments.count_bytes_between(location.segment, self._last) + self._end - location.position

    def get_size(self, segment: int) -> int:
        """Returns the size of a segment in bytes, without the zeros after its frames. Raises OSError."""
        return self._end if segment == self._last else self.file(segment).size()

    @property
    def newest(self) -> int:
        """The segment that is being written. All earlier ones are full."""
        return self._last

    def file(self, segment: int) -> disks.File:
        """Opens the file of `segment`. Raises OSError."""
        return self._files.get(segment)

    def read_frame_at(self, location: FrameLocation) -> frames.Frame | None:
        """The frame at `location`; None if it is damaged."""
        try:
            return self._read(location)
        except LogDamagedError:
            return None

    def read(self, location: FrameLocation) -> frames.Frame:
        """The frame at `location`. Raises LogDamagedError if it is damaged."""
        try:
            return self._read(location)
        except LogDamagedError:
            self.suspects.add(location.segment)
            raise

    def _read(self, location: FrameLocation) -> frames.Frame:
        if location.segment < self.first:
            raise LogDamagedError(f"{self.path(location.segment)} was deleted")
        file = self._files.get(location.segment)
        size = frames.parse_length(disks.read_or_zeros(file, location.position, frames.HEAD_BYTES))
        frame = frames.decode(disks.read_or_zeros(file, location.position, size)) if size else None
        if frame is None:
            raise LogDamagedError(
                f"{self.path(location.segment)}: the frame at byte {location.position} is damaged. {self._format_remedy()}"
            )
        return frame

    def close(self) -> None:
        """Cuts off the zeros and closes the files. All appended frames are already on disk."""
        if self._has_zeros and not self._failed:
            with contextlib.suppress(OSError, LogFailedError):  # then the next start does it
                self._truncate(self._files.get(self._last))
        self._acknowledged.close()
        self._files.close()
