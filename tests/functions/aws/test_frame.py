"""Calls without a gateway. The services' own tests cover calls over HTTP."""

from __future__ import annotations

import os
import pwd
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from tests.functions.deploy.local_system import System, running_system

from sixfold.files.lock import FileLock, LockHeldError
from sixfold_events.types.iam import IamCallRecorded
from sixfold_functions.aws import frame
from sixfold_functions.deploy.api.request import Locks
from sixfold_functions.deploy.api.service import CLOUDWATCH, CODEDEPLOY


@pytest.fixture
async def system(tmp_path: Path) -> AsyncIterator[System]:
    async with running_system(tmp_path / "data") as running:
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


async def test_lock_of_a_deployment_group_excludes_other_processes(system: System) -> None:
    async with Locks(system.process).group("id"):
        [path] = (system.process.data_dir / "deploy.locks").iterdir()
        with pytest.raises(LockHeldError):
            FileLock(path).acquire()
