"""Runs code as another user of the machine."""

from __future__ import annotations

import ctypes
import functools
import multiprocessing
import os
import pwd
import stat
import subprocess
import sys
import warnings
from collections.abc import Callable
from multiprocessing.connection import Connection
from pathlib import Path

from sixfold_functions.shared.programs import debian

ROOT = Path(__file__).parents[2]
_CLONE_NEWNS = 0x20000
"""From sched.h; see unshare(2)."""


def run_as(user: str, work: Callable[[], str]) -> str:
    """Returns the result of `work` in a process of `user`. Only root can name another user than itself.

    That user can run this Python, this checkout and the fetched programs, even if they are in root's home directory.
    """
    receiver, sender = multiprocessing.Pipe()
    child = multiprocessing.get_context("fork").Process(target=_run, args=(user, work, sender))
    # `work` may be a closure, so it needs a fork. That warns of the threads of other tests.
    with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
        child.start()
    sender.close()
    try:
        return str(receiver.recv())
    finally:
        child.join()


@functools.cache
def switch_problem() -> str:
    """Returns why root cannot use `run_as` for an ordinary user on this machine; empty if it can."""
    if not _hidden_paths():
        return ""
    if subprocess.run(["unshare", "--mount", "true"], capture_output=True, check=False).returncode == 0:
        return ""
    directories = ", ".join(map(str, _hidden_paths()))
    return f"other users cannot enter {directories}, and root cannot mount here; move Python and the clone out of it"


def _run(user: str, work: Callable[[], str], sender: Connection) -> None:
    entry = pwd.getpwnam(user)
    if entry.pw_uid != os.geteuid():
        _expose_hidden_paths()
        os.setgroups([])
        os.setgid(entry.pw_gid)
        os.setuid(entry.pw_uid)
    sender.send(work())


def _hidden_paths() -> dict[Path, list[Path]]:
    """Maps each directory that other users cannot enter to the paths below it that the tests need."""
    hidden: dict[Path, list[Path]] = {}
    paths = [Path(name) for name in (sys.base_prefix, sys.prefix, ROOT, debian.get_cache_directory())]
    # A version manager may reach Python through a link in a closed directory.
    for path in dict.fromkeys([*paths, *map(Path.resolve, paths)]):
        if path.exists():
            closed = [parent for parent in path.parents if not parent.stat().st_mode & stat.S_IXOTH]
            if closed:
                hidden.setdefault(closed[-1], []).append(path)
    return hidden


def _expose_hidden_paths() -> None:
    """Replaces each closed directory by one that has only the needed paths, in a mount namespace of this process."""
    hidden = _hidden_paths()
    if not hidden:
        return
    if ctypes.CDLL(None, use_errno=True).unshare(_CLONE_NEWNS):
        raise OSError(ctypes.get_errno(), "cannot create a mount namespace")
    subprocess.run(["mount", "--make-rprivate", "/"], check=True)
    for directory, paths in hidden.items():
        descriptors = {path: os.open(path, os.O_RDONLY) for path in paths}
        subprocess.run(["mount", "-t", "tmpfs", "-o", "mode=755", "tmpfs", directory], check=True)
        for path, descriptor in descriptors.items():
            path.mkdir(parents=True, exist_ok=True)
            command = ["mount", "--no-canonicalize", "--bind", f"/proc/self/fd/{descriptor}", str(path)]
            subprocess.run(command, pass_fds=[descriptor], check=True)
            os.close(descriptor)


def chown_tree(directory: Path, user: str) -> None:
    """Make `user` the owner of `directory` and its contents."""
    entry = pwd.getpwnam(user)
    for path in (directory, *directory.rglob("*")):
        os.chown(path, entry.pw_uid, entry.pw_gid, follow_symlinks=False)
