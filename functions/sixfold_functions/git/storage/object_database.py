"""Reads and compares the objects of a repository, and adds new ones with the checks and the durability of a push.

All calls block, so async code runs them in a thread. An object's size is checked before its content is read, because a
push of a few kilobytes can unpack to gigabytes.

New objects wait in memory, or in a quarantine directory if git makes them. `store` packs them, has
`git index-pack --strict` check and sync the pack, and only then moves it into the repository. So nothing is left of a
rejected or abandoned change.

Sources: git's `gitformat-pack`, and "Quarantine environment" in `git-receive-pack`.
"""

from __future__ import annotations

import contextlib
import hashlib
import re
import struct
import subprocess
import tempfile
import threading
import zlib
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from pathlib import Path
from typing import NamedTuple

from dulwich.objects import parse_tree

from sixfold.machine import platform
from sixfold_functions.git.storage import directory_lock
from sixfold_functions.git.storage.errors import AmbiguousRevisionError, GitCommandError, GitError, TooLargeError
from sixfold_functions.git.storage.lfs import LfsStore

OID = re.compile(r"[0-9a-f]{40}")
OBJECT_BYTES_MAX = 8 << 20
"""Maximum size of a commit, tag or tree object that is read. A tree with 200,000 entries has about 8 MiB."""
FILE = 0o100644
EXECUTABLE = 0o100755
SYMLINK = 0o120000
DIRECTORY = 0o40000
SUBMODULE = 0o160000
TIMEOUT_S = 60.0
"""Timeout of a git command. Clients of AWS's APIs wait for 60 s."""
OUTPUT_BYTES_MAX = 32 << 20
"""Maximum output of a git command, and maximum size of a file that a merge makes."""
MEMORY_BYTES_MAX = 2 << 30
"""Maximum heap of a git process, on Linux. A few small trees can describe billions of files."""
_SHORT_ID = re.compile(r"[0-9a-f]{7,39}")
_DATE_DIGITS_MAX = 11
"""Git accepts dates after the year 9999, but `datetime` does not."""
_PERSON = re.compile(r"(.*?) ?<([^>]*)> ?(.*)")
_PACK_TYPES = {"commit": 1, "tree": 2, "blob": 3}


class UnsafeObjectError(GitError):
    """A new git object fails git's integrity checks (fsck). Git would also reject this object in a push."""


class TreeEntry(NamedTuple):
    """An entry of a tree: a file, a link, a directory or a submodule."""

    mode: int
    oid: str


class Person(NamedTuple):
    """The author or committer of a commit."""

    name: str
    email: str
    date: str
    """Unix seconds and time zone, for example `1700000000 +0100`."""

    @property
    def time_s(self) -> int:
        """The Unix seconds of `date`; 0 if it is not valid."""
        seconds = self.date.partition(" ")[0]
        return int(seconds) if seconds.isascii() and seconds.isdigit() and len(seconds) <= _DATE_DIGITS_MAX else 0


class Commit(NamedTuple):
    """A commit."""

    oid: str
    tree: str
    parents: list[str]
    author: Person
    committer: Person
    message: str
    extra_headers: str
    """Other headers, for example a signature."""


class ObjectDatabase:
    """The objects of a repository, including new ones that are not stored yet."""

    def __init__(
        self,
        path: Path,
        environment: Mapping[str, str],
        cleanup: contextlib.ExitStack,
        lfs: LfsStore,
        follow_ref: Callable[[str], str],
    ) -> None:
        self.path = path
        self.lfs = lfs
        self._follow_ref = follow_ref
        self._environment = dict(environment)
        self._cleanup = cleanup
        self._reader: subprocess.Popen[bytes] | None = None
        self._quarantine: Path | None = None
        self._added: dict[str, tuple[str, bytes]] = {}

    # Git's processes.

    def _start(
        self, arguments: Iterable[str], stdin: object, stderr: object, extra: Mapping[str, str] | None = None
    ) -> subprocess.Popen[bytes]:
        environment = {**self._environment, **(extra or {})}
        child: subprocess.Popen[bytes] = subprocess.Popen(  # type: ignore[call-overload]
            ["git", *arguments], stdin=stdin, stdout=subprocess.PIPE, stderr=stderr, env=environment
        )
        self._cleanup.enter_context(child)
        self._cleanup.callback(child.kill)
        with contextlib.suppress(OSError):  # it has ended, or its limit is lower already
            platform.limit_memory(child.pid, MEMORY_BYTES_MAX)
        return child

    def git(
        self, *arguments: str, stdin: bytes = b"", codes: Collection[int] = (0,), extra: Mapping[str, str] | None = None
    ) -> tuple[int, bytes]:
        """Runs git with `stdin` as its input and the variables `extra`. Returns git's exit code and output.

        Raises GitCommandError unless the exit code is in `codes`. Raises TooLargeError if git exceeds this module's
        limit for time, output or memory.
        """
        with tempfile.TemporaryFile() as source, tempfile.TemporaryFile() as stderr_file:
            source.write(stdin)
            source.seek(0)
            child = self._start(arguments, source, stderr_file, extra)
            assert child.stdout is not None
            timeout = threading.Timer(TIMEOUT_S, child.kill)
            timeout.start()
            try:
                with child.stdout:
                    output = child.stdout.read(OUTPUT_BYTES_MAX + 1)
                code = child.wait()
            finally:
                timeout.cancel()
            stderr_file.seek(0)
            stderr = stderr_file.read(2000).decode(errors="replace").strip()
            if len(output) > OUTPUT_BYTES_MAX or code < 0 or stderr.startswith("fatal: Out of memory"):
                raise TooLargeError(
                    f"git needed more than {TIMEOUT_S:.0f} s, {OUTPUT_BYTES_MAX >> 20} MiB of output or "
                    f"{MEMORY_BYTES_MAX >> 30} GiB of memory; do this in a clone"
                )
            if code not in codes:
                raise GitCommandError(f"git failed with exit code {code}: {stderr}")
            return code, output

    def quarantine(self) -> Path:
        """Makes git write new objects to a temporary directory from now on, and returns the directory."""
        if self._quarantine is None:
            # If a crash leaves this directory behind, maintenance finds it by its prefix and removes it.
            directory = tempfile.TemporaryDirectory(prefix="tmp_objdir-api-", dir=self.path / "objects")
            self._quarantine = Path(self._cleanup.enter_context(directory))
            (self._quarantine / "pack").mkdir()
            (self._quarantine / "info").mkdir()
            (self._quarantine / "info" / "alternates").write_text("..\n")
            self._environment["GIT_OBJECT_DIRECTORY"] = str(self._quarantine)
            self._reader = None
        return self._quarantine

    # Reading.

    def _read(self, name: str, bytes_max: int) -> tuple[str, str, bytes] | None:
        """Returns the id, type and content of the git object `name`; None if it is not found.

        Raises TooLargeError, without reading the content, if the object is larger than `bytes_max`.
        """
        if name in self._added:
            return name, *self._added[name]
        if self._reader is None:
            self._reader = self._start(("cat-file", "--batch"), subprocess.PIPE, subprocess.DEVNULL)
        reader = self._reader
        assert reader.stdin is not None
        assert reader.stdout is not None
        reader.stdin.write(name.encode() + b"\n")
        reader.stdin.flush()
        head = reader.stdout.readline().decode().split()
        if len(head) == 2:  # the name, and "missing" or "ambiguous"
            return None
        size = int(head[2]) if head else 0
        if size > bytes_max:
            reader.kill()
            self._reader = None
            raise TooLargeError(f"{head[1]} {head[0][:12]} has {size} bytes; expected at most {bytes_max}")
        content = reader.stdout.read(size + 1)
        if len(content) <= size:
            raise GitCommandError(f"git cat-file exited while it read {name}; check the machine's memory")
        return head[0], head[1], content[:-1]

    def _read_content(self, oid: str, kind: str, bytes_max: int = OBJECT_BYTES_MAX) -> bytes | None:
        raw_object = self._read(oid, bytes_max) if OID.fullmatch(oid) else None
        return raw_object[2] if raw_object and raw_object[1] == kind else None

    def read_blob(self, oid: str, bytes_max: int) -> bytes | None:
        """Returns the content of the blob with the id `oid`; None if there is no such blob.

        Raises TooLargeError if it is larger than `bytes_max`.
        """
        return self._read_content(oid, "blob", bytes_max)

    def read_tree(self, oid: str) -> dict[str, TreeEntry]:
        """Returns the entries of the Git tree with the object id `oid`, by name. An empty id gives an empty dict."""
        content = self._read_content(oid, "tree") if oid else b""
        if content is None:
            raise GitCommandError(f"{self.path} lacks the tree {oid}; check it with git fsck")
        return {
            name.decode(errors="surrogateescape"): TreeEntry(_normalize_mode(mode), oid_bytes.decode())
            for name, mode, oid_bytes in parse_tree(content, 20)
        }

    def entry(self, tree: str, path: str) -> TreeEntry | None:
        """Returns the entry at a path in a tree, or None. The empty path is the tree itself."""
        entry: TreeEntry | None = TreeEntry(DIRECTORY, tree)
        for name in path.split("/") if path else ():
            entry = self.read_tree(entry.oid).get(name) if entry and entry.mode == DIRECTORY else None
        return entry

    def commit(self, oid: str) -> Commit | None:
        """Returns the commit with a full id, or None."""
        content = self._read_content(oid, "commit")
        return None if content is None else _parse_commit(oid, content)

    def resolve(self, revision: str) -> Commit | None:
        """Returns the commit of an id, a branch, a tag, a full ref, `HEAD` or a short id; or None.

        A commit id or a full ref is never looked up as a branch name, because any pusher could create such a branch.
        Raises AmbiguousRevisionError.
        """
        is_full = revision == "HEAD" or revision.startswith("refs/") or OID.fullmatch(revision)
        refs = (revision,) if is_full else (f"refs/heads/{revision}", f"refs/tags/{revision}")
        targets = ((ref, self._follow_ref(ref)) for ref in refs)
        ref, oid = next(((ref, oid) for ref, oid in targets if oid), ("", revision))
        oid = self._expand_short_id(revision, ref) or oid
        if not OID.fullmatch(oid):  # git would evaluate it as an expression
            return None
        raw_object = self._read(f"{oid}^{{commit}}", OBJECT_BYTES_MAX)
        return raw_object and _parse_commit(raw_object[0], raw_object[2])

    def _expand_short_id(self, digits: str, ref: str) -> str:
        """Returns the id of the commit that starts with `digits`; empty if there is none, or if they are no short id.

        `ref` is the branch or tag with the name `digits`, if there is one. Git itself would prefer it, but any pusher
        could create it. So this raises AmbiguousRevisionError if the digits have several meanings.
        """
        if not _SHORT_ID.fullmatch(digits):
            return ""
        _, oids = self.git("rev-parse", f"--disambiguate={digits}")
        _, listing = self.git("cat-file", "--batch-check=%(objecttype) %(objectname)", stdin=oids)
        commits = [line.removeprefix("commit ") for line in listing.decode().splitlines() if line.startswith("commit ")]
        meanings = [*filter(None, [ref]), *commits]
        if len(meanings) > 1:
            raise AmbiguousRevisionError(f"{digits!r} is ambiguous; write one of: {', '.join(meanings[:10])}")
        return commits[0] if commits else ""

    # Writing.

    def _add(self, kind: str, content: bytes) -> str:
        oid = hashlib.sha1(f"{kind} {len(content)}\0".encode() + content, usedforsecurity=False).hexdigest()
        self._added[oid] = kind, content
        return oid

    def add_blob(self, content: bytes) -> str:
        """Adds a blob and returns its id."""
        return self._add("blob", content)

    def add_tree(self, entries: Mapping[str, TreeEntry]) -> str:
        """Adds a tree and returns its id."""
        named_entries = [(name.encode(errors="surrogateescape"), entry) for name, entry in entries.items()]
        named_entries.sort(key=lambda pair: pair[0] + (b"/" if pair[1].mode == DIRECTORY else b""))
        return self._add(
            "tree",
            b"".join(b"%o %s\0%s" % (entry.mode, name, bytes.fromhex(entry.oid)) for name, entry in named_entries),
        )

    def add_commit(self, tree: str, parents: Iterable[str], author: Person, committer: Person, message: str) -> str:
        """Adds a commit and returns its id. The caller has checked that no person has a line break, `<` or `>`."""
        lines = [f"tree {tree}", *(f"parent {parent}" for parent in parents)]
        for role, person in (("author", author), ("committer", committer)):
            lines.append(f"{role} {person.name} <{person.email}> {person.date}")
        return self._add("commit", "\n".join([*lines, "", message]).encode(errors="replace"))

    def store(self, check: Callable[[Path], None]) -> None:
        """Checks the new objects and makes them durable in the repository. Raises UnsafeObjectError.

        `check` gets the quarantine directory with their pack. If it raises an error, nothing is stored.
        """
        directory = self.quarantine()
        for loose in directory.glob("??/*"):
            if raw_object := self._read(loose.parent.name + loose.name, OUTPUT_BYTES_MAX):
                self._added[raw_object[0]] = raw_object[1:]
        packs = self.path / "objects" / "pack"
        # Git checks that all objects exist to which the new ones refer. None of them may be pruned after that.
        with directory_lock.hold_shared(self.path):
            try:
                self.git("index-pack", "--stdin", "--strict", stdin=_pack(self._added.values()))
            except GitCommandError as error:
                if "fsck error" in str(error):
                    raise UnsafeObjectError(str(error).partition(": ")[2].partition("\n")[0]) from None
                raise
            check(directory)
            for file in sorted((directory / "pack").iterdir(), key=lambda path: path.suffix == ".idx"):
                file.rename(packs / file.name)  # the index last, because git finds a pack by it
        platform.sync_path(packs)
        self._added.clear()


def _normalize_mode(mode: int) -> int:
    """Converts a file mode to one of git's standard modes. Old trees can have other modes, such as 100664."""
    kind = mode & 0o170000
    if kind != 0o100000:
        return kind
    return EXECUTABLE if mode & 0o100 else FILE


def _parse_commit(oid: str, content: bytes) -> Commit:
    """Parses a commit. Unlike dulwich, it accepts the malformed dates that old histories have."""
    head, _, message = content.decode(errors="replace").partition("\n\n")
    fields: dict[str, list[str]] = {"tree": [], "parent": [], "author": [], "committer": []}
    extra_headers: list[str] = []
    for line in head.split("\n"):
        name, _, value = line.partition(" ")
        if name in fields and not extra_headers:
            fields[name].append(value)
        else:
            extra_headers.append(line)
    people = [_PERSON.fullmatch("".join(fields[role][:1])) for role in ("author", "committer")]
    author, committer = (Person(*match.groups()) if match else Person("", "", "") for match in people)
    return Commit(oid, fields["tree"][0], fields["parent"], author, committer, message, "\n".join(extra_headers))


def _pack(objects: Collection[tuple[str, bytes]]) -> bytes:
    pack = bytearray(struct.pack(">4sII", b"PACK", 2, len(objects)))
    for kind, content in objects:
        byte = _PACK_TYPES[kind] << 4 | len(content) & 0x0F
        rest = len(content) >> 4
        while rest:
            pack.append(byte | 0x80)
            byte, rest = rest & 0x7F, rest >> 7
        pack.append(byte)
        pack += zlib.compress(content)
    return bytes(pack) + hashlib.sha1(pack, usedforsecurity=False).digest()


# Changing files in a tree.

GITKEEP = ".gitkeep"
"""The empty file that keeps a directory, since git has no empty directories."""
DEPTH_MAX = 200
"""Maximum number of directories in a path that is changed."""

_Directory = dict[str, "TreeEntry | _Directory"]


class PathConflictError(GitError):
    """A file cannot be written, because another entry is in the way. `mode` is the mode of that entry."""

    def __init__(self, path: str, mode: int) -> None:
        super().__init__(f"{path} is {'a directory' if mode == DIRECTORY else 'not a directory'}; choose another path")
        self.mode = mode


class TreeEditor:
    """Edits a git tree: adds, changes and removes files. Reads only the directories on the changed paths."""

    def __init__(self, objects: ObjectDatabase, tree: str) -> None:
        """Starts from the git tree with the id `tree`. An empty id means a tree without files."""
        self._objects = objects
        self._root: _Directory = dict(objects.read_tree(tree))

    def _walk(self, path: str) -> tuple[list[_Directory], list[str]]:
        """Returns the existing directories on `path`, starting with the root, and the parts of `path`."""
        directories = [self._root]
        names = path.split("/")
        if len(names) > DEPTH_MAX:
            raise TooLargeError(f"a path has {len(names)} parts; the limit is {DEPTH_MAX}; use a clone")
        for name in names[:-1]:
            inner = directories[-1].get(name)
            if isinstance(inner, TreeEntry) and inner.mode == DIRECTORY:
                inner = directories[-1][name] = dict(self._objects.read_tree(inner.oid))
            if not isinstance(inner, dict):
                break
            directories.append(inner)
        return directories, names

    def file(self, path: str) -> TreeEntry | None:
        """Returns the file, link or submodule at a path; None for a directory or nothing."""
        directories, names = self._walk(path)
        entry = directories[-1].get(names[-1]) if len(directories) == len(names) else None
        return entry if isinstance(entry, TreeEntry) and entry.mode != DIRECTORY else None

    def put(self, path: str, entry: TreeEntry) -> None:
        """Adds or replaces a file. Raises PathConflictError."""
        directories, names = self._walk(path)
        directory = directories[-1]
        rest = names[len(directories) - 1 :]
        if (existing := directory.get(rest[0])) is not None:
            mode = existing.mode if isinstance(existing, TreeEntry) else DIRECTORY
            if len(rest) > 1 or mode == DIRECTORY:
                raise PathConflictError("/".join(names[: len(directories)]), mode)
        for name in rest[:-1]:
            inner: _Directory = {}
            directory[name] = inner
            directory = inner
        directory[rest[-1]] = entry

    def delete(self, path: str, *, keep_directory: bool = False) -> None:
        """Removes the file or directory at `path`. Also removes directories that become empty, unless `keep_directory` is set."""
        directories, names = self._walk(path)
        if len(directories) < len(names):
            return
        for directory, name in reversed(list(zip(directories, names, strict=True))):
            directory.pop(name, None)
            if keep_directory and not directory and directory is not self._root:
                directory[GITKEEP] = TreeEntry(FILE, self._objects.add_blob(b""))
            if directory:
                break

    def write(self) -> str:
        """Adds the changed git trees to the object database, and returns the id of the root tree."""
        return self._write_node(self._root).oid

    def _write_node(self, node: TreeEntry | _Directory) -> TreeEntry:
        if isinstance(node, TreeEntry):
            return node
        return TreeEntry(
            DIRECTORY, self._objects.add_tree({name: self._write_node(child) for name, child in node.items()})
        )


# Comparing trees and files with git, and the commits that changed a file.

_HUNK_HEADER = re.compile(rb"@@ -(\d+)(?:,(\d+))? \+(\d+)(?:,(\d+))? @@")


class FileChange(NamedTuple):
    """A file that differs between two git trees. `before` is None if it was added, and `after` if it was deleted."""

    path: str
    before: TreeEntry | None
    after: TreeEntry | None


class Hunk(NamedTuple):
    """A part of a unified diff. The ranges count lines from 0."""

    before: range
    after: range
    lines: list[bytes]
    """Each starts with a space, `+` or `-`, and has no line end."""


def is_binary(content: bytes) -> bool:
    """Returns whether git treats a file as binary."""
    return b"\0" in content[:8000]


def diff_trees(objects: ObjectDatabase, before: str, after: str) -> list[FileChange]:
    """Returns the files that differ between two trees."""
    _, output = objects.git("diff-tree", "-r", "-z", "--no-renames", before, after)
    fields = output.decode(errors="replace").split("\0")
    changes = []
    for head, path in zip(fields[:-1:2], fields[1::2], strict=True):
        mode_before, mode_after, oid_before, oid_after, _ = head.removeprefix(":").split()
        sides = (TreeEntry(int(mode_before, 8), oid_before), TreeEntry(int(mode_after, 8), oid_after))
        changes.append(FileChange(path, *(side if side.mode else None for side in sides)))
    return changes


@contextlib.contextmanager
def as_files(*contents: bytes) -> Iterator[list[str]]:
    """Yields the paths of temporary files with `contents`."""
    with tempfile.TemporaryDirectory(prefix="sixfold-diff-") as directory:
        paths = [Path(directory, str(index)) for index in range(len(contents))]
        for path, content in zip(paths, contents, strict=True):
            path.write_bytes(content)
        yield [str(path) for path in paths]


def diff_lines(objects: ObjectDatabase, before: bytes, after: bytes, *options: str) -> list[Hunk]:
    """Returns the hunks of `git diff` with `options` for two texts."""
    with as_files(before, after) as paths:
        _, output = objects.git("diff", "--no-index", "--no-ext-diff", "--text", *options, "--", *paths, codes=(0, 1))
    hunks: list[Hunk] = []
    for line in output.split(b"\n"):
        if header := _HUNK_HEADER.match(line):
            hunks.append(Hunk(_parse_range(header[1], header[2]), _parse_range(header[3], header[4]), []))
        elif hunks and line[:1] in (b" ", b"+", b"-"):
            hunks[-1].lines.append(line)
    return hunks


def _parse_range(first: bytes, count: bytes | None) -> range:
    length = 1 if count is None else int(count)
    start = int(first) - 1 if length else int(first)  # an empty range names the line before it
    return range(start, start + length)


def list_file_history(objects: ObjectDatabase, commit: str, path: str, count: int) -> dict[str, list[str]]:
    """Returns the newest `count` commits that changed a path, starting at `commit`.

    The result maps the id of each commit to the ids of its children among these commits.
    """
    options = ("--parents", "--date-order", f"--max-count={count}")
    _, output = objects.git("--literal-pathspecs", "rev-list", *options, commit, "--", path)
    rows = [line.split() for line in output.decode().splitlines()]
    children: dict[str, list[str]] = {row[0]: [] for row in rows}
    for child, *parents in rows:
        for parent in parents:
            children.get(parent, []).append(child)
    return children
