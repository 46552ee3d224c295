"""Identifiers use the field's standard terms, and say what they hold."""

from __future__ import annotations

import ast
import functools
import re
from collections.abc import Iterator

import pytest
from tests.project.test_structure import ROOT, SOURCES

REJECTED_WORDS = {
    "afresh anew": "again, reset, recreate",
    "answer answered answering answers": "response over HTTP and sockets, reply on topics",
    "ask asked asking asks": "request",
    "began begun": "started",
    "catalogue": "catalog",
    "flaw flaws": "vulnerability",
    "folder folders": "directory",
    "hear heard hears": "receive, on_…",
    "lane lanes": "queue, partition key",
    "mend mended mender mends": "fix, repair",
    "nobody somebody whoever": "the actor: user, caller, process",
    "patience": "timeout",
    "refusal refusals refused": "rejection, rejected",
    "said told": "message, reported",
    "settle settled settler settles settling unsettled": "commit",
    "stranger strangers": "unauthenticated client",
}
STANDARD_TERMS = {word: term for words, term in REJECTED_WORDS.items() for word in words.split()}
VAGUE_NAME = re.compile(r"found|each|made|kept|held|known|given|wanted|taken|seen|got|look_m?s|again_s")
"""Rejected as a whole name. They are fine as a part, as in `not_found_error`."""
EXTERNAL_NAMES = frozenset(
    {
        "get_folder",  # CodeCommit's operation
        "lanes",  # Argon2's parameter
    }
)


def defined_names(tree: ast.AST) -> Iterator[tuple[str, int]]:
    """Yields the name and line of each class, function, parameter, variable and attribute that `tree` defines."""
    for node in ast.walk(tree):
        match node:
            case (
                ast.FunctionDef(name=name)
                | ast.AsyncFunctionDef(name=name)
                | ast.ClassDef(name=name)
                | ast.ExceptHandler(name=str(name))
                | ast.MatchAs(name=str(name))
                | ast.arg(arg=name)
                | ast.alias(asname=str(name))
                | ast.Name(id=name, ctx=ast.Store())
                | ast.Attribute(attr=name, ctx=ast.Store())
            ):
                yield name, node.lineno


@functools.cache
def objection(name: str) -> str:
    """Returns what is wrong with `name`; empty if nothing is."""
    if name in EXTERNAL_NAMES:
        return ""
    if VAGUE_NAME.fullmatch(name.strip("_").lower()):
        return "name it after what it holds"
    for word in re.findall(r"[A-Z]+(?![a-z])|[A-Z]?[a-z]+", name):
        if term := STANDARD_TERMS.get(word.lower()):
            return f"instead of {word!r}, use: {term}"
    return ""


@pytest.mark.parametrize(
    "source",
    [
        "for each in records: pass",
        "if found := lookup(): pass",
        "def commit(settler): pass",
        "async def _mend(): pass",
        "class NoAnswerError: pass",
        "self._lanes = {}",
        "LOOK_S = 1.0",
    ],
)
def test_old_words_are_detected(source: str) -> None:
    assert any(objection(name) for name, _ in defined_names(ast.parse(source)))


def test_identifiers_use_standard_terms() -> None:
    problems = []
    for path in SOURCES:
        for name, line in [(path.stem, 1), *defined_names(ast.parse(path.read_text()))]:
            if problem := objection(name):
                problems.append(f"{path.relative_to(ROOT)}:{line}: {name}: {problem}")
    assert not problems, "\n".join(problems)
