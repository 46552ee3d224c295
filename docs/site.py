"""Builds the documentation site into `build/site` with Zensical: `python -m docs.site`, or `make site`.

The pages are written to be read in the repository. So they are first copied with the repository's layout, together with
the files that they link. The navigation has the headings and links of `docs/README.md`, and then all other pages.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

ROOT = Path(__file__).parents[1]
INDEX = Path("docs/README.md")
POLICY = "default-src 'self' 'unsafe-inline' data: blob:"
"""Content security policy of each page: the browser sends no request to another host."""
_CODE_OR_LINK = re.compile(r"^```.*?^```$|`[^`\n]*`|(!?)\[([^\]]*)\]\((?!\w+:|#)([^)#\s]+)(#[^)\s]*)?\)", re.M | re.S)
_HEADING_OR_LINK = re.compile(r"^(##+) (.+)$|\[([^\]]+)\]\(([^)#]+)", re.MULTILINE)
_IMAGES = (".png", ".jpg", ".svg", ".webp", ".gif")
_HEAD = f"""{{% extends "base.html" %}}
{{% block site_meta %}}<meta http-equiv="Content-Security-Policy" content="{POLICY}">{{{{ super() }}}}{{% endblock %}}
"""


class SiteError(Exception):
    """The site cannot be built. The message has the generator's output."""


def list_pages(root: Path) -> list[Path]:
    """All pages, as paths from `root`."""
    paths = (
        *root.glob("*.md"),
        *root.glob("docs/**/*.md"),
        *root.glob("examples/*/README.md"),
        *root.glob("bench/README.md"),
        *root.glob("functions/README.md"),
    )
    return sorted(path.relative_to(root) for path in paths)


def _read_index(root: Path) -> tuple[list[dict[str, Any]], set[Path]]:
    """The sections of the index with their subsections and pages, and the set of these pages."""
    sections: list[dict[str, Any]] = []
    section: list[dict[str, Any]] = []
    entries = section
    listed: set[Path] = set()
    for level, title, label, link in _HEADING_OR_LINK.findall((root / INDEX).read_text()):
        page = Path(os.path.normpath(INDEX.parent / link))
        if level == "##":
            section = []
            entries = section
            sections.append({title: section})
        elif level:
            entries = []
            section.append({title: entries})
        elif page not in listed:
            listed.add(page)
            entries.append({label[0].upper() + label[1:]: str(page)})
    return sections, listed


def navigation(root: Path) -> list[dict[str, Any]]:
    """The sections of the index, then the examples and the other pages that it does not link."""
    sections, listed = _read_index(root)
    others: dict[str, list[dict[str, str]]] = {"Examples": [], "Project": []}
    for page in sorted(set(list_pages(root)) - listed - {Path("README.md"), INDEX}):
        heading = re.search(r"^# (.+)$", (root / page).read_text(), re.MULTILINE)
        label = heading[1].replace("`", "") if heading else page.stem
        title = "Examples" if page.parts[0] == "examples" else "Project"
        others[title].append({label: str(page)})
    titled = [{title: entries} for title, entries in others.items()]
    return [{"Home": "README.md"}, {"All pages": str(INDEX)}, *sections, *titled]


def _copy_page(root: Path, page: Path, target: Path, pages: list[Path]) -> None:
    """Copies a page and the files that it links. Source files get the suffix `.txt`, so that browsers show them."""

    def rewrite_link(match: re.Match[str]) -> str:
        _, text, link, anchor = match.groups()
        if link is None:
            return match[0]
        path = Path(os.path.normpath(page.parent / link))
        if path in pages:
            return match[0]
        if path.parts[:1] == ("..",) or not (root / path).exists():
            raise SiteError(f"{page} links {link}, which is not in the repository")
        if (root / path).is_dir():  # a site has no listings of directories
            first = next((candidate for candidate in pages if candidate.is_relative_to(path)), None)
            return f"[{text}]({os.path.relpath(first, page.parent)}{anchor or ''})" if first else text
        (target / path).parent.mkdir(parents=True, exist_ok=True)
        if path.suffix in _IMAGES:
            shutil.copyfile(root / path, target / path)
            return match[0]
        # The byte order mark tells browsers the encoding. The generator leaves out names that start with a dot.
        text_path = Path(*(part.lstrip(".") for part in f"{path}.txt".split("/")))
        (target / text_path).parent.mkdir(parents=True, exist_ok=True)
        (target / text_path).write_text((root / path).read_text(), encoding="utf-8-sig")
        return f"[{text}]({os.path.relpath(text_path, page.parent)})"

    (target / page).parent.mkdir(parents=True, exist_ok=True)
    (target / page).write_text(_CODE_OR_LINK.sub(rewrite_link, (root / page).read_text()))


def _settings(root: Path) -> dict[str, Any]:
    palettes = (("light", "default"), ("dark", "slate"))
    return {
        "site_name": "Sixfold",
        "docs_dir": "pages",
        "use_directory_urls": False,  # so that the pages can also be opened as files
        "nav": navigation(root),
        "theme": {
            "custom_dir": "theme",
            "font": False,  # fonts would come from another host
            "features": ["content.code.copy", "navigation.footer", "search.highlight"],
            "palette": [{"media": f"(prefers-color-scheme: {name})", "scheme": scheme} for name, scheme in palettes],
        },
        "markdown_extensions": ["tables", "pymdownx.highlight", "pymdownx.superfences", {"toc": {"permalink": True}}],
    }


def build(root: Path, site: Path) -> None:
    """Builds the site of the repository `root`, and replaces the directory `site` with it. Raises SiteError."""
    with tempfile.TemporaryDirectory() as name:
        work = Path(name)
        pages = list_pages(root)
        for page in pages:
            _copy_page(root, page, work / "pages", pages)
        (work / "theme").mkdir()
        (work / "theme" / "main.html").write_text(_HEAD)
        (work / "mkdocs.yml").write_text(json.dumps(_settings(root), ensure_ascii=False))  # JSON is YAML
        command = [sys.executable, "-m", "zensical", "build", "--strict"]
        result = subprocess.run(command, cwd=work, capture_output=True, text=True, check=False)
        if result.returncode:
            raise SiteError(result.stdout + result.stderr)
        shutil.rmtree(site, ignore_errors=True)
        shutil.copytree(work / "site", site)


if __name__ == "__main__":
    try:
        build(ROOT, ROOT / "build" / "site")
    except SiteError as error:
        sys.exit(str(error))
    sys.stdout.write("Read it with: python3 -m http.server --bind 127.0.0.1 --directory build/site\n")
