"""Git LFS objects: their bytes are in the system's object store, under their SHA-256, which is also their LFS id.

The store also holds build artifacts and the objects of other repositories. So a repository may read an object only
after the whole object was uploaded to that repository. An empty file `sixfold/lfs/<id>` in the repository records that.

Source: git-lfs, `docs/spec.md`.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import re
from collections.abc import AsyncIterable, AsyncIterator
from pathlib import Path

from sixfold import platform
from sixfold.files import content_store
from sixfold_functions.git.storage.errors import LfsObjectError

OID = re.compile(r"[0-9a-f]{64}")
POINTER_BYTES_MAX = 1024
_POINTER = re.compile(rb"version https://git-lfs\.github\.com/spec/v1\noid sha256:([0-9a-f]{64})\nsize (\d{1,19})\n")


def pointer_of(content: bytes) -> tuple[str, int] | None:
    """Parses a Git LFS pointer file. Returns the id and the size of its object; None for any other content."""
    found = _POINTER.fullmatch(content)
    return (found[1].decode(), int(found[2])) if found else None


class LfsStore:
    """The LFS objects of all repositories. The argument `repository` is a repository's folder."""

    def __init__(self, objects: content_store.Objects) -> None:
        self.objects = objects

    async def size(self, repository: Path, oid: str) -> int | None:
        """Returns the size of an object in bytes; None if the repository does not have it."""
        if OID.fullmatch(oid) and _record(repository, oid).exists():
            with contextlib.suppress(content_store.ObjectNotFoundError):
                return await self.objects.size(oid)
        return None

    async def put(self, repository: Path, oid: str, size_bytes: int, chunks: AsyncIterable[bytes]) -> None:
        """Adds an object to a repository, durably. Raises LfsObjectError and stores nothing if id or size are wrong."""
        await self.objects.put(_checked(oid, size_bytes, chunks))
        await asyncio.to_thread(_create, _record(repository, oid))


def _record(repository: Path, oid: str) -> Path:
    return repository / "sixfold" / "lfs" / oid


def _create(record: Path) -> None:
    for folder in (record.parent.parent, record.parent):
        folder.mkdir(mode=0o700, exist_ok=True)
    record.touch()
    for folder in (record.parent, record.parent.parent):
        platform.sync_path(folder)


async def _checked(oid: str, size_bytes: int, chunks: AsyncIterable[bytes]) -> AsyncIterator[bytes]:
    hasher, seen_bytes = hashlib.sha256(), 0
    async for chunk in chunks:
        seen_bytes += len(chunk)
        if seen_bytes > size_bytes:
            raise LfsObjectError(f"expected {size_bytes} bytes for LFS object {oid}, found more; upload it again")
        hasher.update(chunk)
        yield chunk
    if (hasher.hexdigest(), seen_bytes) != (oid, size_bytes):
        raise LfsObjectError(
            f"expected {size_bytes} bytes with the SHA-256 {oid}, found {seen_bytes} bytes with {hasher.hexdigest()}; "
            "check the file with `git lfs fsck`"
        )
