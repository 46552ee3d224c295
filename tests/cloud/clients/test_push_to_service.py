"""The page of example 07, as a reader types it: with the real git, pip, sops and systemd, and a reboot."""

from __future__ import annotations

import json
import os
import shlex
import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import httpx
import pytest
from tests.cloud.clients import peers
from tests.conftest import missing
from tests.framework.cli.commands import Sixfold
from tests.support import programs
from tests.support.brokers import free_port
from tests.support.pages import ROOT, Page
from tests.support.systemd_machine import SystemdMachine, run_machine
from tests.support.timeouts import HANG_TIMEOUT_S
from tests.support.tree import run_detached
from tests.support.waiting import eventually_sync

from sixfold.files import system_file

EXAMPLE = Path("examples/07-encrypted-configuration")
COMMANDS = [line for block in Page(ROOT / EXAMPLE / "README.md").blocks if block.kind == "bash" for line in block.lines]
PASSWORD = "correct-horse"


def test_the_page_has_at_most_eight_commands() -> None:
    assert len(COMMANDS) <= 8
    assert [command for command in COMMANDS if any(operator in command for operator in ";|&")] == []


def copy_example(clone: Path, port: int) -> None:
    """Gives the reader a clone whose service listens on `port`."""
    ignored = shutil.ignore_patterns(".git", "secrets.yaml", "__pycache__")
    example = shutil.copytree(ROOT / EXAMPLE, clone / EXAMPLE, ignore=ignored)
    for path in (example / "app/service.py", example / "scripts/validate.sh"):
        path.write_text(path.read_text().replace("8080", str(port)))
    (clone / ".venv").symlink_to(sys.prefix)


def type_command(command: str, clone: Path, machine: SystemdMachine) -> None:
    command = command.replace("http://127.0.0.1:6480", system_file.read_gateway_url(clone / ".sixfold") or "")
    if command.startswith("sudo "):
        command = f"{shlex.join(machine.prefix)} env --chdir={clone} {command.removeprefix('sudo ')}"
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("AWS_", "SIXFOLD_"))}
    environment["PATH"] = f"{clone}/.venv/bin:{machine.disk}/usr/local/bin:{os.environ['PATH']}"
    environment["HOME"] = str(clone)
    result = subprocess.run(["bash", "-c", command], cwd=clone, env=environment, capture_output=True, text=True)
    assert result.returncode == 0, f"{command}\n{result.stdout}\n{result.stderr}\n{read_log(machine)}"


def read_log(machine: SystemdMachine) -> str:
    return machine.run("cat", "/var/log/services.log").stdout


def request_data_key(port: int, password: str = PASSWORD) -> httpx.Response | None:
    try:
        url = f"http://127.0.0.1:{port}"
        return httpx.get(url, auth=("greeter", password), trust_env=False, timeout=HANG_TIMEOUT_S)
    except httpx.ConnectError:
        return None


def find_files_with(machine: SystemdMachine, *secrets: str) -> list[Path]:
    files = [path for path in machine.disk.rglob("*") if path.is_file() and not path.is_symlink()]
    return [path for path in files if any(map(path.read_bytes().__contains__, map(str.encode, secrets)))]


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_a_pushed_service_decrypts_its_secret_also_after_a_reboot(
    sops: Path, python_of: Callable[[str], str], tmp_path: Path
) -> None:
    if reason := programs.provide("curl"):
        missing(reason)
    clone = tmp_path / "clone"
    port = free_port()
    copy_example(clone, port)
    sixfold = Sixfold(clone / ".sixfold")
    with run_machine(tmp_path / "disk") as machine, run_detached(sixfold, "--only", "git,pipeline,deploy,kms"):
        shutil.copy(sops / "bin/sops", machine.disk / "usr/local/bin")
        *setup, reboot = COMMANDS
        for command in setup:
            type_command(command, clone, machine)
        before = request_data_key(port)
        rejected = request_data_key(port, "another")
        assert before is not None
        assert rejected is not None
        assert (before.status_code, rejected.status_code) == (200, 401)

        assert reboot == "sudo reboot"
        machine.power_off()
        assert request_data_key(port) is None
        machine.boot()
        after = eventually_sync(lambda: request_data_key(port), "the service responds again")
        assert after is not None
        assert after.json()["key"] == before.json()["key"]
        assert after.json()["encrypted_data_key"] != before.json()["encrypted_data_key"]
        assert machine.run("systemctl", "show", "--value", "--property=NRestarts", "greeter").stdout == "0\n"
        assert len(sixfold.json("deploy", "list")) == 1

        def run_as(user: str, script: str) -> subprocess.CompletedProcess[str]:
            load_role = "set -a; . /var/lib/sixfold-agent/role/environment"
            shell = ("env", "-i", "PATH=/usr/local/bin:/usr/bin", "sh", "-c", f"{load_role}; {script}")
            return machine.run("setpriv", f"--reuid={user}", "--regid=nogroup", "--clear-groups", *shell)

        assert run_as("greeter", "sops decrypt /srv/greeter/secrets.yaml").stdout == f"PASSWORD: {PASSWORD}\n"
        other_user = run_as("daemon", "sops decrypt /srv/greeter/secrets.yaml")
        assert (other_user.stdout, "--role-user" in other_user.stderr) == ("", True), other_user.stderr
        aws = f"{python_of(peers.AWSCLI)} -m awscli sts get-caller-identity --query Arn --output text"
        assert run_as("root", aws).stdout.endswith(":assumed-role/greeter/web-1\n")
        fetch = 'curl -s -H "Authorization: $(cat $AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE)" $AWS_CONTAINER_CREDENTIALS_FULL_URI'
        credentials = json.loads(run_as("greeter", fetch).stdout)
        operator_key = (clone / ".sixfold/credentials/bootstrap.token").read_text().strip()
        assert find_files_with(machine, PASSWORD, credentials["SecretAccessKey"], operator_key) == []
