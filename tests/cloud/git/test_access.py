"""People and machines with credentials of their own: what IAM policies let them do with a repository."""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import sys
from collections.abc import AsyncIterator, Mapping
from pathlib import Path
from typing import Any

import pytest
from tests.cloud.git.git_client import Git, GitFailedError, create_user_git
from tests.cloud.iam import principals
from tests.cloud.kms.local_system import System, run_kms
from tests.support import buses

from sixfold_events.types.git import GitPushed
from sixfold_functions.git import credential_helper
from sixfold_functions.git.capability import capability
from sixfold_functions.git.client import GitRepositories

ARN = "arn:aws:codecommit:*:*:web"
MAIN = {"StringEquals": {"codecommit:References": "refs/heads/main"}}


@pytest.fixture
async def system(tmp_path: Path) -> AsyncIterator[System]:
    async with run_kms(buses.BusLocation("embedded:", tmp_path / "data"), extra_capabilities=[capability]) as running:
        await GitRepositories(running.data_dir).create("web")
        yield running


def allow(*actions: str, **fields: Any) -> dict[str, Any]:
    return {"Effect": "Allow", "Action": [f"codecommit:{action}" for action in actions], "Resource": ARN, **fields}


async def create_user(system: System, home: Path, *statements: Mapping[str, Any]) -> Git:
    """The git of a new user, who has the name of the directory `home`."""
    key = await principals.create_user(system, home.name, *statements)
    return create_user_git(system.url, home, key["AccessKeyId"], key["SecretAccessKey"])


@pytest.mark.slow
async def test_a_user_pulls_and_pushes_what_policies_allow(system: System, tmp_path: Path) -> None:
    url = f"{system.url}/git/web"
    ann = await create_user(system, tmp_path / "ann", allow("GitPull", "GitPush"))
    directory = await ann.create_working_copy("work", url)
    await ann("push", "--quiet", "origin", "main", "main:topic", cwd=directory)
    assert {event.pusher for event in await system.events(GitPushed)} == {"user:ann"}
    with pytest.raises(GitFailedError, match="is not allowed to do codecommit:DeleteBranch"):
        await ann("push", "origin", ":topic", cwd=directory)
    await ann("commit", "--quiet", "--amend", "-m", "Another history", cwd=directory)
    with pytest.raises(GitFailedError, match="non-fast-forward"):
        await ann("push", "--force", "origin", "main", cwd=directory)

    ben = await create_user(system, tmp_path / "ben", allow("GitPull"))
    await ben("clone", "--quiet", url, "copy")
    with pytest.raises(GitFailedError, match="403"):
        await ben("push", "origin", "main:other", cwd=ben.home / "copy")

    eve = await create_user(system, tmp_path / "eve", allow("GitPull", "GitPush", Condition=MAIN))
    with pytest.raises(GitFailedError, match="403"):
        await eve("clone", url, "copy")  # its condition is about refs, which a clone does not name
    eve_directory = await eve.create_working_copy("work", url)
    with pytest.raises(GitFailedError, match=r"is not allowed to do codecommit:GitPush .* for refs/heads/other"):
        await eve("push", "origin", "main:other", cwd=eve_directory)

    await GitRepositories(system.data_dir).create("secret")
    with pytest.raises(GitFailedError, match="403"):
        await ann("clone", f"{system.url}/git/secret", "secret")


async def test_the_record_of_a_denied_push_names_user_repository_and_ref(system: System, tmp_path: Path) -> None:
    eve = await create_user(system, tmp_path / "eve", allow("GitPush", Condition=MAIN))
    directory = await eve.create_working_copy("work", f"{system.url}/git/web")
    with pytest.raises(GitFailedError):
        await eve("push", "origin", "main:other", cwd=directory)
    record = await system.wait_for_audit_record("GitPush", error_code="AccessDeniedException")
    assert [resource["ARN"] for resource in record["resources"]] == ["arn:aws:codecommit:local:000000000000:web"]
    assert (record["userIdentity"]["userName"], record["requestParameters"]["refs"]) == ("eve", "refs/heads/other")
    assert "roleArn" not in record["requestParameters"]


async def test_the_region_of_a_signature_does_not_avoid_a_deny(system: System) -> None:
    elsewhere = {"StringNotEquals": {"aws:RequestedRegion": principals.REGION}}
    key = await principals.create_user(
        system, "ann", principals.ALLOW_ALL, {**principals.ALLOW_ALL, "Effect": "Deny", "Condition": elsewhere}
    )
    git = principals.client(system, "codecommit", key)
    assert (await principals.rejected(git.get_repository, repositoryName="web"))[0] == "AccessDeniedException"
    assert await principals.call(principals.client(system, "kms", key).list_keys)


@pytest.mark.slow
async def test_git_login_sets_git_up_for_a_gateway(system: System, tmp_path: Path) -> None:
    key = await principals.create_user(system, "ann", allow("GitPull", "GitPush"))
    base_environment = {"PATH": os.environ["PATH"], "HOME": str(tmp_path), "GIT_TERMINAL_PROMPT": "0"}
    environment = {
        **base_environment,
        "AWS_ACCESS_KEY_ID": key["AccessKeyId"],
        "AWS_SECRET_ACCESS_KEY": key["SecretAccessKey"],
    }
    argv = [sys.executable, "-m", "sixfold", "git", "login", system.url, "--json"]
    completed = await asyncio.to_thread(subprocess.run, argv, env=environment, capture_output=True, check=True)
    report = json.loads(completed.stdout)
    assert os.stat(report["secret_file"]).st_mode & 0o777 == 0o600
    clone = ["git", "clone", "--quiet", f"{system.url}/git/web", str(tmp_path / "copy")]
    await asyncio.to_thread(subprocess.run, clone, env=base_environment, capture_output=True, check=True)


async def test_a_password_is_valid_for_one_repository_and_15_minutes(system: System, tmp_path: Path) -> None:
    key = await principals.create_user(system, "ann", {**allow("GitPull"), "Resource": "*"})
    await GitRepositories(system.data_dir).create("other")
    password = credential_helper.create_password(
        key["SecretAccessKey"], host="127.0.0.1", path="/git/web", at_s=system.clock.now(), region="eu-west-1"
    )
    async with system.http() as http:
        http.auth = (key["AccessKeyId"], password)

        async def get_status(name: str) -> int:
            return (await http.get(f"/git/{name}/info/refs?service=git-upload-pack")).status_code

        assert (await get_status("web"), await get_status("other")) == (200, 401)
        system.clock.ahead_s = 901
        assert await get_status("web") == 401
