"""Programs from Debian's packages."""

from __future__ import annotations

import hashlib
import shutil
import subprocess
from pathlib import Path

import pytest
from tests.conftest import missing

from sixfold_functions.shared.programs import debian


def test_programs_come_from_the_unpacked_packages_first(tmp_path: Path) -> None:
    """Then from the machine; one that is nowhere is named."""
    own = tmp_path / "usr" / "sbin" / "sh"
    own.parent.mkdir(parents=True)
    own.write_text("#!/bin/sh\n")
    own.chmod(0o755)
    (tmp_path / "usr" / "lib" / "x86_64-linux-gnu").mkdir(parents=True)
    programs = debian.Programs(tmp_path)
    assert programs.path("sh") == str(own)
    assert programs.path("ls") != str(own)
    assert programs.environment["LD_LIBRARY_PATH"] == str(tmp_path / "usr" / "lib" / "x86_64-linux-gnu")
    with pytest.raises(debian.PackageError, match="no-such-program"):
        programs.path("no-such-program")
    own.write_text('#!/bin/sh\necho "$0  Ver 10.11.19-MariaDB for debian"\n')
    assert programs.version("sh") == "10.11.19-MariaDB"


def test_a_machine_without_debians_packages_says_so(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(debian.PackageError, match="this machine has no apt-get"):
        debian.fetch("etcd", ["etcd-server"])


def _build_package(repository: Path, name: str, *, source: str, section: str, depends: str = "") -> str:
    """Builds a package with one program of the same name. Returns its control fields."""
    fields = f"Package: {name}\nSource: {source}\nVersion: 1\nArchitecture: all\nSection: {section}\n"
    fields += "Maintainer: A <a@example.com>\nDescription: for a test\n" + (f"Depends: {depends}\n" if depends else "")
    tree = repository / name
    (tree / "DEBIAN").mkdir(parents=True, mode=0o755)
    (tree / "DEBIAN" / "control").write_text(fields)
    (tree / "usr" / "bin").mkdir(parents=True)
    (tree / "usr" / "bin" / name).touch(0o755)
    archive = repository / f"{name}.deb"
    subprocess.run(["dpkg-deb", "--build", str(tree), str(archive)], check=True, capture_output=True)
    content = archive.read_bytes()
    with (repository / "Packages").open("a") as index:
        digest = hashlib.sha256(content).hexdigest()
        index.write(f"{fields}Filename: ./{archive.name}\nSize: {len(content)}\nSHA256: {digest}\n\n")
    return fields


def test_cache_does_not_depend_on_installed_packages(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """It has a helper that the machine has too, and gets a library when the machine loses it, and follows its upgrade."""
    if shutil.which("apt-get") is None:
        missing("this machine has no apt-get")
    repository = tmp_path / "repository"
    status = tmp_path / "dpkg" / "status"
    _build_package(repository, "db-server", source="db", section="database", depends="db-client, libdb1, unrelated")
    _build_package(repository, "unrelated", source="unrelated", section="net")
    client = _build_package(repository, "db-client", source="db", section="database")
    library = _build_package(repository, "libdb1", source="libdb", section="libs")
    status.parent.mkdir()
    status.write_text("".join(f"{fields}Status: install ok installed\n\n" for fields in (client, library)))
    (tmp_path / "sources.list").write_text(f"deb [trusted=yes] copy:{repository} ./\n")
    (tmp_path / "apt.conf").write_text(f'Dir::Etc "{tmp_path}";\nDir::State::Status "{status}";\n')
    monkeypatch.setenv("APT_CONFIG", str(tmp_path / "apt.conf"))
    monkeypatch.setenv("DPKG_ADMINDIR", str(status.parent))
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))

    def fetch_programs() -> set[str]:
        directory = Path(debian.fetch("db", ["db-server"]).path("db-server")).parent
        return {path.name for path in directory.iterdir()}

    assert fetch_programs() == {"db-server", "db-client"}
    status.write_text("")
    assert fetch_programs() == {"db-server", "db-client", "libdb1"}
    _build_package(repository, "db-tools", source="db", section="database")
    index = repository / "Packages"
    index.write_text(index.read_text().replace("Depends: db-client", "Depends: db-tools, db-client"))
    assert "db-tools" not in fetch_programs()
    monkeypatch.setattr(debian, "freedesktop_os_release", lambda: {"ID": "debian", "VERSION_ID": "99"})
    assert "db-tools" in fetch_programs()
    with pytest.raises(debian.PackageError, match="no-such-package"):
        debian.fetch("other", ["no-such-package"])
