"""Keeps directories between the builds of an action.

Each branch, tag and pull request has a cache of its own. A ref without a cache starts with a copy of the default
branch's cache. So only the default branch can pass files to other refs. Only successful builds store a cache.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import subprocess
from collections.abc import Sequence
from pathlib import Path

from sixfold.files.lock import FileLock, LockHeldError
from sixfold.files.private_files import PrivateFileError
from sixfold.files.state_file import StateFile
from sixfold.process import Process
from sixfold_functions.git.client import GitError, GitRepositories
from sixfold_functions.pipeline.build import directories
from sixfold_functions.pipeline.build.logs import BuildLog
from sixfold_functions.pipeline.model import Work
from sixfold_functions.shared.programs import disk_usage, sandbox

BYTES_MAX = 4 << 30
"""Maximum size of one cache."""
TOTAL_BYTES_MAX = 16 << 30
CACHES_MAX = 500
"""Beyond this total size or number, the caches that were not used for the longest time are deleted."""
_SIZE = "size"
SIZE_FILE = StateFile(f"pipeline/caches/*/{_SIZE}", int, on_damage="recreate")
"""A cache without a valid size is deleted."""


class Cache:
    """The cache of one build. `paths` are relative to `directory`. A failure is logged, and does not fail the build."""

    def __init__(
        self, process: Process, work: Work, image: str, directory: Path, paths: Sequence[str], log: BuildLog
    ) -> None:
        self._process = process
        self._work = work
        self._directory = directory
        self._paths = paths
        self._log = log
        self._repositories = GitRepositories(process.data_dir)
        origin = work.origin
        repository = ""
        default = ""
        if origin:
            with contextlib.suppress(GitError):
                repository = self._repositories.get_id(origin.repository)
                default = f"refs/heads/{self._repositories.read_default_branch(origin.repository)}"
        own_scope = origin.ref if origin else ""
        if origin and origin.pull_request:
            own_scope = f"pull request {origin.pull_request}"
        elif work.concurrency_group not in ("", own_scope):  # another source has started the execution
            own_scope = f"{own_scope} for {work.concurrency_group}"
        action = (
            work.pipeline_id,
            str(work.incarnation),
            str(work.in_file),
            repository,
            work.stage,
            work.action.name,
            image,
        )
        self._entries = {
            scope: directories.get_cache_directory(process.data_dir) / _compute_digest(*action, scope)
            for scope in (own_scope, default or own_scope)
        }
        """The cache directories to try, by ref. The build's own ref comes first."""

    async def restore(self) -> None:
        """Copies the cached paths into the build's directory. Skips paths that already exist in the checked-out commit."""
        for scope, entry in self._entries.items():
            entry.parent.mkdir(mode=0o700, exist_ok=True)
            async with _get_lock(entry).hold(self._process.clock):
                if (entry / _SIZE).exists():
                    try:
                        count = await directories.run_in_thread(self._restore, entry)
                    except (OSError, PrivateFileError, subprocess.SubprocessError) as error:
                        self._log.write_line(f"the cache was not restored completely: {error}")
                    else:
                        self._log.write_line(
                            f"restored {count} of {len(self._paths)} cached paths of {scope or 'this action'}"
                        )
                    return
        self._log.write_line("there is no cache yet")

    def _restore(self, entry: Path) -> int:
        os.utime(entry)
        count = 0
        for path in self._paths:
            cached = entry / _compute_digest(path)
            target = directories.resolve_within(self._directory, self._directory / path)
            if target and os.path.lexists(cached) and not os.path.lexists(target):
                target.parent.mkdir(parents=True, exist_ok=True)
                directories.run_file_command("cp", "-a", "--", cached, target)
                count += 1
        return count

    async def store(self) -> None:
        """Moves the files and directories to be cached from the build's directory into the cache.

        The build's processes must have ended.
        """
        if not await self._is_on_its_ref():
            self._log.write_line("the cache is not stored, because this commit is not on its branch")
            return
        entry = next(iter(self._entries.values()))
        async with _get_lock(entry).hold(self._process.clock):
            try:
                self._log.write_line(await directories.run_in_thread(self._store, entry))
            except (OSError, PrivateFileError, subprocess.SubprocessError) as error:
                self._log.write_line(f"the cache is not stored: {error}")
                await directories.run_in_thread(sandbox.remove_directory, entry)
        await directories.run_in_thread(_evict, entry.parent)

    async def _is_on_its_ref(self) -> bool:
        """Returns whether the built commit is in the history of the build's branch or tag.

        Builds of other commits must not write to the cache of that branch or tag.
        """
        origin = self._work.origin
        if origin is None or origin.pull_request or not origin.ref:
            return True
        try:
            await self._repositories.run(
                origin.repository, "merge-base", "--is-ancestor", "--", origin.commit, origin.ref
            )
        except GitError:
            return False
        return True

    def _store(self, entry: Path) -> str:
        resolved_paths = {
            path: directories.resolve_within(self._directory, self._directory / path) for path in self._paths
        }
        sources = {
            path: source
            for path, source in resolved_paths.items()
            if source and source != self._directory and source.exists()
        }
        if sources:  # a directory that cannot be read would count as empty
            directories.run_file_command("chmod", "-R", "u+rX", "--", *sources.values())
        size = sum(
            disk_usage.measure_size(source, BYTES_MAX) if source.is_dir() else source.stat().st_size
            for source in sources.values()
        )
        if size > BYTES_MAX:
            return f"the cache is not stored: expected at most {BYTES_MAX >> 20} MiB, found more; cache fewer paths"
        (entry / _SIZE).unlink(missing_ok=True)  # without this file, a cache counts as incomplete
        sandbox.remove_directory(entry)
        entry.mkdir(mode=0o700)
        for path in sorted(sources):
            # Skip a path that was already moved with its parent directory, or that now goes through a link.
            if directories.resolve_within(self._directory, sources[path]) == sources[path] and sources[path].exists():
                # Between file systems, `shutil.move` would fill sparse files and copy each hard link.
                directories.run_file_command("mv", "--", sources[path], entry / _compute_digest(path))
        SIZE_FILE.write(entry / _SIZE, size)
        return f"stored {size / (1 << 20):.1f} MiB in the cache"


def _evict(parent: Path) -> None:
    total = 0
    for count, (_, entry) in enumerate(directories.list_newest_first(parent), 1):
        size = SIZE_FILE.read(entry / _SIZE)
        total += size or 0
        if count > CACHES_MAX or total > TOTAL_BYTES_MAX or size is None:
            lock = _get_lock(entry)
            with contextlib.suppress(LockHeldError):
                lock.acquire()
                (entry / _SIZE).unlink(missing_ok=True)
                sandbox.remove_directory(entry)
            lock.release()


def _get_lock(entry: Path) -> FileLock:
    # Lock files are never deleted, so caches share 256 of them.
    return FileLock(entry.with_name(f"{entry.name[:2]}.lock"))


def _compute_digest(*parts: str) -> str:
    return hashlib.sha256("\0".join(parts).encode(errors="replace")).hexdigest()[:32]
