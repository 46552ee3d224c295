"""Packs a project into a ZIP archive. The same files give the same bytes, whatever their times and owners are."""

from __future__ import annotations

import io
import os
import re
import stat
import zipfile
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from sixfold.files import text_files
from sixfold_functions.serverless.build.errors import BuildError
from sixfold_functions.shared.stores import archive, private_paths

if TYPE_CHECKING:
    from dulwich.ignore import IgnoreFilter

PACKED_BYTES_MAX = 50 << 20
UNPACKED_BYTES_MAX = 250 << 20
"""Both sizes are the limits of AWS Lambda."""
FILES_MAX = 50_000
_PROJECT_FILES = ("requirements.txt", "pyproject.toml", "pylock.toml", "Pipfile", "setup.py", ".git")
_RELATIVE_IMPORT = re.compile(rb"^\s*from\s+\.", re.MULTILINE)


class Archive(NamedTuple):
    """A packed project."""

    data: bytes
    entry_point: str
    """The path of the application's module in the archive, such as `shop/app.py`."""
    left_out: tuple[str, ...]
    """The first files and directories that are not in it, except for Git's own files and caches."""


def pack(entry_point: Path, *, root: Path | None = None, excluded: Collection[Path] = ()) -> Archive:
    """Packs the project of the Python file `entry_point`. Blocks. Raises BuildError.

    Left out are the paths in `excluded`, untracked files that `.gitignore` names, caches, and what `private_paths`
    lists. A link is kept, and must lead to something in the project.

    Pass the directory `root` of a commit or an artifact. Nothing above it is read, and all its files count as tracked.
    """
    path = entry_point.parent.resolve() / entry_point.name
    root = root and root.resolve()
    if path.suffix != ".py" or not path.is_file() or (root and not path.resolve().is_relative_to(root)):
        raise BuildError(f"expected the Python file that declares the functions, such as app.py; found {entry_point}")
    try:
        directory = find_project(path, root)
        walker = _Walker(directory, {excluded_path.resolve() for excluded_path in excluded}, is_tracked=bool(root))
        sizes = walker.measure()
        name = path.relative_to(directory).as_posix()
        if name not in sizes:
            raise BuildError(f"{name} is ignored by a .gitignore, or is in a directory that is never packed; move it")
        if sum(sizes.values()) > UNPACKED_BYTES_MAX:
            raise _too_large_error(directory, sizes, f"{UNPACKED_BYTES_MAX >> 20} MiB")
        data = _write_zip(directory, sizes)
    except (OSError, archive.ArchiveError) as error:
        raise BuildError(f"cannot pack the project of {entry_point}: {error}") from error
    if len(data) > PACKED_BYTES_MAX:
        raise _too_large_error(directory, sizes, f"{PACKED_BYTES_MAX >> 20} MiB after compression")
    return Archive(data, name, private_paths.summarize(walker.left_out))


def find_project(entry_point: Path, root: Path | None = None) -> Path:
    """Returns the directory that contains the module `entry_point`, or its outermost package.

    If that has no file such as `pyproject.toml` but its parent has one, as in the src layout, returns the parent.
    """
    directory = entry_point.parent
    is_package = _RELATIVE_IMPORT.search(entry_point.read_bytes()) is not None
    while directory not in (root, directory.parent) and not _is_project(directory):
        if not is_package and not (directory / "__init__.py").is_file():
            has_requirements = _is_project(directory.parent, _PROJECT_FILES[:-1])
            return directory.parent if has_requirements else directory
        directory = directory.parent
        is_package = False
    return directory


def _is_project(directory: Path, names: Collection[str] = _PROJECT_FILES) -> bool:
    return any((directory / name).exists() for name in names)


_Filters = tuple[tuple[Path, "IgnoreFilter"], ...]
"""The `.gitignore` files that apply, each with its directory, innermost first."""


def _read_filter(directory: Path) -> _Filters:
    from dulwich.ignore import IgnoreFilter, read_ignore_patterns  # the controller on Kubernetes lacks it

    path = directory / ".gitignore"
    if not path.is_file() or path.is_symlink():
        return ()
    try:
        content = io.BytesIO(text_files.read(path).encode())
    except text_files.EncodingError as error:
        raise BuildError(str(error)) from error
    return ((directory, IgnoreFilter(read_ignore_patterns(content))),)


def _find_working_copy(directory: Path) -> Path | None:
    return next((parent for parent in (directory, *directory.parents) if (parent / ".git").exists()), None)


def _read_outer_filters(directory: Path, working_copy: Path) -> _Filters:
    """Returns the `.gitignore` files above `directory` in its working copy, unless they ignore all of `directory`."""
    parents = [parent for parent in directory.parents if parent.is_relative_to(working_copy)]
    filters = tuple(entry for parent in parents for entry in _read_filter(parent))
    return () if _is_ignored(directory, filters, is_directory=True) else filters


def _list_tracked(working_copy: Path) -> set[Path]:
    """Returns the files in Git's index, and the directories that lead to them. Raises BuildError."""
    from dulwich.errors import NoIndexPresent, NotGitRepository
    from dulwich.repo import Repo  # large, and an idle system does not need it

    try:
        with Repo(str(working_copy)) as repository:
            names = list(repository.open_index())
    except NotGitRepository, NoIndexPresent:
        return set()
    except Exception as error:  # dulwich has no common class for its errors
        raise BuildError(
            f"cannot read which files Git tracks in {working_copy} ({type(error).__name__}); if its index is split or "
            "sparse, run `git update-index --no-split-index` or `git sparse-checkout reapply --no-sparse-index`"
        ) from error
    files = [working_copy / os.fsdecode(name) for name in names]
    return {path for file in files for path in (file, *file.parents)}


def _is_ignored(path: Path, filters: _Filters, *, is_directory: bool) -> bool:
    for directory, ignore_filter in filters:
        is_ignored = ignore_filter.is_ignored(path.relative_to(directory).as_posix() + ("/" if is_directory else ""))
        if is_ignored is not None:
            return is_ignored
    return False


class _Walker:
    """Lists the files and links of a project that are packed."""

    def __init__(self, project: Path, excluded: Collection[Path], *, is_tracked: bool) -> None:
        """With `is_tracked`, no `.gitignore` applies."""
        self.left_out: list[str] = []
        self._project = project
        self._excluded = excluded
        self._is_tracked = is_tracked
        self._tracked: set[Path] = set()

    def measure(self) -> dict[str, int]:
        """Returns their sizes in bytes, by name, in the order of the archive."""
        filters: _Filters = ()
        working_copy = None if self._is_tracked else _find_working_copy(self._project)
        if working_copy is not None and working_copy != self._project:
            filters = _read_outer_filters(self._project, working_copy)
            self._tracked = _list_tracked(working_copy)
        sizes: dict[str, int] = {}
        for path in self._walk(self._project, filters):
            name = path.relative_to(self._project).as_posix()
            self._check(path, name)
            sizes[name] = path.lstat().st_size
            if len(sizes) > FILES_MAX:
                raise BuildError(
                    f"{self._project} has more than {FILES_MAX} files, for example {name}; name those that the "
                    "functions do not need in .gitignore"
                )
        return sizes

    def _walk(self, directory: Path, filters: _Filters, *, is_ignored: bool = False) -> Iterator[Path]:
        """In a directory that `is_ignored`, only tracked files are packed."""
        if not self._is_tracked:
            if (directory / ".git").exists():  # the project itself, or a submodule
                self._tracked |= _list_tracked(directory)
            filters = _read_filter(directory) + filters
        for path in sorted(directory.iterdir()):
            if private_paths.is_clutter(path.name):
                continue
            name = path.relative_to(self._project).as_posix()
            is_directory = path.is_dir() and not path.is_symlink()
            is_match = is_ignored or _is_ignored(path, filters, is_directory=is_directory)
            if self._is_never_packed(path) or (is_match and path not in self._tracked):
                self.left_out.append(f"{name}/" if is_directory else name)
                continue
            archive.split_path(name)
            yield from self._walk(path, filters, is_ignored=is_match) if is_directory else (path,)

    def _is_never_packed(self, path: Path) -> bool:
        is_cache = path.suffix == ".pyc" or (path / "CACHEDIR.TAG").exists()
        return is_cache or path in self._excluded or private_paths.is_private(path)

    def _check(self, path: Path, name: str) -> None:
        if not path.is_symlink():
            if not path.is_file():
                raise BuildError(f"{name} is not a file, directory or link; remove it, or name it in .gitignore")
        elif not Path(os.path.realpath(path)).is_relative_to(self._project):
            raise BuildError(
                f"the link {name} leads out of the project {self._project}; replace it with a copy, or name it in "
                ".gitignore"
            )


def _write_zip(directory: Path, names: Collection[str]) -> bytes:
    buffer = io.BytesIO()
    with zipfile.ZipFile(buffer, "w") as packed:
        for name in names:
            path = directory / name
            if path.is_symlink():
                mode = stat.S_IFLNK | 0o755
                content = os.fsencode(os.path.relpath(os.path.realpath(path), path.parent))
            else:
                mode = stat.S_IFREG | (0o755 if path.stat().st_mode & 0o100 else 0o644)
                content = path.read_bytes()
            entry = zipfile.ZipInfo(name)  # has a fixed date
            entry.external_attr = mode << 16
            packed.writestr(entry, content, zipfile.ZIP_DEFLATED)
    return buffer.getvalue()


def _too_large_error(directory: Path, sizes: dict[str, int], limit: str) -> BuildError:
    largest = sorted(sizes, key=sizes.__getitem__, reverse=True)[:5]
    listing = ", ".join(f"{name} ({sizes[name] / (1 << 20):.1f} MiB)" for name in largest)
    return BuildError(
        f"{directory} has more than {limit}. Its largest files are {listing}; name those that the functions do not "
        "need in .gitignore"
    )
