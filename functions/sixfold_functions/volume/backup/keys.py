"""The copy of a volume's wrapped data keys in its backup: `VOLUME/keys/ID` has one event of `volume.keys`.

A key is stored before the first record or snapshot that needs it. Nothing here needs KMS. All functions raise
StoreError.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Iterable

import msgspec

from sixfold.bus.base import Bus
from sixfold.machine.clock import Clock
from sixfold_events.records.type_registry import TypeRegistry
from sixfold_events.types.volume import VolumeKeyAdded
from sixfold_functions.volume.backup.archive import KEYS, Archive
from sixfold_functions.volume.backup.object_format import ObjectDamagedError
from sixfold_functions.volume.encryption import key_topic


def is_encrypted(archive: Archive) -> bool | None:
    """Whether the backup `archive` is that of an encrypted volume; None if it does not say."""
    names = [item.name for item in archive.store.names(KEYS)]
    return not names[0].startswith(KEYS + key_topic.NO_KEY) if names else None


def read(archive: Archive) -> list[VolumeKeyAdded]:
    """Returns the keys in the backup `archive`, oldest first. Raises ObjectDamagedError."""
    keys = []
    for item in archive.store.names(KEYS):
        digest, _, key_json = archive.store.read(item.name).partition(b"\n")
        if digest != hashlib.sha256(key_json).hexdigest().encode():
            raise ObjectDamagedError(
                f"{archive.url}: object {archive.volume}/{item.name} was changed: its SHA-256 does not match; run the "
                "volume with its backup service, which replaces it, or put it back from a copy"
            )
        keys.append(msgspec.json.decode(key_json, type=VolumeKeyAdded))
    return sorted(keys, key=lambda key: key.created_at_ms)


def store(archive: Archive, keys: Iterable[VolumeKeyAdded]) -> None:
    """Writes those of `keys` to the backup `archive` that are missing or damaged there."""
    names = {item.name for item in archive.store.names(KEYS)}
    for key in keys:
        name = KEYS + key.key_id
        key_json = msgspec.json.encode(key)
        data = hashlib.sha256(key_json).hexdigest().encode() + b"\n" + key_json
        if name not in names or archive.store.read(name) != data:
            archive.store.replace(name, data)


async def restore(archive: Archive, volume: str, bus: Bus, *, registry: TypeRegistry, clock: Clock) -> None:
    """Publishes those keys of the backup `archive` that `volume` lacks. Raises ObjectDamagedError and BusError."""
    published = {key.key_id for key in await key_topic.read(bus, registry, volume)}
    stored = await asyncio.to_thread(read, archive)
    await key_topic.publish(bus, clock, volume, [key for key in stored if key.key_id not in published])
