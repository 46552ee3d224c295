"""Data directory of the agent: the revisions, and what was installed.

If the agent runs as root, scripts can run as other users (`runas`). These users can then traverse the directories down
to a revision's files and to `role/`, but not list them. A simulated instance has its file system in `root/`.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import shutil
from collections.abc import Iterator
from pathlib import Path

from sixfold.errors import SixfoldError
from sixfold.files.state_file import StateFile
from sixfold.machine import platform
from sixfold_functions.deploy.agent import role_files

REVISIONS_MAX = 5
"""Number of revisions kept per group; the same as in CodeDeploy's agent (`max_revisions`)."""
LAST_INSTALL = StateFile(
    "deploy/instances/*/instructions/*_last_successful_install",
    str,
    on_damage="refuse",
    fix="stop the application by hand and delete the file; the next deployment then runs no ApplicationStop",
)
CLEANUP_MANIFEST = StateFile(
    "deploy/instances/*/instructions/*-cleanup",
    list[str],
    on_damage="refuse",
    fix="delete it and the files of the last revision, and deploy again",
)

_JOURNAL_FIX = "delete journal.json and handled.json"
HANDLED = StateFile("deploy/instances/*/handled.json", dict[str, int], on_damage="refuse", fix=_JOURNAL_FIX)
JOURNAL = StateFile("deploy/instances/*/journal.json", dict[str, object], on_damage="refuse", fix=_JOURNAL_FIX)
"""The files of `agent.Journal`, which reads and writes the same format with the standard library."""


class OutsideRootError(SixfoldError):
    """A path leads out of the instance's root, or out of a revision, through a symbolic link."""


@contextlib.contextmanager
def open_pinned(target: Path, top: Path) -> Iterator[Path]:
    """Opens the file or directory `target`, and yields a path that keeps pointing to it even if it is moved or replaced.

    Deployment scripts, and processes that they leave running, can change the contents of the directory `top` at any
    time. Such a change cannot redirect the yielded path. Raises OutsideRootError if `target` is not within `top`.
    """
    platform.require_procfs("a deployment")
    handle = platform.open_path(target)
    try:
        path = platform.get_descriptor_path(handle)
        if not path.readlink().is_relative_to(top.resolve()):
            raise OutsideRootError(f"{target} leads out of {top} through a symbolic link")
        yield path
    finally:
        os.close(handle)


@contextlib.contextmanager
def open_resolved(target: Path) -> Iterator[Path]:
    """Like `open_pinned`, for a path that had no symbolic link. Raises OutsideRootError if it has one now."""
    with open_pinned(target, Path("/")) as path:
        if path.readlink() != target:
            raise OutsideRootError(f"{target} now goes through a symbolic link; a process changed it during Install")
        yield path


class StateDirectory:
    """Paths in an agent's data directory. `root` is the instance's `/`; by default it is that of a simulated one."""

    def __init__(self, path: Path, root: Path | None = None) -> None:
        self.path = path
        self.root = root or path / "root"
        self.role = path / role_files.DIRECTORY
        self.home = path / "home"
        self.temporary = path / "tmp"
        self._instructions = path / "instructions"
        self._revisions = path / "revisions"

    def create(self) -> None:
        """Creates the missing directories."""
        mode = 0o711 if os.geteuid() == 0 else 0o700
        self.path.mkdir(mode=mode, parents=True, exist_ok=True)
        self.root.mkdir(parents=True, exist_ok=True)
        self._instructions.mkdir(mode=0o700, exist_ok=True)
        for path in (self.role, self._revisions):
            path.mkdir(mode=mode, exist_ok=True)

    def revision(self, group_id: str, deployment_id: str) -> Path:
        """Returns the path of the directory in which the agent keeps the files of one deployment.

        The directory contains `<digest>.tar.gz`, the unpacked `deployment-archive/`, `spec` and `logs/`. Other users
        can read only `deployment-archive/`, as far as its modes allow.
        """
        return self._revisions / group_id / to_safe_name(deployment_id)

    def link_cached_artifact(self, digest: str, target: Path) -> bool:
        """Makes `target` a hard link to an undamaged artifact of an earlier deployment. Returns whether there is one."""
        # The revisions of other groups can be deleted meanwhile.
        with contextlib.suppress(FileNotFoundError):
            for path in self._revisions.glob(f"*/*/{to_safe_name(digest)}.tar.gz"):
                with path.open("rb") as file:
                    if hashlib.file_digest(file, "sha256").hexdigest() != digest:
                        continue
                if path != target:
                    target.unlink(missing_ok=True)
                    target.hardlink_to(path)
                return True
        return False

    def cleanup_manifest(self, group_id: str) -> Path:
        """Returns the path of the cleanup manifest: the list of files that the last Install created."""
        return self._instructions / f"{group_id}-cleanup"

    def list_installed_groups(self) -> list[str]:
        """Returns the ids of the groups that have a cleanup manifest."""
        return [path.name.removesuffix("-cleanup") for path in self._instructions.glob("*-cleanup")]

    def plan(self, group_id: str) -> Path:
        """Returns the path of the file that lists the steps of the group's last installation, for operators to read."""
        return self._instructions / f"{group_id}-install.json"

    def read_install_time_ns(self, group_id: str) -> int:
        """Returns when the group's last installation began; 0 if that is unknown."""
        plan = self.plan(group_id)
        return plan.stat().st_mtime_ns if plan.exists() else 0

    def find_last_install(self, group_id: str) -> Path | None:
        """Returns the revision directory of the last successful Install, or None."""
        deployment_id = LAST_INSTALL.read(self._instructions / f"{group_id}_last_successful_install")
        if deployment_id is None:
            return None
        directory = self.revision(group_id, deployment_id)
        return directory if get_archive(directory).is_dir() else None

    def set_last_install(self, group_id: str, deployment_id: str) -> None:
        LAST_INSTALL.write(self._instructions / f"{group_id}_last_successful_install", deployment_id)

    def prune(self, group_id: str, current: str) -> None:
        """Deletes the oldest revisions of a deployment group if it has more than `REVISIONS_MAX` (5).

        Always keeps the revision named `current` and the one that was installed last.
        """
        last = self.find_last_install(group_id)
        retained = {to_safe_name(current), last.name if last else ""}
        directories = sorted((self._revisions / group_id).iterdir(), key=lambda directory: directory.stat().st_mtime_ns)
        removable = [directory for directory in directories if directory.name not in retained]
        for directory in removable[: max(0, len(directories) - REVISIONS_MAX)]:
            shutil.rmtree(directory, ignore_errors=True)


def get_archive(revision: Path) -> Path:
    """Returns the directory with the files of a revision. It has the same name as at AWS, which hooks depend on."""
    return revision / "deployment-archive"


def get_start_command(revision: Path) -> Path:
    """Returns the file with the signed command whose ApplicationStart left a service running on a local instance."""
    return revision / "start-command"


def to_safe_name(identifier: str) -> str:
    """Returns `identifier` if it is a safe file name, otherwise its SHA-256 digest."""
    stripped = identifier.replace("-", "").replace("_", "").replace(".", "")
    if stripped.isascii() and stripped.isalnum() and len(identifier) <= 100 and not identifier.startswith("."):
        return identifier
    return hashlib.sha256(identifier.encode()).hexdigest()
