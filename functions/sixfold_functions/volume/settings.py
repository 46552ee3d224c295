"""Settings of a volume's writer and its backup, and the result of an append."""

from __future__ import annotations

import math
import os
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from sixfold import errors
from sixfold.files.state_file import StateFile
from sixfold_functions.shared.stores import object_store
from sixfold_functions.volume.protocol import sequencer

RETENTION_DAYS = 7
RETENTION_DAYS_MAX = 35
"""Maximum of `BackupSettings.retention_days`, the same as in Aurora."""
_DAY_MS = 24 * 3_600_000


@dataclass(frozen=True, kw_only=True)
class BackupSettings:
    """Settings of the service `volume.backup`."""

    every_s: float = 5.0
    """Interval at which durable records are backed up. An idle writer sends a timestamp every 3 s, so the latest
    restorable time is less than 10 s ago."""
    empty_every_s: float = 15.0
    """The same while neither the volume nor the backup has records."""
    compact_every_s: float = 60.0
    """Interval at which small objects of the backup are merged into larger ones. A merged object covers at least five
    minutes."""
    retention_days: int = RETENTION_DAYS
    """Number of days, 1 to 35, to which the backup can always be restored. Older records are deleted if they are behind
    the oldest snapshot; the others are merged into one object per day."""

    @property
    def retention_ms(self) -> int:
        return self.retention_days * _DAY_MS


def get_default_directory(data_dir: Path) -> Path:
    """Directory for backups if no other place is configured."""
    return data_dir / "backups"


_URLS = "volume/_backup-urls"
"""File in the data directory with all places that were set for backups. The last one counts."""
BACKUP_URLS = StateFile(
    _URLS,
    list[str],
    on_damage="refuse",
    fix="delete it, and set the place of the backups again with `sixfold backup start`",
)
_DEFAULT_PLACE = ""
"""Stands for the default directory in that file, because the data directory may be moved or copied."""
_DEFAULT_URLS = "volume/_default-urls"
"""File with each URL that the default directory has had."""
DEFAULT_URLS = StateFile(_DEFAULT_URLS, list[str], on_damage="recreate")


class HomeStore(NamedTuple):
    """The store of the home zone's backups; see `shared_store.py`."""

    url: str
    store_id: str


HOME_STORE = StateFile("volume/_home-store", HomeStore, on_damage="refuse", fix="delete it, and restart `sixfold up`")
"""Exists only outside the home zone."""
STORE_NOTE = StateFile("volume/_stores/*", bytes, on_damage="recreate")
"""Says that a store has existed, and has its key; see `backup/stores.py`."""


def _get_default_url(data_dir: Path) -> str:
    return get_default_directory(data_dir).absolute().as_uri()


def record_default_url(data_dir: Path) -> list[str]:
    """Stores the URL of the default directory. Returns it with those from before the data directory was moved.

    Writers know a backup by its URL, and keep records for it until they learn that it has moved. Raises StoreError.
    """
    urls = DEFAULT_URLS.read(data_dir / _DEFAULT_URLS) or []
    if (url := _get_default_url(data_dir)) not in urls:
        urls.append(url)
        object_store.DirectoryStore(data_dir.absolute()).replace(_DEFAULT_URLS, DEFAULT_URLS.encode(urls))
    return urls


def list_backup_urls(data_dir: Path) -> list[str]:
    """Returns all backup URLs that were set for the volumes in `data_dir`. The last one is in use now."""
    home_store = HOME_STORE.read(data_dir / HOME_STORE.pattern)
    configured = [home_store.url] if home_store else BACKUP_URLS.read(data_dir / _URLS) or []
    default_url = _get_default_url(data_dir)
    return [default_url, *(default_url if place == _DEFAULT_PLACE else place for place in configured)]


def set_backup_url(data_dir: Path, url: str) -> None:
    """Stores `url` as the location to which the volumes in `data_dir` back up from now on. Raises StoreError."""
    urls = list_backup_urls(data_dir)
    if urls[-1] != url or (data_dir / HOME_STORE.pattern).exists():  # that file goes when this zone becomes home
        configured = [*(other_url for other_url in urls[1:] if other_url != url), url]
        default_url = _get_default_url(data_dir)
        places = [_DEFAULT_PLACE if place == default_url else place for place in configured]
        object_store.DirectoryStore(data_dir.absolute()).replace(_URLS, BACKUP_URLS.encode(places))


TICK_S = 0.05
"""Interval of a writer's periodic work."""
IDLE_TICK_S = 1.0
"""The same while a writer has nothing to send and waits for no node."""
REPLY_BYTES_MAX = 700_000
"""Maximum size of the encoded records in a storage node's reply. A topic's limit is 1,000,000 bytes, which leaves
enough for headers and the node's status."""
HOURS_MAX = 1_000_000
BACKUP_WAIT = "SIXFOLD_VOLUME_BACKUP_WAIT_HOURS"
"""For writers: hours without a report of a backup after which records are no longer kept for it. Without it they are
kept until the backup has them."""


@dataclass(frozen=True, kw_only=True)
class WriterSettings:
    """Settings of a volume's writer."""

    limits: sequencer.WriterLimits = field(default_factory=sequencer.WriterLimits)
    append_timeout_s: float = 10.0
    """An append that is not durable after this time fails with an unknown outcome."""
    takeover_timeout_s: float = 30.0
    """`async with VolumeWriter(…)` fails if the writer has not taken over the volume after this time."""
    grace_s: float = 0.3
    """Time that a recovery waits for further nodes after a read quorum has replied. With each further node, fewer
    records may have to be sent again."""
    idle_s: float = 0.1
    """After this time without appends, an empty batch sends the durable LSN to the nodes."""
    heartbeat_s: float = 3.0
    """Interval at which an idle writer confirms that there are no new records. The latest time to which a backup can be
    restored depends on it. Each confirmation costs every node one fsync and about 150 bytes (4 MB a day)."""
    empty_heartbeat_s: float = 10.0
    """The same while the volume has no records, so that an unused volume costs almost nothing. The status reports a
    missing writer after 15 s."""
    backup_wait_s: float = math.inf
    """How long records are kept for a backup that lacks them and sends no reports. `SIXFOLD_VOLUME_BACKUP_WAIT_HOURS`
    sets it. The default is forever, because a backup cannot continue once records that it lacks are deleted."""
    replacement_wait_s: float = 24 * 3600.0
    """Time after which a node's replacement is undone if the new node has not started. One day is enough to get a
    machine and start the node there."""
    waiting_max: int = 20_000
    """Maximum number of appends in the writer's queue. Further appends wait until there is room, and fail with
    QuorumLostError at their timeout."""
    waiting_bytes_max: int = 67_108_864
    """Maximum number of bytes in the writer's queue. It equals the maximum number of bytes that are sent but not
    durable (`WriterLimits.window_bytes_max`). Without a quorum, a writer holds twice that, plus the append that exceeds
    the limit."""


def read_writer_settings(environ: Mapping[str, str] = os.environ) -> WriterSettings:
    """Reads a writer's settings from the environment. Raises UsageError for an invalid value."""
    text = environ.get(BACKUP_WAIT, "")
    if not text:
        return WriterSettings()
    try:
        hours = float(text)
    except ValueError:
        hours = -1.0
    if not 0 <= hours <= HOURS_MAX:
        raise errors.UsageError(
            f"{BACKUP_WAIT}={text}: expected a number of hours, 0 to {HOURS_MAX:,}; unset, records stay for "
            "a backup until it has them"
        )
    return WriterSettings(backup_wait_s=hours * 3600)


class AppendResult(NamedTuple):
    """First and last LSN of an append whose records are durable."""

    first_lsn: int
    last_lsn: int
