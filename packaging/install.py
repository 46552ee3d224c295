"""Installs the packages of a lock file and this checkout into a virtual environment. The Makefile runs it.

It needs only the standard library. Every package is checked against the hashes in the lock file. uv does the work,
because it is several times as fast as pip; if uv fails, pip tries the same.
"""

from __future__ import annotations

import argparse
import importlib.util
import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
UV_LOCK = ROOT / "packaging" / "requirements-test.lock"
"""The lock file that has the version and the hashes of uv."""
PYTHON_MIN = (3, 14)
PROGRESS_INTERVAL_S = 5
_PIP_INSTALL = ("-m", "pip", "install", "--disable-pip-version-check", "--no-deps")
"""A lock has all dependencies."""


def run(description: str, command: list[str | Path], environment: dict[str, str] | None = None) -> bool:
    """Runs `command` and returns whether it succeeded. Repeats `description` every few seconds while it runs."""
    print(f"{description} …", flush=True)
    waited_s = 0
    with subprocess.Popen(command, env=environment) as process:
        while True:
            try:
                return process.wait(PROGRESS_INTERVAL_S) == 0
            except subprocess.TimeoutExpired:
                waited_s += PROGRESS_INTERVAL_S
                print(f"{description} … {waited_s} s", flush=True)


def create_environment(directory: Path) -> None:
    """Creates the virtual environment, with pip if this Python can provide it. Exits if there is neither pip nor uv."""
    has_pip = importlib.util.find_spec("ensurepip") is not None
    if not has_pip and shutil.which("uv") is None:
        sys.exit(
            f"Expected a Python with the module ensurepip, or uv on the PATH; {sys.executable} has neither. "
            "On Debian and Ubuntu: apt install python3-venv"
        )
    options = [] if has_pip else ["--without-pip"]
    if not run(f"Creating {directory}", [sys.executable, "-m", "venv", *options, directory]):
        shutil.rmtree(directory, ignore_errors=True)
        sys.exit(f"Could not create {directory} with {sys.executable}. The reason is above.")


def find_uv(python: Path) -> str | None:
    """Returns the locked version of uv, which it installs beside `python`; else a uv on the PATH; else None."""
    uv = python.with_name("uv")
    if not uv.exists() and python.with_name("pip").exists():
        [requirement] = re.findall(r"^uv==.*\n(?: +--hash.*\n)+", UV_LOCK.read_text(), re.MULTILINE)
        with tempfile.NamedTemporaryFile("w", suffix=".txt") as requirements:
            requirements.write(requirement)
            requirements.flush()
            options = ["--quiet", "--require-hashes", "--only-binary=:all:", "--requirement", requirements.name]
            run("Installing uv", [python, *_PIP_INSTALL, *options])
    return str(uv) if uv.exists() else shutil.which("uv")


def uv_environment(python: Path) -> dict[str, str]:
    """Returns the environment for uv, with the package index that pip is configured for, which uv would ignore."""
    defaults = {"UV_SYSTEM_CERTS": "1"}
    listing = subprocess.run([python, "-m", "pip", "config", "list"], capture_output=True, text=True, check=False)
    indexes = dict(re.findall(r"^(\S+)\.index-url='(.+)'$", listing.stdout, re.MULTILINE))
    for section in (":env:", "install", "global"):  # pip's order of precedence
        if section in indexes and "UV_INDEX_URL" not in os.environ:
            defaults.setdefault("UV_DEFAULT_INDEX", indexes[section])
    return {**defaults, **os.environ}


def install(installer: list[str | Path], lock: Path, environment: dict[str, str] | None = None) -> bool:
    """Installs the packages of `lock` and then this checkout with the command `installer`. Returns whether it did."""
    count = len(set(re.findall(r"^([a-z0-9-]+)==", lock.read_text(), re.MULTILINE)))
    packages = [*installer, "--quiet", "--require-hashes", "--requirement", lock]
    checkout = [*installer, "--quiet", "--no-deps", "--no-build-isolation", "--editable", ROOT]
    if not run(f"Installing the {count} packages of {lock.name}", packages, environment):
        return False
    return run("Installing Sixfold", checkout, environment)


def main() -> None:
    if sys.version_info < PYTHON_MIN:
        sys.exit(
            f"Sixfold needs Python 3.14 or newer; {sys.executable} is {sys.version.split()[0]}. "
            "Choose another one, for example: make demo PYTHON=python3.15"
        )
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("directory", type=Path, help="the virtual environment; created if it does not exist")
    parser.add_argument("lock", type=Path)
    arguments = parser.parse_args()
    python = arguments.directory / "bin" / "python"
    if not python.exists():
        create_environment(arguments.directory)
    uv = find_uv(python)
    if uv and install([uv, "pip", "install", "--python", python], arguments.lock, uv_environment(python)):
        return
    if python.with_name("pip").exists():
        print("uv did not work here. Trying pip, which takes longer.", flush=True)
        if install([python, *_PIP_INSTALL], arguments.lock):
            return
    sys.exit(f"Could not install {arguments.lock}. The reason is above. Check the network, and run the command again.")


if __name__ == "__main__":
    try:
        main()
    except KeyboardInterrupt:
        sys.exit(130)
