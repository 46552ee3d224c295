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
from sixfold_functions.git.storage import command, directory_lock, lfs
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
"""Maximum number of files and directories in a working copy with its submodules."""
SUBMODULES_MAX = 100
SUBMODULE_DEPTH_MAX = 5
_GITMODULES_BYTES_MAX = 1 << 20
_LINE_BYTES_MAX = 1 << 16
"""Maximum length of a line that git prints about one file. Linux allows paths of 4 KiB."""
_CONVERSIONS = ("ident", "eol", "working-tree-encoding")
"""The attributes that make a file larger than its blob. No filter and no `core.autocrlf` is configured."""
_ENCODED_BYTES_MAX = 4
"""The size of a byte of UTF-8 in the largest encoding, UTF-32."""
_READ_BYTES = 1 << 20
_REPOSITORY_PATH = re.compile(r"/(?:git|v1/repos)/([^/]+)")
_SAFE_ENVIRONMENT = command.to_environment(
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


@dataclass
class _BlobCounts:
    """What determines the size of a file after git's conversions. Source: gitattributes(5)."""

    size_bytes: int
    ident_bytes: int = 0
    """What the attribute `ident` can add: each `$Id$` gets the blob's id."""
    lines: int = 0

    def estimate_growth(self, attributes: set[bytes]) -> int:
        """Returns an upper bound for the bytes that these attributes add."""
        size_bytes = self.size_bytes
        if b"ident" in attributes:
            size_bytes += self.ident_bytes
        if b"eol" in attributes:
            size_bytes += self.lines
        if b"working-tree-encoding" in attributes:
            size_bytes = (size_bytes + 1) * _ENCODED_BYTES_MAX
        return size_bytes - self.size_bytes


def _scan_blobs(target: Path, oids: set[bytes]) -> dict[bytes, _BlobCounts]:
    """Reads blobs in parts, and returns their counts by id. Raises GitCommandError."""
    argv = ["git", "-C", str(target), "cat-file", "--batch"]
    environment = command.build_base_environment(**_SAFE_ENVIRONMENT)
    counts_by_oid = {}
    with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=environment) as child:
        assert child.stdin is not None
        assert child.stdout is not None
        for oid in oids:
            child.stdin.write(oid + b"\n")
            child.stdin.flush()
            size = child.stdout.readline().rpartition(b" ")[2].strip()
            if not size.isdigit():
                raise GitCommandError(f"git cannot read the object {oid.decode()}; run `sixfold doctor`")
            counts = counts_by_oid[oid] = _BlobCounts(int(size))
            tail = b""
            for offset in range(0, counts.size_bytes, _READ_BYTES):
                part = child.stdout.read(min(_READ_BYTES, counts.size_bytes - offset))
                counts.lines += part.count(b"\n")
                counts.ident_bytes += (tail + part).count(b"$Id") * len(b":  " + oid)
                tail = part[-2:]
            child.stdout.readline()
    return counts_by_oid


class Checkout:
    """Creates one working copy of a repository. The limits count the copy and all its submodules together."""

    def __init__(
        self,
        get_path: Callable[[str], Path],
        settings: GitSettings,
        store: lfs.LfsStore,
        *,
        shared: bool,
        may_read: MayRead | None,
        own_urls: Sequence[str],
    ) -> None:
        self._get_path = get_path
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
        source = self._get_path(name)
        contents = await asyncio.to_thread(self._measure, source, commit)
        await self._clone(source, commit, target)
        for directory in ("hooks", "info"):  # scripts expect them; git's template would also copy a dozen samples
            (target / ".git" / directory).mkdir(exist_ok=True)
        if contents.attributes:
            await self._measure_conversions(commit, target)
        await _run_git_in(target, "checkout", "--quiet", "--detach", commit)
        if contents.attributes:
            await self._fill_lfs_files(name, source, target)
        return await self._check_out_submodules(name, target, depth + 1) if contents.submodules else []

    def _measure(self, repository: Path, commit: str) -> _Contents:
        """Raises TooLargeError if the files of `commit` exceed the limits.

        Directories count as well: a few tree objects that refer to each other repeatedly can expand to billions of
        directories.
        """
        argv = ["git", "--no-replace-objects", f"--git-dir={repository}", "ls-tree", "-r", "-t", "--long", commit]
        environment = command.build_serving_environment(repository, self._settings)
        contents = _Contents()
        with subprocess.Popen(argv, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, env=environment) as child:
            assert child.stdout is not None
            try:
                for line in iter(functools.partial(child.stdout.readline, _LINE_BYTES_MAX), b""):
                    size = line.split(maxsplit=4)[3]
                    self._bytes_left -= int(size) if size.isdigit() else 0
                    self._files_left -= 1
                    if self._bytes_left < 0 or self._files_left < 0 or not line.endswith(b"\n"):
                        raise _too_large_error(f"commit {commit[:12]}")
                    contents.attributes |= b".gitattributes" in line
                    contents.submodules |= line.startswith(b"160000")
            finally:
                child.kill()
        return contents

    async def _measure_conversions(self, commit: str, target: Path) -> None:
        """Raises TooLargeError if the files exceed the limit after the conversions that their attributes request."""
        await _run_git_in(target, "read-tree", commit)
        index = (await _run_git_in(target, "ls-files", "-z", "--stage")).split(b"\0")[:-1]
        oids = {entry.partition(b"\t")[2]: entry.split()[1] for entry in index if entry.startswith(b"100")}
        paths = b"".join(path + b"\0" for path in oids)
        listing = await _run_git_in(target, "check-attr", "-z", "--stdin", "--cached", *_CONVERSIONS, stdin=paths)
        (target / ".git" / "index").unlink()  # with an index, the checkout would take the files for deleted ones
        fields = listing.split(b"\0")[:-1]
        attributes: dict[bytes, set[bytes]] = {}
        for path, name, value in zip(fields[::3], fields[1::3], fields[2::3], strict=True):
            if value not in (b"unspecified", b"unset", b"lf"):
                attributes.setdefault(path, set()).add(name)
        if attributes:
            counts = await asyncio.to_thread(_scan_blobs, target, {oids[path] for path in attributes})
            self._bytes_left -= sum(counts[oids[path]].estimate_growth(names) for path, names in attributes.items())
        if self._bytes_left < 0:
            raise _too_large_error(f"commit {commit[:12]}, after the conversions in its .gitattributes,")

    async def _clone(self, source: Path, commit: str, target: Path) -> None:
        clone = functools.partial(
            git_bytes, "clone", "--quiet", "--no-checkout", "--template=", extra=_SAFE_ENVIRONMENT
        )
        if self._shared:
            await clone("--shared", str(source), str(target))
            return
        # Copying the files is fastest. It can miss objects during a repack, and fails if a push moves its files.
        async with directory_lock.try_lock(source / "objects", exclusive=False, timeout_s=0) as is_locked:
            if is_locked:
                with contextlib.suppress(GitCommandError):
                    await clone("--no-hardlinks", str(source), str(target))
                    return
        await asyncio.to_thread(shutil.rmtree, target, ignore_errors=True)
        await clone("--no-local", str(source), str(target))
        await _run_git_in(target, "fetch", "--quiet", "origin", commit)

    async def _fill_lfs_files(self, name: str, source: Path, target: Path) -> None:
        filled_paths = []
        for path in (await _run_git_in(target, "ls-files", "-z", "--", ":(attr:filter=lfs)")).split(b"\0")[:-1]:
            file = target / os.fsdecode(path)
            pointer, mode = await asyncio.to_thread(_read_pointer, file)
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
                raise _too_large_error(f"the working copy of '{name}' with its LFS files")
            await self._store.objects.save(self._store.get_owner(source), oid, file)
            await asyncio.to_thread(file.chmod, mode)
            filled_paths.append(path + b"\0")
        if filled_paths:  # otherwise git without git-lfs shows these files as changed
            await _run_git_in(
                target, "update-index", "--assume-unchanged", "-z", "--stdin", stdin=b"".join(filled_paths)
            )

    async def _check_out_submodules(self, name: str, target: Path, depth: int) -> list[str]:
        urls = await _read_submodule_urls(target) if self._may_read else {}
        empty_paths = []
        for entry in (await _run_git_in(target, "ls-files", "-z", "--stage")).split(b"\0"):
            if not entry.startswith(b"160000"):
                continue
            fields, _, path = os.fsdecode(entry).partition("\t")
            repository = parse_submodule_url(urls.get(path, ""), name, self._own_urls)
            if repository is None:
                empty_paths.append(path)
                continue
            try:
                nested_paths = await self._check_out_submodule(repository, fields.split()[1], target, path, depth)
            except GitError as error:
                raise SubmoduleError(f"submodule {path!r} of '{name}': {error}") from None
            empty_paths += [f"{path}/{nested_path}" for nested_path in nested_paths]
        return empty_paths

    async def _check_out_submodule(self, name: str, commit: str, parent: Path, path: str, depth: int) -> list[str]:
        assert self._may_read is not None
        self._submodules_left -= 1
        if self._submodules_left < 0 or depth > SUBMODULE_DEPTH_MAX:
            raise SubmoduleError(
                f"expected at most {SUBMODULES_MAX} submodules in {SUBMODULE_DEPTH_MAX} levels, found more; use fewer"
            )
        if not await self._may_read(name):
            raise SubmoduleError(f"repository '{name}' may not be read; allow codecommit:GitPull for it in a policy")
        if not await asyncio.to_thread(_is_inside, parent, path):
            raise SubmoduleError("expected a directory of the working copy, found a link; move the submodule")
        return await self.create(name, commit, parent / path, depth)


def parse_submodule_url(url: str, parent: str, own_urls: Sequence[str]) -> str | None:
    """Returns the name of the repository that a submodule's `url` refers to; None if it is not on this server.

    `parent` is the repository that contains the submodule. `own_urls` are the URLs of this server.
    """
    if url.startswith(("./", "../")):
        path = posixpath.normpath(f"/git/{parent}/{url}")
    else:
        try:
            path = urlsplit(url).path.rstrip("/") if _parse_origin(url) in map(_parse_origin, own_urls) else ""
        except ValueError:
            return None
    match = _REPOSITORY_PATH.fullmatch(path)
    return match[1].removesuffix(".git") if match else None


def _parse_origin(url: str) -> tuple[str, str | None, int | None]:
    parts = urlsplit(url)
    return parts.scheme, "127.0.0.1" if parts.hostname == "localhost" else parts.hostname, parts.port


async def _read_submodule_urls(target: Path) -> dict[str, str]:
    """Returns the URLs in `.gitmodules` by the paths of their submodules."""
    if not await asyncio.to_thread(os.path.lexists, target / ".gitmodules"):
        return {}
    args = ("config", "-z", "--no-includes", "--blob", "HEAD:.gitmodules", "--list")
    listing = os.fsdecode(await _run_git_in(target, *args, bytes_max=_GITMODULES_BYTES_MAX))
    values = dict(entry.partition("\n")[::2] for entry in listing.split("\0"))
    return {
        path: values.get(key.removesuffix("path") + "url", "")
        for key, path in values.items()
        if key.startswith("submodule.") and key.endswith(".path")
    }


async def _run_git_in(target: Path, *arguments: str, stdin: bytes = b"", bytes_max: int | None = None) -> bytes:
    return await git_bytes("-C", str(target), *arguments, extra=_SAFE_ENVIRONMENT, stdin=stdin, bytes_max=bytes_max)


def _read_pointer(file: Path) -> tuple[tuple[str, int] | None, int]:
    """Returns the LFS pointer in a file, if it is one, and the file's mode. Does not follow a link."""
    file_stat = file.lstat()
    is_small = stat.S_ISREG(file_stat.st_mode) and file_stat.st_size < lfs.POINTER_BYTES_MAX
    return lfs.parse_pointer(file.read_bytes()) if is_small else None, stat.S_IMODE(file_stat.st_mode)


def _is_inside(directory: Path, path: str) -> bool:
    return (directory / path).resolve() == directory.resolve() / path


def _too_large_error(subject: str) -> TooLargeError:
    return TooLargeError(
        f"{subject} has more than {WORKING_COPY_FILES_MAX} files or {WORKING_COPY_BYTES_MAX} bytes, or too long paths; "
        "push fewer or smaller files"
    )
