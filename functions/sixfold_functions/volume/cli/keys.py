"""`sixfold volume list-keys` and `rotate-key`: shows and rotates the data keys of a volume."""

from __future__ import annotations

import os
from typing import Annotated

import msgspec
import typer
from rich.table import Column, Table

from sixfold import errors
from sixfold.cli.command import Result, command
from sixfold.concurrency.waits import Wait
from sixfold.machine import times
from sixfold.process import Process
from sixfold_events.types.volume import VolumeKeyAdded
from sixfold_functions.volume import topics
from sixfold_functions.volume.encryption.keyring import Keyring
from sixfold_functions.volume.encryption.settings import read_settings
from sixfold_functions.volume.protocol import placement

VolumeOption = Annotated[str, typer.Option("--volume", help="Name of the volume.")]


class KeySummary(msgspec.Struct, frozen=True, kw_only=True):
    """A data key, as `--json` prints it."""

    key_id: str
    kms_key: str
    created_at: str
    current: bool
    """Whether new records use it."""


@command()
async def show(process: Process, volume: VolumeOption = placement.DEFAULT_VOLUME) -> Result:
    """List the data keys of an encrypted volume, oldest first.

    Example:  sixfold volume list-keys
    """
    keyring = await _load_keyring(process, volume)
    if not keyring.is_encrypted:
        return Result([], _explain_missing_keys(keyring))
    summaries = [_summarize(key, keyring) for key in keyring.keys]
    table = Table(
        Column("data key", no_wrap=True), Column("created", no_wrap=True), Column("KMS key", overflow="fold"), ""
    )
    for summary in summaries:
        table.add_row(summary.key_id, summary.created_at, summary.kms_key, "current" if summary.current else "")
    return Result(summaries, table)


@command()
async def rotate(process: Process, volume: VolumeOption = placement.DEFAULT_VOLUME) -> Result:
    """Add a data key. Running clients use it for new records after about ten seconds. Older records keep their keys.

    It is made under the KMS key in SIXFOLD_VOLUME_KMS_KEY, or else under that of the current data key.

    Example:  sixfold volume rotate-key
    """
    keyring = await _load_keyring(process, volume)
    if not keyring.is_encrypted:
        raise errors.UsageError(_explain_missing_keys(keyring))
    with Wait("waiting for KMS"):
        key = await keyring.add_key(keyring.settings.kms_key or keyring.keys[-1].kms_key)
    return Result(_summarize(key, keyring), f"volume {volume} has the new data key {key.key_id} of {key.kms_key}")


async def _load_keyring(process: Process, volume: str) -> Keyring:
    bus = process.require_bus()
    settings = read_settings({}, os.environ, process.data_dir)
    await bus.create_topics(topics.build_specs(volume))
    keyring = Keyring(bus, registry=process.registry, volume=volume, clock=process.clock, settings=settings)
    await keyring.reload()
    return keyring


def _summarize(key: VolumeKeyAdded, keyring: Keyring) -> KeySummary:
    created_at = times.format_time(key.created_at_ms)
    return KeySummary(key_id=key.key_id, kms_key=key.kms_key, created_at=created_at, current=key == keyring.keys[-1])


def _explain_missing_keys(keyring: Keyring) -> str:
    if placement.belongs_to_database(keyring.volume):
        return f"volume {keyring.volume} has no data keys, because its database encrypts the records itself"
    state = "is not encrypted" if keyring.is_decided else "has no data keys"
    return f"volume {keyring.volume} {state}; to encrypt a new volume, start it with SIXFOLD_VOLUME_KMS_KEY=alias/NAME"
