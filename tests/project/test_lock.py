"""The locked versions fit `pyproject.toml`, and the image and `make setup` install those alone."""

from __future__ import annotations

import re
import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

ROOT = Path(__file__).parents[2]
IMAGE, DEV = "requirements.lock", "requirements-dev.lock"
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())
NEEDED = [*PROJECT["project"]["dependencies"], *PROJECT["build-system"]["requires"]]
DIRECT = {IMAGE: NEEDED, DEV: [*NEEDED, *PROJECT["project"]["optional-dependencies"]["dev"]]}
PACKAGE = re.compile(r"^([a-z0-9-]+)==(\S+)(?: ; .+)? \\\n(?:    --hash=sha256:[0-9a-f]{64}(?: \\)?\n)+", re.MULTILINE)


def text_of(lock: str) -> str:
    """The lock file without its comments; empty where there is none."""
    path = ROOT / lock
    return re.sub(r"^ *#.*\n", "", path.read_text(), flags=re.MULTILINE) if path.is_file() else ""


def versions(lock: str) -> dict[str, set[str]]:
    """The versions of each package; one may have several, for different Pythons."""
    found: dict[str, set[str]] = {}
    for name, version in PACKAGE.findall(text_of(lock)):
        found.setdefault(name, set()).add(version)
    return found


@pytest.mark.parametrize("lock", DIRECT)
def test_every_direct_dependency_is_locked_within_its_bounds(lock: str) -> None:
    """Who changes a bound renews the lock with it."""
    locked = versions(lock)
    for text in DIRECT[lock]:
        wanted = Requirement(text)
        found = locked.get(canonicalize_name(wanted.name), set())
        fits = found and all(version in wanted.specifier for version in found)
        assert fits, f"{lock}: expected {text}, found {found or 'none'}; run make lock"


@pytest.mark.parametrize("lock", DIRECT)
def test_a_lock_holds_versions_with_their_hashes_and_nothing_else(lock: str) -> None:
    """No address of an index: that is the matter of whoever installs."""
    assert versions(lock)
    assert PACKAGE.sub("", text_of(lock)) == ""


def test_the_image_has_the_versions_that_the_tests_run_with() -> None:
    """Each package of the image is in the other lock, in the same version."""
    tested = versions(DEV)
    assert {name: each for name, each in versions(IMAGE).items() if tested.get(name) != each} == {}


@pytest.mark.parametrize(("file", "lock"), [("packaging/Containerfile", IMAGE), ("Makefile", DEV)])
def test_the_image_and_make_setup_install_by_hash(file: str, lock: str) -> None:
    """What is locked first, then Sixfold itself, for which nothing more is fetched, not even what builds it."""
    locked, ours, *_ = (*re.findall(r"pip install (.*)", (ROOT / file).read_text()), "")
    assert "--require-hashes" in locked
    assert lock in locked
    assert "--no-deps --no-build-isolation" in ours
