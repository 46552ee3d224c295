"""A disk that forgets what was not fsynced: an apsw VFS under the log, for tests of power loss.

Writes are seen at once and kept apart until an fsync of their file. A file's name is kept apart likewise, until an
fsync of its directory, and the directory's until one of the directory above: a file that was fsynced but not entered
anywhere is gone. `after_power_loss` is what a machine finds when it starts again: all that was fsynced, and any part of
the rest, or nothing of it, since a disk may have written some of it in any order.
"""

from __future__ import annotations

import os
import random
import threading
from pathlib import Path
from typing import Any, cast

import apsw

_Write = tuple[int, bytes | None]


def _apply(content: bytearray, writes: list[_Write]) -> bytearray:
    for offset, data in writes:
        if data is None:
            del content[offset:]
            continue
        content.extend(bytes(max(0, offset - len(content))))
        content[offset : offset + len(data)] = data
    return content


class Disk(apsw.VFS):
    """A VFS of files in memory. Without a `directory`, each name is durable at once."""

    def __init__(self, name: str, content: dict[str, bytes] | None = None, *, directory: Path | None = None) -> None:
        super().__init__(name, base="")
        self.name = name
        self._directory = directory
        self._directory_entered = directory is None
        self._entered = set(content or {})
        self._lock = threading.Lock()
        self._durable = dict(content or {})
        self._pending: dict[str, list[_Write]] = {}
        self._visible = {name: bytearray(content) for name, content in self._durable.items()}

    def after_power_loss(self, rng: random.Random, share: float) -> dict[str, bytes]:
        """The files after a power loss, with about `share` of the writes that were not synced."""
        with self._lock:
            files: dict[str, bytes] = {}
            if not self._directory_entered:
                return files
            for name in self._visible if self._directory is None else self._entered:
                written = [write for write in self._pending.get(name, []) if rng.random() < share]
                files[name] = bytes(_apply(bytearray(self._durable.get(name, b"")), written))
            return files

    def fsync(self, descriptor: int) -> None:
        """Replaces `os.fsync`: makes the names in a directory durable.

        SQLite's own VFS syncs the directory when it makes a write-ahead log. It promises that nowhere, so this one does
        not.
        """
        path = Path(os.readlink(f"/proc/self/fd/{descriptor}"))
        with self._lock:
            if path == self._directory:
                self._entered.update(self._visible)
            elif self._directory is not None and path == self._directory.parent:
                self._directory_entered = True

    def write(self, name: str, write: _Write) -> None:
        with self._lock:
            _apply(self._visible.setdefault(name, bytearray()), [write])
            self._pending.setdefault(name, []).append(write)

    def sync(self, name: str) -> None:
        with self._lock:
            self._durable[name] = bytes(self._visible[name])
            self._pending.pop(name, None)

    def content(self, name: str) -> bytearray:
        return self._visible[name]

    def xOpen(self, name: str | apsw.URIFilename | None, flags: list[int]) -> apsw.VFSFile:
        path = Path(name.filename() if isinstance(name, apsw.URIFilename) else str(name)).name
        with self._lock:
            self._visible.setdefault(path, bytearray())
        flags[1] = flags[0]
        return cast("apsw.VFSFile", _File(self, path))

    def xAccess(self, pathname: str, flags: int) -> bool:
        return Path(pathname).name in self._visible

    def xDelete(self, filename: str, syncdir: bool) -> None:
        with self._lock:
            for files in (self._visible, self._durable, self._pending):
                files.pop(Path(filename).name, None)
            self._entered.discard(Path(filename).name)

    def xFullPathname(self, name: str) -> str:
        return name


class _File:
    def __init__(self, disk: Disk, name: str) -> None:
        self._disk = disk
        self._name = name

    def xRead(self, amount: int, offset: int) -> bytes:
        return bytes(self._disk.content(self._name)[offset : offset + amount])

    def xWrite(self, data: Any, offset: int) -> None:
        self._disk.write(self._name, (offset, bytes(data)))

    def xTruncate(self, newsize: int) -> None:
        self._disk.write(self._name, (newsize, None))

    def xSync(self, flags: int) -> None:
        self._disk.sync(self._name)

    def xFileSize(self) -> int:
        return len(self._disk.content(self._name))

    def xLock(self, level: int) -> None: ...

    def xUnlock(self, level: int) -> None: ...

    def xCheckReservedLock(self) -> bool:
        return False

    def xFileControl(self, operation: int, pointer: int) -> bool:
        return False

    def xSectorSize(self) -> int:
        return 4096

    def xDeviceCharacteristics(self) -> int:
        return apsw.SQLITE_IOCAP_POWERSAFE_OVERWRITE  # as SQLite takes for granted of a disk

    def xClose(self) -> None: ...
