"""Programs and scripts that were written for a release work with this commit."""

from __future__ import annotations

import json
import shutil
import sys

import griffe
import pytest
from tests.conftest import missing
from tests.release import public_api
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
def test_the_api_of_each_release_still_exists() -> None:
    current = public_api.describe()
    records = {path.stem: json.loads(path.read_bytes()) for path in public_api.RECORDS.glob("*.json")}
    assert "0.1.0" in records
    for version, recorded in records.items():
        assert public_api.find_breaking_changes(recorded, current) == [], f"programs for {version} need these"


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
def test_only_a_change_that_breaks_a_caller_is_reported(old: str, new: str, is_breaking: bool) -> None:
    changes = public_api.find_breaking_changes(describe(MODULE), describe(MODULE.replace(old, new)))
    assert bool(changes) == is_breaking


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
