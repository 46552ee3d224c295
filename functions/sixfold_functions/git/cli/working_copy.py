"""Makes the first push of `sixfold git create --directory` with the user's own git."""

from __future__ import annotations

import re
import subprocess
from collections.abc import Sequence
from pathlib import Path

from sixfold import errors
from sixfold_functions.shared.stores import private_paths

_DEFAULT_IDENTITY = ("-c", "user.name=operator", "-c", "user.email=operator@localhost")


def prepare(directory: Path, branch: str, data_dir: Path) -> tuple[str, ...]:
    """Makes `directory` a working copy with a commit, unless it is one. Raises UsageError.

    The first commit has all files that are neither private nor ignored. Returns the private paths that are not pushed.
    """
    if not directory.is_dir():
        raise errors.UsageError(f"expected a directory in --directory, found none at {directory}")
    if _run(directory, "rev-parse", "--is-inside-git-dir").stdout.strip() == "true":
        raise errors.UsageError(
            f"expected a working copy, found a bare repository in {directory}; push it after `sixfold git setup`"
        )
    if not (directory / ".git").exists():
        _check(directory, "init", "--quiet", f"--initial-branch={branch}")
    private = [path for path in private_paths.find(directory, data_dir) if Path(path).name != ".git"]
    if _run(directory, "rev-parse", "--verify", "--quiet", "HEAD").returncode:
        _commit_files(directory, private)
    committed = set(_check(directory, "ls-tree", "-r", "-t", "-z", "--name-only", "HEAD").split("\0"))
    return private_paths.summarize([path for path in private if path not in committed])


def _commit_files(directory: Path, left_out: Sequence[str]) -> None:
    _exclude(directory, left_out)
    _check(directory, "add", "--all")
    if left_out:  # the user may have added them, or a `.gitignore` may have a `!` for them
        remove = (
            "rm",
            "-r",
            "--cached",
            "--force",
            "--ignore-unmatch",
            "--pathspec-from-file=-",
            "--pathspec-file-nul",
        )
        _check(directory, "--literal-pathspecs", *remove, stdin="\0".join(left_out))
    if not _check(directory, "ls-files", "-z"):
        raise errors.UsageError(f"expected files to commit, found none in {directory}")
    has_identity = _run(directory, "var", "GIT_COMMITTER_IDENT").returncode == 0
    _check(directory, *(() if has_identity else _DEFAULT_IDENTITY), "commit", "--quiet", "--message=First commit")


def _exclude(directory: Path, paths: Sequence[str]) -> None:
    """Makes Git ignore `paths` in this working copy, so that a later `git add` does not take them either."""
    file = directory / _check(directory, "rev-parse", "--git-path", "info/exclude").strip()
    file.parent.mkdir(exist_ok=True)
    patterns = [re.sub(r"[\\*?\[ ]", r"\\\g<0>", path).replace("\n", "?") for path in paths]
    with file.open("a", errors="surrogateescape") as stream:
        stream.writelines(f"\n/{pattern}\n" for pattern in patterns)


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


def _check(directory: Path, *arguments: str, stdin: str = "") -> str:
    result = _run(directory, *arguments, stdin=stdin)
    if result.returncode:
        raise errors.UsageError(f"`git {' '.join(arguments)}` failed in {directory}: {result.stderr.strip()}")
    return result.stdout


def _run(directory: Path, *arguments: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
    command = ["git", "-C", str(directory), *arguments]
    try:
        return subprocess.run(command, input=stdin, capture_output=True, text=True, errors="replace", check=False)
    except FileNotFoundError:
        raise errors.UsageError("expected git in PATH, found none; install it") from None
