"""The public interface of `git` for other capabilities: repositories, their files, and working copies."""

from __future__ import annotations

from sixfold import Context
from sixfold.process import Process
from sixfold_events.types.git import GitPushed
from sixfold_functions.git.catalog import arn, get_changed_repository, is_deleted, read_tag_keys
from sixfold_functions.git.model.statuses import read as read_statuses
from sixfold_functions.git.pushes.mirror import Mirror, Remote
from sixfold_functions.git.storage.command import GIT_TIMEOUT_S, git
from sixfold_functions.git.storage.errors import (
    AmbiguousRevisionError,
    FileNotInCommitError,
    GitCommandError,
    GitError,
    LfsObjectError,
    RepositoryBusyError,
    RepositoryExistsError,
    RepositoryNameError,
    RepositoryNotFoundError,
    RevisionNotFoundError,
    TooLargeError,
)
from sixfold_functions.git.storage.repositories import CommitInfo, GitRepositories
from sixfold_functions.git.storage.working_copy import MayRead

__all__ = [
    "GIT_TIMEOUT_S",
    "AmbiguousRevisionError",
    "CommitInfo",
    "FileNotInCommitError",
    "GitCommandError",
    "GitError",
    "GitRepositories",
    "LfsObjectError",
    "MayRead",
    "Mirror",
    "Remote",
    "RepositoryBusyError",
    "RepositoryExistsError",
    "RepositoryNameError",
    "RepositoryNotFoundError",
    "RevisionNotFoundError",
    "TooLargeError",
    "arn",
    "get_catalog_age_s_max",
    "get_changed_repository",
    "git",
    "is_deleted",
    "open_repositories",
    "read_statuses",
    "read_tag_keys",
]

_CATALOG_AGE_S_MAX = 1.0
"""Limits the effect of a clock that was set forward."""


def open_repositories(process: Process) -> GitRepositories:
    """Opens the repositories as a resource of a handler: `await ctx.process.resources.get(client.open_repositories)`."""
    return GitRepositories(process.data_dir)


def get_catalog_age_s_max(push: GitPushed, ctx: Context) -> float:
    """Returns how old a catalog may be in a handler of `push`. The refs of a bulk push share a read from after it."""
    return min(ctx.clock.now() - ctx.record.timestamp_ms / 1000, _CATALOG_AGE_S_MAX) if push.is_bulk else 0.0
