"""Finds or fetches the optional programs of the demo.

The demo runs `python -m examples.demo.programs NAME` in the background. Unlike a thread, a process can be interrupted.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Callable
from typing import NamedTuple

from sixfold.errors import SixfoldError
from sixfold_functions.shared.programs import debian


class Program(NamedTuple):
    """The result of a search for a program."""

    path: str
    environment: dict[str, str]
    """The variables that the program needs."""
    error: str = ""
    """Why the program is not available, and what to install. Empty if it is available."""


def _bubblewrap() -> debian.Programs:
    try:
        return debian.find("bwrap", ["bubblewrap"])
    except debian.PackageError as error:
        raise debian.PackageError(f"{error}; install the package bubblewrap") from error


def _haproxy() -> debian.Programs:
    from sixfold_functions.deploy.traffic import service

    return service.find_programs()


def _mariadb() -> debian.Programs:
    from sixfold_functions.mysql.engine import engine

    return engine.find_programs()


FINDERS: dict[str, Callable[[], debian.Programs]] = {"bwrap": _bubblewrap, "haproxy": _haproxy, "mariadb": _mariadb}
"""In the order in which the steps need the programs."""


def find(name: str) -> Program:
    """Finds the program `name`, one of `FINDERS`. Fetches it from Debian's packages if it is not installed."""
    try:
        programs = FINDERS[name]()
        return Program(programs.path(name), programs.environment)
    except SixfoldError as error:
        return Program("", {}, str(error))


if __name__ == "__main__":
    print(json.dumps(find(sys.argv[1])))
