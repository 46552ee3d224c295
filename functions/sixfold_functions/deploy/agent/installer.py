"""Installs a revision on an instance (the step Install): creates folders, copies files and sets permissions.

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
from sixfold_functions.deploy.agent.state_folder import Folder, OutsideRootError, pinned
from sixfold_functions.deploy.revision.appspec import AppSpec, FileExists, Permission
from sixfold_functions.policy import wildcards


class InstallError(SixfoldError):
    """The revision cannot be installed."""


class Mkdir(msgspec.Struct, frozen=True, tag="mkdir", tag_field="type"):
    """Create a folder."""

    path: str


class Copy(msgspec.Struct, frozen=True, tag="copy", tag_field="type"):
    """One step of an installation: copies a file or link from the revision to the instance."""

    source: str
    path: str


class Chmod(msgspec.Struct, frozen=True, tag="chmod", tag_field="type"):
    """Set the mode of a file or folder that the plan creates."""

    path: str
    mode: int


class Chown(msgspec.Struct, frozen=True, tag="chown", tag_field="type"):
    """A step of an installation plan: sets the owner and group of a file or folder that the plan creates."""

    path: str
    owner: str | None
    group: str | None


Instruction = Mkdir | Copy | Chmod | Chown


class Plan(msgspec.Struct, frozen=True):
    """The steps that install a revision on an instance, in order."""

    instructions: list[Instruction]

    @property
    def made(self) -> list[str]:
        """Paths that the plan creates, in order. They are recorded so that the next deployment can remove them."""
        return [each.path for each in self.instructions if isinstance(each, Mkdir | Copy)]


def make(spec: AppSpec, archive: Path, on_instance: Callable[[str], Path]) -> Plan:
    """Plans how to put the unpacked `archive` on the instance. Raises InstallError if that is impossible.

    `on_instance` maps a path of the instance to its real path.
    """
    builder = _Builder(spec, on_instance)
    for mapping in spec.files:
        for source, path in _sources(archive / mapping.source, mapping.destination, archive):
            builder.copy(source, path)
    for permission in spec.permissions:
        builder.permit(permission)
    return Plan([*builder.instructions, *builder.permissions])


def _sources(source: Path, destination: str, archive: Path) -> Iterator[tuple[Path, str]]:
    """Yields (source, destination) for everything below `source`; folders come before their content."""
    if not _is_folder(source):
        yield source, posixpath.join(destination, source.name)
        return
    yield source, destination
    with pinned(source, archive) as folder:
        names = sorted(os.listdir(folder))
    for child in (source / name for name in names):
        below = posixpath.join(destination, child.name) if _is_folder(child) else destination
        yield from _sources(child, below, archive)


def _is_folder(path: Path) -> bool:
    return path.is_dir() and not path.is_symlink()


class _Builder:
    def __init__(self, spec: AppSpec, on_instance: Callable[[str], Path]) -> None:
        self._spec = spec
        self._on_instance = on_instance
        self.instructions: list[Mkdir | Copy] = []
        self.permissions: list[Instruction] = []
        self._copies: dict[str, Path] = {}
        self._folders: set[str] = set()
        self._permitted: dict[str, int] = {}

    def copy(self, source: Path, path: str) -> None:
        if _is_folder(source):
            self._folder(path)
            return
        self._folder(posixpath.dirname(path))
        if path in self._copies:
            raise InstallError(f"`files` maps two sources to {path}; the first is {self._copies[path].name}")
        if path in self._folders:
            raise InstallError(f"{path} would be a file and a folder")
        self._copies[path] = source
        place = self._on_instance(path)
        if _is_folder(place):
            raise InstallError(f"{path} is a folder on the instance, but a file in the revision")
        if place.exists() or place.is_symlink():
            if self._spec.file_exists in (None, FileExists.DISALLOW):
                raise InstallError(
                    f"{path} exists on the instance and was not installed by the last deployment; remove it, or set "
                    "file_exists_behavior to OVERWRITE or RETAIN in the AppSpec"
                )
            if self._spec.file_exists is FileExists.RETAIN:
                return
        self.instructions.append(Copy(str(source), path))

    def _folder(self, path: str) -> None:
        if path in self._folders or path == "/":
            return
        self._folder(posixpath.dirname(path))
        if path in self._copies:
            raise InstallError(f"{path} would be a file and a folder")
        place = self._on_instance(path)
        if not place.is_dir() and (place.exists() or place.is_symlink()):
            raise InstallError(f"{path} is a file on the instance, but a folder in the revision")
        self._folders.add(path)
        if not place.is_dir():
            self.instructions.append(Mkdir(path))

    def permit(self, permission: Permission) -> None:
        """Adds a permission from the AppSpec file to the installation plan, as CodeDeploy does.

        A permission for a file applies to that file. One for a folder applies to what the plan creates in the folder.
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
        made = [("directory" if isinstance(each, Mkdir) else "file", each.path) for each in self.instructions]
        for kind, path in made:
            below = path.removeprefix(base)
            if kind not in permission.types or below == path or not _matches(below, permission.pattern):
                continue
            if not any(_matches(below, each) for each in permission.excepts):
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


def _matches(below: str, pattern: str) -> bool:
    """Matches a relative path. `**` matches everything; `*` matches part of a name, but no slash."""
    if pattern == "**":
        return True
    # Path and pattern must have the same number of slashes. Then `*` cannot match a slash.
    return below.count("/") == pattern.count("/") and wildcards.like(below, _with_stars(pattern))


@functools.lru_cache(maxsize=wildcards.READ_MAX)
def _with_stars(pattern: str) -> wildcards.Filled:
    """Compiles `pattern`. Only `*` is a wildcard; a question mark matches itself."""
    return wildcards.filled((char, char != "*") for char in pattern)


# Install removes the files of the last revision, then executes the plan for the new one.
#
# After a crash: the manifest is written before the first path is created, so the next deployment knows what to remove.
# Removal is idempotent, and the old manifest is deleted only after everything in it is removed.

_NEW = ".sixfold-new"
"""Name of a file during the copy. It is renamed when it is complete."""


def install(folder: Folder, group_id: str, spec: AppSpec, archive: Path) -> Plan:
    """Installs the files of the revision in `archive` on this instance. Returns the installation plan that it ran.

    Raises InstallError, OutsideRootError or OSError.
    """
    undo(folder, group_id)
    plan = make(spec, archive, folder.on_instance)
    private_files.replace(folder.plan(group_id), msgspec.json.encode(plan))
    private_files.replace(folder.cleanup(group_id), "".join(f"{path}\n" for path in plan.made).encode())
    for instruction in plan.instructions:
        _carry_out(folder, archive, instruction)
    return plan


def undo(folder: Folder, group_id: str) -> None:
    """Removes the files and folders that the group's last Install created, newest first.

    Keeps folders that are not empty. Does nothing if there is no cleanup manifest, the file that lists these paths.
    """
    manifest = folder.cleanup(group_id)
    try:
        text = manifest.read_text()
    except FileNotFoundError:
        return
    # A last line without a newline is from an interrupted write; its path was not created.
    places = [folder.root / path.lstrip("/") for path in text.split("\n")[:-1] if path]
    # If a folder is missing, or a script has replaced it by a link that leads out, there is nothing to remove.
    gone = contextlib.suppress(FileNotFoundError, NotADirectoryError, OutsideRootError)
    for place in places:  # the AppSpec's permissions may have closed a folder to the agent
        if os.path.isdir(place) and not os.path.islink(place) and not os.access(place, os.W_OK | os.X_OK):
            with gone, contextlib.suppress(PermissionError), pinned(place, folder.root) as closed:
                closed.chmod(closed.stat().st_mode | stat.S_IRWXU)
    for place in reversed(places):
        with gone, pinned(place.parent, folder.root) as parent:
            _remove(parent / place.name)
    manifest.unlink()


def _remove(place: Path) -> None:
    place.with_name(_NEW).unlink(missing_ok=True)
    if place.is_symlink() or not place.is_dir():
        place.unlink(missing_ok=True)
        return
    try:
        place.rmdir()
    except OSError as error:
        if error.errno not in (errno.ENOTEMPTY, errno.EEXIST):
            raise


def _carry_out(folder: Folder, archive: Path, instruction: Instruction) -> None:
    named = folder.root / instruction.path.lstrip("/")
    with pinned(named.parent, folder.root) as parent:
        place = parent / named.name
        match instruction:
            case Mkdir():
                place.mkdir(exist_ok=True)
            case Copy():
                _copy(Path(instruction.source), archive, place)
            case Chmod():
                with pinned(place, folder.root) as made:
                    made.chmod(instruction.mode)
            case Chown():
                _chown(place, instruction)


def _copy(source: Path, archive: Path, place: Path) -> None:
    new = place.with_name(_NEW)
    new.unlink(missing_ok=True)
    with pinned(source.parent, archive) as folder:
        if (folder / source.name).is_symlink():
            new.symlink_to((folder / source.name).readlink())
        else:
            with pinned(folder / source.name, archive) as file:
                _copy_file(file, new, source.name)
    new.replace(place)


def _copy_file(file: Path, new: Path, name: str) -> None:
    """Copies the content and mode of `file` to the path `new`, which must not exist, so that no link is followed."""
    status = file.stat()
    if not stat.S_ISREG(status.st_mode):
        raise InstallError(
            f"{name} in the revision has an unsupported type, and was created by a script; expected a file, a folder or a link"
        )
    with file.open("rb") as old, new.open("xb") as copy:
        shutil.copyfileobj(old, copy, 1 << 18)
        os.fchmod(copy.fileno(), stat.S_IMODE(status.st_mode))


def _chown(place: Path, wanted: Chown) -> None:
    try:
        owner = pwd.getpwnam(wanted.owner).pw_uid if wanted.owner else -1
        group = grp.getgrnam(wanted.group).gr_gid if wanted.group else -1
    except KeyError as error:
        raise InstallError(f"permissions of {wanted.path}: {error.args[0]} on this instance") from None
    try:
        os.chown(place, owner, group, follow_symlinks=False)
    except PermissionError:
        raise InstallError(
            f"permissions of {wanted.path}: only root may give files to {wanted.owner}:{wanted.group}; "
            "run the agent as root, or remove owner and group from the AppSpec"
        ) from None
