"""Two small files in which a storage node stores facts about its log.

The file `floor` says where the log starts. The file `acknowledged` has the last LSN that the node acknowledged.
"""

from __future__ import annotations

import struct
import zlib
from pathlib import Path
from typing import TypeVar

from sixfold import errors
from sixfold_functions.volume import disk
from sixfold_functions.volume.disk import Disk, File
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
            file = self._disk.open(self._directory / FILE, create=True)
            try:
                if file.size() < 2 * _SLOT_BYTES:
                    file.write_at(0, bytes(2 * _SLOT_BYTES))  # reserves the disk space now
                    file.fdatasync()
                    self._disk.sync_directory(self._directory)
                slots = [
                    (*_decode_slot(disk.read_or_zeros(file, slot * _SLOT_BYTES, _SLOT.size)), 1 - slot)
                    for slot in (0, 1)
                ]
            finally:
                file.close()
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
            file = self._disk.open(self._directory / FILE)
            try:
                file.write_at(self._slot * _SLOT_BYTES, data + zlib.crc32(data).to_bytes(4, "big"))
                file.fdatasync()
            finally:
                file.close()
        except OSError as error:
            raise disk.write_error(error, self._directory, self._label) from error
        self.segment, self.lsn, self._slot = segment, lsn, 1 - self._slot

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


P = TypeVar("P")

_ACKNOWLEDGED = struct.Struct(">QQI")


class AcknowledgedRecordsLostError(errors.SixfoldError):
    """The node's log ends before the last LSN that the node has acknowledged."""


class CommittedRecordsLostError(errors.SixfoldError):
    """A recovery would remove records that the node knows to be durable. The node keeps them and stops."""


def check_durable(acceptor: Acceptor[P], directory: Path, label: str) -> None:
    """Raises CommittedRecordsLostError if a new writer would discard records that the node knows are durable."""
    if (event := acceptor.last_truncation) is not None:
        raise CommittedRecordsLostError(
            f"{label}: a writer started epoch {format_epoch(event.epoch)} at LSN {event.durable_lsn}, but records up to "
            f"LSN {acceptor.prefix.compacted_lsn} were durable: more nodes lost their logs than the quorum "
            f"tolerates. This node stops and keeps its records; save the content of {directory} before you do "
            "anything else"
        )


class AcknowledgedFile:
    """The file `acknowledged`: the highest LSN that a node acknowledged, and its log epoch.

    It is used only to detect a log that is too short. So it is not synced, and a torn file is ignored.
    """

    def __init__(self, disk: Disk, directory: Path, *, label: str) -> None:
        self._disk = disk
        self._directory = directory
        self._label = label
        self._file: File | None = None

    def check(self, acceptor: Acceptor[P]) -> None:
        """Raises AcknowledgedRecordsLostError if the node's log ends before the last LSN that the node acknowledged.

        Without this check, a damaged last write would look like an incomplete one and be cut off without an error. This
        method also opens the file, so that later acknowledgements can be written to it. Raises OSError.
        """
        self._file = self._disk.open(self._directory / "acknowledged", create=True)
        log_epoch, complete_lsn = self._read(self._file)
        if (acceptor.log_epoch, acceptor.prefix.complete_lsn) < (
            log_epoch,
            complete_lsn,
        ) and acceptor.epoch <= log_epoch:
            raise AcknowledgedRecordsLostError(
                f"{self._label}: its log ends at LSN {acceptor.prefix.complete_lsn}, but it had acknowledged LSN "
                f"{complete_lsn}: the disk lost data that was fsynced. "
                f"{disk.repair_advice(self._directory, self._label)}"
            )

    def _read(self, file: File) -> tuple[int, int]:
        """Returns the log epoch and the LSN of the last acknowledgement; (0, 0) if the file is new or damaged."""
        data = disk.read_or_zeros(file, 0, _ACKNOWLEDGED.size)
        if len(data) < _ACKNOWLEDGED.size:
            return 0, 0
        log_epoch, complete_lsn, checksum = _ACKNOWLEDGED.unpack(data)
        return (log_epoch, complete_lsn) if zlib.crc32(data[:-4]) == checksum else (0, 0)

    def write(self, log_epoch: int, complete_lsn: int) -> None:
        """Writes the log epoch and the LSN of an acknowledgement to the file, before the acknowledgement is sent."""
        if self._file is not None:
            data = _ACKNOWLEDGED.pack(log_epoch, complete_lsn, 0)[:-4]
            self._file.write_at(0, data + zlib.crc32(data).to_bytes(4, "big"))

    def close(self) -> None:
        if self._file is not None:
            self._file.close()
            self._file = None
