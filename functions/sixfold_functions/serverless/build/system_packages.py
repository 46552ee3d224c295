"""The packages that released code gets from the running system: Sixfold, and what it requires."""

from __future__ import annotations

import functools
import importlib.metadata
import importlib.util
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from sixfold.machine import extras
from sixfold_functions.serverless.build.errors import BuildError

SIXFOLD = "sixfold"
_MODULES = ("sixfold", "sixfold_events", "sixfold_functions")
"""The packages of Sixfold. An editable installation has no list of them."""


class Package(NamedTuple):
    """An installed distribution."""

    name: str
    paths: tuple[Path, ...]
    """Its files and directories at the top of `site-packages`."""


class Constraint(NamedTuple):
    """The versions of a package that one of the system's packages works with."""

    name: str
    requirement: Requirement
    required_by: str

    def __str__(self) -> str:
        return f"{self.name}{self.requirement.specifier}"


class SystemPackages(NamedTuple):
    """Some requirements with all that they require."""

    packages: tuple[Package, ...]
    constraints: tuple[Constraint, ...]


@functools.cache
def collect(sixfold_extras: tuple[str, ...] = (), others: tuple[str, ...] = ()) -> SystemPackages:
    """Returns Sixfold with these extras, the packages `others`, and their dependencies. Blocks. Raises BuildError."""
    known_extras = importlib.metadata.metadata(SIXFOLD).get_all("Provides-Extra") or []
    for extra in set(sixfold_extras).difference(known_extras):
        raise BuildError(f"Sixfold has no extra {extra!r}; expected one of {', '.join(known_extras)}")
    pending = [(name, "", "") for name in (SIXFOLD, *others)] + [(SIXFOLD, extra, extra) for extra in sixfold_extras]
    visited: set[tuple[str, str]] = set()
    packages: dict[str, Package] = {}
    constraints: dict[str, Constraint] = {}
    while pending:
        name, extra, sixfold_extra = pending.pop(0)
        if (name, extra) in visited:
            continue
        visited.add((name, extra))
        distribution = _find_distribution(name, sixfold_extra)
        packages[name] = Package(name, _list_paths(name, distribution))
        for requirement in _select_requirements(distribution.requires or (), extra):
            required = canonicalize_name(requirement.name)
            pending += [(required, required_extra, sixfold_extra) for required_extra in ("", *requirement.extras)]
            if requirement.specifier:
                constraint = Constraint(required, requirement, name)
                constraints.setdefault(str(constraint), constraint)
    return SystemPackages(tuple(packages.values()), tuple(constraints.values()))


def _find_distribution(name: str, sixfold_extra: str) -> importlib.metadata.Distribution:
    try:
        return importlib.metadata.distribution(name)
    except importlib.metadata.PackageNotFoundError:
        raise BuildError(
            f"released code gets Sixfold and its extras from the running system, which lacks {name}; install it "
            f"there: {extras.install_command(sixfold_extra or 'services')}"
        ) from None


def _select_requirements(lines: Iterable[str], extra: str) -> list[Requirement]:
    requirements = map(Requirement, lines)
    return [item for item in requirements if item.marker is None or item.marker.evaluate({"extra": extra})]


def _list_paths(name: str, distribution: importlib.metadata.Distribution) -> tuple[Path, ...]:
    lines = (distribution.read_text("RECORD") or "").splitlines()  # `files` is slow, because it looks at each
    top_names = {line.partition(",")[0].partition("/")[0] for line in lines} - {"..", "__pycache__", ""}
    if not top_names:
        raise BuildError(f"the installed package {name} has no list of its files; install Sixfold with pip or uv")
    if name != SIXFOLD:
        # Resolved, because a sandbox does not have the target of a link that leads out of the environment.
        return tuple(Path(str(distribution.locate_file(top_name))).resolve() for top_name in sorted(top_names))
    metadata = [Path(str(distribution.locate_file(top))) for top in top_names if top.endswith(".dist-info")]
    specs = filter(None, map(importlib.util.find_spec, _MODULES))
    return (*metadata, *(Path(path) for spec in specs for path in spec.submodule_search_locations or ()))
