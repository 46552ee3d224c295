"""Artifacts hold the files that the patterns choose, and nothing from outside. Logs are limited and masked."""

from __future__ import annotations

import tarfile
import time
from pathlib import Path
from typing import Any

import pytest

from sixfold_functions.pipeline.build import artifacts, logs
from sixfold_functions.shared.stores import archive


@pytest.fixture(autouse=True)
def small_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(artifacts, "BYTES_MAX", 10_000)
    monkeypatch.setattr(artifacts, "FILES_MAX", 10)


def create_files(root: Path, *paths: str) -> None:
    for path in paths:
        (root / path).parent.mkdir(parents=True, exist_ok=True)
        (root / path).write_text(path)


def pack(root: Path, target: Path, base: str = ".", *patterns: str) -> list[str]:
    artifacts.pack(root, artifacts.Selection(files=patterns or ("**/*",), base_directory=base), target)
    with tarfile.open(target) as archive:
        return archive.getnames()


@pytest.mark.parametrize(
    ("base", "patterns", "names"),
    [
        (".", ("**/*",), ["a.txt", "d/b.py", "d/e/c.txt"]),
        ("d", ("**/*",), ["b.py", "e/c.txt"]),
        (".", ("*",), ["a.txt"]),
        (".", ("**/*.txt",), ["a.txt", "d/e/c.txt"]),
        (".", ("d/**",), ["d/b.py", "d/e/c.txt"]),
        ("**/e", ("*",), ["c.txt"]),
        ("d/e", ("../*.py", "*"), ["d/b.py", "c.txt"]),
        (".", ("d/?.py", "a.txt"), ["a.txt", "d/b.py"]),
    ],
)
def test_patterns_choose_files(tmp_path: Path, base: str, patterns: tuple[str, ...], names: list[str]) -> None:
    create_files(tmp_path / "root", "a.txt", "d/b.py", "d/e/c.txt", ".git/config")
    assert pack(tmp_path / "root", tmp_path / "out", base, *patterns) == names


@pytest.mark.parametrize(
    ("base", "pattern", "is_excluded"),
    [
        *((".", pattern, True) for pattern in ("a/conf", "a/conf/", "./a//conf", "**/conf", "a/c*", "a/conf/*")),
        *(("a", pattern, True) for pattern in ("conf", "a/conf/", "/sixfold-build/root/a/conf", "a/conf/test/.env")),
        *((".", pattern, False) for pattern in ("conf", "a/con", "*.env", "/a/conf")),
        ("a", "a", False),
    ],
)
def test_an_exclusion_covers_a_directory_or_is_reported(
    tmp_path: Path, base: str, pattern: str, is_excluded: bool
) -> None:
    create_files(tmp_path / "root", "a/kept", "a/conf/test/.env")
    exclusions = (artifacts.Exclusion(pattern, "spec:7"), artifacts.Exclusion(".git/**", "spec:8"))
    selection = artifacts.Selection(files=("**/*",), base_directory=base, exclusions=exclusions)
    warnings: list[str] = []
    names = [
        path.name for _, path in artifacts.select_files(tmp_path / "root", selection, lambda: None, warnings.append)
    ]
    if is_excluded:
        assert (names, warnings) == (["kept"], [])
    else:
        assert (names, warnings) == ([".env", "kept"], [f"spec:7: the exclusion {pattern!r} matches no file"])


def test_an_exclusion_starts_at_the_base_directory_if_it_can(tmp_path: Path) -> None:
    create_files(tmp_path / "root", "shop/local.py", "shop/shop/local.py")
    exclusions = (artifacts.Exclusion("shop/local.py", ""),)
    selection = artifacts.Selection(files=("**/*",), base_directory="shop", exclusions=exclusions)
    assert [name for name, _ in artifacts.select_files(tmp_path / "root", selection, lambda: None)] == ["local.py"]


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"files": ("**/*.env",), "discard_paths": True}, "one/a.env and two/a.env would both become a.env"),
        ({"files": ("*.env",), "base_directory": "*"}, "one/a.env and two/a.env would both become a.env"),
        ({"files": ("b", "b/*"), "base_directory": "*"}, "one/b and two/b would both become b"),
        ({"files": ("c", "../c"), "base_directory": "one"}, "c and one/c would both become c"),
    ],
)
def test_two_sources_for_one_name_are_rejected(tmp_path: Path, settings: dict[str, Any], message: str) -> None:
    create_files(tmp_path / "root", "one/a.env", "two/a.env", "one/b", "two/b/inner", "c", "one/c")
    with pytest.raises(artifacts.ArtifactError, match=f"^{message}"):
        artifacts.pack(tmp_path / "root", artifacts.Selection(**settings), tmp_path / "out")


def test_an_absolute_base_directory_is_not_taken_for_one_in_the_working_copy(tmp_path: Path) -> None:
    create_files(tmp_path / "root", "etc/a")
    with pytest.raises(artifacts.ArtifactError, match="no directory '/etc'"):
        pack(tmp_path / "root", tmp_path / "out", "/etc")


def test_a_pattern_of_many_stars_costs_no_more_than_its_length(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(artifacts, "FILES_MAX", 1000)
    deep = "a/" * 45
    create_files(tmp_path / "root", f"{deep}c")
    started_s = time.process_time()
    assert pack(tmp_path / "root", tmp_path / "out", ".", "**/" * 7 + "b", "**/c") == [f"{deep}c"]
    assert time.process_time() - started_s < 1


def test_links_are_packed_and_not_followed(tmp_path: Path) -> None:
    root = tmp_path / "root"
    create_files(root, "a", "d/b")
    (root / "d" / "inside").symlink_to("../a")
    assert pack(root, tmp_path / "out") == ["a", "d/b", "d/inside"]
    assert pack(root, tmp_path / "out", "d") == ["b", "inside"]
    (root / "out").symlink_to(tmp_path.parent)
    assert pack(root, tmp_path / "out", ".", "out", "out/**") == ["out"]
    with pytest.raises(artifacts.ArtifactError, match="no directory"):
        pack(root, tmp_path / "out", "out")
    create_files(root, *(f"many/{index}" for index in range(11)))
    with pytest.raises(artifacts.ArtifactError, match="or 10 files"):
        pack(root, tmp_path / "out2", "many")


def test_a_very_deep_path_is_not_unpacked(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(artifacts, "FILES_MAX", 1000)
    create_files(tmp_path / "root", "a/" * archive.DEPTH_MAX + "deep")
    pack(tmp_path / "root", tmp_path / "out")
    with pytest.raises(archive.ArchiveError, match="at most 128 levels"):
        archive.unpack(tmp_path / "out", tmp_path / "unpacked")


def test_a_file_that_is_too_large_is_rejected_before_it_is_packed(tmp_path: Path) -> None:
    root = tmp_path / "root"
    create_files(root, "a")
    with (root / "huge").open("wb") as file:
        file.truncate(1 << 40)
    with pytest.raises(artifacts.ArtifactError, match="more than 10000 bytes"):
        pack(root, tmp_path / "out")
    assert not (tmp_path / "out").exists()
    assert pack(root, tmp_path / "out", ".", "a") == ["a"], "it is left out, so it does not count"


def test_a_log_keeps_its_start_and_its_end(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(logs, "BYTES_MAX", 100)
    monkeypatch.setattr(logs, "END_BYTES", 50)
    log = logs.BuildLog(tmp_path / "log")
    for index in range(1000):
        log.write(b"%04d\n" % index)
    assert log.tail().endswith("0999\n")
    log.close()
    text = (tmp_path / "log").read_text()
    assert text.startswith("0000\n0001\n")
    assert text.endswith("0998\n0999\n")
    assert "4850 bytes omitted here" in text
    assert len(text) < 300


def test_a_secret_is_masked_wherever_the_output_is_cut(tmp_path: Path) -> None:
    output = b"a sesecret, a secret, a sec"
    for cut in range(len(output)):
        log = logs.BuildLog(tmp_path / str(cut))
        log.mask("secret")
        log.write(output[:cut])
        log.write(output[cut:])
        log.close()
        assert (tmp_path / str(cut)).read_bytes() == b"a se***, a ***, a sec"
