"""Unpacks programs from Debian's packages into a cache directory. Nothing is installed, and root is not needed.

apt works with its own package lists in that directory, and checks their signatures.

A program looks for its helpers and plugins next to itself. So the cache always has the requested packages and their
dependencies from the same source package, even if the machine has them too. Only shared libraries may come from the
machine. The cache lists those, and is filled again when one of them has been removed, or when the machine has moved to
another release of its distribution.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import re
import shutil
import subprocess
from collections.abc import Callable, Collection, Sequence
from pathlib import Path
from platform import freedesktop_os_release
from typing import NamedTuple

from sixfold.concurrency.waits import Wait
from sixfold.errors import SixfoldError
from sixfold.files import private_files
from sixfold.files.lock import FileLock
from sixfold.machine import clock as clocks

TIMEOUT_S = 600
"""Time limit of each call of apt or dpkg."""
FETCH_VARIABLE = "SIXFOLD_FETCH_PROGRAMS"
"""With `always`, Sixfold runs HAProxy and MariaDB from Debian's packages in its cache, even if they are installed."""
PROGRAM_DIRECTORIES = ("usr/bin", "usr/sbin", "bin", "sbin")
LISTS_AGE_MAX_S = 24 * 3600
"""Older package lists are updated before a download."""
_SYSTEM_LIBRARIES = "system-libraries"
"""The file that lists the installed packages that a cached program needs. It exists only if the cache is complete."""
_RELEASE = "release"
"""The file with the release of the distribution for which a program was fetched."""
_APT_CONFIGURATION = """\
// The machine's hooks and extra indexes are for its own lists.
#clear APT::Update;
Acquire::IndexTargets::deb::DEP-11::DefaultEnabled "false";
Acquire::IndexTargets::deb::CNF::DefaultEnabled "false";
Acquire::Languages "none";
Acquire::Retries "1";
// The files belong to the user who runs apt. apt would give them to a user of its own.
APT::Sandbox::User "";
Debug::NoLocking "true";
Dir::Cache::pkgcache "pkgcache.bin";
Dir::Cache::srcpkgcache "srcpkgcache.bin";
"""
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
                str(path) for directory in ("usr/lib", "lib") for path in (root / directory).glob("*-linux-gnu*")
            )
            self.environment["LD_LIBRARY_PATH"] = os.pathsep.join(libraries)

    def path(self, name: str) -> str:
        """Returns the path of the program `name`. Raises PackageError."""
        path = shutil.which(name, path=self.environment["PATH"])
        if path is None:
            raise PackageError(f"expected a program {name} in Debian's packages, found none")
        return path

    def version(self, name: str) -> str:
        """Returns the version number that a program prints for `--version`."""
        output = _run([self.path(name), "--version"], self.environment)
        match = _VERSION.search(output.removeprefix(self.path(name)))
        return match.group() if match else output.splitlines()[0]


def get_cache_directory() -> Path:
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
    """Downloads and unpacks Debian `packages` unless they are cached. Returns their programs. Raises PackageError.

    Of their dependencies, it fetches those from the same source package, and the shared libraries that the machine
    lacks. Name any other package that the programs need. The call blocks, and reports its progress as a `Wait`.
    """
    for tool in ("apt-get", "apt-cache", "dpkg", "dpkg-query"):
        if shutil.which(tool) is None:
            raise PackageError(f"{name} comes from Debian's packages, and this machine has no {tool}")
    cache = get_cache_directory()
    home = cache / f"{name}-{hashlib.sha256(' '.join(packages).encode()).hexdigest()[:12]}"
    lock = FileLock(cache / "apt.lock")
    try:
        if not _is_usable(home):
            with Wait(f"fetching {name} from Debian's packages", "another process is fetching packages") as wait:
                cache.mkdir(parents=True, exist_ok=True)
                lock.acquire(wait=True)
                if not _is_usable(home):
                    _fill(home, packages, _Apt(cache / "apt"), wait)
    except OSError as error:
        raise PackageError(f"{name} cannot be unpacked in {cache}: {error.strerror}") from error
    finally:
        lock.release()
    return Programs(home / "root")


def _is_usable(home: Path) -> bool:
    try:
        libraries = (home / _SYSTEM_LIBRARIES).read_text().split()
    except FileNotFoundError:
        return False
    with contextlib.suppress(FileNotFoundError):
        if (home / _RELEASE).read_text() != _read_release():
            return False
    return _list_installed_packages().issuperset(libraries)


def _read_release() -> str:
    """Returns the machine's distribution and its release, such as `debian 12`; empty if they are not known."""
    try:
        fields = freedesktop_os_release()
    except OSError:
        return ""
    return f"{fields['ID']} {fields.get('VERSION_ID', '')}"


def _list_installed_packages() -> set[str]:
    """Returns the names of the installed packages, without those for a foreign architecture."""
    architectures = ("all", _run(["dpkg", "--print-architecture"]).strip())
    listing = _run(["dpkg-query", "--show", "--showformat=${Package} ${db:Status-Status} ${Architecture}\\n"])
    rows = (line.split(" ") for line in listing.splitlines())
    return {name for name, status, architecture in rows if status == "installed" and architecture in architectures}


class _Package(NamedTuple):
    """An entry of apt's package lists."""

    name: str
    source: str
    section: str
    size_bytes: int

    @property
    def is_library(self) -> bool:
        # Debian Policy 8.1: the name of a shared library's package ends with the version of its interface.
        return self.section.endswith("libs") or (self.name.startswith("lib") and self.name[-1].isdigit())


class _Apt:
    """Runs apt with package lists in `directory`, which all programs share. Methods raise PackageError and OSError."""

    def __init__(self, directory: Path) -> None:
        for part in ("lists", "archives"):
            (directory / part / "partial").mkdir(parents=True, exist_ok=True)
        configuration = directory / "apt.conf"
        configuration.write_text(_APT_CONFIGURATION)
        self._updated = directory / "updated"
        self._options = ["-qq", "-c", str(configuration)]
        self._options += ["-o", f"Dir::State::Lists={directory / 'lists'}", "-o", f"Dir::Cache={directory}"]

    def has_recent_lists(self) -> bool:
        if not self._updated.exists() or self._updated.read_text() != _read_release():
            return False
        age_s = clocks.SystemClock().now() - self._updated.stat().st_mtime
        return abs(age_s) < LISTS_AGE_MAX_S

    def update(self) -> str:
        """Updates the lists. Returns the error if a source failed; the other sources may still have the packages."""
        try:
            _run(["apt-get", "update", *self._options, "-o", "APT::Update::Error-Mode=any"])
        except PackageError as error:
            return str(error)
        finally:
            self._updated.write_text(_read_release())
        return ""

    def resolve(self, names: Sequence[str], *, on_empty_system: bool) -> set[str]:
        """Returns the packages that an installation of `names` would add or upgrade."""
        status = ["-o", f"Dir::State::Status={os.devnull}"] if on_empty_system else []
        plan = _run(["apt-get", "install", *self._options, *status, "--simulate", "--no-install-recommends", *names])
        return {line.split()[1] for line in plan.splitlines() if line.startswith("Inst ")}

    def show(self, names: Collection[str]) -> list[_Package]:
        packages = []
        listing = _run(["apt-cache", "show", *self._options, "--no-all-versions", *sorted(names)])
        for paragraph in listing.strip().split("\n\n"):
            fields: dict[str, str] = dict(re.findall(r"^(\S+): (\S+)", paragraph, re.MULTILINE))
            name = fields["Package"]
            size_bytes = int(fields.get("Size", 0))
            packages.append(_Package(name, fields.get("Source", name), fields.get("Section", ""), size_bytes))
        return packages

    def download(self, names: Sequence[str], directory: Path) -> None:
        _run(["apt-get", "download", *self._options, *names], directory=directory)


def _fill(home: Path, names: Sequence[str], apt: _Apt, wait: Wait) -> None:
    if apt.has_recent_lists():
        with contextlib.suppress(PackageError):  # the lists may name a version that has been replaced since
            _unpack(home, names, apt, wait)
            return
    wait.update("updating the package lists")
    update_error = apt.update()
    try:
        _unpack(home, names, apt, wait)
    except PackageError as error:
        raise PackageError(f"{update_error}; then {error}" if update_error else str(error)) from error


def _unpack(home: Path, names: Sequence[str], apt: _Apt, wait: Wait) -> None:
    wait.update("resolving dependencies")
    packages = apt.show(apt.resolve(names, on_empty_system=True))
    sources = {package.source for package in packages if package.name in names}
    usable = _list_installed_packages() - apt.resolve(names, on_empty_system=False)
    downloads = []
    system_libraries = []
    for package in packages:
        if package.source in sources or (package.is_library and package.name not in usable):
            downloads.append(package)
        elif package.is_library:
            system_libraries.append(package.name)

    # Running programs keep their files until the new ones are complete.
    draft = home / "draft"
    shutil.rmtree(draft, ignore_errors=True)
    draft.mkdir(parents=True)
    total_mb = sum(package.size_bytes for package in downloads) / 1e6
    wait.reason = lambda: f"downloading, {_measure_size_bytes(draft) / 1e6:.1f} of {total_mb:.1f} MB"
    apt.download([package.name for package in downloads], draft)
    for archive in sorted(draft.glob("*.deb")):
        wait.update(f"unpacking {archive.name.partition('_')[0]}")
        _run(["dpkg", "--extract", str(archive), str(draft / "root")])
    (home / _SYSTEM_LIBRARIES).unlink(missing_ok=True)
    if (home / "root").exists():
        (home / "root").rename(draft / "replaced")
    (draft / "root").rename(home / "root")
    private_files.replace(home / _RELEASE, _read_release().encode())
    private_files.replace(home / _SYSTEM_LIBRARIES, "\n".join(system_libraries).encode())
    shutil.rmtree(draft)


def _measure_size_bytes(directory: Path) -> int:
    """Returns the size of the archives in `directory`; 0 if one is removed meanwhile."""
    try:
        return sum(archive.stat().st_size for archive in directory.glob("*.deb"))
    except OSError:
        return 0


def _run(command: list[str], environment: dict[str, str] | None = None, directory: Path | None = None) -> str:
    try:
        completed = subprocess.run(
            command,
            cwd=directory,
            env={**os.environ, "LC_ALL": "C", **(environment or {})},
            capture_output=True,
            text=True,
            timeout=TIMEOUT_S,
            check=False,
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise PackageError(f"`{command[0]}` could not be run: {error}") from error
    if completed.returncode:
        lines = (completed.stderr.strip() or completed.stdout.strip()).split("\n")
        cause = next((line for line in lines if line.startswith("E: ")), lines[-1])  # apt's later errors are summaries
        raise PackageError(f"expected `{' '.join(command[:2])}` to succeed, found: {cause}")
    return completed.stdout
