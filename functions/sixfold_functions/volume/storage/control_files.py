"""Two small files in which a storage node stores facts about its log.

The file `floor` says where the log starts. The file `acknowledged` says up to where it was synced.
"""

from __future__ import annotations

import contextlib
import struct
import zlib
from pathlib import Path

from sixfold import errors
from sixfold_functions.volume.nodes import disk
from sixfold_functions.volume.nodes.disk import Disk, File
from sixfold_functions.volume.protocol.acceptor import Acceptor
from sixfold_functions.volume.protocol.epoch import format_epoch

FILE = "floor"
_SLOT = struct.Struct(">QQI")
_SLOT_BYTES = 512
"""Size of a disk sector, which is written completely or not at all."""


class LogStartFile:
    """The file `floor`: the first segment of a node's log, and the last LSN before it. Call `open` first.

    It is written and synced before segments are deleted. So at a start it is known whether a missing segment was
    deleted on purpose or is damage. Two slots are written in turn and in place. A torn write leaves the other slot
    valid, and no free disk space is needed.

        slot: segment u64 | LSN u64 | CRC-32 u32 of both, 512 bytes apart
    """

    def __init__(self, disk: Disk, directory: Path, *, label: str) -> None:
        self._disk = disk
        self._directory = directory
        self._label = label
        self.segment = 1
        """First segment of the log."""
        self.lsn = 0
        """Last deleted LSN."""
        self._slot = 0
        """The slot that is written next."""

    def open(self) -> None:
        """Reads the file or creates it. Raises LogFailedError."""
        try:
            with contextlib.closing(self._disk.open(self._directory / FILE, create=True)) as file:
                if file.size() < 2 * _SLOT_BYTES:
                    file.write_at(0, bytes(2 * _SLOT_BYTES))  # reserves the disk space now
                    file.fdatasync()
                    self._disk.sync_directory(self._directory)
                slots = [
                    (*_decode_slot(disk.read_or_zeros(file, slot * _SLOT_BYTES, _SLOT.size)), 1 - slot)
                    for slot in (0, 1)
                ]
        except OSError as error:
            raise disk.write_error(error, self._directory, self._label) from error
        self.segment, self.lsn, self._slot = max(slots)

    def advance(self, segment: int, lsn: int) -> None:
        """Stores and syncs a new start of the log: its first segment and the last deleted LSN.

        Raises LogFailedError.
        """
        assert (segment, lsn) >= (self.segment, self.lsn), (segment, lsn, self.segment, self.lsn)
        data = _SLOT.pack(segment, lsn, 0)[:-4]
        try:
            with contextlib.closing(self._disk.open(self._directory / FILE)) as file:
                file.write_at(self._slot * _SLOT_BYTES, data + zlib.crc32(data).to_bytes(4, "big"))
                file.fdatasync()
        except OSError as error:
            raise disk.write_error(error, self._directory, self._label) from error
        self.segment = segment
        self.lsn = lsn
        self._slot = 1 - self._slot

    def confirm(self) -> None:
        """Writes the start of the log to the file again, unchanged, and syncs the file. Raises LogFailedError.

        This is necessary after opening the file, because the previous process may have ended between writing and
        syncing it.
        """
        self._slot = 1 - self._slot
        self.advance(self.segment, self.lsn)


def _decode_slot(data: bytes) -> tuple[int, int]:
    segment, lsn, checksum = _SLOT.unpack(data) if len(data) == _SLOT.size else (0, 0, 0)
    return (segment, lsn) if segment and zlib.crc32(data[:-4]) == checksum else (1, 0)


class CommittedRecordsLostError(errors.SixfoldError):
    """A recovery would remove records that the node knows to be durable. The node keeps them and stops."""


def check_durable[P](acceptor: Acceptor[P], directory: Path, label: str) -> None:
    """Raises CommittedRecordsLostError if a new writer would discard records that the node knows are durable."""
    if (event := acceptor.last_truncation) is not None:
        raise CommittedRecordsLostError(
            f"{label}: a writer started epoch {format_epoch(event.epoch)} at LSN {event.durable_lsn}, but records up to "
            f"LSN {acceptor.prefix.compacted_lsn} were durable: more nodes lost their logs than the quorum "
            f"tolerates. This node stops and keeps its records; save the content of {directory} before you do "
            "anything else"
        )


ACKNOWLEDGED_FILE = "acknowledged"
_ACKNOWLEDGED = struct.Struct(">IQ")


def decode_acknowledged(data: bytes) -> tuple[int, int]:
    """Returns the segment and its size from the content of the file `acknowledged`; (0, 0) if it is new or damaged."""
    fields = data[: _ACKNOWLEDGED.size]
    checksum = data[_ACKNOWLEDGED.size : _ACKNOWLEDGED.size + 4]
    if zlib.crc32(fields).to_bytes(4, "big") != checksum:
        return 0, 0
    segment, size = _ACKNOWLEDGED.unpack(fields)
    return segment, size


class AcknowledgedFile:
    """The file `acknowledged`: the end of the last synced frame. Without it, a damaged last frame would look torn.

    It is written after each sync of the log, and is itself synced only when it is closed. So it is never ahead of the
    log, and only after a power loss behind it. A torn file is ignored. All methods but `close` raise OSError.

        segment u32 | bytes of its frames u64 | CRC-32 u32 of both
    """

    def __init__(self, disk: Disk, directory: Path) -> None:
        self._disk = disk
        self._path = directory / ACKNOWLEDGED_FILE
        self._file: File | None = None

    def _open(self) -> File:
        if self._file is None:
            self._file = self._disk.open(self._path, create=True)
        return self._file

    def read(self) -> tuple[int, int]:
        """Returns the segment and the bytes of its synced frames; (0, 0) if they are unknown."""
        return decode_acknowledged(disk.read_or_zeros(self._open(), 0, _SLOT_BYTES))

    def write(self, segment: int, size: int) -> None:
        """Notes that the first `size` bytes of `segment` are synced. Call it before they are acknowledged."""
        fields = _ACKNOWLEDGED.pack(segment, size)
        self._open().write_at(0, fields + zlib.crc32(fields).to_bytes(4, "big"))

    def close(self) -> None:
        if self._file is not None:
            with contextlib.suppress(OSError):
                self._file.fdatasync()
            self._file.close()
            self._file = None
