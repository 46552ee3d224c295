"""The commands of the command line as data."""

from __future__ import annotations

import functools
import re
import shlex
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import typer.main

from sixfold.cli.main import app


class Command(NamedTuple):
    """A command or a group of commands."""

    path: tuple[str, ...]
    """For example ("git", "create")."""
    command: Any

    @property
    def name(self) -> str:
        return " ".join(self.path)

    @property
    def options(self) -> set[str]:
        return {name for parameter in self.command.params for name in (*parameter.opts, *parameter.secondary_opts)}


@functools.cache
def root() -> Any:
    """The command line with its global options."""
    return typer.main.get_command(app)


def commands() -> list[Command]:
    """All commands, including those of capabilities."""
    return [command for command in _walk(root(), ()) if not _is_group(command.command)]


def _is_group(command: Any) -> bool:
    return hasattr(command, "list_commands")


def _walk(command: Any, path: tuple[str, ...], parent: Any = None) -> Iterator[Command]:
    yield Command(path, command)
    if not _is_group(command):
        return
    context = command.make_context("sixfold", ["--help"], parent=parent, resilient_parsing=True)
    for name in command.list_commands(context):
        yield from _walk(command.get_command(context, name), (*path, name), context)


def extract_commands(text: str) -> list[str]:
    """The `sixfold …` commands in a shell line, without redirections and comments."""
    parts = re.split(r" \| | && ", text.partition(" #")[0])
    cut = [re.split(r" [<>] ", part)[0].strip() for part in parts]
    return [part for part in cut if part.startswith("sixfold ")]


def check(args: Sequence[str]) -> None:
    """Parse the words after `sixfold` without running anything. Raises UsageError of click."""
    command: Any = root()
    context = command.make_context("sixfold", list(args))
    while hasattr(command, "resolve_command"):
        rest = [*context._protected_args, *context.args]
        if not rest and command.invoke_without_command:
            return
        if not rest:
            raise AssertionError(f"{command.name} needs a command")
        name, command, rest = command.resolve_command(context, rest)
        context = command.make_context(name, rest, parent=context)


def check_line(line: str) -> None:
    """Like `check`, for a complete line."""
    check(shlex.split(line)[1:])


def find_mentions(text: str) -> list[str]:
    """What follows `sixfold` in each code span of `text`, and in each hint such as "start it: sixfold up"."""
    spans = re.findall(r"`sixfold\s([^`]+)`", text)
    hints = re.findall(r"(?:: +|· )sixfold ([^`\n;,()·]+)", text)
    return [re.split(r" \| | && |\. |  | or | sixfold ", " ".join(mention.split()))[0] for mention in (*spans, *hints)]


@functools.cache
def _index() -> dict[tuple[str, ...], Command]:
    return {command.path: command for command in _walk(root(), ())}


def find_unknown(mention: str) -> str:
    """The first command or option in `mention` that does not exist; empty if all do. Arguments may be missing."""
    command = _index()[()]
    words = iter(word.rstrip(".") for word in mention.split())
    for word in words:
        option = word.partition("=")[0]
        if word in ("--app", "--bus", "--data-dir"):
            next(words, None)
        elif re.fullmatch(r"--[a-z-]+", option):
            passes_options_on = command.command.context_settings.get("ignore_unknown_options")
            if option not in {*command.options, "--help"} and not passes_options_on:
                return option
        elif _is_group(command.command):
            if not re.fullmatch(r"[a-z][a-z-]*", word):
                break  # a placeholder
            if (*command.path, word) not in _index():
                return word
            command = _index()[(*command.path, word)]
    return ""
