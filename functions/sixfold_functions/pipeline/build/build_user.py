"""Runs builds as separate Unix users, one for each build, if this process is root.

This applies to builds in a container and to builds without a sandbox. The user has no name and no privileges. It can
read only what every local user can read, and it cannot access the data directory. The files of its build are in a
separate directory below `/var/lib/sixfold-builds`. When the build ends, all its processes are killed.

Source: setpriv(1) of util-linux; kill(2) (process id -1); systemd, "Users, Groups, UIDs and GIDs" (special ranges).
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
import subprocess
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path

from sixfold.errors import SixfoldError
from sixfold.files.lock import FileLock, LockHeldError
from sixfold_functions.shared.programs import sandbox

UIDS = range(65_520, 65_534)
"""User ids that neither systemd nor Debian assigns. They also exist in containers."""
DIRECTORIES = Path("/var/lib/sixfold-builds")
"""Directory that contains a directory and a lock file for each build user."""
_KILL_TIMEOUT_S = 60.0


class BuildUserError(SixfoldError):
    """All build users are in use."""


@dataclass(frozen=True)
class BuildUser:
    """A Unix user for one build."""

    uid: int
    directory: Path
    """Directory of this user; empty when the build starts."""

    @property
    def command(self) -> tuple[str, ...]:
        """Command prefix that switches to this user irreversibly."""
        id_options = (f"--reuid={self.uid}", f"--regid={self.uid}", "--clear-groups")
        return ("setpriv", *id_options, "--no-new-privs", "--inh-caps=-all", "--bounding-set=-all", "--")

    def chown(self) -> None:
        """Makes the build's Unix user the owner of that user's directory and all its contents. Does not follow links."""
        os.chown(self.directory, self.uid, self.uid)
        for _, subdirectories, files, descriptor in os.fwalk(self.directory):
            for name in (*subdirectories, *files):
                os.chown(name, self.uid, self.uid, dir_fd=descriptor, follow_symlinks=False)

    def kill_processes(self) -> None:
        """Kills all processes of the Unix user that runs this build. Raises TimeoutExpired if some may remain."""
        kill = [*self.command, "/bin/sh", "-c", "kill -KILL -1"]
        subprocess.run(kill, check=False, capture_output=True, stdin=subprocess.DEVNULL, timeout=_KILL_TIMEOUT_S)

    def clear(self) -> None:
        """Kills all processes of the Unix user that runs this build, and deletes that user's directory."""
        self.kill_processes()
        sandbox.remove_directory(self.directory)


def get_isolation_warning() -> str:
    """Returns a warning if builds have neither sandboxes nor separate users, otherwise an empty string."""
    reason = sandbox.unavailable_reason()
    if not reason or _is_possible():
        return ""
    return f"builds run without a sandbox and can read all files of this user, so only operators' pushes are built: {reason}"


@contextlib.asynccontextmanager
async def reserve_user(*, container: bool) -> AsyncIterator[BuildUser | None]:
    """Reserves a separate Unix user for one build, for the duration of the `with` block.

    Yields None if the build runs in a sandbox instead, or if this process cannot switch to another user. Raises
    BuildUserError if all users are in use.
    """
    no_sandbox = await asyncio.to_thread(sandbox.unavailable_reason)
    if not (container or no_sandbox) or not _is_possible():
        yield None
        return
    user, lock = await asyncio.to_thread(_acquire_user)
    try:
        yield user
    finally:
        await asyncio.to_thread(_release_user, user, lock)


def _is_possible() -> bool:
    return os.geteuid() == 0 and shutil.which("setpriv") is not None


def _acquire_user() -> tuple[BuildUser, FileLock]:
    DIRECTORIES.mkdir(exist_ok=True)
    DIRECTORIES.chmod(0o711)
    for uid in UIDS:
        lock = FileLock(DIRECTORIES / f"{uid}.lock")
        user = BuildUser(uid, DIRECTORIES / str(uid))
        try:
            lock.acquire()
        except LockHeldError:
            continue
        try:
            user.clear()  # remove what a killed builder left behind
            user.directory.mkdir(mode=0o700)
        except BaseException:
            lock.release()
            raise
        return user, lock
    raise BuildUserError(f"all {len(UIDS)} build users are in use; retry when another build has ended")


def _release_user(user: BuildUser, lock: FileLock) -> None:
    user.clear()
    lock.release()
