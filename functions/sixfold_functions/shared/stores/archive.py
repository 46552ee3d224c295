"""Packs files into reproducible archives, and converts and unpacks archives from untrusted sources.

The same files give the same bytes, so the same digest: names are sorted, and owners and times are zero. Git's own
directory is omitted. Modes are kept, within `MODE_MASK`. Symbolic links are kept as they are, wherever they point, and
nothing is read or written through them. Reading rejects paths that lead out of the archive, device files, and archives
above the size limits.

Otherwise an archive gives the files that `unzip -o` or `tar -x` gives: the last member with a name counts, and a zip
archive from Windows may have backslashes between directories. A hard link is read as a copy.
"""

from __future__ import annotations

import errno
import functools
import gzip
import io
import os
import re
import shutil
import stat
import tarfile
import tempfile
import zipfile
import zlib
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from itertools import islice, takewhile
from pathlib import Path
from typing import IO, BinaryIO, NamedTuple, cast

from sixfold import errors

DIRECTORY_MAX = 500_000
"""Maximum number of entries in one directory, also of those that are not packed, because all are sorted in memory."""
UNPACKED_BYTES_MAX = 4 << 30
"""Maximum total size of the unpacked files."""
MEMBERS_MAX = 500_000
"""Maximum number of files and directories in an artifact. Their paths are kept in memory."""
MODE_MASK = 0o755
"""The bits of a mode that an artifact keeps: no setuid, setgid or sticky bit, and only the owner may write."""
DEPTH_MAX = 128
"""Maximum number of parts of a path in an artifact."""
_READ_BYTES_MAX = 4 << 20
"""Maximum size of one read, and of all headers of one member. tarfile reads a header extension in one call, with the
size that the header claims."""
_METADATA_BYTES_MAX = 128 << 20
"""Maximum total size of the names and extended attributes of all members."""
_ATTRIBUTE_BYTES = 100
"""Memory for one extended attribute, in addition to its text."""
_CONTROL = re.compile(r"[\x00-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069\ud800-\udfff]")
"""Control characters, line separators, changes of the text's direction, and bytes that are not UTF-8."""
_ZIP_DIRECTORY_BYTES_MAX = 32 << 20
"""Maximum size of the list of files in a zip archive, which zipfile keeps in memory."""
_ZIP_UNIX_SYSTEMS = (3, 19)
"""The values of `create_system` whose entries have a Unix mode: Unix and macOS (APPNOTE.TXT, 4.4.2)."""
_ZIP_DOS_SYSTEM = 0
"""The `create_system` that programs on Windows write."""
_ZIP_UTF8_FLAG = 1 << 11
_OTHER_COMPRESSIONS = {"bzip2": rb"BZh[1-9]1AY&SY", "xz": rb"\xfd7zXZ\x00", "zstd": rb"\x28\xb5\x2f\xfd"}
"""How the files start that `tar` can read too. Their decoders need more memory or time than gzip's."""
_LINK_BYTES_MAX = 4096
_NAME_BYTES_MAX = 255
"""Maximum length of one part of a path, in Linux's file systems."""
_PATH_ERRORS = (errno.EEXIST, errno.ENOTDIR, errno.ENAMETOOLONG, errno.ELOOP)
_Opener = Callable[[], IO[bytes]]
"""Opens the content of a member."""


class ArchiveError(errors.SixfoldError):
    """A file is not a valid archive, or it contains something forbidden, such as a path that leads out of it."""


class PackError(errors.UsageError):
    """The files cannot be packed: too many or too large, or a special file."""


def pack_files(
    directory: Path,
    target: Path,
    *,
    bytes_max: int,
    files_max: int,
    is_selected: Callable[[str], bool],
    check: Callable[[], None] = lambda: None,
) -> int:
    """Packs files, links and empty directories from `directory` into the archive `target`. Returns their number.

    `is_selected` selects them by their path relative to `directory`. If it selects none, `target` is not written.
    `check` is called for each file and each part that is read, and can stop the packing by raising an error. Raises
    PackError.
    """
    files = ((path, directory / path) for path in iter_files(directory, is_selected, check, empty_directories=True))
    return pack_named(files, target, bytes_max=bytes_max, files_max=files_max, check=check)


def pack_named(
    files: Iterable[tuple[str, Path]], target: Path, *, bytes_max: int, files_max: int, check: Callable[[], None]
) -> int:
    """Packs files and links into the `.tar.gz` archive `target`, and returns their number. Raises PackError.

    `files` are pairs of (name in the archive, path on disk). Two paths for one name are an error. Without
    files, `target` is not written. `check` is called before each read, and can stop the packing by raising an error.

    The directories in a name count towards `files_max`, and have the modes of the directories above the path on disk.
    """
    sources: dict[str, Path] = {}
    directories: dict[str, Path] = {}
    remaining_bytes = bytes_max
    for name, source in files:
        if sources.setdefault(name, source) != source:
            raise _conflict_error(name, sources[name], source)
        for depth, directory in enumerate(_iter_parents(name)):
            if directory in directories:
                break
            directories[directory] = source.parents[depth]
        remaining_bytes -= 0 if source.is_symlink() or source.is_dir() else source.stat().st_size
        # Check before writing: a sparse file of a terabyte takes no space until it is packed.
        if len(sources) + len(directories) > files_max or remaining_bytes < 0:
            raise _too_large_error(bytes_max, files_max)
    if name := min(sources.keys() & directories.keys(), default=""):
        raise _conflict_error(name, sources[name], directories[name])
    if not sources:
        return 0
    remaining_bytes = bytes_max
    with (
        target.open("wb") as file,
        gzip.GzipFile(filename="", mode="wb", compresslevel=6, fileobj=file, mtime=0) as packed,
        tarfile.open(fileobj=packed, mode="w|", format=tarfile.PAX_FORMAT) as archive,
    ):
        for name, source in sorted(directories.items()):
            member = tarfile.TarInfo(name)
            member.type = tarfile.DIRTYPE
            member.mode = source.stat().st_mode & MODE_MASK
            if member.mode != MODE_MASK:  # the mode of a directory that the archive does not list
                _write_member(archive, member)
        for name, source in sources.items():
            size = _add(archive, source, name, remaining_bytes, check)
            if size > remaining_bytes:
                raise _too_large_error(bytes_max, files_max)  # the file has grown meanwhile
            remaining_bytes -= size
    return len(sources)


def _iter_parents(name: str) -> Iterator[str]:
    """Yields `a/b` and `a` for the path `a/b/c`."""
    while name := name.rpartition("/")[0]:
        yield name


def _write_member(archive: tarfile.TarFile, member: tarfile.TarInfo, content: IO[bytes] | None = None) -> None:
    archive.addfile(member, content)
    _drop_headers(archive)


def _drop_headers(archive: tarfile.TarFile) -> None:
    """Frees the headers that tarfile keeps, about 1 KB each. Its option `stream` does that only for reading."""
    vars(archive)["members"].clear()


def _conflict_error(name: str, first: Path, second: Path) -> PackError:
    return PackError(f"{first} and {second} would both become {name}, and one would be lost")


def _too_large_error(bytes_max: int, files_max: int) -> PackError:
    return PackError(f"more than {bytes_max} bytes or {files_max} files; pack fewer files")


def iter_files(
    root: Path,
    is_selected: Callable[[str], bool],
    check: Callable[[], None],
    below: str = "",
    *,
    empty_directories: bool = False,
) -> Iterator[str]:
    """Yields the relative paths of the files and links in the directory `root` and its subdirectories, sorted by name.

    Skips `.git` directories, and files for which `is_selected(path)` is false. Calls `check()` for each entry. `below`
    is the subdirectory to start in. With `empty_directories`, `is_selected` selects directories too, and each one in
    which nothing is selected is yielded. Raises PackError.
    """
    entries = list(islice(os.scandir(root / below), DIRECTORY_MAX + 1))
    if len(entries) > DIRECTORY_MAX:
        raise PackError(f"{below or 'the directory'} contains more than {DIRECTORY_MAX} files; remove unnecessary ones")
    for entry in sorted(entries, key=lambda entry: entry.name):
        check()
        path = f"{below}/{entry.name}" if below else entry.name
        if entry.is_dir(follow_symlinks=False):
            if entry.name == ".git" or (empty_directories and not is_selected(path)):
                continue
            children = iter_files(root, is_selected, check, path, empty_directories=empty_directories)
            if first_child := next(children, None):
                yield first_child
                yield from children
            elif empty_directories:
                yield path
        elif not is_selected(path):
            continue
        elif entry.is_symlink() or entry.is_file(follow_symlinks=False):
            yield path
        else:
            raise PackError(f"cannot pack {path}: it is not a file, directory or link; remove it")


def _add(archive: tarfile.TarFile, source: Path, path: str, remaining_bytes: int, check: Callable[[], None]) -> int:
    """Adds a file, link or empty directory, and returns its size. A file above `remaining_bytes` is not written."""
    member = tarfile.TarInfo(path)
    if source.is_symlink():
        member.type = tarfile.SYMTYPE
        member.linkname = os.readlink(source)
        _write_member(archive, member)
        return 0
    if source.is_dir():
        member.type = tarfile.DIRTYPE
        member.mode = source.stat().st_mode & MODE_MASK
        _write_member(archive, member)
        return 0
    with source.open("rb") as file:
        status = os.fstat(file.fileno())
        member.size = status.st_size
        member.mode = status.st_mode & MODE_MASK
        if member.size <= remaining_bytes:
            _write_member(archive, member, cast("BinaryIO", _CheckedReader(file, check)))
    return member.size


class _CheckedReader:
    """Wraps a file and calls a given callback before each read. The callback can raise an error to abort a copy."""

    def __init__(self, file: BinaryIO, check: Callable[[], None]) -> None:
        self._file = file
        self._check = check

    def read(self, size: int) -> bytes:
        self._check()
        return self._file.read(size)


# Archives from untrusted sources.


def convert(source: Path, target: Path) -> None:
    """Converts the zip, tar or `.tar.gz` archive `source` into the `.tar.gz` archive `target`. Raises ArchiveError.

    Owners and times are zero, so the same files in the same order give the same bytes.
    """
    with (
        target.open("wb") as file,
        gzip.GzipFile(filename="", mode="wb", compresslevel=6, fileobj=file, mtime=0) as packed,
        tarfile.open(fileobj=packed, mode="w|", format=tarfile.PAX_FORMAT) as archive,
        open_members(source) as members,
    ):
        for member, name, open_content in members:
            normalized = tarfile.TarInfo(name)
            normalized.mode = member.mode & MODE_MASK
            if member.isreg():
                normalized.size = member.size
                with open_content() as content:
                    _write_member(archive, normalized, content)
            else:
                normalized.type = member.type
                normalized.linkname = member.linkname
                _write_member(archive, normalized)


def convert_to_zip(source: Path, target: Path) -> None:
    """Converts the zip, tar or `.tar.gz` archive `source` into the zip archive `target`. Raises ArchiveError."""
    with open_members(source) as members:
        last_positions = {name: position for position, (_, name, _) in enumerate(members)}
    with zipfile.ZipFile(target, "w") as archive, open_members(source) as members:
        for position, (member, name, open_content) in enumerate(members):
            if position != last_positions[name]:
                continue
            entry = zipfile.ZipInfo(f"{name}/" if member.isdir() else name)
            if member.isdir():
                kind = stat.S_IFDIR
            elif member.issym():
                kind = stat.S_IFLNK
            else:
                kind = stat.S_IFREG
            entry.external_attr = (kind | (MODE_MASK if member.issym() else member.mode & MODE_MASK)) << 16
            if member.isreg():
                entry.compress_type = zipfile.ZIP_DEFLATED
                entry.file_size = member.size
                with open_content() as content, archive.open(entry, "w") as packed:
                    shutil.copyfileobj(content, packed, 1 << 18)
            else:
                archive.writestr(entry, os.fsencode(member.linkname))


def unpack(path: Path, target: Path, prefix: str = "") -> None:
    """Unpacks the archive at `path` into the new directory `target` and strips `prefix`.

    `target` appears only after everything is unpacked. Modes do not depend on the umask. The owner has full access to
    each directory, so that it can be filled and deleted. Raises ArchiveError.
    """
    partial = target.with_name(target.name + ".partial")
    shutil.rmtree(partial, ignore_errors=True)
    partial.mkdir(parents=True)
    partial.chmod(MODE_MASK)
    directories = {""}
    with _translate_path_errors(), open_members(path) as members:
        for member, full_name, open_content in members:
            if not full_name.startswith(prefix):
                continue
            name = full_name.removeprefix(prefix)
            _create_directory(partial, name if member.isdir() else name.rpartition("/")[0], directories)
            _extract_member(member, open_content, partial / name)
    if target.exists():
        shutil.rmtree(target)
    partial.rename(target)


@contextmanager
def _translate_path_errors() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        if error.errno not in _PATH_ERRORS:
            raise
        raise ArchiveError(
            f"cannot unpack {str(error.filename)[-200:]!r}: {error.strerror}; expected short names, and no path that is "
            "both a file and a directory"
        ) from error


def _create_directory(top: Path, name: str, directories: set[str]) -> None:
    """Creates the directory `name` and its parents in `top`, and adds them to `directories`, the ones that exist."""
    if name in directories:
        return
    _create_directory(top, name.rpartition("/")[0], directories)
    path = top / name
    if path.is_symlink():
        raise _through_link_error(name)
    path.mkdir()
    path.chmod(MODE_MASK)
    directories.add(name)


def _through_link_error(name: str) -> ArchiveError:
    return ArchiveError(f"a path in the artifact goes through a link, {name}; put the file where the link points to")


def _extract_member(member: tarfile.TarInfo, open_content: _Opener, destination: Path) -> None:
    mode = member.mode & MODE_MASK
    if member.isdir():
        destination.chmod(mode | stat.S_IRWXU)
        return
    destination.unlink(missing_ok=True)  # an earlier member with this name
    if member.issym():
        destination.symlink_to(member.linkname)
    else:
        with open_content() as source:
            write_file(source, destination, mode)


def write_file(source: IO[bytes], path: Path, mode: int) -> None:
    """Copies `source` to the new file `path`, which is private until it gets `mode`. Follows no link at `path`."""
    with open(path, "xb", opener=functools.partial(os.open, mode=0o600)) as file:
        shutil.copyfileobj(source, file, 1 << 18)
        file.flush()
        os.fchmod(file.fileno(), mode)


def open_members(path: Path) -> AbstractContextManager[Iterator[tuple[tarfile.TarInfo, str, _Opener]]]:
    """Opens a zip, tar or `.tar.gz` archive, as a context manager that gives an iterator. Raises ArchiveError.

    Each item is (header of a member, its normalized path, a function that opens its content). A member is a file, a
    directory or a symbolic link. It replaces an earlier member with its path.
    """
    with path.open("rb") as file:
        return (_open_zip_members if file.read(4) in (b"PK\x03\x04", b"PK\x05\x06") else _open_tar_members)(path)


@contextmanager
def _open_tar_members(path: Path) -> Iterator[Iterator[tuple[tarfile.TarInfo, str, _Opener]]]:
    """Opens a tar archive, compressed or not. Yields an iterator of (header, normalized path, content opener)."""
    try:
        with ExitStack() as stack:

            @functools.cache
            def open_copy() -> tarfile.TarFile:
                # To go back in a compressed stream means to decompress it again, which is too slow for each hard link.
                copy = stack.enter_context(tempfile.TemporaryFile())
                stack.enter_context(_open_tar_stream(path)).copy_to(copy)
                copy.seek(0)
                return stack.enter_context(tarfile.open(fileobj=copy, mode="r:"))

            stream = stack.enter_context(_open_tar_stream(path))
            archive = stack.enter_context(tarfile.open(fileobj=cast("BinaryIO", stream), mode="r:"))
            yield _check_members(_resolve_hard_links(stream.members(archive), open_copy))
    except (tarfile.TarError, gzip.BadGzipFile, zlib.error, EOFError) as error:
        raise ArchiveError(f"the artifact is not a valid archive: {error}") from error


@contextmanager
def _open_tar_stream(path: Path) -> Iterator[_LimitedStream]:
    with path.open("rb") as file:
        start = file.peek(16)
        for compression, pattern in _OTHER_COMPRESSIONS.items():
            if re.match(pattern, start):
                raise ArchiveError(f"the artifact is compressed by {compression}; expected gzip, as from `tar -z`")
        with gzip.GzipFile(fileobj=file) if start.startswith(b"\x1f\x8b") else file as stream:
            yield _LimitedStream(stream)


class _LinkTarget(NamedTuple):
    """The fields of a tar header that a hard link takes from its target."""

    type: bytes
    mode: int
    linkname: str
    size: int
    offset_data: int


def _resolve_hard_links(
    members: Iterator[tuple[tarfile.TarInfo, _Opener]], open_copy: Callable[[], tarfile.TarFile]
) -> Iterator[tuple[tarfile.TarInfo, _Opener]]:
    """Replaces each hard link by the earlier member that it names. `open_copy` opens the archive for random access."""

    def open_again(member: tarfile.TarInfo) -> IO[bytes]:
        return cast("IO[bytes]", open_copy().extractfile(member))

    targets: dict[str, _LinkTarget] = {}
    for member, open_content in members:
        is_hard_link = member.islnk()
        if is_hard_link:
            target = targets.get("/".join(split_path(member.linkname)))
            if target is None:
                raise ArchiveError(
                    f"{member.name!r} in the artifact is a hard link to {member.linkname[:200]!r}; expected the path of "
                    "an earlier file. Pack it with `tar --hard-dereference`"
                )
            member.type, member.mode, member.linkname, member.size, member.offset_data = target
        if not member.isdir():
            name = "/".join(split_path(member.name))
            targets[name] = _LinkTarget(member.type, member.mode, member.linkname, member.size, member.offset_data)
        yield member, functools.partial(open_again, member) if is_hard_link else open_content


@contextmanager
def _open_zip_members(path: Path) -> Iterator[Iterator[tuple[tarfile.TarInfo, str, _Opener]]]:
    """Opens a zip archive. Yields an iterator of (header as TarInfo, normalized path, content opener)."""
    try:
        with _ZipInput(path) as file, zipfile.ZipFile(file) as archive:
            yield _check_members(
                (_to_tar_info(archive, entry), functools.partial(archive.open, entry)) for entry in archive.infolist()
            )
    except (zipfile.BadZipFile, zlib.error, EOFError, NotImplementedError, ValueError) as error:
        raise ArchiveError(f"the artifact is not a valid zip archive: {error}") from error


def _to_tar_info(archive: zipfile.ZipFile, entry: zipfile.ZipInfo) -> tarfile.TarInfo:
    # zipfile limits the memory of a read only for these two methods.
    if entry.flag_bits & 1 or entry.compress_type not in (zipfile.ZIP_STORED, zipfile.ZIP_DEFLATED):
        raise ArchiveError(f"{entry.filename!r} in the artifact is encrypted, or not compressed by deflate")
    name = _decode_zip_name(entry)
    member = tarfile.TarInfo(name)
    mode = entry.external_attr >> 16
    if not mode or entry.create_system not in _ZIP_UNIX_SYSTEMS:
        mode = 0o755 if name.endswith("/") else 0o644
    member.size = entry.file_size
    member.mode = stat.S_IMODE(mode)
    if name.endswith("/"):
        member.type = tarfile.DIRTYPE
    elif stat.S_ISLNK(mode):
        with archive.open(entry) as content:
            member.type = tarfile.SYMTYPE
            member.linkname = content.read(_LINK_BYTES_MAX).decode()
    return member


def _decode_zip_name(entry: zipfile.ZipInfo) -> str:
    """Returns the path of an entry, with slashes between directories. Source: Info-ZIP's UnZip 6.0, extract.c."""
    name = entry.filename
    # Without the flag, zipfile assumes the code page of DOS. But macOS and others write UTF-8 without the flag.
    if not entry.flag_bits & _ZIP_UTF8_FLAG and name == entry.orig_filename:
        is_from_unix = entry.create_system in _ZIP_UNIX_SYSTEMS
        with suppress(UnicodeDecodeError):
            name = name.encode("cp437").decode(errors="surrogateescape" if is_from_unix else "strict")
    if entry.create_system == _ZIP_DOS_SYSTEM and "/" not in name:
        return name.replace("\\", "/")
    return name


def _check_members(
    members: Iterator[tuple[tarfile.TarInfo, _Opener]],
) -> Iterator[tuple[tarfile.TarInfo, str, _Opener]]:
    total = metadata_bytes = count = 0
    directories: set[str] = set()
    file_types: dict[str, bytes] = {}
    for member, open_content in members:
        parts = split_path(member.name)
        name = "/".join(parts)
        new_parents = list(takewhile(lambda parent: parent not in directories, _iter_parents(name)))
        directories.update(new_parents, [name] if member.isdir() else [])
        count += 1 + len(new_parents)
        if member.size < 0:
            raise ArchiveError(f"{member.name!r} in the artifact has a negative size; pack the artifact again")
        metadata_bytes += len(member.name) + len(member.linkname) + sum(map(len, new_parents))
        metadata_bytes += sum(len(key) + len(value) + _ATTRIBUTE_BYTES for key, value in member.pax_headers.items())
        if metadata_bytes > _METADATA_BYTES_MAX:
            raise ArchiveError(f"the artifact has more than {_METADATA_BYTES_MAX} bytes of names and attributes")
        total += member.size
        if total > UNPACKED_BYTES_MAX or count > MEMBERS_MAX:
            raise ArchiveError(f"the artifact has more than {UNPACKED_BYTES_MAX} bytes or {MEMBERS_MAX} files")
        _check_member(member, parts)
        if not member.isdir():
            file_types[name] = member.type
        for path in (name, *new_parents):
            if path in directories and path in file_types:
                raise _through_link_error(path) if file_types[path] == tarfile.SYMTYPE else _two_types_error(path)
        if parts:
            yield member, name, open_content


def _two_types_error(name: str) -> ArchiveError:
    return ArchiveError(f"{name} is both a file and a directory in the artifact; remove one of them")


def _check_member(member: tarfile.TarInfo, parts: list[str]) -> None:
    """Raises ArchiveError if a member cannot be unpacked. `parts` are those of its path."""
    if member.issparse():
        raise ArchiveError(f"{member.name!r} in the artifact is a sparse file; pack it without `--sparse`")
    if not (member.isreg() or member.isdir() or member.issym()):
        raise ArchiveError(
            f"{member.name!r} in the artifact has an unsupported type; expected a file, a directory or a symbolic link"
        )
    target = os.fsencode(member.linkname)
    if member.issym() and (not 0 < len(target) < _LINK_BYTES_MAX or b"\0" in target):
        raise ArchiveError(f"the link {member.name!r} in the artifact has an empty, invalid or too long target")
    if not parts and not member.isdir():
        raise ArchiveError(f"the artifact has a file with the path {member.name!r}; expected a name")
    if any(len(part.encode()) > _NAME_BYTES_MAX for part in parts):
        raise ArchiveError(
            f"the artifact contains the path {member.name[:100]!r}…; expected names of at most {_NAME_BYTES_MAX} bytes"
        )


def split_path(name: str) -> list[str]:
    """Splits a path in an archive. Raises ArchiveError if it leads out of the archive."""
    parts = [part for part in name.split("/") if part not in ("", ".")]
    if name.startswith("/") or ".." in parts or _CONTROL.search(name):
        raise ArchiveError(
            f"the artifact contains the path {name!r}; expected relative paths in UTF-8, without `..` or control characters"
        )
    if len(parts) > DEPTH_MAX:
        raise ArchiveError(f"the artifact contains the path {name[:100]!r}…; expected at most {DEPTH_MAX} levels")
    return parts


class _ZipInput(io.FileIO):
    """A zip file that raises ArchiveError if its list of files is too large."""

    def read(self, size: int | None = -1, /) -> bytes:
        if size is not None and size > _ZIP_DIRECTORY_BYTES_MAX:
            raise ArchiveError(f"the artifact's list of files is larger than {_ZIP_DIRECTORY_BYTES_MAX} bytes")
        return super().read(size)

    def seek(self, position: int, whence: int = os.SEEK_SET, /) -> int:
        if whence == os.SEEK_SET and position < 0:
            raise ArchiveError("the artifact is not a valid zip archive: it refers to a position before its start")
        return super().seek(position, whence)


class _LimitedStream:
    """A decompressed stream that raises ArchiveError at the size limits, before memory or disk run out."""

    def __init__(self, stream: io.BufferedIOBase) -> None:
        self._stream = stream
        self._last_read = b""
        self._header_bytes: int | None = 0
        """Bytes that were read for the headers of the next member; None while content is read."""

    def members(self, archive: tarfile.TarFile) -> Iterator[tuple[tarfile.TarInfo, _Opener]]:
        """Yields the header and the content opener of each member of `archive`, which reads from this stream."""
        while member := archive.next():
            _drop_headers(archive)
            self._header_bytes = None
            yield member, cast("_Opener", functools.partial(archive.extractfile, member))
            self._header_bytes = 0
        self._header_bytes = None
        # tarfile ends without an error at a damaged or missing header, and never reaches the checksum of gzip.
        if self._last_read != bytes(tarfile.BLOCKSIZE):
            raise ArchiveError("the artifact is not a valid archive: it is truncated or damaged; pack it again")
        while self.read(1 << 18):
            pass

    def copy_to(self, file: IO[bytes]) -> None:
        """Writes the rest of the stream to `file`."""
        while data := self._check_limit(self._stream.read(1 << 18)):
            file.write(data)

    def read(self, size: int = -1) -> bytes:
        if self._header_bytes is not None:
            self._header_bytes += size
        if size < 0 or (self._header_bytes or size) > _READ_BYTES_MAX:
            raise ArchiveError(f"a header in the artifact is larger than {_READ_BYTES_MAX} bytes")
        self._last_read = self._check_limit(self._stream.read(size))
        return self._last_read

    def seek(self, position: int, whence: int = 0) -> int:
        if whence == 0 and position > UNPACKED_BYTES_MAX:
            raise ArchiveError(f"more than {UNPACKED_BYTES_MAX} bytes in the artifact")
        return self._stream.seek(position, whence)

    def tell(self) -> int:
        return self._stream.tell()

    def _check_limit(self, data: bytes) -> bytes:
        if self._stream.tell() > UNPACKED_BYTES_MAX + (MEMBERS_MAX << 10):
            raise ArchiveError(f"more than {UNPACKED_BYTES_MAX} bytes in the artifact")
        return data
