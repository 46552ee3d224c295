"""Finds the commit that the first digits of its id mean.

Git itself prefers a branch or a tag with that name, which any pusher could create. Here such a name is rejected.
"""

from __future__ import annotations

import re
import subprocess
from collections.abc import Mapping
from pathlib import Path

from sixfold_functions.git.storage.command import GIT_TIMEOUT_S
from sixfold_functions.git.storage.errors import AmbiguousRevisionError, GitCommandError

SHORT_ID = re.compile(r"[0-9a-f]{7,39}")


def expand(repository: Path, environment: Mapping[str, str], digits: str, ref: str = "") -> str:
    """Returns the id of the commit that starts with `digits`; empty if there is none, or if `digits` is no short id.

    `ref` is the branch or tag with the name `digits`, if there is one. Raises AmbiguousRevisionError if the digits have
    several meanings.
    """
    if not SHORT_ID.fullmatch(digits):
        return ""

    def run_git(*arguments: str, stdin: str = "") -> str:
        command = ["git", "--no-replace-objects", f"--git-dir={repository}", *arguments]
        try:
            result = subprocess.run(
                command,
                input=stdin,
                env=environment,
                capture_output=True,
                text=True,
                check=False,
                timeout=GIT_TIMEOUT_S,
            )
        except subprocess.TimeoutExpired:
            raise GitCommandError(f"git {arguments[0]} did not end within {GIT_TIMEOUT_S:g} s") from None
        if result.returncode:
            raise GitCommandError(
                f"git {arguments[0]} failed with exit code {result.returncode}: {result.stderr[:2000]}"
            )
        return result.stdout

    oids = run_git("rev-parse", f"--disambiguate={digits}")
    lines = run_git("cat-file", "--batch-check=%(objecttype) %(objectname)", stdin=oids).splitlines()
    commits = [line.removeprefix("commit ") for line in lines if line.startswith("commit ")]
    meanings = [*filter(None, [ref]), *commits]
    if len(meanings) > 1:
        raise AmbiguousRevisionError(f"{digits!r} is ambiguous; write one of: {', '.join(meanings[:10])}")
    return commits[0] if commits else ""
