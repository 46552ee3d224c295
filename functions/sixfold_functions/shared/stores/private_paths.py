"""The one list of what a command leaves out when it ships a user's directory: secrets, and the state of local tools."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path

from sixfold.supervisor import formats

_NAMES_MAX = 20
_CLUTTER = re.compile(r"\.(git|hg|DS_Store|\w+_cache)|__pycache__")
_PRIVATE = re.compile(r"\.(sixfold|env|env\..*|envrc|tox|nox|hypothesis|terraform)")
_TEMPLATE = re.compile(r"\.env\.(.*\.)?(example|sample|template|dist)")
_ENVIRONMENT_MARKERS = ("pyvenv.cfg", "conda-meta")


def is_clutter(name: str) -> bool:
    """Returns whether `name` is one of Git's own files or a cache. These are left out without a message."""
    return bool(_CLUTTER.fullmatch(name))


def is_private(path: Path) -> bool:
    """Returns whether `path` is a file such as `.env`, a virtual environment, or a data directory of Sixfold."""
    if _PRIVATE.fullmatch(path.name) and not _TEMPLATE.fullmatch(path.name):
        return True
    if not path.is_dir():
        return False
    is_data_dir = (path / formats.FILE).exists() and (path / "run").is_dir()
    return is_data_dir or any((path / marker).exists() for marker in _ENVIRONMENT_MARKERS)


def find(directory: Path, data_dir: Path | None, kept: Collection[str] = ()) -> Iterator[str]:
    """Yields the relative paths of what is private or clutter in `directory`, unless they are in `kept`."""
    directory = directory.resolve()
    data_dir = data_dir and data_dir.resolve()
    for parent, directories, files in directory.walk():
        directories.sort()
        for name in sorted([*directories, *files]):
            path = parent / name
            relative_path = path.relative_to(directory).as_posix()
            if (is_clutter(name) or is_private(path) or path == data_dir) and relative_path not in kept:
                yield relative_path
                if name in directories:
                    directories.remove(name)


def summarize(paths: Sequence[str]) -> tuple[str, ...]:
    """Returns the first of `paths` that are no clutter, and a count of the others."""
    names = [path for path in paths if not is_clutter(Path(path).name)]
    if len(names) > _NAMES_MAX:
        names[_NAMES_MAX:] = [f"and {len(names) - _NAMES_MAX} more"]
    return tuple(names)


def report(names: Sequence[str]) -> None:
    """Prints the result of `summarize` to standard error."""
    from sixfold.cli import output  # the services pack files too, and need no terminal

    if names:
        text = output.escape_control(f"Left out: {', '.join(names)}")
        output.errors.print(text, markup=False, highlight=False, soft_wrap=True)
