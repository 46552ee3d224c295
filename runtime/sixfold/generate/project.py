"""Creates a new project: an application, its tests, and the files that install and deploy it.

Sixfold is not on PyPI, so a package of that name there could be anyone's. A project therefore contains a wheel of
Sixfold, and refers to it only by its path.
"""

from __future__ import annotations

import importlib.util
import keyword
import os
import re
import string
import sys
from pathlib import Path
from typing import NamedTuple

from sixfold.errors import UsageError
from sixfold.generate import installed_wheel, templates

NAME_CHARS_MAX = 64
_NAME = re.compile(r"[a-z][a-z0-9]*([-_][a-z0-9]+)*")
_RESERVED_PACKAGES = ("kubernetes", "pytest", "tests", "vendor")
_OBJECT_NAME_CHARS_MAX = 50
"""Kubernetes allows 63 characters for a Service or a Job, whose name has a suffix."""
_PATHS = (
    "$package/app.py",
    "tests/test_app.py",
    "pyproject.toml",
    "Containerfile",
    # They fit the Containerfile. docs/operations/kubernetes.md explains them.
    "kubernetes/settings.yaml",
    "kubernetes/topics.yaml",
    "kubernetes/deployment.yaml",
    "kubernetes/deploy.sh",
    ".dockerignore",
    ".gitignore",
)
"""The files that have a template. It has their name, without a leading dot."""


class Project(NamedTuple):
    """A project that `create` has written."""

    name: str
    directory: Path
    """An absolute path."""
    app: str
    """The module with its functions, as `--app` takes it."""
    files: list[str]
    """Paths relative to `directory`."""


def create(directory: Path) -> Project:
    """Writes a project into `directory`, which may exist. The directory's name is the project's name.

    Raises UsageError, before it writes anything, if the name is invalid or one of the files exists.
    """
    directory = Path(os.path.abspath(directory))  # also removes `..`, without following links
    name = directory.name
    package = _format_package(name)
    _check_name(name, package)

    wheel = installed_wheel.build()
    files = {path: text.encode() for path, text in render(name, wheel.filename).items()}
    files[f"vendor/{wheel.filename}"] = wheel.content
    _check_paths(directory, list(files))

    for relative, content in files.items():
        path = directory / relative
        path.parent.mkdir(parents=True, exist_ok=True)
        with path.open("xb") as file:
            file.write(content)
    return Project(name, directory, f"{package}.app", list(files))


def render(name: str, wheel_filename: str) -> dict[str, str]:
    """Returns the text files of the project `name`, by their relative paths."""
    values = {
        "name": name,
        "package": _format_package(name),
        "object_name": name.replace("_", "-")[:_OBJECT_NAME_CHARS_MAX].rstrip("-"),  # a DNS label (RFC 1035)
        "wheel": wheel_filename,
        "python": f"{sys.version_info.major}.{sys.version_info.minor}",
    }
    texts = {path: templates.render(Path(path).name.removeprefix("."), values) for path in _PATHS}
    texts = {"$package/__init__.py": "", **texts}
    return {string.Template(path).substitute(values): text for path, text in texts.items()}


def _format_package(name: str) -> str:
    return name.replace("-", "_")


def _check_name(name: str, package: str) -> None:
    if not _NAME.fullmatch(name) or len(name) > NAME_CHARS_MAX:
        raise UsageError(
            f"invalid project name {name!r}; expected a letter, then up to {NAME_CHARS_MAX - 1} letters, digits and "
            "single - or _ between them, all in lower case, for example order-service"
        )
    if keyword.iskeyword(package):
        raise UsageError(f"{package!r} is a keyword of Python and cannot name a package; choose another name")
    spec = importlib.util.find_spec(package)
    is_installed = spec is not None and spec.origin is not None  # any directory counts as a package without origin
    if is_installed or package in sys.stdlib_module_names or package in _RESERVED_PACKAGES:
        raise UsageError(f"a module or directory that the project needs is named {package!r}; choose another name")


def _check_paths(directory: Path, files: list[str]) -> None:
    paths = [directory / relative for relative in files]
    parents = dict.fromkeys([directory, *(path.parent for path in paths)])
    conflicts = [path for path in paths if os.path.lexists(path)]
    conflicts += [parent for parent in parents if os.path.lexists(parent) and not parent.is_dir()]
    if conflicts:
        raise UsageError(f"{conflicts[0]} already exists and is never overwritten; choose another directory")
