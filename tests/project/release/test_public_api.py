"""The public API does not change by accident."""

from __future__ import annotations

import json
import shutil
import sys
from pathlib import Path

import griffe
import pytest
from tests.conftest import missing
from tests.project.release import public_api
from tests.support import npm, releases

PYRIGHT_VERSION = "1.1.414"
MODULE = """
LIMIT = 3
class _Handle:
    def cancel(self): ...
class Rejected(ValueError): ...
async def start(event, key=None, *, attempts=LIMIT) -> _Handle: ...
"""


@pytest.mark.slow
def test_the_api_equals_its_record() -> None:
    recorded = json.loads(public_api.RECORD.read_bytes())
    assert public_api.describe() == recorded, "run `make docs`, and review the diff"


def describe(source: str) -> public_api.Api:
    with griffe.temporary_visited_package("sample", {"__init__.py": source}) as module:
        return public_api.describe_python({name: module[name] for name in ("start", "Rejected")})


@pytest.mark.parametrize(
    ("old", "new", "is_breaking"),
    [
        ("async def", "def", True),
        ("event,", "message,", True),
        ("key=None", "key", True),
        ("key=None", "topic=None, key=None", True),
        ("key=None, *", "*, key=None", True),
        ("event,", "event, /,", True),
        ("*,", "*, topic,", True),
        ("= 3", "= 4", True),
        ("cancel", "stop", True),
        ("ValueError", "KeyError", True),
        ("event,", "event=None,", False),
        ("*,", "*, topic=None,", False),
        ("*,", "", False),
        ("LIMIT", "ATTEMPTS_MAX", False),
        ("_Handle", "_Run", False),
        ("def cancel", "def signal(self, event): ...\n    def cancel", False),
    ],
)
def test_only_a_change_that_breaks_a_caller_is_reported(tmp_path: Path, old: str, new: str, is_breaking: bool) -> None:
    record = tmp_path / "api.json"
    record.write_text(json.dumps(describe(MODULE)))
    current = describe(MODULE.replace(old, new))
    assert bool(public_api.update_record(record, current)) == is_breaking
    assert json.loads(record.read_bytes()) == current


@pytest.mark.slow
def test_pyright_accepts_the_examples() -> None:
    if shutil.which("node") is None:
        missing("pyright needs Node.js; install the package nodejs")
    try:
        pyright = npm.package("pyright", PYRIGHT_VERSION)
    except npm.NoPackageError as error:
        missing(str(error))
    printed = releases.run("node", pyright / "index.js", "--pythonpath", sys.executable, "--outputjson", "examples")
    report = json.loads(printed)
    assert report["generalDiagnostics"] == []
    assert report["summary"]["filesAnalyzed"] > 0
