"""The objects of a backup: their names, content and encryption. All functions block.

- `system/points/SEQUENCE`: a restore point, with the changes since the one before. The first point of a generation,
  its base, has everything. An object is only created if its name is free, so two writers cannot both add a point.
- `system/recent`: the number of a recent restore point, at which the search for the newest one starts.
- `system/packs/GENERATION/ID`: changes that did not fit into their point.
- `system/roots/SHA256`: the root key file, as its seal has encrypted it. Only the newest one is kept, so a domain key
  that KMS destroys is gone from the backup too.

Points and packs are msgpack, compressed with zstd, and encrypted with AES-256-GCM under a key of their own, which is
derived from the root key and a random salt. The object's name is authenticated, and each point has the digest of the
one before. So nobody without the root key can change, shorten, swap or leave out an object unnoticed.
"""

from __future__ import annotations

import bisect
import concurrent.futures
import contextlib
import hashlib
import hmac
import os
import re
from collections.abc import Callable, Iterator
from typing import NamedTuple

import cramjam
import msgspec
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from sixfold.bus import export_format
from sixfold.machine import times
from sixfold_functions.backup.errors import BackupError, DamagedError
from sixfold_functions.shared.root_key.file_format import KeySet
from sixfold_functions.shared.stores import object_store
from sixfold_functions.shared.stores.object_store import ObjectMissingError, PrefixedStore, Store

IDLE_MS = 4000
"""Interval of restore points while nothing changes."""
POINTS_AHEAD = 32
"""Number of points that are read at the same time. A restore or a takeover reads those of up to a day, over 20,000."""
DAMAGED_POINTS_MAX = 100
HINT_EVERY_POINTS = 500
"""`system/recent` is written this often, so one request lists the later points."""
_HINT = "recent"
_FORMAT = b"sixfold backup 1"
_SALT_BYTES = 32
_NONCE = bytes(12)  # each key encrypts one object
_POINT = re.compile(r"points/(\d{12})")


class Directory(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """A change in a backup: a directory was created.

    Paths are relative to the data directory. They are bytes, because file names need not be UTF-8.
    """

    path: bytes
    mode: int


class Chunk(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """A change in a backup: `data` is written to a file at `offset`. A chunk at offset 0 replaces the whole file."""

    path: bytes
    mode: int
    offset: int
    data: bytes


class Removal(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """A change in a backup: a file was deleted, or a directory with its content."""

    path: bytes


class BusPage(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """A backup entry with one page of the bus's export: changed topics, records, committed offsets and table rows."""

    page: export_format.Page


Change = Directory | Chunk | Removal | BusPage


class RestorePoint(msgspec.Struct, frozen=True, kw_only=True):
    """A restore point."""

    sequence: int
    previous: bytes
    """SHA-256 of the object of the point before."""
    base: int
    """Sequence of the first point of its generation."""
    first: int
    """Sequence of the oldest point that the retention keeps."""
    retention_days: int
    generation: str
    """Starts with the time at which the generation was started, so names sort by age."""
    at_ms: int
    """A whole second. The point has everything that was acknowledged before that time."""
    cut_ms: int
    """The time at which reading the bus ended. Volumes are restored to this time."""
    bus: str
    """`embedded` or `kafka`."""
    root: str
    """SHA-256 of the root key file."""
    domain_keys: list[bytes]
    """Fingerprints of the keys that encrypted the key material of KMS."""
    volume_lsns: dict[str, int]
    """Durable LSN of each volume."""
    packs: list[str]
    changes: list[Change]
    """The changes that come after those in `packs`."""


class StoredPoint(NamedTuple):
    """A restore point, with the SHA-256 of the stored object that contains it."""

    point: RestorePoint
    digest: bytes


def open_system_store(url: str) -> Store:
    """Opens the directory `system/` of the object store at `url`. Raises UsageError for an invalid URL."""
    return PrefixedStore(object_store.open_store(url), "system")


def find_newest_sequence(store: Store) -> int:
    """Returns the sequence number of the newest restore point; 0 if there is none. Raises StoreError."""
    recent = 0
    with contextlib.suppress(ObjectMissingError, ValueError):
        recent = int(store.read(_HINT))
    items = store.names("points", after=_format_point_name(recent - 1)) if recent > 0 else []
    matches = (_POINT.fullmatch(item.name) for item in items or store.names("points"))
    return max((int(match[1]) for match in matches if match), default=0)


def compute_root_name(content: bytes) -> str:
    """Returns the name under which the backup stores a root key file: the SHA-256 of its `content`."""
    return hashlib.sha256(content).hexdigest()


def fingerprint_domain_keys(root: KeySet) -> list[bytes]:
    """Returns a fingerprint of each domain key in `root`. Domain keys encrypt the key material of KMS."""
    return [hmac.digest(key, b"sixfold backup fingerprint", "sha256")[:16] for key in root.epochs.values()]


def _format_point_name(sequence: int) -> str:
    return f"points/{sequence:012d}"


class Archive:
    """The backup of one system. Any method can raise StoreError; methods that read can also raise DamagedError."""

    def __init__(self, store: Store, root: KeySet, entropy: Callable[[int], bytes] = os.urandom) -> None:
        self.store = store
        self.entropy = entropy
        self._key = root.derive("backup")
        self._hinted_sequence = 0

    def _derive_cipher(self, salt: bytes) -> AESGCM:
        return AESGCM(hmac.digest(self._key, salt, "sha256"))

    def _encrypt(self, name: str, content: object) -> bytes:
        salt = self.entropy(_SALT_BYTES)
        packed = bytes(cramjam.zstd.compress(msgspec.msgpack.encode(content), level=1))
        return _FORMAT + salt + self._derive_cipher(salt).encrypt(_NONCE, packed, _FORMAT + name.encode())

    def _read[T](self, name: str, kind: type[T]) -> tuple[T, bytes]:
        try:
            data = self.store.read(name)
        except ObjectMissingError:
            raise self._damaged_error(name, "is missing") from None
        start = len(_FORMAT) + _SALT_BYTES
        try:
            salt = data[len(_FORMAT) : start]
            header = data[: len(_FORMAT)]
            packed = self._derive_cipher(salt).decrypt(_NONCE, data[start:], header + name.encode())
        except InvalidTag:
            raise self._damaged_error(name, "was changed or truncated, or belongs to another system") from None
        try:
            return msgspec.msgpack.decode(bytes(cramjam.zstd.decompress(packed)), type=kind), data
        except msgspec.DecodeError as error:
            raise BackupError(
                f"cannot read system/{name}: {error}; use the version of sixfold that wrote it"
            ) from error

    def _damaged_error(self, name: str, problem: str) -> DamagedError:
        return DamagedError(
            f"{self.store.url}: the object system/{name} {problem}; put it back if the store keeps versions. "
            "`sixfold backup verify` shows which times can be restored"
        )

    def add_pack(self, generation: str, content: list[Change]) -> str:
        """Stores the changes `content` as one encrypted object in the backup. Returns the object's name."""
        name = f"packs/{generation}/{self.entropy(16).hex()}"
        self.store.replace(name, self._encrypt(name, content))
        return name

    def encode(self, point: RestorePoint) -> bytes:
        """Serializes and encrypts a restore point. Returns the bytes to pass to `add_point`."""
        return self._encrypt(_format_point_name(point.sequence), point)

    def add_point(self, sequence: int, data: bytes) -> bool:
        """Stores an encoded restore point. Returns False if a different point already has this sequence number."""
        if sequence - self._hinted_sequence > HINT_EVERY_POINTS:
            self._hinted_sequence = sequence - 1
            self.store.replace(_HINT, b"%d" % self._hinted_sequence)
        return self.store.create(_format_point_name(sequence), data)

    def check_conditional_writes(self) -> None:
        """Raises BackupError if the store lets a second writer overwrite a restore point."""
        name = f"probe-{self.entropy(8).hex()}"
        self.store.replace(name, b"first")
        is_overwritten = self.store.create(name, b"second")
        self.store.delete(name)
        if is_overwritten:
            raise BackupError(
                f"{self.store.url} ignores the header If-None-Match, so two systems could overwrite each other's "
                "backup; use a server that supports conditional writes"
            )

    def require_point(self, sequence: int) -> None:
        """Raises StoreError unless the store has this restore point."""
        self.store.read(_format_point_name(sequence), 0, 1)

    def add_root(self, content: bytes) -> None:
        """Stores a root key file."""
        self.store.replace(f"roots/{compute_root_name(content)}", content)

    def delete_other_roots(self, content: bytes) -> None:
        """Deletes all root key files from the backup, except the one whose content is `content`."""
        for item in self.store.names("roots"):
            if item.name != f"roots/{compute_root_name(content)}":
                self.store.delete(item.name)

    def read_point(self, sequence: int) -> StoredPoint:
        """Reads the restore point with this sequence number."""
        point, data = self._read(_format_point_name(sequence), RestorePoint)
        return StoredPoint(point, hashlib.sha256(data).digest())

    def find_readable_point(self, sequence: int, first: int = 1) -> StoredPoint | None:
        """Returns the last undamaged restore point from `first` to `sequence`; None if there is none.

        Gives up after `DAMAGED_POINTS_MAX` damaged points.
        """
        for candidate in range(sequence, max(first - 1, sequence - DAMAGED_POINTS_MAX), -1):
            with contextlib.suppress(DamagedError):
                return self.read_point(candidate)
        return None

    def has_root(self, content: bytes) -> bool:
        """Whether the backup has the root key file with this `content`."""
        return any(item.name == f"roots/{compute_root_name(content)}" for item in self.store.names("roots"))

    def find_point_at(self, newest: RestorePoint, at_ms: int) -> RestorePoint:
        """Returns the backup's last restore point at or before `at_ms`. Raises BackupError if there is none."""
        sequences = range(newest.first, newest.sequence + 1)
        count = bisect.bisect_right(sequences, at_ms, key=self._read_time_ms)
        if not count:
            earliest = times.format_time(self.read_point(newest.first).point.at_ms)
            raise BackupError(f"{self.store.url}: expected a time from {earliest} on, found {times.format_time(at_ms)}")
        return self.read_point(sequences[count - 1]).point

    def _read_time_ms(self, sequence: int) -> int:
        """Returns the time of the restore point with this sequence number, for a binary search.

        If that restore point is damaged, returns the time of the next undamaged one.
        """
        for candidate in range(sequence, sequence + DAMAGED_POINTS_MAX):
            with contextlib.suppress(DamagedError):
                return self.read_point(candidate).point.at_ms
        return self.read_point(sequence).point.at_ms

    def read_points(self, first: int, last: int) -> Iterator[RestorePoint]:
        """Yields the restore points with the numbers from `first` to `last`.

        Checks that each point contains the hash of the point before it.
        """
        digest = None
        with concurrent.futures.ThreadPoolExecutor(POINTS_AHEAD) as pool:
            for stored in pool.map(self.read_point, range(first, last + 1), buffersize=POINTS_AHEAD):
                if digest not in (None, stored.point.previous):
                    raise self._damaged_error(
                        _format_point_name(stored.point.sequence), "does not follow the point before it"
                    )
                digest = stored.digest
                yield stored.point

    def read_changes(self, point: RestorePoint) -> Iterator[Change]:
        """Yields the changes that are stored in the restore point `point`, in order."""
        for name in point.packs:
            yield from self._read(name, list[Change])[0]
        yield from point.changes

    def find_oldest_needed_base(self, newest: RestorePoint, since_ms: int) -> int:
        """Returns the sequence number of the full copy from which a restore to the time `since_ms` starts."""
        base = self.read_point(newest.base).point
        while base.at_ms > since_ms and base.sequence > newest.first:
            earlier = self.find_readable_point(base.sequence - 1, newest.first)
            if earlier is None:
                return newest.first
            base = self.read_point(earlier.point.base).point
        return base.sequence

    def delete_before(self, first: RestorePoint) -> None:
        """Deletes all restore points before `first`, and the objects ("packs") that hold their changes.

        `first` must be a full copy of the data, not only a list of changes.
        """
        with contextlib.suppress(ObjectMissingError):
            self.require_point(first.sequence - 1)  # it is deleted last; a listing of all points takes long
            for item in self.store.names("points"):
                if item.name < _format_point_name(first.sequence):
                    self.store.delete(item.name)
        for item in self.store.names("packs"):
            if item.name < f"packs/{first.generation}":
                self.store.delete(item.name)
