"""Packs the output artifacts of builds, and unpacks and converts the artifacts that actions receive."""

from __future__ import annotations

import asyncio
import contextlib
import os
import posixpath
import subprocess
import tempfile
from collections.abc import AsyncIterator, Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from msgspec.structs import replace

from sixfold import errors
from sixfold.process import Process
from sixfold_events.types.pipeline import Artifact
from sixfold_functions.git.client import GitError, GitRepositories, MayRead
from sixfold_functions.pipeline.build import directories
from sixfold_functions.shared.policy.wildcards import matches_path
from sixfold_functions.shared.programs import sandbox
from sixfold_functions.shared.stores import archive, content_store

OWNER_KIND = "execution"
BYTES_MAX = 1 << 30
"""Maximum size of an artifact before compression; the same as CodePipeline's limit for Git sources."""
FILES_MAX = archive.MEMBERS_MAX
Check = Callable[[], None]
"""A callback that long work calls regularly. It cancels the work by raising an error."""


class ArtifactError(errors.SixfoldError):
    """An artifact cannot be packed or read. The message says why."""


class Exclusion(NamedTuple):
    """A pattern of files, and of directories with all their contents, that are left out."""

    pattern: str
    location: str
    """The file and the line in which it is written."""


@dataclass(frozen=True, kw_only=True)
class Selection:
    """Glob patterns that select files of a build. `*` and `?` do not match `/`; `**` matches any number of directories."""

    files: tuple[str, ...]
    base_directory: str = "."
    """May be a pattern."""
    exclusions: tuple[Exclusion, ...] = ()
    discard_paths: bool = False
    root: str = "/sixfold-build"
    """The parent of the working copy as the build sees it. Absolute paths must be below it."""


def build_owner(execution: str) -> content_store.Owner:
    """Returns the execution with this id as an owner in the object store."""
    return content_store.Owner(OWNER_KIND, execution)


def select_files(
    work: Path, selection: Selection, check: Check, on_unmatched: Callable[[str], None] = lambda _: None
) -> Iterator[tuple[str, Path]]:
    """Yields (name in the artifact, path) for each file or link that `selection` matches.

    `work` is the build's working copy. Nothing outside its parent directory is selected. A name is relative to the base
    directory, or else to `work`, or else to its parent. At the end, `on_unmatched` gets a warning for each pattern
    that has matched nothing. Raises ArtifactError or PackError.
    """
    root = work.parent
    tops = _match_directories(root, _resolve(selection.base_directory, work.name, selection.root), check)
    if not tops:
        raise ArtifactError(
            f"the build has no directory {selection.base_directory!r} at its end; the base directory must be in the "
            "working copy, an input, `~/` or `/tmp`"
        )
    matched: set[str | Exclusion] = set()
    for top in tops:
        for path in _match_files(work, top, selection, matched, check):
            parent = next(parent for parent in (top, work, root) if path.is_relative_to(parent))
            yield path.name if selection.discard_paths else str(path.relative_to(parent)), path
    for exclusion in selection.exclusions:
        if exclusion not in matched and ".git" not in exclusion.pattern.split("/"):  # `.git` is never packed
            on_unmatched(f"{exclusion.location}: the exclusion {exclusion.pattern!r} matches no file")
    for pattern in selection.files:
        if pattern not in matched:
            on_unmatched(f"no file matches {pattern!r}")


def _resolve(pattern: str, directory: str, root: str) -> str:
    """Returns `pattern`, which is absolute or relative to `directory` in `root`, as a pattern relative to `root`."""
    return posixpath.relpath(posixpath.join(root, directory, pattern), root)


def _resolve_exclusion(pattern: str, work: Path, top: Path, root: str) -> str:
    """Like `_resolve` in the base directory `top`. Also accepts a path from the working copy, unless it is ambiguous."""
    base = "/".join(top.relative_to(work.parent).parts)
    from_work = _resolve(pattern, work.name, root)
    if from_work.startswith(f"{base}/") and not os.path.lexists(top / posixpath.normpath(pattern).partition("/")[0]):
        return from_work
    return _resolve(pattern, base, root)


def _match_files(
    work: Path, top: Path, selection: Selection, matched: set[str | Exclusion], check: Check
) -> Iterator[Path]:
    """Yields what `selection` selects with the base directory `top`. Adds the patterns that match to `matched`."""
    root = work.parent
    base = "/".join(top.relative_to(root).parts)
    included = {pattern: _resolve(pattern, base, selection.root) for pattern in selection.files}
    # With a slash and `**` behind it, a pattern matches a path and all that is below it.
    excluded = {
        exclusion: _resolve_exclusion(exclusion.pattern, work, top, selection.root) + "/**"
        for exclusion in selection.exclusions
    }

    def is_selected(path: str) -> bool:
        patterns = [pattern for pattern, resolved in included.items() if matches_path(path, resolved)]
        exclusions = [exclusion for exclusion, resolved in excluded.items() if matches_path(f"{path}/", resolved)]
        matched.update(patterns, exclusions)
        return bool(patterns) and not exclusions

    reachable = [resolved for resolved in included.values() if not resolved.startswith("../")]
    if base and all(f"{resolved}/".startswith(f"{base}/") for resolved in reachable):
        return (top / path for path in archive.iter_files(top, lambda path: is_selected(f"{base}/{path}"), check))
    return (root / path for path in archive.iter_files(root, is_selected, check))


def _match_directories(root: Path, pattern: str, check: Check) -> list[Path]:
    matches = [root]
    for part in pattern.split("/"):
        check()
        if part == "**":
            matches = list(_walk_directories(matches, check))
        elif "*" in part or "?" in part:
            matches = [
                path for directory in matches for path in sorted(directory.iterdir()) if matches_path(path.name, part)
            ]
        else:
            matches = [directory / part for directory in matches]
        inside = (directories.resolve_within(root, path) for path in matches)
        matches = list(dict.fromkeys(path for path in inside if path and path.is_dir()))
    return matches


def _walk_directories(tops: list[Path], check: Check) -> Iterator[Path]:
    """Yields `tops` and all directories below them, each once. Does not follow links."""
    pending = tops[::-1]
    visited = set()
    while pending:
        check()
        directory = pending.pop()
        if directory not in visited:
            visited.add(directory)
            yield directory
            children = sorted(directory.iterdir(), reverse=True)
            pending += [child for child in children if child.is_dir() and not child.is_symlink()]


def pack(
    work: Path,
    selection: Selection,
    target: Path,
    check: Check = lambda: None,
    on_unmatched: Callable[[str], None] = lambda _: None,
) -> int:
    """Packs what `select_files` selects into the archive `target`. Returns the number of files. Raises ArtifactError."""
    try:
        files = select_files(work, selection, check, on_unmatched)
        count = archive.pack_named(files, target, bytes_max=BYTES_MAX, files_max=FILES_MAX, check=check)
    except (archive.PackError, OSError, RecursionError) as error:
        reason = str(error).replace(f"{work}/", "").replace(f"{work.parent}/", "../")
        raise ArtifactError(f"{reason}; select the files to pack with `files`") from error
    if not count:
        raise ArtifactError(
            f"no file in {selection.base_directory!r} matches {', '.join(selection.files)}; check `files`, "
            "the exclusions and the build's output"
        )
    return count


async def unpack(
    process: Process, artifact: Artifact, target: Path, *, shared: bool = False, submodules: MayRead | None = None
) -> list[str]:
    """Creates the directory `target` with the files of an artifact. Raises ArtifactError.

    If the artifact is a git commit, the directory is a working copy, and the result lists the submodules that stay
    empty. The method `GitRepositories.checkout` explains the options `shared` and `submodules`.
    """
    with _translate_errors():
        if artifact.format == "git":
            empty_submodules = await GitRepositories(process.data_dir.resolve()).checkout(
                artifact.repository, artifact.revision, target, shared=shared, submodules=submodules
            )
            await directories.run_in_thread(_undo_umask, target)
            return empty_submodules
        async with open_scratch_directory(process) as scratch:
            await _save(process, artifact, scratch / "archive")
            await directories.run_in_thread(archive.unpack, scratch / "archive", target)
        return []


def _undo_umask(working_copy: Path) -> None:
    """Gives the files the modes of their commit, 0644 and 0755, if this process's umask has made them private."""
    if working_copy.stat().st_mode & archive.MODE_MASK != archive.MODE_MASK:
        directories.run_file_command("chmod", "-R", "a+rX", "--", working_copy)


async def as_archive(process: Process, artifact: Artifact, archive_format: str, execution: str) -> Artifact:
    """Returns the artifact as a `tar.gz` or `zip` in the object store. Raises ArtifactError.

    The same artifact always gives the same digest. If it already has this format, it is returned as it is.
    Otherwise the execution with the id `execution` owns the new archive.
    """
    if artifact.format == archive_format:
        return artifact
    with _translate_errors():
        async with open_scratch_directory(process) as scratch:
            source = scratch / "source"
            converted = scratch / "converted"
            if artifact.format == "git":
                await unpack(process, artifact, scratch / "work", shared=True)
                await directories.run_in_thread(pack, scratch / "work", Selection(files=("**/*",)), source)
            else:
                await _save(process, artifact, source)
            if (artifact.format, archive_format) == ("git", "tar.gz"):
                converted = source
            else:
                convert = {"zip": archive.convert_to_zip, "tar.gz": archive.convert}[archive_format]
                await directories.run_in_thread(convert, source, converted)
            objects = content_store.get_store(process.data_dir)
            digest = await objects.put(build_owner(execution), converted)
            return replace(artifact, format=archive_format, digest=digest, execution=execution)


async def _save(process: Process, artifact: Artifact, target: Path) -> None:
    if not artifact.digest:
        raise ArtifactError("an input artifact is missing: the job that declares it did not upload it")
    objects = content_store.get_store(process.data_dir)
    await objects.save(build_owner(artifact.execution), artifact.digest, target)


@contextlib.contextmanager
def _translate_errors() -> Iterator[None]:
    try:
        yield
    except (GitError, archive.ArchiveError, content_store.ObjectError, OSError, subprocess.SubprocessError) as error:
        raise ArtifactError(str(error)) from error


@contextlib.asynccontextmanager
async def open_scratch_directory(process: Process) -> AsyncIterator[Path]:
    """Yields an empty directory, and removes it afterwards."""
    parent = directories.get_scratch_directory(process.data_dir)
    parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    directory = Path(tempfile.mkdtemp(dir=parent))
    try:
        yield directory
    finally:
        await asyncio.to_thread(sandbox.remove_directory, directory)
