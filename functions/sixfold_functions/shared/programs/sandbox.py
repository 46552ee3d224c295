"""Runs commands that others wrote (builds, deployment hooks, released functions) in a sandbox of bubblewrap (`bwrap`).

In the sandbox, a command can access the directories that the caller names, and read the machine's tools. It cannot
access other files of this user, or Unix sockets in the file system. It uses the machine's network, unless the caller
cuts it off.

Source: bubblewrap 0.12, bwrap(1).
"""

from __future__ import annotations

import contextlib
import functools
import importlib.util
import os
import shutil
import signal
import stat
import subprocess
import sys
from collections.abc import Iterable
from pathlib import Path

from sixfold.concurrency import commands
from sixfold.files.temporary import remove_directory as remove_directory
from sixfold.machine import platform

TOOLS_VARIABLE = "SIXFOLD_SANDBOX_TOOLS"
"""Files and directories that builds and deployment scripts may read besides the machine's tools, separated by `:`."""
_TOOLS = ("/usr", "/bin", "/sbin", "/lib", "/lib32", "/lib64", "/libx32", "/opt", "/nix", "/gnu")
_FILE_VARIABLES = ("SSL_CERT_FILE", "SSL_CERT_DIR")
"""Environment variables of a build that name files. The sandbox includes these files."""
_SIXFOLD = ("sixfold", "sixfold_events", "sixfold_functions")
"""Packages that are outside Python's directory if Sixfold was installed from a clone."""
_PROBE_TIMEOUT_S = 10.0
_NOT_FOUND = 127
"""Exit code of a shell that cannot find a program."""


def build_wrapper(
    data_dir: Path,
    temporary: Path,
    *,
    readable: Iterable[Path] = (),
    writable: Iterable[Path] = (),
    survives_parent: bool = False,
    tmpfs_bytes: int = 0,
    extra_options: Iterable[str] = (),
) -> tuple[str, ...]:
    """Returns the bubblewrap (`bwrap`) arguments to put before a command, so that the command runs in a sandbox.

    The result is empty if bubblewrap does not work on this machine. Inside `data_dir`, the command can access only the
    paths `readable`, `writable` and `temporary`. `temporary` is also its /tmp. No path may contain a symbolic link.

    The command sees no other processes, and its child processes end with it. If `survives_parent` is true, it sees the
    processes of the machine, and its children may keep running after it ends. `extra_options` has more options for
    `bwrap`.

    With `tmpfs_bytes`, /tmp is instead a file system of that size in memory, if this version of bubblewrap can limit it.
    """
    # Never mount a path that a command can replace: with a symbolic link there, a later command could escape.
    if unavailable_reason():
        return ()
    has_tmpfs = tmpfs_bytes and can_limit_tmpfs()
    return (
        *_build_namespace_arguments(survives_parent=survives_parent),
        *(("--size", str(tmpfs_bytes), "--tmpfs") if has_tmpfs else ("--bind", str(temporary))),
        "/tmp",  # noqa: S108 (the sandbox's own)
        *("--bind", str(temporary), "/var/tmp"),  # noqa: S108
        *_read_only(_list_tool_paths()),
        *_hide_private_files("/etc"),
        *("--tmpfs", str(data_dir)),
        *(part for path in readable for part in ("--ro-bind", str(path), str(path))),
        *(part for path in (temporary, *writable) for part in ("--bind", str(path), str(path))),
        *extra_options,
        *("--remount-ro", str(data_dir)),
        *("--remount-ro", "/"),
        "--",
    )


def build_shared_memory_options(temporary: Path) -> tuple[str, ...]:
    """Returns the options that put /dev/shm into `temporary`. Otherwise files in /dev take memory that no limit counts."""
    return ("--bind", str(temporary), "/dev/shm", "--remount-ro", "/dev")  # noqa: S108 (the sandbox's own)


def search_path() -> str:
    """Returns the `PATH` for builds and deployment scripts: this process's `PATH` plus the Python interpreter's directory.

    With that directory, scripts find the command `sixfold` even if the virtual environment is not activated.
    """
    return os.pathsep.join((os.environ.get("PATH", os.defpath), os.path.dirname(sys.executable)))


@functools.cache
def unavailable_reason() -> str:
    """Returns why sandboxes do not work on this machine, and how to fix that; empty if they work."""
    if shutil.which("bwrap") is None:
        return "there is no bubblewrap; install it (Debian: `apt install bubblewrap`) and start Sixfold again"
    command = (*_build_namespace_arguments(), *_read_only(_list_tool_paths()), "--", "/bin/sh", "-c", ":")
    try:
        subprocess.run(command, check=True, capture_output=True, timeout=_PROBE_TIMEOUT_S, stdin=subprocess.DEVNULL)
    except subprocess.CalledProcessError as error:
        reason = error.stderr.decode(errors="replace").strip()
        return f"bubblewrap cannot work here ({reason}); allow user namespaces on this machine or in this container"
    except (OSError, subprocess.TimeoutExpired) as error:
        return f"bubblewrap cannot work here ({error})"
    return ""


@functools.cache
def can_limit_tmpfs() -> bool:
    """Returns whether bubblewrap has the option `--size`. Call it only if sandboxes work."""
    command = (shutil.which("bwrap") or "bwrap", "--help")
    return b"--size" in subprocess.run(command, check=False, capture_output=True, timeout=_PROBE_TIMEOUT_S).stdout


def get_hooks_warning() -> str:
    """Returns the warning that `sixfold up` prints if deployment hooks have no sandbox. Empty if they have one."""
    return _format_warning("deployment hooks")


def get_functions_warning() -> str:
    """Returns the warning that `sixfold up` prints if released functions have no sandbox. Empty if they have one."""
    return _format_warning("released functions")


def _format_warning(programs: str) -> str:
    reason = unavailable_reason()
    return reason and f"{programs} have no sandbox on this machine and can read all that this user can: {reason}"


def describe_exit(code: int, *, sandboxed: bool) -> str:
    """Describes for users how a command ended, given its exit code `code`.

    If a signal killed the command, the code is negative; in a sandbox, the code is instead 128 plus the signal's
    number.
    """
    if sandboxed and code == _NOT_FOUND:
        return f"exit code {code}: a program is not in the sandbox; name its directory in {TOOLS_VARIABLE}"
    if code < 0:
        return f"exit code {code} ({commands.describe_exit(code)})"
    if sandboxed and code - 128 in signal.valid_signals():
        return f"exit code {code} ({commands.describe_exit(128 - code)})"
    return commands.describe_exit(code)


def terminate(group: int) -> None:
    """Sends SIGTERM to the sandboxed processes in the process group `group`.

    The group's leader, bubblewrap, gets the signal only if the sandboxed command has not started yet. Otherwise
    bubblewrap exits by itself when the command ends.
    """
    members = [pid for pid in platform.process_ids() if _is_in(group, pid)]
    with contextlib.suppress(ProcessLookupError):
        if not members:  # the command has not started
            os.killpg(group, signal.SIGTERM)
    for pid in members:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGTERM)


def _is_in(group: int, pid: int) -> bool:
    """Returns whether the process `pid` is in the process group `group` and is not its leader."""
    with contextlib.suppress(ProcessLookupError):
        return pid != group and os.getpgid(pid) == group
    return False


def _build_namespace_arguments(*, survives_parent: bool = False) -> tuple[str, ...]:
    # The machine's /proc is mounted read-only, because root could change kernel settings through it.
    processes = (
        ("--ro-bind", "/proc", "/proc")
        if survives_parent
        else ("--unshare-pid", "--die-with-parent", "--proc", "/proc")
    )
    program = shutil.which("bwrap") or "bwrap"  # given a name only, uvloop starts a process for each directory in PATH
    return (program, "--unshare-user", "--unshare-ipc", "--cap-drop", "ALL", *processes, "--dev", "/dev")


def _list_tool_paths() -> list[Path]:
    """Returns the paths that a sandbox may read: system directories, Python, and the directories in `PATH`."""
    certificate_paths = [os.environ[name] for name in _FILE_VARIABLES if os.environ.get(name)]
    # Version managers (pyenv, asdf, mise) keep the programs beside a directory `shims`, which is what PATH names.
    searched = [
        os.path.dirname(directory) if os.path.basename(directory) == "shims" else directory
        for directory in search_path().split(os.pathsep)
    ]
    extra_tools = os.environ.get(TOOLS_VARIABLE, "").split(os.pathsep)
    # /etc/resolv.conf is a link to /run where systemd resolves names.
    system_paths = [*_TOOLS, "/etc", os.path.realpath("/etc/resolv.conf"), sys.prefix, sys.base_prefix]
    specs = filter(None, map(importlib.util.find_spec, _SIXFOLD))
    system_paths += [directory for spec in specs for directory in spec.submodule_search_locations or ()]
    paths: list[Path] = []
    for path in map(Path, [*system_paths, *certificate_paths, *extra_tools, *searched]):
        # bubblewrap cannot mount a path that this user cannot read.
        reachable = path.is_absolute() and path != Path("/") and os.access(path, os.R_OK)
        if reachable and not any(path.is_relative_to(included) for included in paths):
            paths.append(path)
    return paths


def _read_only(paths: Iterable[Path]) -> tuple[str, ...]:
    return tuple(part for path in paths for part in ("--ro-bind-try", str(path), str(path)))


def _hide_private_files(directory: str) -> list[str]:
    """Returns the `bwrap` options that hide the files in `directory` that are not world-readable.

    The result is empty unless this process runs as root.
    """
    if os.geteuid() != 0:
        return []
    covers: list[str] = []
    waiting = [directory]
    while waiting:
        with os.scandir(waiting.pop()) as entries:
            for entry in entries:
                if entry.is_symlink():  # known without a system call
                    continue
                try:
                    mode = entry.stat(follow_symlinks=False).st_mode
                except FileNotFoundError:  # gone in the meantime
                    continue
                if mode & stat.S_IROTH:
                    if stat.S_ISDIR(mode):
                        waiting.append(entry.path)
                elif stat.S_ISDIR(mode):
                    covers += ("--tmpfs", entry.path, "--remount-ro", entry.path)
                else:
                    covers += ("--ro-bind", os.devnull, entry.path)
    return covers
