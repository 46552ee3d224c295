"""Keeps concurrent calls of a Lambda handler from sharing a path such as `/tmp/report.csv`.

With bubblewrap, each process has its own /tmp, and sees the rest of the machine unchanged. This is no sandbox. Otherwise
the calls take turns.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import os
import re
import shutil
import stat
import subprocess
import sys
from collections.abc import AsyncIterator, Iterable
from pathlib import Path

from sixfold import errors
from sixfold.files.lock import FileLock
from sixfold.machine import clock as clocks

TMP = Path("/tmp")  # noqa: S108 (the path that handlers use)
_OPTIONS = ("--die-with-parent", "--dev-bind", "/", "/")
_PATH_IN_VARIABLE = re.compile(rf"(?<![\w.]){TMP}/[^/:;,?&\s]+")
_PROBE_TIMEOUT_S = 10.0


def find_obstacle(task_root: Path) -> str:
    """Returns why the handler in `task_root` cannot have its own /tmp, and the cure; empty if it can."""
    program = shutil.which("bwrap")
    if program is None:
        return "there is no bubblewrap; install it (Debian: `apt install bubblewrap`)"
    if TMP in _list_code_paths(task_root):
        return f"{TMP} itself is the working directory or has Python modules; use a subdirectory"
    return _probe(program)


@functools.cache
def _probe(program: str) -> str:
    command = (program, *_OPTIONS, "--tmpfs", str(TMP), "--", "/bin/sh", "-c", ":")
    try:
        subprocess.run(command, check=True, capture_output=True, timeout=_PROBE_TIMEOUT_S, stdin=subprocess.DEVNULL)
    except subprocess.CalledProcessError as error:
        return f"bubblewrap cannot work here ({error.stderr.decode(errors='replace').strip()}); allow user namespaces"
    except (OSError, subprocess.TimeoutExpired) as error:
        return f"bubblewrap cannot work here ({error})"
    return ""


def create_private(home: Path, task_root: Path) -> tuple[str, ...]:
    """Creates a /tmp in `home`, and returns the arguments to put before a command that must use it.

    Of the machine's /tmp, the command keeps the sockets, and the entries that have its code or that a variable names.
    Files among them are read-only.
    """
    directory = home / ".tmp"
    directory.mkdir()
    paths = [home, Path(os.path.expanduser("~/.aws")), *_list_code_paths(task_root), *_list_sockets()]
    paths += [Path(path) for value in os.environ.values() for path in (value, *_PATH_IN_VARIABLE.findall(value))]
    arguments = [shutil.which("bwrap") or "bwrap", *_OPTIONS, "--bind", str(directory), str(TMP)]
    for entry in _list_top_entries(paths):
        arguments += ["--ro-bind-try" if entry.is_file() else "--bind-try", str(entry), str(entry)]
    return (*arguments, "--")


def _list_code_paths(task_root: Path) -> list[Path]:
    names = (str(task_root), os.curdir, __file__, sys.executable, *sys.path)
    return [Path(normalize(name)) for name in names for normalize in (os.path.abspath, os.path.realpath)]


def _list_sockets() -> list[Path]:
    """PostgreSQL and MySQL listen there by default."""
    sockets = []
    for entry in TMP.glob("*"):
        with contextlib.suppress(OSError):  # a link into a directory of another user
            if entry.is_socket():
                sockets.append(entry)
    return sockets


def _list_top_entries(paths: Iterable[Path]) -> list[Path]:
    """Returns the existing entries of /tmp that contain one of `paths`."""
    names = {path.relative_to(TMP).parts[0] for path in paths if TMP in path.parents}
    return [TMP / name for name in sorted(names - {os.pardir}) if os.path.exists(TMP / name)]


class Turns:
    """Lets one call of a handler run at a time, among all processes of this user that share /tmp."""

    def __init__(self, handler: str) -> None:
        self._directory = TMP / f".sixfold-turns-{os.geteuid()}"  # hidden, because handlers delete `/tmp/*`
        name = hashlib.sha256(os.fsencode(handler)).hexdigest()[:24]
        self._running = FileLock(self._directory / f"{name}.running")
        self._next = FileLock(self._directory / f"{name}.next")
        """Held by the call that waits for `_running`, so that a busy process cannot overtake it again and again."""

    @contextlib.asynccontextmanager
    async def take(self) -> AsyncIterator[None]:
        """Waits for a turn, which lasts for the block. Raises DeclarationError if another user could change the locks."""
        self._directory.mkdir(mode=0o700, exist_ok=True)
        status = self._directory.lstat()
        if not stat.S_ISDIR(status.st_mode) or status.st_uid != os.geteuid():
            raise errors.DeclarationError(
                f"expected a directory of this user at {self._directory}; remove what is there"
            )
        clock = clocks.SystemClock()
        async with contextlib.AsyncExitStack() as stack:
            async with self._next.hold(clock):
                await stack.enter_async_context(self._running.hold(clock))
            yield
