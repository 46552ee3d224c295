"""The files in which a repair lists the outputs that differ. `sixfold publish` reads that of the missing ones."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec

from sixfold import errors
from sixfold.bus.base import NewRecord
from sixfold.files import private_files
from sixfold.operations.tables import json_values

KINDS = ("missing", "surplus", "changed")


class OutputDifference(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """An output as the function has sent it, and as the corrected code would have. Each line of a file has one."""

    kind: str
    """One of `KINDS`, or "unreproducible" if the two replays disagree."""
    cause: str
    """The id of the event, or WINDOWS/PARTITION/START_MS/KEY."""
    sent: dict[str, Any] | None
    corrected: dict[str, Any] | None
    """Both have `id`, `topic`, `type`, `partitionkey` and `data`."""
    record: NewRecord | None = None
    """In the file of missing outputs: `corrected` as it is published."""
    checksum: str = ""
    """Of `corrected`, because a change there would not reach `record`."""


def get_path(export: Path, kind: str) -> Path:
    return export.with_name(f"{export.name.removesuffix('.jsonl')}.{kind}.jsonl")


def write(path: Path, differences: Iterator[OutputDifference]) -> None:
    """Replaces the file of an earlier repair. Raises UsageError."""
    try:
        private_files.delete_drafts(path)
        path.unlink(missing_ok=True)
        private_files.write_new(path, map(_encode, differences))
    except (OSError, private_files.PrivateFileError) as error:
        raise errors.UsageError(
            f"the rows are corrected, but the outputs that differ are not listed: {error}. Fix that, and repeat the repair"
        ) from error


def _encode(difference: OutputDifference) -> bytes:
    checksum = json_values.compute_checksum(difference.corrected) if difference.record else ""
    return msgspec.json.encode(msgspec.structs.replace(difference, checksum=checksum)) + b"\n"


def decode_record(line: bytes) -> NewRecord:
    """Returns the record in a line of missing outputs. Raises ValueError."""
    try:
        difference = msgspec.json.decode(line, type=OutputDifference)
    except msgspec.DecodeError as error:
        raise ValueError(f"expected an event type or --topic, or the missing outputs of a repair: {error}") from error
    if difference.record is None:
        raise ValueError(f"expected a missing output, found a {difference.kind} one, which its consumers already have")
    if difference.checksum != json_values.compute_checksum(difference.corrected):
        raise ValueError("the output was edited; delete its line, and publish your version with its event type")
    return difference.record
