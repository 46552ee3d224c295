"""Data keys of a backup. The store has them only encrypted, so reading a backup needs KMS.

`VOLUME/keys/<id>` is JSON. All keys of a backup are decrypted when it is opened, so KMS is not needed while records are
backed up or restored. If SIXFOLD_VOLUME_KMS_KEY is set, the backup service creates the first key. Older objects stay
unencrypted until they are merged. `rotate` adds a new current key, which running processes find within
`POLL_INTERVAL_S`. Old keys stay in the store, because a process that does not know the new key yet may still write with
the old one. They are useless once KMS no longer decrypts them.
"""

from __future__ import annotations

import asyncio

import msgspec
import structlog

from sixfold import clock as clocks
from sixfold import errors
from sixfold.files.object_store import ObjectInfo
from sixfold.process import Process
from sixfold_functions.volume.backup.archive import KEYS, Archive
from sixfold_functions.volume.encryption import key_provider, keyring
from sixfold_functions.volume.encryption.file_cipher import DataKey
from sixfold_functions.volume.encryption.keyring import Keyring
from sixfold_functions.volume.encryption.settings import KeySettings

POLL_INTERVAL_S = 20.0


class BackupKeyError(errors.SixfoldError):
    """An object in the backup's directory `keys/` does not contain a valid encrypted data key."""


class StoredKey(msgspec.Struct, frozen=True, kw_only=True):
    """An encrypted data key as stored in the backup."""

    kms_key: str
    blob: bytes
    """The encrypted data key."""
    created_at_ms: int
    """Unix milliseconds. The newest key is used for new objects."""
    reencrypt: bool = False
    """For the newest key: whether older objects must be re-encrypted under it."""


async def unlock(process: Process, archive: Archive, settings: KeySettings, *, create_if_missing: bool = False) -> None:
    """Loads the data keys of the backup `archive` and decrypts them with KMS.

    If the backup has no data key yet, creates one, but only if `create_if_missing` is True and a KMS key is set in
    `settings`. Waits while KMS is unavailable. Raises StoreError, KeyAccessDeniedError or BackupKeyError.
    """
    stored_keys = await asyncio.to_thread(_read_stored_keys, archive)
    if not stored_keys and not (create_if_missing and settings.kms_key):
        return
    provider = _create_key_provider(process, archive, settings)
    if not stored_keys:
        data_key = await provider.with_retries(lambda: provider.generate(settings.kms_key))
        new_stored_key = StoredKey(
            kms_key=data_key.kms_key, blob=data_key.blob, created_at_ms=clocks.now_ms(process.clock)
        )
        await asyncio.to_thread(archive.store.create, KEYS + data_key.id, msgspec.json.encode(new_stored_key))
        archive.keyring = Keyring([data_key], current=data_key)
        return
    keys = []
    for stored_key in stored_keys:
        blob = stored_key.blob
        try:
            plaintext = await provider.with_retries(lambda: provider.decrypt(blob))  # noqa: B023 (awaited at once)
        except keyring.KeyAccessDeniedError as error:
            if stored_key is stored_keys[-1]:
                raise
            # An old key. Perhaps no object uses it any more; otherwise reading that object raises an error.
            structlog.get_logger().warning(
                "cannot decrypt an old data key", action="volume.key.rejected", volume=archive.volume, error=str(error)
            )
            continue
        keys.append(DataKey(stored_key.kms_key, blob, plaintext))
    archive.keyring = Keyring(keys, current=keys[-1], reencrypt=stored_keys[-1].reencrypt)


async def rotate(process: Process, archive: Archive, settings: KeySettings, *, reencrypt: bool) -> DataKey:
    """Creates a new data key for a backup, and uses it for new objects.

    `archive` is the backup; its keys must already be loaded. If `reencrypt` is true, older objects will be re-encrypted
    with the new key. Raises KeyAccessDeniedError, KeyServiceUnavailableError or StoreError.
    """
    stored_keys = await asyncio.to_thread(_read_stored_keys, archive)
    data_key = await _create_key_provider(process, archive, settings).generate_next(archive.keyring)
    created_at_ms = max([clocks.now_ms(process.clock), *(stored_key.created_at_ms + 1 for stored_key in stored_keys)])
    new_stored_key = StoredKey(
        kms_key=data_key.kms_key, blob=data_key.blob, created_at_ms=created_at_ms, reencrypt=reencrypt
    )
    await asyncio.to_thread(archive.store.create, KEYS + data_key.id, msgspec.json.encode(new_stored_key))
    archive.keyring.use(data_key, reencrypt=reencrypt)
    return data_key


async def follow(
    process: Process, archive: Archive, settings: KeySettings, *, interval_s: float = POLL_INTERVAL_S
) -> None:
    """Loads data keys that other processes add to the backup, until cancelled."""
    log = structlog.get_logger().bind(volume=archive.volume, store=archive.url)
    last_listing: list[
        ObjectInfo
    ] = []  # not a listing: it could have a key that was added after the caller loaded the keys
    while True:
        await process.clock.sleep(interval_s)
        try:
            names = await asyncio.to_thread(archive.store.names, KEYS)
            if names != last_listing:
                previous_key = archive.keyring.current
                await unlock(process, archive, settings)
                last_listing = names
                if archive.keyring.current != previous_key:
                    log.info("loaded a new data key", action="volume.key.loaded", current=archive.keyring)
        except errors.SixfoldError as error:
            log.warning("cannot load a new data key; retrying", action="volume.key.waiting", error=str(error))


def read_kms_key(archive: Archive) -> str:
    """Returns the KMS key of the backup's current data key; empty for an unencrypted backup. Does not call KMS."""
    stored_keys = _read_stored_keys(archive)
    return stored_keys[-1].kms_key if stored_keys else ""


def _create_key_provider(process: Process, archive: Archive, settings: KeySettings) -> key_provider.KeyProvider:
    label = f"the backup of volume {archive.volume}"
    return key_provider.KeyProvider(process, settings, label=label, context=_build_encryption_context(archive))


def _build_encryption_context(archive: Archive) -> dict[str, str]:
    return {"volume": archive.volume, "node": "backup"}


def _read_stored_keys(archive: Archive) -> list[StoredKey]:
    keys = []
    for item in archive.store.names(KEYS):
        data = archive.store.read(item.name)
        try:
            keys.append(msgspec.json.decode(data, type=StoredKey))
        except msgspec.DecodeError as error:
            raise BackupKeyError(
                f"{archive.url}: object {archive.volume}/{item.name}: expected an encrypted data key, found "
                f"{data[:20]!r}; restore an earlier version of the object, if the store keeps versions"
            ) from error
    return sorted(keys, key=lambda key: key.created_at_ms)
