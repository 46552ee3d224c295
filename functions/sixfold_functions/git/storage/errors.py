"""Errors of the capability `git`."""

from __future__ import annotations

from sixfold import errors


class GitError(errors.SixfoldError):
    """Base class of the git capability's errors."""


class RepositoryNameError(GitError, errors.UsageError):
    """The name is not valid for a repository."""


class RepositoryNotFoundError(GitError, errors.UsageError):
    """There is no repository with this name."""


class RepositoryExistsError(GitError, errors.UsageError):
    """A repository with this name exists already."""


class RepositoryBusyError(GitError):
    """The repository's lock was not free in time."""


class RevisionNotFoundError(GitError, errors.UsageError):
    """The repository has no commit, branch or tag with this name."""


class AmbiguousRevisionError(RevisionNotFoundError):
    """The name is the start of a commit's id, and also a ref or the start of another commit's id."""


class FileNotInCommitError(GitError):
    """The commit has no file at this path."""


class TooLargeError(GitError):
    """An object or a working copy exceeds the limits. It was not unpacked."""


class LfsObjectError(GitError):
    """A repository does not have an LFS object, or an upload does not match its id and size."""


class SubmoduleError(GitError):
    """A submodule on this server cannot be checked out."""


class GitCommandError(GitError):
    """A git command failed. The message contains git's error output."""
