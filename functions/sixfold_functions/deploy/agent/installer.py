"""Installs a revision on an instance (the step Install): creates directories, copies files and sets permissions.

The files of the last revision are removed only if a plan for the new one is possible without them. The whole plan is
written to disk before the first path is created. It has real paths, without symbolic links. A link that appears in one
of them later, by a script or by another user, is never followed.

Source for order, conflicts and manifest: aws-codedeploy-agent, installer.rb and install_instruction.rb.
"""

from __future__ import annotations

import collections
import contextlib
import errno
import functools
import grp
import math
import os
import posixpath
import pwd
import re
import shutil
import stat
import subprocess
from collections.abc import Iterator, Sequence, Set
from pathlib import Path

import msgspec

from sixfold.errors import SixfoldError
from sixfold.files import private_files
from sixfold.machine import platform
from sixfold_functions.deploy.agent.state_directory import (
    CLEANUP_MANIFEST,
    OutsideRootError,
    StateDirectory,
    open_pinned,
    open_resolved,
)
from sixfold_functions.deploy.revision import layout
from sixfold_functions.deploy.revision.appspec import AppSpec, FileExists, Permission
from sixfold_functions.shared.stores.archive import MODE_MASK, write_file


class InstallError(SixfoldError):
    """The revision cannot be installed."""


class Mkdir(msgspec.Struct, frozen=True, tag="mkdir", tag_field="type"):
    """Create a directory."""

    path: str
    mode: int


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


class Setfacl(msgspec.Struct, frozen=True, tag="setfacl", tag_field="type"):
    """Add entries to the access control list of a file or directory that the plan creates."""

    path: str
    entries: tuple[str, ...]


Instruction = Mkdir | Copy | Chmod | Chown | Setfacl


class Plan(msgspec.Struct, frozen=True):
    """The steps that install a revision on an instance, in order."""

    instructions: list[Instruction]
    directories: list[str]
    """The directories that the revision needs, also those that exist."""


def build_plan(
    spec: AppSpec, archive: Path, root: Path, removed: Set[Path] = frozenset(), owned: Set[Path] = frozenset()
) -> Plan:
    """Plans how to put the unpacked `archive` on the instance whose `/` is `root`.

    The real paths in `removed` count as absent. The directories in `owned` get permissions even if they exist. Raises
    InstallError, DocumentError or OutsideRootError if the installation is impossible.
    """
    builder = _PlanBuilder(spec, root.resolve(), removed, owned)
    for mapping in spec.files:
        if not os.path.lexists(archive / mapping.source):
            raise InstallError(f"{spec.file}:{mapping.line}: a script has removed the source {mapping.source!r}")
        for source, path in _walk_sources(archive / mapping.source, mapping.destination, archive):
            builder.copy(source, path)
    return builder.build()


def _walk_sources(source: Path, destination: str, archive: Path) -> Iterator[tuple[Path, str]]:
    """Yields (source, destination) for everything below `source`; directories come before their content."""
    if not _is_directory(source):
        _check_source(source.lstat().st_mode, source.name)
        yield source, posixpath.join(destination, source.name)
        return
    yield source, destination
    with open_pinned(source, archive) as directory:
        names = sorted(os.listdir(directory))
    for child in (source / name for name in names):
        child_destination = posixpath.join(destination, child.name) if _is_directory(child) else destination
        yield from _walk_sources(child, child_destination, archive)


def _check_source(mode: int, name: str) -> None:
    if not (stat.S_ISREG(mode) or stat.S_ISLNK(mode)):
        raise InstallError(
            f"{name} in the revision has an unsupported type, and was created by a script; expected a file, a directory or a link"
        )


def _is_directory(path: Path) -> bool:
    return path.is_dir() and not path.is_symlink()


class _PlanBuilder:
    def __init__(self, spec: AppSpec, root: Path, removed: Set[Path], owned: Set[Path]) -> None:
        self._spec = spec
        self._root = root
        self._removed = removed
        self._owned = owned
        self._new_directories: set[Path] = set()
        self._permissions: list[Instruction] = []
        self._directories = {"/": root}
        """The real path of each directory, by its path in the AppSpec."""
        self._created: dict[str, Mkdir | Copy] = {}
        """What the plan creates, in order, by its path in the AppSpec."""
        self._sources: dict[Path, Path | None] = {}
        """The source of each real path in the plan; None for a directory."""

    def copy(self, source: Path, path: str) -> None:
        if _is_directory(source):
            self._add_directory(path, stat.S_IMODE(source.lstat().st_mode))
            return
        real_path = self._add_directory(posixpath.dirname(path)) / posixpath.basename(path)
        if self._sources.get(real_path) == source:
            return
        if first_source := self._sources.get(real_path):
            raise InstallError(f"`files` maps two sources to {path}; the first is {first_source.name}")
        if real_path in self._sources:
            raise InstallError(f"{path} would be a file and a directory")
        self._sources[real_path] = source
        if self._exists(real_path):
            if _is_directory(real_path):
                raise InstallError(f"{path} is a directory on the instance, but a file in the revision; remove it")
            if self._spec.file_exists in (None, FileExists.DISALLOW):
                raise InstallError(
                    f"{path} exists on the instance and was not installed by the last deployment; remove it, or set "
                    "file_exists_behavior to OVERWRITE or RETAIN in the AppSpec"
                )
            if self._spec.file_exists is FileExists.RETAIN:
                return
        self._create(path, Copy(str(source), str(real_path)))

    def _add_directory(self, path: str, mode: int = MODE_MASK) -> Path:
        """Plans the directory `path` and its parents, unless they exist. Returns its real path."""
        if isinstance(planned := self._created.get(path), Mkdir):  # a private source must not become public
            self._created[path] = Mkdir(planned.path, planned.mode & mode)
        if path in self._directories:
            return self._directories[path]
        real_path = self._add_directory(posixpath.dirname(path)) / posixpath.basename(path)
        if self._sources.get(real_path):
            raise InstallError(f"{path} would be a file and a directory")
        exists = self._exists(real_path)
        if exists and not (real_path.is_dir() and self._is_kept(real_path)):
            raise InstallError(f"{path} is a file on the instance, but a directory in the revision; remove it")
        if not exists and real_path not in self._sources:
            self._create(path, Mkdir(str(real_path), mode))
            self._new_directories.add(real_path)
        elif real_path in self._owned and real_path not in self._sources and _is_directory(real_path):
            self._created[path] = Mkdir(str(real_path), mode)  # it has stayed because a service has written to it
        self._sources[real_path] = None
        self._directories[path] = self._follow(real_path, path) if exists and real_path.is_symlink() else real_path
        return self._directories[path]

    def _exists(self, real_path: Path) -> bool:
        """Whether the instance has this path, apart from the removed ones. A new directory may replace a link."""
        is_absent = real_path in self._removed or real_path.parent in self._new_directories
        return not is_absent and os.path.lexists(real_path)

    def _is_kept(self, path: Path) -> bool:
        """Whether neither `path` is removed, nor anything through which it leads as a symbolic link."""
        if path in self._removed:
            return False
        target = path.parent
        for part in path.readlink().parts if path.is_symlink() else ():
            if not self._is_kept(target / part):
                return False
            target = (target / part).resolve()
        return True

    def _follow(self, link: Path, path: str) -> Path:
        """Returns the directory that a link on the instance points to.

        An application's user must not be able to lead the agent into the directories of others, such as /etc.
        """
        owner = link.lstat().st_uid
        target = link.resolve()
        if not target.is_relative_to(self._root):
            raise OutsideRootError(f"{path} leads out of the instance's root through a symbolic link")
        if owner not in (0, os.geteuid(), target.stat().st_uid):
            raise InstallError(
                f"{path} is a link of user {owner} to {target}, which belongs to another user; if the link is right, "
                f"run `chown -h root {path}`"
            )
        return target

    def _create(self, path: str, instruction: Mkdir | Copy) -> None:
        parent = Path(instruction.path).parent
        is_writable = parent in self._new_directories or os.access(parent, os.W_OK | os.X_OK)
        if not is_writable and parent.stat().st_uid != os.geteuid():  # `undo` may open the agent's own directory
            hint = "; run the agent as root" if os.geteuid() else ""
            raise InstallError(f"cannot install {path}: the agent may not write to {parent}{hint}")
        self._created[path] = instruction

    def build(self) -> Plan:
        """Returns the plan, with the AppSpec's permissions for the paths that it creates."""
        types: dict[str, layout.PathType] = {
            path: "directory" if isinstance(created, Mkdir) else "file" for path, created in self._created.items()
        }
        for path, permission in layout.assign_permissions(self._spec, types).items():
            self._set(permission, self._created[path])
        directories = [str(path) for path, source in self._sources.items() if source is None]
        return Plan([*self._created.values(), *self._permissions], directories)

    def _set(self, permission: Permission, created: Mkdir | Copy) -> None:
        if permission.owner or permission.group:  # first, because it clears the setuid bit
            chown = Chown(created.path, permission.owner, permission.group)
            if os.geteuid() != 0:
                _resolve_owner(chown)
            self._permissions.append(chown)
        if isinstance(created, Copy) and os.path.islink(created.source):
            return
        if permission.mode is not None:
            self._permissions.append(Chmod(created.path, permission.mode))
        if permission.acls:
            self._permissions.append(Setfacl(created.path, permission.acls))


# Install plans the new revision, removes the files of the last one, and then executes the plan.
# After a crash: the manifest is written before the first path is created, so the next deployment knows what to remove.
# A file that the plan overwrites is added only afterwards: until then it is not the deployment's.
# A file belongs to the group that installed it last. A directory belongs to all groups that need it, and the last of
# them removes it.
# Removal is idempotent, and the old manifest is deleted only after everything in it is removed.

_TEMPORARY_NAME = ".sixfold-new"
"""Name of a file during the copy. It is renamed when it is complete."""
_BLOCK_BYTES_MAX = 4096
"""File systems that report larger blocks, such as ZFS, store small files in less."""
_ACL_NAME = re.compile(r"(?:d:|default:)?(u|user|g|group):(?!\d+:)([^:]+):")
"""The start of an ACL entry that has a user or group by name, not by number."""


def install(directory: StateDirectory, group_id: str, spec: AppSpec, archive: Path) -> Plan:
    """Installs the files of the revision in `archive` on this instance. Returns the installation plan that it ran.

    Raises InstallError, DocumentError, OutsideRootError or OSError.
    """
    for permission in spec.permissions:
        _check_permission(permission, f"{spec.file}:{permission.line}")
    owned = _list_owned(directory, group_id)
    removed = _predict_removals(owned)
    plan = build_plan(spec, archive, directory.root, removed, set(owned))
    _check_file_systems(plan, removed)
    undo(directory, group_id)
    if removed:  # a process may have written to a directory meanwhile, so that it was not removed
        plan = build_plan(spec, archive, directory.root, owned=set(owned))
    private_files.replace(directory.plan(group_id), msgspec.json.encode(plan))
    creations = [instruction for instruction in plan.instructions if isinstance(instruction, Mkdir | Copy)]
    new_paths = [
        creation.path for creation in creations if isinstance(creation, Mkdir) or not os.path.lexists(creation.path)
    ]
    others = _read_other_manifests(directory, group_id)
    listed = {str(path) for paths in others.values() for path in paths}
    shared = [path for path in plan.directories if path in listed and os.path.lexists(path)]
    _write_manifest(directory, group_id, [*shared, *new_paths])
    created_paths = []
    try:
        for instruction in plan.instructions:
            _execute(archive, instruction)
            if isinstance(instruction, Mkdir | Copy):
                created_paths.append(instruction.path)
    finally:
        if created_paths != new_paths:
            _write_manifest(directory, group_id, [*shared, *created_paths])
        taken = listed.intersection(created_paths)
        for other_id, paths in others.items() if taken else ():
            _write_manifest(directory, other_id, [str(path) for path in paths if str(path) not in taken])
    return plan


def _check_file_systems(plan: Plan, removed: Set[Path]) -> None:
    """Raises InstallError if a file system of `plan` is read-only, or too small even after the `removed` paths."""
    sizes_by_device = collections.defaultdict[int, list[int]](list)
    directories: dict[int, Path] = {}
    find_existing = functools.cache(_find_existing_directory)
    creations = [instruction for instruction in plan.instructions if isinstance(instruction, Mkdir | Copy)]
    for creation in creations:
        directory, device = find_existing(Path(creation.path).parent)
        directories[device] = directory
        sizes_by_device[device].append(os.lstat(creation.source).st_size if isinstance(creation, Copy) else 0)
    replaced = removed | {Path(creation.path) for creation in creations}
    for device, directory in directories.items():
        sizes = sizes_by_device[device]
        if _find_shortage(directory, sizes, ()) and (
            shortage := _find_shortage(directory, sizes, _list_freed(replaced, device))
        ):
            raise InstallError(
                f"{directory} lacks {shortage} for the revision; delete other files there, or stop the programs that "
                "use the old ones"
            )


def _find_shortage(directory: Path, sizes: Sequence[int], freed: Sequence[os.stat_result]) -> str:
    """Returns what the file system lacks for files with these `sizes`, for example `4096 bytes`; empty if they fit."""
    usage = os.statvfs(directory)
    block_bytes = min(usage.f_frsize, _BLOCK_BYTES_MAX)
    needed_bytes = sum(math.ceil(size / block_bytes) * block_bytes for size in sizes)
    free_bytes = usage.f_frsize * (usage.f_bavail if os.geteuid() else usage.f_bfree)
    missing_bytes = needed_bytes - free_bytes - sum(512 * status.st_blocks for status in freed)
    missing_inodes = len(sizes) - usage.f_ffree - len(freed)
    # A file system without a limit reports no blocks, or no inodes.
    if usage.f_blocks and missing_bytes > 0:
        return f"{missing_bytes} bytes"
    return f"{missing_inodes} inodes" if usage.f_files and missing_inodes > 0 else ""


def _list_freed(paths: Set[Path], device: int) -> list[os.stat_result]:
    """Returns the files on `device` whose space is free once `paths` are deleted: no process or other link has them."""
    open_inodes = platform.list_open_inodes(device)
    statuses = [path.lstat() for path in paths if os.path.lexists(path)]
    return [
        status
        for status in statuses
        if status.st_dev == device
        and status.st_ino not in open_inodes
        and (status.st_nlink == 1 or stat.S_ISDIR(status.st_mode))
    ]


def _find_existing_directory(path: Path) -> tuple[Path, int]:
    """Returns the nearest directory at or above `path` that exists, and its device. Raises InstallError."""
    directory = next(ancestor for ancestor in (path, *path.parents) if _is_real_directory(ancestor))
    if os.statvfs(directory).f_flag & os.ST_RDONLY:
        raise InstallError(f"{directory} is on a read-only file system; change the `destination`, or the mount")
    return directory, directory.stat().st_dev


def _is_real_directory(path: Path) -> bool:
    return os.path.isdir(path) and os.path.realpath(path) == str(path)


def _check_permission(permission: Permission, location: str) -> None:
    """Raises InstallError if this instance lacks a user, a group or the program that `permission` needs."""
    if permission.acls and shutil.which("setfacl") is None:
        raise InstallError(f"{location}: `acls` need setfacl; install the package acl on this instance")
    names = [("user", permission.owner), ("group", permission.group)]
    for match in filter(None, map(_ACL_NAME.match, permission.acls)):
        names.append(("user" if match[1].startswith("u") else "group", match[2].strip()))
    for kind, name in names:
        look_up = pwd.getpwnam if kind == "user" else grp.getgrnam
        try:
            if name:
                look_up(name)
        except KeyError:
            raise InstallError(
                f"{location}: this instance has no {kind} {name!r}; create it, for example in a BeforeInstall hook"
            ) from None


def _write_manifest(directory: StateDirectory, group_id: str, real_paths: list[str]) -> None:
    """Stores the paths without the instance's root, which moves with the data directory of a system."""
    root = str(directory.root.resolve()).rstrip("/")
    CLEANUP_MANIFEST.write(directory.cleanup_manifest(group_id), [path.removeprefix(root) for path in real_paths])


def _read_manifest(directory: StateDirectory, group_id: str) -> list[Path]:
    """Returns the real paths that the group's last Install created, oldest first."""
    root = directory.root.resolve()
    paths = CLEANUP_MANIFEST.read(directory.cleanup_manifest(group_id)) or []
    return [root / path.lstrip("/") for path in paths if path]


def _read_other_manifests(directory: StateDirectory, group_id: str) -> dict[str, list[Path]]:
    return {other: _read_manifest(directory, other) for other in directory.list_installed_groups() if other != group_id}


def _list_owned(directory: StateDirectory, group_id: str) -> list[Path]:
    """Returns the paths of the group's manifest that no other group owns or needs, oldest first."""
    foreign: set[Path] = set()
    for other, paths in _read_other_manifests(directory, group_id).items():
        # Two manifests have the same file after a crash, or if an older agent wrote them.
        is_later = directory.read_install_time_ns(other) >= directory.read_install_time_ns(group_id)
        foreign.update(paths if is_later else filter(_is_directory, paths))
    return [path for path in _read_manifest(directory, group_id) if path not in foreign]


def _predict_removals(real_paths: list[Path]) -> set[Path]:
    """Returns the paths that `undo` would remove for this manifest. Changes nothing."""
    removed: set[Path] = set()
    parents = {real_path.parent for real_path in real_paths}
    real_parents = {parent for parent in parents if os.path.realpath(parent) == str(parent)}
    for real_path in reversed(real_paths):
        if real_path.parent not in real_parents:
            continue
        removed.add(real_path.with_name(_TEMPORARY_NAME))
        with contextlib.suppress(PermissionError):  # a closed directory counts as empty
            if _is_directory(real_path) and (real_path.is_mount() or not removed.issuperset(real_path.iterdir())):
                continue
        removed.add(real_path)
    return removed


def undo(directory: StateDirectory, group_id: str) -> None:
    """Removes the files and directories that the group's last Install created, newest first.

    Keeps what another group has taken over or needs too, and directories that are not empty. Does nothing if there is
    no cleanup manifest, the file that lists these paths.
    """
    real_paths = _list_owned(directory, group_id)
    # If a directory is missing, or a script has replaced it by a link, what is below it was not installed.
    ignore_missing = contextlib.suppress(FileNotFoundError, NotADirectoryError, OutsideRootError)
    for real_path in real_paths:  # the AppSpec's permissions may have closed a directory to the agent
        if os.path.isdir(real_path) and not os.path.islink(real_path) and not os.access(real_path, os.W_OK | os.X_OK):
            with ignore_missing, contextlib.suppress(PermissionError), open_resolved(real_path) as pinned:
                pinned.chmod(pinned.stat().st_mode | stat.S_IRWXU)
    for real_path in reversed(real_paths):
        with ignore_missing, open_resolved(real_path.parent) as parent:
            _remove(parent / real_path.name)
    directory.cleanup_manifest(group_id).unlink(missing_ok=True)


def _remove(real_path: Path) -> None:
    real_path.with_name(_TEMPORARY_NAME).unlink(missing_ok=True)
    if real_path.is_symlink() or not real_path.is_dir():
        real_path.unlink(missing_ok=True)
        return
    try:
        real_path.rmdir()
    except OSError as error:
        if error.errno not in (errno.ENOTEMPTY, errno.EEXIST, errno.EBUSY):  # the last is for a mount point
            raise


def _execute(archive: Path, instruction: Instruction) -> None:
    path = Path(instruction.path)
    try:
        with open_resolved(path.parent) as parent:
            match instruction:
                case Mkdir():
                    (parent / path.name).mkdir(instruction.mode | stat.S_IRWXU, exist_ok=True)
                case Copy():
                    _copy(Path(instruction.source), archive, parent / path.name)
                case Chmod():
                    with open_resolved(path) as pinned:
                        pinned.chmod(instruction.mode)
                case Chown():
                    _chown(parent / path.name, instruction)
                case Setfacl():
                    _set_acl(instruction)
    except OSError as error:  # its own message has the path of a descriptor
        hint = "; run the agent as root" if isinstance(error, PermissionError) and os.geteuid() else ""
        raise InstallError(f"cannot install {path}: {error.strerror}{hint}") from error


def _copy(source: Path, archive: Path, real_path: Path) -> None:
    temporary = real_path.with_name(_TEMPORARY_NAME)
    temporary.unlink(missing_ok=True)
    try:
        with open_pinned(source.parent, archive) as directory:
            if (directory / source.name).is_symlink():
                temporary.symlink_to((directory / source.name).readlink())
            else:
                with open_pinned(directory / source.name, archive) as file:
                    _copy_file(file, temporary, source.name)
        temporary.replace(real_path)
    finally:
        temporary.unlink(missing_ok=True)


def _copy_file(file: Path, temporary: Path, name: str) -> None:
    """Copies the content and mode of `file` to the path `temporary`, which must not exist, so that no link is followed."""
    status = file.stat()
    _check_source(status.st_mode, name)
    with file.open("rb") as source_file:
        write_file(source_file, temporary, stat.S_IMODE(status.st_mode))


def _chown(real_path: Path, instruction: Chown) -> None:
    os.chown(real_path, *_resolve_owner(instruction), follow_symlinks=False)


def _resolve_owner(instruction: Chown) -> tuple[int, int]:
    """Returns the uid and the gid, or -1 for one that stays. Raises InstallError if the agent may not set them."""
    try:
        uid = pwd.getpwnam(instruction.owner).pw_uid if instruction.owner else -1
        gid = grp.getgrnam(instruction.group).gr_gid if instruction.group else -1
    except KeyError:
        raise InstallError(f"permissions of {instruction.path}: its owner or group was deleted meanwhile") from None
    is_own = uid in (-1, os.geteuid()) and gid in (-1, os.getegid(), *os.getgroups())
    if os.geteuid() != 0 and not is_own:
        raise InstallError(
            f"permissions of {instruction.path}: only root may give files to {instruction.owner}:{instruction.group}; "
            "run the agent as root, or remove owner and group from the AppSpec"
        )
    return uid, gid


def _set_acl(instruction: Setfacl) -> None:
    """As in CodeDeploy, the group bits of the mode are the mask, unless the entries have one."""
    with open_resolved(Path(instruction.path)) as pinned:
        command = ["setfacl", "--no-mask", f"--modify={','.join(instruction.entries)}", str(pinned)]
        result = subprocess.run(command, pass_fds=[int(pinned.name)], capture_output=True, text=True, check=False)
    if result.returncode:
        raise InstallError(
            f"cannot set the `acls` {', '.join(instruction.entries)} of {instruction.path}: {result.stderr.strip()}"
        )
