"""Generated zip, tar and tgz archives are unpacked and converted without a change, or rejected with a reason."""

from __future__ import annotations

import contextlib
import io
import os
import posixpath
import stat
import subprocess
import tarfile
import tempfile
import warnings
import zipfile
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple
from unittest import mock

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.support.examples import examples

from sixfold_functions.shared.stores import archive

PARTS = st.sampled_from(
    ["a", "b", "A", ".", "é", "日本", " ", "-x", "a\\b", "x" * 101, "y" * 255, "z" * 256, "...", "PK"]
)
PATHS = st.lists(PARTS, min_size=1, max_size=3).map("/".join)


class Member(NamedTuple):
    path: str
    kind: str
    content: str
    """For a link, its target."""


MEMBERS = st.one_of(
    st.builds(Member, PATHS, st.sampled_from(["file", "executable"]), st.sampled_from(["", "x", "x" * 513])),
    st.builds(Member, PATHS, st.just("directory"), st.just("")),
    st.builds(Member, PATHS, st.just("link"), PATHS | st.sampled_from(["..", "../a", "/etc", "", "a/" * 2100])),
)
TAR_FORMATS = {"pax": tarfile.PAX_FORMAT, "gnu": tarfile.GNU_FORMAT}


def write_archive(path: Path, members: list[Member], form: str) -> None:
    modes = {"file": stat.S_IFREG | 0o600, "executable": stat.S_IFREG | 0o4700, "link": stat.S_IFLNK | 0o777}
    if form == "zip":
        with zipfile.ZipFile(path, "w") as zipped, warnings.catch_warnings(action="ignore"):  # of repeated names
            for member in members:
                entry = zipfile.ZipInfo(member.path + "/" * (member.kind == "directory"))
                entry.external_attr = modes.get(member.kind, 0) << 16
                zipped.writestr(entry, member.content, zipfile.ZIP_DEFLATED)
        return
    with tarfile.open(path, "w:gz" if form.endswith("gz") else "w", format=TAR_FORMATS[form[:3]]) as packed:
        for member in members:
            header = tarfile.TarInfo(member.path)
            content = member.content.encode()
            header.mode = stat.S_IMODE(modes.get(member.kind, 0))
            header.type = {"directory": tarfile.DIRTYPE, "link": tarfile.SYMTYPE}.get(member.kind, tarfile.REGTYPE)
            header.linkname, header.size = (member.content, 0) if member.kind == "link" else ("", len(content))
            packed.addfile(header, io.BytesIO(content))


def read_files(root: Path) -> set[Member]:
    members = set()
    for directory, directories, files in os.walk(root):
        for path in (Path(directory, name) for name in (*directories, *files)):
            name = str(path.relative_to(root))
            if path.is_symlink():
                members.add(Member(name, "link", os.readlink(path)))
            elif path.is_file():
                members.add(Member(name, "executable" if path.stat().st_mode & 0o100 else "file", path.read_text()))
    return members


def unpack(path: Path, convert: Callable[[Path, Path], None] | None = None) -> set[Member] | None:
    """Returns the files of an archive; None if it is rejected."""
    with tempfile.TemporaryDirectory() as scratch, contextlib.suppress(archive.ArchiveError):
        if convert:
            convert(path, Path(scratch, "converted"))
        archive.unpack(Path(scratch, "converted") if convert else path, Path(scratch, "files"))
        return read_files(Path(scratch, "files"))
    return None


def is_listed(path: Path) -> bool:
    with contextlib.suppress(archive.ArchiveError), archive.open_members(path) as members:
        list(members)
        return True
    return False


@examples(50)
@given(st.lists(MEMBERS, max_size=4), st.sampled_from(["zip", "pax", "gnu", "pax.gz"]))
def test_any_archive_gives_its_files_in_each_format_or_is_rejected(members: list[Member], form: str) -> None:
    with tempfile.TemporaryDirectory() as scratch:
        path = Path(scratch, "archive")
        write_archive(path, members, form)
        files = unpack(path)
        assert unpack(path, archive.convert) == unpack(path, archive.convert_to_zip) == files
        assert is_listed(path) == (files is not None), "the list of members shows whether an archive can be unpacked"
        if files is None:
            return
        last_members = {posixpath.normpath(member.path): member for member in members if member.kind != "directory"}
        assert files == {member._replace(path=name) for name, member in last_members.items()}
        archive.unpack(path, Path(scratch, "files"))
        if archive.pack_files(Path(scratch, "files"), path, bytes_max=10**6, files_max=99, is_selected=bool):
            assert unpack(path) == files


@examples(50)
@given(st.sampled_from(["zip", "pax", "pax.gz"]), st.integers(0, 1600), st.integers(0, 255), st.booleans())
def test_a_damaged_archive_gives_no_other_content(form: str, index: int, byte: int, is_truncated: bool) -> None:
    """A plain tar has no checksum of its content, and a zip archive none of its list of files."""
    members = [Member("a/b", "file", "content"), Member("c", "file", "other")]
    with tempfile.TemporaryDirectory() as scratch:
        path = Path(scratch, "archive")
        write_archive(path, members, form)
        data = path.read_bytes()
        index %= len(data)
        path.write_bytes(data[:index] if is_truncated else data[:index] + bytes([byte]) + data[index + 1 :])
        if form == "pax" and not is_truncated and index // 512 in (1, 3):
            return
        files = unpack(path)
        if form == "zip" and index >= data.index(b"PK\1\2"):
            return
        assert files is None or {member.content for member in files} == {"content", "other"}


@examples(30)
@given(
    st.integers(0, 0o7777),
    st.integers(0, 0o7777),
    st.sampled_from(["/usr/bin/python3", "../../shared/storage", "link", "absent"]),
    st.lists(st.sampled_from([archive.convert, archive.convert_to_zip]), max_size=2),
    st.sampled_from([0, 0o022, 0o077]),
)
def test_modes_and_links_survive_each_format_and_no_mode_is_widened(
    file_mode: int, directory_mode: int, link_target: str, conversions: list[Callable[[Path, Path], None]], umask: int
) -> None:
    modes = {"a/b/file": file_mode | 0o400, "a": directory_mode | 0o700, "a/b": 0o755}
    with tempfile.TemporaryDirectory() as scratch:
        source, path, target = (Path(scratch, name) for name in ("source", "archive", "target"))
        (source / "a/b").mkdir(parents=True)
        (source / "a/b/file").touch()
        (source / "link").symlink_to(link_target)
        for name, mode in modes.items():
            (source / name).chmod(mode)
        archive.pack_files(source, path, bytes_max=1, files_max=4, is_selected=bool)
        for convert in conversions:
            convert(path, Path(scratch, "converted"))
            Path(scratch, "converted").replace(path)
        previous_umask = os.umask(umask)
        try:
            archive.unpack(path, target)
        finally:
            os.umask(previous_umask)
        assert os.readlink(target / "link") == link_target
        for name, mode in modes.items():
            assert stat.S_IMODE((target / name).stat().st_mode) == mode & 0o755


def assert_is_read_as_by(program: str, path: Path) -> None:
    """Compares the archive's files, also after each conversion, with those that `tar` or `unzip` extracts."""
    target = path.with_name("extracted")
    target.mkdir()
    arguments = ["-xf" if program == "tar" else "-qo", str(path)]
    environment = {**os.environ, "LC_ALL": "C.UTF-8"}
    completed = subprocess.run([program, *arguments], cwd=target, env=environment, capture_output=True, check=False)
    assert completed.returncode in (0, 1), completed.stderr  # 1 is unzip's warning about backslashes
    expected = read_files(target)
    assert expected
    assert [unpack(path, convert) for convert in (None, archive.convert, archive.convert_to_zip)] == [expected] * 3


TREE = """mkdir -p web/empty; echo one >web/é; echo two >run; chmod +x run; echo three >'a\\b'; ln -s run link
ln run web/hard; ln web/é z; ln -P link web/hard-link
"""


@pytest.mark.parametrize(
    "command",
    [
        *(f"tar --format={form} -czf ../a ." for form in ("gnu", "pax", "ustar", "v7")),
        "tar -cf ../a run web run web/é",
        "tar -cf ../a .; rm run link; echo new >run; echo file >link; tar -rf ../a ./run link",
    ],
)
def test_a_tar_archive_gives_the_files_that_tar_extracts(tmp_path: Path, command: str) -> None:
    (tmp_path / "source").mkdir()
    subprocess.run(["sh", "-ec", TREE + command], cwd=tmp_path / "source", check=True)
    assert_is_read_as_by("tar", tmp_path / "a")


@pytest.mark.needs("unzip")
@pytest.mark.parametrize(
    ("system", "names"),
    [
        pytest.param(0, ["web\\", "web\\index.html", "web\\empty\\", "a\\b\\c", "d/e\\f"], id="Windows"),
        pytest.param(3, ["a\\b", "web/index.html", "web/index.html"], id="Unix"),
        pytest.param(3, ["caf??/menu"], id="UTF-8 without its flag"),
    ],
)
def test_a_zip_archive_gives_the_files_that_unzip_extracts(tmp_path: Path, system: int, names: list[str]) -> None:
    path = tmp_path / "a.zip"
    with zipfile.ZipFile(path, "w") as zipped, warnings.catch_warnings(action="ignore"):  # of repeated names
        for number, name in enumerate(names):
            entry = zipfile.ZipInfo(name)
            entry.create_system = system
            if system == 0:  # DOS's attributes "directory" and "archive", in place of zipfile's default mode
                entry.external_attr = 0x10 if name.endswith("\\") else 0x20
            zipped.writestr(entry, "" if name.endswith("\\") else str(number))
    path.write_bytes(path.read_bytes().replace(b"caf??", "café".encode()))
    assert_is_read_as_by("unzip", path)


@pytest.mark.parametrize("name", ["..\\a", "\\a"])
def test_backslashes_do_not_lead_out_of_an_archive(tmp_path: Path, name: str) -> None:
    with zipfile.ZipFile(tmp_path / "a.zip", "w") as zipped:
        entry = zipfile.ZipInfo(name)
        entry.create_system = 0
        zipped.writestr(entry, "")
    with pytest.raises(archive.ArchiveError, match="expected relative paths"):
        archive.unpack(tmp_path / "a.zip", tmp_path / "files")


def test_each_hard_link_counts_towards_the_size_of_an_archive(tmp_path: Path) -> None:
    subprocess.run(["sh", "-ec", "head -c 50000 /dev/zero >a; ln a b; tar -cf c a b"], cwd=tmp_path, check=True)
    for limit, is_accepted in ((100_000, True), (99_999, False)):
        with mock.patch.object(archive, "UNPACKED_BYTES_MAX", limit):
            assert bool(unpack(tmp_path / "c")) == is_accepted


def test_another_compression_is_named(tmp_path: Path) -> None:
    tarfile.open(tmp_path / "a", "w:bz2").close()
    with pytest.raises(archive.ArchiveError, match="compressed by bzip2; expected gzip"):
        archive.unpack(tmp_path / "a", tmp_path / "files")


def test_a_zip_archive_from_windows_gets_the_usual_mode(tmp_path: Path) -> None:
    with zipfile.ZipFile(tmp_path / "a.zip", "w") as zipped:
        entry = zipfile.ZipInfo("file")
        entry.create_system = 0
        entry.external_attr = 0x80020  # the attributes "pinned" and "archive"
        zipped.writestr(entry, "")
    archive.unpack(tmp_path / "a.zip", tmp_path / "files")
    assert stat.S_IMODE((tmp_path / "files/file").stat().st_mode) == 0o644


def test_directories_that_an_archive_does_not_list_count_towards_its_limit(tmp_path: Path) -> None:
    write_archive(tmp_path / "archive", [Member("a/b/c", "file", ""), Member("a/b/d", "file", "")], "pax")
    for limit, is_accepted in ((4, True), (3, False)):
        with mock.patch.object(archive, "MEMBERS_MAX", limit):
            assert bool(unpack(tmp_path / "archive")) == is_accepted


@pytest.mark.slow
@pytest.mark.long
def test_an_artifact_may_have_120_000_files(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    files = ((f"{number % 300}/{number}.js", tmp_path / "file") for number in range(120_000))
    archive.pack_named(files, tmp_path / "a.tgz", bytes_max=1, files_max=archive.MEMBERS_MAX, check=lambda: None)
    archive.convert_to_zip(tmp_path / "a.tgz", tmp_path / "a.zip")
    archive.unpack(tmp_path / "a.zip", tmp_path / "files")
    assert sum(len(names) for _, _, names in os.walk(tmp_path / "files")) == 120_000
