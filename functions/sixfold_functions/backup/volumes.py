"""The volumes in a system's backup. Each volume writes its own backup, below `volumes/` in the same store."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping
from pathlib import Path
from typing import NamedTuple

from sixfold.bus import binding, own_events, reader
from sixfold.bus.base import TopicPartition
from sixfold.declaration.functions import INTERNAL_TOPIC_SUFFIXES
from sixfold.process import Process
from sixfold_events.types.volume import REDO_TOPIC, VolumeDurableAdvanced
from sixfold_functions.shared.root_key.file_format import KeySet
from sixfold_functions.volume.client import TOPIC_PATTERN, VolumeBackup, VolumeStore, derive_store_key

_TRACKER_PATTERN = r"volume\.tracker(\..+)?"
_REPORTS_PATTERN = r"mysql\.servers(\.[a-z0-9-]+)?|system\.zones"
EXCLUDED_PATTERNS = (TOPIC_PATTERN, _TRACKER_PATTERN, _REPORTS_PATTERN)
"""Patterns for the topics and groups of volumes, and for the reports of database servers and zones. They are only
transport, and a restored volume needs them empty."""
_DURABLE = VolumeDurableAdvanced.__event__.topic


def format_left_out_warning(foreign_topics: Collection[str]) -> list[str]:
    """Returns a list with one warning that names `foreign_topics`; no warning if there are none."""
    warning = (
        f"the backup leaves out {', '.join(foreign_topics)}, because such names are reserved for volumes, databases and "
        "zones; if these are your own topics, use other names"
    )
    return [warning] if foreign_topics else []


class ForeignTopics:
    """Finds the topics that the backup leaves out only because they have a reserved name."""

    def __init__(self, process: Process) -> None:
        self._process = process
        self._is_foreign: dict[str, bool] = {}
        """For the topics of reports that have had a record: whether another program has written it."""

    async def find(self, left_out: Collection[str]) -> list[str]:
        """Returns the names of those among `left_out`. Raises BusError."""
        self._is_foreign = {topic: is_foreign for topic, is_foreign in self._is_foreign.items() if topic in left_out}
        for topic in left_out:
            if topic not in self._is_foreign and re.fullmatch(_REPORTS_PATTERN, topic):
                await self._inspect(topic)
        return sorted(topic for topic in left_out if self._is_foreign.get(topic) or _imitates_volume(topic, left_out))

    async def _inspect(self, topic: str) -> None:
        bus = self._process.require_bus()
        for number in range((await bus.count_partitions([topic])).get(topic, 0)):
            partition = TopicPartition(topic, number)
            start, end = await bus.offsets(partition)
            for offset in range(max(start, end - 2), end):  # the last one can be a transaction's marker
                if record := await reader.record_at(bus, partition, offset):
                    self._is_foreign[topic] = not binding.is_bound(record)
                    return


def _imitates_volume(topic: str, left_out: Collection[str]) -> bool:
    """Whether `topic` only has the name of a volume's topic. The topics of a volume are created together."""
    if re.fullmatch(_TRACKER_PATTERN, topic):
        return not topic.endswith(INTERNAL_TOPIC_SUFFIXES)
    match = re.fullmatch(TOPIC_PATTERN, topic)
    suffix = match and match[2]
    if not suffix:
        return False
    return f"{REDO_TOPIC}{suffix}" not in left_out or f"{_DURABLE}{suffix}" not in left_out


def build_volumes_url(url: str) -> str:
    """Returns the URL of the volumes' backups inside the backup at `url`."""
    return f"{url.rstrip('/')}/volumes"


def enable_encryption(data_dir: Path, url: str, root: KeySet) -> VolumeStore:
    """Makes the volumes of `data_dir` encrypt their part of the backup at `url`. This call blocks. Raises SixfoldError."""
    store = VolumeStore(build_volumes_url(url), data_dir, derive_store_key(root))
    store.enable_encryption()
    return store


class _Announcement(NamedTuple):
    end: int
    volume: str
    lsn: int


class DurableLsns:
    """Reads up to which log sequence number (LSN) each volume is durable, from the last event of its writer."""

    def __init__(self, process: Process) -> None:
        self._process = process
        self._last: dict[str, _Announcement] = {}

    async def read(self, left_out: Iterable[str]) -> dict[str, int]:
        """Returns the durable log sequence number of each volume that has records. Raises BusError.

        `left_out` names the topics that the system's backup skips. Among them are the topics in which the volumes
        announce these numbers.
        """
        bus = self._process.require_bus()
        topics = [topic for topic in left_out if topic == _DURABLE or topic.startswith(f"{_DURABLE}.")]
        self._last = {topic: self._last.get(topic, _Announcement(0, "", 0)) for topic in topics}
        for topic, last in self._last.items():
            partition = TopicPartition(topic, 0)
            end = (await bus.offsets(partition)).end
            self._last[topic] = last._replace(end=end)
            if end != last.end and (record := await reader.record_at(bus, partition, end - 1)):
                event = own_events.try_decode(self._process.registry, record)
                if isinstance(event, VolumeDurableAdvanced) and event.durable_lsn:
                    self._last[topic] = _Announcement(end, event.volume, event.durable_lsn)
        return {announcement.volume: announcement.lsn for announcement in self._last.values() if announcement.lsn}


def find_lagging(lsns: Mapping[str, int], cut_ms: int, backups: Iterable[VolumeBackup]) -> dict[str, int]:
    """Finds the volumes whose backups end before a restore point. Returns the end time of each such backup.

    `lsns` has each volume's LSN at the restore point. `cut_ms` is the time of the restore point.
    """
    by_name = {volume_backup.volume: volume_backup for volume_backup in backups}
    lagging = {}
    for volume, lsn in lsns.items():
        backup = by_name.get(volume)
        if backup is None:
            lagging[volume] = 0
        elif backup.last_lsn < lsn and backup.latest_ms < cut_ms:
            lagging[volume] = backup.latest_ms
    return lagging
