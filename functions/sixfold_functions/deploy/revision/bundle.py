"""Packs a revision as a `.tar.gz` archive, and converts, reads and unpacks archives from untrusted sources.

Rejects paths and links that lead out of the archive, device files, and archives above the size limits. If everything is
in one top-level folder that holds the AppSpec, that folder is stripped, as CodeDeploy's agent does.
"""

from __future__ import annotations

import functools
import gzip
import io
import os
import shutil
import stat
import tarfile
import zipfile
import zlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path, PurePosixPath
from typing import IO, BinaryIO, cast

from sixfold.errors import SixfoldError, UsageError
from sixfold.files import yaml_document
from sixfold.files.archive import pack_files
from sixfold_functions.deploy.revision import appspec

DOWNLOAD_BYTES_MAX = 1 << 30
"""Maximum size of the compressed artifact. CodePipeline accepts Git sources of up to 1 GB."""
UNPACKED_BYTES_MAX = 4 << 30
"""Maximum total size of the unpacked files."""
MEMBERS_MAX = 50_000
"""Maximum number of files and folders in an artifact; tarfile keeps about 1 KB per member in memory."""
_SPECS_MAX = 8
"""Maximum number of AppSpec candidates that `inspect` keeps in memory before it chooses one."""
_READ_BYTES_MAX = 4 << 20
"""Maximum size of one read. tarfile reads a header extension in one call, with the size that the header claims."""
_ZIP_DIRECTORY_BYTES_MAX = 16 << 20
"""Maximum size of the list of files in a zip archive, which zipfile keeps in memory."""
_LINK_BYTES_MAX = 4096
_Opener = Callable[[], IO[bytes]]
"""Opens the content of a member."""


class ArchiveError(SixfoldError):
    """The artifact is not a valid archive, or it holds something that is not allowed."""


@dataclass(frozen=True)
class Contents:
    """Paths and AppSpec of a revision."""

    paths: frozenset[str]
    """Files, links and folders, relative to the top of the revision."""
    prefix: str
    """The top-level folder to strip, with a trailing slash; empty if there is none."""
    spec: appspec.AppSpec


def pack(folder: Path, target: Path) -> int:
    """Packs `folder` into the archive `target`, without `.git` and `__pycache__`. Returns the number of files.

    Raises UsageError if there are no files, or if a file cannot be deployed.
    """
    if not folder.is_dir():
        raise UsageError(f"{folder} is not a folder; specify the folder that contains appspec.yml")
    count = pack_files(
        folder,
        target,
        bytes_max=UNPACKED_BYTES_MAX,
        files_max=MEMBERS_MAX,
        chosen=lambda path: "__pycache__" not in path.split("/"),
    )
    if not count:
        raise UsageError(f"{folder} contains no files to deploy")
    return count


def convert(source: Path, target: Path) -> None:
    """Converts the zip, tar or `.tar.gz` archive `source` into the `.tar.gz` archive `target`. Raises ArchiveError.

    Owners and times are zero, and modes are 0755 or 0644, so the same files in the same order give the same bytes.
    """
    with source.open("rb") as original:
        is_zip = original.read(4) in (b"PK\x03\x04", b"PK\x05\x06")
    with (
        target.open("wb") as file,
        gzip.GzipFile(filename="", mode="wb", compresslevel=6, fileobj=file, mtime=0) as packed,
        tarfile.open(fileobj=packed, mode="w|", format=tarfile.PAX_FORMAT) as archive,
        (_zip_members if is_zip else _members)(source) as members,
    ):
        for member, name, open_content in members:
            plain = tarfile.TarInfo(name)
            plain.mode = 0o755 if member.isdir() or member.mode & 0o100 else 0o644
            if member.isreg():
                plain.size = member.size
                with open_content() as content:
                    archive.addfile(plain, content)
            else:
                plain.type, plain.linkname = member.type, member.linkname
                archive.addfile(plain)


def inspect(path: Path, spec_name: str) -> Contents:
    """Lists the archive at `path` and parses its AppSpec: `spec_name`, or else appspec.yaml or appspec.yml.

    Raises ArchiveError for a bad archive, and yaml_document.DocumentError (with file and line) if the AppSpec is
    invalid or names files that are not in the archive.
    """
    names: set[str] = set()
    specs: dict[str, bytes] = {}
    wanted = ("/".join(_parts(spec_name)), *appspec.FILE_NAMES)
    with _members(path) as members:
        for member, name, open_content in members:
            names.add(name)
            names.update(str(parent) for parent in PurePosixPath(name).parents if str(parent) != ".")
            if member.isreg() and _stripped(name, wanted) is not None and len(specs) < _SPECS_MAX:
                specs[name] = _read(member, open_content)
    tops = {name.partition("/")[0] for name in names}
    for prefix in ("", f"{next(iter(tops))}/" if len(tops) == 1 else ""):
        for spec in wanted:
            if prefix + spec in specs:
                paths = frozenset(name.removeprefix(prefix) for name in names if name.startswith(prefix))
                parsed = appspec.parse(specs[prefix + spec], spec)
                missing = parsed.missing(paths)
                if missing:
                    raise missing
                return Contents(paths, prefix, parsed)
    raise ArchiveError(
        f"{spec_name} is not in the artifact, which contains {_some(names)}; add an AppSpec at its top level"
    )


def unpack(path: Path, target: Path, prefix: str) -> None:
    """Unpacks the archive at `path` into the new folder `target` and strips `prefix`.

    `target` appears only after everything is unpacked. Raises ArchiveError.
    """
    partial = target.with_name(target.name + ".partial")
    shutil.rmtree(partial, ignore_errors=True)
    partial.mkdir(parents=True)
    links: list[Path] = []
    with _members(path) as members:
        for member, full_name, open_content in members:
            if not full_name.startswith(prefix):
                continue
            place = partial / full_name.removeprefix(prefix)
            if any(parent.is_symlink() for parent in place.parents if partial in parent.parents):
                raise ArchiveError(f"the path {full_name} goes through a link; put the file where the link points to")
            _place(member, open_content, place)
            if member.issym():
                links.append(place)
    top = partial.resolve()
    for link in links:
        if not link.resolve().is_relative_to(top):
            raise ArchiveError(f"link {link.relative_to(partial)} -> {link.readlink()} points outside the artifact")
    if target.exists():
        shutil.rmtree(target)
    partial.rename(target)


def _place(member: tarfile.TarInfo, open_content: _Opener, place: Path) -> None:
    if member.isdir():
        place.mkdir(parents=True, exist_ok=True)
        return
    place.parent.mkdir(parents=True, exist_ok=True)
    if place.is_symlink() or place.exists():
        raise ArchiveError(f"{member.name} is in the artifact twice")
    if member.issym():
        place.symlink_to(member.linkname)
        return
    with open_content() as source, place.open("wb") as file:
        shutil.copyfileobj(source, file, 1 << 18)
        os.fchmod(file.fileno(), 0o755 if member.mode & 0o100 else 0o644)


@contextmanager
def _members(path: Path) -> Iterator[Iterator[tuple[tarfile.TarInfo, str, _Opener]]]:
    """Yields each valid member of a tar archive, compressed or not, with its normalized path."""
    with path.open("rb") as file:
        stream = gzip.GzipFile(fileobj=file) if file.peek(2).startswith(b"\x1f\x8b") else file
        try:
            with stream, tarfile.open(fileobj=cast("BinaryIO", _Limited(stream)), mode="r:") as archive:
                yield _checked(
                    (each, cast("_Opener", functools.partial(archive.extractfile, each))) for each in archive
                )
        except (tarfile.TarError, gzip.BadGzipFile, zlib.error, EOFError) as error:
            raise ArchiveError(f"the artifact is not a valid archive: {error}") from error


@contextmanager
def _zip_members(path: Path) -> Iterator[Iterator[tuple[tarfile.TarInfo, str, _Opener]]]:
    """Like `_members`, for a zip archive."""
    try:
        with _ZipInput(path) as file, zipfile.ZipFile(file) as archive:
            yield _checked(
                (_as_tar(archive, each), functools.partial(archive.open, each)) for each in archive.infolist()
            )
    except (zipfile.BadZipFile, zlib.error, EOFError, NotImplementedError, ValueError) as error:
        raise ArchiveError(f"the artifact is not a valid zip archive: {error}") from error


def _as_tar(archive: zipfile.ZipFile, entry: zipfile.ZipInfo) -> tarfile.TarInfo:
    # zipfile limits the memory of a read only for these two methods.
    if entry.flag_bits & 1 or entry.compress_type not in (zipfile.ZIP_STORED, zipfile.ZIP_DEFLATED):
        raise ArchiveError(f"{entry.filename!r} in the artifact is encrypted, or not compressed by deflate")
    member, mode = tarfile.TarInfo(entry.filename), entry.external_attr >> 16
    member.size, member.mode = entry.file_size, stat.S_IMODE(mode)
    if entry.filename.endswith("/"):
        member.type = tarfile.DIRTYPE
    elif stat.S_ISLNK(mode):
        with archive.open(entry) as content:
            member.type, member.linkname = tarfile.SYMTYPE, content.read(_LINK_BYTES_MAX).decode()
    return member


def _checked(members: Iterator[tuple[tarfile.TarInfo, _Opener]]) -> Iterator[tuple[tarfile.TarInfo, str, _Opener]]:
    total = 0
    for count, (member, open_content) in enumerate(members, start=1):
        total += member.size
        if total > UNPACKED_BYTES_MAX or count > MEMBERS_MAX:
            raise ArchiveError(f"the artifact has more than {UNPACKED_BYTES_MAX} bytes or {MEMBERS_MAX} files")
        if member.issparse() or not (member.isreg() or member.isdir() or member.issym()):
            raise ArchiveError(
                f"{member.name!r} in the artifact has an unsupported type; expected a file, a folder or a symbolic link"
            )
        parts = _parts(member.name)
        if parts:
            yield member, "/".join(parts), open_content


def _parts(name: str) -> list[str]:
    parts = [part for part in name.split("/") if part not in ("", ".")]
    if name.startswith("/") or ".." in parts or not name.isprintable():
        raise ArchiveError(
            f"the artifact contains the path {name!r}; expected relative paths without `..` or control characters"
        )
    return parts


def _stripped(name: str, wanted: tuple[str, ...]) -> str | None:
    """Returns `name`, or `name` without its first folder, if it is in `wanted`; otherwise None."""
    return next((each for each in (name, name.partition("/")[2]) if each in wanted), None)


def _read(member: tarfile.TarInfo, open_content: _Opener) -> bytes:
    if member.size > yaml_document.TEXT_BYTES_MAX:
        raise yaml_document.DocumentError(
            member.name, 1, f"the AppSpec has {member.size} bytes; expected at most {yaml_document.TEXT_BYTES_MAX}"
        )
    with open_content() as content:
        return content.read()


def _some(names: set[str]) -> str:
    shown = sorted(names)[:5]
    return ", ".join(shown) + (" …" if len(names) > len(shown) else "") if shown else "nothing"


class _ZipInput(io.FileIO):
    """A zip file that raises ArchiveError if its list of files is too large."""

    def read(self, size: int | None = -1, /) -> bytes:
        if size is not None and size > _ZIP_DIRECTORY_BYTES_MAX:
            raise ArchiveError(f"the artifact's list of files is larger than {_ZIP_DIRECTORY_BYTES_MAX} bytes")
        return super().read(size)


class _Limited:
    """A decompressed stream that raises ArchiveError at the size limits, before memory or disk run out."""

    def __init__(self, stream: io.BufferedIOBase) -> None:
        self._stream = stream

    def read(self, size: int = -1) -> bytes:
        if size < 0 or size > _READ_BYTES_MAX:
            raise ArchiveError(f"a header in the artifact is larger than {_READ_BYTES_MAX} bytes")
        return self._within(self._stream.read(size))

    def seek(self, position: int, whence: int = 0) -> int:
        if whence == 0 and position > UNPACKED_BYTES_MAX:
            raise ArchiveError(f"more than {UNPACKED_BYTES_MAX} bytes in the artifact")
        return self._stream.seek(position, whence)

    def tell(self) -> int:
        return self._stream.tell()

    def _within(self, data: bytes) -> bytes:
        if self._stream.tell() > UNPACKED_BYTES_MAX + (MEMBERS_MAX << 10):
            raise ArchiveError(f"more than {UNPACKED_BYTES_MAX} bytes in the artifact")
        return data
