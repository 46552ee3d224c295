"""A memory-mapped file that lists the records that handlers are working on. It survives a crash of the process.

If a process is killed, or replaced because a handler does not return, it cannot count the failed attempt itself. The
next process with the same name reads here which records were being handled.

Kubernetes restarts a container after waits that grow to five minutes, during which the whole pod does no work. So the
attempts during which a container has ended are also counted separately, and a record gets fewer of them.
"""

from __future__ import annotations

import collections
import itertools
import math
import mmap
import os
import re
import struct
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple, Self

from sixfold.bus.base import Record, TopicPartition
from sixfold.files.lock import FileLock
from sixfold.files.state_file import StateFile

RUN = struct.Struct("<QIII")
"""A run of records in progress: first offset, number of consecutive offsets (0 marks the end), number of the partition,
number of the attempt."""
RUNS_MAX = 64
"""Maximum runs per slot. Of a batch with more runs, the remaining records restart at their first attempt."""
SLOT_BYTES = RUN.size * RUNS_MAX
DIRECTORY = "handling"
"""Directory in the data directory."""
PARTITIONS = StateFile(f"{DIRECTORY}/*.partitions", list[TopicPartition], on_damage="recreate")
"""The partitions of a journal, in the order of their numbers. Without them, interrupted attempts are not counted."""


class InFlightRecord(NamedTuple):
    """A record that a handler is working on, with the number of the attempt."""

    partition: TopicPartition
    offset: int
    attempt: int


class ContainerEnd(NamedTuple):
    """An attempt during which all processes of a container have ended."""

    journal: str
    record: InFlightRecord


_CONTAINER_ENDS_FILE = "container.ends"
CONTAINER_ENDS = StateFile(f"{DIRECTORY}/{_CONTAINER_ENDS_FILE}", list[ContainerEnd], on_damage="recreate")
"""The oldest comes first."""
_CONTAINER_ENDS_KEPT = 50_000


def record_container_end(directory: Path) -> None:
    """Notes the attempts in all journals. The supervisor of a container calls it before it starts any process."""
    ends = CONTAINER_ENDS.read(directory / _CONTAINER_ENDS_FILE) or []
    for path in directory.glob("*.journal"):
        partitions = PARTITIONS.read(path.with_suffix(".partitions")) or []
        data = path.read_bytes()
        for slot in range(len(data) // SLOT_BYTES):
            ends += [ContainerEnd(path.stem, record) for record in _read_slot(data, slot, partitions)]
    if ends:
        distinct = list(dict.fromkeys(ends))  # a slot keeps its attempt until the next call
        CONTAINER_ENDS.write(directory / _CONTAINER_ENDS_FILE, distinct[-_CONTAINER_ENDS_KEPT:])


def _read_slot(data: bytes | mmap.mmap, slot: int, partitions: Sequence[TopicPartition]) -> list[InFlightRecord]:
    records: list[InFlightRecord] = []
    for index in range(RUNS_MAX):
        first, count, number, attempt = RUN.unpack_from(data, slot * SLOT_BYTES + index * RUN.size)
        if not count or number >= len(partitions):
            break
        records += [InFlightRecord(partitions[number], first + distance, attempt) for distance in range(count)]
    return records


class Journal:
    """A memory-mapped file that lists the records that a function's handlers are working on.

    After a crash, the next process reads the file to count the interrupted attempts. Each concurrent handler call has
    its own slot in the file.
    """

    def __init__(self, directory: Path, process: str, function: str, slots: int, version: str = "") -> None:
        """Opens or creates the journal of `function` in `directory`, with room for `slots` concurrent handler calls.

        The journals that other released versions than `version` have left are deleted, because their crashes must not
        count for this one. Raises OSError if the files cannot be written.
        """
        name = re.sub(r"[^\w.-]", "_", f"{process}.{function}")
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        if version:
            for path in directory.glob(f"{name}@*"):
                if path.stem != f"{name}@{version}":
                    path.unlink(missing_ok=True)
            name = f"{name}@{version}"
        self._names = directory / f"{name}.partitions"
        self._partitions = PARTITIONS.read(self._names) or []
        descriptor = os.open(directory / f"{name}.journal", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            file_bytes = os.fstat(descriptor).st_size
            size = max(file_bytes, slots * SLOT_BYTES)
            # Write zeros instead of extending the file: on a full disk, the first access would otherwise kill the
            # process (SIGBUS).
            os.pwrite(descriptor, bytes(size - file_bytes), file_bytes)
            self.memory = mmap.mmap(descriptor, size)
        finally:
            os.close(descriptor)
        self.uncounted_from = math.inf
        """This attempt and later ones are written as the one before, so that a crash does not count for them."""
        self.interrupted_attempts: dict[TopicPartition, dict[int, int]] = {}
        """Attempts during which the previous process died, by partition and offset; empty after a normal shutdown."""
        for slot in range(size // SLOT_BYTES):
            for record in self.read_in_flight(slot):
                self.interrupted_attempts.setdefault(record.partition, {})[record.offset] = record.attempt
        self.container_ends: dict[TopicPartition, dict[int, list[int]]] = collections.defaultdict(dict)
        """The attempts during which the container has ended, by partition and offset."""
        for end in CONTAINER_ENDS.read(directory / _CONTAINER_ENDS_FILE) or ():
            # The worker of a released function can have another name in the next container.
            if end.journal == name or (version and end.journal.endswith(f".{function}@{version}")):
                self.container_ends[end.record.partition].setdefault(end.record.offset, []).append(end.record.attempt)
        self.container_lock = FileLock(directory / "container.lock")
        """Held during an attempt that is a record's last one if the container ends. All processes share it."""

    def read_in_flight(self, slot: int) -> list[InFlightRecord]:
        """Returns the records that the handler call with the number `slot` is working on."""
        return _read_slot(self.memory, slot, self._partitions)

    def assign_numbers(self, partitions: Iterable[TopicPartition]) -> Mapping[TopicPartition, int]:
        """Returns the number that stands for each partition in the journal file. A partition's number never changes."""
        new_partitions = [partition for partition in partitions if partition not in self._partitions]
        if new_partitions:
            self._partitions += new_partitions
            PARTITIONS.write(self._names, self._partitions)
        return {partition: self._partitions.index(partition) for partition in partitions}

    def begin_one(self, slot: int, record: Record, partition_number: int, attempt: int) -> None:
        """Does the same as `begin`, for a function that handles one record at a time."""
        if attempt >= self.uncounted_from:
            attempt -= 1
        RUN.pack_into(self.memory, slot * SLOT_BYTES, record.offset, 1, partition_number, attempt)

    def begin(self, slot: int, records: Sequence[tuple[Record, int]], attempt: int) -> None:
        """Records in the journal that a handler call starts to work on `records`. `slot` is the index of its entry.

        `records` has pairs: a record, and its partition's number from the method `assign_numbers`. Offsets must ascend within
        each partition. Only the first `RUNS_MAX - 1` ranges of consecutive offsets are recorded.
        """
        if attempt >= self.uncounted_from:
            attempt -= 1
        (first, number) = records[0]
        (last, _) = records[-1]
        if last.offset - first.offset == len(records) - 1 and {partition_number for _, partition_number in records} == {
            number
        }:
            # Most batches are a single run; these need no sorting.
            RUN.pack_into(self.memory, slot * SLOT_BYTES + RUN.size, 0, 0, 0, 0)
            RUN.pack_into(self.memory, slot * SLOT_BYTES, first.offset, len(records), number, attempt)
            return
        positions = sorted((number, record.offset) for record, number in records)
        runs = itertools.groupby(enumerate(positions), lambda indexed: (indexed[1][0], indexed[1][1] - indexed[0]))
        run_offset = slot * SLOT_BYTES
        for (number, _), run in itertools.islice(runs, RUNS_MAX - 1):
            offsets = [offset for _, (_, offset) in run]
            RUN.pack_into(self.memory, run_offset, offsets[0], len(offsets), number, attempt)
            run_offset += RUN.size
        RUN.pack_into(self.memory, run_offset, 0, 0, 0, 0)

    def end(self, slot: int) -> None:
        """Notes that a handler call has finished, by clearing `slot`, which is the call's entry in the journal."""
        RUN.pack_into(self.memory, slot * SLOT_BYTES, 0, 0, 0, 0)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        """Clears the journal after a normal stop."""
        self.memory[:] = bytes(len(self.memory))
        self.memory.close()
