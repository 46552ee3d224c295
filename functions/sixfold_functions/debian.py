"""Unpacks programs from Debian's packages into a cache folder. Nothing is installed, and root is not needed.

apt works with its own lists in that folder. It checks the signatures, and fetches only what the machine lacks.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import re
import shutil
import subprocess
from collections.abc import Callable, Sequence
from pathlib import Path

from sixfold.errors import SixfoldError
from sixfold.files.lock import FileLock

TIMEOUT_S = 600
"""Time limit of each call of apt or dpkg."""
FETCH_VARIABLE = "SIXFOLD_FETCH_PROGRAMS"
"""With `always`, Sixfold runs HAProxy and MariaDB from Debian's packages in its cache, even if they are installed."""
PROGRAM_DIRECTORIES = ("usr/bin", "usr/sbin", "bin", "sbin")
_VERSION = re.compile(r"\d+\.\d+\.\d+\S*")


class PackageError(SixfoldError):
    """A program is not available on this machine. The message says why."""


class Programs:
    """Finds programs in Debian packages that are unpacked in `root`, or else on this machine.

    `environment` has the variables that these programs need to run.
    """

    def __init__(self, root: Path | None = None) -> None:
        self.root = root
        binaries = [str(root / name) for name in PROGRAM_DIRECTORIES] if root else []
        self.environment = {"PATH": os.pathsep.join([*binaries, os.environ.get("PATH", os.defpath), "/usr/sbin"])}
        if root:
            libraries = sorted(
                str(path) for where in ("usr/lib", "lib") for path in (root / where).glob("*-linux-gnu*")
            )
            self.environment["LD_LIBRARY_PATH"] = os.pathsep.join(libraries)

    def path(self, name: str) -> str:
        """Returns the path of the program `name`. Raises PackageError."""
        found = shutil.which(name, path=self.environment["PATH"])
        if found is None:
            raise PackageError(f"expected a program {name} in Debian's packages, found none")
        return found

    def version(self, name: str) -> str:
        """Returns the version number that a program prints for `--version`."""
        said = _run([self.path(name), "--version"], self.environment)
        found = _VERSION.search(said.removeprefix(self.path(name)))
        return found.group() if found else said.splitlines()[0]


def cache_directory() -> Path:
    """Returns the directory into which packages are unpacked."""
    return Path(os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache")) / "sixfold" / "debian"


def find(name: str, packages: Sequence[str], check: Callable[[Programs], object] | None = None) -> Programs:
    """Returns the machine's programs if the program `name` is installed, or else fetches `packages`.

    `check` replaces the search for `name`: it raises PackageError if the machine's programs are not sufficient. The
    call blocks. Raises PackageError.
    """
    setting = os.environ.get(FETCH_VARIABLE, "")
    if setting not in ("", "always"):
        raise PackageError(f"expected {FETCH_VARIABLE} to be `always` or empty, found {setting!r}")
    if not setting:
        installed = Programs()
        with contextlib.suppress(PackageError):
            if check is None:
                installed.path(name)
            else:
                check(installed)
            return installed
    return fetch(name, packages)


def fetch(name: str, packages: Sequence[str]) -> Programs:
    """Downloads and unpacks Debian `packages` unless they are cached. Returns their programs. Raises PackageError."""
    for tool in ("apt-get", "dpkg"):
        if shutil.which(tool) is None:
            raise PackageError(f"{name} comes from Debian's packages, and this machine has no {tool}")
    cache = cache_directory()
    home = cache / f"{name}-{hashlib.sha256(' '.join(packages).encode()).hexdigest()[:12]}"
    complete, lock = home / "complete", FileLock(cache / f"{name}.lock")
    try:
        if not complete.exists():
            cache.mkdir(parents=True, exist_ok=True)
            lock.acquire(wait=True)
        if not complete.exists():
            shutil.rmtree(home, ignore_errors=True)
            _unpack(packages, home)
            complete.touch()
    except OSError as error:
        raise PackageError(f"{name} cannot be unpacked in {cache}: {error.strerror}") from error
    finally:
        lock.release()
    return Programs(home / "root")


def _unpack(wanted: Sequence[str], home: Path) -> None:
    packages, root = home / "packages", home / "root"
    for folder in (home / "lists" / "partial", home / "archives" / "partial", packages, root):
        folder.mkdir(parents=True)
    apt = ["apt-get", "-qq", "-o", f"Dir::State::Lists={home / 'lists'}", "-o", f"Dir::Cache={home}"]
    # The lists belong to the user who runs this. apt would give them to a user of its own.
    apt += ["-o", "Debug::NoLocking=1", "-o", "APT::Sandbox::User="]
    _run([*apt, "update"])
    planned = _run([*apt, "--simulate", "--no-install-recommends", "install", *wanted])
    names = [line.split()[1] for line in planned.splitlines() if line.startswith("Inst ")]
    if names:
        _run([*apt, "download", *names], folder=packages)
    for package in sorted(packages.iterdir()):
        _run(["dpkg", "--extract", str(package), str(root)])
    shutil.rmtree(packages)
    shutil.rmtree(home / "lists")


def _run(command: list[str], environment: dict[str, str] | None = None, folder: Path | None = None) -> str:
    try:
        done = subprocess.run(
            command,
            cwd=folder,
            env={**os.environ, "LC_ALL": "C", **(environment or {})},
            capture_output=True,
            text=True,
            timeout=TIMEOUT_S,
            check=False,
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise PackageError(f"`{command[0]}` could not be run: {error}") from error
    if done.returncode:
        last = (done.stderr.strip() or done.stdout.strip()).rpartition("\n")[2]
        raise PackageError(f"expected `{' '.join(command[:2])} … {command[-1]}` to succeed, found: {last}")
    return done.stdout
