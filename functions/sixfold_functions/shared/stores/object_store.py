"""Object stores behind one interface: a directory, S3, Google Cloud Storage or Azure, selected by URL.

The interface is synchronous, because it is used in threads. The directory store does not use obstore, which does not
sync files to disk and takes 6 MB. It writes an object to a temporary file, which is synced and then linked to its name.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import os
import re
import stat
import urllib.parse
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple, Protocol

from sixfold import errors
from sixfold.machine import platform

if TYPE_CHECKING:
    from obstore.store import ClientConfig, ObjectStore

SCHEMES = ("file", "s3", "gs", "az", "memory")
_TEMPORARY = re.compile(r"#\d+$")
"""The end of the name of a file that is being written, or was left by a crash."""
_LISTING_PASSES_MAX = 5
"""Ends the listing of a directory that gets new files all the time."""
STALL_S = 8
"""A request is repeated if the server is silent for this long. That leaves time for another within a push's 25 s."""
UPLOAD_BYTES_PER_S_MIN = 100_000
"""An upload shows no progress, so its time limit follows its size."""
_DOWNLOAD_S_MAX = 3600
_CREATE_ATTEMPTS_MAX = 3


class StoreError(errors.SixfoldError):
    """The object store could not execute an operation."""


class ObjectMissingError(StoreError):
    """The object does not exist, or not any more."""


class ObjectInfo(NamedTuple):
    """The name and the size in bytes of a stored object, as a listing of the store returns them."""

    name: str
    size: int


class Store(Protocol):
    """The interface of an object store, such as a directory or an S3 bucket: lists, reads, writes and deletes by name.

    All methods raise StoreError, but may have succeeded even then. After `create` and `replace` have returned, the
    object survives a power failure. A listing contains all objects that existed at its start and were not deleted
    meanwhile. If another process creates an object with a later name and then deletes one that existed at the start,
    the listing contains at least one of the two.
    """

    @property
    def url(self) -> str:
        """The store's URL without credentials."""

    def names(self, prefix: str = "", after: str = "") -> list[ObjectInfo]:
        """The objects below the directory `prefix` whose names sort behind `after`, sorted by name."""

    def read(self, name: str, start: int = 0, size: int | None = None) -> bytes:
        """Returns the content of the object `name`, or up to `size` bytes of it from the offset `start`.

        Raises ObjectMissingError.
        """

    def create(self, name: str, data: bytes) -> bool:
        """Creates an object atomically. Returns False and changes nothing if it already exists.

        May return True if it exists with this content, because the response to an earlier request can be lost.
        """

    def replace(self, name: str, data: bytes) -> None:
        """Writes an object atomically. Replaces an existing one."""

    def delete(self, name: str) -> None:
        """Deletes an object. Without effect if it does not exist."""


class ObjectsStore:
    """An object store in S3, Google Cloud Storage, Azure or memory, accessed with the library obstore."""

    def __init__(self, open_client: Callable[[int], ObjectStore], url: str) -> None:
        """`open_client` takes the time limit of uploads in seconds; 0 gives the client for all other requests."""
        self._open_client = open_client
        self._store = open_client(0)
        self.url = url

    def names(self, prefix: str = "", after: str = "") -> list[ObjectInfo]:
        with self._translate_errors("list", prefix):
            rows = itertools.chain.from_iterable(self._store.list(prefix=prefix or None, offset=after or None))
            return sorted(ObjectInfo(row["path"], row["size"]) for row in rows)

    def read(self, name: str, start: int = 0, size: int | None = None) -> bytes:
        with self._translate_errors("read", name):
            if size is None:
                return bytes(self._store.get(name).bytes())[start:]
            return bytes(self._store.get_range(name, start=start, length=size))

    def create(self, name: str, data: bytes) -> bool:
        for _ in range(_CREATE_ATTEMPTS_MAX - 1):
            try:
                return self._create(name, data)
            except ObjectMissingError:  # 409: another request for this name is in progress
                continue
            except StoreError as error:  # obstore does not repeat a conditional request after a timeout
                if "kind: Timeout" not in str(error.__cause__):
                    raise
        return self._create(name, data)

    def _create(self, name: str, data: bytes) -> bool:
        from obstore.exceptions import AlreadyExistsError, PreconditionError

        with self._translate_errors("write", name), contextlib.suppress(AlreadyExistsError, PreconditionError):
            self._open_upload_client(len(data)).put(name, data, mode="create", use_multipart=False)
            return True
        return self.read(name) == data

    def replace(self, name: str, data: bytes) -> None:
        with self._translate_errors("write", name):
            self._open_upload_client(len(data)).put(name, data, use_multipart=False)

    def _open_upload_client(self, size: int) -> ObjectStore:
        # Each time limit needs a client of its own, so they are powers of two.
        doublings = (size // (UPLOAD_BYTES_PER_S_MIN * STALL_S)).bit_length()
        return self._open_client(STALL_S << doublings)

    def delete(self, name: str) -> None:
        with self._translate_errors("delete", name), contextlib.suppress(FileNotFoundError):
            self._store.delete(name)

    def _translate_errors(self, verb: str, name: str) -> contextlib.AbstractContextManager[None]:
        from obstore.exceptions import BaseError

        return _translate_errors(self.url, verb, name, BaseError)


@contextlib.contextmanager
def _translate_errors(url: str, verb: str, name: str, *library_errors: type[Exception]) -> Iterator[None]:
    failures: tuple[type[Exception], ...] = (OSError, ValueError, *library_errors)
    try:
        yield
    except FileNotFoundError:
        if verb == "read":
            raise ObjectMissingError(f"{url} has no object {name}") from None
        raise StoreError(f"{url}: failed to {verb} {name}: the bucket or directory does not exist; create it") from None
    except failures as error:
        reason = str(error).partition("\n")[0]
        raise StoreError(
            f"{url}: failed to {verb} {name or 'its objects'}: {reason}. Check the URL, the "
            "credentials in the environment and the network"
        ) from error


def _iter_entries(directory: Path) -> Iterator[str]:
    """Yields the names in `directory` in order, and then those that were created meanwhile."""
    visited: set[str] = set()
    for _ in range(_LISTING_PASSES_MAX):
        try:
            names = set(os.listdir(directory)) - visited
        except FileNotFoundError, NotADirectoryError:
            return
        if not names:
            return
        yield from sorted(names)
        visited |= names


class DirectoryStore:
    """An object store in a local directory. Writes are synced to disk. The first write creates the directory.

    Later writes fail while it is missing, because they would go into the mount point of an unmounted file system.
    """

    def __init__(self, directory: Path) -> None:
        self.url = directory.as_uri()
        self._directory = directory
        self._count = itertools.count()
        self._has_existed = False

    def names(self, prefix: str = "", after: str = "") -> list[ObjectInfo]:
        with _translate_errors(self.url, "list", prefix):
            self._has_existed = self._has_existed or self._directory.is_dir()
            return sorted(self._list_objects(self._locate(prefix), after))

    def _list_objects(self, directory: Path, after: str) -> Iterator[ObjectInfo]:
        prefix = "".join(f"{part}/" for part in directory.relative_to(self._directory).parts)
        for entry in _iter_entries(directory):
            name = prefix + entry
            if f"{name}/" < after and not after.startswith(f"{name}/"):
                continue
            path = directory / entry
            try:
                status = path.stat()
            except FileNotFoundError:  # it was deleted meanwhile
                continue
            if stat.S_ISDIR(status.st_mode):
                yield from self._list_objects(path, after)
            elif name > after and not _TEMPORARY.search(name):
                yield ObjectInfo(name, status.st_size)

    def read(self, name: str, start: int = 0, size: int | None = None) -> bytes:
        if not self._directory.is_dir():
            raise ObjectMissingError(f"{self.url} has no object {name}: the directory does not exist")
        with _translate_errors(self.url, "read", name), self._locate(name).open("rb") as file:
            available_bytes = os.fstat(file.fileno()).st_size - start
            if size is not None and available_bytes <= 0:  # as in other stores
                raise ValueError(f"it ends before the offset {start}")
            file.seek(start)
            return file.read(None if size is None else min(size, available_bytes))

    def delete(self, name: str) -> None:
        if self._directory.is_dir():
            with _translate_errors(self.url, "delete", name):
                self._locate(name).unlink(missing_ok=True)

    def create(self, name: str, data: bytes) -> bool:
        with _translate_errors(self.url, "write", name), self._write_temporary(name, data) as (temporary, path):
            try:
                os.link(temporary, path)
            except FileExistsError:
                return False
            platform.sync_path(path.parent)
            return True

    def replace(self, name: str, data: bytes) -> None:
        with _translate_errors(self.url, "write", name), self._write_temporary(name, data) as (temporary, path):
            temporary.replace(path)
            platform.sync_path(path.parent)

    def _locate(self, name: str) -> Path:
        if name.startswith("/") or ".." in name.split("/"):  # parts of a name may come from objects in a store
            raise ValueError("the name leads out of the directory")
        return self._directory / name

    @contextlib.contextmanager
    def _write_temporary(self, name: str, data: bytes) -> Iterator[tuple[Path, Path]]:
        """Writes `data` to a synced temporary file. Yields its path and the final path of the object `name`."""
        path = self._locate(name)
        if self._has_existed and not self._directory.exists():
            raise StoreError(f"{self.url}: the directory is gone; mount it again, or create it if it is lost")
        for missing in reversed([parent for parent in path.parents if not parent.exists()]):
            missing.mkdir(exist_ok=True, mode=0o700)
            platform.sync_path(missing.parent)
        self._has_existed = True
        temporary = path.with_name(f"{path.name}#{os.getpid()}{next(self._count)}")
        try:
            descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
            try:
                view = memoryview(data)
                while view:
                    view = view[os.write(descriptor, view) :]
                platform.sync_file(descriptor)
            finally:
                os.close(descriptor)
            yield temporary, path
        finally:
            temporary.unlink(missing_ok=True)


def open_store(url: str) -> Store:
    """Opens a store by URL.

    Supported are a path, `file:///…`, `s3://bucket/prefix`, `gs://…`, `az://container/prefix` and `memory:///`.
    Credentials, regions and endpoints come from the providers' environment variables (AWS_ACCESS_KEY_ID,
    AWS_ENDPOINT_URL, GOOGLE_APPLICATION_CREDENTIALS, AZURE_STORAGE_ACCOUNT_NAME …). Raises UsageError for other URLs.
    """
    parts = urllib.parse.urlsplit(url)
    if parts.scheme == "" or (parts.scheme == "file" and not parts.netloc):
        path = Path(urllib.parse.unquote(parts.path) if parts.scheme else url)
        return DirectoryStore(path.absolute())
    if parts.scheme not in SCHEMES or parts.scheme == "file":
        raise errors.UsageError(f"{_redact_url(url)}: expected a directory or a URL of {', '.join(SCHEMES)}")
    if parts.username or parts.password:
        raise errors.UsageError(
            f"{_redact_url(url)}: the URL of a backup must not contain credentials, because it is shown and "
            "stored; set them in the environment"
        )
    if parts.scheme == "memory":
        from obstore.store import MemoryStore

        memory = MemoryStore()
        return ObjectsStore(lambda _: memory, url)
    return ObjectsStore(functools.partial(_open_client, url), url)


@functools.lru_cache(64)
def _open_client(url: str, upload_s_max: int) -> ObjectStore:
    """A client is shared, because it keeps its connections and its temporary credentials."""
    from obstore.exceptions import BaseError
    from obstore.store import from_url

    options: ClientConfig = {"timeout": f"{upload_s_max or _DOWNLOAD_S_MAX}s"}
    if not upload_s_max:  # it would also end an upload
        options["read_timeout"] = f"{STALL_S}s"
    endpoint = os.environ.get("AWS_ENDPOINT_URL_S3") or os.environ.get("AWS_ENDPOINT_URL", "")
    if url.startswith("s3:") and endpoint.startswith("http://"):
        options["allow_http"] = True
    try:
        return from_url(url, client_options=options)
    except (BaseError, ValueError) as error:
        reason = str(error).partition("\n")[0]
        raise errors.UsageError(f"cannot open {_redact_url(url)}: {reason}") from error


def _redact_url(url: str) -> str:
    """`url` without parts that may be a password."""
    parts = urllib.parse.urlsplit(url)
    return parts._replace(netloc=parts.netloc.rpartition("@")[2], query="", fragment="").geturl()


class PrefixedStore:
    """A `Store` for the objects in one directory of another store. Used for the backup of one volume."""

    def __init__(self, store: Store, directory: str) -> None:
        self._store = store
        self._directory = directory.rstrip("/") + "/"
        self.url = store.url

    def names(self, prefix: str = "", after: str = "") -> list[ObjectInfo]:
        objects = self._store.names(self._directory + prefix, after and self._directory + after)
        return [
            ObjectInfo(stored_object.name.removeprefix(self._directory), stored_object.size)
            for stored_object in objects
        ]

    def read(self, name: str, start: int = 0, size: int | None = None) -> bytes:
        return self._store.read(self._directory + name, start, size)

    def create(self, name: str, data: bytes) -> bool:
        return self._store.create(self._directory + name, data)

    def replace(self, name: str, data: bytes) -> None:
        self._store.replace(self._directory + name, data)

    def delete(self, name: str) -> None:
        self._store.delete(self._directory + name)
