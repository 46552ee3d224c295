"""Repacks a repository, with a bitmap and a commit graph, and removes what killed git processes have left.

A repack never deletes an object, not even an unreachable one. A push or a merge that runs meanwhile may be about to
refer to it; only `unreachable_objects.py` excludes them. Pushes and fetches continue during a repack.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
from collections.abc import Iterable
from pathlib import Path

import structlog

from sixfold.clock_guard import ClockGuard
from sixfold_functions.git.settings import GitSettings
from sixfold_functions.git.storage import command, directory_lock
from sixfold_functions.git.storage.command import git_bytes
from sixfold_functions.git.storage.repositories import is_ref_name, list_loose_ref_names

REF_LOCK_AGE_S_MAX = 60.0
"""Age at which a ref's lock file counts as stale, left by a killed process. Git holds it for milliseconds."""
_NEW_REFS_AGE_S_MAX = 3600.0
"""Age at which `packed-refs.new` counts as stale.

It is longer, because deleting the file while git uses it could damage all packed refs.
"""
LOOSE_REFS_MAX = 100
"""Maximum number of refs with a file of their own. Each list of refs has to find them all."""
_LOOSE_SAMPLE_MAX = 4
"""Maximum number of loose objects in one of git's 256 directories before a repack; about a thousand in all."""
_REPACK_OPTIONS = ("--quiet", "-a", "-d", "-n", "--keep-unreachable", "--write-bitmap-index")
_LEFTOVERS = ("tmp_objdir-*", "incoming-*", "pack/*.keep", "pack/tmp_*", "pack/.tmp-*", "info/*.lock")
log = structlog.get_logger()


async def repack_if_needed(repository: Path, settings: GitSettings, guard: ClockGuard) -> None:
    """Repacks after many pushes or a large one, and packs many new refs. Raises GitCommandError."""
    if await asyncio.to_thread(_needs_repack, repository, settings):
        async with try_lock_objects(repository, settings) as is_locked:
            if is_locked and await asyncio.to_thread(_needs_repack, repository, settings):
                await repack(repository, settings, guard)
    if len(await asyncio.to_thread(list_loose_ref_names, repository)) > LOOSE_REFS_MAX:
        remove_stale_ref_locks(repository, [], guard)
        await run_git(repository, settings, "pack-refs", "--all")


def try_lock_objects(repository: Path, settings: GitSettings) -> contextlib.AbstractAsyncContextManager[bool]:
    """Excludes repacks by other gateways, and checkouts that copy the object files. Yields False on timeout."""
    return directory_lock.try_lock(repository / "objects", exclusive=True, timeout_s=settings.wait_timeout_s)


async def repack(repository: Path, settings: GitSettings, guard: ClockGuard) -> None:
    """Moves all objects into one pack. The caller holds the lock of `try_lock_objects`. Raises GitCommandError."""
    await asyncio.to_thread(_remove_leftovers, repository, 2 * settings.call_timeout_s, guard)
    await run_git(repository, settings, "repack", *_REPACK_OPTIONS)
    await write_commit_graph(repository, settings)
    await run_git(repository, settings, "pack-refs", "--all")
    log.info("repository packed", action="git.packed", repository=repository.stem)


async def write_commit_graph(repository: Path, settings: GitSettings) -> None:
    """Writes the index that speeds up walks through the history. Raises GitCommandError."""
    await run_git(repository, settings, "commit-graph", "write", "--reachable", "--no-progress")


async def run_git(repository: Path, settings: GitSettings, *arguments: str, lines: Iterable[str] = ()) -> str:
    """Runs a long git command with a low priority and the input `lines`. Returns its output. Raises GitCommandError."""
    # Relative paths stay in this repository if it is renamed meanwhile.
    location = ("-C", str(repository), "--git-dir=.")
    environment = command.build_serving_environment(repository, settings)
    stdin = "".join(f"{line}\n" for line in lines).encode()
    output = await git_bytes(
        *location, *arguments, extra=environment, timeout_s=settings.call_timeout_s, stdin=stdin, background=True
    )
    return output.decode(errors="surrogateescape")


def _needs_repack(repository: Path, settings: GitSettings) -> bool:
    files = _list_directory(repository / "objects" / "pack")
    # Git does not repack a pack with a `.keep` file. Counting it would cause a repack after every push.
    packs = [name for name in files if name.endswith(".pack") and name.replace(".pack", ".keep") not in files]
    if len(packs) > settings.packs_max or len(_list_directory(repository / "objects" / "17")) > _LOOSE_SAMPLE_MAX:
        return True
    sizes_bytes = {True: 0, False: 0}
    for name in packs:
        with contextlib.suppress(FileNotFoundError):
            has_bitmap = name.replace(".pack", ".bitmap") in files
            sizes_bytes[has_bitmap] += (repository / "objects" / "pack" / name).stat().st_size
    return sizes_bytes[False] > max(settings.unindexed_bytes_max, sizes_bytes[True] // 10)


def _list_directory(directory: Path) -> set[str]:
    try:
        return set(os.listdir(directory))
    except FileNotFoundError:
        return set()


def _remove_leftovers(repository: Path, age_s: float, guard: ClockGuard) -> None:
    for pattern in _LEFTOVERS:
        for path in (repository / "objects").glob(pattern):
            _remove_if_older(path, age_s, guard)


def remove_stale_ref_locks(repository: Path, refs: Iterable[str], guard: ClockGuard) -> None:
    """Removes stale lock files, which would otherwise block every later update of `refs`."""
    for name in ("HEAD", "packed-refs", *filter(is_ref_name, refs)):
        _remove_if_older(repository / f"{name}.lock", REF_LOCK_AGE_S_MAX, guard)
    _remove_if_older(repository / "packed-refs.new", _NEW_REFS_AGE_S_MAX, guard)


def _remove_if_older(path: Path, age_s: float, guard: ClockGuard) -> None:
    with contextlib.suppress(OSError):
        if path.lstat().st_mtime * 1000 <= guard.compute_cutoff_ms(int(age_s * 1000)):
            if path.is_dir():
                shutil.rmtree(path)
            else:
                path.unlink()
