"""Pauses the functions on a cluster while a restore or a move fills it."""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Iterator
from pathlib import Path

import msgspec

from sixfold import topics
from sixfold.bus import Bus, NewRecord, TopicSpec, export_format
from sixfold.declaration.functions import PAUSE_SUFFIX
from sixfold.worker.control import pause
from sixfold_functions.backup.replacements import ExportIndex


def format_command(bus_url: str, data_dir: Path, *arguments: str) -> str:
    """Returns the command line that repeats a restore or a move."""
    return shlex.join(["sixfold", "--bus", bus_url, "--data-dir", str(data_dir), "backup", "restore", *arguments])


def build_markers(groups: Iterable[str], command: str, now_ms: int) -> dict[TopicSpec, NewRecord]:
    """Returns the records that pause `groups`, so that `sixfold resume` refuses and names `command`."""
    unfinished = pause.UnfinishedRewind(command=command, emptied_partitions=[], resumes=False)
    state = pause.Pause(since_ms=now_ms, rewind=unfinished)
    return {topics.build_pause_spec(group): pause.create_record(group, state) for group in groups}


class RestorePause:
    """Pauses the functions of a backup until `end`. `command` repeats the restore."""

    def __init__(self, command: str) -> None:
        self.index = ExportIndex(PAUSE_SUFFIX)
        """Add each page of the backup to it."""
        self._command = command
        self._markers: dict[TopicSpec, NewRecord] = {}

    def build_pages(self, now_ms: int) -> Iterator[export_format.Page]:
        """Returns the pages that pause the functions. Import them after those of the backup."""
        names = self.index.last_values.keys()
        # A group without a topic of its own can belong to another program, and its name may not suit a topic.
        functions = [group for group in self.index.groups if any(name.startswith(f"{group}.") for name in names)]
        self._markers = build_markers(sorted(functions), self._command, now_ms)
        return self.index.build_pages(self._markers, now_ms)

    async def end(self, bus: Bus) -> None:
        """Gives each function the pause that it has in the backup, or none. Raises BusError."""
        values = self.index.last_values
        records = []
        for marker in self._markers.values():
            if marker.topic in values:
                records.append(msgspec.structs.replace(marker, value=values[marker.topic]))
            else:
                await bus.delete_topic(marker.topic)
        if records:
            await bus.publish(records)
