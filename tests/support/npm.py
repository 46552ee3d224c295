"""Downloads data that is published as an npm package."""

from __future__ import annotations

import os
import shutil
import subprocess
from pathlib import Path

from tests.support import archives

FETCH_TIMEOUT_S = 90


class NoPackageError(Exception):
    """The package is not available. The message lists what was tried."""


def package(name: str, version: str) -> Path:
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "sixfold" / "npm"
    directory = cache / f"{name.replace('/', '-').lstrip('@')}-{version}"
    return archives.fetch_cached(directory, lambda scratch: _fetch(f"{name}@{version}", scratch))


def _fetch(spec: str, directory: Path) -> None:
    if shutil.which("npm") is None:
        raise NoPackageError(f"{spec} is not in the cache, and npm is not installed to fetch it")
    command = ["npm", "pack", spec, "--silent", "--pack-destination", str(directory)]
    try:
        result = subprocess.run(
            command, cwd=directory, check=False, capture_output=True, text=True, timeout=FETCH_TIMEOUT_S
        )
    except subprocess.TimeoutExpired as error:
        raise NoPackageError(f"npm pack {spec} took longer than {FETCH_TIMEOUT_S} s") from error
    packed = list(directory.glob("*.tgz"))
    if result.returncode != 0 or not packed:
        raise NoPackageError(f"npm pack {spec} failed: {result.stderr.strip()[-500:]}")
    archives.unpack(packed[0])
