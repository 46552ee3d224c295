"""Caches data keys, so that a caller needs fewer requests to KMS.

The limits are those of the AWS Encryption SDK's caching materials manager: messages and bytes per data key, and its
age. Entries are separate for each caller, so that a caller never gets a data key that it was not allowed to decrypt.
"""

from __future__ import annotations

import asyncio
import bisect
import collections
import concurrent.futures
import threading
from collections.abc import Awaitable, Callable, Hashable, Mapping
from dataclasses import dataclass, field
from typing import Protocol

from sixfold import errors
from sixfold.machine import clock as clocks
from sixfold_functions.kms.crypto import encryption_context

USES_MAX = 2**32
"""Upper limit for `uses_max`: the number of random nonces that are safe with one AES-GCM key."""


@dataclass(frozen=True)
class DataKey:
    """A key from KMS with which an application encrypts its own data.

    Do not store `plaintext`. Store `ciphertext_blob` with the encrypted data.
    """

    key_id: str
    plaintext: bytes = field(repr=False)
    ciphertext_blob: bytes


@dataclass(frozen=True, kw_only=True)
class Limits:
    """Limits after which a data key is removed from the cache. Raises UsageError for invalid values."""

    uses_max: int = 100_000
    """Maximum number of messages that one data key encrypts."""
    bytes_max: int = 2**36
    """Maximum number of bytes that one data key encrypts. 64 GiB, AES-GCM's limit for one message."""
    age_max_s: float = 300.0
    """Maximum age in seconds. A caller can use a data key for this long after its permission was revoked."""
    entries_max: int = 1_000
    """Maximum number of data keys in the cache. The least recently used one is removed first."""

    def __post_init__(self) -> None:
        if not (
            1 <= self.uses_max <= USES_MAX and self.bytes_max >= 1 and self.age_max_s > 0 and self.entries_max >= 1
        ):
            raise errors.UsageError(
                f"expected uses_max 1 to {USES_MAX}, bytes_max and entries_max 1 or more, and age_max_s above 0; "
                f"found {self}"
            )


class DataKeySource(Protocol):
    """Interface of the KMS client from which the cache gets its data keys."""

    @property
    def caller(self) -> str:
        """An id for the client's permissions. Clients with different permissions must have different ids."""

    async def generate_data_key(
        self, key_id: str, context: Mapping[str, str] | None = None, *, number_of_bytes: int = 32
    ) -> DataKey:
        """Generates a data key, which is encrypted with the KMS key `key_id` and the encryption context `context`."""

    async def decrypt(self, blob: bytes, context: Mapping[str, str] | None = None, *, key_id: str = "") -> bytes:
        """Decrypts the KMS ciphertext `blob`. `context` is the encryption context with which it was encrypted."""


@dataclass
class _Entry:
    key: DataKey
    expires_s: float
    uses: int = 0
    bytes: int = 0


class DataKeyCache:
    """Cache of data keys, safe for threads and tasks. Concurrent calls for the same key share one request, and its error."""

    def __init__(self, *, clock: clocks.Clock | None = None, limits: Limits | None = None) -> None:
        self._clock = clock or clocks.SystemClock()
        self._limits = limits or Limits()
        self._lock = threading.Lock()  # never held during a request
        self._entries: collections.OrderedDict[Hashable, _Entry] = collections.OrderedDict()
        self._by_age: collections.deque[tuple[float, Hashable, _Entry]] = collections.deque()
        self._in_flight: dict[Hashable, concurrent.futures.Future[Exception | None]] = {}

    def __len__(self) -> int:
        """Returns the number of data keys, after removing expired ones."""
        with self._lock:
            self._drop_expired()
            return len(self._entries)

    def clear(self) -> None:
        """Removes all data keys."""
        with self._lock:
            self._entries.clear()
            self._by_age.clear()

    async def get_encryption_key(
        self, keys: DataKeySource, key_id: str, context: Mapping[str, str], size_bytes: int
    ) -> DataKey:
        """Returns a cached or new data key for encrypting one message of `size_bytes`.

        Errors of the KMS client `keys` are passed on.
        """
        if size_bytes > self._limits.bytes_max:  # the limit does not allow even one use
            return await keys.generate_data_key(key_id, context)
        name = ("encrypt", keys.caller, key_id, encryption_context.encode(context))

        def use(entry: _Entry) -> bool:
            if entry.bytes + size_bytes > self._limits.bytes_max:
                self._entries.pop(name, None)
                return False
            entry.uses += 1
            entry.bytes += size_bytes
            if entry.uses >= self._limits.uses_max:
                self._entries.pop(name, None)
            return True

        return await self._get_or_fetch(name, use, lambda: keys.generate_data_key(key_id, context))

    async def get_decryption_key(self, keys: DataKeySource, blob: bytes, context: Mapping[str, str]) -> bytes:
        """Returns the plaintext of the encrypted data key `blob`, from the cache or from KMS.

        Errors of the KMS client `keys` are passed on, and are not cached.
        """

        async def fetch() -> DataKey:
            return DataKey("", await keys.decrypt(blob, context), blob)

        name = ("decrypt", keys.caller, blob, encryption_context.encode(context))
        return (await self._get_or_fetch(name, lambda entry: True, fetch)).plaintext

    async def _get_or_fetch(
        self, name: Hashable, use: Callable[[_Entry], bool], fetch: Callable[[], Awaitable[DataKey]]
    ) -> DataKey:
        while True:
            with self._lock:
                self._drop_expired()
                entry = self._entries.get(name)
                if entry is not None and use(entry):
                    if name in self._entries:
                        self._entries.move_to_end(name)
                    return entry.key
                pending = self._in_flight.get(name)
                if pending is None:
                    future = self._in_flight[name] = concurrent.futures.Future()
                    future.set_running_or_notify_cancel()  # so that a cancelled waiter does not cancel it
            if pending is not None:
                if error := await asyncio.wrap_future(pending):
                    raise error
                continue
            return await self._request(name, future, use, fetch)

    async def _request(
        self,
        name: Hashable,
        future: concurrent.futures.Future[Exception | None],
        use: Callable[[_Entry], bool],
        fetch: Callable[[], Awaitable[DataKey]],
    ) -> DataKey:
        """Gets a data key from KMS by calling `fetch`, caches it under `name`, and counts its first use by calling `use`.

        `future` is a future on which other tasks wait if they need the same data key. This method completes it at the
        end. The waiting tasks then raise its error, or check the cache again if there is none, as after a cancellation.
        """
        started_s = self._clock.monotonic()
        failure = None
        try:
            key = await fetch()
            with self._lock:
                entry = _Entry(key, started_s + self._limits.age_max_s)
                self._entries[name] = entry
                # Requests can end in another order than they started.
                bisect.insort(self._by_age, (entry.expires_s, name, entry), key=lambda queued: queued[0])
                use(entry)
                while len(self._entries) > self._limits.entries_max:
                    self._entries.popitem(last=False)
            return key
        except Exception as error:
            failure = error
            raise
        finally:
            with self._lock:
                del self._in_flight[name]
            future.set_result(failure)

    def _drop_expired(self) -> None:
        now_s = self._clock.monotonic()
        while self._by_age and self._by_age[0][0] <= now_s:
            _, name, entry = self._by_age.popleft()
            if self._entries.get(name) is entry:
                self._entries.pop(name, None)
        # Entries that were removed for another reason stay in this queue until they expire. Remove them earlier if
        # there are too many.
        if len(self._by_age) > 2 * len(self._entries) + 64:
            self._by_age = collections.deque(
                queued for queued in self._by_age if self._entries.get(queued[1]) is queued[2]
            )
