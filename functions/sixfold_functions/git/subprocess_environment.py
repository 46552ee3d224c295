"""Environment variables and configuration for git processes.

Only listed variables are passed on. Configuration is passed in `GIT_CONFIG_COUNT` (git 2.31 or later), which overrides
the repository's own file. A file in a repository can therefore not enable a hook or disable a check.
"""

from __future__ import annotations

import functools
import os
import re
import shutil
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from sixfold import errors
from sixfold.capability import Problem
from sixfold_functions.git import reflog
from sixfold_functions.git.settings import GitSettings

VERSION_MIN = (2, 31)
_PASSED_ON = ("PATH", "TMPDIR", "TZ", "SYSTEMROOT")
_PROTOCOL = re.compile(r"[a-z0-9.=:-]{1,200}")


class GitMissingError(errors.SixfoldError):
    """Git is not installed on this machine, or too old."""


@functools.cache
def version() -> tuple[int, int]:
    """Returns the version of the installed git. Raises GitMissingError if there is none or it is too old."""
    program = shutil.which("git")
    if program is None:
        raise GitMissingError("git is not on PATH; install git 2.31 or later (apt install git)")
    text = subprocess.run([program, "--version"], capture_output=True, text=True, check=True, timeout=30).stdout
    found = re.search(r"(\d+)\.(\d+)", text)
    number = (int(found[1]), int(found[2])) if found else (0, 0)
    if number < VERSION_MIN:
        raise GitMissingError(f"{program} is {text.strip()}; expected git 2.31 or later")
    return number


def problems(data_dir: Path) -> Iterator[Problem]:
    """Yields a problem for `sixfold doctor` if git is missing or too old."""
    try:
        version()
    except GitMissingError as error:
        yield Problem(str(error).partition(";")[0], "install git 2.31 or later (Debian: `apt install git`)")


def plain(**extra: str) -> dict[str, str]:
    """Returns an environment without user and system configuration, prompts and credentials."""
    passed = {name: os.environ[name] for name in _PASSED_ON if name in os.environ}
    fixed = {
        "HOME": os.devnull,
        "LC_ALL": "C",
        "GIT_CONFIG_NOSYSTEM": "1",
        "GIT_CONFIG_GLOBAL": os.devnull,
        "GIT_TERMINAL_PROMPT": "0",
        "GIT_OPTIONAL_LOCKS": "0",
    }
    return {**passed, **fixed, **extra}


def serving(
    repository: Path,
    settings: GitSettings,
    *,
    pusher: str = "",
    options: Sequence[str] = (),
    protocol: str = "",
    may_force: bool = True,
) -> dict[str, str]:
    """Returns the environment for `upload-pack`, `receive-pack` and `repack` in `repository`.

    `pusher` and the push `options` are written to the reflog. `protocol` is the client's `Git-Protocol` header; an
    invalid one is ignored. If `may_force` is false, git rejects pushes that are not a fast-forward.
    """
    names = {"GIT_COMMITTER_NAME": pusher or "sixfold", "GIT_COMMITTER_EMAIL": reflog.address_of(options)}
    names["GIT_NO_REPLACE_OBJECTS"] = "1"  # a pushed replace ref must not change what counts as a fast-forward
    if protocol and _PROTOCOL.fullmatch(protocol):
        names["GIT_PROTOCOL"] = protocol
    own = {} if may_force else {"receive.denyNonFastForwards": "true"}
    return plain(**names, **as_environment({**configuration(repository, settings), **own}))


def configuration(repository: Path, settings: GitSettings) -> dict[str, str]:
    """Returns the git settings for every command in `repository`. They override the repository's `config` file."""
    durable = {"core.fsync": "all"} if version() >= (2, 36) else {"core.fsyncObjectFiles": "true"}
    return {
        "safe.directory": str(repository),
        "safe.bareRepository": "all",
        **durable,
        # `git pack-refs` locks refs for a moment, and a push must wait for that. The defaults are 100 ms and 1 s.
        "core.filesRefLockTimeout": "5000",
        "core.packedRefsTimeout": "5000",
        # The objects of a push wait in an alternate of the repository itself. Listing its refs again costs a process.
        "core.alternateRefsCommand": "true",
        "transfer.hideRefs": reflog.SERVER_REFS,
        # `reflog.py` finds ref updates in the reflog. Entries never expire, because it stores offsets into the file.
        "core.logAllRefUpdates": "always",
        "gc.reflogExpire": "never",
        "gc.reflogExpireUnreachable": "never",
        "core.hooksPath": os.devnull,
        "http.receivepack": "true",
        "uploadpack.allowFilter": "true",
        # Protocol version 2 always allows this; partial clones with older versions need it.
        "uploadpack.allowAnySHA1InWant": "true",
        "receive.fsckObjects": "true",
        # Old tools wrote these harmless mistakes into histories that nobody can change. GitLab ignores them too.
        "receive.fsck.badTimezone": "ignore",
        "receive.fsck.missingSpaceBeforeDate": "ignore",
        "receive.fsck.zeroPaddedFilemode": "ignore",
        "receive.maxInputSize": str(settings.pack_bytes_max),
        # Keep the pack of a push: this needs two fsyncs instead of one per object.
        "receive.unpackLimit": "1",
        # `maintenance.py` repacks; a push must not start `git gc` in the background.
        "receive.autogc": "false",
        "gc.autoDetach": "false",
        "receive.advertisePushOptions": "true",
    }


def as_environment(values: Mapping[str, str]) -> dict[str, str]:
    """Encodes settings as `GIT_CONFIG_COUNT`, `GIT_CONFIG_KEY_n` and `GIT_CONFIG_VALUE_n`."""
    environment = {"GIT_CONFIG_COUNT": str(len(values))}
    for index, (key, value) in enumerate(values.items()):
        environment[f"GIT_CONFIG_KEY_{index}"] = key
        environment[f"GIT_CONFIG_VALUE_{index}"] = value
    return environment
