"""Installs a revision on an instance (the step Install): creates directories, copies files and sets permissions.

The files of the last revision are removed first. Then the whole plan is made and written to disk, before the first path
is created. Paths are absolute paths of the instance, below its root.

Source for order, conflicts and manifest: aws-codedeploy-agent, installer.rb and install_instruction.rb.
"""

from __future__ import annotations

import contextlib
import errno
import functools
import grp
import os
import posixpath
import pwd
import shutil
import stat
from collections.abc import Callable, Iterator
from pathlib import Path

import msgspec

from sixfold.errors import SixfoldError
from sixfold.files import private_files
from sixfold_functions.deploy.agent.state_directory import (
    CLEANUP_MANIFEST,
    OutsideRootError,
    StateDirectory,
    open_pinned,
)
from sixfold_functions.deploy.revision.appspec import AppSpec, FileExists, Permission
from sixfold_functions.policy import wildcards


class InstallError(SixfoldError):
    """The revision cannot be installed."""


class Mkdir(msgspec.Struct, frozen=True, tag="mkdir", tag_field="type"):
    """Create a directory."""

    path: str


class Copy(msgspec.Struct, frozen=True, tag="copy", tag_field="type"):
    """One step of an installation: copies a file or link from the revision to the instance."""

    source: str
    path: str


class Chmod(msgspec.Struct, frozen=True, tag="chmod", tag_field="type"):
    """Set the mode of a file or directory that the plan creates."""

    path: str
    mode: int


class Chown(msgspec.Struct, frozen=True, tag="chown", tag_field="type"):
    """A step of an installation plan: sets the owner and group of a file or directory that the plan creates."""

    path: str
    owner: str | None
    group: str | None


Instruction = Mkdir | Copy | Chmod | Chown


class Plan(msgspec.Struct, frozen=True):
    """The steps that install a revision on an instance, in order."""

    instructions: list[Instruction]

    @property
    def created_paths(self) -> list[str]:
        """Paths that the plan creates, in order. They are recorded so that the next deployment can remove them."""
        return [instruction.path for instruction in self.instructions if isinstance(instruction, Mkdir | Copy)]


def build_plan(spec: AppSpec, archive: Path, on_instance: Callable[[str], Path]) -> Plan:
    """Plans how to put the unpacked `archive` on the instance. Raises InstallError if that is impossible.

    `on_instance` maps a path of the instance to its real path.
    """
    builder = _PlanBuilder(spec, on_instance)
    for mapping in spec.files:
        for source, path in _walk_sources(archive / mapping.source, mapping.destination, archive):
            builder.copy(source, path)
    for permission in spec.permissions:
        builder.add_permission(permission)
    return Plan([*builder.instructions, *builder.permissions])


def _walk_sources(source: Path, destination: str, archive: Path) -> Iterator[tuple[Path, str]]:
    """Yields (source, destination) for everything below `source`; directories come before their content."""
    if not _is_directory(source):
        yield source, posixpath.join(destination, source.name)
        return
    yield source, destination
    with open_pinned(source, archive) as directory:
        names = sorted(os.listdir(directory))
    for child in (source / name for name in names):
        child_destination = posixpath.join(destination, child.name) if _is_directory(child) else destination
        yield from _walk_sources(child, child_destination, archive)


def _is_directory(path: Path) -> bool:
    return path.is_dir() and not path.is_symlink()


class _PlanBuilder:
    def __init__(self, spec: AppSpec, on_instance: Callable[[str], Path]) -> None:
        self._spec = spec
        self._on_instance = on_instance
        self.instructions: list[Mkdir | Copy] = []
        self.permissions: list[Instruction] = []
        self._copies: dict[str, Path] = {}
        self._directories: set[str] = set()
        self._permitted: dict[str, int] = {}

    def copy(self, source: Path, path: str) -> None:
        if _is_directory(source):
            self._add_directory(path)
            return
        self._add_directory(posixpath.dirname(path))
        if path in self._copies:
            raise InstallError(f"`files` maps two sources to {path}; the first is {self._copies[path].name}")
        if path in self._directories:
            raise InstallError(f"{path} would be a file and a directory")
        self._copies[path] = source
        real_path = self._on_instance(path)
        if _is_directory(real_path):
            raise InstallError(f"{path} is a directory on the instance, but a file in the revision")
        if real_path.exists() or real_path.is_symlink():
            if self._spec.file_exists in (None, FileExists.DISALLOW):
                raise InstallError(
                    f"{path} exists on the instance and was not installed by the last deployment; remove it, or set "
                    "file_exists_behavior to OVERWRITE or RETAIN in the AppSpec"
                )
            if self._spec.file_exists is FileExists.RETAIN:
                return
        self.instructions.append(Copy(str(source), path))

    def _add_directory(self, path: str) -> None:
        if path in self._directories or path == "/":
            return
        self._add_directory(posixpath.dirname(path))
        if path in self._copies:
            raise InstallError(f"{path} would be a file and a directory")
        real_path = self._on_instance(path)
        if not real_path.is_dir() and (real_path.exists() or real_path.is_symlink()):
            raise InstallError(f"{path} is a file on the instance, but a directory in the revision")
        self._directories.add(path)
        if not real_path.is_dir():
            self.instructions.append(Mkdir(path))

    def add_permission(self, permission: Permission) -> None:
        """Adds a permission from the AppSpec file to the installation plan, as CodeDeploy does.

        A permission for a file applies to that file. One for a directory applies to what the plan creates in the
        directory.
        """
        if permission.object in self._copies:
            if permission.pattern != "**" or permission.excepts:
                raise InstallError(
                    f"{self._spec.file}:{permission.line}: {permission.object} is a file; its permissions cannot have "
                    "`pattern` or `except`"
                )
            if "file" in permission.types:
                self._set(permission, permission.object)
            return
        base = permission.object.rstrip("/") + "/"
        created = [
            ("directory" if isinstance(instruction, Mkdir) else "file", instruction.path)
            for instruction in self.instructions
        ]
        for kind, path in created:
            relative_path = path.removeprefix(base)
            if kind not in permission.types or relative_path == path or not _matches(relative_path, permission.pattern):
                continue
            if not any(_matches(relative_path, pattern) for pattern in permission.excepts):
                self._set(permission, path)

    def _set(self, permission: Permission, path: str) -> None:
        if path in self._permitted:
            raise InstallError(
                f"{self._spec.file}:{permission.line}: permissions of {path} are set twice "
                f"(first on line {self._permitted[path]})"
            )
        self._permitted[path] = permission.line
        if permission.owner or permission.group:
            self.permissions.append(Chown(path, permission.owner, permission.group))
        if permission.mode is not None and not (path in self._copies and self._copies[path].is_symlink()):
            self.permissions.append(Chmod(path, permission.mode))


def _matches(relative_path: str, pattern: str) -> bool:
    """Matches a relative path. `**` matches everything; `*` matches part of a name, but no slash."""
    if pattern == "**":
        return True
    # Path and pattern must have the same number of slashes. Then `*` cannot match a slash.
    return relative_path.count("/") == pattern.count("/") and wildcards.matches(
        relative_path, _compile_pattern(pattern)
    )


@functools.lru_cache(maxsize=wildcards.PARSED_MAX)
def _compile_pattern(pattern: str) -> wildcards.ResolvedPattern:
    """Compiles `pattern`. Only `*` is a wildcard; a question mark matches itself."""
    return wildcards.resolve_pattern((char, char != "*") for char in pattern)


# Install removes the files of the last revision, then executes the plan for the new one.
# After a crash: the manifest is written before the first path is created, so the next deployment knows what to remove.
# Removal is idempotent, and the old manifest is deleted only after everything in it is removed.

_TEMPORARY_NAME = ".sixfold-new"
"""Name of a file during the copy. It is renamed when it is complete."""


def install(directory: StateDirectory, group_id: str, spec: AppSpec, archive: Path) -> Plan:
    """Installs the files of the revision in `archive` on this instance. Returns the installation plan that it ran.

    Raises InstallError, OutsideRootError or OSError.
    """
    undo(directory, group_id)
    plan = build_plan(spec, archive, directory.on_instance)
    private_files.replace(directory.plan(group_id), msgspec.json.encode(plan))
    CLEANUP_MANIFEST.write(directory.cleanup_manifest(group_id), list(plan.created_paths))
    for instruction in plan.instructions:
        _execute(directory, archive, instruction)
    return plan


def undo(directory: StateDirectory, group_id: str) -> None:
    """Removes the files and directories that the group's last Install created, newest first.

    Keeps directories that are not empty. Does nothing if there is no cleanup manifest, the file that lists these paths.
    """
    manifest = directory.cleanup_manifest(group_id)
    paths = CLEANUP_MANIFEST.read(manifest)
    if paths is None:
        return
    real_paths = [directory.root / path.lstrip("/") for path in paths if path]
    # If a directory is missing, or a script has replaced it by a link that leads out, there is nothing to remove.
    ignore_missing = contextlib.suppress(FileNotFoundError, NotADirectoryError, OutsideRootError)
    for real_path in real_paths:  # the AppSpec's permissions may have closed a directory to the agent
        if os.path.isdir(real_path) and not os.path.islink(real_path) and not os.access(real_path, os.W_OK | os.X_OK):
            with ignore_missing, contextlib.suppress(PermissionError), open_pinned(real_path, directory.root) as pinned:
                pinned.chmod(pinned.stat().st_mode | stat.S_IRWXU)
    for real_path in reversed(real_paths):
        with ignore_missing, open_pinned(real_path.parent, directory.root) as parent:
            _remove(parent / real_path.name)
    manifest.unlink()


def _remove(real_path: Path) -> None:
    real_path.with_name(_TEMPORARY_NAME).unlink(missing_ok=True)
    if real_path.is_symlink() or not real_path.is_dir():
        real_path.unlink(missing_ok=True)
        return
    try:
        real_path.rmdir()
    except OSError as error:
        if error.errno not in (errno.ENOTEMPTY, errno.EEXIST):
            raise


def _execute(directory: StateDirectory, archive: Path, instruction: Instruction) -> None:
    path = directory.root / instruction.path.lstrip("/")
    with open_pinned(path.parent, directory.root) as parent:
        real_path = parent / path.name
        match instruction:
            case Mkdir():
                real_path.mkdir(exist_ok=True)
            case Copy():
                _copy(Path(instruction.source), archive, real_path)
            case Chmod():
                with open_pinned(real_path, directory.root) as pinned:
                    pinned.chmod(instruction.mode)
            case Chown():
                _chown(real_path, instruction)


def _copy(source: Path, archive: Path, real_path: Path) -> None:
    temporary = real_path.with_name(_TEMPORARY_NAME)
    temporary.unlink(missing_ok=True)
    with open_pinned(source.parent, archive) as directory:
        if (directory / source.name).is_symlink():
            temporary.symlink_to((directory / source.name).readlink())
        else:
            with open_pinned(directory / source.name, archive) as file:
                _copy_file(file, temporary, source.name)
    temporary.replace(real_path)


def _copy_file(file: Path, temporary: Path, name: str) -> None:
    """Copies the content and mode of `file` to the path `temporary`, which must not exist, so that no link is followed."""
    status = file.stat()
    if not stat.S_ISREG(status.st_mode):
        raise InstallError(
            f"{name} in the revision has an unsupported type, and was created by a script; expected a file, a directory or a link"
        )
    with file.open("rb") as source_file, temporary.open("xb") as target_file:
        shutil.copyfileobj(source_file, target_file, 1 << 18)
        os.fchmod(target_file.fileno(), stat.S_IMODE(status.st_mode))


def _chown(real_path: Path, instruction: Chown) -> None:
    try:
        owner = pwd.getpwnam(instruction.owner).pw_uid if instruction.owner else -1
        group = grp.getgrnam(instruction.group).gr_gid if instruction.group else -1
    except KeyError as error:
        raise InstallError(f"permissions of {instruction.path}: {error.args[0]} on this instance") from None
    try:
        os.chown(real_path, owner, group, follow_symlinks=False)
    except PermissionError:
        raise InstallError(
            f"permissions of {instruction.path}: only root may give files to {instruction.owner}:{instruction.group}; "
            "run the agent as root, or remove owner and group from the AppSpec"
        ) from None
