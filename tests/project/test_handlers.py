"""The declarations in the capabilities' `handlers.py` are complete and true, and loading them is cheap."""

from __future__ import annotations

import fnmatch
import re
import subprocess
import sys
from pathlib import Path

import pytest
from docs.reference import handlers as handlers_page

import sixfold_functions
from sixfold.catalog import load_catalog
from sixfold_functions.mysql import topics as mysql_topics
from sixfold_functions.mysql.rows import progress
from sixfold_functions.volume import topics as volume_topics

PACKAGE = Path(sixfold_functions.__file__).parent


def test_functions_and_services_are_declared_only_in_the_handlers_of_a_capability() -> None:
    declaration = re.compile(r'^@(function|service)\(\s*name="', re.MULTILINE)
    paths = {path.relative_to(PACKAGE) for path in PACKAGE.rglob("*.py") if declaration.search(path.read_text())}
    modules = {".".join((PACKAGE.name, *path.with_suffix("").parts)) for path in paths}
    assert modules == {capability.handlers for capability in load_catalog().capabilities if capability.handlers}


def test_the_topics_that_services_declare_exist() -> None:
    catalog = load_catalog()
    database_specs = (
        *volume_topics.build_specs("mysql-shop"),
        mysql_topics.build_servers_topic("shop"),
        progress.build_checkpoint_topic("shop"),
    )
    topics = [spec.name for spec in (*catalog.topics, *database_specs)]
    patterns = {pattern for service in catalog.services.values() for pattern in (*service.reads, *service.writes)}
    assert [pattern for pattern in patterns if not fnmatch.filter(topics, pattern)] == []


@pytest.mark.parametrize(
    ("edge", "message"),
    [
        (("volume.tracker", "volume.redo", "volume.storage"), "volume.tracker does not declare that it writes"),
        (("volume.writer", "volume.redo", "volume.tracker"), "volume.tracker does not declare that it reads"),
        (("volume.writer", "volume.redo", "volume.keeper"), "there is no function or service volume.keeper"),
    ],
)
def test_a_diagram_cannot_contradict_the_declarations(edge: tuple[str, str, str], message: str) -> None:
    capabilities = load_catalog().capabilities
    handlers = {handler.name: handler for owner in capabilities for handler in handlers_page.iter_handlers(owner)}
    with pytest.raises(ValueError, match=message):
        handlers_page.render_flow(handlers_page.Flow("", "", (handlers_page.Edge(*edge),)), handlers)


def test_finding_a_service_imports_neither_other_functions_nor_its_implementation() -> None:
    program = (
        "import sys; from sixfold.catalog import load_catalog\n"
        "assert load_catalog().find_service('volume.storage')\n"
        "print(*(name for name in sys.modules if name.endswith('.handlers') or '.volume.services' in name))"
    )
    modules = subprocess.check_output([sys.executable, "-c", program], text=True).split()
    assert [name for name in modules if name.startswith(PACKAGE.name)] == ["sixfold_functions.volume.handlers"]
