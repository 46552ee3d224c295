"""The checks of the backup that `sixfold doctor` runs. They change nothing."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

from sixfold.capability import Problem
from sixfold.files import system_file
from sixfold.machine import clock as clocks
from sixfold.network import zones
from sixfold_functions.backup import archive, settings

AGE_S_MAX = 120.0
"""An older backup is reported as a problem. A healthy one is less than ten seconds old."""
_FORMAT = re.compile(rb"sixfold backup (\d)")  # the random salt follows directly
_HEAD_BYTES = 16


def versions(data_dir: Path) -> Iterator[tuple[str, int]]:
    """Yields one pair for the backup's newest restore point, if there is one: a description and the format version.

    Raises BackupError or StoreError.
    """
    if (backup_settings := settings.read(data_dir)) is not None:
        store = archive.open_system_store(backup_settings.url)
        if sequence := archive.find_newest_sequence(store):
            name = f"points/{sequence:012d}"
            if match := _FORMAT.match(store.read(name, 0, _HEAD_BYTES)):
                yield f"the object system/{name} of the backup", int(match[1])


def problems(data_dir: Path, clock: clocks.Clock | None = None) -> Iterator[Problem]:
    """Yields a problem if the backup is turned on, but fails or is too far behind. Raises BackupError."""
    if (backup_settings := settings.read(data_dir)) is None:
        if zones.is_multi_zone():
            description = "repositories, artifacts and secrets are lost with this zone, because there is no backup"
            yield Problem(description, "sixfold backup start URL", is_warning=True)
        return
    status = settings.read_status(data_dir)
    age_s = settings.compute_age_s(backup_settings, status, clocks.now_ms(clock or clocks.SystemClock()))
    if status.problem:
        yield Problem(
            f"the backup fails: {status.problem}",
            "correct the cause, and it continues by itself; `sixfold backup status` shows how far it has got",
        )
    elif age_s > AGE_S_MAX and system_file.read_if_running(data_dir) is not None:
        yield Problem(
            f"the last backed-up second is {age_s:,.0f} s old, expected less than {AGE_S_MAX:g} s",
            "check with `sixfold status` that the processes backup and volume.backup run",
        )
