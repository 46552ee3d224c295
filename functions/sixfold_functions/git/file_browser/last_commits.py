"""Finds the last commit of each entry of a directory, in one walk through the history.

Source: "History Simplification" in `git-log`. The result for an entry is that of `git log -1 -- PATH`.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Collection
from typing import NamedTuple

from sixfold_functions.git.storage.object_database import DIRECTORY, Commit, ObjectDatabase, TreeEntry


class _Version(NamedTuple):
    """The directory at one commit."""

    commit: Commit
    tree: str
    entries: dict[str, TreeEntry]


def find(
    objects: ObjectDatabase, start: Commit, directory: str, names: Collection[str], is_late: Callable[[], bool]
) -> dict[str, Commit]:
    """Returns the commit that last changed each of `names` in `directory`, as seen from `start`. Blocks.

    The walk ends when `is_late` returns True. The result then lacks the names whose commits were not reached.
    """
    last_commits: dict[str, Commit] = {}
    first = _read_version(objects, start, directory, None)
    pending = {start.oid: (first, {name for name in first.entries if _to_shown(name) in names})}
    newest_first = [(0, start.oid)]
    while newest_first:
        version, changed = pending.pop(heapq.heappop(newest_first)[1])
        for oid in version.commit.parents:
            if not changed:
                break
            if is_late() or (commit := objects.commit(oid)) is None:
                return last_commits
            parent = _read_version(objects, commit, directory, version)
            # An entry comes from the first parent that has the same one.
            inherited = {name for name in changed if parent.entries.get(name) == version.entries[name]}
            changed -= inherited
            if oid in pending:
                pending[oid][1].update(inherited)
            elif inherited:
                pending[oid] = parent, inherited
                heapq.heappush(newest_first, (-commit.committer.time_s, oid))
        last_commits |= dict.fromkeys(map(_to_shown, changed), version.commit)
    return last_commits


def _to_shown(name: str) -> str:
    """Returns a name as `GetFolder` has it: with U+FFFD for bytes that are not UTF-8."""
    return name.encode(errors="surrogateescape").decode(errors="replace")


def _read_version(objects: ObjectDatabase, commit: Commit, directory: str, child: _Version | None) -> _Version:
    entry = objects.entry(commit.tree, directory)
    tree = entry.oid if entry and entry.mode == DIRECTORY else ""
    return _Version(commit, tree, child.entries if child and child.tree == tree else objects.read_tree(tree))
