"""Programs that tests run. One that the machine lacks is fetched from Debian's packages, without installing it."""

from __future__ import annotations

import functools
import os
import shlex
from pathlib import Path

from sixfold_functions.shared.programs import debian, sandbox

PACKAGES = {
    "bwrap": "bubblewrap",
    "curl": "curl",
    "git-lfs": "git-lfs",
    "ip": "iproute2",
    "jq": "jq",
    "nginx": "nginx",
    "prometheus": "prometheus",
    "setfacl": "acl",
    "softhsm2-util": "softhsm2",
    "ssh": "openssh-client",
    "unzip": "unzip",
}
"""The Debian package of each program."""


@functools.cache
def provide(program: str) -> str:
    """Puts `program` on the PATH of this process. Returns why it cannot be used and what to install; empty if it can."""
    package = PACKAGES[program]
    try:
        programs = _find(program)
    except debian.PackageError as error:
        return f"{program} is missing; install the package {package} ({error})"
    if programs.root is not None:
        os.environ["PATH"] = f"{_write_launchers(programs)}{os.pathsep}{os.environ['PATH']}"
    if program == "bwrap":
        sandbox.unavailable_reason.cache_clear()
        return sandbox.unavailable_reason()
    return ""


def prefix(program: str) -> Path:
    """Returns the directory that has the `usr` of `program`. Raises PackageError."""
    return _find(program).root or Path("/")


@functools.cache  # later, the launchers on the PATH would count as installed
def _find(program: str) -> debian.Programs:
    return debian.find(program, [PACKAGES[program]])


def _write_launchers(programs: debian.Programs) -> Path:
    """Returns a directory with a script for each fetched program, which starts it with its shared libraries."""
    assert programs.root is not None
    directory = programs.root.with_name("launchers")
    directory.mkdir(exist_ok=True)
    libraries = programs.environment.get("LD_LIBRARY_PATH")
    export = f"export LD_LIBRARY_PATH={shlex.quote(libraries)}\n" if libraries else ""
    for path in (path for parent in debian.PROGRAM_DIRECTORIES for path in (programs.root / parent).glob("*")):
        draft = directory / f".{path.name}.{os.getpid()}"  # other test processes may run the script at this moment
        draft.write_text(f'#!/bin/sh\n{export}exec {shlex.quote(str(path))} "$@"\n')
        draft.chmod(0o755)
        draft.rename(directory / path.name)
    return directory
