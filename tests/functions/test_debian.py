"""Programs from Debian's packages."""

from __future__ import annotations

from pathlib import Path

import pytest

from sixfold_functions import debian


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
