"""How to start an interpreter for a version: in a sandbox (`launch.py`), or in a pod (`kubernetes/pod.py`)."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import os
import tempfile
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from pathlib import Path

from sixfold import errors
from sixfold.files.temporary import remove_directory
from sixfold_functions.serverless.isolation.limits import LimitedDirectory

SANDBOX_TMP = Path("/tmp")  # noqa: S108 (the sandbox's own)
_SECRET_CHARS_MIN = 6


class VariablesError(errors.UsageError):
    """A version's variables are invalid, or their key cannot be used. The message has no value of a variable."""

    def __init__(self, code: str, message: str) -> None:
        super().__init__(message)
        self.code = code
        """Lambda's error code. `ServiceException` if KMS is unavailable, so that a later attempt may succeed."""


@dataclass(frozen=True, kw_only=True)
class Launch:
    """How to start an interpreter for a version. The code and the data have the same paths in the sandbox."""

    command: tuple[str, ...]
    """Ends with the interpreter, so its arguments can be appended."""
    environment: dict[str, str] = field(repr=False)
    """The complete environment of `command`. It has secrets."""
    directory: Path
    """The working directory: the code."""
    data_dir: Path
    """The data directory of its processes. They can change it, so never follow a link in it."""
    bus_url: str
    is_sandboxed: bool
    variables: dict[str, str] = field(repr=False)
    """The version's own variables."""
    task_root: Path
    """The code as the processes see it."""
    temporary: LimitedDirectory
    """The home and the temporary directory of the processes."""
    data: LimitedDirectory
    worker_directories: set[str] = field(repr=False)
    """The subdirectories of `temporary` that belong to running workers."""

    @property
    def limited_directories(self) -> tuple[LimitedDirectory, ...]:
        """All directories to which the processes can write."""
        return self.temporary, self.data

    @contextlib.asynccontextmanager
    async def open_private(self) -> AsyncIterator[Launch]:
        """Yields the same launch with a temporary directory of its own, which is deleted after the block."""
        shared = self.temporary.path
        async with create_directory(shared.parent) as path:
            yield dataclasses.replace(
                self,
                command=tuple(str(path) if part == str(shared) else part for part in self.command),
                environment=self.environment
                | ({} if self.is_sandboxed else dict.fromkeys(("HOME", "TMPDIR"), str(path))),
                temporary=LimitedDirectory(path, "its temporary files"),
            )

    @contextlib.asynccontextmanager
    async def open_worker_directory(self) -> AsyncIterator[tuple[LimitedDirectory, Path]]:
        """Yields a temporary directory for a forked process, and its path in the sandbox. Deletes it after the block."""
        path = self.temporary.path / f"worker-{os.urandom(4).hex()}"
        path.mkdir(mode=0o700)
        self.worker_directories.add(str(path))
        try:
            yield LimitedDirectory(path, "its temporary files"), SANDBOX_TMP / path.name if self.is_sandboxed else path
        finally:
            # Other workers could replace it by a link while it is deleted, so it leaves the sandbox first.
            with contextlib.suppress(OSError):  # the launch has ended, and has deleted it
                async with create_directory(self.temporary.path.parent) as trash:
                    path.rename(trash / path.name)
            self.worker_directories.discard(str(path))

    def hide_variables(self, text: str) -> str:
        """Replaces the values of the variables by their names, in an error that the version's code has caused."""
        for name, value in sorted(self.variables.items(), key=lambda variable: -len(variable[1])):
            if len(value) >= _SECRET_CHARS_MIN:
                text = text.replace(value, f"${name}")
        return text


@contextlib.asynccontextmanager
async def create_directory(parent: Path, prefix: str | None = None) -> AsyncIterator[Path]:
    """Yields a new directory in `parent`, and deletes it after the block."""
    directory = Path(tempfile.mkdtemp(prefix=prefix, dir=parent))
    try:
        yield directory
    finally:
        await asyncio.to_thread(remove_directory, directory)
