"""Compares the version of MariaDB's programs with that of a data directory.

Only the release series counts, such as 10.11: within a series, files work in both directions.
Source: MariaDB's manual, "Upgrading Between Major MariaDB Versions".
"""

from __future__ import annotations

import contextlib
import os
import re
import shutil
from pathlib import Path
from typing import NamedTuple

from sixfold.files import private_files
from sixfold_functions.mysql.errors import VersionError
from sixfold_functions.shared.programs import debian

_UPGRADE_FILES = ("mysql_upgrade_info", "mariadb_upgrade_info")
"""The files in which MariaDB notes the version of its system tables, before and since 11.0."""
_STARTED_FILE = "upgrade_started"
"""The file with the series that has started to upgrade a data directory. Older ones cannot open it from then on."""
_series_by_program: dict[tuple[str, int], Series] = {}


class Series(NamedTuple):
    """A release series of MariaDB."""

    major: int
    minor: int

    def __str__(self) -> str:
        return f"{self.major}.{self.minor}"


def parse_series(version: str) -> Series | None:
    """Returns the series of a version such as `10.11.19-MariaDB`; None for other text."""
    match = re.match(r"(\d+)\.(\d+)", version)
    return Series(int(match[1]), int(match[2])) if match else None


def read_program_series(programs: debian.Programs) -> Series:
    """Returns the series of `mariadbd`, which may be replaced at any time. Blocks briefly if it has been."""
    path = programs.path("mariadbd")
    key = path, os.stat(path).st_ctime_ns
    if key not in _series_by_program:
        version = programs.version("mariadbd")
        if (series := parse_series(version)) is None:
            raise VersionError(f"expected a version number from {path}, found {version!r}")
        _series_by_program[key] = series
    return _series_by_program[key]


def _read_series(data: Path, *names: str) -> Series | None:
    versions = []
    for name in names:
        with contextlib.suppress(FileNotFoundError):
            versions.append((data / name).read_text(errors="replace"))
    return max(filter(None, map(parse_series, versions)), default=None)


def is_older(data: Path, programs: debian.Programs) -> bool:
    """Whether the data directory `data` is of an older series than `programs`, and so needs an upgrade."""
    series = _read_series(data, *_UPGRADE_FILES)
    return series is not None and series < read_program_series(programs)


def check_not_newer(data: Path, programs: debian.Programs) -> None:
    """Raises VersionError if a newer series than that of `programs` has written the data directory `data`."""
    series = _read_series(data, *_UPGRADE_FILES, _STARTED_FILE)
    if series is not None and series > (installed := read_program_series(programs)):
        raise VersionError(
            f"expected MariaDB {series} or newer, which has written this database's files, found {installed} at "
            f"{programs.path('mariadbd')}. MariaDB cannot be downgraded; install {series}. No file was changed"
        )


def check_copyable(data: Path, programs: debian.Programs) -> None:
    """Raises VersionError unless `mariadb-backup` of `programs` can copy the server that runs on `data`."""
    series = _read_series(data, *_UPGRADE_FILES)
    installed = read_program_series(programs)
    if series not in (None, installed):
        raise VersionError(
            f"expected mariadb-backup {series}, like the running primary, found {installed}. Restart the servers, so that "
            "they use the installed MariaDB: `sixfold down`, then `sixfold up`"
        )


def copy_version(source: Path, data: Path) -> None:
    """Gives the data directory `data` the version of its `source`. `mariadb-backup` leaves that file out."""
    for name in _UPGRADE_FILES:
        with contextlib.suppress(FileNotFoundError):
            shutil.copyfile(source / name, data / name)


def mark_upgrade(data: Path, programs: debian.Programs) -> None:
    """Notes that `programs` are about to change the files in `data`."""
    private_files.replace(data / _STARTED_FILE, str(read_program_series(programs)).encode())
