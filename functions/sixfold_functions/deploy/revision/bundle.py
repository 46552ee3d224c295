"""Packs a revision as a `.tar.gz` archive, and finds the AppSpec in an archive.

If everything is in one top-level directory that holds the AppSpec, that directory is stripped, as CodeDeploy's agent
does.
"""

from __future__ import annotations

import contextlib
import tarfile
from collections.abc import Callable, Collection
from dataclasses import dataclass
from pathlib import Path, PurePosixPath
from typing import IO

from sixfold.errors import UsageError
from sixfold_functions.deploy.revision import appspec, layout
from sixfold_functions.shared import yaml_document
from sixfold_functions.shared.stores import archive, private_paths
from sixfold_functions.shared.stores.archive import ArchiveError

DOWNLOAD_BYTES_MAX = 1 << 30
"""Maximum size of the compressed artifact. CodePipeline accepts Git sources of up to 1 GB."""


@dataclass(frozen=True)
class Contents:
    """What a deployment revision contains: the paths of its files, and its parsed AppSpec file."""

    paths: frozenset[str]
    """Files, links and directories, relative to the top of the revision."""
    prefix: str
    """The top-level directory to strip, with a trailing slash; empty if there is none."""
    spec: appspec.AppSpec
    warnings: tuple[str, ...]
    """Those of the AppSpec, of its permissions, and of missing scripts that this deployment does not run."""


def find_private(directory: Path, spec_name: str, data_dir: Path) -> list[str]:
    """Returns the paths in `directory` that a revision must not have. A `source` of its AppSpec is not among them."""
    sources: set[str] = set()
    spec_paths = (directory / name for name in (spec_name, *appspec.FILE_NAMES))
    if spec_path := next(filter(Path.is_file, spec_paths), None):
        with contextlib.suppress(yaml_document.DocumentError):  # the deployment reports it
            sources = {mapping.source for mapping in appspec.parse(spec_path.read_bytes()).files}
    return list(private_paths.find(directory, data_dir, kept=sources))


def pack(directory: Path, target: Path, left_out: Collection[str] = ()) -> int:
    """Packs `directory` into the archive `target`, without `.git` and `left_out`. Returns the number of files.

    Empty directories are kept, and count as files. Raises UsageError if there are no files, or if a file cannot be
    deployed.
    """
    if not directory.is_dir():
        raise UsageError(f"{directory} is not a directory; specify the directory that contains appspec.yml")
    count = archive.pack_files(
        directory,
        target,
        bytes_max=archive.UNPACKED_BYTES_MAX,
        files_max=archive.MEMBERS_MAX,
        is_selected=lambda path: path not in left_out,
    )
    if not count:
        raise UsageError(f"{directory} contains no files to deploy")
    return count


def check_directory(directory: Path, spec: appspec.AppSpec) -> list[str]:
    """Returns the warnings of `layout.check` for the files in `directory`. Raises DocumentError."""
    if not spec.permissions or not all((directory / mapping.source).exists() for mapping in spec.files):
        return []  # a build creates the files
    types: dict[str, layout.PathType] = {}
    for parent, directories, files in directory.walk():
        directories[:] = [name for name in directories if not private_paths.is_clutter(name)]
        prefix = parent.relative_to(directory)
        types.update((str(prefix / name), "directory") for name in directories)
        types.update((str(prefix / name), "file") for name in files)
    return layout.check(spec, types)


def inspect(path: Path, spec_name: str, *, has_balancer: bool = False) -> Contents:
    """Lists the archive at `path` and parses its AppSpec: `spec_name`, or else appspec.yaml or appspec.yml.

    Raises ArchiveError for a bad archive, and yaml_document.DocumentError (with file and line) if the AppSpec is
    invalid, no instance can install its files, or the archive lacks a file that the deployment needs. With
    `has_balancer`, it runs more scripts.
    """
    types: dict[str, layout.PathType] = {}
    specs: dict[str, bytes] = {}
    spec_names = ("/".join(archive.split_path(spec_name)), *appspec.FILE_NAMES)
    tops: set[str] = set()
    with archive.open_members(path) as members:
        for member, name, open_content in members:
            types[name] = "directory" if member.isdir() else "file"
            types.update((str(parent), "directory") for parent in PurePosixPath(name).parents if str(parent) != ".")
            top, _, relative_name = name.partition("/")
            tops.add(top)
            if member.isreg() and (name in spec_names or (relative_name in spec_names and len(tops) == 1)):
                specs[name] = _read(member, open_content)
            else:
                specs.pop(name, None)  # a link has replaced the file
    for prefix in ("", f"{next(iter(tops))}/" if len(tops) == 1 else ""):
        for spec in spec_names:
            if prefix + spec in specs:
                types = {name.removeprefix(prefix): types[name] for name in types if name.startswith(prefix)}
                paths = frozenset(types)
                parsed = appspec.parse(specs[prefix + spec], spec)
                warnings = parsed.check_paths(paths, has_balancer=has_balancer)
                warnings += layout.check(parsed, types)
                return Contents(paths, prefix, parsed, (*parsed.warnings, *warnings))
    raise ArchiveError(
        f"{spec_name} is not in the artifact, which contains {_format_sample(set(types))}; add an AppSpec at its top level"
    )


def _read(member: tarfile.TarInfo, open_content: Callable[[], IO[bytes]]) -> bytes:
    if member.size > yaml_document.TEXT_BYTES_MAX:
        raise yaml_document.DocumentError(
            member.name, 1, f"the AppSpec has {member.size} bytes; expected at most {yaml_document.TEXT_BYTES_MAX}"
        )
    with open_content() as content:
        return content.read()


def _format_sample(names: set[str]) -> str:
    sample = sorted(names)[:5]
    ellipsis = " …" if len(names) > len(sample) else ""
    return ", ".join(sample) + ellipsis if sample else "nothing"
