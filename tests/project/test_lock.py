"""The locked versions fit `pyproject.toml`, and the image and `make setup` install those alone."""

from __future__ import annotations

import re
import subprocess
import sys
import tomllib
import venv
import zipfile
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

ROOT = Path(__file__).parents[2]
IMAGE = "requirements.lock"
TEST = "requirements-test.lock"
DEV = "requirements-dev.lock"
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())
EXTRAS = PROJECT["project"]["optional-dependencies"]
GROUPS = PROJECT["dependency-groups"]
NEEDED = [*PROJECT["project"]["dependencies"], *EXTRAS["gateway"], *EXTRAS["services"], *GROUPS["build"]]
NEEDED.remove("sixfold[gateway]")
FOR_TESTS = [*NEEDED, *EXTRAS["hsm"], *EXTRAS["otel"], *EXTRAS["protobuf"], *EXTRAS["reload"], *GROUPS["test"][1:]]
DIRECT = {IMAGE: NEEDED, TEST: FOR_TESTS, DEV: [*FOR_TESTS, *GROUPS["dev"][1:]]}
PACKAGE = re.compile(r"^([a-z0-9-]+)==(\S+)(?: ; .+)? \\\n(?:    --hash=sha256:[0-9a-f]{64}(?: \\)?\n)+", re.MULTILINE)


def read_lock(lock: str) -> str:
    """The lock file without its comments; empty where there is none."""
    path = ROOT / "packaging" / lock
    return re.sub(r"^ *#.*\n", "", path.read_text(), flags=re.MULTILINE) if path.is_file() else ""


def versions(lock: str) -> dict[str, set[str]]:
    """The versions of each package; one may have several, for different Pythons."""
    versions_by_package: dict[str, set[str]] = {}
    for name, version in PACKAGE.findall(read_lock(lock)):
        versions_by_package.setdefault(name, set()).add(version)
    return versions_by_package


@pytest.mark.parametrize("lock", DIRECT)
def test_every_direct_dependency_is_locked_within_its_bounds(lock: str) -> None:
    """Who changes a bound renews the lock with it."""
    locked = versions(lock)
    for text in DIRECT[lock]:
        requirement = Requirement(text)
        locked_versions = locked.get(canonicalize_name(requirement.name), set())
        fits = locked_versions and all(version in requirement.specifier for version in locked_versions)
        assert fits, f"{lock}: expected {text}, found {locked_versions or 'none'}; run make lock"


@pytest.mark.parametrize("lock", DIRECT)
def test_a_lock_holds_versions_with_their_hashes_and_nothing_else(lock: str) -> None:
    """No address of an index: the user chooses it."""
    assert versions(lock)
    assert PACKAGE.sub("", read_lock(lock)) == ""


@pytest.mark.parametrize("lock", [IMAGE, TEST])
def test_the_image_has_the_versions_that_the_tests_run_with(lock: str) -> None:
    """Each package of a smaller lock is in the largest one, in the same version."""
    tested = versions(DEV)
    assert {
        name: package_versions
        for name, package_versions in versions(lock).items()
        if tested.get(name) != package_versions
    } == {}


def test_the_image_installs_by_hash() -> None:
    """What is locked first, then Sixfold itself, for which nothing more is fetched, not even what builds it."""
    locked, own_install = re.findall(r"pip install (.*)", (ROOT / "packaging" / "Containerfile").read_text())
    assert f"--no-deps --require-hashes --requirement /{IMAGE}" in locked
    assert "--no-deps --no-build-isolation" in own_install


@pytest.mark.slow
def test_make_rejects_a_package_with_another_hash(tmp_path: Path) -> None:
    """Both uv and pip are tried, with a real wheel."""
    with zipfile.ZipFile(tmp_path / "sample-1-py3-none-any.whl", "w") as wheel:
        wheel.writestr("sample.py", "")
        wheel.writestr("sample-1.dist-info/METADATA", "Metadata-Version: 2.1\nName: sample\nVersion: 1\n")
        wheel.writestr("sample-1.dist-info/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
        wheel.writestr("sample-1.dist-info/RECORD", "")
    lock = tmp_path / "sample.lock"
    environment = tmp_path / "venv"
    lock.write_text(f"--no-index\n--find-links {tmp_path}\nsample==1 --hash=sha256:{'0' * 64}\n")
    venv.create(environment, symlinks=True, with_pip=True)
    (environment / "bin" / "uv").symlink_to(Path(sys.executable).with_name("uv"))
    command = [sys.executable, str(ROOT / "packaging" / "install.py"), str(environment), str(lock)]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.returncode == 1
    assert "Hash mismatch" in result.stderr
    assert "DO NOT MATCH THE HASHES" in result.stderr
    assert not list(environment.rglob("site-packages/sample.py"))
