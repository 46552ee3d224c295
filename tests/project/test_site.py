"""The documentation site: it has every page, no link is broken, and no page loads anything from another host."""

from __future__ import annotations

import html.parser
import json
import re
import urllib.parse
from pathlib import Path

import pytest
from docs import site
from tests.support import pages


class Html(html.parser.HTMLParser):
    """What a built page loads, and the policy that comes before all of it."""

    def __init__(self, path: Path) -> None:
        super().__init__()
        self.loads: set[str] = set()
        self.policy = ""
        self.feed(path.read_text())

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        attributes = {name: value or "" for name, value in attrs}
        if tag != "a":
            self.loads.update(attributes[name] for name in ("href", "src") if name in attributes)
        if attributes.get("http-equiv") == "Content-Security-Policy" and not self.loads:
            self.policy = attributes["content"]


def test_the_navigation_has_a_short_path_then_the_two_parts_and_each_page_once() -> None:
    navigation = site.navigation(pages.ROOT)
    sections = {title: entries for section in navigation for title, entries in section.items()}
    assert list(sections)[2:5] == ["Start here", "Framework", "Cloud"]
    assert 0 < len(sections["Start here"]) <= 12
    linked = re.findall(r'"([^" ]+\.md)"', json.dumps(navigation))
    assert sorted(linked) == sorted(str(page) for page in pages.pages())


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_the_site_has_every_page_and_needs_no_other_host(tmp_path: Path) -> None:
    """A broken link fails the build."""
    site.build(pages.ROOT, tmp_path / "site")
    for page in pages.pages():
        built = Html((tmp_path / "site" / re.sub(r"README\.md$", "index.md", str(page))).with_suffix(".html"))
        assert built.policy == site.POLICY, page
        assert [address for address in built.loads if any(urllib.parse.urlsplit(address)[:2])] == [], page
