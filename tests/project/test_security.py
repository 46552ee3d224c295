"""The files and tests that the security pages name exist."""

from __future__ import annotations

import re
from pathlib import Path

ROOT = Path(__file__).parents[2]
GUARANTEES = ROOT / "docs" / "security-guarantees.md"
PERMISSIONS = ROOT / "docs" / "security.md"
LINK = re.compile(r"\[[^\]]+\]\(([^)]+)\)")
TEST = re.compile(r"`(test_\w+)`")
NOTE = re.compile(r"[⁰¹²³⁴⁵⁶⁷⁸⁹]+")


def rows(page: Path) -> list[str]:
    """Returns the rows of the page's tables, including the headers."""
    return [line for line in page.read_text().splitlines() if line.startswith("|") and not line.startswith("|---")]


def assert_named_tests_exist(text: str, page: Path) -> None:
    """It links a file of tests, and each test that it names is defined in a file that it links."""
    files = [(page.parent / link.partition("#")[0]).read_text() for link in LINK.findall(text)]
    names = TEST.findall(text)
    assert files, text
    assert names, text
    assert [name for name in names if not any(f"def {name}(" in source for source in files)] == [], text


def test_every_guarantee_of_the_security_page_names_tests_that_exist() -> None:
    tables = re.findall(r"^\| Guarantee .*\n.*\n((?:\|.*\n)+)", GUARANTEES.read_text(), re.MULTILINE)
    guarantees = "".join(tables).splitlines()
    assert len(guarantees) > 80
    for row in guarantees:
        assert_named_tests_exist(row, GUARANTEES)


def test_every_restriction_names_tests_that_exist() -> None:
    """In the table of rights, all but `yes` and `as policies allow` has the number of a note, and each note its tests."""
    text = PERMISSIONS.read_text()
    head, *rights = ([cell.strip() for cell in row.strip("|").split("|")] for row in rows(PERMISSIONS))
    assert [f"- **{name.capitalize()}**: " in text for name in head[1:]] == [True] * 7
    used = set()
    for right, *cells in rights:
        assert len(cells) == 7, right
        for actor, cell in zip(head[1:], cells, strict=True):
            numbers = NOTE.findall(cell)
            assert numbers or re.match(r"yes\b|as policies allow$", cell), f"{right}, {actor}: {cell!r} names no test"
            used.update(numbers)
    notes = dict(re.findall(rf"^- ({NOTE.pattern}) (.*(?:\n  .*)*)", text, re.MULTILINE))
    assert set(notes) == used
    for note in notes.values():
        assert_named_tests_exist(note, PERMISSIONS)
