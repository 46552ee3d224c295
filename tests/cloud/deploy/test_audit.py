"""Every command of `sixfold deploy` that changes something passes the API's checks and leaves an audit record."""

from __future__ import annotations

import asyncio
import os
import shlex
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest
import pytest_asyncio
import typer
from tests.cloud.deploy.local_system import System, hooks, run_deploy, write_files
from tests.framework.cli.commands import Sixfold

from sixfold.files import system_file
from sixfold_events.types.iam import IamCallRecorded
from sixfold_functions.deploy import catalog, client
from sixfold_functions.deploy.cli import main
from sixfold_functions.iam.capability import capability as iam

pytestmark = pytest.mark.asyncio(loop_scope="module")

READING = {
    "list",
    "show",
    "instances list",
    "groups list",
    "fleets list",
    "balancers list",
    "balancers show",
    "alarms list",
}
CHANGING = [
    # The command, its arguments, the recorded action, and whether the call is accepted. Each row builds on those above.
    ("instances register", "a-1 --fleet audited", "RegisterAgent", True),
    ("instances associate-profile", "audited a-1", "AssociateIamInstanceProfile", True),
    ("instances disassociate-profile", "a-1", "DisassociateIamInstanceProfile", True),
    ("alarms create", "freeze", "PutAlarmQuery", True),
    ("alarms create", "down --query up --prometheus http://me:secret@host", "PutAlarmQuery", False),
    ("alarms set", "freeze on", "SetAlarmState", True),
    ("alarms delete", "freeze", "DeleteAlarms", True),
    ("groups create", "web audited", "PutDeploymentGroup", True),
    ("create", "--application web --group audited --directory {revision} --no-wait", "RequestDeployment", True),
    ("pause", "{deployment}", "PauseDeployment", True),
    ("resume", "{ended}", "ResumeDeployment", False),
    ("stop", "{deployment}", "StopDeployment", True),
    ("rollback", "{ended}", "RollBackDeployment", False),
    ("groups delete", "web audited", "DeleteDeploymentGroup", True),
    ("instances deregister", "a-1", "RemoveInstance", True),
    ("github-token", "acme", "PutGitHubAccountToken", True),
    ("github-token", "acme --delete", "DeleteGitHubAccountToken", True),
    ("fleets create", "empty --size 0 --start 'start secret' --stop 'stop secret'", "CreateFleet", True),
    ("fleets scale", "empty --size 0", "ScaleFleet", True),
    ("fleets delete", "empty", "DeleteFleet", True),
    ("balancers create", "web --instance-port 80 --fleet none", "CreateLoadBalancer", False),
    ("balancers reload", "web", "ReloadLoadBalancer", False),
    ("balancers delete", "web", "DeleteLoadBalancer", False),
]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def system(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[System]:
    """A system that also serves IAM's API, with which the instance profile is created."""
    async with run_deploy(tmp_path_factory.mktemp("audit") / "data", iam) as running:
        yield running


def list_commands(app: typer.Typer, prefix: str = "") -> Iterator[str]:
    for command in app.registered_commands:
        assert command.callback is not None
        yield prefix + (command.name or command.callback.__name__)
    for group in app.registered_groups:
        assert group.typer_instance is not None
        yield from list_commands(group.typer_instance, f"{group.name} " if isinstance(group.name, str) else "")


async def test_every_command_is_classified() -> None:
    assert set(list_commands(main.app)) == READING | {command for command, *_ in CHANGING}


@pytest.mark.slow
@pytest.mark.integrity
async def test_every_changing_command_leaves_one_audit_record_without_secrets(system: System, tmp_path: Path) -> None:
    sixfold = Sixfold(system.data_dir)
    system_file.write(system.data_dir, system_file.System(pid=os.getpid(), bus_url="embedded:", gateway_url=system.url))
    await asyncio.to_thread(sixfold.run_ok, "iam", "roles", "create", "audited", "--for-instances")
    await system.deploy("ended", hooks(AfterInstall="true"), group="without-instances")
    revision = write_files(tmp_path / "web", hooks(AfterInstall="true"))
    for command, arguments, action, is_accepted in CHANGING:
        newest = (await client.read_history(system.process)).list_newest_first()[0].deployment_id
        line = f"deploy {command} {arguments}".format(revision=revision, deployment=newest, ended="ended")
        earlier = await system.events(IamCallRecorded)
        completed = await asyncio.to_thread(sixfold.run, *shlex.split(line), text="secret")
        assert (completed.returncode == 0) == is_accepted, (line, completed.stderr)
        records = [record for record in await system.events(IamCallRecorded) if record not in earlier]
        assert [(record.action, not record.error_code) for record in records] == [(action, is_accepted)], line
        assert "secret" not in repr(records), line


@pytest.mark.parametrize(
    ("tags", "code"),
    [([f"k{number}=v" for number in range(12)], "TagLimitExceededException"), (["aws:x=v"], "InvalidTagException")],
)
async def test_register_rejects_the_tags_that_the_api_rejects(system: System, tags: list[str], code: str) -> None:
    arguments = ("deploy", "instances", "register", "i-9", *(f"--tag={tag}" for tag in tags))
    assert code in await asyncio.to_thread(lambda: Sixfold(system.data_dir).run_failing(*arguments, code=2))
    assert "i-9" not in (await catalog.read(system.process)).instances


async def test_a_change_is_recorded_before_the_system_has_ever_run(tmp_path: Path) -> None:
    await asyncio.to_thread(Sixfold(tmp_path / "data").run_ok, "deploy", "instances", "register", "i-9")
