"""The command line can be guessed: it has the same words for the same things, and its help fits on one screen."""

from __future__ import annotations

import ast
import itertools
import re
from collections.abc import Iterator
from pathlib import Path

import pytest
from docs.reference import __main__ as reference
from tests.framework.cli.commands import Sixfold
from tests.support import commandline, pages

from sixfold import capability

COMMANDS = {command.name: command for command in commandline.commands()}
GROUPS = {command.path[:length] for command in COMMANDS.values() for length in range(1, len(command.path))}
FIRST_WORDS = {command.path[0] for command in COMMANDS.values()}
FIRST_WORDS_MAX = 50
SCREEN_LINES = 50
SCREEN_COLUMNS = 80
IMAGINARY_COMMAND = "sixfold search rebuild"
"""Belongs to the example of a capability that a user writes."""

NOT_COLLECTIONS = {"clock", "dlq", "generate", "pr"}
"""Groups that are neither a service nor a plural."""
VERB_SYNONYMS = {
    "list": ("ls", "types", "versions"),
    "show": ("describe", "get", "info", "inspect", "view"),
    "create": ("make", "new", "up"),
    "delete": ("destroy", "discard", "drop", "rm"),
    "resume": ("continue", "unpause"),
}
OTHER_MEANINGS = {"tables get": "reads the value of a key, beside `scan`", "up": "starts the system"}
OPTION_SYNONYMS = {
    "--no-wait": ("--wait", "--async", "--background"),
    "--from": ("--since", "--source"),
    "--limit": ("--lines", "--last"),
    "--output": ("--out",),
    "--repository": ("--repo",),
}
SHORT_OPTIONS = {"--execute": "-e", "--follow": "-f", "--limit": "-n", "--message": "-m", "--output": "-o"}
WAITING = {
    "deploy": ("create", "rollback"),
    "pipeline": ("run", "approve", "retry", "rollback", "override"),
    "releases": ("configure", "rollback", "promote"),
    "volume": ("replace",),
}
"""Besides `release`, the commands that start work which continues without them."""


def test_the_help_shows_every_first_word_on_one_screen_and_the_everyday_ones_first(sixfold: Sixfold) -> None:
    lines = sixfold.run_ok("--help").splitlines()
    assert len(lines) <= SCREEN_LINES
    assert [line for line in lines if len(line) > SCREEN_COLUMNS] == []
    names = [name for line in lines if line.startswith("  ") for name in line.split("  ")[1].split(", ")]
    assert sorted(names) == sorted(FIRST_WORDS)
    assert len(names) <= FIRST_WORDS_MAX
    assert {"init", "run", "up", "status", "logs", "publish", "tail", "dlq", "release"} <= set(names[:15])


def test_a_group_is_a_service_or_a_plural() -> None:
    services = {installed.name for installed in capability.discover()}
    assert {group[-1] for group in GROUPS if not group[-1].endswith("s")} - services == NOT_COLLECTIONS


def test_first_words_differ_by_more_than_a_plural() -> None:
    """`release` creates what `releases` manages."""
    assert {word for word in FIRST_WORDS if f"{word}s" in FIRST_WORDS} == {"release"}


def test_an_action_has_one_verb() -> None:
    synonyms = set(itertools.chain(*VERB_SYNONYMS.values()))
    names = {name for name, command in COMMANDS.items() if command.path[-1].partition("-")[0] in synonyms}
    assert names == set(OTHER_MEANINGS)


def test_a_command_that_lists_is_named_list() -> None:
    listing = [command for command in COMMANDS.values() if command.command.help.startswith("List ")]
    others = {command.name for command in listing if command.path[-1].partition("-")[0] != "list"}
    assert others == {"tables scan"}


@pytest.mark.parametrize(("verb", "opposite"), [("delete", "list"), ("remove", "add"), ("pause", "resume")])
def test_a_verb_has_its_counterpart(verb: str, opposite: str) -> None:
    expected = {" ".join((*command.path[:-1], opposite)) for command in COMMANDS.values() if command.path[-1] == verb}
    assert expected - set(COMMANDS) <= {"volume list"}  # no catalog has all volumes


def test_an_option_has_one_name() -> None:
    synonyms = set(itertools.chain(*OPTION_SYNONYMS.values()))
    for command in COMMANDS.values():
        assert not command.options & synonyms, command.name
        assert not [name for name in command.options if re.search("^--max-|-seconds$", name)], "use -max and -s"
        short_options = {name for name in command.options if re.fullmatch("-[a-z]", name)}
        assert short_options == {SHORT_OPTIONS[name] for name in command.options & {*SHORT_OPTIONS}}, command.name


def test_a_command_that_starts_work_waits_for_it_and_only_readers_follow() -> None:
    waiting = {"release", *(f"{group} {verb}" for group, verbs in WAITING.items() for verb in verbs)}
    assert {name for name, command in COMMANDS.items() if "--no-wait" in command.options} == waiting
    following = {command.path[-1] for command in COMMANDS.values() if "--follow" in command.options}
    assert following == {"logs", "read", "show", "tail"}


def test_a_variable_with_a_timeout_has_its_unit() -> None:
    assert [name for name in reference.variables() if "TIMEOUT" in name and not name.endswith("_S")] == []


def iter_texts(path: Path) -> Iterator[str]:
    """Yields the text of a file, or the strings of a module with `{}` for each value that is formatted into them."""
    if path.suffix != ".py":
        yield path.read_text()
        return
    source = path.read_text()
    if "sixfold " not in source.replace("from sixfold ", ""):
        return
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.JoinedStr):
            yield "".join(str(part.value) if isinstance(part, ast.Constant) else "{}" for part in node.values)
        elif isinstance(node, ast.Constant) and isinstance(node.value, str):
            yield node.value


def test_each_command_that_a_message_or_a_page_names_exists() -> None:
    paths = [*reference.sources(), *(page.path for page in pages.pages())]
    mentions = [
        (path, mention) for path in paths for text in iter_texts(path) for mention in commandline.find_mentions(text)
    ]
    assert len(mentions) > 1000
    unknown = {f"{path.name}: sixfold {mention}" for path, mention in mentions if commandline.find_unknown(mention)}
    assert sorted(name for name in unknown if not name.endswith(IMAGINARY_COMMAND)) == []


@pytest.mark.parametrize(
    ("mention", "word"),
    [("runs list", "runs"), ("topics describe {}", "describe"), ("--app a.py logs --since 1m", "--since")],
)
def test_an_unknown_word_of_a_mention_is_found(mention: str, word: str) -> None:
    assert commandline.find_unknown(mention) == word
