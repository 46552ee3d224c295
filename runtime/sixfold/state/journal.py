"""A memory-mapped file that lists the records that handlers are working on. It survives a crash of the process.

If a process is killed, or replaced because a handler does not return, it cannot count the failed attempt itself. The
next process with the same name reads here which records were being handled.
"""

from __future__ import annotations

import itertools
import json
import mmap
import os
import re
import struct
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple, Self

from sixfold.bus.base import Record, TopicPartition
from sixfold.files import private_files

RUN = struct.Struct("<QIII")
"""A run of records in progress: first offset, number of consecutive offsets (0 marks the end), number of the partition,
number of the attempt."""
RUNS_MAX = 64
"""Maximum runs per slot. Of a batch with more runs, the remaining records restart at their first attempt."""
SLOT_BYTES = RUN.size * RUNS_MAX
FOLDER = "handling"
"""Folder in the data directory."""


class InHand(NamedTuple):
    """A record that a handler is working on, with the number of the attempt."""

    partition: TopicPartition
    offset: int
    attempt: int


class Journal:
    """A memory-mapped file that lists the records that a function's handlers are working on.

    After a crash, the next process reads the file to count the interrupted attempts. Each concurrent handler call has
    its own slot in the file. For speed, the class `RecordProcessor` writes its slot directly into the attribute
    `memory`.
    """

    def __init__(self, folder: Path, process: str, function: str, slots: int) -> None:
        """Opens or creates the journal of `function` in `folder`, with room for `slots` concurrent handler calls.

        Raises OSError if the files cannot be written.
        """
        name = re.sub(r"[^\w.-]", "_", f"{process}.{function}")
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        self._names = folder / f"{name}.partitions"
        self._partitions: list[TopicPartition] = []
        if self._names.exists():
            self._partitions = [TopicPartition(*each) for each in json.loads(self._names.read_text())]
        descriptor = os.open(folder / f"{name}.journal", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            there = os.fstat(descriptor).st_size
            size = max(there, slots * SLOT_BYTES)
            # Write zeros instead of extending the file: on a full disk, the first access would otherwise kill the
            # process (SIGBUS).
            os.pwrite(descriptor, bytes(size - there), there)
            self.memory = mmap.mmap(descriptor, size)
        finally:
            os.close(descriptor)
        self.died: dict[TopicPartition, dict[int, int]] = {}
        """Attempts during which the previous process died, by partition and offset; empty after a normal shutdown."""
        for slot in range(size // SLOT_BYTES):
            for each in self.in_hand(slot):
                self.died.setdefault(each.partition, {})[each.offset] = each.attempt

    def in_hand(self, slot: int) -> list[InHand]:
        """Returns the records that the handler call with the number `slot` is working on."""
        found: list[InHand] = []
        for index in range(RUNS_MAX):
            first, count, number, attempt = RUN.unpack_from(self.memory, slot * SLOT_BYTES + index * RUN.size)
            if not count or number >= len(self._partitions):
                break
            found += [InHand(self._partitions[number], first + each, attempt) for each in range(count)]
        return found

    def numbers(self, partitions: Iterable[TopicPartition]) -> Mapping[TopicPartition, int]:
        """Returns the number that stands for each partition in the journal file. A partition's number never changes."""
        fresh = [each for each in partitions if each not in self._partitions]
        if fresh:
            self._partitions += fresh
            private_files.replace(self._names, json.dumps(self._partitions).encode())
        return {each: self._partitions.index(each) for each in partitions}

    def begin(self, slot: int, records: Sequence[tuple[Record, int]], attempt: int) -> None:
        """Records in the journal that a handler call starts to work on `records`. `slot` is the index of its entry.

        `records` has pairs: a record, and its partition's number from the method `numbers`. Offsets must ascend within
        each partition. Only the first `RUNS_MAX - 1` ranges of consecutive offsets are recorded.
        """
        (first, number), (last, _) = records[0], records[-1]
        if last.offset - first.offset == len(records) - 1 and {each for _, each in records} == {number}:
            # Most batches are a single run; these need no sorting.
            RUN.pack_into(self.memory, slot * SLOT_BYTES + RUN.size, 0, 0, 0, 0)
            RUN.pack_into(self.memory, slot * SLOT_BYTES, first.offset, len(records), number, attempt)
            return
        places = sorted((number, record.offset) for record, number in records)
        runs = itertools.groupby(enumerate(places), lambda each: (each[1][0], each[1][1] - each[0]))
        at = slot * SLOT_BYTES
        for (number, _), run in itertools.islice(runs, RUNS_MAX - 1):
            offsets = [offset for _, (_, offset) in run]
            RUN.pack_into(self.memory, at, offsets[0], len(offsets), number, attempt)
            at += RUN.size
        RUN.pack_into(self.memory, at, 0, 0, 0, 0)

    def end(self, slot: int) -> None:
        """Notes that a handler call has finished, by clearing `slot`, which is the call's entry in the journal."""
        RUN.pack_into(self.memory, slot * SLOT_BYTES, 0, 0, 0, 0)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        """Clears the journal after a normal stop."""
        self.memory[:] = bytes(len(self.memory))
        self.memory.close()
