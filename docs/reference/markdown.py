"""Markdown for the generated pages."""

from __future__ import annotations

from collections.abc import Iterable

HEAD = "<!-- Written by `make docs` from the code. Change the code, not this page. -->"


def table(head: Iterable[str], rows: Iterable[Iterable[str]]) -> str:
    """A Markdown table; cells may hold `|` and line ends."""
    names = list(head)
    lines = [names, ["---"] * len(names), *([_cell(cell) for cell in row] for row in rows)]
    return "\n".join(f"| {' | '.join(line)} |".replace("  |", " |") for line in lines)


def _cell(text: str) -> str:
    return " ".join(text.split()).replace("|", r"\|")


def code_list(names: Iterable[str]) -> str:
    """Formats each name as code, and separates them with commas."""
    return ", ".join(f"`{name}`" for name in names)
