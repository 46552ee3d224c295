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
from tests.functions.git.git_client import Git, GitFailedError, git_of
from tests.functions.iam import principals
from tests.functions.kms.local_system import System, running_system
from tests.support import buses

from sixfold_events.types.git import GitPushed
from sixfold_functions.git import credential_helper
from sixfold_functions.git.capability import capability
from sixfold_functions.git.client import GitRepositories

ARN = "arn:aws:codecommit:*:*:web"
MAIN = {"StringEquals": {"codecommit:References": "refs/heads/main"}}


@pytest.fixture
async def system(tmp_path: Path) -> AsyncIterator[System]:
    async with running_system(buses.Place("embedded:", tmp_path / "data"), more=[capability]) as found:
        await GitRepositories(found.data_dir).create("web")
        yield found


def allow(*actions: str, **more: Any) -> dict[str, Any]:
    return {"Effect": "Allow", "Action": [f"codecommit:{each}" for each in actions], "Resource": ARN, **more}


async def new_user(system: System, home: Path, *statements: Mapping[str, Any]) -> Git:
    """The git of a new user, who has the name of the folder `home`."""
    key = await principals.user(system, home.name, *statements)
    return git_of(system.url, home, key["AccessKeyId"], key["SecretAccessKey"])


async def test_a_user_pulls_and_pushes_what_policies_allow(system: System, tmp_path: Path) -> None:
    url = f"{system.url}/git/web"
    ann = await new_user(system, tmp_path / "ann", allow("GitPull", "GitPush"))
    folder = await ann.working_copy("work", url)
    await ann("push", "--quiet", "origin", "main", "main:topic", cwd=folder)
    assert {event.pusher for event in await system.events(GitPushed)} == {"user:ann"}
    with pytest.raises(GitFailedError, match="is not allowed to do codecommit:DeleteBranch"):
        await ann("push", "origin", ":topic", cwd=folder)
    await ann("commit", "--quiet", "--amend", "-m", "Another history", cwd=folder)
    with pytest.raises(GitFailedError, match="non-fast-forward"):
        await ann("push", "--force", "origin", "main", cwd=folder)

    ben = await new_user(system, tmp_path / "ben", allow("GitPull"))
    await ben("clone", "--quiet", url, "copy")
    with pytest.raises(GitFailedError, match="403"):
        await ben("push", "origin", "main:other", cwd=ben.home / "copy")

    eve = await new_user(system, tmp_path / "eve", allow("GitPull", "GitPush", Condition=MAIN))
    with pytest.raises(GitFailedError, match="403"):
        await eve("clone", url, "copy")  # its condition is about refs, which a clone does not name
    again = await eve.working_copy("work", url)
    with pytest.raises(GitFailedError, match=r"is not allowed to do codecommit:GitPush .* for refs/heads/other"):
        await eve("push", "origin", "main:other", cwd=again)

    await GitRepositories(system.data_dir).create("secret")
    with pytest.raises(GitFailedError, match="403"):
        await ann("clone", f"{system.url}/git/secret", "secret")


async def test_git_login_sets_git_up_for_a_gateway(system: System, tmp_path: Path) -> None:
    key = await principals.user(system, "ann", allow("GitPull", "GitPush"))
    plain = {"PATH": os.environ["PATH"], "HOME": str(tmp_path), "GIT_TERMINAL_PROMPT": "0"}
    environment = {**plain, "AWS_ACCESS_KEY_ID": key["AccessKeyId"], "AWS_SECRET_ACCESS_KEY": key["SecretAccessKey"]}
    words = [sys.executable, "-m", "sixfold", "git", "login", system.url, "--json"]
    done = await asyncio.to_thread(subprocess.run, words, env=environment, capture_output=True, check=True)
    told = json.loads(done.stdout)
    assert os.stat(told["secret_file"]).st_mode & 0o777 == 0o600
    clone = ["git", "clone", "--quiet", f"{system.url}/git/web", str(tmp_path / "copy")]
    await asyncio.to_thread(subprocess.run, clone, env=plain, capture_output=True, check=True)


async def test_a_password_is_good_for_its_repository_and_a_quarter_of_an_hour(system: System, tmp_path: Path) -> None:
    key = await principals.user(system, "ann", {**allow("GitPull"), "Resource": "*"})
    await GitRepositories(system.data_dir).create("other")
    signed = credential_helper.password(
        key["SecretAccessKey"], host="127.0.0.1", path="/git/web", at_s=system.clock.now(), region="eu-west-1"
    )
    async with system.http() as http:
        http.auth = (key["AccessKeyId"], signed)

        async def status(name: str) -> int:
            return (await http.get(f"/git/{name}/info/refs?service=git-upload-pack")).status_code

        assert (await status("web"), await status("other")) == (200, 401)
        system.clock.ahead_s = 901
        assert await status("web") == 401
