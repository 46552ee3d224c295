"""The store of the volumes' backups. It is encrypted if it is part of a system's backup. All functions block.

The object `_key-id` names the store's key; it is empty in a store without encryption. The data directory has a note of
each store that it has used, with the key. So volumes work while the system is sealed, and an empty mount point is not
taken for a new store. The note reveals nothing: the nodes' logs beside it have the same records.
"""

from __future__ import annotations

import contextlib
import hashlib
import math
from collections.abc import Iterator
from pathlib import Path

from sixfold.files import private_files
from sixfold_functions.shared.root_key import root_key
from sixfold_functions.shared.stores import object_store
from sixfold_functions.shared.stores.object_store import ObjectInfo, ObjectMissingError, StoreError
from sixfold_functions.volume import settings
from sixfold_functions.volume.backup import object_cipher
from sixfold_functions.volume.backup.object_cipher import HEADER_BYTES, MAGIC, SEGMENT_BYTES, STORED_SEGMENT_BYTES

_KEY_ID = "_key-id"
_ALL_ENCRYPTED = "_all-encrypted"
"""This object says that the store has no object from before its encryption."""


def derive_store_key(root: root_key.KeySet) -> bytes:
    """Returns the key of the volumes in the backup of the system with this root key."""
    return root.derive("volume backups")


def _compute_key_id(key: bytes) -> bytes:
    return hashlib.sha256(key).hexdigest().encode()


class VolumeStore:
    """A `Store` that encrypts what it writes if the store has a key, and reads objects with and without encryption.

    The key is `key`, or else that of the system in `data_dir`. A listing has the stored sizes.
    """

    def __init__(self, url: str, data_dir: Path | None = None, key: bytes = b"") -> None:
        self._store = object_store.open_store(url)
        self.url = self._store.url
        self._data_dir = data_dir
        self._key = key

    def names(self, prefix: str = "", after: str = "") -> list[ObjectInfo]:
        return self._store.names(prefix, after)

    def read(self, name: str, start: int = 0, size: int | None = None) -> bytes:
        if size is None:
            data = self._store.read(name)
            if data.startswith(MAGIC):
                data = object_cipher.decrypt(self._require_key(), name, data[:HEADER_BYTES], data[HEADER_BYTES:])
            return data[start:]

        header = self._store.read(name, 0, HEADER_BYTES)
        if not header.startswith(MAGIC):
            return self._store.read(name, start, size)
        first_number, skipped = divmod(start, SEGMENT_BYTES)
        stored_size = math.ceil((skipped + size) / SEGMENT_BYTES) * STORED_SEGMENT_BYTES
        segments = self._store.read(name, HEADER_BYTES + first_number * STORED_SEGMENT_BYTES, stored_size)
        data = object_cipher.decrypt(self._require_key(), name, header, segments, first_number)
        return data[skipped : skipped + size]

    def create(self, name: str, data: bytes) -> bool:
        return self._store.create(name, self._encode(name, data))

    def replace(self, name: str, data: bytes) -> None:
        self._store.replace(name, self._encode(name, data))

    def delete(self, name: str) -> None:
        self._store.delete(name)

    def _encode(self, name: str, data: bytes) -> bytes:
        self.prepare()
        key = self._find_key()
        return object_cipher.encrypt(key, name, data) if key and data else data

    def prepare(self) -> None:
        """Creates the store if it is a new directory. Raises StoreError if it has existed, and is missing or empty."""
        if self._data_dir is None or not isinstance(self._store, object_store.DirectoryStore):
            return
        default_url, *configured_urls = settings.list_backup_urls(self._data_dir)
        is_default = self.url == default_url
        if is_default and not settings.get_default_directory(self._data_dir).exists():
            return  # no mount point
        is_noted = self._read_note() is not None
        if self._read_key_id() is None:
            is_known = is_noted or (self.url in configured_urls and not is_default)
            if is_known and not self._store.names():
                raise StoreError(
                    f"{self.url}: expected the backups of volumes, found nothing; mount it again. If they are lost, "
                    f"create the empty file {_KEY_ID} there"
                )
            self._store.create(_KEY_ID, b"")
        if not is_noted:
            self._write_note(b"")

    def enable_encryption(self) -> None:
        """Makes all processes encrypt their objects with this key. Call it only for a store of this system."""
        if self._read_key_id() != _compute_key_id(self._key):
            self._store.replace(_KEY_ID, _compute_key_id(self._key))
        if self._read_note() != self._key:
            self._write_note(self._key)

    def encrypt_old_objects(self) -> Iterator[str]:
        """Encrypts the objects from before `enable_encryption`, and yields the name of each object."""
        with contextlib.suppress(ObjectMissingError):
            self._store.read(_ALL_ENCRYPTED)
            return
        for item in self.names():
            with contextlib.suppress(ObjectMissingError):  # merged meanwhile
                if item.size and "/" in item.name and self._store.read(item.name, 0, len(MAGIC)) != MAGIC:
                    self.replace(item.name, self.read(item.name))
            yield item.name
        self.replace(_ALL_ENCRYPTED, b"")

    def _require_key(self) -> bytes:
        if key := self._find_key():
            return key
        raise StoreError(f"{self.url} has encrypted objects, but {_KEY_ID} names no key; copy that object too")

    def _find_key(self) -> bytes:
        """Returns the store's key; empty if it has none yet."""
        if self._key:
            return self._key
        key_id = self._read_key_id()
        key = self._read_note() or b""
        if key_id and key_id != _compute_key_id(key):
            key = self._derive_key(key_id)
            self._write_note(key)
        self._key = key
        return key

    def _derive_key(self, key_id: bytes) -> bytes:
        reason = "this data directory does not have it. Use that of the system, or run `sixfold backup restore`"
        if self._data_dir is not None and root_key.get_file_path(self._data_dir).exists():
            try:
                key = derive_store_key(root_key.open_root(self._data_dir))
                if _compute_key_id(key) == key_id:
                    return key
            except root_key.RootKeyError as error:
                reason = str(error)
        raise StoreError(f"{self.url} is encrypted with the root key of its system, but {reason}")

    def _read_key_id(self) -> bytes | None:
        with contextlib.suppress(ObjectMissingError):
            return self._store.read(_KEY_ID)
        return None

    def _get_note_path(self, data_dir: Path) -> Path:
        return (data_dir / settings.STORE_NOTE.pattern).with_name(hashlib.sha256(self.url.encode()).hexdigest())

    def _read_note(self) -> bytes | None:
        return None if self._data_dir is None else settings.STORE_NOTE.read(self._get_note_path(self._data_dir))

    def _write_note(self, key: bytes) -> None:
        if self._data_dir is None:
            return
        path = self._get_note_path(self._data_dir)
        try:
            private_files.make_directory(path.parent)
            settings.STORE_NOTE.write(path, key)
        except private_files.PrivateFileError as error:
            raise StoreError(str(error)) from error
