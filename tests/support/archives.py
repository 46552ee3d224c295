"""Unpacks archives, and keeps what was fetched."""

from __future__ import annotations

import fcntl
import subprocess
import tempfile
from collections.abc import Callable
from pathlib import Path


def unpack(archive: Path) -> None:
    """Replace a tarball with the contents of its only directory. Raises CalledProcessError."""
    options = ("--extract", "--no-same-owner", "--strip-components=1")
    subprocess.run(["tar", *options, "--file", archive.name], cwd=archive.parent, check=True)
    archive.unlink()


def fetch_cached(directory: Path, fetch: Callable[[Path], None]) -> Path:
    """Let `fetch` fill the directory unless it exists. Other processes that need it wait."""
    directory.parent.mkdir(parents=True, exist_ok=True)
    with Path(f"{directory}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not directory.exists():
            with tempfile.TemporaryDirectory(dir=directory.parent) as scratch:
                filled = Path(scratch) / "filled"
                filled.mkdir()
                fetch(filled)
                filled.rename(directory)
    return directory
