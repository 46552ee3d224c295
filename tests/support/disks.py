"""A small file system that can be filled."""

from __future__ import annotations

import contextlib
import errno
import subprocess
from collections.abc import Iterator
from pathlib import Path

from tests.conftest import missing

_BLOCK = bytes(64 * 1024)


@contextlib.contextmanager
def small(directory: Path, *, size: str) -> Iterator[Path]:
    """Mount a file system of `size` (for example `4m`) on `directory`. Skips the test where that is not allowed."""
    directory.mkdir()
    if rejection := mount(directory, size=size):
        missing(rejection)
    try:
        yield directory
    finally:
        subprocess.run(["umount", "-l", str(directory)], check=True)


def mount(directory: Path, *, size: str) -> str:
    """Mount a file system of `size` on `directory`. Returns the reason of a failure, or an empty text."""
    options = f"size={size},mode=0700"
    command = ["mount", "-t", "tmpfs", "-o", options, "tmpfs", str(directory)]
    mounted = subprocess.run(command, capture_output=True, check=False)
    return (
        "a full disk is simulated with a tmpfs; run the tests as a root user that may mount"
        if mounted.returncode
        else ""
    )


def fill(ballast: Path) -> None:
    """Fill the disk with `ballast`, which can be deleted to free the space."""
    with ballast.open("ab", buffering=0) as file:
        for size in (len(_BLOCK), 4096, 1):
            while True:
                try:
                    file.write(_BLOCK[:size])
                except OSError as error:
                    if error.errno != errno.ENOSPC:
                        raise
                    break


def contents(directory: Path) -> dict[Path, tuple[int, bytes]]:
    """The time of the last change and the bytes of everything in a directory, to see that nothing has changed."""
    paths = (directory, *directory.rglob("*"))
    return {path: (path.lstat().st_mtime_ns, path.read_bytes() if path.is_file() else b"") for path in paths}
