"""Content-addressed object store: immutable bytes, identified by their SHA-256.

`Objects` is the interface. `DirectoryObjects` implements it with files in `<data_dir>/artifacts`.
"""

from __future__ import annotations

import asyncio
import hashlib
import os
import re
import tempfile
from collections.abc import AsyncIterable, AsyncIterator
from pathlib import Path
from typing import BinaryIO, Protocol

from sixfold import errors, platform

CHUNK_BYTES = 1 << 18
"""Size of a read or write; 256 KiB limits memory use and the number of calls."""
_DIGEST = re.compile(r"[0-9a-f]{64}")

Source = bytes | Path | AsyncIterable[bytes]


class ObjectError(errors.SixfoldError):
    """Base class of the errors of the content-addressed object store."""


class ObjectNotFoundError(ObjectError):
    """No object has this digest."""


class CorruptObjectError(ObjectError):
    """The stored bytes do not match their digest, because the disk is damaged or the file was changed."""


class ObjectTooLargeError(ObjectError):
    """The object exceeds the caller's limit. Nothing was stored or returned."""


class Objects(Protocol):
    """Immutable objects, identified by the SHA-256 of their bytes in lower-case hex.

    `put` returns once the object is durable. It is atomic: after a crash, the object is complete or missing. Storing
    the same bytes twice keeps one copy. All reads verify the digest. They raise CorruptObjectError before the last
    chunk is returned, and ObjectNotFoundError if the object does not exist.
    """

    async def put(self, source: Source, *, bytes_max: int | None = None) -> str:
        """Stores bytes, a file or a stream and returns the digest.

        Raises ObjectTooLargeError beyond `bytes_max`.
        """

    async def get(self, digest: str, *, bytes_max: int | None = None) -> bytes:
        """Returns the complete object. Raises ObjectTooLargeError beyond `bytes_max`."""

    def open(self, digest: str) -> AsyncIterator[bytes]:
        """Yields the object's content in chunks. Verifies the digest before it yields the last chunk."""

    async def save(self, digest: str, target: Path) -> int:
        """Writes the object atomically to the file `target`. Returns its size in bytes."""

    async def exists(self, digest: str) -> bool: ...

    async def size(self, digest: str) -> int: ...


class DirectoryObjects:
    """Stores objects as files in one directory. Several processes may use it at once."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory

    async def put(self, source: Source, *, bytes_max: int | None = None) -> str:
        if isinstance(source, bytes | Path):
            return await asyncio.to_thread(self._put, source, bytes_max)
        self.directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        partial = _PartialFile(self.directory, bytes_max)
        try:
            async for chunk in source:
                await asyncio.to_thread(partial.write, chunk)
            return await asyncio.to_thread(partial.commit)
        finally:
            partial.close()

    def _put(self, source: bytes | Path, bytes_max: int | None) -> str:
        self.directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        partial = _PartialFile(self.directory, bytes_max)
        try:
            if isinstance(source, bytes):
                partial.write(source)
            else:
                with source.open("rb") as file:
                    while chunk := file.read(CHUNK_BYTES):
                        partial.write(chunk)
            return partial.commit()
        finally:
            partial.close()

    async def get(self, digest: str, *, bytes_max: int | None = None) -> bytes:
        size = await self.size(digest)
        if bytes_max is not None and size > bytes_max:
            raise ObjectTooLargeError(f"object {digest} has {size} bytes, the limit is {bytes_max}")
        return b"".join([chunk async for chunk in self.open(digest)])

    async def open(self, digest: str) -> AsyncIterator[bytes]:
        file = await asyncio.to_thread(self._open, digest)
        with file:
            hasher, previous_chunk = hashlib.sha256(), b""
            while chunk := await asyncio.to_thread(file.read, CHUNK_BYTES):
                if previous_chunk:
                    yield previous_chunk
                hasher.update(chunk)
                previous_chunk = chunk
            self._check(digest, hasher.hexdigest())
            if previous_chunk:
                yield previous_chunk

    async def save(self, digest: str, target: Path) -> int:
        return await asyncio.to_thread(self._save, digest, target)

    def _save(self, digest: str, target: Path) -> int:
        with self._open(digest) as file:
            partial = _PartialFile(target.parent, None)
            try:
                while chunk := file.read(CHUNK_BYTES):
                    partial.write(chunk)
                self._check(digest, partial.digest)
                partial.commit_as(target)
                return partial.size_bytes
            finally:
                partial.close()

    async def exists(self, digest: str) -> bool:
        return await asyncio.to_thread(self._get_path(digest).is_file)

    async def size(self, digest: str) -> int:
        with await asyncio.to_thread(self._open, digest) as file:
            return os.fstat(file.fileno()).st_size

    def _get_path(self, digest: str) -> Path:
        # Digests come from events and requests. Only 64 hex digits may be used in a path.
        if not _DIGEST.fullmatch(digest):
            raise ObjectNotFoundError(f"invalid digest {digest[:80]!r}; expected 64 lower-case hex digits (SHA-256)")
        return self.directory / digest

    def _open(self, digest: str) -> BinaryIO:
        try:
            return self._get_path(digest).open("rb")
        except FileNotFoundError:
            raise ObjectNotFoundError(
                f"object {digest} does not exist in {self.directory}; check that it was stored on this machine"
            ) from None

    def _check(self, digest: str, actual_digest: str) -> None:
        if actual_digest != digest:
            raise CorruptObjectError(
                f"object {digest} in {self.directory} has the digest {actual_digest}, because its file was changed or "
                "damaged; delete the file and create the object again"
            )


class _PartialFile:
    """A temporary file that gets its final name only after it was completed and fsynced."""

    def __init__(self, directory: Path, bytes_max: int | None) -> None:
        handle, name = tempfile.mkstemp(prefix=".partial-", dir=directory)
        self._file = os.fdopen(handle, "wb")
        self._path = Path(name)
        self._hasher = hashlib.sha256()
        self._bytes_max = bytes_max
        self.size_bytes = 0

    @property
    def digest(self) -> str:
        return self._hasher.hexdigest()

    def write(self, chunk: bytes) -> None:
        self.size_bytes += len(chunk)
        if self._bytes_max is not None and self.size_bytes > self._bytes_max:
            raise ObjectTooLargeError(f"the object exceeds {self._bytes_max} bytes; nothing was stored")
        self._hasher.update(chunk)
        self._file.write(chunk)

    def commit(self) -> str:
        self.commit_as(self._path.parent / self.digest)
        return self.digest

    def commit_as(self, target: Path) -> None:
        self._file.flush()
        platform.sync_file(self._file.fileno())
        self._path.replace(target)
        platform.sync_path(target.parent)

    def close(self) -> None:
        self._file.close()
        self._path.unlink(missing_ok=True)
