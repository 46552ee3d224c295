"""Content-addressed object store: immutable bytes, identified by their SHA-256, and readable only by their owners.

An object is the file `<data_dir>/artifacts/<digest>`. The empty file `owners/<kind>/<id>/<digest>` beside it is a
claim: it records that this owner has the object. An object is deleted with its last claim. `garbage_collection.py`
decides which claims end.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import hashlib
import io
import os
import re
import tempfile
from collections.abc import AsyncGenerator, AsyncIterable, AsyncIterator, Collection, Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from sixfold import errors
from sixfold.files import system_file
from sixfold.machine import platform

CHUNK_BYTES = 1 << 18
"""Size of a read or write; 256 KiB limits memory use and the number of calls."""
_DIGEST = re.compile(r"[0-9a-f]{64}")
_FILE_NAME = re.compile(r"[a-z0-9][a-z0-9-]{0,99}")
_OWNERS = "owners"
_DELETED = "deleted"
_PARTIAL = ".partial-"
_LOCK_POLL_S = 0.02

Source = bytes | Path | AsyncIterable[bytes]


class ObjectError(errors.SixfoldError):
    """Base class of the errors of the content-addressed object store."""


class ObjectNotFoundError(ObjectError):
    """The owner has no object with this digest."""


class CorruptObjectError(ObjectError):
    """The stored bytes do not match their digest, because the disk is damaged or the file was changed."""


class ObjectTooLargeError(ObjectError):
    """The object exceeds the caller's limit. Nothing was stored or returned."""


@dataclass(frozen=True, order=True)
class Owner:
    """Something that has stored objects, for example a repository."""

    kind: str
    id: str
    """A unique id, never a name. An id that is not a portable file name is replaced by its SHA-256."""

    def __post_init__(self) -> None:
        if not _FILE_NAME.fullmatch(self.id):
            object.__setattr__(self, "id", hashlib.sha256(self.id.encode(errors="surrogatepass")).hexdigest())


class Claim(NamedTuple):
    """The record that an owner has an object."""

    owner: Owner
    digest: str
    inode: int
    renewed_ns: int
    """When the owner last stored or received the object, in Unix nanoseconds. Each renewal also changes the inode."""
    is_owner_deleted: bool
    """Whether `DirectoryObjects.mark_deleted` was called for the owner."""


class DirectoryObjects:
    """Stores objects as files in one directory. Several processes may use it at once.

    `put` returns once the object is durable. It is atomic: after a crash, the object is complete or missing. Storing
    the same bytes twice keeps one copy, and repairs it if it is damaged. All reads verify the digest. They raise
    CorruptObjectError before the last chunk is returned. They raise ObjectNotFoundError if the owner does not have the
    object, with the same message whether another owner has it or not.
    """

    def __init__(self, directory: Path) -> None:
        self.directory = directory

    async def put(self, owner: Owner, source: Source, *, bytes_max: int | None = None) -> str:
        """Stores bytes, a file or a stream, and returns the digest. Raises ObjectTooLargeError beyond `bytes_max`."""
        if isinstance(source, bytes | Path):
            return await asyncio.to_thread(self._put, owner, source, bytes_max)
        with contextlib.closing(self._create_partial(bytes_max)) as partial:
            async for chunk in source:
                await asyncio.to_thread(partial.write, chunk)
            return await asyncio.to_thread(self._commit, owner, partial)

    def _put(self, owner: Owner, source: bytes | Path, bytes_max: int | None) -> str:
        with contextlib.closing(self._create_partial(bytes_max)) as partial:
            if isinstance(source, bytes):
                partial.write(source)
            else:
                with source.open("rb") as file:
                    while chunk := file.read(CHUNK_BYTES):
                        partial.write(chunk)
            return self._commit(owner, partial)

    def _create_partial(self, bytes_max: int | None) -> _PartialFile:
        self.directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        return _PartialFile(self.directory, bytes_max)

    def _commit(self, owner: Owner, partial: _PartialFile) -> str:
        digest = partial.digest
        with self._lock(fcntl.LOCK_SH):
            self._renew_claim(owner, digest)  # first, because an object without a claim would never be deleted
            if self._is_intact(owner, digest):  # a backup would copy a replaced file again
                platform.sync_path(self.directory)
            else:
                partial.commit_as(self.directory / digest)
        return digest

    async def share(self, owner: Owner, digest: str, recipient: Owner) -> None:
        """Makes `recipient` a further owner of an object that `owner` has. If both are equal, renews the claim."""
        await asyncio.to_thread(self._share, owner, digest, recipient)

    def _share(self, owner: Owner, digest: str, recipient: Owner) -> None:
        with self._lock(fcntl.LOCK_SH), self._open(owner, digest):
            self._renew_claim(recipient, digest)

    def _renew_claim(self, owner: Owner, digest: str) -> None:
        directory = self._get_claims_directory(owner)
        for path in (directory.parent.parent, directory.parent, directory):
            path.mkdir(mode=0o700, exist_ok=True)
            platform.sync_path(path.parent)
        with contextlib.closing(_PartialFile(self.directory, None)) as claim:
            claim.commit_as(directory / digest)

    async def get(self, owner: Owner, digest: str) -> bytes:
        """Returns the complete object."""
        return b"".join([chunk async for chunk in self.open(owner, digest)])

    async def open(self, owner: Owner, digest: str) -> AsyncGenerator[bytes]:
        """Yields the object's content in chunks. Verifies the digest before it yields the last chunk."""
        file = await asyncio.to_thread(self._open, owner, digest)
        with file:
            hasher = hashlib.sha256()
            previous_chunk = b""
            while chunk := await asyncio.to_thread(file.read, CHUNK_BYTES):
                if previous_chunk:
                    yield previous_chunk
                hasher.update(chunk)
                previous_chunk = chunk
            self._check(digest, hasher.hexdigest())
            if previous_chunk:
                yield previous_chunk

    async def save(self, owner: Owner, digest: str, target: Path) -> int:
        """Writes the object atomically to the file `target`. Returns its size in bytes."""
        return await asyncio.to_thread(self._save, owner, digest, target)

    def _save(self, owner: Owner, digest: str, target: Path) -> int:
        with self._open(owner, digest) as file, contextlib.closing(_PartialFile(target.parent, None)) as partial:
            while chunk := file.read(CHUNK_BYTES):
                partial.write(chunk)
            self._check(digest, partial.digest)
            partial.commit_as(target)
            return partial.size_bytes

    async def is_intact(self, owner: Owner, digest: str) -> bool:
        """Reads the whole object. Returns whether the owner has it, and it is not damaged."""
        return await asyncio.to_thread(self._is_intact, owner, digest)

    def _is_intact(self, owner: Owner, digest: str) -> bool:
        try:
            with self._open(owner, digest) as file:
                return hashlib.file_digest(file, "sha256").hexdigest() == digest
        except ObjectNotFoundError:
            return False

    async def size(self, owner: Owner, digest: str) -> int:
        """Returns the size of the object in bytes, without verifying it."""
        return await asyncio.to_thread(self.read_size, owner, digest)

    def has(self, owner: Owner, digest: str) -> bool:
        """Returns whether the owner has the object, without verifying it. Blocks."""
        with contextlib.suppress(ObjectNotFoundError), self._open(owner, digest):
            return True
        return False

    def read_size(self, owner: Owner, digest: str) -> int:
        """Like `size`, but blocks."""
        with self._open(owner, digest) as file:
            return os.fstat(file.fileno()).st_size

    async def list_sizes(self, owner: Owner) -> list[int]:
        """Returns the size in bytes of each object of an owner."""
        return await asyncio.to_thread(lambda: list(self._iter_sizes(owner)))

    def _iter_sizes(self, owner: Owner) -> Iterator[int]:
        for claim in self._list_claims_of(owner):
            with contextlib.suppress(FileNotFoundError):  # it is being stored or deleted
                yield (self.directory / claim.digest).stat().st_size

    async def find_owner(self, digest: str, kinds: Iterable[str]) -> Owner:
        """Returns an owner of the object that is of one of these kinds. Raises ObjectNotFoundError."""
        return await asyncio.to_thread(self._find_owner, digest, kinds)

    def _find_owner(self, digest: str, kinds: Iterable[str]) -> Owner:
        _check_format(digest)
        for kind in kinds:
            for path in (self.directory / _OWNERS / kind).glob(f"*/{digest}"):
                return Owner(kind, path.parent.name)
        raise ObjectNotFoundError(f"object {digest} does not exist in {self.directory}; store it again")

    def _get_claims_directory(self, owner: Owner) -> Path:
        return self.directory / _OWNERS / owner.kind / owner.id

    def _open(self, owner: Owner, digest: str) -> io.BufferedReader:
        _check_format(digest)
        try:
            (self._get_claims_directory(owner) / digest).stat()
            return (self.directory / digest).open("rb")
        except FileNotFoundError:
            raise ObjectNotFoundError(
                f"object {digest} does not exist for this {owner.kind}: it was not stored for it on this machine, or "
                "is no longer retained; build or upload it again"
            ) from None

    def _check(self, digest: str, actual_digest: str) -> None:
        if actual_digest != digest:
            raise CorruptObjectError(
                f"object {digest} in {self.directory} has the digest {actual_digest}, because its file was changed or "
                "damaged; build or upload it again"
            )

    def mark_deleted(self, owner: Owner) -> None:
        """Records durably that an owner no longer exists, so that the garbage collection can end its claims."""
        directory = self._get_claims_directory(owner)
        with contextlib.suppress(FileNotFoundError):  # it has no objects
            (directory / _DELETED).touch(mode=0o600)
            platform.sync_path(directory)

    def list_claims(self) -> list[Claim]:
        """Returns all claims. Raises OSError if some cannot be read."""
        claims: list[Claim] = []
        for kind in _list_names(self.directory / _OWNERS):
            for owner_id in _list_names(self.directory / _OWNERS / kind):
                claims += self._list_claims_of(Owner(kind, owner_id))
        return claims

    def _list_claims_of(self, owner: Owner) -> Iterator[Claim]:
        directory = self._get_claims_directory(owner)
        names = _list_names(directory)
        is_deleted = _DELETED in names
        for digest in filter(_DIGEST.fullmatch, names):
            with contextlib.suppress(FileNotFoundError):  # another collection has ended it
                file_stat = (directory / digest).stat()
                yield Claim(owner, digest, file_stat.st_ino, file_stat.st_mtime_ns, is_deleted)

    def list_partial_files(self) -> list[Path]:
        """Returns the files of running uploads, and those that a crash has left."""
        return list(self.directory.glob(f"{_PARTIAL}*"))

    def release(self, claims: Collection[Claim], *, dry_run: bool = False) -> dict[str, int]:
        """Ends claims, and deletes the objects that then have no owner. Returns their sizes in bytes, by digest.

        A claim that was renewed since it was listed stays. An object without any claim also stays: its claims may be
        lost. Raises BlockingIOError and changes nothing if an upload is being committed, or deletion is paused.
        """
        with contextlib.nullcontext() if dry_run else self._lock(fcntl.LOCK_EX | fcntl.LOCK_NB):
            current = set(self.list_claims())
            ending = current.intersection(claims)
            retained_digests = {claim.digest for claim in current - ending}
            sizes = {}
            for digest in {claim.digest for claim in ending} - retained_digests:
                with contextlib.suppress(FileNotFoundError):
                    sizes[digest] = (self.directory / digest).stat().st_size
            if not dry_run:
                self._delete(sizes, ending)
            return sizes

    def _delete(self, digests: Iterable[str], claims: Collection[Claim]) -> None:
        # The objects come first. After a crash, their claims are still there, and the next collection continues.
        for digest in digests:
            (self.directory / digest).unlink()
        platform.sync_path(self.directory)
        for claim in claims:
            (self._get_claims_directory(claim.owner) / claim.digest).unlink()
        for directory in {self._get_claims_directory(claim.owner) for claim in claims}:
            if set(os.listdir(directory)) <= {_DELETED}:
                (directory / _DELETED).unlink(missing_ok=True)
                directory.rmdir()

    @contextlib.asynccontextmanager
    async def pause_deletion(self) -> AsyncIterator[None]:
        """Keeps all processes from deleting objects and claims during the `async with` block."""
        with contextlib.ExitStack() as stack:
            while True:
                with contextlib.suppress(BlockingIOError):
                    stack.enter_context(self._lock(fcntl.LOCK_SH | fcntl.LOCK_NB))
                    break
                await asyncio.sleep(_LOCK_POLL_S)
            yield

    @contextlib.contextmanager
    def _lock(self, operation: int) -> Iterator[None]:
        """Locks the directory itself, because containers may share nothing else."""
        self.directory.mkdir(mode=0o700, exist_ok=True)
        descriptor = os.open(self.directory, os.O_RDONLY | os.O_DIRECTORY)
        try:
            fcntl.flock(descriptor, operation)
            yield
        finally:
            os.close(descriptor)


def _check_format(digest: str) -> None:
    # Digests come from events and requests. Only 64 hex digits may be used in a path.
    if not _DIGEST.fullmatch(digest):
        raise ObjectNotFoundError(f"invalid digest {digest[:80]!r}; expected 64 lower-case hex digits (SHA-256)")


def _list_names(directory: Path) -> list[str]:
    try:
        return os.listdir(directory)
    except FileNotFoundError, NotADirectoryError:
        return []


class _PartialFile:
    """A temporary file that gets its final name only after it was completed and fsynced."""

    def __init__(self, directory: Path, bytes_max: int | None) -> None:
        handle, name = tempfile.mkstemp(prefix=_PARTIAL, dir=directory)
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

    def commit_as(self, target: Path) -> None:
        self._file.flush()
        platform.sync_file(self._file.fileno())
        self._path.replace(target)
        platform.sync_path(target.parent)

    def close(self) -> None:
        self._file.close()
        self._path.unlink(missing_ok=True)


def get_store(data_dir: Path) -> DirectoryObjects:
    """Returns the object store of a system, shared by all its processes."""
    return DirectoryObjects(data_dir / system_file.ARTIFACTS_DIRECTORY)
