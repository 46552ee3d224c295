"""File operations of a segment log, as a port: the machine's files, or a simulated disk in tests.

Written data is durable only after `fdatasync`, and a new file only after its directory was synced. All operations raise
OSError. After a failure, nothing more may be written, because a failed fsync marks pages as clean (Rebello et al., "Can
Applications Recover from fsync Failures?", ATC 2020).
"""

from __future__ import annotations

import collections
import errno
import itertools
import os
from collections.abc import Callable
from pathlib import Path
from typing import Protocol

import structlog

from sixfold import errors
from sixfold.files.lock import FileLock
from sixfold.machine import clock as clocks
from sixfold.machine import platform
from sixfold_events.types.volume import VolumeRedoBatch
from sixfold_functions.volume.protocol.acceptor import Redo

LOCK_FILE = "lock"
"""The file in a node's directory that the running node has locked."""


class File(Protocol):
    """An open file of a storage node's log. Tests replace it with a file on a simulated disk."""

    def size(self) -> int: ...

    def append(self, data: bytes) -> None:
        """Writes all of `data` at the end. After an error, the file may contain a part of it."""

    def write_at(self, position: int, data: bytes) -> None:
        """Writes all of `data` at `position`, at most the file's size. After an error, it may contain a part of it."""

    def read_at(self, position: int, size: int) -> bytes: ...

    def truncate(self, size: int) -> None: ...

    def fdatasync(self) -> None:
        """Makes everything written to this file durable. Raises an error if the file was deleted."""

    def close(self) -> None: ...


class Disk(Protocol):
    """The file system operations that a storage node needs. Tests replace it with a simulated disk."""

    def make_directory(self, path: Path) -> None:
        """Creates `path` and its parents, durably."""

    def names(self, path: Path) -> list[str]:
        """Names of the files in a directory, sorted."""

    def open(self, path: Path, *, create: bool = False) -> File:
        """Opens a file for reading and writing.

        With `create`, a missing file is created. The caller must sync the directory of a new file.
        """

    def rename(self, path: Path, target: Path) -> None:
        """Renames a file within its directory, and replaces `target` if it exists.

        The rename is durable only after a call of the method `sync_directory`.
        """

    def remove(self, path: Path) -> None:
        """Deletes a file. The deletion is durable only after `sync_directory`."""

    def sync_directory(self, path: Path) -> None:
        """Fsyncs the directory `path`, so that the creation, renaming and deletion of its files survive a power loss."""

    def lock(self, path: Path) -> File:
        """Takes a lock that ends with the process. Raises BlockingIOError if another process has it."""


def get_node_directory(data_dir: Path, volume: str, node: str) -> Path:
    """Directory with the log of the storage node `node`."""
    return data_dir / "volume" / volume / node


def disk_usage(directory: Path) -> tuple[int, int]:
    """Free bytes and total bytes of the file system of `directory`. Raises OSError."""
    stats = os.statvfs(directory)
    return stats.f_bavail * stats.f_frsize, stats.f_blocks * stats.f_frsize


class OsFile:
    """Implements `File` with a real file descriptor."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._end = os.fstat(descriptor).st_size

    def size(self) -> int:
        return self._end

    def append(self, data: bytes) -> None:
        self.write_at(self._end, data)

    def write_at(self, position: int, data: bytes) -> None:
        view = memoryview(data)
        while view:
            written = os.pwrite(self._descriptor, view, position)
            position += written
            self._end = max(self._end, position)
            view = view[written:]

    def read_at(self, position: int, size: int) -> bytes:
        parts = []
        while size > 0 and (part := os.pread(self._descriptor, min(size, 1 << 24), position)):
            parts.append(part)
            position += len(part)
            size -= len(part)
        return b"".join(parts)

    def truncate(self, size: int) -> None:
        os.ftruncate(self._descriptor, size)
        self._end = size

    def fdatasync(self) -> None:
        platform.sync_data(self._descriptor)
        if platform.is_deleted(self._descriptor):
            raise FileNotFoundError(
                errno.ENOENT, "the file was deleted while it was being written"
            )  # it disappears with the process

    def close(self) -> None:
        os.close(self._descriptor)


class OsDisk:
    """Implements `Disk` with the machine's real file system."""

    def make_directory(self, path: Path) -> None:
        missing = [directory for directory in (path, *path.parents) if not directory.exists()]
        path.mkdir(parents=True, exist_ok=True)
        for directory in missing:
            self.sync_directory(directory.parent)

    def names(self, path: Path) -> list[str]:
        return sorted(os.listdir(path)) if path.exists() else []

    def open(self, path: Path, *, create: bool = False) -> OsFile:
        return OsFile(os.open(path, os.O_RDWR | os.O_CLOEXEC | (os.O_CREAT if create else 0), 0o600))

    def rename(self, path: Path, target: Path) -> None:
        path.replace(target)

    def remove(self, path: Path) -> None:
        path.unlink()

    def sync_directory(self, path: Path) -> None:
        platform.sync_path(path)

    def lock(self, path: Path) -> OsFile:
        lock = FileLock(path)
        lock.acquire()
        return OsFile(lock.descriptor)


# Errors of a node's files, and a limited number of open files.

OPEN_MAX = 16
"""Maximum number of open segments: the newest one, and those that were read last."""

PAGE_BYTES = 4096
"""Size of a memory page. A page can be read completely or not at all."""


class LogError(errors.SixfoldError):
    """Base class of the segment log's errors."""


class LogDamagedError(LogError):
    """Data that was fsynced is missing or damaged: the disk changed or lost it."""


class LogForeignError(LogError):
    """The directory contains the log of another storage node."""


class LogFailedError(LogError):
    """A file operation failed. The process must end, so that the next start reads what is really on disk."""


class LogFullError(LogFailedError):
    """The disk is full."""


# A durable record is on four of six nodes. So any three intact logs together have all records, and two may not.
_INTACT_HINT = "`sixfold volume status` does not show them as down, joining or damaged"
_OTHERWISE = (
    "Otherwise keep its files; if four or more nodes are damaged or lost, restore the volume from its backup "
    '("A lost volume" in docs/services/volume.md)'
)


def repair_advice(directory: Path, label: str) -> str:
    """Returns the advice for an operator whose storage node has a damaged log in `directory`. `label` names the node."""
    return (
        f"Check the disk. If at least three other nodes have intact logs ({_INTACT_HINT}), move {directory} away and "
        f"start {label} again: it gets all records from them, and counts again once it has caught up. {_OTHERWISE}"
    )


def format_missing_file_message(path: Path) -> str:
    """Error message for a log file that was deleted while the node runs."""
    return (
        f"{path} is missing; put the deleted files back, or restart this node if at least three others have intact "
        f"logs ({_INTACT_HINT}): it begins with an empty log and gets all records from them. {_OTHERWISE}"
    )


def write_error(error: OSError, directory: Path, label: str) -> LogFailedError:
    """Converts an OSError of a write or sync in `directory` to LogFullError or LogFailedError. `label` names the node."""
    if error.errno in (errno.ENOSPC, errno.EDQUOT, errno.EFBIG):
        return LogFullError(
            f"{label}: no free disk space in {directory} ({error.strerror}); free some space, then start it "
            "again: the records that it acknowledged are kept, and it catches up"
        )
    return LogFailedError(
        f"{label}: cannot write to {directory} ({error}); the node stops, because after a failed sync it is "
        "unknown what is on disk. Check the disk, then start it again"
    )


def read_or_zeros(file: File, position: int, size: int) -> bytes:
    """Reads `size` bytes at `position`. Pages that the disk cannot read are returned as zeros.

    Use it only for data with a checksum, which detects the zeros as damage. Do not use it to find an incomplete last
    write, because the zeros would look like one.
    """
    try:
        return file.read_at(position, size)
    except OSError as error:
        if error.errno != errno.EIO:
            raise
    end = position + size
    cuts = [position, *range(position - position % PAGE_BYTES + PAGE_BYTES, end, PAGE_BYTES), end]
    if len(cuts) == 2:
        return bytes(size)
    return b"".join(read_or_zeros(file, first, last - first) for first, last in itertools.pairwise(cuts))


def read_file(file: File, path: Path, remedy: str) -> bytes:
    """Reads a whole file. Raises LogDamagedError if the disk cannot read a part of it.

    The function `read_or_zeros` returns zeros for such a part. This function never does, because zeros could be
    mistaken for an incomplete last write. `remedy` is advice for the user, and is added to the error message.
    """
    try:
        return file.read_at(0, file.size())
    except OSError as error:
        if error.errno != errno.EIO:
            raise
        raise LogDamagedError(f"{path}: the disk cannot read a part of it ({error.strerror}). {remedy}") from error


class FileCache:
    """A cache of open segment files, by segment number. Only the `OPEN_MAX` most recently used files stay open."""

    def __init__(self, disk: Disk, path: Callable[[int], Path]) -> None:
        self._disk = disk
        self._path = path
        self._open: collections.OrderedDict[int, File] = collections.OrderedDict()

    def get(self, number: int) -> File:
        """Returns file `number`, which must exist. Raises OSError."""
        file = self._open.get(number)
        if file is None:
            return self._cache_file(number, self._disk.open(self._path(number)))
        self._open.move_to_end(number)
        return file

    def create(self, number: int) -> File:
        """Opens the file with the given `number`, and creates it if it does not exist. Raises OSError."""
        return self._cache_file(number, self._disk.open(self._path(number), create=True))

    def evict(self, number: int) -> None:
        """Closes the file with this `number`. Called when the file is replaced or will be deleted."""
        file = self._open.pop(number, None)
        if file is not None:
            file.close()

    def _cache_file(self, number: int, file: File) -> File:
        self._open[number] = file
        while len(self._open) > OPEN_MAX:
            self._open.popitem(last=False)[1].close()
        return file

    def close(self) -> None:
        for file in self._open.values():
            file.close()
        self._open.clear()


RESERVED_BYTES = 128 * 1024 * 1024
"""Free disk space that new records may not use (see `FreeSpace`). Records of earlier epochs may use it, so that a
writer can take over the volume. A node that lacks many of those can use it up, and then stops. An idle writer's batches
take 4 MB of it a day."""
RESERVED_DIVISOR = 20
"""On a small disk, the reserved space is the disk's size divided by this number."""
PLENTY_BYTES = 1 << 30
PLENTY_S = 0.1
"""A disk with `PLENTY_BYTES` for new records does not fill up within this time, so it is not checked for each batch."""


class FreeSpace:
    """Rejects new records when the free disk space of a storage node is below a reserve.

    A node stops when a write finds no space, and six disks of the same size fill up together. Then no node could serve
    reads or learn that old records may be deleted. So when only the reserve is left, a node drops new records, as if
    the bus had lost them. It still serves reads and receives requests to delete old records. It fetches the dropped
    records once there is space again.
    """

    def __init__(self, directory: Path, label: str, clock: clocks.Clock) -> None:
        self._directory = directory
        self._label = label
        self._clock = clock
        self._is_full = False
        self._plenty_until_s = 0.0

    def measure_available_bytes(self) -> int:
        """Returns the free disk space for new records; 0 if the disk is too full to accept any. Raises OSError."""
        free, size = disk_usage(self._directory)
        return max(free - min(RESERVED_BYTES, size // RESERVED_DIVISOR), 0)

    def has_space_for(self, event: Redo) -> bool:
        """Whether the node has enough disk space to store `event`. Raises OSError.

        Only batches with new records can be rejected.
        """
        if not isinstance(event, VolumeRedoBatch) or not event.payloads or event.origin_epoch != event.epoch:
            return True
        if (now_s := self._clock.monotonic()) < self._plenty_until_s:
            return True
        is_full = not (available := self.measure_available_bytes())
        if available >= PLENTY_BYTES:
            self._plenty_until_s = now_s + PLENTY_S
        if is_full != self._is_full:
            self._is_full = is_full
            log = structlog.get_logger().bind(node=self._label, directory=str(self._directory), left_bytes=available)
            if is_full:
                log.error(
                    "the disk is full; the node serves reads but accepts no new records", action="volume.node.full"
                )
            else:
                log.info("free disk space again; the node fetches missing records", action="volume.node.disk_available")
        return not is_full
