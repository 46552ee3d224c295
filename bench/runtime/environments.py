"""The peers' Python environments: made once, outside the project, from the one table of their pinned versions."""

from __future__ import annotations

import fcntl
import hashlib
import importlib.metadata
import os
import shutil
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path

SHARED = tuple(f"{name}=={importlib.metadata.version(name)}" for name in ("fastavro", "uvloop"))
"""The same Avro library and event loop on every side, as ours has them."""
PINNED: dict[str, tuple[str, ...]] = {
    "bare": ("aiokafka==0.15.0", *SHARED),
    "faststream": ("faststream[kafka]==0.7.9", "aiokafka==0.15.0", *SHARED),
    "quix": ("quixstreams==3.28.2", *SHARED),
}
"""What each peer's environment is made of."""
INSTALL_TIMEOUT_S = 600


class InstallError(RuntimeError):
    """A peer's environment could not be made; the message says what pip said."""


def directory() -> Path:
    """Where the environments are kept."""
    cache = os.environ.get("XDG_CACHE_HOME") or str(Path.home() / ".cache")
    return Path(cache) / "sixfold" / "bench-peers"


def ensure_python(peer: str, pinned: Mapping[str, tuple[str, ...]] = PINNED, base: str = sys.executable) -> str:
    """The interpreter of `peer`'s environment, which is made first where it is missing or its pins have changed.

    `base` is the Python from which it is made. Raises InstallError.
    """
    pins = "\n".join((sys.version, *pinned[peer]))
    home = directory() / f"{peer}-{hashlib.sha256(pins.encode()).hexdigest()[:12]}"
    python = home / "bin" / "python"
    complete = home / "complete"
    if complete.exists():
        return str(python)
    directory().mkdir(parents=True, exist_ok=True)
    with (directory() / f"{peer}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not complete.exists():
            print(f"installing {', '.join(pinned[peer])}", flush=True)
            shutil.rmtree(home, ignore_errors=True)
            _run(peer, base, "-m", "venv", str(home))
            _run(peer, str(python), "-m", "pip", "install", "--quiet", "--disable-pip-version-check", *pinned[peer])
            complete.touch()
    return str(python)


def _run(peer: str, *command: str) -> None:
    completed = subprocess.run(command, capture_output=True, text=True, timeout=INSTALL_TIMEOUT_S, check=False)
    if completed.returncode:
        raise InstallError(
            f"{peer}: expected `{' '.join(command[:4])} …` to succeed, found:\n{completed.stderr[-2000:]}"
        )
