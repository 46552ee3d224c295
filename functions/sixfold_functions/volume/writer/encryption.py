"""The writer's part in encryption: decides whether a new volume is encrypted, and checks the records of requests."""

from __future__ import annotations

import contextlib
from collections.abc import Sequence

from sixfold.errors import UsageError
from sixfold.machine.clock import Clock
from sixfold_functions.volume import topics
from sixfold_functions.volume.encryption import cipher
from sixfold_functions.volume.encryption.keyring import Keyring
from sixfold_functions.volume.errors import KeysLostError
from sixfold_functions.volume.nodes.node_client import NodeClient, NodeUnavailableError
from sixfold_functions.volume.protocol import placement


async def decide(keyring: Keyring, nodes: NodeClient, clock: Clock, *, epoch: int, durable_lsn: int) -> None:
    """Loads `keyring`. An empty volume without a decision becomes encrypted if the settings name a KMS key.

    Call it after the takeover. Raises UsageError if a key is named for an unencrypted volume, KeysLostError, and the
    errors of `Keyring`.
    """
    volume = keyring.volume
    kms_key = "" if placement.belongs_to_database(volume) else keyring.settings.kms_key
    await keyring.reload()
    if not keyring.is_decided:
        if durable_lsn:  # the topic was lost
            record = await _read_record(nodes, clock, epoch, durable_lsn)
            if record is None or cipher.parse_key_id(record) is not None:
                raise KeysLostError(volume, "it has records that may be encrypted, but no data keys")
        await keyring.add_key("" if durable_lsn else kms_key)
    if kms_key and not keyring.is_encrypted:
        raise UsageError(
            f"volume {volume} has been used without encryption, so it cannot be encrypted under {kms_key}; unset "
            "SIXFOLD_VOLUME_KMS_KEY, or append its records to a new volume that starts with the key"
        )


async def _read_record(nodes: NodeClient, clock: Clock, epoch: int, lsn: int) -> bytes | None:
    while True:
        with contextlib.suppress(NodeUnavailableError):
            return await nodes.read_one(lsn, epoch=epoch, durable_lsn=lsn)
        await clock.sleep(topics.BUS_RETRY_S)


async def find_rejection_reason(keyring: Keyring, records: Sequence[bytes]) -> str:
    """Returns why the `records` of a request do not fit an encrypted volume; empty if they do. Does not need KMS."""
    for key_id in {cipher.parse_key_id(record) for record in records}:
        if key_id is None or await keyring.fetch_key(key_id) is None:
            return "expected records that are encrypted with one of the volume's data keys; nothing was written"
    return ""
