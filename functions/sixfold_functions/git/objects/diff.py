"""Compares trees and files with git, and lists the commits that changed a file."""

from __future__ import annotations

import contextlib
import re
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from sixfold_functions.git.objects.database import Entry, ObjectDatabase

EMPTY_TREE = "4b825dc642cb6eb9a060e54bf8d69288fbee4904"
"""Git knows this tree in every repository."""
_HEADER = re.compile(rb"@@ -(\d+)(?:,(\d+))? \+(\d+)(?:,(\d+))? @@")


class FileChange(NamedTuple):
    """A file that differs between two trees. It is None on the side that lacks it."""

    path: str
    before: Entry | None
    after: Entry | None


class Hunk(NamedTuple):
    """A part of a unified diff. The ranges count lines from 0."""

    before: range
    after: range
    lines: list[bytes]
    """Each starts with a space, `+` or `-`, and has no line end."""


def is_binary(content: bytes) -> bool:
    """Returns whether git treats a file as binary."""
    return b"\0" in content[:8000]


def files(objects: ObjectDatabase, before: str, after: str) -> list[FileChange]:
    """Returns the files that differ between two trees. An empty id is a tree without files."""
    _, output = objects.git("diff-tree", "-r", "-z", "--no-renames", before or EMPTY_TREE, after or EMPTY_TREE)
    fields = output.decode(errors="replace").split("\0")
    found = []
    for head, path in zip(fields[:-1:2], fields[1::2], strict=True):
        mode_before, mode_after, oid_before, oid_after, _ = head.removeprefix(":").split()
        sides = (Entry(int(mode_before, 8), oid_before), Entry(int(mode_after, 8), oid_after))
        found.append(FileChange(path, *(side if side.mode else None for side in sides)))
    return found


@contextlib.contextmanager
def as_files(*contents: bytes) -> Iterator[list[str]]:
    """Yields the paths of temporary files with `contents`."""
    with tempfile.TemporaryDirectory(prefix="sixfold-diff-") as folder:
        paths = [Path(folder, str(index)) for index in range(len(contents))]
        for path, content in zip(paths, contents, strict=True):
            path.write_bytes(content)
        yield [str(path) for path in paths]


def lines(objects: ObjectDatabase, before: bytes, after: bytes, *options: str) -> list[Hunk]:
    """Returns the hunks of `git diff` with `options` for two texts."""
    with as_files(before, after) as paths:
        _, output = objects.git("diff", "--no-index", "--no-ext-diff", "--text", *options, "--", *paths, codes=(0, 1))
    hunks: list[Hunk] = []
    for line in output.split(b"\n"):
        if header := _HEADER.match(line):
            hunks.append(Hunk(_range(header[1], header[2]), _range(header[3], header[4]), []))
        elif hunks and line[:1] in (b" ", b"+", b"-"):
            hunks[-1].lines.append(line)
    return hunks


def _range(first: bytes, count: bytes | None) -> range:
    length = 1 if count is None else int(count)
    start = int(first) - 1 if length else int(first)  # an empty range names the line before it
    return range(start, start + length)


def history(objects: ObjectDatabase, commit: str, path: str, count: int) -> dict[str, list[str]]:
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
