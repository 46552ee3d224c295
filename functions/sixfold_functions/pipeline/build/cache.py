"""Keeps folders between the builds of an action.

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
from sixfold.process import Process
from sixfold_functions.git.client import GitError, GitRepositories
from sixfold_functions.pipeline.build import folders
from sixfold_functions.pipeline.build.logs import BuildLog
from sixfold_functions.pipeline.model import Work

BYTES_MAX = 4 << 30
"""Maximum size of one cache."""
ALL_BYTES_MAX = 16 << 30
ALL_MAX = 500
"""Beyond this total size or number, the caches that were not used for the longest time are deleted."""
_SIZE = "size"


class Cache:
    """The cache of one build. `paths` are relative to `folder`. A failure is logged, and does not fail the build."""

    def __init__(
        self, process: Process, work: Work, image: str, folder: Path, paths: Sequence[str], log: BuildLog
    ) -> None:
        self._process = process
        self._work = work
        self._folder = folder
        self._paths = paths
        self._log = log
        self._repositories = GitRepositories(process.data_dir)
        origin, repository, default = work.origin, "", ""
        if origin:
            with contextlib.suppress(GitError):
                repository = self._repositories.id_of(origin.repository)
                default = f"refs/heads/{self._repositories.default_branch(origin.repository)}"
        own = origin.ref if origin else ""
        if origin and origin.pull_request:
            own = f"pull request {origin.pull_request}"
        elif work.lane not in ("", own):  # another source has started the execution
            own = f"{own} for {work.lane}"
        action = (work.pipeline, str(work.in_file), repository, work.stage, work.action.name, image)
        self._entries = {
            scope: folders.caches(process.data_dir) / _digest(*action, scope) for scope in (own, default or own)
        }
        """The cache folders to try, by ref. The build's own ref comes first."""

    async def restore(self) -> None:
        """Copies the cached paths into the build's folder. Skips paths that already exist in the checked-out commit."""
        for scope, entry in self._entries.items():
            entry.parent.mkdir(mode=0o700, exist_ok=True)
            async with _lock(entry).held(self._process.clock):
                if (entry / _SIZE).exists():
                    try:
                        count = await folders.in_thread(self._restore, entry)
                    except (OSError, subprocess.CalledProcessError) as error:
                        self._log.line(f"the cache was not restored completely: {error}")
                    else:
                        self._log.line(
                            f"restored {count} of {len(self._paths)} cached paths of {scope or 'this action'}"
                        )
                    return
        self._log.line("there is no cache yet")

    def _restore(self, entry: Path) -> int:
        os.utime(entry)
        count = 0
        for path in self._paths:
            kept, target = entry / _digest(path), folders.within(self._folder, self._folder / path)
            if target and os.path.lexists(kept) and not os.path.lexists(target):
                target.parent.mkdir(parents=True, exist_ok=True)
                subprocess.run(["cp", "-a", "--", kept, target], check=True, capture_output=True)
                count += 1
        return count

    async def store(self) -> None:
        """Moves the files and folders to be cached from the build's folder into the cache.

        The build's processes must have ended.
        """
        if not await self._is_on_its_ref():
            self._log.line("the cache is not stored, because this commit is not on its branch")
            return
        entry = next(iter(self._entries.values()))
        async with _lock(entry).held(self._process.clock):
            try:
                self._log.line(await folders.in_thread(self._store, entry))
            except (OSError, subprocess.CalledProcessError) as error:
                self._log.line(f"the cache is not stored: {error}")
                await folders.in_thread(folders.remove, entry)
        await folders.in_thread(_evict, entry.parent)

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
        inside = {path: folders.within(self._folder, self._folder / path) for path in self._paths}
        found = {path: each for path, each in inside.items() if each and each != self._folder and each.exists()}
        if found:  # a folder that cannot be read would count as empty
            subprocess.run(["chmod", "-R", "u+rX", "--", *found.values()], check=True, capture_output=True)
        size = sum(
            folders.size_of(each, BYTES_MAX) if each.is_dir() else each.stat().st_size for each in found.values()
        )
        if size > BYTES_MAX:
            return f"the cache is not stored: expected at most {BYTES_MAX >> 20} MiB, found more; cache fewer paths"
        (entry / _SIZE).unlink(missing_ok=True)  # without this file, a cache counts as incomplete
        folders.remove(entry)
        entry.mkdir(mode=0o700)
        for path in sorted(found):
            # Skip a path that was already moved with its parent folder, or that now goes through a link.
            if folders.within(self._folder, found[path]) == found[path] and found[path].exists():
                # Between file systems, `shutil.move` would fill sparse files and copy each hard link.
                subprocess.run(["mv", "--", found[path], entry / _digest(path)], check=True, capture_output=True)
        folders.write(entry / _SIZE, b"%d" % size)
        return f"stored {size / (1 << 20):.1f} MiB in the cache"


def _evict(parent: Path) -> None:
    total = 0
    for count, (_, entry) in enumerate(folders.newest_first(parent), 1):
        complete = True
        try:
            total += int((entry / _SIZE).read_bytes())
        except FileNotFoundError:
            complete = False
        if count > ALL_MAX or total > ALL_BYTES_MAX or not complete:
            lock = _lock(entry)
            with contextlib.suppress(LockHeldError):
                lock.acquire()
                (entry / _SIZE).unlink(missing_ok=True)
                folders.remove(entry)
            lock.release()


def _lock(entry: Path) -> FileLock:
    # Lock files are never deleted, so caches share 256 of them.
    return FileLock(entry.with_name(f"{entry.name[:2]}.lock"))


def _digest(*parts: str) -> str:
    return hashlib.sha256("\0".join(parts).encode(errors="replace")).hexdigest()[:32]
