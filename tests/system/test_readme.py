"""The documentation as a newcomer follows it: the shell blocks of these pages, in order, in a clone of this repository."""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from tests.conftest import missing
from tests.framework.cli.commands import read_until
from tests.support import forked
from tests.support.pages import ROOT, Page
from tests.support.timeouts import HANG_TIMEOUT_S
from tests.support.waiting import eventually_sync

PAGES = [
    Page(ROOT / name)
    for name in (
        "README.md",
        "docs/operations/running.md",
        "docs/operations/monitoring.md",
        "docs/services/volume.md",
        "docs/services/git.md",
        "docs/services/pipelines.md",
        "docs/services/deployments.md",
        "docs/services/iam.md",
        "docs/services/kms.md",
        "docs/services/audit-trail.md",
        "docs/services/load-balancers.md",
        "docs/services/blue-green.md",
    )
]
RUNNING = {"sixfold run app.py": "ready", "sixfold up": "Next"}
"""Commands that run until they are stopped, and what they print when the reader continues in another terminal."""
GATEWAY = "http://127.0.0.1:6480"
EXPECTED_OUTPUT = (
    '{"customer":"ada"}',
    '"bus":"up"',
    "1000 records durable",
    "writes and reads",
    "a2 was replaced by a3",
    "volume yesterday begins with default",
    "Succeeded",
    "production",
    "denied: ",
    "plaintext: ",
    "match signed checkpoints",
    "shop was reloaded",
    "batch was deleted",
)
"""What the reader sees on the way, in this order."""


class Reader:
    """Someone with a clone, and with `sixfold` on the path."""

    def __init__(self, directory: Path) -> None:
        self.clone = directory / "clone"
        home = directory / "home"
        home.mkdir()
        inherited = {name: value for name, value in os.environ.items() if not name.startswith(("SIXFOLD_", "GIT_"))}
        self.environment = {
            **inherited,
            "PATH": f"{Path(sys.executable).parent}:{inherited['PATH']}",
            "HOME": str(home),
            "GIT_TERMINAL_PROMPT": "0",
        }
        self.started: list[subprocess.Popen[str]] = []

    def start(self, line: str) -> None:
        process = subprocess.Popen(
            line.split() + (["--port", "0"] if line == "sixfold up" else []),
            cwd=self.clone,
            env=self.environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        self.started.append(process)
        read_until(process, RUNNING[line])

    def run(self, block: str) -> str:
        system = self.clone / ".sixfold" / "system.json"
        if GATEWAY in block:  # the tests' gateway has another port
            block = block.replace(GATEWAY, json.loads(system.read_bytes())["gateway_url"])
        return forked.run_script(f"set -uo pipefail\n{block}", self.environment, self.clone)

    def wait_for_backup(self) -> None:
        """Waits for the first records in the volume's backup, as the text says."""

        def has_records() -> bool:
            return any(backup["last_lsn"] for backup in json.loads(self.run("sixfold volume list-backups --json")))

        eventually_sync(has_records, "the backup has records")


@pytest.fixture
def reader(tmp_path: Path) -> Iterator[Reader]:
    if shutil.which("git") is None or not (ROOT / ".git").exists():
        missing("the documentation is followed in a clone, and this is no working copy of git")
    reader = Reader(tmp_path)
    subprocess.run(["git", "clone", "--quiet", "--no-hardlinks", str(ROOT), str(reader.clone)], check=True)
    yield reader
    for process in reversed(reader.started):
        process.send_signal(signal.SIGINT)
        process.communicate(timeout=HANG_TIMEOUT_S)


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_a_reader_who_types_what_the_documentation_shows_sees_it_work(reader: Reader) -> None:
    """No command fails, nothing is missing between two of them, and each prints what the text says."""
    output = ""
    for block in (block for page in PAGES for block in page.blocks):
        if block.file:
            (reader.clone / block.file).write_text(block.text)
        elif block.text.strip() in RUNNING:
            reader.start(block.text.strip())
        elif block.kind == "bash" and not block.text.startswith("make "):
            if "sixfold volume verify" in block.text:
                reader.wait_for_backup()
            output += reader.run(block.text)
    assert len(reader.started) == len(RUNNING)
    at = 0
    for fragment in EXPECTED_OUTPUT:
        at = output.find(fragment, at)
        assert at >= 0, f"nothing says {fragment!r} where it should:\n{output}"
    assert reader.run("sixfold down").strip() == "the system is stopped"
