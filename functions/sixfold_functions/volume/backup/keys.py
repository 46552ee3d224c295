"""Data keys of a backup. The store has them only encrypted, so reading a backup needs KMS.

`VOLUME/keys/<id>` is JSON. All keys of a backup are decrypted when it is opened, so KMS is not needed while records are
backed up or restored. If SIXFOLD_VOLUME_KMS_KEY is set, the backup service creates the first key. Older objects stay
unencrypted until they are merged. `rotate` adds a new current key, which running processes find within `FOLLOW_S`. Old
keys stay in the store, because a process that does not know the new key yet may still write with the old one. They are
useless once KMS no longer decrypts them.
"""

from __future__ import annotations

import asyncio

import msgspec
import structlog

from sixfold import clock as clocks
from sixfold import errors
from sixfold.files.object_store import Item
from sixfold.process import Process
from sixfold_functions.volume.backup import archive
from sixfold_functions.volume.encryption import key_provider, keyring
from sixfold_functions.volume.encryption.file_cipher import DataKey
from sixfold_functions.volume.encryption.keyring import Keyring
from sixfold_functions.volume.encryption.settings import KeySettings

FOLLOW_S = 20.0


class BackupKeyError(errors.SixfoldError):
    """An object in the backup's folder `keys/` does not contain a valid encrypted data key."""


class Kept(msgspec.Struct, frozen=True, kw_only=True):
    """An encrypted data key as stored in the backup."""

    kms_key: str
    blob: bytes
    """The encrypted data key."""
    made_ms: int
    """Unix milliseconds. The newest key is used for new objects."""
    reencrypt: bool = False
    """For the newest key: whether older objects must be re-encrypted under it."""


async def unlock(process: Process, kept: archive.Archive, settings: KeySettings, *, making: bool = False) -> None:
    """Loads the data keys of the backup `kept` and decrypts them with KMS.

    If the backup has no data key yet, creates one, but only if `making` is True and a KMS key is set in `settings`.
    Waits while KMS is unavailable. Raises StoreError, KeyAccessDeniedError or BackupKeyError.
    """
    found = await asyncio.to_thread(_found, kept)
    if not found and not (making and settings.kms_key):
        return
    custodian = _custodian(process, kept, settings)
    if not found:
        made = await custodian.patiently(lambda: custodian.generate(settings.kms_key))
        named = Kept(kms_key=made.kms_key, blob=made.blob, made_ms=clocks.now_ms(process.clock))
        await asyncio.to_thread(kept.store.create, archive.KEYS + made.id, msgspec.json.encode(named))
        kept.keyring = Keyring([made], current=made)
        return
    keys = []
    for each in found:
        blob = each.blob
        try:
            plaintext = await custodian.patiently(lambda: custodian.decrypt(blob))  # noqa: B023 (awaited at once)
        except keyring.KeyAccessDeniedError as refused:
            if each is found[-1]:
                raise
            # An old key. Perhaps no object uses it any more; otherwise reading that object raises an error.
            structlog.get_logger().warning(
                "cannot decrypt an old data key", action="volume.key.refused", volume=kept.volume, error=str(refused)
            )
            continue
        keys.append(DataKey(each.kms_key, blob, plaintext))
    kept.keyring = Keyring(keys, current=keys[-1], reencrypt=found[-1].reencrypt)


async def rotate(process: Process, kept: archive.Archive, settings: KeySettings, *, reencrypt: bool) -> DataKey:
    """Creates a new data key for a backup, and uses it for new objects.

    `kept` is the backup; its keys must already be loaded. If `reencrypt` is true, older objects will be re-encrypted
    with the new key. Raises KeyAccessDeniedError, KeyServiceUnavailableError or StoreError.
    """
    found = await asyncio.to_thread(_found, kept)
    made = await _custodian(process, kept, settings).fresh(kept.keyring)
    made_ms = max([clocks.now_ms(process.clock), *(each.made_ms + 1 for each in found)])
    named = Kept(kms_key=made.kms_key, blob=made.blob, made_ms=made_ms, reencrypt=reencrypt)
    await asyncio.to_thread(kept.store.create, archive.KEYS + made.id, msgspec.json.encode(named))
    kept.keyring.use(made, reencrypt=reencrypt)
    return made


async def follow(process: Process, kept: archive.Archive, settings: KeySettings, *, every_s: float = FOLLOW_S) -> None:
    """Loads data keys that other processes add to the backup, until cancelled."""
    log = structlog.get_logger().bind(volume=kept.volume, store=kept.url)
    known: list[Item] = []  # not a listing: it could have a key that was added after the caller loaded the keys
    while True:
        await process.clock.sleep(every_s)
        try:
            names = await asyncio.to_thread(kept.store.names, archive.KEYS)
            if names != known:
                before = kept.keyring.current
                await unlock(process, kept, settings)
                known = names
                if kept.keyring.current != before:
                    log.info("loaded a new data key", action="volume.key.taken", current=kept.keyring)
        except errors.SixfoldError as error:
            log.warning("cannot load a new data key; retrying", action="volume.key.waiting", error=str(error))


def kms_key(kept: archive.Archive) -> str:
    """Returns the KMS key of the backup's current data key; empty for an unencrypted backup. Does not call KMS."""
    found = _found(kept)
    return found[-1].kms_key if found else ""


def _custodian(process: Process, kept: archive.Archive, settings: KeySettings) -> key_provider.KeyProvider:
    label = f"the backup of volume {kept.volume}"
    return key_provider.KeyProvider(process, settings, label=label, context=_context(kept))


def _context(kept: archive.Archive) -> dict[str, str]:
    return {"volume": kept.volume, "copy": "backup"}


def _found(kept: archive.Archive) -> list[Kept]:
    keys = []
    for item in kept.store.names(archive.KEYS):
        data = kept.store.read(item.name)
        try:
            keys.append(msgspec.json.decode(data, type=Kept))
        except msgspec.DecodeError as error:
            raise BackupKeyError(
                f"{kept.url}: object {kept.volume}/{item.name}: expected an encrypted data key, found "
                f"{data[:20]!r}; restore an earlier version of the object, if the store keeps versions"
            ) from error
    return sorted(keys, key=lambda key: key.made_ms)
