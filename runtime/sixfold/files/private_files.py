"""Files that only their owner may read: create one, replace one atomically, check one.

Writes are atomic, also if the process dies or the power fails.
"""

from __future__ import annotations

import contextlib
import glob
import os
import secrets
import stat
from collections.abc import Iterable, Iterator
from pathlib import Path

from sixfold import errors
from sixfold.machine import platform


class PrivateFileError(errors.UsageError):
    """A private file cannot be written, or other users may read it. The message says what to do."""


def make_directory(path: Path) -> None:
    """Creates a directory with mode 0700, or changes the mode of an existing one. Raises PrivateFileError."""
    try:
        path.mkdir(mode=0o700, parents=True, exist_ok=True)
        path.chmod(0o700)
    except OSError as error:
        raise _write_error(path, error) from error


def write_new(path: Path, content: bytes | Iterable[bytes]) -> bool:
    """Creates a file with mode 0600 unless `path` exists. Returns whether this call created it.

    If several processes create the same file, the first one wins. Raises PrivateFileError.
    """
    with _write_temporary(path, content) as draft:
        try:
            os.link(draft, path)
        except FileExistsError:
            return False
        platform.sync_path(path.parent)
        return True


def replace(path: Path, content: bytes, *, wipe: bool = False) -> None:
    """Creates a file with mode 0600, or replaces an existing one. Raises PrivateFileError.

    Never writes to a link, a device or a directory. `wipe` overwrites the old content with zeros; copy-on-write file
    systems and flash memory may still keep it.
    """
    with _write_temporary(path, content) as draft, contextlib.ExitStack() as stack:
        old = None
        with contextlib.suppress(FileNotFoundError):
            if not stat.S_ISREG(path.lstat().st_mode):
                raise PrivateFileError(f"{path} cannot be written: it is not a regular file; choose another path")
            old = stack.enter_context(path.open("r+b")) if wipe else None
        os.replace(draft, path)
        platform.sync_path(path.parent)
        if old is not None:
            old.write(bytes(os.fstat(old.fileno()).st_size))
            old.flush()
            platform.sync_file(old.fileno())


def delete_drafts(path: Path) -> None:
    """Deletes the temporary files that killed writers of `path` have left. No other writer may run."""
    with contextlib.suppress(OSError):  # a write then names the cause
        for draft in path.parent.glob(f".{glob.escape(path.name)}.{'[0-9a-f]' * 16}"):
            draft.unlink()


def check(path: Path) -> None:
    """Checks that a file belongs to this process's user, and that others cannot read or write it.

    Raises PrivateFileError, and OSError if the file cannot be accessed.
    """
    status = path.stat()
    if stat.S_IMODE(status.st_mode) & 0o077:
        raise PrivateFileError(f"{path} has mode {stat.S_IMODE(status.st_mode):04o}, expected 0600: chmod 600 {path}")
    if status.st_uid != os.geteuid():
        raise PrivateFileError(
            f"{path} belongs to user {status.st_uid}, expected {os.geteuid()}, the user of this process"
        )


@contextlib.contextmanager
def _write_temporary(path: Path, content: bytes | Iterable[bytes]) -> Iterator[Path]:
    """Writes `content` to a temporary file beside `path` and syncs it. The file is deleted when the `with` block ends.

    Converts OSError to PrivateFileError.
    """
    draft = path.with_name(f".{path.name}.{secrets.token_hex(8)}")
    try:
        try:
            descriptor = os.open(draft, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
            with os.fdopen(descriptor, "wb") as file:
                os.fchmod(descriptor, 0o600)  # the umask may have removed permissions
                file.writelines([content] if isinstance(content, bytes | bytearray) else content)
                file.flush()
                platform.sync_file(descriptor)
            yield draft
        finally:
            draft.unlink(missing_ok=True)
    except OSError as error:
        raise _write_error(path, error) from error


def _write_error(path: Path, error: OSError) -> PrivateFileError:
    return PrivateFileError(
        f"{path} cannot be written: {error.strerror}; check the free space and the permissions of the directory"
    )
