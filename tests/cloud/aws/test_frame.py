"""Calls without a gateway. The services' own tests cover calls over HTTP."""

from __future__ import annotations

import os
import pwd
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from tests.cloud.deploy.local_system import System, run_deploy

from sixfold.errors import SixfoldError, UsageError
from sixfold.files.lock import FileLock, LockHeldError
from sixfold.gateway.aws.errors import AwsError
from sixfold_events.types.iam import IamCallRecorded
from sixfold_functions.deploy.api.request import Locks, Request
from sixfold_functions.deploy.api.service import CLOUDWATCH, CODEDEPLOY
from sixfold_functions.git.api.service import CODECOMMIT
from sixfold_functions.shared.aws import frame
from sixfold_functions.shared.aws.operation import Access, local_operation


@pytest.fixture
async def system(tmp_path: Path) -> AsyncIterator[System]:
    async with run_deploy(tmp_path / "data") as running:
        yield running


async def test_local_call_is_validated_and_audited_with_the_operators_name(system: System) -> None:
    process = system.process
    await frame.call(process, CODEDEPLOY, "CreateApplication", applicationName="web", tags=None)
    response = await frame.call(process, CODEDEPLOY, "BatchGetApplications", applicationNames=("web",))
    assert [application["applicationName"] for application in response["applicationsInfo"]] == ["web"]

    with pytest.raises(frame.CallRejectedError, match=r"^.+ \(ApplicationAlreadyExistsException\)$"):
        await frame.call(process, CODEDEPLOY, "CreateApplication", applicationName="web")
    with pytest.raises(frame.CallRejectedError, match="InvalidApplicationNameException"):
        await frame.call(process, CODEDEPLOY, "CreateApplication", applicationName="w" * 101)
    with pytest.raises(frame.CallRejectedError, match="ValidationException"):
        await frame.call(process, CLOUDWATCH, "SetAlarmState", AlarmName="a", StateValue="BAD", StateReason="")
    with pytest.raises(TypeError, match="no parameter name"):
        await frame.call(process, CODEDEPLOY, "CreateApplication", name="web")

    user = pwd.getpwuid(os.getuid()).pw_name
    records = await system.events(IamCallRecorded)
    assert sorted((record.action, record.error_code, record.parameters["localOperator"]) for record in records) == [
        ("CreateApplication", "", user),
        ("CreateApplication", "ApplicationAlreadyExistsException", user),
    ]


@pytest.mark.parametrize(
    ("error", "code", "message"),
    [
        (AwsError("ConflictException", "taken"), "ConflictException", "taken"),
        (UsageError("wrong"), "InvalidInputException", "wrong"),
        (SixfoldError("not running"), "InternalFailure", "not running"),
        (OSError("secret"), "InternalFailure", "OSError"),
    ],
)
async def test_write_that_fails_after_its_record_gets_a_second_record(
    system: System, error: Exception, code: str, message: str
) -> None:
    @local_operation("Change", Access.WRITE)
    async def change(request: Request) -> None:
        await request.commit(target="a")
        await request.commit()
        raise error

    with pytest.raises((SixfoldError, OSError)):
        await frame.call_local(system.process, CODEDEPLOY, change)

    first, second = sorted(await system.events(IamCallRecorded), key=lambda record: record.error_code)
    assert (first.error_code, second.error_code, second.error_message) == ("", code, message)
    assert (second.call_id, second.parameters) == (first.call_id, first.parameters)


async def test_invalid_repository_name_is_recorded_only_as_rejected(system: System) -> None:
    with pytest.raises(frame.CallRejectedError):
        await frame.call(system.process, CODECOMMIT, "CreateRepository", repositoryName="a.git")
    assert [record.error_code for record in await system.events(IamCallRecorded)] == ["InvalidRepositoryNameException"]


async def test_lock_of_a_deployment_group_excludes_other_processes(system: System) -> None:
    async with Locks(system.process).lock_group("id"):
        [path] = (system.process.data_dir / "deploy.locks").iterdir()
        with pytest.raises(LockHeldError):
            FileLock(path).acquire()
