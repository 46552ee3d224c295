"""Stores the secret that an operator has entered to unseal the system, in memory.

Several processes need the root key, and none of them can prompt for a secret. It is therefore stored in a file with
mode 0600 on a memory file system (`/dev/shm`, or else `$XDG_RUNTIME_DIR`), until a reboot or `sixfold kms seal`.
Directories on a disk are rejected. Only the user of these processes can read the file.

The file `kms/sealed` in the data directory means that an operator has sealed the system. Nothing can then open the root
key.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
from pathlib import Path

from sixfold.files import private_files
from sixfold.files.state_file import StateFile
from sixfold.machine import platform
from sixfold_functions.shared.root_key.seals.seal import RootKeyError, translate_file_errors

MEMORY_FILE_SYSTEMS = frozenset({"tmpfs", "ramfs"})
SHARED_MEMORY = Path("/dev/shm")  # noqa: S108 (a 0700 directory of the user's in it)
"""The preferred place. `$XDG_RUNTIME_DIR` differs between a login and a service of the same user."""
LAST_SEAL = StateFile("members/_last-seal", str, on_damage="recreate")
"""The id of the last `SystemSealed` that this zone has obeyed. No backup has it."""


def get_marker_path(data_dir: Path) -> Path:
    """Returns the path of the file that marks the system as sealed, which means that nothing may open the root key."""
    return data_dir / "kms" / "sealed"


def seal(data_dir: Path) -> None:
    """Marks the root key of this zone as sealed, and deletes the secret that has unsealed it."""
    marker = get_marker_path(data_dir)
    private_files.make_directory(marker.parent)
    private_files.write_new(marker, b"")
    drop(data_dir)


def get_secret_path(data_dir: Path) -> Path:
    """Returns the path of the file in which the secret that unlocks the root key is kept for other processes."""
    return _list_paths(data_dir)[0]


def _list_paths(data_dir: Path) -> list[Path]:
    """Returns the places of the secret. The first is written; the second is read too."""
    bases = [Path(runtime)] if (runtime := os.environ.get("XDG_RUNTIME_DIR")) else []
    if not bases or _can_use_shared_memory():
        bases.insert(0, SHARED_MEMORY)
    directory = hashlib.sha256(os.fsencode(data_dir.resolve())).hexdigest()[:24]
    return [base / f"sixfold-{os.geteuid()}" / f"kms-{directory}" for base in bases]


def _can_use_shared_memory() -> bool:
    """Returns whether `SHARED_MEMORY` is writable memory, in which no other user has taken this user's directory."""
    with contextlib.suppress(OSError):
        if (SHARED_MEMORY / f"sixfold-{os.geteuid()}").lstat().st_uid != os.geteuid():
            return False
    return os.access(SHARED_MEMORY, os.W_OK) and _describe_file_system(SHARED_MEMORY) in MEMORY_FILE_SYSTEMS


def put(data_dir: Path, secret: bytes) -> None:
    """Stores the secret that unlocks the root key in a file in memory (tmpfs), where other processes can read it.

    `secret` is the secret. Raises RootKeyError if the file's directory is on a disk.
    """
    make_directory(data_dir)
    with translate_file_errors():
        private_files.replace(get_secret_path(data_dir), secret, wipe=True)


def make_directory(data_dir: Path) -> None:
    """Creates the directory for the secret. Raises RootKeyError if it is on a disk, or if others can access it."""
    platform.require_procfs("keeping the secret that unseals the root key")
    path = get_secret_path(data_dir)
    kind = _describe_file_system(path.parent.parent)
    if kind not in MEMORY_FILE_SYSTEMS:
        raise RootKeyError(
            f"{path.parent.parent} is on {kind}, expected a memory file system; set XDG_RUNTIME_DIR to a directory on tmpfs"
        )
    try:
        path.parent.mkdir(mode=0o700, exist_ok=True)
    except OSError as error:
        raise RootKeyError(f"cannot create {path.parent}: {error.strerror}") from error
    _check_directory(path.parent)


def read_secret(data_dir: Path) -> bytes:
    """Returns the secret that `sixfold kms unseal` has stored in memory, or empty bytes.

    Raises RootKeyError if other users could have read or written the file.
    """
    path = next(filter(os.path.exists, _list_paths(data_dir)), None)
    if path is None:
        return b""
    try:
        _check_directory(path.parent)
        with translate_file_errors():
            private_files.check(path)
        return path.read_bytes()
    except OSError as error:
        raise RootKeyError(f"cannot read {path}: {error.strerror}; run `sixfold kms unseal` again") from error


def drop(data_dir: Path) -> None:
    """Overwrites and deletes the secret that `sixfold kms unseal` has stored in memory."""
    for path in filter(os.path.exists, _list_paths(data_dir)):
        with translate_file_errors():
            private_files.replace(path, b"", wipe=True)
        path.unlink(missing_ok=True)


def _check_directory(directory: Path) -> None:
    directory_stat = directory.lstat()
    if directory.is_symlink() or directory_stat.st_uid != os.geteuid() or directory_stat.st_mode & 0o077:
        raise RootKeyError(
            f"{directory} is accessible to others, expected a directory of this user with mode 0700; delete it"
        )


def _describe_file_system(directory: Path) -> str:
    return platform.find_file_system_type(directory) or "an unknown file system"
