"""Creates, reads, renames and deletes repositories directly in the data directory, without a server."""

from __future__ import annotations

import asyncio
import bisect
import contextlib
import errno
import functools
import heapq
import itertools
import json
import os
import secrets
import shutil
import socket
import tempfile
import uuid
from collections.abc import AsyncIterator, Iterable, Iterator
from pathlib import Path
from typing import NamedTuple
from urllib.parse import urlsplit

import msgspec
from dulwich.errors import PackedRefsException
from dulwich.refs import DiskRefsContainer, Ref, check_ref_format

from sixfold import errors
from sixfold.clock_guard import ClockGuard
from sixfold.files import private_files, system_file
from sixfold.files.state_file import DamagedFileError, StateFile
from sixfold.machine import clock as clocks
from sixfold.machine import platform
from sixfold.network.tls import settings as tls_settings
from sixfold_events.unique_ids import RepositoryId
from sixfold_functions.git.settings import GitSettings, parse_ssh_address
from sixfold_functions.git.storage import command, directory_lock, reflog
from sixfold_functions.git.storage.command import git, git_bytes
from sixfold_functions.git.storage.errors import (
    FileNotInCommitError,
    GitError,
    RepositoryBusyError,
    RepositoryExistsError,
    RepositoryNameError,
    RepositoryNotFoundError,
    RevisionNotFoundError,
    TooLargeError,
)
from sixfold_functions.git.storage.lfs import LfsStore
from sixfold_functions.git.storage.object_database import DIRECTORY, OID, Commit, ObjectDatabase
from sixfold_functions.git.storage.working_copy import Checkout, MayRead
from sixfold_functions.shared.stores import content_store

CHANGED_PATHS_BYTES_MAX = 1 << 20
"""Maximum size of the list of changed paths; enough for about 20,000."""
_HEADS = "refs/heads/"
_SYMBOLIC = "ref: "
_SYMBOLIC_DEPTH_MAX = 5
"""As in git."""
_PART_BYTES_MAX = 250
"""Maximum length of a part of a ref's name. It is a file name, to which git adds `.lock`."""
EMPTY_TREE = "4b825dc642cb6eb9a060e54bf8d69288fbee4904"
"""Git knows this tree in every repository."""
PUBLISHED_FILE = "sixfold/published.json"
REPOSITORY_FIX = "restore the repository from a backup, or push it again from a clone into a new repository"
HEAD_FIX = "write the line `ref: refs/heads/BRANCH` into it, with the default branch"
REPOSITORY_ID = StateFile(
    "git/*.git/sixfold/id",
    str,
    on_damage="refuse",
    fix="restore it from a backup, or delete it and published.json for a new id without protections and pull requests",
)


class CommitInfo(msgspec.Struct, frozen=True, kw_only=True):
    """A summary of a commit, for lists of commits."""

    commit: str
    author: str
    authored_at_ms: int
    subject: str
    parents: list[str]


class GitRepositories:
    """The repositories of a data directory. Each is stored in `git/<name>.git`."""

    def __init__(self, data_dir: Path, settings: GitSettings | None = None) -> None:
        self.directory = data_dir.absolute() / "git"
        self.settings = settings or GitSettings()
        self.clock_guard = ClockGuard(data_dir, clocks.SystemClock(), is_read_only=True)
        """Tells the age of files. It has the system's clock, which dates them."""
        self.lfs = LfsStore(content_store.get_store(data_dir), lambda path: self.get_id(path.stem))

    def path(self, name: str) -> Path:
        """Returns the directory of a repository. Raises RepositoryNameError or RepositoryNotFoundError."""
        path = self._get_path(name)
        if not (path / "HEAD").is_file():
            if (path / "sixfold" / "id").exists() and not (path / "HEAD").exists():
                raise DamagedFileError(path / "HEAD", "it is missing", HEAD_FIX)
            raise _not_found_error(name)
        return path

    def _get_path(self, name: str) -> Path:
        problem = reflog.check_name(name)
        if problem:
            raise RepositoryNameError(problem)
        return self.directory / f"{name}.git"

    def names(self) -> list[str]:
        """Returns the names of all repositories, sorted."""
        return sorted(path.parent.name.removesuffix(".git") for path in self.directory.glob("[!.]*.git/HEAD"))

    async def create(
        self, name: str, *, branch: str = "main", fast_forward_only: bool = False, repository_id: str = ""
    ) -> Path:
        """Creates an empty repository atomically and returns its directory. Raises RepositoryExistsError.

        With `fast_forward_only`, the repository rejects pushes that delete a branch or rewrite its history.
        """
        target = self._get_path(name)
        exists_error = self._exists_error(name)
        if await asyncio.to_thread(target.exists):
            raise exists_error
        self.directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        partial = Path(tempfile.mkdtemp(prefix=".creating-", dir=self.directory))
        try:
            # The defaults of git 3 are SHA-256 and reftable, which has no reflog files. Older versions lack the option
            # for the format of refs, and ignore the variable.
            options = ("--quiet", "--bare", f"--initial-branch={branch}", "--template=", "--object-format=sha1")
            await git("init", *options, str(partial), extra={"GIT_DEFAULT_REF_FORMAT": "files"})
            values = command.build_configuration(target, self.settings)
            # The server passes all settings with each call. These are also stored for people who run git in the directory.
            stored_config = {
                key: value for key, value in values.items() if key.startswith(("core.log", "core.fsync", "gc."))
            }
            if fast_forward_only:
                stored_config |= {"receive.denyNonFastForwards": "true", "receive.denyDeletes": "true"}
            try:
                await asyncio.to_thread(_finish, partial, target, stored_config, repository_id)
            except OSError:
                if await asyncio.to_thread(target.exists):
                    raise exists_error from None
                raise
            await asyncio.to_thread(platform.sync_path, self.directory)
        finally:
            shutil.rmtree(partial, ignore_errors=True)
        return target

    def _exists_error(self, name: str) -> RepositoryExistsError:
        return RepositoryExistsError(
            f"repository '{name}' already exists in {self.directory}; push to it, or choose another name"
        )

    def get_id(self, name: str) -> RepositoryId:
        """Returns the UUID of a repository. A rename keeps it; a new repository with the same name has another one.

        Raises DamagedFileError.
        """
        path = self.path(name)
        file = path / "sixfold" / "id"
        repository_id = REPOSITORY_ID.read(file)
        if repository_id is not None:
            return RepositoryId(repository_id)
        if (path / PUBLISHED_FILE).exists() and not file.exists():
            raise DamagedFileError(file, "it is missing", REPOSITORY_ID.fix)
        try:
            return RepositoryId(_assign_id(path))  # a user has copied a bare repository into the data directory
        except FileNotFoundError:
            raise _not_found_error(name) from None

    def find_name(self, repository_id: RepositoryId, last_name: str) -> str:
        """Returns the current name of a repository; empty if it was deleted. `last_name` is tried first.

        Raises DamagedFileError if it may be a repository whose id is damaged.
        """
        if self._has_id(last_name, repository_id):
            return last_name
        names: list[str] = []
        damage: DamagedFileError | None = None
        while names != (current_names := self.names()):  # a rename during the search changes the list
            names = current_names
            for name in names:
                try:
                    if self._has_id(name, repository_id):
                        return name
                except DamagedFileError as error:
                    damage = error
        if damage is not None:
            raise damage
        return ""

    def _has_id(self, name: str, repository_id: RepositoryId) -> bool:
        try:
            return self.get_id(name) == repository_id
        except GitError:
            return False

    @contextlib.asynccontextmanager
    async def lock_for_writing(self, name: str, *, exclusive: bool = False) -> AsyncIterator[Path]:
        """Yields the directory of a repository, and keeps others from renaming, pruning or deleting it.

        Writers do not wait for each other, unless one is `exclusive`. Raises RepositoryBusyError.
        """
        path = self.path(name)
        timeout_s = self.settings.wait_timeout_s
        async with directory_lock.try_lock(path, exclusive=exclusive, timeout_s=timeout_s) as locked:
            if not locked:
                self.path(name)
                raise RepositoryBusyError(
                    f"repository '{name}' has been busy for {timeout_s:.0f} s with pushes; try again later"
                )
            yield path

    async def rename(self, old: str, new: str) -> None:
        """Waits for running pushes, then renames a repository atomically.

        Raises RepositoryExistsError or RepositoryBusyError.
        """
        target = self._get_path(new)
        async with self.lock_for_writing(old, exclusive=True) as path:
            if await asyncio.to_thread(target.exists):
                raise self._exists_error(new)
            try:
                await asyncio.to_thread(path.rename, target)
            except OSError:
                if await asyncio.to_thread(target.exists):
                    raise self._exists_error(new) from None
                raise
            await asyncio.to_thread(platform.sync_path, self.directory)

    async def delete(self, name: str) -> None:
        """Waits for running pushes, then deletes a repository atomically. Raises RepositoryBusyError."""
        async with self.lock_for_writing(name, exclusive=True) as path:
            # First, so that no crash leaves its LFS objects forever. They stay for as long as the repository exists.
            with contextlib.suppress(errors.SixfoldError):  # a repository with a damaged id can be deleted too
                await asyncio.to_thread(self.lfs.objects.mark_deleted, self.lfs.get_owner(path))
            await asyncio.to_thread(path.rename, self.directory / f".deleted-{secrets.token_hex(8)}")
            await asyncio.to_thread(platform.sync_path, self.directory)
        await asyncio.to_thread(self.remove_deleted)

    def remove_deleted(self) -> None:
        """Removes the files of deleted repositories, also those that a crash has left."""
        for path in self.directory.glob(".deleted-*"):
            shutil.rmtree(path, ignore_errors=True)

    def read_default_branch(self, name: str) -> str:
        """Returns the short name of the branch that a clone checks out, even if that branch does not exist yet."""
        return (self.path(name) / "HEAD").read_text(errors="replace").strip().removeprefix(f"ref: {_HEADS}")

    async def set_default_branch(self, name: str, branch: str) -> None:
        """Makes an existing branch the default branch, durably. Raises RevisionNotFoundError."""
        ref = _HEADS + branch.removeprefix(_HEADS)
        async with self.lock_for_writing(name) as path:
            if self.read_ref(name, ref) is None:
                raise RevisionNotFoundError(
                    f"repository '{name}' has no branch {branch!r}; list its branches with `sixfold git list`"
                )
            content = f"ref: {ref}\n".encode(errors="surrogateescape")
            await asyncio.to_thread(private_files.replace, path / "HEAD", content)

    async def adopt_default_branch(self, name: str) -> None:
        """If the default branch does not exist, chooses one that does: `main`, `master`, or the first by name."""
        if self.read_ref(name, _HEADS + self.read_default_branch(name)) is None:
            branches = await asyncio.to_thread(list, self.iter_short_names(name, _HEADS))
            if branches:
                await self.set_default_branch(name, min(branches, key=lambda branch: branch not in ("main", "master")))

    def read_ref(self, name: str, ref: str) -> str | None:
        """Returns the id that a ref such as `refs/heads/main` points to; None if there is no such ref."""
        return read_refs(self.path(name), [ref]).get(ref)

    async def list_changed_paths(self, name: str, old: str, new: str) -> list[str] | None:
        """Returns the paths of the files that differ between two commits; None if there are too many.

        `old` and `new` are commit ids; an id of only zeros stands for a commit without files. A renamed file is listed
        with its old and its new path. Raises GitCommandError.
        """
        trees = [EMPTY_TREE if commit == reflog.NO_COMMIT else _require_commit_id(commit) for commit in (old, new)]
        args = ("diff-tree", "-r", "-z", "--name-only", "--no-renames", *trees)
        try:
            listing = await self.run(name, *args, bytes_max=CHANGED_PATHS_BYTES_MAX)
        except TooLargeError:
            return None
        return listing.decode(errors="replace").split("\0")[:-1]

    async def run(self, name: str, *arguments: str, stdin: bytes = b"", bytes_max: int | None = None) -> bytes:
        """Runs a git command in the repository `name`, with the server's settings, and returns its output.

        Raises GitCommandError, and TooLargeError if the output is larger than `bytes_max`.
        """
        path = self.path(name)
        environment = command.build_serving_environment(path, self.settings)
        args = ("--no-replace-objects", f"--git-dir={path}", *arguments)
        return await git_bytes(*args, extra=environment, stdin=stdin, bytes_max=bytes_max)

    def list_refs(self, name: str) -> dict[str, str]:
        """Returns all refs except HEAD, with the ids that they point to. Raises DamagedFileError."""
        return read_refs(self.path(name), self.list_ref_names(name))

    def list_ref_names(self, name: str) -> list[str]:
        """Returns the names of all refs except HEAD, also of damaged ones."""
        return list(_iter_ref_names(self.path(name), "refs/"))

    def iter_short_names(self, name: str, prefix: str, after: str = "") -> Iterator[str]:
        """Yields the sorted names of the refs in `prefix`, such as `refs/heads/`, without it. Starts behind `after`."""
        for ref in _iter_ref_names(self.path(name), prefix, after):
            yield ref.removeprefix(prefix)

    def resolve(self, name: str, revision: str) -> str:
        """Returns the commit id of a branch, tag, full ref, `HEAD`, or full or short id. Raises RevisionNotFoundError."""
        with self.open_objects(name) as objects:
            return _resolve_commit(objects, name, revision).oid

    def log(self, name: str, revision: str = "HEAD", *, entries_max: int = 50) -> list[CommitInfo]:
        """Returns the newest commits reachable from `revision`, newest first. Empty for an empty repository."""
        with self.open_objects(name) as objects:
            if revision == "HEAD" and not self.list_refs(name):
                return []
            commits = _walk_newest_first(objects, _resolve_commit(objects, name, revision))
            return [_to_commit_info(commit) for commit in itertools.islice(commits, entries_max)]

    def file(self, name: str, commit: str, path: str, *, bytes_max: int = 1 << 20) -> bytes:
        """Returns the content of a file at a commit.

        Raises FileNotInCommitError, or TooLargeError if the file is larger than `bytes_max`.
        """
        with self.open_objects(name) as objects:
            location = f"{path!r} at {commit[:12]} of repository '{name}'"
            try:
                entry = objects.entry(_resolve_commit(objects, name, commit).tree, path)
                content = entry and objects.read_blob(entry.oid, bytes_max)
            except TooLargeError as error:
                raise TooLargeError(f"{location} is too large: {error}") from None
            if entry and entry.mode == DIRECTORY:
                raise FileNotInCommitError(f"{location} is a directory; expected a file")
            if content is None:
                raise FileNotInCommitError(f"there is no {location}")
            return content

    @contextlib.contextmanager
    def open_objects(self, name: str, pushed: Path | None = None) -> Iterator[ObjectDatabase]:
        """Opens the git object database of the repository `name`, for use by one thread. Raises RepositoryNotFoundError.

        `pushed` is the quarantine directory of a running push, whose objects can then be read too.
        """
        path = self.path(name)
        environment = command.build_serving_environment(path, self.settings)
        # With a pushed replace ref, git would return another object than the requested one.
        environment |= {"GIT_DIR": str(path), "GIT_NO_REPLACE_OBJECTS": "1"}
        if pushed is not None:  # quoted, because a colon would separate two paths
            environment["GIT_ALTERNATE_OBJECT_DIRECTORIES"] = json.dumps(str(pushed), ensure_ascii=False)
        with contextlib.ExitStack() as cleanup:
            yield ObjectDatabase(path, environment, cleanup, self.lfs, functools.partial(follow_ref, path))

    async def checkout(
        self, name: str, commit: str, target: Path, *, shared: bool = True, submodules: MayRead | None = None
    ) -> list[str]:
        """Creates the working copy `target` at `commit`, with a detached HEAD and with the content of its LFS files.

        `target` must not exist. The commit need not be on a branch. With `shared`, the working copy uses the
        repository's object store instead of its own copy.

        With `submodules`, the submodules on this server are checked out too, recursively. `submodules` is called for
        each one, and returns whether its repository may be read. Returns the paths of the submodules that stay empty:
        those on other servers, or all if `submodules` is None.

        Raises GitCommandError, LfsObjectError, SubmoduleError, and TooLargeError before too much is written.
        """
        urls = self._list_own_urls() if submodules else []
        checkout = Checkout(self.path, self.settings, self.lfs, shared=shared, may_read=submodules, own_urls=urls)
        return await checkout.create(name, _require_commit_id(commit), target)

    def _list_own_urls(self) -> list[str]:
        """Returns the URLs of the gateway and of the SSH server, under each host name of this machine."""
        gateway_url = system_file.read_gateway_url(self.directory.parent)
        urls = [gateway_url] if gateway_url else []
        with contextlib.suppress(errors.UsageError):
            urls.append(f"ssh://127.0.0.1:{parse_ssh_address(os.environ)[1]}")
        names = [socket.gethostname(), *tls_settings.parse_names(os.environ)]
        host_urls = [f"{parts.scheme}://{name}:{parts.port}" for parts in map(urlsplit, urls) for name in names]
        public_urls = filter(None, [tls_settings.get_public_url()])
        return [*urls, *host_urls, *public_urls, *(f"https://{name}" for name in names)]


def is_ref_name(ref: str) -> bool:
    """Returns whether git accepts `ref` as the full name of a ref. Only such a name may become part of a path.

    It must also be UTF-8. Git does not require that, but events do.
    """
    is_utf8 = ref.encode(errors="replace").decode() == ref
    is_short = max(map(len, ref.encode(errors="replace").split(b"/"))) <= _PART_BYTES_MAX
    return ref.startswith("refs/") and is_utf8 and is_short and check_ref_format(_encode_ref(ref))


def read_refs(path: Path, refs: Iterable[str]) -> dict[str, str]:
    """Maps each ref in `refs` to its object id in the repository at `path`, without running git.

    Omits missing refs. Raises DamagedFileError if a ref exists but cannot be read.
    """
    values = {ref: _read_ref_value(path, ref) for ref in filter(is_ref_name, refs)}
    return {ref: value for ref, value in values.items() if value and not value.startswith(_SYMBOLIC)}


def follow_ref(path: Path, ref: str) -> str:
    """Returns the id of a full ref or `HEAD`, through symbolic refs; empty if there is none. Raises DamagedFileError."""
    for _ in range(_SYMBOLIC_DEPTH_MAX):
        value = _read_ref_value(path, ref) if ref == "HEAD" or is_ref_name(ref) else ""
        if not value.startswith(_SYMBOLIC):
            return value
        ref = value.removeprefix(_SYMBOLIC)
    return ""


def _read_ref_value(path: Path, ref: str) -> str:
    # The loose ref first: `git pack-refs` writes the packed one before it deletes the loose one.
    return _read_loose_ref(path, ref) or _read_packed_refs(path).oids.get(ref, "")


def _iter_ref_names(path: Path, prefix: str, after: str = "") -> Iterator[str]:
    start = prefix + after
    loose = sorted(ref for ref in list_loose_ref_names(path, prefix) if ref > start)
    names = _read_packed_refs(path).names
    following = (names[index] for index in range(bisect.bisect_right(names, start), len(names)))
    packed = itertools.takewhile(lambda ref: ref.startswith(prefix), following)
    return (ref for ref, _ in itertools.groupby(heapq.merge(loose, packed)))


def list_loose_ref_names(path: Path, prefix: str = "refs/") -> list[str]:
    """Returns the names of the refs in the directory `prefix` that have a file of their own."""
    refs = (f"{directory.relative_to(path)}/{file}" for directory, _, files in (path / prefix).walk() for file in files)
    return [ref for ref in refs if check_ref_format(_encode_ref(ref))]


def _read_loose_ref(path: Path, ref: str) -> str | None:
    """Returns the content of a ref's own file. dulwich would treat an empty or unreadable file as a missing one."""
    try:
        content = (path / ref).read_bytes().decode(errors="replace").strip()
    except FileNotFoundError, IsADirectoryError, NotADirectoryError:
        return None
    except OSError as error:
        if error.errno == errno.ENAMETOOLONG:
            return None
        raise
    if not (OID.fullmatch(content) or content.startswith("ref: refs/")):
        raise damaged_ref_error(path, ref, f"expected an object id, found {content[:50]!r}")
    return content


class _PackedRefs(NamedTuple):
    oids: dict[str, str]
    names: list[str]
    """Sorted."""


def _read_packed_refs(path: Path) -> _PackedRefs:
    file = path / "packed-refs"
    try:
        status = file.stat()
    except FileNotFoundError:
        return _PackedRefs({}, [])
    if not status.st_size:  # git always writes a header
        raise DamagedFileError(file, "it is empty", REPOSITORY_FIX)
    return _parse_packed_refs(file, (status.st_ino, status.st_size, status.st_ctime_ns))


@functools.lru_cache(maxsize=16)
def _parse_packed_refs(file: Path, _version: tuple[int, ...]) -> _PackedRefs:
    """Parses each version of the file once. Git notices a new version by the same attributes."""
    try:
        packed = DiskRefsContainer(os.fsencode(file.parent)).get_packed_refs()
    except PackedRefsException as error:
        raise DamagedFileError(file, str(error), REPOSITORY_FIX) from error
    oids = {ref.decode(errors="surrogateescape"): oid.decode() for ref, oid in packed.items()}
    return _PackedRefs(oids, sorted(oids))


def require_deleted(path: Path, ref: str) -> None:
    """Raises DamagedFileError unless git has deleted `ref`, which existed and is missing now.

    Git deletes the reflog before the ref. So a ref that has only a reflog was lost.
    """
    if (path / "logs" / ref).is_file():
        raise damaged_ref_error(path, ref, "it is missing, also in packed-refs, but its reflog exists")


def damaged_ref_error(path: Path, ref: str, reason: str) -> DamagedFileError:
    """Creates the error for a damaged ref of the repository at `path`."""
    fix = f"write the right commit id into it: usually the second word of the last line of {path / 'logs' / ref}"
    return DamagedFileError(path / ref, reason, fix)


def _encode_ref(ref: str) -> Ref:
    return Ref(ref.encode(errors="surrogateescape"))


def _not_found_error(name: str) -> RepositoryNotFoundError:
    return RepositoryNotFoundError(f"repository '{name}' does not exist; create it with: sixfold git create {name}")


def _require_commit_id(commit: str) -> str:
    if not OID.fullmatch(commit):
        raise RevisionNotFoundError(f"{commit[:80]!r} is not a commit id; expected 40 hexadecimal digits")
    return commit


def _assign_id(path: Path, repository_id: str = "") -> str:
    (path / "sixfold").mkdir(mode=0o700, exist_ok=True)
    return REPOSITORY_ID.create(path / "sixfold" / "id", repository_id or str(uuid.uuid4()))


def _finish(partial: Path, target: Path, values: dict[str, str], repository_id: str) -> None:
    with (partial / "config").open("a") as file:
        for key, value in values.items():
            section, _, name = key.rpartition(".")
            file.write(f"[{section}]\n\t{name} = {value}\n")
    _assign_id(partial, repository_id)
    for name in ("HEAD", "config"):  # `git init` does not sync them
        platform.sync_path(partial / name)
    platform.sync_path(partial)
    partial.rename(target)


def _resolve_commit(objects: ObjectDatabase, name: str, revision: str) -> Commit:
    commit = objects.resolve(revision)
    if commit is None:
        raise RevisionNotFoundError(
            f"repository '{name}' has no commit, branch or tag {revision!r}; list its refs with `sixfold git list --json`"
        )
    return commit


def _walk_newest_first(objects: ObjectDatabase, start: Commit) -> Iterator[Commit]:
    """Yields a commit and its ancestors. dulwich's own walker fails on an old commit whose date it cannot read."""
    heap = [(0, 0, start)]
    visited_ids = {start.oid}
    while heap:
        commit = heapq.heappop(heap)[2]
        yield commit
        for oid in commit.parents:
            if oid not in visited_ids and (parent := objects.commit(oid)):
                visited_ids.add(oid)
                heapq.heappush(heap, (-parent.committer.time_s, len(visited_ids), parent))


def _to_commit_info(commit: Commit) -> CommitInfo:
    return CommitInfo(
        commit=commit.oid,
        author=f"{commit.author.name} <{commit.author.email}>",
        authored_at_ms=commit.author.time_s * 1000,
        subject=commit.message.strip().partition("\n")[0],
        parents=commit.parents,
    )
