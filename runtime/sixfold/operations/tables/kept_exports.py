"""The exports that releases, rewinds and repairs keep in the data directory. Each application has a directory of its own."""

from __future__ import annotations

import collections
import contextlib
import datetime
import glob
import re
from pathlib import Path
from typing import Literal

from sixfold.files import private_files

DIRECTORY = "release-exports"
COMMANDS_DIRECTORY = "commands"
"""It has the exports of rewinds and repairs."""
AGE_S_MAX = 7 * 24 * 3600
TOTAL_BYTES_MAX = 4 * 1024**3
UNCOUNTED_FILES = 2
"""The newest of each function, whatever their size. A repair needs that from before the bug, and the fix makes another."""
_NAME = re.compile(r"(?P<function>.+)\.\d{8}T\d{6}Z\.before-(version-\d+|rewind|repair)\.jsonl")


def format_name(function_name: str, started_at_ms: int, change: int | Literal["rewind", "repair"]) -> str:
    """Returns the name of the file from before a command, or from before the release of the version number `change`."""
    started_at = datetime.datetime.fromtimestamp(started_at_ms // 1000, datetime.UTC)
    label = f"version-{change}" if isinstance(change, int) else change
    return f"{function_name}.{started_at:%Y%m%dT%H%M%SZ}.before-{label}.jsonl"


def prepare_path(data_dir: Path, function_name: str, command: Literal["rewind", "repair"], now_s: float) -> Path:
    """Deletes old files, and returns the path for a command's export. Raises OSError and PrivateFileError."""
    delete_old(data_dir, now_s)
    directory = data_dir / DIRECTORY / COMMANDS_DIRECTORY
    private_files.make_directory(directory)
    return directory / format_name(function_name, int(now_s * 1000), command)


def get_replay_path(data_dir: Path, function_name: str) -> Path:
    """Returns the file in which the preview of a repair keeps its rows and outputs."""
    return data_dir / DIRECTORY / COMMANDS_DIRECTORY / f"{function_name}.replay.sqlite"


def delete_replay(data_dir: Path, function_name: str) -> None:
    """Also deletes what a killed preview has left."""
    path = get_replay_path(data_dir, function_name)
    with contextlib.suppress(OSError):
        for file in path.parent.glob(f"{glob.escape(path.name)}*"):
            file.unlink()


def list_paths(data_dir: Path, function_name: str) -> list[Path]:
    """Returns the complete exports of a function, oldest first."""
    matches = {path: _NAME.fullmatch(path.name) for path in (data_dir / DIRECTORY).glob("*/*")}
    paths = [path for path, match in matches.items() if match and match["function"] == function_name]
    return sorted(paths, key=lambda path: path.name)


def delete_old(data_dir: Path, now_s: float) -> None:
    """Deletes the files that exceed `AGE_S_MAX`, and the oldest ones beyond `TOTAL_BYTES_MAX`. Raises OSError."""
    files = []
    for path in (data_dir / DIRECTORY).glob("*/*"):
        with contextlib.suppress(FileNotFoundError):
            status = path.stat()
            files.append((status.st_mtime, status.st_size, path))
    total_bytes = 0
    counts = collections.Counter[str]()
    for written_s, size_bytes, path in sorted(files, reverse=True):
        is_counted = False
        if match := _NAME.fullmatch(path.name):  # an export that may still fail must not displace others
            counts[match["function"]] += 1
            is_counted = counts[match["function"]] > UNCOUNTED_FILES
        total_bytes += size_bytes if is_counted else 0
        if now_s - written_s > AGE_S_MAX or (is_counted and total_bytes > TOTAL_BYTES_MAX):
            path.unlink(missing_ok=True)
