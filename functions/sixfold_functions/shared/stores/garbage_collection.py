"""Garbage collection: deletes the stored objects and the statuses that nothing needs.

Each capability says which claims of its kinds of owner have ended (`Capability.garbage`). Nothing is deleted unless all
of them succeed. No lock is held meanwhile, because the order of three steps makes the collection safe:

1. List the claims.
2. Read the references. They include every use that had stored or renewed its claim before step 1.
3. End the claims without a reference, unless they were renewed since step 1. Only this step excludes uploads and backups.
"""

from __future__ import annotations

import asyncio
import contextlib
import shutil
import uuid
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NoReturn

import msgspec
import structlog

from sixfold import capability, errors
from sixfold.process import Process
from sixfold.publisher import Publisher
from sixfold_events import Tombstone
from sixfold_functions.shared.stores import content_store
from sixfold_functions.shared.stores.content_store import Claim

INTERVAL_S = 60.0
"""Time between two automatic collections."""
ABANDONED_AFTER_MS = 24 * 3600 * 1000
"""How long an object stays whose owner is not known, or whose upload has not ended."""
LOCK_TIMEOUT_S = 30.0
"""How long a collection waits for uploads and for a backup's restore point."""
_LOCK_POLL_S = 0.05
_TOMBSTONES_PER_BATCH = 1000


class PostponedError(errors.SixfoldError):
    """Nothing was deleted, because another process reads the object store."""


@dataclass(frozen=True, kw_only=True)
class Garbage:
    """What a capability no longer needs."""

    claims: Sequence[Claim] = ()
    tombstones: Sequence[Tombstone] = ()
    """Keys to delete from compacted topics."""
    directories: Sequence[Path] = ()
    """Directories that can be created again. One stays if its time of modification is no longer abandoned."""


@dataclass(frozen=True)
class Collection:
    """One run of the garbage collection, as a capability sees it."""

    process: Process
    claims: Sequence[Claim]
    """All claims. They were listed before any reference is read."""
    abandoned_before_ms: int
    """A time that was certainly at least `ABANDONED_AFTER_MS` ago, whatever happened to the clock."""

    def get_claims(self, kind: str) -> list[Claim]:
        """Returns the claims of one kind of owner."""
        return [claim for claim in self.claims if claim.owner.kind == kind]

    def is_abandoned(self, claim: Claim) -> bool:
        """Returns whether the claim is so old that its owner would be known by now, if it existed."""
        return claim.renewed_ns // 1_000_000 <= self.abandoned_before_ms

    def is_abandoned_path(self, path: Path) -> bool:
        """As `is_abandoned`, by the time of modification of a file or directory. False if it does not exist."""
        try:
            return path.stat().st_mtime_ns // 1_000_000 <= self.abandoned_before_ms
        except FileNotFoundError:
            return False


class Report(msgspec.Struct, frozen=True, kw_only=True):
    """What a collection has deleted, or would delete."""

    objects: dict[str, int]
    """Sizes in bytes, by digest."""
    partial_files: int
    """Number of files of interrupted uploads."""
    statuses: int
    """Number of keys in compacted topics."""
    directories: int


async def collect(process: Process, capabilities: Iterable[capability.Capability], *, dry_run: bool = False) -> Report:
    """Deletes what the capabilities no longer need. The objects of other capabilities stay.

    Raises SixfoldError or OSError, and deletes nothing, if the claims or the references cannot be read completely.
    """
    objects = content_store.get_store(process.data_dir)
    claims = await asyncio.to_thread(objects.list_claims)
    collection = Collection(process, claims, process.clock_guard.compute_cutoff_ms(ABANDONED_AFTER_MS))
    finders = [capability.resolve(provider.garbage) for provider in capabilities if provider.garbage]
    results: list[Garbage] = [await find_garbage(collection) for find_garbage in finders]
    ended_claims = [claim for garbage in results for claim in garbage.claims]
    sizes = await _release(process, ended_claims, dry_run=dry_run) if ended_claims else {}
    partial_count = await asyncio.to_thread(_delete_partial_files, collection, dry_run=dry_run)
    directories = [directory for garbage in results for directory in garbage.directories]
    tombstones = [tombstone for garbage in results for tombstone in garbage.tombstones]
    if not dry_run:
        await asyncio.to_thread(_delete_directories, collection, directories)
        publisher = Publisher(process.require_bus(), source="/gc", clock=process.clock)
        for start in range(0, len(tombstones), _TOMBSTONES_PER_BATCH):
            await publisher.publish(*tombstones[start : start + _TOMBSTONES_PER_BATCH])
    return Report(objects=sizes, partial_files=partial_count, statuses=len(tombstones), directories=len(directories))


async def _release(process: Process, claims: Sequence[Claim], *, dry_run: bool) -> dict[str, int]:
    deadline_s = process.clock.monotonic() + LOCK_TIMEOUT_S
    objects = content_store.get_store(process.data_dir)
    while True:
        with contextlib.suppress(BlockingIOError):
            return await asyncio.to_thread(objects.release, claims, dry_run=dry_run)
        if process.clock.monotonic() >= deadline_s:
            raise PostponedError(
                f"nothing was deleted, because a backup has read the artifacts for over {LOCK_TIMEOUT_S:g} s; try "
                "again when its full copy has ended"
            )
        await process.clock.sleep(_LOCK_POLL_S)


def _delete_partial_files(collection: Collection, *, dry_run: bool) -> int:
    objects = content_store.get_store(collection.process.data_dir)
    paths = list(filter(collection.is_abandoned_path, objects.list_partial_files()))
    for path in () if dry_run else paths:
        path.unlink(missing_ok=True)
    return len(paths)


def _delete_directories(collection: Collection, directories: Iterable[Path]) -> None:
    for directory in filter(collection.is_abandoned_path, directories):
        with contextlib.suppress(FileNotFoundError):  # another collection was faster
            # Renamed first, so that nobody finds a part of it under its name.
            shutil.rmtree(directory.rename(directory.with_name(f".partial-{uuid.uuid4().hex}")), ignore_errors=True)


async def run_periodically(process: Process, capabilities: Sequence[capability.Capability]) -> NoReturn:
    """Collects garbage every `INTERVAL_S` until cancelled. Logs errors, and then tries again."""
    log = structlog.get_logger()
    while True:
        await process.clock.sleep(INTERVAL_S)
        try:
            report = await collect(process, capabilities)
        except Exception as error:  # no error may end the collection for good
            log.warning("garbage was not collected; will retry", action="gc.failed", reason=errors.get_message(error))
            continue
        if report.objects or report.statuses:
            sizes = report.objects.values()
            log.info("garbage collected", action="gc.done", objects=len(sizes), bytes=sum(sizes), keys=report.statuses)
