"""Stops a function whose offsets Kafka has deleted, because it did not run for longer than `offsets.retention.minutes`.

On the cluster, such a function looks like a new one. So a file in the data directory lists the partitions in which
it has committed, and the ids of their topics: a topic that was created again is read from its beginning.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import re
from collections.abc import Collection, Iterable, Set
from pathlib import Path

import structlog

from sixfold.bus import TopicPartition, has_changelogs, is_same_log
from sixfold.bus.base import PositionError
from sixfold.declaration.functions import AnyFunction
from sixfold.files import private_files
from sixfold.machine import clock as clocks
from sixfold.process import Process
from sixfold.state import journal
from sixfold.topics import TICKS
from sixfold.worker.fetching import lost_input

MARKERS_S_MAX = 5.0
"""How long offsets may be missing. Kafka acknowledges a transaction before the marker that makes its offsets readable."""
POLL_INTERVAL_S = 0.1

_LINE = re.compile(r"^(.+):([0-9]{1,9})\n", re.MULTILINE)
_ID_LINE = re.compile(r"^(\S+) (\S+) id\n", re.MULTILINE)


class OffsetExpiryCheck:
    """The check for one function. It does nothing on the embedded log, or if tables store the function's position."""

    def __init__(self, function: AnyFunction, process: Process, bus_clock: clocks.Clock) -> None:
        self._function = function
        self._process = process
        self._bus_clock = bus_clock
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
        """Call it with the function's inputs, before a worker starts. Raises PositionError and BusError."""
        function = self._function
        path = self._get_path()
        if path is None:
            return
        bus = self._process.require_bus()
        text = _read_text(path)
        noted_ids = dict(_ID_LINE.findall(text))
        log_ids = noted_ids | dict(zip(topics, await asyncio.gather(*map(bus.read_id, topics)), strict=True))
        recreated = {topic for topic, log_id in noted_ids.items() if not is_same_log(log_id, log_ids[topic])}
        if function.start.at == "latest":  # it would skip the first events of the new topic
            recreated.clear()
        self._noted = {
            TopicPartition(topic, int(number)) for topic, number in _LINE.findall(text) if topic not in recreated
        }
        expected = {tp for tp in self._noted if tp.topic in topics and tp.topic != TICKS.name}
        missing = sorted(expected.difference(await bus.committed(function.name))) if expected else []
        counts = await bus.count_partitions(topics) if missing else {}
        existing = [tp for tp in missing if tp.partition < counts.get(tp.topic, 0)]
        ranges = await bus.written_offsets(existing) if existing else {}
        written = {partition for partition in existing if ranges[partition].end}
        if lost := await self._wait_for_offsets(written):
            self._report(lost)
        if missing or log_ids != noted_ids:
            self._noted.difference_update(set(missing) - written, lost)
            id_lines = "".join(f"{topic} {log_id} id\n" for topic, log_id in log_ids.items())
            with contextlib.suppress(OSError, private_files.PrivateFileError):
                private_files.make_directory(path.parent)
                private_files.replace(path, (id_lines + _format_lines(self._noted)).encode())

    async def _wait_for_offsets(self, partitions: set[TopicPartition]) -> set[TopicPartition]:
        """Returns those of `partitions` that still have no committed offset after `MARKERS_S_MAX`."""
        bus = self._process.require_bus()
        deadline_s = self._bus_clock.monotonic() + MARKERS_S_MAX
        while partitions and self._bus_clock.monotonic() < deadline_s:
            await self._bus_clock.sleep(POLL_INTERVAL_S)
            partitions = partitions.difference(await bus.committed(self._function.name))
        return partitions

    def _report(self, lost: Iterable[TopicPartition]) -> None:
        function = self._function
        problem = (
            f"expected committed offsets in {', '.join(_format_lines(lost).split())}, found none: they have expired "
            "or were deleted, so it is unknown which events are handled. Raise offsets.retention.minutes on the brokers"
        )
        if not lost_input.is_service(function):
            consequence = "skips the events that wait" if function.start.at == "latest" else "repeats events"
            raise PositionError(
                f"{function.name}: {problem}. Rewind to the time at which it has stopped. Or begin at its start= "
                f"again, which {consequence}: {lost_input.format_rewind(function)}"
            )
        structlog.get_logger().warning(problem, action="offsets.lost", function=function.name)

    def _get_path(self) -> Path | None:
        url = self._process.require_bus().url
        if self._function.tables or not has_changelogs(url):
            return None
        bus_digest = hashlib.sha256(url.encode()).hexdigest()[:8]
        return self._process.data_dir / journal.DIRECTORY / f"{self._function.name}.{bus_digest}.committed"


def _format_lines(partitions: Iterable[TopicPartition]) -> str:
    return "".join(f"{topic}:{number}\n" for topic, number in sorted(partitions))


def _read_text(path: Path) -> str:
    """Returns nothing for a missing file. The patterns ignore damaged lines."""
    try:
        return path.read_text(errors="replace")
    except OSError:
        return ""
