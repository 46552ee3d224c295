"""Documentation that can be wrong is tested: commands, Python, links, tables, reference pages, samples, schemas."""

from __future__ import annotations

import asyncio
import functools
import importlib
import inspect
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from docs.reference import __main__ as reference
from tests.support import commandline, pages
from tests.support.pages import ROOT, Page

from sixfold import capability
from sixfold.catalog import SCHEMAS, load_catalog, load_events
from sixfold.operations.replay.samples import build_sample
from sixfold_events import Event
from sixfold_events.formats import avro, compatibility, json_format
from sixfold_functions.deploy.revision import appspec

CLASSES = sorted(load_catalog().registry.classes.values(), key=lambda cls: cls.__event__.type)
PAGES = pages.pages()
README = Page(ROOT / "README.md")
FRAMEWORK = Page(ROOT / "docs" / "internals" / "framework.md")
VARIABLE_NAME = re.compile(r"(SIXFOLD_[A-Z0-9_]*[A-Z0-9])(?![A-Z0-9_])")


def join_python_blocks(page: Page) -> dict[str, str]:
    files: dict[str, str] = {}
    for block in page.blocks:
        if block.kind == "python":
            name = block.file or "page_example.py"
            files[name] = f"{files.get(name, '')}\n\n{block.text}"
    return files


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_mypy_accepts_the_python_of_the_guides(tmp_path: Path) -> None:
    """One run checks all guides, each as a package. It takes Sixfold's types from the cache of `make types`."""
    for page in (page for page in PAGES if page.path.parent.name == "guides"):
        files = join_python_blocks(page)
        package = tmp_path / "guides" / page.path.stem.replace("-", "_")
        package.mkdir(parents=True)
        siblings = "|".join(name.removesuffix(".py") for name in files)
        for name, text in files.items():
            (package / name).write_text(re.sub(rf"(?m)^from ({siblings}) import", r"from .\1 import", text))
    command = [sys.executable, "-m", "mypy", "--package", "guides"]
    environment = os.environ | {"MYPYPATH": str(tmp_path)}
    result = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr


@pytest.mark.parametrize(
    "page", [page for page in PAGES if any(block.kind == "python" for block in page.blocks)], ids=str
)
async def test_the_python_of_a_page_works(page: Page, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """As a reader saves it: blocks that name a file in that file, all others in one. It is imported, and its tests pass."""
    files = join_python_blocks(page)
    for name, text in files.items():
        (tmp_path / name).write_text(text)
    monkeypatch.syspath_prepend(tmp_path)
    names = [name.removesuffix(".py") for name in files]
    for name in names:  # an example of the same name that another test imported
        monkeypatch.delitem(sys.modules, name, raising=False)
    try:
        for name in names:
            for key, test in list(vars(importlib.import_module(name)).items()):
                if key.startswith("test_"):
                    await (test() if inspect.iscoroutinefunction(test) else asyncio.to_thread(test))
    finally:
        for name in names:
            sys.modules.pop(name, None)


@pytest.mark.parametrize("page", PAGES, ids=str)
def test_the_commands_of_a_page_exist_with_their_options(page: Page) -> None:
    """The command line accepts each line that is shown, every part of a pipe."""
    for line in (line for block in page.blocks if block.kind in ("bash", "sh") for line in block.lines):
        for command in commandline.extract_commands(line):
            commandline.check_line(command)


@functools.cache
def read_anchors(path: Path) -> set[str]:
    return Page(path).anchors


@pytest.mark.parametrize("page", PAGES, ids=str)
def test_a_pages_links_lead_somewhere(page: Page) -> None:
    """Files exist, and so do the headings that a link names."""
    broken = []
    for link in page.links:
        path, _, anchor = link.partition("#")
        target = (page.path.parent / path).resolve() if path else page.path
        if not target.exists() or (anchor and anchor not in read_anchors(target)):
            broken.append(link)
    assert broken == []


@pytest.mark.parametrize("name", reference.PAGES)
def test_a_reference_page_matches_the_code(name: str) -> None:
    """`make docs` writes them."""
    written = (reference.DIRECTORY / name).read_text()
    assert written == reference.PAGES[name]() + "\n", "run make docs"


def test_every_variable_that_the_code_names_is_on_the_page_of_variables() -> None:
    """Those that it reads, and those that a message or a docstring mentions."""
    variable_names = {name for path in reference.sources() for name in VARIABLE_NAME.findall(path.read_text())}
    assert variable_names - set(reference.variables()) == set()


def test_the_readme_has_the_two_commands_on_its_first_screen() -> None:
    """A picture and the two commands come first, then a function."""
    first_screen = "\n".join(README.text.splitlines()[:30])
    assert all(text in first_screen for text in ("](docs/images/", "\nmake demo", "\nmake test"))
    assert "@function(" in next(block.text for block in README.blocks if block.kind == "python")


def test_the_workflow_of_the_readme_is_one_that_a_test_runs() -> None:
    [workflow] = README.select_blocks("A workflow")
    assert any(workflow.text in block.text for block in Page(ROOT / "docs/coming-from/temporal.md").blocks)


def test_each_test_that_the_readme_links_proves_a_guarantee() -> None:
    """CI runs the tests of that page."""
    proofs = Page(ROOT / "docs/internals/tests.md").links
    tests = [link for link in README.links if link.startswith("tests/")]
    assert tests
    assert [test for test in tests if f"../../{test}" not in proofs] == []


def test_the_readme_has_the_mean_and_the_worst_case_of_the_full_benchmark() -> None:
    table = re.findall(r"^\|.*", (ROOT / "docs" / "benchmarks.md").read_text(), re.MULTILINE)
    rows = [[cell.strip(" *") for cell in line.split("|")[1:-1]] for line in table]
    ratios = next(row for row in rows if row[0] == "ratio")
    mean = ratios[rows[0].index("geometric mean")]
    lowest = min(ratios[1:], key=float)
    text = " ".join(README.text.split())
    assert f"{mean} times as many typed events" in text
    assert f"where the ratio is {lowest}" in text


def test_every_page_is_listed_in_the_index() -> None:
    """A page that no list names is found by nobody."""
    directory = ROOT / "docs"
    listed = {(directory / link).resolve() for link in Page(directory / "README.md").links}
    assert [str(page) for page in PAGES if page.path.is_relative_to(directory) and page.path not in listed] == [
        "docs/README.md"
    ]


def test_limits_and_exceptions_are_the_last_section_of_a_guide() -> None:
    """The normal case comes first, and the heading is the same on every page."""
    for page in PAGES:
        headings = re.findall(r"^## (.+)$", page.prose, re.MULTILINE)
        if page.path.parent.name in ("guides", "operations", "services"):
            assert headings[-1:] == ["Limits and exceptions"], page


@pytest.mark.parametrize(("page", "rows_min"), [(FRAMEWORK, 40), (Page(ROOT / "docs/internals/volume.md"), 7)], ids=str)
def test_a_map_names_code_that_exists(page: Page, rows_min: int) -> None:
    """Each row with a link to a module names functions, classes or constants of that module."""
    rows = re.findall(r"\]\(([^)]+\.py)\) ((?:`[\w.]+`(?:, )?)+)", page.text)
    assert len(rows) > rows_min
    for link, names in rows:
        text = (page.path.parent / link).read_text()
        for name in re.findall(r"\w+", names):
            assert re.search(rf"^{name}\b|\b(?:class|def) {name}\b", text, re.MULTILINE), f"{link} has no {name}"


def test_the_appspecs_in_the_documentation_are_valid() -> None:
    """An agent would accept them."""
    blocks = Page(ROOT / "docs/services/deployments.md").blocks
    for block in blocks:
        assert block.kind != "yaml" or appspec.parse(block.text.encode()).hooks


@pytest.mark.parametrize("cls", CLASSES, ids=lambda cls: str(cls.__event__.type))
def test_every_event_type_has_a_sample_that_fits_its_schema(cls: type[Event]) -> None:
    """Kept or generated, it decodes into the class, and goes through Avro unchanged."""
    event = json_format.convert(cls, build_sample(cls))
    assert avro.codec(cls).decode(avro.codec(cls).encode(event)) == event


def test_every_event_type_is_frozen_and_compatible() -> None:
    """What `sixfold schemas check` finds, CI finds."""
    problems = compatibility.check(SCHEMAS, CLASSES)
    assert not problems, "\n".join(f"{problem.path.relative_to(ROOT)}: {problem.message}" for problem in problems)


@pytest.mark.parametrize(
    "installed_capability", capability.discover(), ids=lambda installed_capability: str(installed_capability.name)
)
def test_everything_that_a_capability_names_exists(installed_capability: capability.Capability) -> None:
    """Nothing is imported before it is used, so a wrong name would show late."""
    references = re.findall(r"'(sixfold[\w.]*:\w+)'", repr(installed_capability))
    preloaded = [module for service in capability.load_services(installed_capability) for module in service.preload]
    assert references
    for name in (*references, *preloaded):
        assert capability.resolve(name) is not None
    load_events(installed_capability)
