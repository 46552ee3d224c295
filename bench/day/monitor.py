"""Samples memory, descriptors, disk and topics, and follows all logs."""

from __future__ import annotations

import asyncio
import collections
import contextlib
import itertools
import os
import re
import time
from pathlib import Path

from bench.day import journal
from bench.day.system import SPARED, System
from bench.workflows.load import list_descendants

SAMPLE_INTERVAL_S = 30.0
LOG_INTERVAL_S = 2.0
LOGS = ("*.log", "data/logs/*.log*", "data/mysql/*/servers/*/mariadb.log")
ERROR_LINE = re.compile(rb'"level": ?"(error|critical)"|\[(error|critical|ERROR) *\]|^ERROR|^Traceback')
"""In the formats of Sixfold, MariaDB, uvicorn and Python."""

Values = dict[str, dict[str, float]]


async def sample_resources(system: System) -> None:
    while True:
        journal.append(system.directory, await asyncio.to_thread(_take_sample, system))
        await asyncio.sleep(SAMPLE_INTERVAL_S)


def _take_sample(system: System) -> journal.Sample:
    values: Values = collections.defaultdict(lambda: collections.defaultdict(float))
    processes = system.list_processes()
    everything = list_descendants(processes["supervisor"])
    _add_processes(values, "all", everything)
    for name in SPARED:
        pid = processes[name]
        values["pid"][name] = pid
        _add_processes(values, name, list_descendants(pid) if name.startswith("worker") else [pid])

    for path in (*system.shell.data_dir.iterdir(), system.directory / "backup", system.directory / "worker.1"):
        _add_files(values, path.name, path)
    topics = set()
    for partition in system.directory.glob("kafka/broker-1/data/*-*/"):  # each broker has a copy of each partition
        topic = partition.name.rpartition("-")[0]
        topics.add(topic)
        _add_files(values, f"topic {topic}", partition)
    values["topics"]["all"] = len(topics)
    values["load"]["machine"] = os.getloadavg()[0]
    return journal.Sample(time.time(), values)


def _add_processes(values: Values, subject: str, pids: list[int]) -> None:
    for pid in pids:
        with contextlib.suppress(OSError):  # it has ended
            # Without mapped files: the kernel may drop their pages, which would hide a leak.
            _, resident_pages, file_pages, *_ = map(int, Path(f"/proc/{pid}/statm").read_text().split())
            values["memory_mb"][subject] += (resident_pages - file_pages) * os.sysconf("SC_PAGE_SIZE") / 1e6
            values["threads"][subject] += len(list(Path(f"/proc/{pid}/task").iterdir()))
            values["processes"][subject] += 1
            for descriptor in Path(f"/proc/{pid}/fd").iterdir():
                values["sockets" if descriptor.is_socket() else "open_files"][subject] += 1


def _add_files(values: Values, subject: str, directory: Path) -> None:
    for parent, _, names in os.walk(directory):
        for name in names:
            with contextlib.suppress(FileNotFoundError):
                values["disk_mb"][subject] += Path(parent, name).lstat().st_blocks * 512 / 1e6
                values["files"][subject] += 1


async def follow_logs(directory: Path) -> None:
    """Writes the errors of all logs to the journal. Logs are rotated and deleted, so one search at the end is too late."""
    positions: dict[int, int] = {}
    while True:
        positions = await asyncio.to_thread(_read_logs, directory, positions)
        await asyncio.sleep(LOG_INTERVAL_S)


def _read_logs(directory: Path, positions: dict[int, int]) -> dict[int, int]:
    """Reads each log from its position, and returns the new ones. They are by inode, because a rotation renames a log."""
    new_positions = {}
    for path in itertools.chain.from_iterable(map(directory.glob, LOGS)):
        with contextlib.suppress(FileNotFoundError), path.open("rb") as log:
            status = os.fstat(log.fileno())
            position = positions.get(status.st_ino, 0)
            if position > status.st_size:  # it was truncated
                position = 0
            log.seek(position)
            lines = [line for line in log if line.endswith(b"\n")]
            new_positions[status.st_ino] = position + sum(map(len, lines))
            for line in filter(ERROR_LINE.search, lines):
                journal.append(directory, journal.LoggedError(time.time(), path.name, line.decode(errors="replace")))
    return new_positions
