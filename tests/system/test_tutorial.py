"""The tutorial as a newcomer follows it: with the installed wheel, in an empty directory, in one shell."""

from __future__ import annotations

import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
from tests.support import releases
from tests.support.pages import ROOT, Page

EXPECTED_OUTPUT = (
    "faults: 0",
    "the test passed",
    "Sixfold is up",
    "8 seats are held for ada",
    "rejected; 2 seats are free",
    '{"concert":"jazz","order":"ada","seats":8}',
    "FileNotFoundError",
    "Ticket: 8 seats for jazz",
    "Sixfold is up",
    "rejected; 2 seats are free",
    "2 seats are held for carol",
    "office",
    "version 2 of box-office is live",
    "version 1 of box-office is live again",
    "rejected; 0 seats are free",
    "the system is stopped",
)
"""What the reader sees on the way, in this order."""
GATEWAY = """"$(python -c "import json; print(json.load(open('.sixfold/gateway.json'))['url'])")\""""


@pytest.mark.slow
@pytest.mark.core
@pytest.mark.needs("curl")
@pytest.mark.timeout(600)
def test_a_reader_with_the_wheel_ends_the_tutorial_with_a_working_application(tmp_path: Path) -> None:
    """Only the port differs from the page, and the environment has only what the page has installed."""
    directory = tmp_path / "box-office"
    directory.mkdir()
    packages = releases.install_with(
        releases.build_wheel(ROOT, tmp_path / "dist"), directory / ".venv", releases.requirements("gateway")
    )
    services = tmp_path / "services"
    services.mkdir()
    releases.link_packages(services, [text for text in releases.requirements("services") if "sixfold" not in text])
    script = ["source .venv/bin/activate"]
    for block in Page(ROOT / "docs" / "tutorial.md").blocks:
        if block.file:
            script.append(f"cat > {block.file} <<'END'\n{block.text}END")
        elif "sixfold[services]" in block.text:
            script.append(shlex.join(["cp", "--archive", "--remove-destination", f"{services}/.", str(packages)]))
        elif block.kind == "bash":
            text = re.sub(r"^sixfold (up|doctor)", r"\g<0> --port 0", block.text, flags=re.MULTILINE)
            script.append(text.replace("http://127.0.0.1:6480", GATEWAY))
    try:
        output = releases.run("bash", "-euo", "pipefail", "-c", "\n".join(script), cwd=directory)
    finally:
        subprocess.run([sys.executable, "-m", "sixfold", "down"], cwd=directory, capture_output=True, check=False)
    at = 0
    for fragment in EXPECTED_OUTPUT:
        at = output.find(fragment, at)
        assert at >= 0, f"nothing says {fragment!r} where it should:\n{output}"
        at += len(fragment)
