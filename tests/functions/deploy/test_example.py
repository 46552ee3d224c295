"""The web service of examples/05: its own check, and its scripts."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import httpx
from tests.functions.deploy.local_system import web_service


def run(folder: Path, command: list[str], **environment: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        command, cwd=folder, env={**os.environ, **environment}, capture_output=True, text=True, timeout=60, check=False
    )


def written(folder: Path) -> Path:
    for name, text in web_service("5" * 40).items():
        path = folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        path.chmod(0o755 if name.endswith(".sh") else 0o644)
    return folder


def test_its_check_passes_and_its_scripts_may_run_twice_and_after_a_crash(tmp_path: Path) -> None:
    revision = written(tmp_path / "revision")
    checked = run(revision, [sys.executable, "check.py"])
    assert checked.returncode == 0, checked.stderr
    instance = tmp_path / "root"
    home = instance / "srv" / "web-service"
    home.mkdir(parents=True)
    for name in ("server.py", "REVISION"):
        (home / name).write_text((revision / name).read_text())

    def script(name: str) -> None:
        environment = {"INSTANCE_ROOT": str(instance), "INSTANCE_ID": "i-1", "BUNDLE_COMMIT": "5" * 40}
        done = run(revision, [f"scripts/{name}.sh"], **environment)
        assert done.returncode == 0, done.stdout + done.stderr

    state = instance / "run" / "web.json"
    script("stop")
    script("start")
    first = json.loads(state.read_text())
    script("start")
    second = json.loads(state.read_text())
    assert first["pid"] != second["pid"]
    assert not Path(f"/proc/{first['pid']}/cmdline").exists() or not Path(f"/proc/{first['pid']}/cmdline").read_bytes()
    script("validate")
    answer = httpx.get(f"{second['url']}/", trust_env=False)
    assert answer.json() == {"message": "Hello from Sixfold", "revision": "5" * 40, "instance": "i-1"}
    os.kill(second["pid"], 9)
    script("stop")
    script("stop")
    assert not state.exists()
