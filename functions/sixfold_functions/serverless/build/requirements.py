"""Reads what a project says about its dependencies. Runs none of its code, and reads nothing outside it.

Sources: pip's "Requirements File Format"; the PyPA's specifications of `pyproject.toml` and `pylock.toml`.
"""

from __future__ import annotations

import importlib.metadata
import os
import re
import sys
import tomllib
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
from packaging.requirements import InvalidRequirement, Requirement
from packaging.specifiers import InvalidSpecifier, SpecifierSet
from packaging.utils import canonicalize_name
from packaging.version import Version

from sixfold.files import text_files
from sixfold_functions.serverless.build.errors import BuildError
from sixfold_functions.serverless.build.system_packages import SIXFOLD

FILE_BYTES_MAX = 8 << 20
INCLUDES_MAX = 100
_LOCK_FILES = ("pylock.toml", "uv.lock", "poetry.lock", "pdm.lock")
_EXPORTS = {
    "uv.lock": "uv export --no-dev --no-emit-project -o requirements.txt",
    "poetry.lock": "poetry export -o requirements.txt",
    "pdm.lock": "pdm export --prod -o requirements.txt",
    "Pipfile": "pipenv requirements --hash > requirements.txt",
}
_INCLUDE = re.compile(r"(-r|-c|--requirement|--constraint)[\s=]*(.+)")
_EDITABLE = re.compile(r"^(-e|--editable)[\s=]*")
_PROJECT_ITSELF = re.compile(r"\./?(?:\[(.*)\])?")
_OWN_WHEEL = re.compile(r"(?:\S*/)?sixfold-[^/\s]+\.whl(\[.*\])?")
_HASH = re.compile(r"\s+--hash[=\s]+(\S+)")
_COMMENT = re.compile(r"(^|\s)#.*")
_LOCAL_LINKS = re.compile(r"(-f|--find-links)[\s=]*([^:\s=][^:]*)")
_INDEX_OPTION = re.compile(
    r"(-i|-f|--(index-url|extra-index-url|no-index|find-links|trusted-host|pre|no-binary|only-binary))\b.*"
)
_IGNORED_OPTIONS = ("--require-hashes", "--prefer-binary")

Pins = dict[tuple[str, str], set[str]]
"""The accepted hashes, such as `sha256:…`, by the name and the version of a package. No hash accepts all.

The version is empty for a package with a URL.
"""


@dataclass
class Requirements:
    """The dependencies of a project, without Sixfold."""

    source: str = ""
    """For people: the files that were read, and those that were not."""
    lines: list[str] = field(default_factory=list)
    names: set[str] = field(default_factory=set)
    """The packages that `lines` name."""
    constraints: list[str] = field(default_factory=list)
    options: list[str] = field(default_factory=list)
    """Lines such as `--index-url URL`."""
    extras: set[str] = field(default_factory=set)
    """The extras of Sixfold."""
    pins: Pins = field(default_factory=dict)
    lock_file: str = ""
    """If set, `pins` are from this file, and no other version may be installed."""


class Metadata(NamedTuple):
    """The core metadata of the project itself."""

    name: str
    version: str
    summary: str


class _Project(msgspec.Struct, rename="kebab"):
    dependencies: list[str] = []
    optional_dependencies: dict[str, list[str]] = {}
    dynamic: list[str] = []
    requires_python: str = ""


class _Pyproject(msgspec.Struct):
    project: _Project | None = None
    tool: dict[str, dict[str, Any]] = {}


class _LockedFile(msgspec.Struct):
    hash: str = ""
    hashes: dict[str, str] = {}


class _LockedPackage(msgspec.Struct):
    """A package in one of `_LOCK_FILES`."""

    name: str
    version: str = ""
    sdist: _LockedFile | None = None
    wheels: list[_LockedFile] = []
    files: list[_LockedFile] = []


class _LockFile(msgspec.Struct):
    package: list[_LockedPackage] = []
    packages: list[_LockedPackage] = []


def read(directory: Path) -> Requirements:
    """Reads `requirements.txt`, or else `pyproject.toml` with its lock file. Blocks. Raises BuildError."""
    reader = _Reader(directory)
    names = ("requirements.txt", "pyproject.toml", *_LOCK_FILES, "Pipfile", "setup.py", "setup.cfg")
    present = [name for name in names if os.path.lexists(directory / name)]
    if "requirements.txt" in present:
        reader.read_requirements("requirements.txt", is_constraint=False)
    elif "pyproject.toml" not in present or not reader.read_pyproject(()):
        reader.read_without_project(present)
    requirements = reader.requirements
    unused = [name for name in present if name not in reader.names and not name.startswith("setup.")]
    requirements.source = ", ".join(reader.names) + (f"; not used: {', '.join(unused)}" if unused else "")
    return requirements


def read_metadata(directory: Path) -> Metadata | None:
    """Returns what `pyproject.toml` says about the project; None unless it has a valid name and version. Blocks."""
    try:
        project = _Reader(directory).read_toml("pyproject.toml")["project"]
        canonicalize_name(project["name"], validate=True)
        summary = " ".join(str(project.get("description", "")).split())
        return Metadata(project["name"].strip(), str(Version(project["version"])), summary)
    except BuildError, KeyError, TypeError, ValueError:
        return None


def read_pins(text: str) -> Pins:
    """Returns the hashes in the lines `NAME==VERSION` and `NAME @ URL` of a requirements file."""
    pins: Pins = {}
    for _, line in _split_lines(text):
        if match := re.match(r"([\w.-]+)(?:\[.*?\])?\s*(?:==\s*([^\s;,]+)|@)", line):
            pins[canonicalize_name(match[1]), match[2] or ""] = set(_HASH.findall(line))
    return pins


def _split_lines(text: str) -> list[tuple[int, str]]:
    """Returns the logical lines of a requirements file with their numbers, without comments."""
    lines = []
    number = 1
    for chunk in re.split(r"(?<!\\)\n", text.replace("\r\n", "\n")):
        for line in _COMMENT.sub("", chunk).replace("\\\n", " ").splitlines():
            lines += [(number, line.strip())] if line.strip() else []
        number += 1 + chunk.count("\n")
    return lines


class _Reader:
    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self.requirements = Requirements()
        self.names: list[str] = []
        """The files that were read."""

    def _read_text(self, name: str) -> str:
        path = Path(os.path.realpath(self._directory / name))
        if not path.is_relative_to(self._directory) or not path.is_file():
            raise BuildError(f"expected the file {name} in the project; add it, and check that .gitignore lacks it")
        if path.stat().st_size > FILE_BYTES_MAX or len(self.names) >= INCLUDES_MAX:
            raise BuildError(f"{name}: expected at most {INCLUDES_MAX} files of at most {FILE_BYTES_MAX} bytes")
        self.names.append(name)
        try:
            return text_files.read(path, name)
        except text_files.EncodingError as error:
            raise BuildError(str(error)) from error

    def read_toml(self, name: str) -> dict[str, Any]:
        try:
            return tomllib.loads(self._read_text(name))
        except (tomllib.TOMLDecodeError, RecursionError) as error:
            raise BuildError(f"{name} is not valid TOML: {error}") from error

    def read_requirements(self, name: str, *, is_constraint: bool) -> None:
        text = self._read_text(name)
        self.requirements.pins |= {key: hashes for key, hashes in read_pins(text).items() if hashes}
        for number, full_line in _split_lines(text):
            line = _EDITABLE.sub("", _HASH.sub("", full_line))
            position = f"{name}:{number}"
            if include := _INCLUDE.fullmatch(line):
                included = os.path.normpath(os.path.join(os.path.dirname(name), include[2]))
                if included not in self.names:
                    self.read_requirements(included, is_constraint=include[1] in ("-c", "--constraint"))
            elif links := _LOCAL_LINKS.fullmatch(line):
                path = (self._directory / name).parent / links[2]
                self.requirements.options.append(f"--find-links {Path(os.path.normpath(path)).as_uri()}")
            elif _INDEX_OPTION.fullmatch(line):
                self.requirements.options.append(line)
            elif itself := _PROJECT_ITSELF.fullmatch(line):
                if not self.read_pyproject(tuple(re.findall(r"[\w.-]+", itself[1] or ""))):
                    raise BuildError(f"{position}: expected [project] in pyproject.toml; list the dependencies here")
            elif line not in _IGNORED_OPTIONS:
                self._add(line, position, is_constraint=is_constraint)

    def _add(self, line: str, position: str, *, is_constraint: bool = False) -> None:
        if wheel := _OWN_WHEEL.fullmatch(line):
            line = SIXFOLD + (wheel[1] or "")
        line = line.replace("{root:uri}/", "./").replace("file:///${PROJECT_ROOT}/", "./")  # Hatch and PDM
        try:
            requirement = Requirement(line)
        except InvalidRequirement as error:
            if line.startswith("-") or "/" not in line:
                reason = str(error).partition("\n")[0]
                raise BuildError(f"{position}: expected a requirement such as `httpx>=0.28`: {reason}") from error
            location = line.partition(";")[0].strip()
        else:
            if canonicalize_name(requirement.name) == SIXFOLD:
                self._add_sixfold(requirement, position)
                return
            location = requirement.url or ""
            if not is_constraint:
                self.requirements.names.add(canonicalize_name(requirement.name))
        if location and not re.match(r"(https?|git\+\w+)://|[^/:][^:]*\.(whl|tar\.gz)(\[.*\])?$", location):
            raise BuildError(
                f"{position}: a directory or an absolute path cannot be locked; build a wheel, put it into the project, "
                "and name it as in `./vendor/NAME.whl`. Code in the project's directory or in src/ needs no requirement"
            )
        (self.requirements.constraints if is_constraint else self.requirements.lines).append(line)

    def _add_sixfold(self, requirement: Requirement, position: str) -> None:
        running = importlib.metadata.version(SIXFOLD)
        if not requirement.specifier.contains(running, prereleases=True):
            raise BuildError(
                f"{position}: expected a requirement that the running Sixfold {running} meets, found "
                f"sixfold{requirement.specifier}; change it, or upgrade the system"
            )
        self.requirements.extras.update(map(canonicalize_name, requirement.extras))

    def read_pyproject(self, extras: tuple[str, ...]) -> bool:
        """Reads `pyproject.toml` and its lock file. Returns False if it has no table `project`."""
        try:
            pyproject = msgspec.convert(self.read_toml("pyproject.toml"), _Pyproject)
        except msgspec.ValidationError as error:
            raise BuildError(f"pyproject.toml: {error}") from error
        project = pyproject.project
        sources = set(pyproject.tool.get("uv", {}).get("sources", ())) - {SIXFOLD}
        poetry_names = set(pyproject.tool.get("poetry", {}).get("dependencies", ())) - {"python", SIXFOLD}
        if sources:
            raise _export_error("tool.uv.sources in pyproject.toml", "uv.lock")
        if poetry_names:
            raise _export_error("tool.poetry.dependencies in pyproject.toml", "poetry.lock")
        if project is None:
            return False
        if "dependencies" in project.dynamic:
            raise _export_error("dynamic dependencies in pyproject.toml")
        _check_python(project.requires_python)
        for extra in set(extras).difference(project.optional_dependencies):
            raise BuildError(f"pyproject.toml has no optional dependencies named {extra!r}")
        optional = [line for extra in extras for line in project.optional_dependencies[extra]]
        for line in (*project.dependencies, *optional):
            self._add(line, "pyproject.toml")
        for name in [name for name in _LOCK_FILES if os.path.lexists(self._directory / name)][:1]:
            self._read_lock(name)
        return True

    def _read_lock(self, name: str) -> None:
        try:
            lock = msgspec.convert(self.read_toml(name), _LockFile)
        except msgspec.ValidationError as error:
            raise BuildError(f"{name}: {error}; create it again") from error
        self.requirements.lock_file = name
        for package in (*lock.package, *lock.packages):
            files = [*package.wheels, *package.files, *filter(None, [package.sdist])]
            hashes = {file.hash for file in files if file.hash}
            hashes |= {f"sha256:{file.hashes['sha256']}" for file in files if "sha256" in file.hashes}
            if package.version:
                self.requirements.pins.setdefault((canonicalize_name(package.name), package.version), set()).update(
                    hashes
                )

    def read_without_project(self, present: list[str]) -> None:
        """Raises BuildError if one of the files `present` has dependencies."""
        for name in present:
            if name in (*_LOCK_FILES, "Pipfile"):
                raise _export_error(f"{name} without [project] in pyproject.toml", name)
            if name.startswith("setup.") and "install_requires" in self._read_text(name):
                raise _export_error(f"install_requires in {name}")


def _check_python(specifier: str) -> None:
    running = ".".join(map(str, sys.version_info[:3]))
    try:
        is_met = SpecifierSet(specifier).contains(running, prereleases=True)
    except InvalidSpecifier as error:
        raise BuildError(f"pyproject.toml: requires-python is invalid: {error}") from error
    if not is_met:
        raise BuildError(
            f"pyproject.toml requires Python {specifier}, but the system runs on {running}; change requires-python, or "
            "install Sixfold with another Python"
        )


def _export_error(feature: str, tool_file: str = "") -> BuildError:
    command = f": {_EXPORTS[tool_file]}" if tool_file in _EXPORTS else ""
    return BuildError(f"Sixfold does not read {feature}; write the dependencies to requirements.txt{command}")
