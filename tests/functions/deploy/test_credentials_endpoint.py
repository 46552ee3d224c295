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
from tests.functions.deploy.local_system import System, hooks, running_system, written
from tests.functions.kms.local_system import ShiftedClock, everything
from tests.runtime.cli.commands import Sixfold
from tests.support.pages import ROOT
from tests.support.waiting import eventually

from sixfold.files import credentials as tokens
from sixfold_functions.deploy import registration
from sixfold_functions.deploy.agent import credentials_endpoint, hook_script
from sixfold_functions.deploy.agent.gateway_client import Connection
from sixfold_functions.deploy.agent.settings import Settings
from sixfold_functions.deploy.agent.state_folder import Folder
from sixfold_functions.iam.capability import capability as identity
from sixfold_functions.kms.audit import entries
from sixfold_functions.kms.capability import capability as kms

pytestmark = pytest.mark.asyncio(loop_scope="module")  # one system for all
EXAMPLE = ROOT / "examples" / "07-encrypted-configuration"
PASSWORD = "correct horse"


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def system(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[System]:
    """A system with keys and roles; the example's role is made, and i-1 has it."""
    with pytest.MonkeyPatch.context() as patch:
        # The scripts' python3 is the one that has boto3.
        patch.setenv("PATH", f"{Path(sys.executable).parent}:{os.environ['PATH']}")
        async with running_system(tmp_path_factory.mktemp("roles") / ".sixfold", identity, kms) as system:
            await system.start_agent("i-1", local=True)
            yield system


async def sixfold(system: System, *lines: str) -> None:
    for line in lines:
        await asyncio.to_thread(Sixfold(system.data_dir).good, *line.split())


async def audited(system: System, name: str, who: str, error: str = "") -> dict[str, Any]:
    """The newest record of a call that `who` made."""

    async def look() -> dict[str, Any] | None:
        found = await everything(system.process.require_bus(), "kms.audit")
        events = [system.process.registry.decode(each.value, each.headers) for each in found]
        links = [link for event in events for link in entries.links_of(event)]  # calls that end together share an event
        records = [json.loads(each.record) for each in links if (each.event_name, each.error_code) == (name, error)]
        return next((each for each in reversed(records) if who in json.dumps(each["userIdentity"])), None)

    return await eventually(look, f"a record of {name} by {who}") or {}


def token_in(environment: Mapping[str, str]) -> str:
    """The token that a script finds, in a file that its user alone may read; empty once that is gone."""
    path = Path(environment["AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE"])
    if not path.exists():
        return ""
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    return path.read_text()


def settings_of(system: System, instance: str) -> Settings:
    """Those of an instance's agent."""
    credential = registration.credential_of(system.data_dir, instance)
    return Settings(instance, system.url, str(system.folder(instance)), str(credential), public_key="unused")


@pytest.mark.slow
async def test_the_example_opens_its_settings_as_its_page_says(system: System) -> None:
    folder = system.data_dir.parent
    copy = shutil.copytree(EXAMPLE, folder / "examples" / EXAMPLE.name)
    blocks = re.findall(r"^```bash\n(.*?)^```", (EXAMPLE / "README.md").read_text(), re.MULTILINE | re.DOTALL)
    script = "".join(f"({block})\n" for block in blocks).replace("http://127.0.0.1:6480", system.url)
    command = ["bash", "-euo", "pipefail", "-c", script]
    kept = {name: value for name, value in os.environ.items() if not name.startswith(("AWS_", "SIXFOLD_"))}
    assert PASSWORD in await asyncio.to_thread(subprocess.check_output, command, cwd=folder, env=kept, text=True)
    path = system.folder("i-1") / "root" / "srv" / "greeter" / "settings.json"
    assert json.loads(path.read_text()) == {"database_password": PASSWORD}
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    assert PASSWORD.encode() not in (copy / "settings.sealed").read_bytes()
    opened = await audited(system, "Decrypt", "assumed-role/greeter/i-1")
    assert opened["requestParameters"]["encryptionContext"] == {"application": "greeter"}
    lent = await audited(system, "AssumeRole", "ec2.amazonaws.com")
    assert lent["userIdentity"]["type"] == "AWSService"
    assert lent["requestParameters"]["roleSessionName"] == "i-1"
    assert lent["responseElements"]["credentials"]["accessKeyId"] == opened["userIdentity"]["accessKeyId"]


async def test_only_a_running_deployments_own_token_opens_the_endpoint(system: System) -> None:
    await sixfold(system, "role create lonely --for-instances", "deploy give-profile lonely i-1")
    root = system.folder("i-1") / "root"
    script = 'env > "$INSTANCE_ROOT/env.new"; mv "$INSTANCE_ROOT/env.new" "$INSTANCE_ROOT/env"\n'
    script += 'until [ -f "$INSTANCE_ROOT/go" ]; do sleep 0.05; done'
    await system.request("d-endpoint", hooks(AfterInstall=script))
    await eventually((root / "env").exists, "the script runs")
    found = dict(line.split("=", 1) for line in (root / "env").read_text().splitlines())
    uri, token = found["AWS_CONTAINER_CREDENTIALS_FULL_URI"], token_in(found)
    assert (found["AWS_ENDPOINT_URL"], found["AWS_REGION"], found["AWS_DEFAULT_REGION"]) == (system.url, *["local"] * 2)
    assert len(token) == 43
    assert token not in "".join(found.values()), "who prints the environment tells no secret"
    async with httpx.AsyncClient(trust_env=False, timeout=30) as http:
        lent = await http.get(uri, headers={"Authorization": token})
        assert set(lent.json()) == {"AccessKeyId", "SecretAccessKey", "Token", "Expiration", "RoleArn"}
        assert lent.json()["RoleArn"].endswith(":role/lonely")
        left = datetime.datetime.fromisoformat(lent.json()["Expiration"]).timestamp() - system.process.clock.now()
        assert 3500 < left <= 3600
        for shown in ({}, {"Authorization": token[:-1]}, {"Authorization": f"Bearer {token}"}):
            refused = await http.get(uri, headers=shown)
            assert (refused.status_code, refused.json()["code"]) == (401, "AccessDenied")
        assert (await http.post(uri, headers={"Authorization": token})).status_code == 404
        (root / "go").touch()
        assert (await system.finished("d-endpoint")).status == "Succeeded"
        assert token_in(found) == ""
        with pytest.raises(httpx.ConnectError):
            await http.get(uri, headers={"Authorization": token})


async def test_an_instance_gets_its_own_roles_credentials_and_none_once_it_is_removed(system: System) -> None:
    await registration.register(system.process, "i-7")
    await sixfold(system, "role create removed --for-instances", "deploy give-profile removed i-7")

    async def ask(instance: str) -> httpx.Response:
        async with system.client(instance) as http:
            return await http.post("/identity/instance-credentials?instance=i-7")

    assert (await ask("i-7")).json()["RoleArn"].endswith(":role/removed")
    other = await ask("i-8")
    assert (other.status_code, other.json()["code"]) == (404, "NoSuchEntity")
    assert other.json()["detail"] == "The instance i-8 has no instance profile"
    await sixfold(system, "deploy forget i-7")
    assert (await ask("i-7")).json()["detail"] == "The instance i-7 has no instance profile"
    assert (await audited(system, "AssumeRole", "ec2.amazonaws.com", "NoSuchEntity"))["errorMessage"]
    operator = tokens.token(system.data_dir / tokens.FOLDER / tokens.BOOTSTRAP)
    async with httpx.AsyncClient(base_url=system.url, trust_env=False) as http:
        answer = await http.post("/identity/instance-credentials", headers={"Authorization": f"Bearer {operator}"})
    assert answer.status_code == 403


async def test_credentials_are_renewed_at_half_their_time_and_outlast_a_gateway_that_is_away(system: System) -> None:
    await sixfold(system, "role create renewed --for-instances", "deploy give-profile renewed i-9")
    settings, clock = settings_of(system, "i-9"), ShiftedClock()
    folder = system.data_dir / "tokens-of-i-9"
    folder.mkdir()
    async with (
        credentials_endpoint.lending(folder, Connection(settings), clock) as endpoint,
        httpx.AsyncClient(trust_env=False, timeout=30) as http,
    ):
        found = endpoint.environment(None)
        shown = {"Authorization": token_in(found)}

        async def ask() -> httpx.Response:
            return await http.get(found["AWS_CONTAINER_CREDENTIALS_FULL_URI"], headers=shown)

        first = (await ask()).json()["AccessKeyId"]
        clock.ahead_s = 1700
        assert (await ask()).json()["AccessKeyId"] == first
        clock.ahead_s = 1900
        second = (await ask()).json()["AccessKeyId"]
        assert second != first
        os.unlink(settings.credential)
        clock.ahead_s = 3500
        assert (await ask()).json()["AccessKeyId"] == second
        clock.ahead_s = 3700
        late = await ask()
        assert (late.status_code, late.json()["code"]) == (503, "ServiceUnavailable")


@pytest.fixture
def open_folder() -> Iterator[Path]:
    """A folder that every user of the machine can reach."""
    with tempfile.TemporaryDirectory(prefix="sixfold-roles-") as name:
        Path(name).chmod(0o755)
        yield Path(name)


async def test_a_script_of_another_user_reads_its_token_and_further_users_do_not(
    system: System, open_folder: Path
) -> None:
    if os.geteuid() != 0:
        missing("scripts run as another user only where the agent is root")
    agent = Folder(open_folder / "agent")
    agent.make()
    settings = settings_of(system, "i-1")
    script = '#!/bin/sh\nwc -c < "$AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE"\n'
    revision = written(agent.revision("group", "deployment") / "archive", {"read.sh": script})

    async def run(environment: dict[str, str], user: str) -> str:
        variables = {"PATH": os.defpath, **environment}
        with contextlib.closing(hook_script.Log(open_folder / f"{user}.log")) as log:
            await hook_script.run(revision, "read.sh", timeout_s=10, environment=variables, user=user, log=log)
            return log.tail()

    async with credentials_endpoint.lending(agent.tokens, Connection(settings), ShiftedClock()) as endpoint:
        environment = endpoint.environment(hook_script.identity("read.sh", "nobody")[0])
        assert "[stdout]43" in await run(environment, "nobody")
        with pytest.raises(hook_script.ScriptError):
            await run(environment, "daemon")
    assert list(agent.tokens.iterdir()) == []
