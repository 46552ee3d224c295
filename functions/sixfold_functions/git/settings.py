"""Limits and timeouts of the Git server."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass

from sixfold import errors

MIB = 1 << 20
SSH_VARIABLE = "SIXFOLD_GIT_SSH"
"""Address of the SSH server for Git, as `HOST:PORT`; by default `127.0.0.1:6422`. It listens once a user has an SSH key."""


def parse_ssh_address(environment: Mapping[str, str]) -> tuple[str, int]:
    """Returns the host and the port of the SSH server. Raises UsageError."""
    text = environment.get(SSH_VARIABLE) or "127.0.0.1:6422"
    match = re.fullmatch(r"\[?([\w.:-]+?)\]?:(\d{1,5})", text, re.ASCII)
    if match is None or int(match[2]) > 65535:
        raise errors.UsageError(f"expected HOST:PORT in {SSH_VARIABLE}, found {text!r}; for example 0.0.0.0:6422")
    return match[1], int(match[2])


@dataclass(frozen=True, kw_only=True)
class GitSettings:
    """Limits of the Git server. The defaults suit repositories of a few GB on one machine."""

    pack_bytes_max: int = 2048 * MIB
    """Maximum size of the pack in a push (git's `receive.maxInputSize`). 2 GiB, the same as GitHub's limit."""
    fetch_request_bytes_max: int = 64 * MIB
    """Maximum size of an unpacked fetch request. A request with a million `have` lines has 50 MB."""
    commands_bytes_max: int = 16 * MIB
    """Maximum size of the ref list in a push, and of git's report about them. Enough for about 100,000 refs."""
    options_bytes_max: int = 2048
    """Maximum size of all options of a push as JSON. They are stored with each updated ref."""
    lfs_object_bytes_max: int = 5120 * MIB
    """Maximum size of an LFS object. GitHub's highest limit is 5 GB."""
    lfs_batch_objects_max: int = 1000
    """Maximum number of objects in a request to the LFS batch API. git-lfs sends 100."""
    idle_timeout_s: float = 120.0
    """Time without data in either direction after which a request is aborted. Git sends a keepalive every 5 s."""
    call_timeout_s: float = 3600.0
    """Maximum duration of a fetch or push."""
    wait_timeout_s: float = 30.0
    """How long a request waits for a free slot before it gets status 503."""
    fetches_max: int = 8
    """Concurrent fetches per repository and gateway. Each runs `git pack-objects`, which needs a core and much memory."""
    pushes_max: int = 4
    """Concurrent pushes per repository and gateway."""
    publish_attempts_max: int = 3
    """Attempts to publish the events of a push before the client is notified that they are delayed."""
    publish_batch: int = 500
    """Number of events per publish call; an efficient batch size for the bus."""
    packs_max: int = 50
    """Number of packs in a repository above which it is repacked; same as git's default for `gc.autoPackLimit`."""
    unindexed_bytes_max: int = 4 * MIB
    """Size of the packs without a bitmap above which a repository is repacked, if they are also a tenth of it."""
