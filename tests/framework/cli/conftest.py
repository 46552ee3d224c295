"""Fixtures for tests of the command line."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from tests.framework.cli import commands


@pytest.fixture
def sixfold(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[commands.Sixfold]:
    """The command line with a new data directory, and an application next to it. What it started ends with the test."""
    monkeypatch.delitem(sys.modules, "orders", raising=False)
    monkeypatch.setattr(sys, "path", [*sys.path])
    for name in ("SIXFOLD_DATA_DIR", "SIXFOLD_BUS", "SIXFOLD_APP"):
        monkeypatch.delenv(name, raising=False)
    cli = commands.Sixfold(tmp_path / "data")
    yield cli
    cli.kill()


@pytest.fixture
def app(sixfold: commands.Sixfold) -> list[str]:
    return ["--app", str(sixfold.app)]
