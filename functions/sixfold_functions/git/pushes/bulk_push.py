"""Rules for a push of several refs: which of them start nothing, and in which order the others start.

A push of many tags or branches moves history; it does not release it. GitHub has the same limit for tags.
"""

from __future__ import annotations

import contextlib
import re
import shlex
from collections import defaultdict
from collections.abc import Collection, Sequence

from sixfold_functions.git.storage.errors import GitError
from sixfold_functions.git.storage.reflog import NO_COMMIT, RefUpdate
from sixfold_functions.git.storage.repositories import GitRepositories

REFS_MAX = 3
"""Maximum number of tags, and of branches besides the default branch, for which one push starts anything."""
NAMED_REFS_MAX = 5
HEADS = "refs/heads/"
TAGS = "refs/tags/"
REMOTES = "refs/remotes/"
_PRERELEASE = re.compile(r"(?<=\d)[-.]?(?=alpha|beta|dev|pre|rc|[ab]\d)", re.IGNORECASE)


def find_bulk_updates(updates: Sequence[RefUpdate], default_ref: str) -> set[RefUpdate]:
    """Returns the updates that start nothing. Deletions and the default branch are never among them.

    After a crash, `updates` can be those of several pushes. Git logs all refs of one push with the same time.
    """
    groups = defaultdict[tuple[str, int, str], list[RefUpdate]](list)
    for update in updates:
        for prefix in (HEADS, TAGS):
            if update.ref.startswith(prefix) and update.ref != default_ref and update.new != NO_COMMIT:
                groups[update.pusher, update.at_ms, prefix].append(update)
    bulk_groups = [group for group in groups.values() if len({update.ref for update in group}) > REFS_MAX]
    return {update for group in bulk_groups for update in group}


def to_version_key(name: str) -> list[tuple[int, int, str]]:
    """Returns a sort key by which `v1.9` < `v1.10-rc1` < `v1.10` < `v1.10.1`."""
    parts = re.findall(r"[0-9]+|~|[^0-9~]+", _PRERELEASE.sub("~", name))  # no ref has a tilde
    return [*map(_to_part_key, parts), (0, 0, "")]


def _to_part_key(part: str) -> tuple[int, int, str]:
    if "0" <= part[0] <= "9":
        return 2, int(part), ""
    return -1 if part == "~" else 1, 0, part


async def sort_oldest_first(
    repositories: GitRepositories, name: str, updates: Sequence[RefUpdate], default_ref: str
) -> list[RefUpdate]:
    """Sorts updates so that the newest version is the last one to start. The updates of one ref keep their order.

    A commit comes before its descendants. Otherwise the order is: branches, the default branch, tags by version.
    """
    tips = {update.ref: update.new for update in updates if update.ref.startswith((HEADS, TAGS))}
    remaining = [ref for ref, tip in tips.items() if tip != NO_COMMIT]
    remaining.sort(key=lambda ref: (ref.startswith(TAGS), ref == default_ref, to_version_key(ref)))
    containing = defaultdict[str, list[str]](list)
    if len(set(tips.values())) > 1 and len(remaining) <= 2 * REFS_MAX + 1:
        for ref in remaining:
            with contextlib.suppress(GitError):  # a tag of a tree or a blob
                options = ("--format=%(refname)", f"--contains={tips[ref]}")
                containing[ref] = (await repositories.run(name, "for-each-ref", *options, *remaining)).decode().split()

    def has_ancestor(ref: str) -> bool:
        return any(ref in refs and other not in containing.get(ref, ()) for other, refs in containing.items())

    ranks: dict[str, int] = {}
    while remaining:
        oldest = next((ref for ref in remaining if not has_ancestor(ref)), remaining[0])
        remaining.remove(oldest)
        containing.pop(oldest, None)
        ranks[oldest] = len(ranks)
    return sorted(updates, key=lambda update: ranks.get(update.ref, -1))


def format_notice(repository: str, refs: Sequence[str]) -> list[str]:
    """Returns the lines that tell the pusher which refs started nothing, and how to start one."""
    names = [ref.split("/", 2)[2] for ref in sorted(refs, key=to_version_key, reverse=True)]
    return [
        f"sixfold: no pipeline or trigger starts for {join_names(names)},",
        f"sixfold: because this push has more than {REFS_MAX} tags, or more than {REFS_MAX} branches besides the default.",
        f"sixfold: to start one, run: sixfold pipeline run {repository} --ref {names[0]}",
    ]


def format_remotes_notice(refs: Collection[str]) -> list[str]:
    """Returns the lines that tell the pusher which of the pushed `refs` only look like branches; none if none does.

    `git push --mirror` sends such refs from a clone that is not bare.
    """
    names = [ref.removeprefix(REMOTES) for ref in refs if ref.startswith(REMOTES) and not ref.endswith("/HEAD")]
    names = [name for name in names if "/" in name and HEADS + name.partition("/")[2] not in refs]
    if not names:
        return []
    remote = names[0].partition("/")[0]
    forget_head = shlex.join(["git", "remote", "set-head", remote, "--delete"])  # or it becomes a branch HEAD
    refspec = shlex.quote(f"{REMOTES}{remote}/*:{HEADS}*")
    return [
        f"sixfold: the refs in {REMOTES} are not branches, and a clone does not get them: {join_names(names)}.",
        f"sixfold: to push them as branches, run: {forget_head}; git push -o ci.skip REMOTE {refspec}",
    ]


def join_names(names: Sequence[str]) -> str:
    """Returns the first few of `names`, and how many more there are."""
    more = f" and {len(names) - NAMED_REFS_MAX} more" if len(names) > NAMED_REFS_MAX else ""
    return ", ".join(names[:NAMED_REFS_MAX]) + more
