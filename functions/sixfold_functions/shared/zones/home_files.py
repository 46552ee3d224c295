"""Makes an acknowledged change of the home zone's files survive the loss of that zone.

Repositories, artifacts and secrets have one copy, and the backup is their second. So a call that writes them responds
only after a restore point has them. The backup may store a point only while the home zone has its lease, which ends
before another zone takes over (`zone_member.py`). Without zones or without a backup, nothing here waits.

The processes of the zone exchange times of the machine's monotonic clock in two files.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import AsyncIterator
from pathlib import Path

from sixfold import errors
from sixfold.concurrency.waits import Wait
from sixfold.machine import clock as clocks
from sixfold.network import zones

BACKUP_SETTINGS = "backup/settings.json"
TIMEOUT_S = 25.0
"""Longest wait for the backup. It exceeds the time that Kafka needs to replace a lost broker."""
AGE_S_MAX = 10.0
"""No change begins while the backup is older. It is less than `TIMEOUT_S`, so a repeated call that finds its change
already made, and writes nothing, is covered too."""
_POLL_S = 0.02
_LEASE_END = "run/home-lease"
_BACKED_UP = "run/backed-up"
_FIRST_WORD = re.compile(r"[A-Za-z][a-z]*")
_VERBS_WITHOUT_FILES = frozenset(
    {"batch", "describe", "diff", "evaluate", "get", "list", "log", "logs", "poll", "show", "status", "tail", "watch"}
    | {"acknowledge", "approve", "invoke", "pause", "resume", "rollback", "start", "stop"}
)
"""Those that only read, and those that only publish an event."""


class NotBackedUpError(errors.TemporaryError):
    """The backup has not stored the files of the home zone in time, or may not store them."""


def may_write(operation: str) -> bool:
    """Whether an AWS operation, such as `PutFile`, or a command, such as `create`, may write a file."""
    verb = _FIRST_WORD.match(operation)
    is_batch_change = operation.startswith("Batch") and not operation.startswith(("BatchGet", "BatchDescribe"))
    return verb is None or is_batch_change or verb[0].lower() not in _VERBS_WITHOUT_FILES


@contextlib.asynccontextmanager
async def protect_changes(data_dir: Path, clock: clocks.Clock) -> AsyncIterator[None]:
    """Runs a block that writes files, and waits until the backup has them. Raises NotBackedUpError."""
    await require_current_backup(data_dir, clock)
    yield
    await wait_for_backup(data_dir, clock)


async def require_current_backup(data_dir: Path, clock: clocks.Clock) -> None:
    """Call this before a change. Raises NotBackedUpError if the backup is behind, and does not catch up."""
    await _wait(data_dir, clock, AGE_S_MAX, "nothing was changed")


async def wait_for_backup(data_dir: Path, clock: clocks.Clock) -> None:
    """Returns when the backup has all files that were written before this call. Raises NotBackedUpError."""
    await _wait(data_dir, clock, 0.0, "the outcome is unknown: the change stays unless this zone is lost")


async def _wait(data_dir: Path, clock: clocks.Clock, age_s_max: float, outcome: str) -> None:
    if not _has_zones(data_dir):
        return
    started_s = clock.monotonic()
    with Wait("waiting for the backup"):
        while (data_dir / BACKUP_SETTINGS).exists():
            backed_up_s = _read_time(data_dir / _BACKED_UP)
            if started_s - age_s_max <= backed_up_s <= clock.monotonic():  # a later time is from before a reboot
                return
            if clock.monotonic() - started_s > TIMEOUT_S:
                raise NotBackedUpError(
                    f"the backup of the home zone has stored nothing for {TIMEOUT_S:g} s, so {outcome}. See `sixfold "
                    "backup status` there, and try again. `sixfold backup stop` allows changes without a second copy"
                )
            await clock.sleep(_POLL_S)


def confirm_backup(data_dir: Path, clock: clocks.Clock, scanned_s: float) -> None:
    """Says that a stored restore point has all files from before `scanned_s`. Raises NotBackedUpError and OSError."""
    if _has_zones(data_dir):
        require_lease(data_dir, clock)  # so a successor reads the store after this point was stored
        _write_time(data_dir / _BACKED_UP, scanned_s)


def has_lease(data_dir: Path, clock: clocks.Clock) -> bool:
    """Whether no other zone can have become the home zone."""
    return not _has_zones(data_dir) or clock.monotonic() < _read_time(data_dir / _LEASE_END)


def require_lease(data_dir: Path, clock: clocks.Clock) -> None:
    """Raises NotBackedUpError if another zone may have become the home zone."""
    if not has_lease(data_dir, clock):
        raise NotBackedUpError("this zone cannot confirm on the bus that it is the home zone; see `sixfold doctor`")


def set_lease_end(data_dir: Path, end_s: float) -> None:
    """Sets the time until which this zone is certain to be the home zone. Raises OSError."""
    _write_time(data_dir / _LEASE_END, end_s)


def _has_zones(data_dir: Path) -> bool:
    """Unlike the variables of a zone, its file is also visible to a command in another shell."""
    return (data_dir / zones.HOME_FILE.pattern).exists()


def _read_time(path: Path) -> float:
    try:
        return float(path.read_text())
    except FileNotFoundError, ValueError:
        return float("-inf")


def _write_time(path: Path, time_s: float) -> None:
    path.parent.mkdir(exist_ok=True, mode=0o700)
    draft = path.with_suffix(".draft")
    draft.write_text(repr(time_s))
    draft.replace(path)
