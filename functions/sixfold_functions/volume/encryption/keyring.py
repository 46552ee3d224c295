"""The data keys of a volume in one client: encrypts what the client appends, and decrypts what it reads."""

from __future__ import annotations

import asyncio
import functools
import hashlib
import os
import uuid
from collections.abc import Awaitable, Callable, Sequence

import structlog

from sixfold.bus.base import Bus
from sixfold.errors import SixfoldError
from sixfold.machine import clock as clocks
from sixfold_events.records.type_registry import TypeRegistry
from sixfold_events.types.volume import VolumeKeyAdded
from sixfold_functions.volume.encryption import cipher, key_topic
from sixfold_functions.volume.encryption.cipher import Decryptor, Encryptor
from sixfold_functions.volume.encryption.key_provider import KeyProvider
from sixfold_functions.volume.encryption.settings import KeySettings, read_settings
from sixfold_functions.volume.errors import DecryptionError, KeysLostError
from sixfold_functions.volume.protocol import placement

ROTATION_POLL_S = 10.0
"""Interval at which a process that appends looks for a newer data key."""

ReadKeys = Callable[[], Awaitable[list[VolumeKeyAdded]]]


class Keyring:
    """Knows whether a volume is encrypted, and keeps its unwrapped data keys in memory.

    KMS is asked once for each key that is used. The coroutines raise BusError, KeyServiceUnavailableError and
    KeyAccessDeniedError. A database encrypts its records itself, so its volume has no keys.
    """

    def __init__(
        self,
        bus: Bus,
        *,
        registry: TypeRegistry,
        volume: str,
        clock: clocks.Clock,
        settings: KeySettings | None = None,
        read_keys: ReadKeys | None = None,
    ) -> None:
        """`settings` are those of the environment by default. `read_keys` reads the volume's topic by default."""
        self.volume = volume
        self.settings = settings or read_settings({}, os.environ)
        self.keys: list[VolumeKeyAdded] = []
        """The wrapped keys at the last `reload`, as `key_topic.read` returns them."""
        self.encryptor: Encryptor | None = None
        """Encrypts new records. Set by `unlock` if the volume is encrypted."""
        self._bus = bus
        self._clock = clock
        self._read_keys = read_keys or functools.partial(key_topic.read, bus, registry, volume)
        self._is_database = placement.belongs_to_database(volume)
        self._is_loaded = self._is_database
        self._reloading = asyncio.Lock()
        self._data_keys: dict[str, bytes] = {}
        self._decryptors: dict[str, Decryptor] = {}

    @property
    def is_decided(self) -> bool:
        """Whether it is known if the volume is encrypted."""
        return bool(self.keys) or self._is_database

    @property
    def is_encrypted(self) -> bool:
        return key_topic.is_encrypted(self.keys)

    async def reload(self) -> None:
        """Reads the wrapped keys again. Does not need KMS."""
        if not self._is_database:
            async with self._reloading:
                self.keys = await self._read_keys()
                self._is_loaded = True

    async def add_key(self, kms_key: str) -> VolumeKeyAdded:
        """Publishes a new data key under the KMS key `kms_key`, and returns it.

        If `kms_key` is empty, publishes that the volume is not encrypted. Either counts only if it agrees with the
        topic's first event, so check `is_encrypted` afterwards.
        """
        key_id = key_topic.NO_KEY + uuid.uuid4().hex
        arn = ""
        wrapped_key = b""
        if kms_key:
            data_key = await self._create_provider(self.volume).generate(kms_key)
            arn = data_key.kms_key
            wrapped_key = data_key.blob
            key_id = hashlib.sha256(wrapped_key).digest()[: cipher.KEY_ID_BYTES].hex()
        key = VolumeKeyAdded(
            key_id=key_id,
            volume=self.volume,
            kms_key=arn,
            wrapped_key=wrapped_key,
            created_at_ms=max([clocks.now_ms(self._clock), *(older.created_at_ms + 1 for older in self.keys)]),
        )
        await key_topic.publish(self._bus, self._clock, self.volume, [key])
        await self.reload()
        return key

    async def unlock(self) -> None:
        """Sets `encryptor`, unless it has one of the volume's keys already. So an outage of KMS stops no client."""
        if not self.is_encrypted:
            self.encryptor = None
        elif self.encryptor is None or self._find_key(self.encryptor.key_id) is None:
            self.encryptor = await self.create_encryptor()

    async def create_encryptor(self, purpose: bytes = cipher.RECORD) -> Encryptor:
        """Returns an encryptor with the newest data key of an encrypted volume."""
        key = self.keys[-1]
        return Encryptor(key.key_id, await self._unwrap(key), purpose)

    async def follow_rotations(self) -> None:
        """Gives `encryptor` each new data key, until cancelled. It keeps its key while it cannot get the new one."""
        while True:
            await self._clock.sleep(ROTATION_POLL_S)
            try:
                await self.reload()
                if self.is_encrypted and self.encryptor is not None and self.encryptor.key_id != self.keys[-1].key_id:
                    self.encryptor = await self.create_encryptor()
            except SixfoldError as error:
                structlog.get_logger().warning(
                    "cannot get the newest data key; retrying",
                    action="volume.key.waiting",
                    volume=self.volume,
                    error=str(error),
                )

    async def fetch_key(self, key_id: str) -> VolumeKeyAdded | None:
        """Returns the wrapped key `key_id`; None if the volume does not have it. Does not need KMS."""
        if self._find_key(key_id) is None:
            await self.reload()
        return self._find_key(key_id)

    async def decrypt_records(self, records: Sequence[bytes], first_lsn: int) -> list[bytes]:
        """Returns the records from `first_lsn` on as they were appended. Raises DecryptionError and KeysLostError."""
        if self._is_loaded and not self.is_encrypted and not any(map(cipher.parse_key_id, records)):
            return list(records)
        return [await self.decrypt(record, f"the record at LSN {lsn}") for lsn, record in enumerate(records, first_lsn)]

    async def decrypt(self, data: bytes, description: str, purpose: bytes = cipher.RECORD) -> bytes:
        """Returns the plaintext of stored `data`, which errors call `description`.

        Raises DecryptionError and KeysLostError.
        """
        key_id = cipher.parse_key_id(data)
        if not self._is_loaded or (key_id is not None and key_id not in self._decryptors):
            await self.reload()
        if not self.is_encrypted and (key_id is None or self.is_decided):
            return data
        if key_id is None:
            raise self._decryption_error(description, "it is not encrypted, but the volume is")
        if key_id not in self._decryptors:
            key = self._find_key(key_id)
            if key is None:
                raise KeysLostError(self.volume, f"{description} needs data key {key_id}, which is missing")
            self._decryptors[key_id] = Decryptor(await self._unwrap(key))
        plaintext = self._decryptors[key_id].decrypt(data, purpose)
        if plaintext is None:
            raise self._decryption_error(description, f"it does not match data key {key_id}")
        return plaintext

    def _decryption_error(self, description: str, reason: str) -> DecryptionError:
        return DecryptionError(
            f"volume {self.volume}: {description} was changed or forged: {reason}. Compare the nodes with the backup: "
            f"sixfold volume verify --deep --volume {self.volume}"
        )

    def _find_key(self, key_id: str) -> VolumeKeyAdded | None:
        return next((key for key in reversed(self.keys) if key.key_id == key_id), None)

    async def _unwrap(self, key: VolumeKeyAdded) -> bytes:
        if key.key_id not in self._data_keys:
            self._data_keys[key.key_id] = await self._create_provider(key.volume).decrypt(key.wrapped_key)
        return self._data_keys[key.key_id]

    def _create_provider(self, origin: str) -> KeyProvider:
        label = f"volume {self.volume}"
        return KeyProvider(self._bus, self._clock, self.settings, label=label, context={"volume": origin})
