"""Shows the revisions where AWS's agent keeps them, because it has no variable for that and hooks build the path.

| below /opt/codedeploy-agent/deployment-root | what it is here |
|---|---|
| `GROUP_ID` | a link to the group's directory, which has `DEPLOYMENT_ID/deployment-archive` |
| `deployment-instructions/GROUP_ID_most_recent_install` | the path of the revision whose script runs |
| `deployment-instructions/GROUP_ID_last_successful_install` | the path of the installed revision |

The agent never reads these, so a hook may delete them. Source: aws-codedeploy-agent, command_executor.rb.
"""

from __future__ import annotations

import os
import stat
from pathlib import Path

from sixfold.errors import SixfoldError
from sixfold.files import private_files
from sixfold_functions.deploy.agent.state_directory import StateDirectory

_HOME = Path("/opt/codedeploy-agent")
_DEPLOYMENT_ROOT = _HOME / "deployment-root"
_INSTRUCTIONS = _DEPLOYMENT_ROOT / "deployment-instructions"


def update(directory: StateDirectory, revision: Path) -> str:
    """Prepares the paths for a script of `revision`. Returns why that is impossible; empty if they are ready."""
    if directory.root != Path("/"):
        return "a simulated instance has none"
    if os.path.lexists(_HOME / "bin" / "codedeploy-agent"):
        return "AWS's own agent is installed there"
    try:
        for path in (_HOME, _DEPLOYMENT_ROOT, _INSTRUCTIONS):
            path.mkdir(parents=True, exist_ok=True)
            status = path.lstat()
            # Another user could redirect the writes below, or give hooks other files.
            if not stat.S_ISDIR(status.st_mode) or status.st_uid != os.geteuid() or status.st_mode & 0o022:
                return f"{path} is not a directory that only the agent's user can change"
        _remove_deleted_groups()
        _link_group(revision.parent)
        _write_pointer(revision, "most_recent_install")
        if installed := directory.find_last_install(revision.parent.name):
            _write_pointer(installed, "last_successful_install")
    except (OSError, SixfoldError) as error:
        is_denied = isinstance(error, PermissionError) and os.geteuid() != 0
        return "the agent does not run as root" if is_denied else str(error)
    return ""


def _remove_deleted_groups() -> None:
    for link in _DEPLOYMENT_ROOT.iterdir():
        if link.is_symlink() and not link.exists():
            for pointer in _INSTRUCTIONS.glob(f"{link.name}_*_install"):
                pointer.unlink()
            link.unlink()


def _link_group(group_directory: Path) -> None:
    link = _DEPLOYMENT_ROOT / group_directory.name
    if not link.is_symlink() or link.readlink() != group_directory:
        link.unlink(missing_ok=True)
        link.symlink_to(group_directory)


def _write_pointer(revision: Path, name: str) -> None:
    group_id = revision.parent.name
    pointer = _INSTRUCTIONS / f"{group_id}_{name}"
    private_files.replace(pointer, os.fsencode(_DEPLOYMENT_ROOT / group_id / revision.name))
    pointer.chmod(0o644)
