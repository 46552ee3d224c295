"""Finds KMS keys that another service needs and cannot use, for `sixfold doctor`.

A running process has its data key in memory, so nothing else fails before its next start.
"""

from __future__ import annotations

import re

from sixfold.capability import Problem
from sixfold.machine import clock as clocks
from sixfold.machine import times
from sixfold.process import Process
from sixfold_events.types.kms import AliasChanged, GrantChanged, KeyChanged, KeyUsed
from sixfold_functions.kms.crypto import ciphertext
from sixfold_functions.kms.keys import key_store


async def find_key_problem(
    process: Process, owner: str, key_name: str, wrapped_key: bytes, *, is_current: bool = True
) -> Problem | None:
    """Checks the state of the KMS key that has encrypted the data key `wrapped_key`. KMS need not run.

    `owner` names the encrypted data, and `key_name` is the ARN or alias that it used. Without `is_current`, that data
    may no longer exist, so a deleted key is only a warning. Raises BusError.
    """
    key = await _find_key(process, key_name, wrapped_key)
    if key is None:
        return Problem(
            f"the KMS key {key_name} of {owner} no longer exists, so no process can decrypt that data after a restart",
            "copy the data out of the processes that still run, or restore a backup of the system that has the key",
            is_warning=not is_current,
        )
    key = key_store.without_expired_material(key, clocks.now_ms(process.clock))
    if key.state in ("Enabled", "Updating"):
        return None
    subject = f"the KMS key {key_store.format_key_arn(key)} of {owner}"
    effect = "no process can decrypt that data after a restart"
    options = f"--region {key.region} --key-id {key.key_id}"
    enable = f"aws kms enable-key {options}"
    if key.state in ("PendingDeletion", "PendingReplicaDeletion"):
        date = f"at {times.format_time(key.deletion_at_ms, 'seconds')}" if key.deletion_at_ms else "after its replicas"
        return Problem(
            f"{subject} will be deleted {date}; the data and its backups are then lost. Already now, {effect}",
            f"aws kms cancel-key-deletion {options} && {enable}",
        )
    if key.state == key_store.PENDING_IMPORT:
        fix = f"import the same material again: aws kms import-key-material {options} …"
        return Problem(f"{subject} lacks its imported material, so {effect}", fix)
    return Problem(f"{subject} is {key.state.lower()}, so {effect}", enable)


async def _find_key(process: Process, key_name: str, wrapped_key: bytes) -> KeyChanged | None:
    """Finds the key by the version in `wrapped_key`, because an alias may name another key by now."""
    topic = KeyChanged.__event__.topic
    if not await process.require_bus().count_partitions([topic]):
        return None
    for event_class in (KeyChanged, AliasChanged, GrantChanged, KeyUsed):
        process.registry.add(event_class)
    store = await process.view(topic, key_store.KeyStore)
    arn = re.match(r"arn:aws:kms:([^:]+):", key_name)
    region = store.get_region(arn[1] if arn else key_store.REGION)
    try:
        header, _ = ciphertext.parse(wrapped_key)
    except ciphertext.InvalidBlobError:
        return None
    version = header.version_id.hex()
    return next((key for key in region.keys.values() if version in (*key.versions, *key.version_metadata)), None)
