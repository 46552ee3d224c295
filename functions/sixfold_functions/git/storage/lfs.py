"""Git LFS objects: their bytes are in the system's object store, under their SHA-256, which is also their LFS id.

The store also holds build artifacts and the objects of other repositories. So a repository may read an object only
after the whole object was uploaded to that repository, which makes the repository an owner of it.

Source: git-lfs, `docs/spec.md`.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import AsyncIterable, AsyncIterator, Callable
from pathlib import Path

from sixfold_functions.git.storage.errors import LfsObjectError
from sixfold_functions.shared.stores import content_store

OWNER_KIND = "repository"
POINTER_BYTES_MAX = 1024
_POINTER = re.compile(rb"version https://git-lfs\.github\.com/spec/v1\noid sha256:([0-9a-f]{64})\nsize (\d{1,19})\n")


def parse_pointer(content: bytes) -> tuple[str, int] | None:
    """Parses a Git LFS pointer file. Returns the id and the size of its object; None for any other content."""
    match = _POINTER.fullmatch(content)
    return (match[1].decode(), int(match[2])) if match else None


class LfsStore:
    """The LFS objects of all repositories. The argument `repository` is a repository's directory."""

    def __init__(self, objects: content_store.DirectoryObjects, read_id: Callable[[Path], str]) -> None:
        """`read_id` returns the unique id of the repository in a directory."""
        self.objects = objects
        self._read_id = read_id

    def get_owner(self, repository: Path) -> content_store.Owner:
        """Returns the repository as an owner in the object store."""
        return content_store.Owner(OWNER_KIND, self._read_id(repository))

    async def size(self, repository: Path, oid: str, *, verify: bool = False) -> int | None:
        """Returns the size of an object in bytes; None if the repository does not have it.

        With `verify`, reads the whole object, and a damaged one counts as missing.
        """
        owner = self.get_owner(repository)
        if verify and not await self.objects.is_intact(owner, oid):
            return None
        try:
            return await self.objects.size(owner, oid)
        except content_store.ObjectNotFoundError:
            return None

    def has(self, repository: Path, oid: str, size_bytes: int) -> bool:
        """Returns whether the repository has the object of a pointer. Blocks."""
        try:
            return self.objects.read_size(self.get_owner(repository), oid) == size_bytes
        except content_store.ObjectNotFoundError:
            return False

    async def put(self, repository: Path, oid: str, size_bytes: int, chunks: AsyncIterable[bytes]) -> None:
        """Adds an object to a repository, durably. Raises LfsObjectError and stores nothing if id or size are wrong."""
        await self.objects.put(self.get_owner(repository), _verify_chunks(oid, size_bytes, chunks))


async def _verify_chunks(oid: str, size_bytes: int, chunks: AsyncIterable[bytes]) -> AsyncIterator[bytes]:
    hasher = hashlib.sha256()
    received_bytes = 0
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
