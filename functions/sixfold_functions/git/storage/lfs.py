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


def parse_pointer(content: bytes) -> tuple[str, int] | None:
    """Parses a Git LFS pointer file. Returns the id and the size of its object; None for any other content."""
    match = _POINTER.fullmatch(content)
    return (match[1].decode(), int(match[2])) if match else None


class LfsStore:
    """The LFS objects of all repositories. The argument `repository` is a repository's directory."""

    def __init__(self, objects: content_store.Objects) -> None:
        self.objects = objects

    async def size(self, repository: Path, oid: str) -> int | None:
        """Returns the size of an object in bytes; None if the repository does not have it."""
        if OID.fullmatch(oid) and _get_marker_path(repository, oid).exists():
            with contextlib.suppress(content_store.ObjectNotFoundError):
                return await self.objects.size(oid)
        return None

    async def put(self, repository: Path, oid: str, size_bytes: int, chunks: AsyncIterable[bytes]) -> None:
        """Adds an object to a repository, durably. Raises LfsObjectError and stores nothing if id or size are wrong."""
        await self.objects.put(_verify_chunks(oid, size_bytes, chunks))
        await asyncio.to_thread(_create_marker, _get_marker_path(repository, oid))


def _get_marker_path(repository: Path, oid: str) -> Path:
    return repository / "sixfold" / "lfs" / oid


def _create_marker(marker: Path) -> None:
    for directory in (marker.parent.parent, marker.parent):
        directory.mkdir(mode=0o700, exist_ok=True)
    marker.touch()
    for directory in (marker.parent, marker.parent.parent):
        platform.sync_path(directory)


async def _verify_chunks(oid: str, size_bytes: int, chunks: AsyncIterable[bytes]) -> AsyncIterator[bytes]:
    hasher, received_bytes = hashlib.sha256(), 0
    async for chunk in chunks:
        received_bytes += len(chunk)
        if received_bytes > size_bytes:
            raise LfsObjectError(f"expected {size_bytes} bytes for LFS object {oid}, found more; upload it again")
        hasher.update(chunk)
        yield chunk
    if (hasher.hexdigest(), received_bytes) != (oid, size_bytes):
        raise LfsObjectError(
            f"expected {size_bytes} bytes with the SHA-256 {oid}, found {received_bytes} bytes with {hasher.hexdigest()}; "
            "check the file with `git lfs fsck`"
        )
