"""The guide to releases, as a reader follows it in one shell."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest
from tests.support import releases
from tests.support.pages import ROOT, Page

EXPECTED_OUTPUT = (
    "version 1 of shop is live",
    '{"customer":"ada"}',
    "nothing was released",
    "version 2 of shop runs as a canary",
    "version 2 of shop is live",
    "version 1 of shop is live again",
    "version 3 of shop is live",
    "Deleted shop",
)


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.timeout(600)
def test_the_commands_of_the_guide_do_what_it_says(tmp_path: Path) -> None:
    blocks = Page(ROOT / "docs" / "guides" / "releases.md").blocks
    script = "".join(block.text for block in blocks if block.kind == "bash").replace(
        "sixfold up", "sixfold up --port 0"
    )
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    try:
        output = releases.run("bash", "-euc", script, cwd=tmp_path, PATH=path)
    finally:
        subprocess.run(
            [sys.executable, "-m", "sixfold", "down"], cwd=tmp_path / "shop", capture_output=True, check=False
        )
    for fragment in EXPECTED_OUTPUT:
        assert fragment in output
        output = output.partition(fragment)[2]
