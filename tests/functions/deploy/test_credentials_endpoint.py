"""Instances have roles: scripts of a deployment find credentials as AWS's SDKs do, and nobody else does."""

from __future__ import annotations

import asyncio
import contextlib
import datetime
import json
import os
import re
import shutil
import stat
import subprocess
import sys
import tempfile
from collections.abc import AsyncIterator, Iterator, Mapping
from pathlib import Path
from typing import Any

import httpx
import pytest
import pytest_asyncio
from tests.conftest import missing
from tests.functions.deploy.local_system import System, hooks, run_deploy, write_files
from tests.runtime.cli.commands import Sixfold
from tests.support.pages import ROOT
from tests.support.records import read_all
from tests.support.shifted_clock import ShiftedClock
from tests.support.timeouts import HANG_TIMEOUT_S
from tests.support.waiting import eventually

from sixfold import credentials as tokens
from sixfold_functions.deploy import registration
from sixfold_functions.deploy.agent import credentials_endpoint, hook_script
from sixfold_functions.deploy.agent.gateway_client import Connection
from sixfold_functions.deploy.agent.settings import Settings
from sixfold_functions.deploy.agent.state_directory import StateDirectory
from sixfold_functions.iam.capability import capability as identity
from sixfold_functions.kms.audit import entries
from sixfold_functions.kms.capability import capability as kms

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="module")]  # one system for all
EXAMPLE = ROOT / "examples" / "07-encrypted-configuration"
PASSWORD = "correct horse"


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def system(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[System]:
    """A system with keys and roles; the example's role is made, and i-1 has it."""
    with pytest.MonkeyPatch.context() as patch:
        # The scripts' python3 is the one that has boto3.
        patch.setenv("PATH", f"{Path(sys.executable).parent}:{os.environ['PATH']}")
        async with run_deploy(tmp_path_factory.mktemp("roles") / ".sixfold", identity, kms) as system:
            await system.start_agent("i-1", local=True)
            yield system


async def sixfold(system: System, *lines: str) -> None:
    for line in lines:
        await asyncio.to_thread(Sixfold(system.data_dir).run_ok, *line.split())


async def wait_for_audit_record(system: System, name: str, caller: str, error: str = "") -> dict[str, Any]:
    """The newest record of a call that `caller` made."""

    async def poll() -> dict[str, Any] | None:
        bus_records = await read_all(system.process.require_bus(), "kms.audit")
        events = [system.process.registry.decode(record.value, record.headers) for record in bus_records]
        links = [
            link for event in events for link in entries.unpack_entries(event)
        ]  # calls that end together share an event
        records = [json.loads(link.record) for link in links if (link.event_name, link.error_code) == (name, error)]
        return next((record for record in reversed(records) if caller in json.dumps(record["userIdentity"])), None)

    return await eventually(poll, f"a record of {name} by {caller}") or {}


def read_token(environment: Mapping[str, str]) -> str:
    """The token that a script finds, in a file that its user alone may read; empty once that is gone."""
    path = Path(environment["AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE"])
    if not path.exists():
        return ""
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    return path.read_text()


def build_settings(system: System, instance: str) -> Settings:
    """Those of an instance's agent."""
    credential = registration.ensure_credential(system.data_dir, instance)
    return Settings(instance, system.url, str(system.directory(instance)), str(credential), public_key="unused")


async def test_the_example_opens_its_settings_as_its_page_says(system: System) -> None:
    directory = system.data_dir.parent
    copy = shutil.copytree(EXAMPLE, directory / "examples" / EXAMPLE.name)
    blocks = re.findall(r"^```bash\n(.*?)^```", (EXAMPLE / "README.md").read_text(), re.MULTILINE | re.DOTALL)
    script = "".join(f"({block})\n" for block in blocks).replace("http://127.0.0.1:6480", system.url)
    command = ["bash", "-euo", "pipefail", "-c", script]
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("AWS_", "SIXFOLD_"))}
    assert PASSWORD in await asyncio.to_thread(
        subprocess.check_output, command, cwd=directory, env=environment, text=True
    )
    path = system.directory("i-1") / "root" / "srv" / "greeter" / "settings.json"
    assert json.loads(path.read_text()) == {"database_password": PASSWORD}
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    assert PASSWORD.encode() not in (copy / "settings.sealed").read_bytes()
    decrypt_record = await wait_for_audit_record(system, "Decrypt", "assumed-role/greeter/i-1")
    assert decrypt_record["requestParameters"]["encryptionContext"] == {"application": "greeter"}
    assume_record = await wait_for_audit_record(system, "AssumeRole", "ec2.amazonaws.com")
    assert assume_record["userIdentity"]["type"] == "AWSService"
    assert assume_record["requestParameters"]["roleSessionName"] == "i-1"
    assert (
        assume_record["responseElements"]["credentials"]["accessKeyId"] == decrypt_record["userIdentity"]["accessKeyId"]
    )


async def test_only_a_running_deployments_own_token_opens_the_endpoint(system: System) -> None:
    await sixfold(system, "role create lonely --for-instances", "deploy associate-profile lonely i-1")
    root = system.directory("i-1") / "root"
    script = 'env > "$INSTANCE_ROOT/env.new"; mv "$INSTANCE_ROOT/env.new" "$INSTANCE_ROOT/env"\n'
    script += 'until [ -f "$INSTANCE_ROOT/go" ]; do sleep 0.05; done'
    await system.request("d-endpoint", hooks(AfterInstall=script))
    await eventually((root / "env").exists, "the script runs")
    environment = dict(line.split("=", 1) for line in (root / "env").read_text().splitlines())
    uri, token = environment["AWS_CONTAINER_CREDENTIALS_FULL_URI"], read_token(environment)
    assert (environment["AWS_ENDPOINT_URL"], environment["AWS_REGION"], environment["AWS_DEFAULT_REGION"]) == (
        system.url,
        *["local"] * 2,
    )
    assert len(token) == 43
    assert token not in "".join(environment.values()), "who prints the environment tells no secret"
    async with httpx.AsyncClient(trust_env=False, timeout=HANG_TIMEOUT_S) as http:
        response = await http.get(uri, headers={"Authorization": token})
        assert set(response.json()) == {"AccessKeyId", "SecretAccessKey", "Token", "Expiration", "RoleArn"}
        assert response.json()["RoleArn"].endswith(":role/lonely")
        remaining_s = (
            datetime.datetime.fromisoformat(response.json()["Expiration"]).timestamp() - system.process.clock.now()
        )
        assert 3500 < remaining_s <= 3600
        for headers in ({}, {"Authorization": token[:-1]}, {"Authorization": f"Bearer {token}"}):
            rejected = await http.get(uri, headers=headers)
            assert (rejected.status_code, rejected.json()["code"]) == (401, "AccessDenied")
        assert (await http.post(uri, headers={"Authorization": token})).status_code == 404
        (root / "go").touch()
        assert (await system.wait_for_finish("d-endpoint")).status == "Succeeded"
        assert read_token(environment) == ""
        with pytest.raises(httpx.ConnectError):
            await http.get(uri, headers={"Authorization": token})


async def test_an_instance_gets_its_own_roles_credentials_and_none_once_it_is_removed(system: System) -> None:
    await registration.register(system.process, "i-7")
    await sixfold(system, "role create removed --for-instances", "deploy associate-profile removed i-7")

    async def request_credentials(instance: str) -> httpx.Response:
        async with system.client(instance) as http:
            return await http.post("/identity/instance-credentials?instance=i-7")

    assert (await request_credentials("i-7")).json()["RoleArn"].endswith(":role/removed")
    other = await request_credentials("i-8")
    assert (other.status_code, other.json()["code"]) == (404, "NoSuchEntity")
    assert other.json()["detail"] == "The instance i-8 has no instance profile"
    await sixfold(system, "deploy deregister i-7")
    assert (await request_credentials("i-7")).json()["detail"] == "The instance i-7 has no instance profile"
    assert (await wait_for_audit_record(system, "AssumeRole", "ec2.amazonaws.com", "NoSuchEntity"))["errorMessage"]
    operator = tokens.read_token(system.data_dir / tokens.DIRECTORY / tokens.BOOTSTRAP)
    async with httpx.AsyncClient(base_url=system.url, trust_env=False) as http:
        response = await http.post("/identity/instance-credentials", headers={"Authorization": f"Bearer {operator}"})
    assert response.status_code == 403


async def test_credentials_are_renewed_at_half_their_time_and_outlast_a_gateway_that_is_away(system: System) -> None:
    await sixfold(system, "role create renewed --for-instances", "deploy associate-profile renewed i-9")
    settings, clock = build_settings(system, "i-9"), ShiftedClock()
    directory = system.data_dir / "tokens-of-i-9"
    directory.mkdir()
    async with (
        credentials_endpoint.serve_credentials(directory, Connection(settings), clock) as endpoint,
        httpx.AsyncClient(trust_env=False, timeout=HANG_TIMEOUT_S) as http,
    ):
        environment = endpoint.build_environment(None)
        headers = {"Authorization": read_token(environment)}

        async def request_credentials() -> httpx.Response:
            return await http.get(environment["AWS_CONTAINER_CREDENTIALS_FULL_URI"], headers=headers)

        first = (await request_credentials()).json()["AccessKeyId"]
        clock.ahead_s = 1700
        assert (await request_credentials()).json()["AccessKeyId"] == first
        clock.ahead_s = 1900
        second = (await request_credentials()).json()["AccessKeyId"]
        assert second != first
        os.unlink(settings.credential)
        clock.ahead_s = 3500
        assert (await request_credentials()).json()["AccessKeyId"] == second
        clock.ahead_s = 3700
        late = await request_credentials()
        assert (late.status_code, late.json()["code"]) == (503, "ServiceUnavailable")


@pytest.fixture
def open_directory() -> Iterator[Path]:
    """A directory that every user of the machine can reach."""
    with tempfile.TemporaryDirectory(prefix="sixfold-roles-") as name:
        Path(name).chmod(0o755)
        yield Path(name)


async def test_a_script_of_another_user_reads_its_token_and_further_users_do_not(
    system: System, open_directory: Path
) -> None:
    if os.geteuid() != 0:
        missing("scripts run as another user only where the agent is root")
    agent = StateDirectory(open_directory / "agent")
    agent.create()
    settings = build_settings(system, "i-1")
    script = '#!/bin/sh\nwc -c < "$AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE"\n'
    revision = write_files(agent.revision("group", "deployment") / "archive", {"read.sh": script})

    async def run(environment: dict[str, str], user: str) -> str:
        variables = {"PATH": os.defpath, **environment}
        with contextlib.closing(hook_script.ScriptLog(open_directory / f"{user}.log")) as log:
            await hook_script.run(revision, "read.sh", timeout_s=10, environment=variables, user=user, log=log)
            return log.tail()

    async with credentials_endpoint.serve_credentials(agent.tokens, Connection(settings), ShiftedClock()) as endpoint:
        environment = endpoint.build_environment(hook_script.resolve_user("read.sh", "nobody")[0])
        assert "[stdout]43" in await run(environment, "nobody")
        with pytest.raises(hook_script.ScriptError):
            await run(environment, "daemon")
    assert list(agent.tokens.iterdir()) == []
