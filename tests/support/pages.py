"""The pages of the documentation with their code blocks, headings and links."""

from __future__ import annotations

import re
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).parents[2]
_BLOCK = re.compile(r"^```(\w+)\n(.*?)^```$", re.MULTILINE | re.DOTALL)
_LINK = re.compile(r"\[[^\]]*\]\(([^)\s]+)\)")
_FILE_NAME = re.compile(r"# (\w+\.py)\n")


class Block(NamedTuple):
    """A fenced block of code."""

    kind: str
    """`python`; `bash` for what a test types on a running system, in the order of the page; `sh` for what needs more
    than a clone, so that a test only parses it."""
    text: str

    @property
    def file(self) -> str:
        """The name in its first line, `# app.py`, under which a reader saves it; else empty."""
        match = _FILE_NAME.match(self.text)
        return match[1] if match else ""

    @property
    def lines(self) -> list[str]:
        """Its lines, continued ones joined."""
        return self.text.replace("\\\n", " ").splitlines()


class Page:
    """One Markdown file."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.text = path.read_text()
        self.blocks = [Block(*groups) for groups in _BLOCK.findall(self.text)]

    def __str__(self) -> str:
        return str(self.path.relative_to(ROOT))

    def select_blocks(self, *headings: str) -> list[Block]:
        """The blocks in the sections with these second-level headings."""
        sections = {section.partition("\n")[0]: section for section in self.text.split("\n## ")}
        return [Block(*groups) for heading in headings for groups in _BLOCK.findall(sections[heading])]

    @property
    def prose(self) -> str:
        """The text without its blocks of code."""
        return _BLOCK.sub("", self.text)

    @property
    def links(self) -> list[str]:
        """Where it links to, other sites left out."""
        return [link for link in _LINK.findall(self.prose) if not re.match(r"https?:", link)]

    @property
    def anchors(self) -> set[str]:
        """The headings as GitHub names them in links."""
        headings = re.findall(r"^#+ (.+)$", self.prose, re.MULTILINE)
        return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}


def read_first_files() -> dict[str, str]:
    """The files of the README by name, and the quickstart's test of its function as `test_app.py`."""
    files = {block.file: block.text for block in Page(ROOT / "README.md").blocks if block.file}
    test, *_ = Page(ROOT / "docs" / "quickstart.md").select_blocks("Test it")
    imports = "from app import LimitReached, OrderPlaced, check_limit\nfrom sixfold.testing import Harness\n"
    return files | {"test_app.py": imports + test.text}


def pages() -> list[Page]:
    """Every page that a reader of the repository finds."""
    examples = sorted((ROOT / "examples").glob("*/README.md"))
    return [
        Page(path)
        for path in (
            *sorted(ROOT.glob("*.md")),
            *sorted((ROOT / "docs").rglob("*.md")),
            *examples,
            ROOT / "bench" / "README.md",
            ROOT / "functions" / "README.md",
        )
    ]
