"""Decides which permission of an AppSpec applies to which path, and finds the conflicts that every instance would have.

The functions are pure. Source: aws-codedeploy-agent, installer.rb and install_instruction.rb.
"""

from __future__ import annotations

import functools
import posixpath
from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Literal

from sixfold_functions.deploy.revision.appspec import AppSpec, FileMapping, Permission
from sixfold_functions.shared.policy import wildcards
from sixfold_functions.shared.yaml_document import DocumentError

PathType = Literal["file", "directory"]
"""A symbolic link counts as a file."""
COMPARISONS_MAX = 2_000_000
"""Limit for the paths of a revision times the entries of its AppSpec. Above it, only the instances check them."""


def check(spec: AppSpec, types: Mapping[str, PathType]) -> list[str]:
    """Raises DocumentError if no instance can install the revision whose paths have these `types`.

    Returns warnings about the rules of `permissions` that match nothing.
    """
    if len(types) * len(spec.files) > COMPARISONS_MAX:
        return []
    sources: dict[str, str] = {}
    directories = {"/"}
    for mapping in spec.files:
        for source, path in _iter_destinations(mapping, types):
            is_file = types.get(source) == "file"
            if is_file and sources.get(path, source) != source:
                problem = f"`files` maps two sources to {path}, {sources[path]} and {source}; remove one of them"
                raise DocumentError(spec.file, mapping.line, problem)
            if is_file:
                sources[path] = source
            if conflict := _add_directories(path, sources, directories, is_file=is_file):
                problem = f"{conflict} would be a file and a directory; a `destination` names a directory"
                raise DocumentError(spec.file, mapping.line, problem)
    pattern_count = sum(1 + len(permission.excepts) for permission in spec.permissions)
    if len(sources) * pattern_count > COMPARISONS_MAX:
        return []
    installed: dict[str, PathType] = dict.fromkeys(sources, "file")
    # Directories are left out, because permissions do not apply to those that an instance already has.
    assign_permissions(spec, installed)
    installed.update(dict.fromkeys(directories, "directory"))
    return [f"{spec.file}:{text}" for permission in spec.permissions for text in _iter_unmatched(permission, installed)]


def _iter_unmatched(permission: Permission, types: Mapping[str, PathType]) -> Iterator[str]:
    """Yields the line and a description of each part of `permission` that matches no path."""
    if not any(_select_paths(replace(permission, excepts={}), types)):
        yield (
            f"{permission.line}: permissions: {permission.object[:200]} matches nothing that is installed, so this "
            "permission has no effect; check its `object`, `pattern` and `type`. A directory means its contents"
        )
        return
    base = permission.object.rstrip("/") + "/"
    relative_paths = [path.removeprefix(base) for path in types if path.startswith(base)]
    for pattern, line in permission.excepts.items():
        if not any(_covers(pattern, path) for path in relative_paths):
            yield (
                f"{line}: permissions: the `except` {pattern[:200]!r} matches nothing in {permission.object[:200]}; "
                "write a path from there, or `**/NAME` for all levels"
            )


def _iter_destinations(mapping: FileMapping, types: Mapping[str, PathType]) -> Iterator[tuple[str, str]]:
    """Yields (path in the revision, path on the instance) for everything that `mapping` installs."""
    if types.get(mapping.source) == "file":
        yield mapping.source, posixpath.join(mapping.destination, posixpath.basename(mapping.source))
        return
    yield mapping.source, mapping.destination
    prefix = mapping.source and f"{mapping.source}/"
    for source in types:
        if source.startswith(prefix):
            yield source, posixpath.join(mapping.destination, source.removeprefix(prefix))


def _add_directories(path: str, files: Mapping[str, str], directories: set[str], *, is_file: bool) -> str:
    """Adds the directories that `path` needs to `directories`. Returns a path that is among `files` too, or ""."""
    if is_file and path in directories:
        return path
    directory = posixpath.dirname(path) if is_file else path
    while directory not in directories:
        if directory in files:
            return directory
        directories.add(directory)
        directory = posixpath.dirname(directory)
    return ""


def assign_permissions(spec: AppSpec, types: Mapping[str, PathType]) -> dict[str, Permission]:
    """Returns the permission of each path that has one. Raises DocumentError if a path has two.

    `types` has the paths that the installation creates. What is on the instance already stays as it is.
    """
    permissions: dict[str, Permission] = {}
    for permission in spec.permissions:
        if types.get(permission.object) == "file" and "file" in permission.types and _has_patterns(permission):
            problem = f"{permission.object} is a file; its permissions cannot have `pattern` or `except`"
            raise DocumentError(spec.file, permission.line, problem)
        for path in _select_paths(permission, types):
            if path in permissions:
                problem = f"permissions of {path} are set twice (first on line {permissions[path].line})"
                raise DocumentError(spec.file, permission.line, problem)
            permissions[path] = permission
    return permissions


def _has_patterns(permission: Permission) -> bool:
    return permission.pattern != "**" or bool(permission.excepts)


def _select_paths(permission: Permission, types: Mapping[str, PathType]) -> Iterator[str]:
    """A permission for a file applies to that file. One for a directory applies to what is in the directory."""
    if types.get(permission.object) == "file":
        if "file" in permission.types:
            yield permission.object
        return
    base = permission.object.rstrip("/") + "/"
    for path, path_type in types.items():
        relative_path = path.removeprefix(base)
        if path_type not in permission.types or relative_path == path:
            continue
        is_match = relative_path.count("/") + 1 in _match_depths(permission.pattern, relative_path)
        if is_match and not any(_covers(pattern, relative_path) for pattern in permission.excepts):
            yield path


def _covers(pattern: str, relative_path: str) -> bool:
    """Returns whether an `except` matches a path or a directory above it."""
    return bool(_match_depths(pattern, relative_path))


def _match_depths(pattern: str, relative_path: str) -> set[int]:
    """Returns the numbers of leading names of a path that `pattern` matches.

    `*` matches a part of one name. `**` matches any number of names, and at the pattern's end at least one.
    """
    names = relative_path.split("/")
    parts = pattern.split("/")
    depths = {0}
    for part in [*parts, "*"] if parts[-1] == "**" else parts:
        if part == "**":
            depths = set(range(min(depths), len(names) + 1))
        else:
            wildcard = _compile_pattern(part)
            depths = {depth + 1 for depth in depths if depth < len(names) and wildcards.matches(names[depth], wildcard)}
        if not depths:
            break
    return depths


@functools.lru_cache(maxsize=wildcards.PARSED_MAX)
def _compile_pattern(pattern: str) -> wildcards.ResolvedPattern:
    """Compiles `pattern`. Only `*` is a wildcard; a question mark matches itself."""
    return wildcards.resolve_pattern((char, char != "*") for char in pattern)
