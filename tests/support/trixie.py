"""MariaDB 11.8 from Debian 13 (trixie) for tests on an older Debian. Nothing is installed, and root is not needed.

    PATH=$(.venv/bin/python -m tests.support.trixie):$PATH .venv/bin/pytest tests/cloud/mysql

The packages come from the mirror in the machine's apt sources, and apt checks their signatures. The programs need a
newer C library, so they are patched to use the loader and the libraries that are unpacked next to them.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from pathlib import Path
from unittest import mock

from sixfold.files.lock import FileLock
from sixfold_functions.shared.programs import debian

RELEASE = "trixie"
PACKAGES = ("mariadb-server", "mariadb-client", "mariadb-backup", "patchelf")
KEYRING = "/usr/share/keyrings/debian-archive-keyring.gpg"


def fetch_mariadb() -> Path:
    """Returns the directory with the programs, for the front of the PATH. Raises PackageError.

    The first call downloads about 45 MB. No other thread may use the environment meanwhile.
    """
    home = debian.get_cache_directory().with_name(RELEASE)
    home.mkdir(parents=True, exist_ok=True)
    programs = home / "bin"
    lock = FileLock(home / "lock")
    lock.acquire(wait=True)
    try:
        if not programs.exists():
            root = _unpack(home)
            _use_own_libraries(root)
            draft = home / "draft"
            shutil.rmtree(draft, ignore_errors=True)
            draft.mkdir()
            for path in root.glob("usr/*bin/m*"):
                (draft / path.name).symlink_to(path)
            draft.rename(programs)
    finally:
        lock.release()
    return programs


def find_mirror() -> str:
    """Returns the address of Debian's main archive in the machine's apt sources."""
    if shutil.which("apt-get"):
        command = ["apt-get", "indextargets", "--no-release-info", "--format", "$(RELEASE) $(COMPONENT) $(REPO_URI)"]
        listing = subprocess.run(command, capture_output=True, text=True, check=True).stdout
        if match := re.search(r"^(?:bullseye|bookworm|trixie|stable|oldstable) main (\S+/debian)/?$", listing, re.M):
            return match[1]
    raise debian.PackageError("expected Debian's archive in this machine's apt sources, found none")


def _unpack(home: Path) -> Path:
    """Unpacks the packages as for a machine that has no package at all, and so with all their libraries."""
    (home / "sources.list").write_text(f"deb [signed-by={KEYRING}] {find_mirror()} {RELEASE} main\n")
    (home / "empty").mkdir(exist_ok=True)
    (home / "status").touch()
    (home / "apt.conf").write_text(
        f'Dir::Etc::SourceList "{home}/sources.list";\n'
        f'Dir::Etc::SourceParts "{home}/empty";\n'
        f'Dir::State::Status "{home}/status";\n'
    )
    with mock.patch.dict(
        os.environ, APT_CONFIG=str(home / "apt.conf"), DPKG_ADMINDIR=str(home), XDG_CACHE_HOME=str(home)
    ):
        root = debian.fetch("mariadb", PACKAGES).root
    assert root is not None
    return root


def _use_own_libraries(root: Path) -> None:
    (loader,) = root.glob("usr/lib/*-linux-gnu*/ld-linux*.so.*")
    libraries = str(loader.parent)
    patchelf: list[str | Path] = [loader, "--library-path", libraries, root / "usr/bin/patchelf"]
    for path in root.glob("usr/*bin/[mr]*"):
        if not path.is_symlink() and path.read_bytes().startswith(b"\x7fELF"):
            # Unlike RUNPATH, RPATH also applies to plugins and to the libraries of libraries.
            subprocess.run([*patchelf, "--force-rpath", "--set-rpath", libraries, path], check=True)
            subprocess.run([*patchelf, "--set-interpreter", loader, path], check=True)


if __name__ == "__main__":
    print(fetch_mariadb())  # noqa: T201
