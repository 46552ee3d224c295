"""The pushes that the bus has and a restored repository lacks. `recovery.py` finds them, and `doctor` shows them."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from sixfold import errors
from sixfold.files.state_file import StateFile
from sixfold_functions.git.storage import reflog
from sixfold_functions.git.storage.errors import GitCommandError
from sixfold_functions.git.storage.repositories import GitRepositories

FILE = "sixfold/lost-pushes.json"


class LostPush(msgspec.Struct, frozen=True):
    """A push whose commit is not in its ref."""

    ref: str
    commit: str
    pusher: str
    pull_request_id: str = ""
    """The pull request that it merged, if any."""


LOST_PUSHES = StateFile(f"git/*.git/{FILE}", list[LostPush], on_damage="recreate")
"""Oldest first. Change it only with `PushEventPublisher.lock`."""


async def is_complete(repositories: GitRepositories, name: str, commit: str) -> bool:
    """Returns whether a repository has `commit` and all objects that it reaches."""
    try:
        await repositories.run(name, "rev-list", "--objects", "--quiet", commit, "--not", "--all")
    except GitCommandError as error:
        errors.raise_if_transient(error)
        return False
    return True


async def is_ancestor(repositories: GitRepositories, name: str, commit: str, tip: str) -> bool:
    """Returns whether `commit` is `tip` or one of its ancestors."""
    try:
        return commit == tip or not await repositories.run(name, "rev-list", "--max-count=1", commit, f"^{tip}")
    except GitCommandError as error:  # one of them is missing
        errors.raise_if_transient(error)
        return False


async def forget_repeated(repositories: GitRepositories, name: str, updates: Sequence[reflog.RefUpdate]) -> None:
    """Removes each lost push whose commit `updates` bring back into its ref, and the earlier ones of that ref."""
    path = repositories.path(name) / FILE
    lost = LOST_PUSHES.read(path) or []
    tips = {update.ref: update.new for update in updates}
    remaining: list[LostPush] = []
    for push in lost:
        remaining.append(push)
        if push.ref in tips and await is_ancestor(repositories, name, push.commit, tips[push.ref]):
            remaining = [other for other in remaining if other.ref != push.ref]
    if remaining != lost:
        LOST_PUSHES.write(path, remaining)
