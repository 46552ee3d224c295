"""Creates working copies, with the content of their LFS files and with the submodules that are on this server.

Git writes the files, because it handles unsafe paths, links and modes. Nothing here uses the network.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import os
import posixpath
import re
import shutil
import stat
import subprocess
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import urlsplit

from sixfold_functions.git.settings import GitSettings
from sixfold_functions.git.storage import command, folder_lock, lfs
from sixfold_functions.git.storage.command import git_bytes
from sixfold_functions.git.storage.errors import (
    GitCommandError,
    GitError,
    LfsObjectError,
    SubmoduleError,
    TooLargeError,
)

WORKING_COPY_BYTES_MAX = 8 << 30
"""Maximum size of a working copy with its submodules. A push of a few kilobytes can have files that fill the disk."""
WORKING_COPY_FILES_MAX = 1_000_000
"""Maximum number of files and folders in a working copy with its submodules."""
SUBMODULES_MAX = 100
SUBMODULE_DEPTH_MAX = 5
_GITMODULES_BYTES_MAX = 1 << 20
_LINE_BYTES_MAX = 1 << 16
"""Maximum length of a line that git prints about one file. Linux allows paths of 4 KiB."""
_REPOSITORY_PATH = re.compile(r"/(?:git|v1/repos)/([^/]+)")
_SAFE = command.as_environment(
    {
        "safe.directory": "*",
        "safe.bareRepository": "all",
        "core.hooksPath": os.devnull,
        "advice.detachedHead": "false",
        "gc.auto": "0",
        "maintenance.auto": "false",
    }
)

MayRead = Callable[[str], Awaitable[bool]]
"""Takes the name of a repository, and returns whether it may be read."""


@dataclass
class _Contents:
    """Whether a commit has `.gitattributes` files and submodules."""

    attributes: bool = False
    submodules: bool = False


class Checkout:
    """Creates one working copy of a repository. The limits count the copy and all its submodules together."""

    def __init__(
        self,
        path_of: Callable[[str], Path],
        settings: GitSettings,
        store: lfs.LfsStore,
        *,
        shared: bool,
        may_read: MayRead | None,
        own_urls: Sequence[str],
    ) -> None:
        self._path_of = path_of
        self._settings = settings
        self._store = store
        self._shared = shared
        self._may_read = may_read
        self._own_urls = own_urls
        self._bytes_left = WORKING_COPY_BYTES_MAX
        self._files_left = WORKING_COPY_FILES_MAX
        self._submodules_left = SUBMODULES_MAX

    async def create(self, name: str, commit: str, target: Path, depth: int = 0) -> list[str]:
        """Checks out `commit` of the repository `name` into `target`. Returns the paths of submodules left empty."""
        source = self._path_of(name)
        contents = await asyncio.to_thread(self._measure, source, commit)
        await self._clone(source, commit, target)
        for folder in ("hooks", "info"):  # scripts expect them; git's template would also copy a dozen samples
            (target / ".git" / folder).mkdir(exist_ok=True)
        await _git_in(target, "checkout", "--quiet", "--detach", commit)
        if contents.attributes:
            await self._fill_lfs_files(name, source, target)
        return await self._submodules(name, target, depth + 1) if contents.submodules else []

    def _measure(self, repository: Path, commit: str) -> _Contents:
        """Raises TooLargeError if the files of `commit` exceed the limits.

        Folders count as well: a few tree objects that refer to each other repeatedly can expand to billions of folders.
        """
        words = ["git", "--no-replace-objects", f"--git-dir={repository}", "ls-tree", "-r", "-t", "--long", commit]
        environment, contents = command.serving_environment(repository, self._settings), _Contents()
        with subprocess.Popen(words, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, env=environment) as child:
            assert child.stdout is not None
            try:
                for line in iter(functools.partial(child.stdout.readline, _LINE_BYTES_MAX), b""):
                    size = line.split(maxsplit=4)[3]
                    self._bytes_left -= int(size) if size.isdigit() else 0
                    self._files_left -= 1
                    if self._bytes_left < 0 or self._files_left < 0 or not line.endswith(b"\n"):
                        raise _too_large(f"commit {commit[:12]}")
                    contents.attributes |= b".gitattributes" in line
                    contents.submodules |= line.startswith(b"160000")
            finally:
                child.kill()
        return contents

    async def _clone(self, source: Path, commit: str, target: Path) -> None:
        clone = functools.partial(git_bytes, "clone", "--quiet", "--no-checkout", "--template=", extra=_SAFE)
        if self._shared:
            await clone("--shared", str(source), str(target))
            return
        # Copying the files is fastest. It can miss objects during a repack, and fails if a push moves its files.
        async with folder_lock.held(source / "objects", exclusive=False, timeout_s=0) as unchanging:
            if unchanging:
                with contextlib.suppress(GitCommandError):
                    await clone("--no-hardlinks", str(source), str(target))
                    return
        await asyncio.to_thread(shutil.rmtree, target, ignore_errors=True)
        await clone("--no-local", str(source), str(target))
        await _git_in(target, "fetch", "--quiet", "origin", commit)

    async def _fill_lfs_files(self, name: str, source: Path, target: Path) -> None:
        filled = []
        for path in (await _git_in(target, "ls-files", "-z", "--", ":(attr:filter=lfs)")).split(b"\0")[:-1]:
            file = target / os.fsdecode(path)
            pointer, mode = await asyncio.to_thread(_pointer_in, file)
            if pointer is None:
                continue
            oid, size_bytes = pointer
            if await self._store.size(source, oid) != size_bytes:
                raise LfsObjectError(
                    f"repository '{name}' lacks the LFS object {oid[:12]} of {os.fsdecode(path)!r}; "
                    "upload it with: git lfs push --all REMOTE"
                )
            self._bytes_left -= size_bytes
            if self._bytes_left < 0:
                raise _too_large(f"the working copy of '{name}' with its LFS files")
            await self._store.objects.save(oid, file)
            await asyncio.to_thread(file.chmod, mode)
            filled.append(path + b"\0")
        if filled:  # otherwise git without git-lfs shows these files as changed
            await _git_in(target, "update-index", "--assume-unchanged", "-z", "--stdin", stdin=b"".join(filled))

    async def _submodules(self, name: str, target: Path, depth: int) -> list[str]:
        urls = await _submodule_urls(target) if self._may_read else {}
        empty = []
        for entry in (await _git_in(target, "ls-files", "-z", "--stage")).split(b"\0"):
            if not entry.startswith(b"160000"):
                continue
            fields, _, path = os.fsdecode(entry).partition("\t")
            other = repository_of(urls.get(path, ""), name, self._own_urls)
            if other is None:
                empty.append(path)
                continue
            try:
                inner = await self._submodule(other, fields.split()[1], target, path, depth)
            except GitError as error:
                raise SubmoduleError(f"submodule {path!r} of '{name}': {error}") from None
            empty += [f"{path}/{each}" for each in inner]
        return empty

    async def _submodule(self, name: str, commit: str, parent: Path, path: str, depth: int) -> list[str]:
        assert self._may_read is not None
        self._submodules_left -= 1
        if self._submodules_left < 0 or depth > SUBMODULE_DEPTH_MAX:
            raise SubmoduleError(
                f"expected at most {SUBMODULES_MAX} submodules in {SUBMODULE_DEPTH_MAX} levels, found more; use fewer"
            )
        if not await self._may_read(name):
            raise SubmoduleError(f"repository '{name}' may not be read; allow codecommit:GitPull for it in a policy")
        if not await asyncio.to_thread(_is_inside, parent, path):
            raise SubmoduleError("expected a folder of the working copy, found a link; move the submodule")
        return await self.create(name, commit, parent / path, depth)


def repository_of(url: str, parent: str, own_urls: Sequence[str]) -> str | None:
    """Returns the name of the repository that a submodule's `url` refers to; None if it is not on this server.

    `parent` is the repository that contains the submodule. `own_urls` are the URLs of this server.
    """
    if url.startswith(("./", "../")):
        path = posixpath.normpath(f"/git/{parent}/{url}")
    else:
        try:
            path = urlsplit(url).path.rstrip("/") if _origin(url) in map(_origin, own_urls) else ""
        except ValueError:
            return None
    place = _REPOSITORY_PATH.fullmatch(path)
    return place[1].removesuffix(".git") if place else None


def _origin(url: str) -> tuple[str, str | None, int | None]:
    parts = urlsplit(url)
    return parts.scheme, "127.0.0.1" if parts.hostname == "localhost" else parts.hostname, parts.port


async def _submodule_urls(target: Path) -> dict[str, str]:
    """Returns the URLs in `.gitmodules` by the paths of their submodules."""
    if not await asyncio.to_thread(os.path.lexists, target / ".gitmodules"):
        return {}
    words = ("config", "-z", "--no-includes", "--blob", "HEAD:.gitmodules", "--list")
    listed = os.fsdecode(await _git_in(target, *words, bytes_max=_GITMODULES_BYTES_MAX))
    values = dict(entry.partition("\n")[::2] for entry in listed.split("\0"))
    return {
        path: values.get(key.removesuffix("path") + "url", "")
        for key, path in values.items()
        if key.startswith("submodule.") and key.endswith(".path")
    }


async def _git_in(target: Path, *arguments: str, stdin: bytes = b"", bytes_max: int | None = None) -> bytes:
    return await git_bytes("-C", str(target), *arguments, extra=_SAFE, stdin=stdin, bytes_max=bytes_max)


def _pointer_in(file: Path) -> tuple[tuple[str, int] | None, int]:
    """Returns the LFS pointer in a file, if it is one, and the file's mode. Does not follow a link."""
    found = file.lstat()
    small = stat.S_ISREG(found.st_mode) and found.st_size < lfs.POINTER_BYTES_MAX
    return lfs.pointer_of(file.read_bytes()) if small else None, stat.S_IMODE(found.st_mode)


def _is_inside(folder: Path, path: str) -> bool:
    return (folder / path).resolve() == folder.resolve() / path


def _too_large(what: str) -> TooLargeError:
    return TooLargeError(
        f"{what} has more than {WORKING_COPY_FILES_MAX} files or {WORKING_COPY_BYTES_MAX} bytes, or too long paths; "
        "push fewer or smaller files"
    )
