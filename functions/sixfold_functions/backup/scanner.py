"""Finds the changed files in the data directory while the system is running. All methods do blocking I/O.

The scanner takes no lock, so a git push never waits for the backup. The result is still consistent, because the files
are read in the order that `inventory.py` defines.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Callable, Iterable
from pathlib import Path

from sixfold.machine import clock as clocks
from sixfold_functions.backup import inventory
from sixfold_functions.backup.archive import Change, Chunk, Directory, Removal
from sixfold_functions.backup.errors import BackupError

CHUNK_BYTES = 4 * 1024 * 1024
PASSES_MAX = 10
RACY_WINDOW_NS = 2_000_000_000
"""File systems store times coarsely. A modification time younger than this may stay the same after a change."""
_SMALL_BYTES = 64 * 1024
_LINKS_DEPTH = 2
"""Symbolic links are followed for paths such as `git` and `git/web.git`, which may be on another disk."""

Stamp = tuple[int, int, int]
"""Inode, size and modification time of a file. While they stay the same, its content is the same."""
DIRECTORY: Stamp = (0, -1, 0)
_RACY: Stamp = (0, -2, 0)


class Scanner:
    """Finds changed files in the data directory and passes each change to the callback `add`.

    After an error, use a new Scanner.
    """

    def __init__(self, data_dir: Path, stamps: dict[bytes, Stamp], add: Callable[[Change], None]) -> None:
        """Creates a scanner that finds changed files in `data_dir` and passes each change to `add`.

        `stamps` has the inode, size and modification time of each file that is already in the backup, by path.
        """
        self._data_dir = os.fspath(data_dir)
        self._add = add
        self._clock = clocks.SystemClock()  # the real clock, because file times come from it
        self._stamps: dict[str, dict[str, Stamp]] = {"": {}}
        """Stamps by directory and name."""
        for path, stamp in stamps.items():
            directory, _, name = os.fsdecode(path).rpartition("/")
            self._stamps.setdefault(directory, {})[name] = stamp
        self._new_stamps: dict[bytes, Stamp | None] = {}
        self._unchanged: dict[str, tuple[Stamp, list[str]]] = {}
        """The stamp and the subdirectories of directories. While a directory keeps that stamp, its files are not checked."""
        self._published: dict[int, tuple[Stamp, bytes]] = {}
        """The stamp and content of each `inventory.PUBLISHED`, by its repository's inode, which a rename keeps."""

    def pop_changed_stats(self) -> dict[bytes, Stamp | None]:
        """Returns inode, size and mtime of each path that changed since the last call; None for a deleted path."""
        stamps, self._new_stamps = self._new_stamps, {}
        return stamps

    def read_published(self) -> None:
        """Reads the file in which each git repository lists the pushes whose events are published. Raises OSError.

        The next scan reports the content that was read now, even if the file changes meanwhile.
        """
        before, self._published = self._published, {}
        for repository in Path(self._data_dir, "git").glob("*.git"):
            try:
                inode = repository.stat().st_ino
                file = repository / inventory.PUBLISHED
                stamp = self._build_stamp("", file.stat())
                is_known = stamp != _RACY and inode in before and before[inode][0] == stamp
                self._published[inode] = before[inode] if is_known else (stamp, file.read_bytes())
            except FileNotFoundError, NotADirectoryError:
                continue

    def scan(self) -> None:
        """Finds the changes in the data directory since the last scan, and passes each to the scanner's callback `add`.

        Raises OSError and BackupError.
        """
        self._scan_directory("", os.stat(self._data_dir))

    def stamp(self, paths: Iterable[bytes]) -> dict[bytes, Stamp | None]:
        """Returns the stamps with which a later scanner takes `paths` for backed up. Raises OSError."""
        stats = {path: os.stat(f"{self._data_dir}/{os.fsdecode(path)}") for path in paths}
        return {
            path: DIRECTORY if stat.S_ISDIR(file_stat.st_mode) else self._build_stamp(os.fsdecode(path), file_stat)
            for path, file_stat in stats.items()
        }

    def _scan_directory(self, path: str, file_stat: os.stat_result) -> None:
        if not inventory.has_moving_content(path):
            self._scan_once(path, file_stat)
            return
        # What moves during a pass may be missed in both places. So pass again if a pack or a repository has gone.
        watched = path if path == "git" else f"{path}/pack"
        for _ in range(PASSES_MAX):
            names = _list_names(f"{self._data_dir}/{watched}")
            self._scan_once(path, file_stat)
            removed_names = names - _list_names(f"{self._data_dir}/{watched}")
            if all(inventory.is_excluded(f"{watched}/{name}") for name in removed_names):
                return
        raise BackupError(f"{self._data_dir}/{path} changed during {PASSES_MAX} attempts to read it; retrying")

    def _scan_once(self, path: str, file_stat: os.stat_result) -> None:
        stamp = self._build_stamp("", file_stat)
        stamps = self._stamps.setdefault(path, {})
        unchanged = self._unchanged.get(path)
        if unchanged is not None and unchanged[0] == stamp:
            for name in unchanged[1]:
                self._scan_entry(path, name)
            return
        names = inventory.sort_for_reading(path, _list_names(f"{self._data_dir}/{path}"))
        for name in stamps.keys() - set(names):
            self._remove(path, name)
        for name in names:
            if name in stamps or not inventory.is_excluded(_join(path, name)):
                self._scan_entry(path, name)
        if inventory.changes_by_renames_only(path) and _RACY not in (stamp, *stamps.values()):
            self._unchanged[path] = stamp, [name for name in names if stamps.get(name) == DIRECTORY]

    def _scan_entry(self, directory: str, name: str) -> None:
        path = _join(directory, name)
        previous_stamp = self._stamps[directory].get(name)
        try:
            file_stat = os.stat(f"{self._data_dir}/{path}", follow_symlinks=path.count("/") < _LINKS_DEPTH)
            if previous_stamp is not None and (previous_stamp == DIRECTORY) != stat.S_ISDIR(file_stat.st_mode):
                self._remove(directory, name)
                previous_stamp = None
            if stat.S_ISDIR(file_stat.st_mode):
                if previous_stamp is None:
                    self._add(Directory(os.fsencode(path), file_stat.st_mode & 0o777))
                    self._remember(directory, name, DIRECTORY)
                self._scan_directory(path, file_stat)
            elif not stat.S_ISREG(file_stat.st_mode):
                self._remove(directory, name)
            elif path.startswith("git/") and path.split("/", 2)[-1] == inventory.PUBLISHED:
                self._add_published_file(directory, name)
            elif previous_stamp == _RACY or previous_stamp != self._build_stamp(path, file_stat):
                self._read_file(directory, name)
        except FileNotFoundError, NotADirectoryError, IsADirectoryError:
            self._remove(directory, name)

    def _read_file(self, directory: str, name: str) -> None:
        path = _join(directory, name)
        with open(f"{self._data_dir}/{path}", "rb") as file:
            file_stat = os.fstat(file.fileno())
            stamp = self._build_stamp(path, file_stat)
            for offset in range(0, max(file_stat.st_size, 1), CHUNK_BYTES):
                data = file.read(min(CHUNK_BYTES, file_stat.st_size - offset))
                self._add(Chunk(os.fsencode(path), file_stat.st_mode & 0o777, offset, data))
                if len(data) < CHUNK_BYTES:
                    break
        self._remember(directory, name, stamp)

    def _add_published_file(self, directory: str, name: str) -> None:
        published = self._published.get(os.stat(f"{self._data_dir}/{directory}/..").st_ino)
        if published is None:
            self._remove(directory, name)
        elif published[0] == _RACY or published[0] != self._stamps[directory].get(name):
            self._add(Chunk(os.fsencode(_join(directory, name)), 0o600, 0, published[1]))
            self._remember(directory, name, published[0])

    def _build_stamp(self, path: str, file_stat: os.stat_result) -> Stamp:
        if inventory.is_immutable(path):
            return 0, file_stat.st_size, 0  # git updates the time of an object that it receives again
        is_young = abs(self._clock.now() * 1e9 - file_stat.st_mtime_ns) < RACY_WINDOW_NS
        if is_young and (file_stat.st_size <= _SMALL_BYTES or stat.S_ISDIR(file_stat.st_mode)):
            return _RACY
        return file_stat.st_ino, file_stat.st_size, file_stat.st_mtime_ns

    def _remember(self, directory: str, name: str, stamp: Stamp) -> None:
        self._stamps[directory][name] = self._new_stamps[os.fsencode(_join(directory, name))] = stamp

    def _remove(self, directory: str, name: str) -> None:
        if name in self._stamps[directory]:
            self._add(Removal(os.fsencode(_join(directory, name))))
            self._unchanged.pop(directory, None)
            self._forget(directory, name)

    def _forget(self, directory: str, name: str) -> None:
        path = _join(directory, name)
        for inner in list(self._stamps.get(path, ())):
            self._forget(path, inner)
        self._stamps.pop(path, None)
        self._unchanged.pop(path, None)
        del self._stamps[directory][name]
        self._new_stamps[os.fsencode(path)] = None


def _join(directory: str, name: str) -> str:
    return f"{directory}/{name}" if directory else name


def _list_names(directory: str) -> set[str]:
    try:
        return set(os.listdir(directory))
    except FileNotFoundError, NotADirectoryError:
        return set()
