"""Lets the gateway inspect the objects of a push before git moves a ref.

Git's only way to wait at that point is the hook `pre-receive`. Ours is a short shell script that asks the gateway
through two pipes, because starting Python would take longer than the push.

Source: `githooks`, and "Quarantine environment" in `git-receive-pack`.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

from sixfold.concurrency.descriptors import wait_until_ready
from sixfold_functions.git.storage.errors import GitError

HOOKS = Path(__file__).with_name("hooks")
_LINE_BYTES_MAX = 4000
"""A pipe takes a line of this size at once."""


class Hook(NamedTuple):
    """The two pipes between the gateway and the hook of one push."""

    request_reader: int
    request_writer: int
    response_reader: int
    response_writer: int

    @property
    def descriptors(self) -> tuple[int, int]:
        """The descriptors that git must inherit."""
        return self.request_writer, self.response_reader

    @property
    def environment(self) -> dict[str, str]:
        """The variables that git must pass to the hook."""
        return {"HOOK_REQUEST_FD": str(self.request_writer), "HOOK_RESPONSE_FD": str(self.response_reader)}

    async def respond(self, repository: Path, check: Callable[[Path], None]) -> None:
        """Waits for the hook, and calls `check` in a thread with the directory of the new objects.

        If `check` raises GitError, git rejects the push with its message.
        """
        await wait_until_ready(self.request_reader)
        name = os.read(self.request_reader, _LINE_BYTES_MAX).decode().strip()
        reason = ""
        try:
            if name:  # a push that only deletes refs has no such directory
                await asyncio.to_thread(check, repository / "objects" / name)
        except GitError as error:
            reason = " ".join(str(error).split())
        os.write(self.response_writer, reason.encode(errors="replace")[:_LINE_BYTES_MAX] + b"\n")


@contextlib.contextmanager
def open_hook() -> Iterator[Hook]:
    """Opens the pipes for one push. Raises GitError if git cannot run the hook; git itself would skip it."""
    if not os.access(HOOKS / "pre-receive", os.X_OK):
        raise GitError(f"{HOOKS / 'pre-receive'} is not executable; an operator must run `chmod +x` on it")
    descriptors: list[int] = []
    try:
        descriptors += os.pipe()
        descriptors += os.pipe()
        yield Hook(*descriptors)
    finally:
        for descriptor in descriptors:
            os.close(descriptor)
