"""Gets the data keys of a storage node or a backup from KMS: those of existing files, and new ones.

KMS is never needed for an append: a running node holds its keys in memory and keeps running while KMS is unavailable. A
node that starts waits for KMS and logs that. If KMS denies the request, the node stops with an error that says what to
do.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import TypeVar

import structlog

from sixfold.backoff import Backoff
from sixfold.process import Process
from sixfold_functions.volume.encryption.file_cipher import DataKey, Envelope
from sixfold_functions.volume.encryption.keyring import KeyAccessDeniedError, Keyring, KeyServiceUnavailableError
from sixfold_functions.volume.encryption.settings import KeySettings

T = TypeVar("T")


def create_for_node(process: Process, settings: KeySettings, volume: str, node: str) -> KeyProvider:
    """Creates the object that requests the data keys of the storage node `node` from KMS."""
    label = f"node {node} of volume {volume}"
    return KeyProvider(process, settings, label=label, context={"volume": volume, "node": node})


RETRY_S = 0.5
"""Delay before KMS is asked again after it was unavailable; doubled each time."""
RETRY_MAX_S = 10.0


class KeyProvider:
    """Requests data keys from KMS for one storage node or backup. Messages call this node or backup by its `label`."""

    def __init__(self, process: Process, settings: KeySettings, *, label: str, context: dict[str, str]) -> None:
        """Creates a provider of data keys for one owner: a storage node, a backup or a database.

        `context` is the KMS encryption context of each data key, so that no other owner can decrypt the key.
        """
        self._process = process
        self._settings = settings
        self._label = label
        self._context = context
        self._log = structlog.get_logger().bind(**context)

    async def load_keyring(
        self, envelopes: Sequence[Envelope], *, current: Envelope | None, reencrypt: bool
    ) -> Keyring:
        """Returns a keyring with the data keys of the file headers `envelopes`, decrypted by KMS.

        New files use the data key of `current`. If `current` is None, they use a new data key if a KMS key is
        configured, and are unencrypted otherwise. Waits while KMS is unavailable. Raises KeyAccessDeniedError.
        """
        keys: list[DataKey] = []
        for envelope in envelopes:
            blob, kms_key = envelope.data_key, envelope.kms_key
            plaintext = await self.with_retries(lambda: self.decrypt(blob))  # noqa: B023 (awaited at once)
            keys.append(DataKey(kms_key, blob, plaintext))
        if current is not None:
            newest = next(key for key in keys if key.blob == current.data_key)
            return Keyring(keys, current=newest, reencrypt=reencrypt)
        kms_key = self._settings.kms_key
        return Keyring(keys, current=await self.with_retries(lambda: self.generate(kms_key)) if kms_key else None)

    async def generate_next(self, keyring: Keyring) -> DataKey:
        """Creates a new data key for a running node or backup.

        Raises KeyServiceUnavailableError or KeyAccessDeniedError.
        """
        kms_key = self._settings.kms_key or (keyring.current.kms_key if keyring.current is not None else "")
        if not kms_key:
            raise KeyAccessDeniedError(
                f"{self._label} is not encrypted and has no KMS key; set one: "
                "SIXFOLD_VOLUME_KMS_KEY=alias/volume sixfold up, or sixfold run volume.storage --kms-key "
                "alias/volume"
            )
        return await self.generate(kms_key)

    async def decrypt(self, blob: bytes) -> bytes:
        # The clients of KMS and the gateway take nine megabytes, which an unencrypted node does not need.
        from sixfold_functions.volume.encryption import kms_session

        async with kms_session.open_client(self._process, self._settings, self._label) as kms:
            return await kms.decrypt(blob, self._context)

    async def generate(self, kms_key: str) -> DataKey:
        from sixfold_functions.volume.encryption import kms_session

        async with kms_session.open_client(self._process, self._settings, self._label) as kms:
            response = await kms.generate_data_key(kms_key, self._context)
        key = DataKey(response.key_id, response.ciphertext_blob, response.plaintext)
        self._log.info("data key created", action="volume.key.created", kms_key=key.kms_key, data_key=key.id)
        return key

    async def with_retries(self, operation: Callable[[], Awaitable[T]]) -> T:
        backoff = Backoff(RETRY_S, RETRY_MAX_S)
        while True:
            try:
                return await operation()
            except KeyServiceUnavailableError as error:
                wait_s = backoff.next_delay_s()
                self._log.warning(
                    f"{self._label}: KMS is unavailable; retrying",
                    action="volume.key.waiting",
                    error=str(error),
                    tries=backoff.failures,
                    next_try_s=wait_s,
                )
                await self._process.clock.sleep(wait_s)
