"""What the archive of a project contains."""

from __future__ import annotations

import io
import os
import subprocess
import zipfile
from pathlib import Path

import pytest
from tests.support.projects import PRIVATE, PUBLIC, write_files

from sixfold.process import Process
from sixfold_functions.serverless.build import archive, objects
from sixfold_functions.serverless.build.errors import BuildError
from sixfold_functions.shared.stores import archive as archives
from sixfold_functions.shared.stores import content_store


def list_names(packed: archive.Archive) -> set[str]:
    with zipfile.ZipFile(io.BytesIO(packed.data)) as file:
        return set(file.namelist())


@pytest.mark.parametrize(
    ("others", "entry_point", "expected"),
    [
        ([], "a/b/app.py", "app.py"),
        (["a/requirements.txt"], "a/b/app.py", "b/app.py"),
        (["pyproject.toml"], "a/b/app.py", "app.py"),
        (["a/.git/HEAD"], "a/b/app.py", "app.py"),
        (["a/b/__init__.py", "a/__init__.py"], "a/b/app.py", "a/b/app.py"),
        (["pyproject.toml", "src/shop/__init__.py"], "src/shop/app.py", "src/shop/app.py"),
        (["shop/__init__.py", "shop/requirements.txt"], "shop/app.py", "app.py"),
    ],
)
def test_the_project_is_found_from_its_module(
    tmp_path: Path, others: list[str], entry_point: str, expected: str
) -> None:
    write_files(tmp_path, dict.fromkeys([*others, entry_point], ""))
    assert archive.pack(tmp_path / entry_point).entry_point == expected


def test_nothing_above_the_root_is_packed(tmp_path: Path) -> None:
    write_files(
        tmp_path, dict.fromkeys(["requirements.txt", "checkout/__init__.py", "checkout/app.py", "secret.py"], "")
    )
    root = tmp_path / "checkout"
    assert list_names(archive.pack(root / "app.py", root=root)) == {"__init__.py", "app.py"}
    with pytest.raises(BuildError, match="expected the Python file"):
        archive.pack(root / "../secret.py", root=root)


def test_the_files_are_those_that_git_would_add(tmp_path: Path) -> None:
    names = ("app.py", "a.log", "keep.log", "out/x", "data/out", "data/big.csv", "data/deep/big.csv", "data/b.log")
    ignores = {".gitignore": "*.log\n/out\n", "shop/.gitignore": "!keep.log\nout/\n", "shop/data/.gitignore": "/*.csv"}
    write_files(tmp_path, {**{f"shop/{name}": "" for name in names}, **ignores})
    subprocess.run(["git", "init", "--quiet", tmp_path], check=True)
    command = ["git", "ls-files", "--others", "--exclude-per-directory=.gitignore"]
    listed = subprocess.run(command, cwd=tmp_path / "shop", check=True, capture_output=True, text=True).stdout.split()
    assert "keep.log" in listed
    assert list_names(archive.pack(tmp_path / "shop/app.py")) == set(listed)


@pytest.mark.parametrize("index_option", ["--index-version=2", "--index-version=4"])
@pytest.mark.parametrize("project", [".", "shop"])
def test_a_tracked_file_is_packed_whatever_is_ignored(tmp_path: Path, index_option: str, project: str) -> None:
    tracked = ["app.py", "data/blocked.csv", "out/deep/model.bin"]
    names = [*tracked, "data/big.csv", "out/deep/other.bin", ".env"]
    directory = write_files(tmp_path / project, dict.fromkeys(names, ""))
    write_files(tmp_path, {".gitignore": "*.csv\nout/\n"})
    subprocess.run(["git", "init", "--quiet", tmp_path], check=True)
    for arguments in (["add", "--force", *tracked], ["update-index", index_option]):
        subprocess.run(["git", *arguments], cwd=directory, check=True)
    packed = archive.pack(directory / "app.py")
    assert list_names(packed) - {".gitignore"} == set(tracked)
    assert packed.left_out == (".env", "data/big.csv", "out/deep/other.bin")
    assert archive.pack(directory / "app.py", root=tmp_path).left_out == (".env",)
    subprocess.run(["git", "update-index", "--split-index"], cwd=directory, check=True)
    with pytest.raises(BuildError, match="--no-split-index"):  # see findings/dulwich-split-index.sh
        archive.pack(directory / "app.py")


def test_secrets_environments_and_data_are_never_packed(tmp_path: Path) -> None:
    names = [".env", "a/.env.local", ".git/config", "env/pyvenv.cfg", "__pycache__/a", ".mypy_cache/a", ".sixfold/a"]
    write_files(tmp_path, dict.fromkeys([*names, "old/formats.json", "old/run/a", "state/a", "app.py"], ""))
    assert list_names(archive.pack(tmp_path / "app.py", excluded=[tmp_path / "state"])) == {"app.py"}
    shop = write_files(tmp_path / "shop", dict.fromkeys([*PRIVATE, *PUBLIC], ""))
    assert list_names(archive.pack(shop / "app.py")) == PUBLIC


def test_the_bytes_depend_only_on_content_executable_bits_and_links(tmp_path: Path) -> None:
    packed = []
    for directory, mode in ((tmp_path / "a", 0o700), (tmp_path / "b", 0o775)):
        write_files(directory, {"app.py": "x = 1", "bin/tool": "#!/bin/sh"})
        (directory / "bin/tool").chmod(mode)
        os.utime(directory / "app.py", (mode, mode))
        (directory / "link").symlink_to(directory / "bin")
        packed.append(archive.pack(directory / "app.py").data)
    assert packed[0] == packed[1]
    archives.unpack(write_files(tmp_path, {"code.zip": packed[0]}) / "code.zip", tmp_path / "c")
    assert os.readlink(tmp_path / "c/link") == "bin"
    assert [(tmp_path / "c" / name).stat().st_mode & 0o777 for name in ("app.py", "link/tool")] == [0o644, 0o755]


def test_what_cannot_be_packed_is_named(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    project = write_files(tmp_path / "shop", {"app.py": "", "model.bin": os.urandom(2 << 20)})
    (project / "shared").symlink_to(tmp_path)
    with pytest.raises(BuildError, match="the link shared leads out"):
        archive.pack(project / "app.py")
    (project / "shared").unlink()
    for limit, value, message in (
        ("PACKED_BYTES_MAX", 1 << 20, r"after compression. Its largest files are model.bin \(2.0 MiB\)"),
        ("UNPACKED_BYTES_MAX", 1 << 20, "1 MiB. Its largest files are model.bin"),
        ("FILES_MAX", 1, "more than 1 files"),
    ):
        monkeypatch.setattr(archive, limit, value)
        with pytest.raises(BuildError, match=message):
            archive.pack(project / "app.py")


async def test_an_invalid_archive_is_not_stored(process: Process) -> None:
    buffer = io.BytesIO()
    with zipfile.ZipFile(buffer, "w") as file:
        file.writestr("../app.py", "")
    for data, message in (
        (b"text", "a ZIP archive"),
        (buffer.getvalue(), "relative paths"),
        (b"PK\3\4", "not a valid"),
    ):
        with pytest.raises(BuildError, match=message):
            await objects.store_code(process, "shop", data, "app.py")
    assert content_store.get_store(process.data_dir).list_claims() == []
