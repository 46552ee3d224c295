"""Instances have roles: named users find credentials as AWS's SDKs do, at any time, and nobody else does."""

from __future__ import annotations

import asyncio
import datetime
import json
import os
import socket
import stat
import subprocess
import sys
import tempfile
import urllib.parse
from collections.abc import AsyncIterator, Iterator, Mapping
from pathlib import Path
from typing import Any

import httpx
import pytest
import pytest_asyncio
from tests.cloud.deploy.local_system import System, hooks, run_deploy
from tests.conftest import missing
from tests.framework.cli.commands import Sixfold
from tests.support.records import read_all
from tests.support.timeouts import HANG_TIMEOUT_S
from tests.support.waiting import eventually

from sixfold.network import credentials as tokens
from sixfold_functions.deploy.agent import login
from sixfold_functions.deploy.instances import registration
from sixfold_functions.iam.capability import capability as identity
from sixfold_functions.kms.audit import entries
from sixfold_functions.kms.capability import capability as kms

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="module")]  # one system for all


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def system(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[System]:
    """A system with keys and roles, and the instance i-1."""
    with pytest.MonkeyPatch.context() as patch:
        # The scripts' python3 is the one that has boto3.
        patch.setenv("PATH", f"{Path(sys.executable).parent}:{os.environ['PATH']}")
        patch.setenv("SIXFOLD_DEPLOY_REGION", "us-east-1")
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
    """The token that a program finds, in a file that its user alone may read."""
    path = Path(environment["AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE"])
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    return path.read_text()


def read_environment(system: System, instance: str) -> dict[str, str]:
    return login.read_environment_file(system.directory(instance) / "role" / "environment")


async def request_credentials(environment: Mapping[str, str], token: str | None = None) -> httpx.Response:
    headers = {"Authorization": read_token(environment) if token is None else token}
    async with httpx.AsyncClient(trust_env=False, timeout=HANG_TIMEOUT_S) as http:
        return await http.get(environment["AWS_CONTAINER_CREDENTIALS_FULL_URI"], headers=headers)


HOOK = """
mkdir -p ~/.aws
printf '[backup]\\naws_access_key_id = AKIABACKUP\\naws_secret_access_key = other\\n' >~/.aws/credentials
python3 - >"$INSTANCE_ROOT/result" <<'END'
import boto3, json, os
key = boto3.client("kms").generate_data_key(KeyId="alias/east", KeySpec="AES_256")["KeyId"]
backup = boto3.Session(profile_name="backup")
print(json.dumps([key, backup.get_credentials().access_key, backup.client("s3").meta.endpoint_url, dict(os.environ)]))
END"""


async def test_the_environment_of_a_hook_has_the_role_and_the_region_and_outlives_deployment_and_agent(
    system: System, tmp_path: Path
) -> None:
    policy = {"Version": "2012-10-17", "Statement": {"Effect": "Allow", "Action": "kms:*", "Resource": "*"}}
    (tmp_path / "policy.json").write_text(json.dumps(policy))
    await sixfold(
        system,
        "kms create-key --alias alias/east --region us-east-1",
        f"iam roles create east --for-instances --policy {tmp_path}/policy.json",
        "deploy instances register i-1 --profile east",
    )
    finished = await system.deploy("d-role", hooks(AfterInstall=HOOK))
    assert finished.status == "Succeeded", finished.reason
    key, backup_key, s3_url, environment = json.loads((system.directory("i-1") / "root" / "result").read_text())
    assert key.startswith("arn:aws:kms:us-east-1:")
    assert (backup_key, s3_url) == ("AKIABACKUP", "https://s3.amazonaws.com")
    assert read_environment(system, "i-1").items() <= environment.items()
    call_record = await wait_for_audit_record(system, "GenerateDataKey", "assumed-role/east/i-1")
    assume_record = await wait_for_audit_record(system, "AssumeRole", "ec2.amazonaws.com")
    assert assume_record["requestParameters"]["roleSessionName"] == "i-1"
    assert assume_record["responseElements"]["credentials"]["accessKeyId"] == call_record["userIdentity"]["accessKeyId"]

    old_token = read_token(environment)
    assert old_token not in "".join(environment.values()), "a printed environment has no secret"
    await system.kill_agent("i-1")
    await system.start_agent("i-1", local=True)
    credentials = (await request_credentials(environment)).json()
    assert credentials["RoleArn"].endswith(":role/east")
    expires_at_s = datetime.datetime.fromisoformat(credentials["Expiration"]).timestamp()
    assert 3500 < expires_at_s - system.process.clock.now() <= 3600
    for token in ("", old_token, read_token(environment)[:-1], f"Bearer {read_token(environment)}"):
        rejected = await request_credentials(environment, token)
        assert (rejected.status_code, rejected.json()["code"]) == (401, "AccessDenied")

    await sixfold(system, "iam roles create next --for-instances", "deploy instances associate-profile next i-1")
    script = """python3 -c 'import boto3; assert "/next/" in boto3.client("sts").get_caller_identity()["Arn"]'"""
    assert (await system.deploy("d-next", hooks(AfterInstall=script))).status == "Succeeded"


async def test_an_instance_has_its_role_without_a_deployment(system: System) -> None:
    await system.start_agent("i-2", fleet="idle")
    environment = read_environment(system, "i-2")
    rejected = await request_credentials(environment)
    assert rejected.status_code == 403
    assert "i-2 has no instance profile" in rejected.json()["message"]
    await sixfold(system, "iam roles create idle --for-instances", "deploy instances associate-profile idle i-2")
    command = [sys.executable, "-c", "import boto3; print(boto3.client('sts').get_caller_identity()['Arn'])"]
    arn = await asyncio.to_thread(subprocess.check_output, command, env={"HOME": os.devnull, **environment}, text=True)
    assert arn.endswith(":assumed-role/idle/i-2\n")


async def test_a_program_that_takes_the_port_gets_no_valid_token(system: System) -> None:
    await system.start_agent("i-3", fleet="idle")
    old = read_environment(system, "i-3")
    await system.kill_agent("i-3")
    stolen_token = read_token(old)
    with socket.create_server(("127.0.0.1", urllib.parse.urlsplit(old["AWS_CONTAINER_CREDENTIALS_FULL_URI"]).port)):
        await system.start_agent("i-3", fleet="idle")
    assert "deploy.agent.moved" in system.log("i-3")
    with pytest.raises(FileNotFoundError):
        read_token(old)
    new = read_environment(system, "i-3")
    assert (await request_credentials(new, stolen_token)).status_code == 401
    assert "no instance profile" in (await request_credentials(new)).text


async def test_registering_with_an_unknown_profile_changes_nothing(system: System) -> None:
    command = Sixfold(system.data_dir)
    error = await asyncio.to_thread(
        command.run_failing, "deploy", "instances", "register", "i-4", "--profile", "typo", code=2
    )
    assert "there is no instance profile 'typo'" in error
    assert "i-4" not in await asyncio.to_thread(command.run_ok, "deploy", "instances", "list")


async def test_an_instance_gets_its_own_roles_credentials_and_none_once_it_is_removed(system: System) -> None:
    await registration.register(system.process, "i-7")
    await sixfold(system, "iam roles create removed --for-instances", "deploy instances associate-profile removed i-7")

    async def request_credentials(instance: str) -> httpx.Response:
        async with system.client(instance) as http:
            return await http.post("/identity/instance-credentials?instance=i-7")

    assert (await request_credentials("i-7")).json()["RoleArn"].endswith(":role/removed")
    other = await request_credentials("i-8")
    assert (other.status_code, other.json()["code"]) == (404, "NoSuchEntity")
    assert other.json()["detail"] == "The instance i-8 has no instance profile"
    await sixfold(system, "deploy instances deregister i-7")
    assert (await request_credentials("i-7")).json()["detail"] == "The instance i-7 has no instance profile"
    assert (await wait_for_audit_record(system, "AssumeRole", "ec2.amazonaws.com", "NoSuchEntity"))["errorMessage"]
    operator = tokens.read_token(system.data_dir / tokens.DIRECTORY / tokens.BOOTSTRAP)
    async with httpx.AsyncClient(base_url=system.url, trust_env=False) as http:
        response = await http.post("/identity/instance-credentials", headers={"Authorization": f"Bearer {operator}"})
    assert response.status_code == 403


@pytest.fixture
def open_directory() -> Iterator[Path]:
    """A directory that every user of the machine can reach."""
    with tempfile.TemporaryDirectory(prefix="sixfold-roles-") as name:
        Path(name).chmod(0o755)
        yield Path(name)


async def test_only_named_users_have_the_role(system: System, open_directory: Path) -> None:
    if os.geteuid() != 0:
        missing("scripts run as another user only where the agent is root")
    directory = open_directory / "agent"
    await system.start_agent("i-5", "users", options=(f"--directory={directory}", "--role-user=nobody"))
    await sixfold(system, "iam roles create users --for-instances", "deploy instances associate-profile users i-5")

    request = (
        'curl -sSf --noproxy "*" -H "Authorization: $(cat "$AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE")" '
        '"$AWS_CONTAINER_CREDENTIALS_FULL_URI" >/dev/null'
    )

    async def deploy_as(user: str) -> str:
        files = hooks(AfterInstall=request)
        files["appspec.yml"] += f"      runas: {user}\n"
        return (await system.deploy(f"d-{user}", files, group="users")).status

    def has_role(user: str) -> bool:
        environment = login.read_environment_file(directory / "role" / "environment")
        return subprocess.run(["sh", "-c", request], user=user, extra_groups=[], env=environment).returncode == 0

    assert [await deploy_as("nobody"), await deploy_as("daemon")] == ["Succeeded", "Failed"]
    assert "--role-user daemon" in "".join(path.read_text() for path in directory.glob("revisions/*/*/logs/*"))
    assert await asyncio.to_thread(list, map(has_role, ("root", "nobody", "daemon"))) == [True, True, False]
    await system.kill_agent("i-5")
    await system.start_agent("i-5", "users", options=(f"--directory={directory}",))
    assert await asyncio.to_thread(list, map(has_role, ("root", "nobody"))) == [True, False]
    await system.kill_agent("i-5")  # before its directory is deleted
