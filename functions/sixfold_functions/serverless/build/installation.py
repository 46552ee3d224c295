"""Puts the files of a version on this machine. All can be created again from its archive and its lock.

In `<data_dir>/serverless/installed`, each directory is complete or missing, and never changes:

- `code-DIGEST` has an unpacked archive.
- `packages-DIGEST` has the packages of a lock. The versions of one application share it. Applications do not, because
  a project can influence how its packages are built.
- `python-DIGEST` is a small virtual environment. It has links to the system's packages, and the paths of the other two.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import hashlib
import os
import sys
import sysconfig
from collections.abc import Awaitable, Callable, Collection, Iterable
from pathlib import Path
from typing import NamedTuple

import msgspec
from packaging.utils import canonicalize_name

from sixfold.concurrency import commands
from sixfold.machine import platform
from sixfold.machine.extras import RELEASED_MARKER
from sixfold.process import Process
from sixfold_functions.serverless.build import requirements, system_packages
from sixfold_functions.serverless.build.errors import BuildError
from sixfold_functions.serverless.build.objects import build_owner
from sixfold_functions.serverless.build.uv_commands import Installer, Lock
from sixfold_functions.serverless.isolation.launches import create_directory
from sixfold_functions.serverless.model import Version
from sixfold_functions.shared.programs import sandbox
from sixfold_functions.shared.stores import archive, content_store

DIRECTORY = "serverless/installed"
COMPILE_TIMEOUT_S = 30.0
"""After this time, the remaining modules of an archive are compiled at each import."""
_LAMBDA_PACKAGES = ("boto3",)
"""What a handler gets from AWS's runtime for Python."""
_SITE_PACKAGES = "site-packages"


class Installation(NamedTuple):
    """How to start a Python that has Sixfold and the dependencies of a version, and no other package.

    The code of a module is at the end of its `sys.path`. The code of a Lambda handler is not in it, because it has its
    own packages: the handler's process puts `code_dir` first.
    """

    code_dir: Path
    python: tuple[str, ...]
    readable: tuple[Path, ...]
    """What a sandbox must let it read besides the machine's tools."""


async def install(process: Process, version: Version) -> Installation:
    """Installs `version` unless that is done. Several processes may call it at once.

    Raises BuildError, ObjectError if the archive or the lock is lost, and OSError.
    """
    code_dir = await _unpack(process, version)
    lock = await read_lock(process, version)
    is_handler = bool(version.configuration.runtime)
    system = await asyncio.to_thread(system_packages.collect, lock.extras, _LAMBDA_PACKAGES if is_handler else ())
    _check_constraints(lock, system.constraints)
    directories = [code_dir]
    packages_dir = None
    if lock.lines:
        directories.append(await _install_packages(process, version, code_dir, lock))
        packages_dir = directories[-1] / _SITE_PACKAGES
    replaced = _list_names(packages_dir) if packages_dir else set()
    links = [path for package in system.packages if package.name not in replaced for path in package.paths]
    path_lines = [f"import site; site.addsitedir({str(packages_dir)!r})"] if packages_dir else []
    if not is_handler:  # Python prints a message at each start if a directory is missing
        path_lines += [str(path) for path in (code_dir, code_dir / "src") if path.is_dir()]

    async def create(target: Path) -> None:
        site_packages = await asyncio.to_thread(_create_environment, target, links, path_lines)
        metadata = None if is_handler else await asyncio.to_thread(requirements.read_metadata, code_dir)
        if metadata and canonicalize_name(metadata.name) not in replaced | _list_names(site_packages):
            _write_metadata(site_packages, metadata)

    name = _format_name("python", sys.executable, sys.version, *map(str, links), *path_lines)
    directories.append(await _create_once(process, f"{name}-{version.code.digest}", create))
    outside = {path.parent for path in links if not path.is_relative_to(sys.prefix) and path.suffix == ".dist-info"}
    python = (str(directories[-1] / "bin" / "python"), "-P")
    return Installation(code_dir, python, (*directories, *sorted(outside)))


async def lock_dependencies(
    process: Process, version: Version, live: Version | None, extras: Collection[str] = ()
) -> tuple[Version, str]:
    """Resolves and stores the dependencies of `version`, which also gets these `extras` of Sixfold.

    Returns the version with its lock, and a summary for people. Raises the errors of `install`.
    """
    code_dir = await _unpack(process, version)
    declared = await asyncio.to_thread(requirements.read, code_dir)
    declared.extras.update(extras)
    previous = await read_lock(process, live) if live else Lock()
    async with _open_scratch(process) as scratch:
        lock = await Installer(process.data_dir.resolve(), code_dir, scratch, declared).resolve(previous)
    objects = content_store.get_store(process.data_dir)
    digest = await objects.put(build_owner(version.application_id), lock.encode()) if any(lock) else ""
    count = f"{len(lock.lines) or 'no'} package{'' if len(lock.lines) == 1 else 's'}"
    locked = msgspec.structs.replace(version, code=msgspec.structs.replace(version.code, lock_digest=digest))
    return locked, f"{count} from {declared.source}" if declared.source else count


async def read_lock(process: Process, version: Version) -> Lock:
    """Returns the locked dependencies of `version`. Raises ObjectError."""
    if not version.code.lock_digest:
        return Lock()
    objects = content_store.get_store(process.data_dir)
    return Lock.decode(await objects.get(build_owner(version.application_id), version.code.lock_digest))


def list_name_endings(version: Version) -> tuple[str, ...]:
    """Returns how the names of the directories end that `version` may need."""
    return version.code.digest, _format_packages_name(version)


async def _unpack(process: Process, version: Version) -> Path:
    owner = build_owner(version.application_id)
    digest = version.code.digest
    objects = content_store.get_store(process.data_dir)
    await objects.size(owner, digest)  # only an owner may use the directory

    async def create(target: Path) -> None:
        scratch = target.parent
        await objects.save(owner, digest, scratch / "code.zip")
        try:
            await asyncio.to_thread(archive.unpack, scratch / "code.zip", target)
        except archive.ArchiveError as error:
            raise BuildError(str(error)) from error
        # In the sandbox, because `__pycache__` may be a link. A syntax error is reported at the import.
        wrapper = sandbox.build_wrapper(process.data_dir.resolve(), scratch)
        command = (*wrapper, sys.executable, "-I", "-S", "-m", "compileall", "-qq", "-e", str(target), str(target))
        await commands.run(command, directory=Path("/"), environment={}, timeout_s=COMPILE_TIMEOUT_S)

    return await _create_once(process, f"code-{digest}", create)


async def _install_packages(process: Process, version: Version, code_dir: Path, lock: Lock) -> Path:
    async def create(target: Path) -> None:
        declared = await asyncio.to_thread(requirements.read, code_dir)
        installer = Installer(process.data_dir.resolve(), code_dir, target.parent, declared)
        await installer.install(lock, target / _SITE_PACKAGES)
        if any(path.is_symlink() for path in (target, target / _SITE_PACKAGES)):  # it would be mounted
            raise BuildError("cannot install the dependencies: the build of a package has replaced their directory")

    return await _create_once(process, _format_packages_name(version), create)


def _format_packages_name(version: Version) -> str:
    return _format_name("packages", version.application_id, version.code.lock_digest, sysconfig.get_config_var("SOABI"))


def _format_name(kind: str, *parts: str) -> str:
    return f"{kind}-{hashlib.sha256(repr(parts).encode()).hexdigest()[:32]}"


def _list_names(packages_dir: Path) -> set[str]:
    return {canonicalize_name(path.name.partition("-")[0]) for path in packages_dir.glob("*.dist-info")}


def _check_constraints(lock: Lock, constraints: Iterable[system_packages.Constraint]) -> None:
    """Raises BuildError if Sixfold was upgraded, and no longer works with a locked package."""
    versions = dict(lock.pins.keys())
    for constraint in constraints:
        version = versions.get(constraint.name, "")
        is_relevant = version and constraint.required_by not in versions
        if is_relevant and not constraint.requirement.specifier.contains(version, prereleases=True):
            raise BuildError(
                f"this version has {constraint.name} {version}, but {constraint.required_by} now requires "
                f"{constraint}; release the application again"
            )


def _create_environment(target: Path, links: list[Path], path_lines: list[str]) -> Path:
    """Returns the environment's directory of packages."""
    interpreter = Path(vars(sys)["_base_executable"]).resolve()  # as the module venv; sys.executable may be a copy
    (target / "bin").mkdir(parents=True)
    (target / "bin" / "python").symlink_to(interpreter)
    (target / "pyvenv.cfg").write_text(f"home = {interpreter.parent}\ninclude-system-site-packages = false\n")
    (target / RELEASED_MARKER).touch()
    site_packages = Path(sysconfig.get_path("purelib", "venv", {"base": str(target)}))
    site_packages.mkdir(parents=True)
    caches = [path.parent / "__pycache__" for path in links if path.suffix == ".py"]
    for name, path in {path.name: path for path in (*caches, *links)}.items():
        (site_packages / name).symlink_to(path)
    (site_packages / "version.pth").write_text("".join(f"{line}\n" for line in path_lines))
    return site_packages


def _write_metadata(site_packages: Path, metadata: requirements.Metadata) -> None:
    """Lets `importlib.metadata` find the project, which is not installed. Source: the PyPA's "Core metadata"."""
    directory = site_packages / f"{canonicalize_name(metadata.name).replace('-', '_')}-{metadata.version}.dist-info"
    directory.mkdir()
    fields = f"Metadata-Version: 2.1\nName: {metadata.name}\nVersion: {metadata.version}\nSummary: {metadata.summary}\n"
    (directory / "METADATA").write_text(fields, encoding="utf-8")


async def _create_once(process: Process, name: str, create: Callable[[Path], Awaitable[None]]) -> Path:
    """Returns the directory `name`. If it is missing, calls `create` with a path in a scratch directory."""
    directory = process.data_dir.resolve() / DIRECTORY / name
    with contextlib.suppress(FileNotFoundError):
        os.utime(directory)  # the garbage collection keeps what was used recently
        return directory
    async with _open_scratch(process) as scratch:
        await create(scratch / "new")
        await asyncio.to_thread(_commit, scratch / "new", directory)
    return directory


def _commit(source: Path, directory: Path) -> None:
    for parent, _, names in os.walk(source):
        for path in (*(Path(parent, name) for name in names), Path(parent)):
            if not path.is_symlink() and (path.is_file() or path.is_dir()):
                with contextlib.suppress(PermissionError):  # then no worker reads it either
                    platform.sync_path(path)
    try:
        source.rename(directory)
    except OSError as error:
        if error.errno not in (errno.ENOTEMPTY, errno.EEXIST):  # another process was faster
            raise


def _open_scratch(process: Process) -> contextlib.AbstractAsyncContextManager[Path]:
    root = process.data_dir.resolve() / DIRECTORY
    root.mkdir(mode=0o700, parents=True, exist_ok=True)
    return create_directory(root, ".partial-")
