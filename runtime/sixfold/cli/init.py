"""`sixfold init`: creates a new project."""

from __future__ import annotations

import importlib.util
import shlex
from pathlib import Path
from typing import Annotated

import typer

from sixfold.cli.command import Result, command
from sixfold.generate import project


@command()
def init(
    directory: Annotated[
        Path, typer.Argument(metavar="NAME", help="Name of the project and its directory, or a path that ends with it.")
    ],
) -> Result:
    """Create a project: an application, its tests, pyproject.toml, a Containerfile and manifests for Kubernetes.

    Never overwrites a file. The project gets a wheel of this installation of Sixfold, from which pip and the
    Containerfile install it.

    Example:  sixfold init shop
    """
    new_project = project.create(directory)
    commands = _list_next_commands(directory, new_project.app)
    data = {**new_project._asdict(), "directory": str(new_project.directory), "next": commands}
    lines = [
        f"Created the project {new_project.name} in {new_project.directory}:",
        *(f"  {path}" for path in new_project.files),
        "",
        "Test and run it:",
        *(f"  {line}" for line in commands),
    ]
    return Result(data, "\n".join(lines))


def _list_next_commands(directory: Path, app: str) -> list[str]:
    commands = [] if directory == Path() else [f"cd {shlex.quote(str(directory))}"]
    if importlib.util.find_spec("pytest") is None:
        commands += ["python3 -m venv .venv", "source .venv/bin/activate", "pip install --editable '.[test]'"]
    return [
        *commands,
        "pytest",
        f"export SIXFOLD_APP={app}",
        "sixfold run --detach",
        """sixfold publish order.placed --data '{"customer": "ada", "amount_cents": 40000}' --count 3""",
        "sixfold tail limit.reached --follow --count 1",
        "sixfold down",
    ]
