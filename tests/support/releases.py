"""Sixfold as users get it: a wheel, installed outside the source tree."""

from __future__ import annotations

import os
import subprocess
import sys
import sysconfig
import tomllib
import types
import venv
from importlib import metadata
from pathlib import Path

import msgspec
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from tests.conftest import missing

from sixfold_events import Event

ROOT = Path(__file__).parents[2]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
FIRST_RELEASE = "99535dbbb8725c40c97c8173d191a5d24d84c267"
"""The commit that stands for version 0.1.0 until it has a tag. Its code has written the stored data, so do not move it."""
WHEEL_SOURCES = ("runtime", "events", "functions", "pyproject.toml", "README.md", "LICENSE")


def build_environment(**variables: str) -> dict[str, str]:
    """Returns `variables`, and the tests' own except those of Sixfold and Python."""
    inherited = {name: value for name, value in os.environ.items() if not name.startswith(("SIXFOLD_", "PYTHON"))}
    return inherited | variables


def run(*command: str | Path, cwd: Path = ROOT, **variables: str) -> str:
    """What a command prints. It gets no variable of Sixfold or Python from the tests, and must succeed."""
    result = subprocess.run(
        command, cwd=cwd, env=build_environment(**variables), capture_output=True, text=True, check=False
    )
    assert result.returncode == 0, f"{command}: {result.stdout[-3000:]}{result.stderr[-3000:]}"
    return result.stdout


def unpack_previous(directory: Path, *paths: str) -> Path:
    """Unpacks these paths of the newest release before this commit into `directory`, and returns it."""
    tags = subprocess.run(
        ["git", "describe", "--tags", "--abbrev=0", "--match=v[0-9]*", "HEAD^"],
        cwd=ROOT,
        capture_output=True,
        text=True,
    )
    revision = tags.stdout.strip() or FIRST_RELEASE
    archive = subprocess.run(["git", "archive", revision, *paths], cwd=ROOT, capture_output=True)
    if archive.returncode:
        missing(f"the previous release, {revision}, is not in this clone; fetch it: git fetch --unshallow --tags")
    directory.mkdir(parents=True)
    subprocess.run(["tar", "--extract"], cwd=directory, input=archive.stdout, check=True)
    return directory


def to_next_version(event: Event) -> Event:
    """Returns `event` as a later release would write it: in a version with one more field, which is its first."""
    cls = type(event)
    declaration = event.__event__
    fields = msgspec.structs.fields(cls)
    annotations = {"added": list[str], **{field.name: field.type for field in fields}}
    namespace = {"__annotations__": annotations, "__module__": cls.__module__}
    options = {"topic": declaration.topic, "type": declaration.type, "key": declaration.key}
    newer = types.new_class(
        cls.__name__, (Event,), {**options, "version": declaration.version + 1}, lambda body: body.update(namespace)
    )
    newer_event: Event = newer(added=["new"], **msgspec.structs.asdict(event))
    return newer_event


def build_wheel(source: Path, directory: Path) -> Path:
    """Builds the wheel of a source tree into `directory`."""
    run(sys.executable, "-m", "hatchling", "build", "--target", "wheel", "--directory", directory, cwd=source)
    return next(directory.glob("*.whl"))


def install(wheel_path: Path, directory: Path) -> Path:
    """Installs a wheel into a new virtual environment. Returns its `sixfold`.

    The dependencies are those of the tests. Their directory is no site directory there, so it does not lead to the
    source tree.
    """
    packages = install_with(wheel_path, directory, [])
    (packages / "dependencies.pth").write_text(sysconfig.get_path("purelib"))
    return directory / "bin" / "sixfold"


def install_with(wheel_path: Path, directory: Path, texts: list[str]) -> Path:
    """Creates a virtual environment with only a wheel and the requirements `texts`. Returns its site-packages.

    The requirements are links to the packages of the tests, so no network is needed.
    """
    venv.create(directory, symlinks=True)
    uv = Path(sys.executable).with_name("uv")
    run(
        uv,
        "pip",
        "install",
        "--python",
        directory / "bin" / "python",
        "--no-deps",
        "--offline",
        "--no-cache",
        wheel_path,
    )
    [packages] = directory.glob("lib/*/site-packages")
    link_packages(packages, texts)
    return packages


def link_packages(directory: Path, texts: list[str]) -> None:
    """Creates links in `directory` to the tests' own packages for the requirements `texts`."""
    files = [file for distribution in _resolve(texts).values() for file in distribution.files or ()]
    for name in {file.parts[0] for file in files} - {"..", "__pycache__"}:
        (directory / name).symlink_to(Path(sysconfig.get_path("purelib"), name))


def requirements(extra: str = "") -> list[str]:
    """Returns the requirements of the core, and those of `extra`."""
    return [*PROJECT["dependencies"], *(PROJECT["optional-dependencies"][extra] if extra else ())]


def _resolve(texts: list[str]) -> dict[str, metadata.Distribution]:
    """Returns the installed distributions that the requirements `texts` need, directly or indirectly."""
    distributions: dict[str, metadata.Distribution] = {}
    pending = [Requirement(text) for text in texts]
    while pending:
        requirement = pending.pop()
        name = canonicalize_name(requirement.name)
        is_needed = requirement.marker is None or requirement.marker.evaluate({"extra": ""})
        if is_needed and name not in distributions:
            distributions[name] = metadata.distribution(name)
            pending += map(Requirement, distributions[name].requires or ())
    return distributions
