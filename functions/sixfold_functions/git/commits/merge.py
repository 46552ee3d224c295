"""Merges two commits with `git merge-tree`, describes the conflicts, and resolves them by taking one side.

All calls block. New git objects stay outside the repository ("in quarantine") until the caller stores them.
"""

from __future__ import annotations

import io
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from sixfold_functions.git import client
from sixfold_functions.git.storage import command, object_database
from sixfold_functions.git.storage.object_database import (
    DIRECTORY,
    EXECUTABLE,
    FILE,
    Commit,
    ObjectDatabase,
    TreeEditor,
    TreeEntry,
)

VERSION_MIN = (2, 38)
"""The oldest git version that can merge without a working copy."""
TEXT_BYTES_MAX = 6 << 20
"""Maximum size of a file whose conflicting lines are shown or resolved."""
CONFLICTS_MAX = 1000


class Conflict(NamedTuple):
    """A path that git could not merge, with its tree entries in the merge base, the destination and the source."""

    path: str
    base: TreeEntry | None
    destination: TreeEntry | None
    source: TreeEntry | None

    @property
    def sides(self) -> dict[str, TreeEntry | None]:
        """The tree entries at this path, under the keys `base`, `destination` and `source`."""
        return {"base": self.base, "destination": self.destination, "source": self.source}


class MergeHunk(NamedTuple):
    """A part of a text file that the source, the destination or both have changed since the merge base."""

    is_conflict: bool
    sides: dict[str, tuple[range, bytes]]
    """For each side: the line numbers (from 0) and the content."""


def find_base(objects: ObjectDatabase, destination: str, source: str) -> str:
    """Returns the newest commit that two commits share; empty if their histories are unrelated."""
    return objects.git("merge-base", destination, source, codes=(0, 1))[1].decode().strip()


def has_several_bases(objects: ObjectDatabase, destination: str, source: str) -> bool:
    """Returns whether two commits have more than one merge base.

    If so, a merge can change more than the diff against one base shows.
    """
    return len(objects.git("merge-base", "--all", destination, source, codes=(0, 1))[1].split()) > 1


class Merge:
    """The merge of `source` into `destination`. `conflicts` has the unresolved conflicts, by path."""

    def __init__(self, objects: ObjectDatabase, destination: Commit, source: Commit, *, by_line: bool) -> None:
        """Merges `source` into `destination`.

        Without `by_line`, a file that both sides changed is a conflict even if they changed different lines.
        """
        self._objects = objects
        self._by_line = by_line
        self.destination = destination
        self.source = source
        self.base = find_base(objects, destination.oid, source.oid)
        self.conflicts: dict[str, Conflict] = {}
        self._is_resolvable = bool(self.base)
        self._moved_aside: list[str] = []
        if self.base in ("", source.oid):
            tree = destination.tree
        else:
            tree = source.tree if self.base == destination.oid else self._merge_trees()
        self.tree = TreeEditor(objects, tree)
        for path in self._moved_aside:
            self.tree.delete(path)

    @property
    def is_clean(self) -> bool:
        """Whether the merge succeeded: no conflict is left, and the attribute `tree` has the complete result."""
        return self._is_resolvable and not self.conflicts

    def _merge_trees(self) -> str:
        if (version := command.version()) < VERSION_MIN:
            raise command.GitMissingError(
                f"a merge needs git {VERSION_MIN[0]}.{VERSION_MIN[1]} or later; the gateway has git {version[0]}."
                f"{version[1]}; install a newer one, or merge in a clone and push"
            )
        self._objects.quarantine()
        # The `binary` driver never merges contents. Detection of renamed directories is off, because git reports such a
        # conflict without entries that could resolve it.
        options = ("-c", f"merge.default={'text' if self._by_line else 'binary'}", "-c", "merge.directoryRenames=false")
        tips = (self.destination.oid, self.source.oid)
        code, output = self._objects.git(
            *options, "merge-tree", "--write-tree", "-z", "--no-messages", *tips, codes=(0, 1)
        )
        tree, *rows = filter(None, output.decode(errors="surrogateescape").split("\0"))
        stages: dict[str, dict[str, TreeEntry]] = {}
        for row in rows:
            head, _, path = row.partition("\t")
            mode, oid, stage = head.split()
            stages.setdefault(path, {})[stage] = TreeEntry(int(mode, 8), oid)
        if len(stages) > CONFLICTS_MAX:
            raise client.TooLargeError(f"{len(stages)} files conflict; the limit is {CONFLICTS_MAX}; merge in a clone")
        self.conflicts = {path: Conflict(path, *map(entries.get, "123")) for path, entries in stages.items()}
        # If a path has different types on the two sides (file, directory, link), git moves one to `<path>~<commit>`.
        self._moved_aside = [path for path in stages if path.rpartition("~")[2] in tips]
        for path in self._moved_aside:
            del self.conflicts[path]
            self.conflicts[path.rpartition("~")[0]] = self.get_sides_at(path.rpartition("~")[0])
        self._is_resolvable = code == 0 or bool(stages)
        return tree

    def get_sides_at(self, path: str) -> Conflict:
        """Returns the entries at `path` in the merge base, the destination and the source, even without a conflict."""
        commits = (self._objects.commit(self.base), self.destination, self.source)
        return Conflict(path, *(commit and self._objects.entry(commit.tree, path) for commit in commits))

    def resolve(self, path: str, entry: TreeEntry | None, *, keep_directory: bool = False) -> None:
        """Puts `entry` at `path` in the merged tree, which resolves a conflict there. Raises PathConflictError.

        If `entry` is None, the path is deleted.
        """
        was_conflict = self.conflicts.pop(path, None) is not None
        if entry is None:
            self.tree.delete(path, keep_directory=keep_directory)
        elif entry.mode != DIRECTORY or not was_conflict or self.tree.file(path):
            if was_conflict:
                self.tree.delete(path)
            self.tree.put(path, entry)
        # Otherwise the directory is there already, with its merged files.

    def accept(self, side: str) -> None:
        """Resolves all conflicts in favor of one side of the merge. `side` is "source" or "destination".

        If files are merged line by line, the other side's changes are kept where they do not conflict.
        """
        for path, conflict in list(self.conflicts.items()):
            entry = conflict.sides[side]
            if entry and self._by_line and (texts := self.read_texts(conflict)):
                favor = "--theirs" if side == "source" else "--ours"
                with object_database.as_files(texts["destination"], texts["base"], texts["source"]) as paths:
                    _, content = self._objects.git("merge-file", "--stdout", favor, *paths)
                merged_entry = self.tree.file(path) or entry
                entry = TreeEntry(
                    entry.mode if has_mode_conflict(conflict) else merged_entry.mode, self._objects.add_blob(content)
                )
            self.resolve(path, entry)

    def read_texts(self, conflict: Conflict) -> dict[str, bytes] | None:
        """Returns the content of a conflicting file in the base, the destination and the source.

        Returns None if a version is binary, or if the source or the destination has no file there. Raises
        TooLargeError.
        """
        texts = {}
        for side, entry in conflict.sides.items():
            is_file = entry is not None and entry.mode in (FILE, EXECUTABLE)
            texts[side] = (entry and is_file and self._objects.read_blob(entry.oid, TEXT_BYTES_MAX)) or b""
            if object_database.is_binary(texts[side]) or (side != "base" and not is_file):
                return None
        return texts

    def compute_hunks(self, conflict: Conflict) -> list[MergeHunk]:
        """Returns the changed parts of a text file, in order.

        If this merge was created with `by_line=False`, the whole file is one part.
        """
        texts = self.read_texts(conflict)
        if texts is None or texts["source"] == texts["destination"] == texts["base"]:
            return []
        lines = {side: io.BytesIO(text).readlines() for side, text in texts.items()}
        parts: Sequence[dict[str, range]] = [{side: range(len(side_lines)) for side, side_lines in lines.items()}]
        if self._by_line:
            changes = [
                (side, hunk)
                for side in ("destination", "source")
                for hunk in object_database.diff_lines(
                    self._objects, texts["base"], texts[side], "--histogram", "--unified=0"
                )
            ]
            parts = list(_group_overlapping(changes))
        hunks = []
        for part in parts:
            sides = {side: (span, b"".join(lines[side][span.start : span.stop])) for side, span in part.items()}
            sides_differ = len({content for _, content in sides.values()}) == len(sides)
            hunks.append(MergeHunk(conflict.path in self.conflicts and (sides_differ or not self._by_line), sides))
        return hunks


def has_mode_conflict(conflict: Conflict) -> bool:
    """Returns whether the two sides of a merge set different modes (executable or not) for a file."""
    base, destination, source = (entry and entry.mode for entry in conflict.sides.values())
    return {destination, source} == {FILE, EXECUTABLE} and base not in (destination, source)


def _group_overlapping(changes: Sequence[tuple[str, object_database.Hunk]]) -> Iterator[dict[str, range]]:
    """Groups the changes of source and destination that affect the same or adjacent lines, as git does.

    For each group, yields its range of lines in the base, the destination and the source.
    """
    groups: list[list[tuple[str, object_database.Hunk]]] = []
    stops: list[int] = []
    for change in sorted(changes, key=lambda change: change[1].before.start):
        if groups and change[1].before.start <= stops[-1]:
            groups[-1].append(change)
            stops[-1] = max(stops[-1], change[1].before.stop)
        else:
            groups.append([change])
            stops.append(change[1].before.stop)
    shift = {"base": 0, "destination": 0, "source": 0}
    for group, stop in zip(groups, stops, strict=True):
        starts = {side: group[0][1].before.start + offset for side, offset in shift.items()}
        for side, hunk in group:
            shift[side] += len(hunk.after) - len(hunk.before)
        yield {side: range(starts[side], stop + offset) for side, offset in shift.items()}
