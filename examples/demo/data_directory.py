"""The demo's data directory.

On the embedded bus, the directory holds everything, and each run replaces it. On Kafka, the events of keys and volumes
are on the cluster, and the root key and the volume's copies are in the directory. Neither is usable without the other,
so the directory is kept as long as the cluster has such events.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import shlex
import shutil
from collections.abc import AsyncIterator
from pathlib import Path

from examples.demo import system

from sixfold import errors
from sixfold.bus import BusUnavailableError, TopicPartition, open_bus
from sixfold.files.lock import FileLock, LockHeldError
from sixfold.supervisor import control, entrypoint, supervisor
from sixfold_events.types.kms import KeyChanged
from sixfold_events.types.volume import VolumeDurableAdvanced

MARKER = "MADE-BY-SIXFOLD-DEMO"
"""A file that allows the demo to replace the directory."""
_MARKER_TEXT = "`make demo` created this directory and replaces it in its next run. Keep nothing else here.\n"
_DEPENDENT_TOPICS = (KeyChanged.__event__.topic, VolumeDurableAdvanced.__event__.topic)
"""Topics whose events are usable only with the files in the directory."""


class DirectoryError(errors.UsageError):
    """The demo cannot use its data directory. Nothing was changed."""


def path_for(parent: Path, bus_url: str) -> Path:
    """Returns the demo's data directory in `parent`. Each Kafka cluster has its own."""
    if bus_url.startswith("kafka://"):
        cluster = re.sub(r"[^A-Za-z0-9.-]+", "-", bus_url.removeprefix("kafka://")).strip("-")
        return parent / f"demo-{cluster[:100]}"
    return parent / "demo"


async def prepare(directory: Path, bus_url: str) -> bool:
    """Creates or replaces `directory`, or keeps it if the Kafka cluster needs it. Returns whether it was kept.

    Raises DirectoryError if the directory is in use, if the demo did not create it, or if the cluster was used with
    another one. Raises BusUnavailableError if the cluster does not respond.
    """
    is_needed = bus_url.startswith("kafka://") and await _has_dependent_events(directory, bus_url)
    has_marker = (directory / MARKER).exists()
    if not has_marker and _has_content(directory):
        raise DirectoryError(
            f"the demo did not create {directory} (it has no file {MARKER}); move it, or set SIXFOLD_DATA_DIR"
        )
    if is_needed and not has_marker:
        raise DirectoryError(
            f"{bus_url} has keys and a volume that belong to another data directory than {directory}; set "
            "SIXFOLD_DATA_DIR as in the earlier run, or use an empty cluster"
        )
    async with _locked(directory):
        await system.stop_deployed_services(directory)
        if not is_needed:
            await asyncio.to_thread(_remove, directory)
    await asyncio.to_thread(_create, directory)
    return is_needed


def _has_content(directory: Path) -> bool:
    return directory.exists() and any(directory.iterdir())


def _remove(directory: Path) -> None:
    if directory.exists():
        # The rename is atomic, so a system that starts here in the meantime gets a new directory.
        directory.rename(directory.with_name(f".{directory.name}.{os.getpid()}.old"))
    for old_directory in directory.parent.glob(f".{directory.name}.*.old"):
        shutil.rmtree(old_directory)


def _create(directory: Path) -> None:
    directory.mkdir(parents=True, exist_ok=True, mode=0o700)
    (directory / MARKER).write_text(_MARKER_TEXT)


async def _has_dependent_events(directory: Path, bus_url: str) -> bool:
    try:
        async with asyncio.timeout(supervisor.BUS_WAIT_S), open_bus(bus_url, data_dir=directory.parent) as bus:
            topics = await bus.topics()
            for name in topics.keys() & _DEPENDENT_TOPICS:
                for number in range(topics[name].partitions):
                    offsets = await bus.offsets(TopicPartition(name, number))
                    if offsets.end > 0:
                        return True
    except TimeoutError:
        raise BusUnavailableError(
            f"no bus responds at {bus_url} within {supervisor.BUS_WAIT_S:g} s; check the address and that Kafka is "
            "running there"
        ) from None
    return False


@contextlib.asynccontextmanager
async def _locked(directory: Path) -> AsyncIterator[None]:
    """Holds every lock in `directory`, so that no process runs or starts there. Raises DirectoryError."""
    supervisor_lock = directory / control.DIRECTORY / f"{control.SYSTEM}.lock"
    other_locks = {*(directory / control.DIRECTORY).glob("*.lock"), directory / "bus" / "lock"} - {supervisor_lock}
    async with contextlib.AsyncExitStack() as stack:

        async def acquire(path: Path, timeout_s: float) -> None:
            if await asyncio.to_thread(path.exists):
                await stack.enter_async_context(FileLock(path).hold(system.CLOCK, timeout_s=timeout_s))

        try:
            await acquire(supervisor_lock, 0.0)
        except LockHeldError as error:
            raise DirectoryError(
                f"a system is running on {directory} (pid {error.holder}); stop it first: "
                f"{system.sixfold_executable()} --data-dir {shlex.quote(str(directory))} down"
            ) from None
        for path in sorted(other_locks):
            try:
                await acquire(path, entrypoint.LOCK_WAIT_S)  # processes that lost their supervisor exit by themselves
            except LockHeldError:
                raise DirectoryError(
                    f"a process still uses {directory} (it holds {path.relative_to(directory)}), for example "
                    "`sixfold tail` or `sixfold run`; stop it and try again"
                ) from None
        yield
