"""Finds the changed files in the data folder while the system is running. All methods do blocking I/O.

The scanner takes no lock, so a git push never waits for the backup. The result is still consistent, because the files
are read in the order that `inventory.py` defines.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Callable
from pathlib import Path

from sixfold import clock as clocks
from sixfold_functions.backup import inventory
from sixfold_functions.backup.archive import Change, Chunk, Folder, Removal
from sixfold_functions.backup.errors import BackupError

CHUNK_BYTES = 4 * 1024 * 1024
PASSES_MAX = 10
SETTLED_NS = 2_000_000_000
"""File systems store times coarsely. A modification time younger than this may stay the same after a change."""
_SMALL_BYTES = 64 * 1024
_LINKS_DEPTH = 2
"""Symbolic links are followed for paths such as `git` and `git/web.git`, which may be on another disk."""

Stamp = tuple[int, int, int]
"""Inode, size and modification time of a file. While they stay the same, its content is the same."""
FOLDER: Stamp = (0, -1, 0)
_UNSETTLED: Stamp = (0, -2, 0)


class Scanner:
    """Finds changed files in the data folder and passes each change to the callback `add`.

    After an error, use a new Scanner.
    """

    def __init__(self, data_dir: Path, stamps: dict[bytes, Stamp], add: Callable[[Change], None]) -> None:
        """Creates a scanner that finds changed files in `data_dir` and passes each change to `add`.

        `stamps` has the inode, size and modification time of each file that is already in the backup, by path.
        """
        self._data_dir = os.fspath(data_dir)
        self._add = add
        self._clock = clocks.SystemClock()  # the real clock, because file times come from it
        self._known: dict[str, dict[str, Stamp]] = {"": {}}
        """Stamps by folder and name."""
        for path, stamp in stamps.items():
            folder, _, name = os.fsdecode(path).rpartition("/")
            self._known.setdefault(folder, {})[name] = stamp
        self._new_stamps: dict[bytes, Stamp | None] = {}
        self._unchanged: dict[str, tuple[Stamp, list[str]]] = {}
        """The stamp and the subfolders of folders. While a folder keeps that stamp, its files are not checked."""
        self._published: dict[int, tuple[Stamp, bytes]] = {}
        """The stamp and content of each `inventory.PUBLISHED`, by its repository's inode, which a rename keeps."""

    def take_stamps(self) -> dict[bytes, Stamp | None]:
        """Returns inode, size and mtime of each path that changed since the last call; None for a deleted path."""
        taken, self._new_stamps = self._new_stamps, {}
        return taken

    def read_published(self) -> None:
        """Reads the file in which each git repository lists the pushes whose events are published. Raises OSError.

        The next scan reports the content that was read now, even if the file changes meanwhile.
        """
        before, self._published = self._published, {}
        for repository in Path(self._data_dir, "git").glob("*.git"):
            try:
                inode, file = repository.stat().st_ino, repository / inventory.PUBLISHED
                stamp = self._stamp("", file.stat())
                is_known = stamp != _UNSETTLED and inode in before and before[inode][0] == stamp
                self._published[inode] = before[inode] if is_known else (stamp, file.read_bytes())
            except (FileNotFoundError, NotADirectoryError):
                continue

    def scan(self) -> None:
        """Finds the changes in the data folder since the last scan, and passes each to the scanner's callback `add`.

        Raises OSError and BackupError.
        """
        self._folder("", os.stat(self._data_dir))

    def _folder(self, path: str, found: os.stat_result) -> None:
        if not inventory.has_moving_content(path):
            self._pass(path, found)
            return
        # What moves during a pass may be missed in both places. So pass again if a pack or a repository has gone.
        watched = path if path == "git" else f"{path}/pack"
        for _ in range(PASSES_MAX):
            names = _listed(f"{self._data_dir}/{watched}")
            self._pass(path, found)
            gone = names - _listed(f"{self._data_dir}/{watched}")
            if all(inventory.is_left_out(f"{watched}/{name}") for name in gone):
                return
        raise BackupError(f"{self._data_dir}/{path} changed during {PASSES_MAX} attempts to read it; retrying")

    def _pass(self, path: str, found: os.stat_result) -> None:
        stamp, known = self._stamp("", found), self._known.setdefault(path, {})
        unchanged = self._unchanged.get(path)
        if unchanged is not None and unchanged[0] == stamp:
            for name in unchanged[1]:
                self._entry(path, name)
            return
        names = inventory.ordered(path, _listed(f"{self._data_dir}/{path}"))
        for name in known.keys() - set(names):
            self._remove(path, name)
        for name in names:
            if name in known or not inventory.is_left_out(_joined(path, name)):
                self._entry(path, name)
        if inventory.changes_by_renames_only(path) and _UNSETTLED not in (stamp, *known.values()):
            self._unchanged[path] = stamp, [name for name in names if known.get(name) == FOLDER]

    def _entry(self, folder: str, name: str) -> None:
        path, known = _joined(folder, name), self._known[folder].get(name)
        try:
            found = os.stat(f"{self._data_dir}/{path}", follow_symlinks=path.count("/") < _LINKS_DEPTH)
            if known is not None and (known == FOLDER) != stat.S_ISDIR(found.st_mode):
                self._remove(folder, name)
                known = None
            if stat.S_ISDIR(found.st_mode):
                if known is None:
                    self._add(Folder(os.fsencode(path), found.st_mode & 0o777))
                    self._remember(folder, name, FOLDER)
                self._folder(path, found)
            elif not stat.S_ISREG(found.st_mode):
                self._remove(folder, name)
            elif path.startswith("git/") and path.split("/", 2)[-1] == inventory.PUBLISHED:
                self._published_file(folder, name)
            elif known == _UNSETTLED or known != self._stamp(path, found):
                self._file(folder, name)
        except (FileNotFoundError, NotADirectoryError, IsADirectoryError):
            self._remove(folder, name)

    def _file(self, folder: str, name: str) -> None:
        path = _joined(folder, name)
        with open(f"{self._data_dir}/{path}", "rb") as file:
            found = os.fstat(file.fileno())
            stamp = self._stamp(path, found)
            for offset in range(0, max(found.st_size, 1), CHUNK_BYTES):
                data = file.read(min(CHUNK_BYTES, found.st_size - offset))
                self._add(Chunk(os.fsencode(path), found.st_mode & 0o777, offset, data))
                if len(data) < CHUNK_BYTES:
                    break
        self._remember(folder, name, stamp)

    def _published_file(self, folder: str, name: str) -> None:
        read = self._published.get(os.stat(f"{self._data_dir}/{folder}/..").st_ino)
        if read is None:
            self._remove(folder, name)
        elif read[0] == _UNSETTLED or read[0] != self._known[folder].get(name):
            self._add(Chunk(os.fsencode(_joined(folder, name)), 0o600, 0, read[1]))
            self._remember(folder, name, read[0])

    def _stamp(self, path: str, found: os.stat_result) -> Stamp:
        if inventory.is_immutable(path):
            return 0, found.st_size, 0  # git updates the time of an object that it receives again
        is_young = abs(self._clock.now() * 1e9 - found.st_mtime_ns) < SETTLED_NS
        if is_young and (found.st_size <= _SMALL_BYTES or stat.S_ISDIR(found.st_mode)):
            return _UNSETTLED
        return found.st_ino, found.st_size, found.st_mtime_ns

    def _remember(self, folder: str, name: str, stamp: Stamp) -> None:
        self._known[folder][name] = self._new_stamps[os.fsencode(_joined(folder, name))] = stamp

    def _remove(self, folder: str, name: str) -> None:
        if name in self._known[folder]:
            self._add(Removal(os.fsencode(_joined(folder, name))))
            self._unchanged.pop(folder, None)
            self._forget(folder, name)

    def _forget(self, folder: str, name: str) -> None:
        path = _joined(folder, name)
        for inner in list(self._known.get(path, ())):
            self._forget(path, inner)
        self._known.pop(path, None)
        self._unchanged.pop(path, None)
        del self._known[folder][name]
        self._new_stamps[os.fsencode(path)] = None


def _joined(folder: str, name: str) -> str:
    return f"{folder}/{name}" if folder else name


def _listed(folder: str) -> set[str]:
    try:
        return set(os.listdir(folder))
    except (FileNotFoundError, NotADirectoryError):
        return set()
