"""Every command of the command line, those of all capabilities: machines can read it, and its help is true."""

from __future__ import annotations

import re

import pytest
from tests.support import commandline

from sixfold.cli.command import Command

COMMANDS = commandline.commands()
WITHOUT_JSON = {
    "completion": "prints a shell script",
    "mysql shell": "becomes MariaDB's own client",
    "generate function": "prints Python",
    "run": "runs until it is stopped, and prints a log",
}
STREAMING = {
    "audit tail",
    "deploy show",
    "dlq list",
    "logs",
    "pipeline logs",
    "publish",
    "tail",
    "top",
    "up",
    "volume read",
    "volume serve",
}
"""Commands that print while they run."""
OWN_OUTPUT = {
    "generate asyncapi": "its --json selects the format of the document",
    "dashboard": "prints the link before it opens the browser",
    "pr diff": "prints the bytes of a patch",
}


def test_a_command_that_prints_one_result_is_declared_with_the_decorator() -> None:
    def is_decorated(command: commandline.Command) -> bool:
        return isinstance(command.command.callback.__wrapped__, Command)  # Typer wraps each callback

    assert {command.name for command in COMMANDS if not is_decorated(command)} == {
        *STREAMING,
        *OWN_OUTPUT,
        *WITHOUT_JSON,
    }


def test_every_command_that_prints_data_has_json_for_machines() -> None:
    assert {command.name for command in COMMANDS if "--json" not in command.options} == set(WITHOUT_JSON)


@pytest.mark.parametrize("command", COMMANDS, ids=lambda command: str(command.name))
def test_a_commands_help_shows_an_example_of_itself_that_works(command: commandline.Command) -> None:
    """It is a line that the command line takes, with options that there are."""
    _, marker, example = (command.command.help or "").partition("Example:")
    assert marker, f"sixfold {command.name} --help shows no Example:"
    example_text = re.sub(r"\[/?bold\]", "", example)
    lines = [
        line for text in re.split(r"\s{2,}|, or[^:]*: ", example_text) for line in commandline.extract_commands(text)
    ]
    assert any(command.name in line for line in lines), (
        f"sixfold {command.name} --help shows no example of it: {example}"
    )
    for line in lines:
        commandline.check_line(line)
