"""The files in `backup/` of the data directory: where the backup goes, and how far it has got."""

from __future__ import annotations

from pathlib import Path

import msgspec

from sixfold.files import private_files
from sixfold.files.state_file import DamagedFileError, StateFile
from sixfold_functions.backup.errors import BackupError

DIRECTORY = "backup"
RETENTION_DAYS = 7
RETENTION_DAYS_MAX = 35


class SystemBackupSettings(msgspec.Struct, frozen=True, kw_only=True):
    """Content of `settings.json`. The backup runs while this file exists."""

    url: str
    started_ms: int
    retention_days: int = RETENTION_DAYS
    takes_over_after: int = 0
    """Set by a restore, until the first restore point: the sequence of the lost system's last point. If the store has
    later points, their system may have a newer root key file, which this system would delete."""
    has_points: bool = False
    """Whether the store has had a restore point. Then an empty one is lost or not mounted."""


class SystemBackupStatus(msgspec.Struct, frozen=True, kw_only=True):
    """Content of `status.json`, which the service writes every second. Times are Unix milliseconds, or 0."""

    earliest_ms: int = 0
    latest_ms: int = 0
    """The last backed-up second: the backup has everything that was acknowledged before it, in volumes too."""
    sequence: int = 0
    """Number of the newest restore point."""
    problem: str = ""
    """Why the last attempt failed."""
    warnings: list[str] = []


SETTINGS = StateFile(
    f"{DIRECTORY}/settings.json",
    SystemBackupSettings,
    on_damage="refuse",
    fix="delete it, then run `sixfold backup start`",
)
STATUS = StateFile(f"{DIRECTORY}/status.json", SystemBackupStatus, on_damage="recreate")


def read(data_dir: Path) -> SystemBackupSettings | None:
    """Returns the settings; None if the backup is off. Raises BackupError."""
    path = data_dir / DIRECTORY / "settings.json"
    try:
        return SETTINGS.read(path)
    except DamagedFileError as error:
        raise BackupError(str(error)) from error
    except OSError as error:
        raise BackupError(f"cannot read {path}: {error}; {SETTINGS.fix}") from error


def write(data_dir: Path, settings: SystemBackupSettings) -> None:
    """Stores the settings durably. Raises PrivateFileError."""
    private_files.make_directory(data_dir / DIRECTORY)
    SETTINGS.write(data_dir / DIRECTORY / "settings.json", settings)


def remove(data_dir: Path) -> None:
    """Turns the backup off. Keeps the journal of what was uploaded, so that the backup can continue later."""
    for name in ("settings.json", "status.json"):
        (data_dir / DIRECTORY / name).unlink(missing_ok=True)


def read_status(data_dir: Path) -> SystemBackupStatus:
    """Reads the status that the backup service saved last; a default status if the file is missing or unreadable."""
    try:
        return STATUS.read(data_dir / DIRECTORY / "status.json") or SystemBackupStatus()
    except OSError:
        return SystemBackupStatus()


def write_status(data_dir: Path, status: SystemBackupStatus) -> None:
    """Replaces the backup's status file, `status.json`, without an fsync. Raises OSError."""
    draft = data_dir / DIRECTORY / "status.draft"
    draft.write_bytes(STATUS.encode(status))
    draft.replace(draft.with_suffix(".json"))


def check_store_exists(data_dir: Path, settings: SystemBackupSettings, newest_sequence: int) -> None:
    """Raises BackupError if the store has had restore points, and now has none."""
    if not newest_sequence and (settings.has_points or read_status(data_dir).sequence):
        raise BackupError(
            f"{settings.url} has no restore points any more; mount it again. If they are lost, run `sixfold backup "
            "stop --force`, and start the backup again"
        )


def compute_age_s(settings: SystemBackupSettings, status: SystemBackupStatus, now_ms: int) -> float:
    """Returns the seconds since the last backed-up second, or since the backup was started if there is none yet."""
    # After the clock was set back, that second is in the future and says nothing.
    return abs(now_ms - (status.latest_ms or settings.started_ms)) / 1000
