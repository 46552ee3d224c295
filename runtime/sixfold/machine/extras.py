"""Optional parts of the installation (the extras of `pyproject.toml`), and the error that names a missing one."""

from __future__ import annotations

import functools
import importlib.util
import os
import shlex
import sys

from sixfold.errors import UsageError

_GATEWAY = ("cryptography", "httptools", "prometheus_client", "starlette", "uvicorn")
MODULES = {
    "gateway": _GATEWAY,
    "services": (
        *_GATEWAY,
        *("asyncssh", "boto3", "dulwich", "h11", "joserfc", "markdown_it", "obstore", "packaging", "pygments"),
        *("anycrc", "botocore", "cbor2", "dotenv", "regex", "tzdata", "uv"),
    ),
    "kubernetes": (*_GATEWAY, "lightkube"),
    "reload": ("watchfiles",),
}
"""The top-level modules that each extra installs."""
RELEASED_MARKER = "released"
"""A file in the virtual environment of a released version."""


class MissingExtraError(UsageError):
    """A feature needs an extra that is not installed. The message has the command that installs it."""


@functools.cache
def find_missing_modules(extra: str) -> tuple[str, ...]:
    """Returns the modules of `extra` that are not installed. Imports none of them."""
    return tuple(module for module in MODULES[extra] if importlib.util.find_spec(module) is None)


def is_installed(extra: str | None) -> bool:
    """Whether all modules of `extra` are installed. None stands for the core, which always is."""
    return extra is None or not find_missing_modules(extra)


def install_command(extra: str) -> str:
    """Returns the shell command that adds `extra` to this installation, or for released code what to do instead."""
    if os.path.exists(os.path.join(sys.prefix, RELEASED_MARKER)):
        return f"add sixfold[{extra}] to the requirements of the project, and release it again"
    # The pip of another environment would look the name up on PyPI, where Sixfold is not published.
    return f"{shlex.quote(sys.executable)} -m pip install 'sixfold[{extra}]'"


def require(extra: str | None, feature: str) -> None:
    """Raises MissingExtraError unless `extra` is installed. `feature` is the subject of the message."""
    if extra is not None and (modules := find_missing_modules(extra)):
        raise MissingExtraError(
            f"{feature} needs the extra `{extra}`, which is not installed (missing: {', '.join(modules)}); "
            f"install it: {install_command(extra)}"
        )
