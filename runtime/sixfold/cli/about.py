"""`sixfold help` and `sixfold version`: the options `--help` and `--version` as commands."""

from __future__ import annotations

import importlib.metadata
import json
from typing import Annotated

import typer


def show_help(
    ctx: typer.Context,
    command: Annotated[list[str] | None, typer.Argument(help="A command, for example: dlq redrive.")] = None,
) -> None:
    """Show the help of a command, or list all commands.

    Example:  sixfold help dlq redrive
    """
    root = ctx.find_root()
    root.command.main([*(command or ()), "--help"], prog_name=root.info_name)


def show_version(as_json: Annotated[bool, typer.Option("--json", help="Print JSON for machines.")] = False) -> None:
    """Print the version of Sixfold.

    Example:  sixfold version
    """
    version = importlib.metadata.version("sixfold")
    typer.echo(json.dumps({"version": version}) if as_json else f"sixfold {version}")
