"""`@command`: options, the process, escaping and exit codes."""

from __future__ import annotations

import json
from pathlib import Path
from types import SimpleNamespace

import pytest
import typer
from typer.testing import CliRunner

from sixfold.cli import base
from sixfold.cli.command import CommandFunction, Result, Verbatim, View, command, styled, table
from sixfold.errors import UsageError
from sixfold.process import Process

HOSTILE = "[red]a\x1b[2J"
ESCAPED = "[red]a\\u001b[2J"


def run(function: CommandFunction, data_dir: Path, *args: str) -> tuple[int, str, str]:
    app = typer.Typer()
    command(app, events=())(function)
    outcome = CliRunner().invoke(app, args, obj=base.Settings(data_dir), catch_exceptions=False)
    return outcome.exit_code, outcome.stdout, outcome.stderr


def test_a_command_gets_an_open_process_and_the_json_option(tmp_path: Path) -> None:
    async def count(process: Process, noun: str) -> Result:
        topics = await process.require_bus().topics()
        return Result({noun: len(topics)}, f"{len(topics)} {noun}")

    assert run(count, tmp_path, "topics") == (0, "0 topics\n", "")
    assert json.loads(run(count, tmp_path, "topics", "--json")[1]) == {"topics": 0}


def test_a_command_without_a_process_creates_no_data_directory(tmp_path: Path) -> None:
    async def locate(ctx: typer.Context) -> Result:
        return Result(None, base.get_settings(ctx).data_dir.name)

    assert run(locate, tmp_path / "data") == (0, "data\n", "")
    assert not (tmp_path / "data").exists()


@pytest.mark.parametrize(
    ("view", "expected"),
    [
        (f"{HOSTILE}\nb", f"{ESCAPED}\nb\n"),
        (styled("[bold]{}[/bold] b", HOSTILE), f"{ESCAPED} b\n"),
        (table([{"name": HOSTILE}], ["name"]), f"│ {ESCAPED} │"),
        (table([SimpleNamespace(names=[HOSTILE, "b"])], {"Names": "names"}), f"│ {ESCAPED}, b │"),
        (Verbatim(HOSTILE), HOSTILE),
    ],
)
def test_only_verbatim_text_is_not_escaped(view: View, expected: str, tmp_path: Path) -> None:
    def show() -> Result:
        return Result(None, view)

    assert expected in run(show, tmp_path)[1]


@pytest.mark.parametrize(
    ("result", "expected"),
    [
        (Result(None, "done", exit_code=1), (1, "done\n", "")),
        (Result(None, "done", error=UsageError("wrong")), (2, "done\n", "error: wrong\n")),
        (Result(None, [], exit_code=130, error=UsageError("wrong")), (130, "", "error: wrong\n")),
    ],
)
def test_a_failed_result_is_printed_before_the_exit(
    result: Result, expected: tuple[int, str, str], tmp_path: Path
) -> None:
    def fail() -> Result:
        return result

    assert run(fail, tmp_path) == expected


def test_declaring_a_command_does_not_evaluate_its_annotations() -> None:
    def show(name: str) -> Result:
        return Result(None, name)

    show.__annotations__["name"] = "Undefined"
    command(typer.Typer())(show)
