"""A deployment ends, whatever is wrong with the machine: the real functions on a full disk, without a signing key."""

from __future__ import annotations

import contextlib
import json
import tempfile
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from msgspec.structs import replace
from tests.cloud.deploy.local_system import build_request, hooks, write_files
from tests.support import disks

from sixfold.errors import UsageError
from sixfold.testing import Harness, ManualClock
from sixfold_events.types.deploy import (
    AgentCommandIssued,
    DeployCatalogChanged,
    DeploymentChanged,
    DeploymentFinished,
    DeploymentStopRequested,
)
from sixfold_functions.deploy import catalog, handlers, settings
from sixfold_functions.deploy.owners import build_deployment_owner
from sixfold_functions.deploy.revision import bundle
from sixfold_functions.deploy.topics import TOPICS
from sixfold_functions.shared.stores import content_store

FUNCTIONS = (handlers.start, handlers.step, handlers.task)


@contextlib.asynccontextmanager
async def running_group(data_dir: Path, *instances: str) -> AsyncIterator[Harness]:
    """The deploy functions, and a fleet with these instances."""
    async with Harness(*FUNCTIONS, data_dir=data_dir, topics=TOPICS) as harness:
        for instance in instances:
            document = json.dumps(
                {"instanceName": instance, "instanceArn": f"arn:{instance}", "registerTime": 0, "fleet": "production"}
            )
            await harness.publish(DeployCatalogChanged(entry=f"instance/{instance}", document=document))
        await harness.until_idle()
        yield harness


async def request(harness: Harness, name: str, directory: Path, **changes: str) -> None:
    bundle.pack(write_files(directory, hooks(ApplicationStart="true")), packed := directory.with_suffix(".tar.gz"))
    artifact = await content_store.get_store(harness.process.data_dir).put(build_deployment_owner(name), packed)
    await harness.publish(build_request(name, artifact, **changes))


async def wait_for_finished(harness: Harness) -> list[tuple[str, str, str]]:
    """(deployment, status, reason) of what has ended; there are no dead letters."""
    await harness.until_idle()
    for function in FUNCTIONS:
        assert await harness.dead_letters(function) == []
    return [(e.deployment_id, e.status, e.reason) for e in await harness.emitted(DeploymentFinished)]


async def test_a_full_disk_is_the_reason_of_the_failure(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with disks.small(tmp_path / "full", size="64k") as full:
        monkeypatch.setattr(tempfile, "tempdir", str(full))
        async with running_group(tmp_path / "data", "i-1") as harness:
            disks.fill(full / "ballast")
            await request(harness, "d1", tmp_path / "revision")
            [(name, status, reason)] = await wait_for_finished(harness)
            assert (name, status) == ("d1", "Failed")
            assert " in 10 attempts: " in reason
            assert "No space left on device" in reason
            (full / "ballast").unlink()
            await request(harness, "d2", tmp_path / "revision")
            await harness.until_idle()
            [command] = await harness.emitted(AgentCommandIssued)
            assert command.deployment_id == "d2"


async def test_a_command_that_cannot_be_signed_fails_the_deployment_with_the_reason(tmp_path: Path) -> None:
    async with running_group(tmp_path / "data", "i-1", "i-2") as harness:
        (harness.data_dir / "deploy").write_text("in the way")
        for name in ("d1", "d2"):
            await request(harness, name, tmp_path / "revision")
        finished = await wait_for_finished(harness)
        assert [(name, status) for name, status, _ in finished] == [("d1", "Failed"), ("d2", "Failed")]
        assert all(reason.startswith("could not sign the commands to the instances: ") for _, _, reason in finished)
        statuses = {event.deployment_id: event.status for event in await harness.emitted(DeploymentChanged)}
        assert statuses == {"d1": "Failed", "d2": "Failed"}


async def test_a_deployment_whose_time_ends_while_the_system_is_down_fails_after_the_restart(tmp_path: Path) -> None:
    """Not at once: agents have half a minute to reconnect."""
    async with running_group(tmp_path / "data", "i-1") as harness:
        await request(harness, "d1", tmp_path / "revision")
        await harness.until_idle()
        await harness.stop()
        assert isinstance(harness.clock, ManualClock)
        harness.clock.advance(3600)
        harness.start()
        await harness.until_idle()
        await harness.advance(29)
        assert await wait_for_finished(harness) == []
        await harness.advance(1)
        [(name, status, reason)] = await wait_for_finished(harness)
        assert (name, status) == ("d1", "Failed")
        assert "i-1: ApplicationStop failed: no report in time" in reason


async def test_a_request_that_makes_no_sense_fails_with_what_was_expected(tmp_path: Path) -> None:
    cases = {
        "group is 'a b'; expected 1 to 100": {"group": "a b"},
        "revision is ''; expected 1 to 200": {"revision": ""},
        "options is not a JSON object": {"options": "[]"},
        "config is 'some'; expected OneAtATime, ": {"config": "some"},
        "group 'other' has no instances; fleets with instances: production.": {"group": "other"},
        "could not be prepared": {"options": '{"autoRollbackConfiguration": 1}'},
        "expected DISALLOW, OVERWRITE or RETAIN": {"options": '{"fileExistsBehavior": 1}'},
    }
    async with running_group(tmp_path / "data", "i-1") as harness:
        for index, (message, changes) in enumerate(cases.items()):
            await request(harness, f"d{index}", tmp_path / "revision", **changes)
            name, status, reason = next(row for row in await wait_for_finished(harness) if row[0] == f"d{index}")
            assert (status, message in reason) == ("Failed", True), (name, reason)


def test_settings_come_from_the_environment_and_nonsense_is_rejected() -> None:
    assert settings.read({}) == settings.Settings()
    assert settings.read({"SIXFOLD_DEPLOY_AGENT_TIMEOUT_S": "2.5"}).limits.agent_timeout_ms == 2_500
    for value in ("soon", "-1", "0", "nan"):
        with pytest.raises(UsageError, match="SIXFOLD_DEPLOY_AGENT_TIMEOUT_S is"):
            settings.read({"SIXFOLD_DEPLOY_AGENT_TIMEOUT_S": value})


async def test_a_request_to_stop_finds_the_deployment_of_a_renamed_group(tmp_path: Path) -> None:
    async with running_group(tmp_path / "data", "i-1") as harness:
        await request(harness, "d1", tmp_path / "revision", application="web", group="production")
        await harness.until_idle()
        [group] = (await catalog.read(harness.process)).groups.values()
        await catalog.write(harness.process, catalog.GROUPS.put(group.id, replace(group, name="renamed")))
        stop = DeploymentStopRequested(application="web", group="production", deployment_id="d1", reason="abandoned")
        await harness.publish(stop)
        [(name, status, _)] = await wait_for_finished(harness)
        assert (name, status) == ("d1", "Stopped")
