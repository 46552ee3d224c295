"""The documented command of a configuration tool, with the real tool."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from tests.conftest import missing
from tests.support.pages import ROOT, Page

pytestmark = [pytest.mark.slow, pytest.mark.long, pytest.mark.timeout(900)]
SECRET = "correct-horse"


@pytest.fixture
def salt(tmp_path: Path) -> Path:
    """A virtual environment with Salt, which is too large for the development packages."""
    uv = Path(sys.executable).with_name("uv")
    directory = tmp_path / "salt"
    subprocess.run([uv, "venv", "--quiet", "--python", sys.executable, directory], check=True)
    command = [str(uv), "pip", "install", "--quiet", "--python", str(directory), "salt==3008.4"]
    installation = subprocess.run(command, check=False, capture_output=True, text=True)
    if installation.returncode:
        missing(f"Salt cannot be installed: {installation.stderr[-500:]}")
    return directory


def test_salt_does_not_print_the_secret_that_it_writes_to_a_file(salt: Path, tmp_path: Path) -> None:
    [command] = re.findall(r"\| Salt \| `(exec .+)` \|", Page(ROOT / "docs/services/configuration-tools.md").text)
    target = tmp_path / "password"
    target.write_text("old\n")
    (tmp_path / "minion").write_text(f"root_dir: {tmp_path}\nenable_fqdns_grains: false\n")
    (tmp_path / "states").mkdir()
    (tmp_path / "states/top.sls").write_text("base: {'*': [web]}")
    (tmp_path / "states/web.sls").write_text(f"{target}:\n  file.managed:\n    - contents: {SECRET}\n")
    environment = {"PATH": f"{salt / 'bin'}:{os.defpath}", "SALT_CONFIG_DIR": str(tmp_path)}
    result = subprocess.run(
        ["sh", "-c", command], cwd=tmp_path, env=environment, check=True, capture_output=True, text=True
    )
    assert target.read_text() == f"{SECRET}\n"
    assert SECRET not in result.stdout + result.stderr
