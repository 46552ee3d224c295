"""The parts of a repository's page: Markdown, colours, the renderer's limits, and the last commit of each file."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest
from tests.cloud.kms.local_system import run_kms
from tests.support import buses

from sixfold.dashboard.blocks import Document, Element, Source, Span, link
from sixfold_functions.git import client
from sixfold_functions.git.file_browser import last_commits, renderer, renderer_client
from sixfold_functions.git.file_browser.job import Job

ROOT = link("web", "repositories", name="web", ref="topic/one")


def create_job(text: str, path: str = "docs/guide.md", **limits: Any) -> Job:
    return Job(path=path, text=text, is_markdown=path.endswith(".md"), root=ROOT, **limits)


def convert(text: str) -> list[Element]:
    """All elements of a Markdown text, in their order."""

    def walk(content: Sequence[Element | str]) -> Iterator[Element]:
        for element in content:
            if isinstance(element, Element):
                yield element
                yield from walk(element.children)

    document = renderer.render(create_job(text))
    assert isinstance(document, Document)
    return list(walk(document.children))


@pytest.mark.parametrize(
    ("target", "expected"),
    [
        ("a%20b.md#größe", {"file": "docs/a b.md", "at": "größe"}),
        ("../src/", {"file": "src"}),
        ("/LICENSE?plain=1", {"file": "LICENSE"}),
        ("#usage", {"file": "docs/guide.md", "at": "usage"}),
        ("..", {}),
        ("../../other", None),
        ("//example.org/page", None),
        ("ftp://example.org/file", None),
        ("tel:123", None),
        ("HTTPS://example.org/", "HTTPS://example.org/"),
        ("mailto:ada@example.org", "mailto:ada@example.org"),
    ],
)
def test_a_link_stays_in_the_revision_or_has_a_safe_scheme(target: str, expected: dict[str, str] | str | None) -> None:
    elements = convert(f'[text]({target}) ![text]({target}) <img src="{target}">')[1:]
    targets = [element.link.query if element.link else element.url or None for element in elements]
    assert targets == [ROOT.query | expected if isinstance(expected, dict) else expected] * 3


def test_markdown_keeps_its_structure_and_html_only_its_text() -> None:
    text = (
        "# A `b`!\n# A b\n\n3. [x] done\n\n| n |\n|--:|\n\n```python\npass\n```\n<div>a<style>p {}</style><br>b</div>"
    )
    elements = convert(text)
    assert " ".join(element.tag for element in elements) == "h1 code h1 ol li table thead tr th pre p br"
    assert [element.anchor for element in elements if element.anchor] == ["a-b", "a-b-1"]
    by_tag = {element.tag: element for element in elements}
    assert (by_tag["ol"].start, by_tag["li"].children, by_tag["th"].align) == (3, ["☑ done"], "right")
    assert by_tag["pre"].spans[0] == Span("keyword", "pass")
    assert by_tag["p"].children == ["a", Element("br"), "b"]


@pytest.mark.parametrize("text", ["\n\nif x:\n\tpass\n\n", "a = 1\rb = 2\n"])
@pytest.mark.parametrize("path", ["a.py", "Makefile", "unknown"])
def test_colours_do_not_change_the_text(path: str, text: str) -> None:
    source = renderer.render(create_job(text, path))
    assert isinstance(source, Source)
    assert "".join(span.text for span in source.spans) == text


@pytest.mark.parametrize("interpreter", ["/bin/sh", "/usr/bin/env python3.11", "/usr/bin/env -S node --no-warnings"])
def test_a_script_without_an_extension_has_the_colours_of_its_interpreter(interpreter: str) -> None:
    source = renderer.render(create_job(f"#!{interpreter}\nif x\n", "bin/start"))
    assert isinstance(source, Source)
    assert Span("keyword", "if") in source.spans


@pytest.mark.slow
async def test_a_renderer_ends_at_its_limits(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    text = "x = 1\n" * 3000
    jobs = [create_job(text, "a.py", **limits) for limits in ({}, {"cpu_s_max": 0.001}, {"output_bytes_max": 1000})]
    async with run_kms(buses.BusLocation("embedded:", tmp_path)) as system:
        results = await asyncio.gather(*(renderer_client.render(system.process, job) for job in jobs))
        assert [result is not None for result in results] == [True, False, False]
        monkeypatch.setattr(renderer_client, "_COMMAND", ("sleep", "600"))
        monkeypatch.setattr(renderer_client, "TIMEOUT_S", 0.2)
        assert await renderer_client.render(system.process, jobs[0]) is None


def generate_history(generator: random.Random, count: int) -> bytes:
    """Input for `git fast-import`, with merges that keep either side, reverts, deletions and unordered dates."""
    lines = []
    for number in range(1, count + 1):
        date = f"{1_700_000_000 + 10 * number + generator.randrange(40)} +0000"
        lines += [f"commit refs/heads/c{number}", f"mark :{number}", f"committer A <a@example.org> {date}", "data 0"]
        earlier = range(max(1, number - 4), number)
        parents = generator.sample(earlier, min(len(earlier), generator.choice((1, 1, 2, 3))))
        lines += [f"{'merge' if index else 'from'} :{parent}" for index, parent in enumerate(parents)]
        for path in generator.sample(("a", "b", "c", "d/a", "d/b", "d/e/a"), 2):
            is_deleted = generator.random() < 0.15
            lines += [f"D {path}"] if is_deleted else [f"M 644 inline {path}", "data 1", generator.choice("xy")]
    return "\n".join([*lines, ""]).encode()


@pytest.mark.parametrize("seed", range(3))
async def test_the_last_commits_are_those_of_git_log_or_are_left_out(tmp_path: Path, seed: int) -> None:
    repositories = client.GitRepositories(tmp_path)
    await repositories.create("web")
    await repositories.run("web", "fast-import", stdin=generate_history(random.Random(seed), 40))
    omitted = 0
    with repositories.open_objects("web") as objects:
        for branch, directory in ((f"c{number}", directory) for number in range(33, 41) for directory in ("", "d")):
            start = objects.resolve(branch)
            assert start is not None
            tree = objects.entry(start.tree, directory)
            expected = {
                name: objects.git("rev-list", "-1", branch, "--", str(Path(directory, name)))[1].decode().strip()
                for name in objects.read_tree(tree.oid if tree else "")
            }
            complete = last_commits.find(objects, start, directory, expected, lambda: False)
            assert {name: commit.oid for name, commit in complete.items()} == expected
            partial = last_commits.find(objects, start, directory, expected, iter((False, False, True)).__next__)
            assert partial.items() <= complete.items()
            omitted += len(complete) - len(partial)
    assert omitted


async def test_a_name_that_is_not_utf8_has_a_last_commit(tmp_path: Path) -> None:
    repositories = client.GitRepositories(tmp_path)
    await repositories.create("web")
    history = b"commit refs/heads/main\ncommitter A <a@example.org> 1 +0000\ndata 0\nM 644 inline caf\xe9\ndata 0\n"
    await repositories.run("web", "fast-import", stdin=history)
    with repositories.open_objects("web") as objects:
        start = objects.resolve("main")
        assert start is not None
        assert last_commits.find(objects, start, "", {"caf\ufffd"}, lambda: False) == {"caf\ufffd": start}
