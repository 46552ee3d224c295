"""The structure of the source: import cycles, dependencies of capabilities, and forbidden calls."""

from __future__ import annotations

import collections
import graphlib
import re
import tomllib
from importlib import metadata
from pathlib import Path

import grimp
import pytest

from sixfold import capability

ROOT = Path(__file__).parents[2]
SOURCES = sorted(
    path
    for folder in ("events", "runtime", "functions", "tests", "bench", "examples", "docs")
    for path in (ROOT / folder).rglob("*.py")
    if "node_modules" not in path.parts
)
PACKAGES = ("sixfold", "sixfold_events", "sixfold_functions")


def test_no_module_needs_itself() -> None:
    """Imports run in one direction, between packages and inside them, those for type checkers too."""
    graph = grimp.build_graph(*PACKAGES, exclude_type_checking_imports=False, cache_dir=None)
    needs = {module: graph.find_modules_directly_imported_by(module) for module in graph.modules}
    try:
        graphlib.TopologicalSorter(needs).prepare()
    except graphlib.CycleError as error:
        pytest.fail(f"a circle of imports: {' ← '.join(error.args[1])}")


def test_a_capability_names_those_whose_clients_it_calls() -> None:
    """So `sixfold up --only NAME` starts all that NAME cannot do without."""
    graph = grimp.build_graph("sixfold_functions", cache_dir=None)
    called: dict[str, set[str]] = collections.defaultdict(set)
    for module in graph.modules:
        for imported in graph.find_modules_directly_imported_by(module):
            ours, theirs = module.split(".")[1:2], imported.split(".")[1:]
            if theirs[1:] == ["client"] and ours != theirs[:1]:
                called[ours[0]].add(theirs[0])
    called["pipeline"].remove("deploy")  # it only reads topics of `deploy`, and builds work without agents
    named = {
        each.name: set(each.needs) for each in capability.discover() if each.functions or each.routes or each.services
    }
    assert {name: needs for name, needs in named.items() if needs} == called


def test_a_test_is_left_out_by_one_function_alone() -> None:
    """`conftest.missing` fails where CI=true; any other skip would let the checks pass without a test."""
    skip = re.compile(r"\b(?:pytest|mark|unittest|self)\.(?:skip|skipif|skipTest|importorskip)\b(?!\.)|import .*\bskip")
    texts = {str(path.relative_to(ROOT)): path.read_text() for path in SOURCES if path.is_relative_to(ROOT / "tests")}
    assert [name for name, text in texts.items() for _ in skip.findall(text)] == ["tests/conftest.py"]


def test_no_pipe_is_given_to_the_event_loop() -> None:
    """uvloop 0.24 closes its descriptor twice (findings/uvloop-closes-pipes-twice.sh)."""
    ours = [path for path in SOURCES if path.relative_to(ROOT).parts[0] in ("runtime", "functions")]
    assert [path for path in ours if re.search(r"\.connect_(read|write)_pipe\(", path.read_text())] == []


def test_a_plain_install_reads_records_of_every_codec() -> None:
    """Other producers choose the codec, so what aiokafka needs for any is a dependency of ours and no extra."""
    codecs = re.compile(r"(\w+).*extra == \W(snappy|lz4|zstd)\W")
    needed = {found[1] for each in metadata.requires("aiokafka") or () if (found := codecs.match(each))}
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    assert needed
    assert needed <= {re.split(r"\W", each)[0] for each in project["dependencies"]}
