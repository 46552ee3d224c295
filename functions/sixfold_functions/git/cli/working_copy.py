"""Makes the first push of `sixfold git create --directory` with the user's own git."""

from __future__ import annotations

import subprocess
from pathlib import Path

from sixfold import errors

_DEFAULT_IDENTITY = ("-c", "user.name=operator", "-c", "user.email=operator@localhost")


def prepare(directory: Path, branch: str, data_dir: Path) -> None:
    """Makes `directory` a working copy with a commit, unless it is one. Raises UsageError.

    The first commit has all files that no `.gitignore` excludes. It never has those of the system in `data_dir`.
    """
    if not directory.is_dir():
        raise errors.UsageError(f"expected a directory in --directory, found none at {directory}")
    if _run(directory, "rev-parse", "--is-inside-git-dir").stdout.strip() == "true":
        raise errors.UsageError(
            f"expected a working copy, found a bare repository in {directory}; push it after `sixfold git setup`"
        )
    if not (directory / ".git").exists():
        _check(directory, "init", "--quiet", f"--initial-branch={branch}")
    if _run(directory, "rev-parse", "--verify", "--quiet", "HEAD").returncode == 0:
        return
    for private in {data_dir.resolve(), directory.resolve() / ".sixfold"}:
        is_inside = private.exists() and private.is_relative_to(directory.resolve())
        if is_inside and _run(directory, "check-ignore", "--quiet", str(private)).returncode:
            raise errors.UsageError(f"{private} has the system's keys, and must not be committed; add it to .gitignore")
    _check(directory, "add", "--all")
    if not _check(directory, "ls-files", "-z"):
        raise errors.UsageError(f"expected files to commit, found none in {directory}")
    has_identity = _run(directory, "var", "GIT_COMMITTER_IDENT").returncode == 0
    _check(directory, *(() if has_identity else _DEFAULT_IDENTITY), "commit", "--quiet", "--message=First commit")


def has_uncommitted_changes(directory: Path) -> bool:
    """Returns whether the working copy has changed or new files. Raises UsageError."""
    return bool(_check(directory, "status", "--porcelain"))


def push(directory: Path, branch: str) -> str:
    """Pushes the current commit to `branch` of the remote `sixfold`, and returns its id. Raises UsageError."""
    result = _run(directory, "push", "--quiet", "sixfold", f"HEAD:refs/heads/{branch}")
    if result.returncode:
        raise errors.UsageError(
            f"the repository was created, but the push failed: {result.stderr.strip()}\n"
            f"To repeat it, run `git push sixfold HEAD:refs/heads/{branch}` in {directory}"
        )
    return _check(directory, "rev-parse", "HEAD").strip()


def _check(directory: Path, *arguments: str) -> str:
    result = _run(directory, *arguments)
    if result.returncode:
        raise errors.UsageError(f"`git {' '.join(arguments)}` failed in {directory}: {result.stderr.strip()}")
    return result.stdout


def _run(directory: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    command = ["git", "-C", str(directory), *arguments]
    try:
        return subprocess.run(command, capture_output=True, text=True, errors="replace", check=False)
    except FileNotFoundError:
        raise errors.UsageError("expected git in PATH, found none; install it") from None
