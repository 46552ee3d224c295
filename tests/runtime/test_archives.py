"""Generated zip, tar and tgz archives are unpacked and converted without a change, or rejected with a reason."""

from __future__ import annotations

import contextlib
import io
import os
import posixpath
import stat
import tarfile
import tempfile
import warnings
import zipfile
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from hypothesis import given
from hypothesis import strategies as st
from tests.support.examples import examples

from sixfold.files import archive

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
            header, content = tarfile.TarInfo(member.path), member.content.encode()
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
                assert Path(os.path.realpath(path)).is_relative_to(root.resolve())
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


@examples(50)
@given(st.lists(MEMBERS, max_size=4), st.sampled_from(["zip", "pax", "gnu", "pax.gz"]))
def test_any_archive_gives_its_files_in_each_format_or_is_rejected(members: list[Member], form: str) -> None:
    with tempfile.TemporaryDirectory() as scratch:
        path = Path(scratch, "archive")
        write_archive(path, members, form)
        files = unpack(path)
        assert unpack(path, archive.convert) == unpack(path, archive.convert_to_zip) == files
        if files is None:
            return
        expected = {member._replace(path=posixpath.normpath(member.path)) for member in members}
        assert files == {member for member in expected if member.kind != "directory"}
        archive.unpack(path, Path(scratch, "files"))
        if archive.pack_files(Path(scratch, "files"), path, bytes_max=10**6, files_max=9, is_selected=bool):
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
