"""Cryptographic deletion of keys: decides when the key that encrypts key material is replaced.

Deleting a record from a compacted topic does not delete its content at a defined time, and backups may contain it as
well. Key material in the topic is therefore encrypted with a domain key, which is stored only in the root key file.
Each domain key has a number, its epoch. After a key was deleted, `kms.maintenance` starts a new epoch: it creates a new
domain key, and re-encrypts the material of the remaining keys with it. At a later hourly run, it destroys the old
domain key.

The material of a deleted key becomes unreadable within three hours after its DeletionDate. The documented limit is
`BOUND_HOURS`, the same as AWS's. Backups of the root key file break this guarantee, so delete them before they are
`BOUND_HOURS` old. Downtime and steps of the clock delay the deletion itself: see docs/operations/clock.md.

With several zones, one step comes first: the new domain key is added, but not used. Only one zone, the home zone,
changes the keys. Before each step, it waits until all zones have had the current keys for `GRACE_MS`. So every zone can
decrypt what another zone encrypts. The deletion then takes up to two hours longer, and it waits while a zone is
unreachable.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import NamedTuple

import msgspec
import structlog

from sixfold_events.types.kms import KeyChanged
from sixfold_functions.kms.crypto import ciphertext
from sixfold_functions.kms.keys import key_store
from sixfold_functions.kms.keys.key_store import KeyStore
from sixfold_functions.shared.root_key import file_format, replication, root_key
from sixfold_functions.shared.root_key.file_format import DomainKeys, PlaintextHeader

# Re-encryption of key material for the newest epoch.

REWRAPS_MAX = 500
"""Maximum number of keys that one request re-encrypts, so that its transaction is not too large."""


def find_stale_keys(keys: Iterable[KeyChanged], domain: DomainKeys) -> list[KeyChanged]:
    """Returns the KMS keys whose material is still encrypted with an old domain key.

    Domain keys are the keys that encrypt key material. Material that no key in `domain` can decrypt is ignored.
    """
    return [key for key in keys if _is_stale(key, domain)]


def _is_stale(key: KeyChanged, domain: DomainKeys) -> bool:
    if key.root_id != domain.root_id or key.state == key_store.DELETED:
        return False
    return any(
        _can_unwrap(domain, key, version)
        for version in key.versions
        if key_store.parse_epoch(key.versions[version]) != domain.epoch
    )


def _can_unwrap(domain: DomainKeys, key: KeyChanged, version: str) -> bool:
    try:
        key_store.unwrap(domain, key, version)
    except ciphertext.InvalidBlobError:
        return False
    return True


def rewrap(key: KeyChanged, domain: DomainKeys, entropy: Callable[[int], bytes]) -> KeyChanged:
    """Returns the KMS key with its key material re-encrypted with the newest domain key in `domain`."""
    versions = {
        version: key_store.wrap(domain, key.key_id, version, key_store.unwrap(domain, key, version), entropy)
        if key_store.parse_epoch(key.versions[version]) != domain.epoch and _can_unwrap(domain, key, version)
        else wrapped
        for version, wrapped in key.versions.items()
    }
    return msgspec.structs.replace(key, versions=versions)


BOUND_HOURS = 24
GRACE_MS = 15 * 60 * 1000
"""Minimum time between the start of an epoch and the destruction of the old domain key.

After this time, no running request still uses the old key.
"""


class RotationState(NamedTuple):
    """The facts that decide whether a domain key must be replaced or destroyed.

    A domain key encrypts the stored key material of KMS keys.
    """

    lost_epoch: int
    """Newest epoch whose domain key encrypted key material that was since deleted; 0 if there is none."""
    stale: int
    """Number of keys whose material is encrypted for an earlier epoch."""
    now_ms: int
    cutoff_ms: int
    """An epoch that started at this time or earlier is certainly `GRACE_MS` old."""
    shared: bool = False
    """Whether other zones have copies of the key set."""


def compute_next_rotation_step(
    root: file_format.KeySet, clear: PlaintextHeader, state: RotationState, new_key: bytes
) -> tuple[file_format.KeySet, PlaintextHeader]:
    """Takes the next step in replacing the domain key, which encrypts stored key material, if a step is due.

    After a KMS key was deleted, `new_key` is added as a domain key. Older domain keys are removed when no material
    needs them. `root` is the encrypted part of the root key file, and `clear` is the unencrypted part. Returns both
    parts, changed or not.
    """
    if len(root.epochs) > 1:
        if clear.epoch_since_ms > state.now_ms:  # the clock was set back
            return root, msgspec.structs.replace(clear, epoch_since_ms=state.now_ms)
        if state.stale or clear.epoch_since_ms > state.cutoff_ms:
            return root, clear
        return file_format.without_old_epochs(root), msgspec.structs.replace(clear, shredded_ms=state.now_ms)
    if not root.next_key and state.lost_epoch < root.epoch:
        return root, clear
    if not root.next_key and state.shared:
        return file_format.add_pending_key(root, lambda _: new_key), clear
    new_root = file_format.start_epoch(root, lambda _: new_key)
    return new_root, msgspec.structs.replace(clear, epoch=new_root.epoch, epoch_since_ms=state.now_ms)


async def advance_rotation(
    data_dir: Path, store: KeyStore, domain: DomainKeys, *, now_ms: int, cutoff_ms: int
) -> PlaintextHeader:
    """Takes the next step in the rotation of the domain key, if one is due. The domain key encrypts key material.

    Writes the result to the root key file in `data_dir`, and returns the unencrypted part of that file. Several
    processes can call this at the same time. For `cutoff_ms`, see `RotationState`. Raises RootKeyError.
    """
    state = RotationState(store.lost_epoch, len(find_stale_keys(store.iter_keys(), domain)), now_ms, cutoff_ms)
    new_key = os.urandom(file_format.KEY_BYTES)

    def change(root: file_format.KeySet, clear: PlaintextHeader) -> tuple[file_format.KeySet, PlaintextHeader]:
        # If another process has started an epoch in the meantime, `state` is outdated.
        if root.epoch != domain.epoch or replication.is_copy(data_dir):
            return root, clear
        due = compute_next_rotation_step(
            root, clear, state._replace(shared=bool(replication.list_other_zones(data_dir))), new_key
        )
        if due != (root, clear) and (behind := replication.list_zones_behind(data_dir, root, cutoff_ms)):
            structlog.get_logger().warning(
                "the destruction of deleted keys waits for zones", action="kms.epoch.waits", zones=behind
            )
            return root, clear
        return due

    clear_part = await asyncio.to_thread(root_key.edit, data_dir, change)
    if clear_part.epoch != domain.epoch:
        structlog.get_logger().info(
            "new epoch of the domain key started", action="kms.epoch.started", epoch=clear_part.epoch
        )
    elif clear_part.shredded_ms == now_ms:
        structlog.get_logger().info(
            "domain keys of earlier epochs destroyed", action="kms.epoch.shredded", epoch=clear_part.epoch
        )
    return clear_part


def rotate_root(
    data_dir: Path, root: file_format.KeySet, clear: PlaintextHeader, now_ms: int, entropy: Callable[[int], bytes]
) -> tuple[file_format.KeySet, PlaintextHeader]:
    """Returns the content of the root key file after a rotation of the root key: (encrypted part, plain part).

    `root` and `clear` are these two parts before the rotation. A new domain key (a key that encrypts key material) is
    added, unless the previous replacement of the domain key is unfinished. With several zones, only the home zone adds
    the new key, and the key is not used until all zones have it.
    """
    new_root = root
    if len(root.epochs) == 1 and not replication.is_copy(data_dir):
        new_root = (file_format.add_pending_key if replication.list_other_zones(data_dir) else file_format.start_epoch)(
            root, entropy
        )
    since_ms = clear.epoch_since_ms if new_root.epoch == root.epoch else now_ms
    return new_root, msgspec.structs.replace(clear, epoch=new_root.epoch, epoch_since_ms=since_ms, rotated_ms=now_ms)
