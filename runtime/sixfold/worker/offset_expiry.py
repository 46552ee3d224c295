"""Warns if Kafka has deleted the offsets of a function that was stopped for longer than `offsets.retention.minutes`.

On the cluster, such a function looks like a new one. So a file in the data directory lists the partitions in which
it has committed.
"""

from __future__ import annotations

import contextlib
import hashlib
import re
from collections.abc import Collection, Iterable, Set
from pathlib import Path

import structlog

from sixfold.bus import TopicPartition, has_changelogs
from sixfold.declaration.functions import AnyFunction
from sixfold.files import private_files
from sixfold.process import Process
from sixfold.state import journal

_LINE = re.compile(r"^(.+):([0-9]{1,9})\n", re.MULTILINE)


class OffsetExpiryCheck:
    """The check for one function. It does nothing on the embedded log, or if tables store the function's position."""

    def __init__(self, function: AnyFunction, process: Process) -> None:
        self._function = function
        self._process = process
        self._noted: set[TopicPartition] = set()

    def note_commits(self, partitions: Set[TopicPartition]) -> None:
        """Notes that the function has offsets in `partitions`. Only a new partition causes a write."""
        new_partitions = partitions - self._noted
        if not new_partitions:
            return
        self._noted.update(new_partitions)
        if path := self._get_path():
            with contextlib.suppress(OSError, private_files.PrivateFileError):  # the function works without it
                private_files.make_directory(path.parent)
                path.touch(0o600)
                with path.open("a") as file:  # other workers may append too
                    file.write(_format_lines(new_partitions))

    async def run(self, topics: Collection[str]) -> None:
        """Call it with the function's inputs, before a worker starts. Raises BusError."""
        function = self._function
        path = self._get_path()
        if path is None:
            return
        self._noted = _read_partitions(path)
        expected = {partition for partition in self._noted if partition.topic in topics}
        if not expected:
            return
        lost = expected.difference(await self._process.require_bus().committed(function.name))
        if not lost:
            return
        structlog.get_logger().warning(
            "the function's offsets have expired, or were deleted alone or with their topic, so it begins at its start "
            "position again, and may repeat or skip events; correct that with `sixfold rewind`, and check "
            "offsets.retention.minutes on the brokers",
            action="offsets.lost",
            function=function.name,
            partitions=", ".join(_format_lines(lost).split()),
            start=function.start.at,
        )
        self._noted -= lost
        with contextlib.suppress(OSError, private_files.PrivateFileError):
            private_files.replace(path, _format_lines(self._noted).encode())

    def _get_path(self) -> Path | None:
        url = self._process.require_bus().url
        if self._function.tables or not has_changelogs(url):
            return None
        bus_digest = hashlib.sha256(url.encode()).hexdigest()[:8]
        return self._process.data_dir / journal.DIRECTORY / f"{self._function.name}.{bus_digest}.committed"


def _format_lines(partitions: Iterable[TopicPartition]) -> str:
    return "".join(f"{topic}:{number}\n" for topic, number in sorted(partitions))


def _read_partitions(path: Path) -> set[TopicPartition]:
    """Ignores a missing file and damaged lines."""
    try:
        text = path.read_text(errors="replace")
    except OSError:
        return set()
    return {TopicPartition(topic, int(number)) for topic, number in _LINE.findall(text)}
