"""After any history, what is referenced can be read by its owners alone, and all other objects are gone."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import hashlib
import json
import os
import random
import uuid
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from starlette.applications import Starlette
from tests.cloud.deploy.local_system import build_request, hooks, write_files
from tests.cloud.pipeline.local_system import FUNCTIONS, World
from tests.support.examples import seeds
from tests.support.waiting import eventually

from sixfold.bus import NewRecord
from sixfold.catalog import load_catalog
from sixfold.gateway.app import create_app
from sixfold.process import IncompleteViewError
from sixfold.testing import ManualClock
from sixfold_events.types.deploy import AgentCommandIssued, DeploymentChanged, DeploymentStepReported, Step
from sixfold_events.types.pipeline import PipelineDefined, PipelineSignalled
from sixfold_events.unique_ids import to_pipeline_id
from sixfold_functions.deploy import catalog, handlers, model, owners, retention
from sixfold_functions.deploy import client as deploy
from sixfold_functions.deploy.entries import Instance
from sixfold_functions.deploy.revision import bundle
from sixfold_functions.git.client import GitRepositories
from sixfold_functions.pipeline import client
from sixfold_functions.pipeline.build.artifacts import build_owner
from sixfold_functions.shared.stores import content_store, garbage_collection
from sixfold_functions.shared.stores.content_store import Owner

PIPELINE = """\
version: 1
mode: QUEUED
stages:
  - {name: build, actions: [{name: build, category: Build, commands: [cp note out/], artifact: {base_directory: out}}]}
  - {name: deploy, actions: [{name: deploy, category: Deploy, application: web, group: production}]}
"""
APPLICATIONS = ("web", "shop")
REVISIONS_MAX = 2
HISTORY_MAX = 4
CAPABILITIES = load_catalog(only=("pipeline", "deploy")).capabilities


async def stream(content: bytes) -> AsyncIterator[bytes]:
    yield content


class Scenario:
    """Takes random steps on the real functions, plays the agent, and remembers what must be kept."""

    def __init__(self, world: World, seed: int) -> None:
        self.world = world
        self.harness = world.harness
        self.process = world.harness.process
        self.rng = random.Random(seed)
        self.repositories = GitRepositories(self.harness.data_dir)
        self.pipeline_id = to_pipeline_id(self.repositories.get_id("web"))
        self.lfs: dict[str, set[str]] = {}
        """The ids of LFS objects, by repository."""
        self.contents = [b"a", b"b"]
        """What can be uploaded to LFS. Revisions are added, so that owners of different kinds share objects."""
        self.deleted_ids: set[str] = set()
        """The deployments whose status is deleted. No rollback goes to them, whatever is deployed later."""
        self.commands_handled = 0
        self.pushes = 0
        self.failure_rate = 0.3

    def create_id(self) -> str:
        return str(uuid.UUID(int=self.rng.getrandbits(128)))

    async def push(self) -> None:
        self.pushes += 1
        await self.world.run(f"{PIPELINE}# {self.pushes}\n", note=str(self.rng.randrange(8)))

    async def deploy_directory(self) -> None:
        directory = self.world.directory.with_name("revision")
        deployment_id = self.create_id()
        bundle.pack(
            write_files(directory, hooks(AfterInstall=f"echo {self.rng.randrange(8)}")), directory.parent / "tgz"
        )
        self.contents.append((directory.parent / "tgz").read_bytes())
        digest = await content_store.get_store(self.process.data_dir).put(
            deploy.build_deployment_owner(deployment_id), self.contents[-1]
        )
        await garbage_collection.collect(self.process, CAPABILITIES)  # before anything refers to it
        await self.note_deleted_statuses()
        await self.harness.publish(build_request(deployment_id, digest, application=self.rng.choice(APPLICATIONS)))

    async def deploy_digest(self) -> None:
        """Names any stored object. Only one of the application's own is accepted."""
        await self.run_agent()
        references = await self.check()
        if not references:
            return
        digest = self.rng.choice(sorted({digest for _, digest in references}))
        name = self.rng.choice(APPLICATIONS)
        deployment_id = self.create_id()
        location = json.dumps({"s3Location": {"bucket": "sixfold", "key": digest, "bundleType": "tgz"}})
        request = self.rng.choice(
            [
                build_request(deployment_id, digest, application=name),
                build_request(deployment_id, "", application=name, location=location),
            ]
        )
        await self.harness.publish(request)
        await self.harness.until_idle()
        application = (await catalog.read(self.process)).find_application(name)
        assert application is not None
        is_owner = (Owner(owners.APPLICATION, application.id), digest) in references
        state = (await deploy.read_history(self.process)).get(deployment_id)
        assert state.error_code == ("" if is_owner else "REVISION_MISSING")

    async def run_agent(self) -> None:
        """Ends all deployments. Some fail, and are rolled back."""
        while commands := (await self.harness.emitted(AgentCommandIssued))[self.commands_handled :]:
            self.commands_handled += len(commands)
            for command in commands:
                if not command.stops:
                    await self.report(command)
            await self.harness.until_idle()

    async def report(self, command: AgentCommandIssued) -> None:
        latest = {state.deployment_id: state async for _, state in deploy.records(self.process, DeploymentChanged)}
        # It can end, and its status can be deleted, before this agent reads its command.
        if command.deployment_id not in self.deleted_ids and latest[command.deployment_id].status not in model.ENDED:
            owner = await content_store.get_store(self.process.data_dir).find_owner(
                command.artifact, [owners.APPLICATION]
            )
            assert await content_store.get_store(self.process.data_dir).is_intact(owner, command.artifact)
        status = model.FAILED if self.rng.random() < self.failure_rate else model.SUCCEEDED
        reports = [
            DeploymentStepReported(
                group_id=json.loads(command.payload)["group_id"],
                deployment_id=command.deployment_id,
                instance=command.instance,
                command_id=command.command_id,
                step=Step(lifecycle_event=name, status=status),
            )
            for name in model.INSTALL
        ]
        await self.harness.publish(*reports)

    async def signal(self, signal: str, **fields: str) -> None:
        with contextlib.suppress(client.RejectedError):
            await client.send(
                self.process, PipelineSignalled(pipeline=self.pipeline_id, signal=signal, actor="x", **fields)
            )

    async def roll_back(self) -> None:
        await self.run_agent()
        if executions := await self.world.executions():
            await self.signal(
                "rollback", execution=self.rng.choice(executions).id, stage="deploy", option=self.create_id()
            )

    async def set_retention(self) -> None:
        await self.signal("retain", option=str(self.rng.randint(1, 2)))

    async def delete_pipeline(self) -> None:
        await client.send(self.process, PipelineDefined(pipeline=self.pipeline_id, change="delete"))

    async def delete_application(self) -> None:
        await self.run_agent()
        name = self.rng.choice(APPLICATIONS)
        deploy_catalog = await catalog.read(self.process)
        if group := deploy_catalog.find_group(name, "production"):
            deletions = (catalog.GROUPS.delete(group.id), catalog.APPLICATIONS.delete(group.application_id))
            await catalog.write(self.process, *deletions)

    async def upload(self) -> None:
        name = self.rng.choice("ab")
        content = self.rng.choice(self.contents)
        if name not in self.lfs:
            await self.repositories.create(name)
        oid = hashlib.sha256(content).hexdigest()
        await self.repositories.lfs.put(self.repositories.path(name), oid, len(content), stream(content))
        self.lfs.setdefault(name, set()).add(oid)

    async def rename_or_delete_repository(self) -> None:
        name, other = self.rng.sample("ab", 2)
        if name in self.lfs and other not in self.lfs and self.rng.random() < 0.5:
            await self.repositories.rename(name, other)
            self.lfs[other] = self.lfs.pop(name)
        elif self.lfs.pop(name, None):
            await self.repositories.delete(name)

    async def list_references(self) -> set[tuple[Owner, str]]:
        """Applies the documented rule to all events, without the views that the collection uses for deployments."""
        lfs = self.repositories.lfs
        references = {(lfs.get_owner(self.repositories.path(name)), oid) for name in self.lfs for oid in self.lfs[name]}
        for execution in await self.world.executions():
            artifacts = [
                artifact for run in (*execution.runs, *execution.inherited) for artifact in run.artifacts.values()
            ]
            references |= {
                (build_owner(artifact.execution), artifact.digest) for artifact in artifacts if artifact.digest
            }
        latest = {state.deployment_id: state async for _, state in deploy.records(self.process, DeploymentChanged)}
        for group in (await catalog.read(self.process)).groups.values():
            states = [state for state in latest.values() if state.group_id == group.id]
            states = [state for state in states if state.deployment_id not in self.deleted_ids]
            states.sort(key=lambda state: state.number)  # compaction removes the first record of a deployment
            good = [state for state in states if state.status == model.SUCCEEDED and not model.is_repair(state)]
            running = [state for state in states if state.status not in model.ENDED]
            previous = [
                state
                for last in good[-1:]
                for state in states[: states.index(last)]
                if state.status == model.SUCCEEDED and state.artifact != last.artifact
            ]
            for state in (*states[-REVISIONS_MAX:], *good[-1:], *previous[-1:], *running):
                references.add((self.get_holder(state, group.application_id), state.artifact))
        return references

    async def note_deleted_statuses(self) -> None:
        """Call it after a collection. No deleted status may have kept an artifact."""
        references = await self.list_references()
        history = await deploy.read_history(self.process)
        published_ids = {state.deployment_id async for _, state in deploy.records(self.process, DeploymentChanged)}
        # Compaction removes the records of a deleted status at any time, but not its commands.
        commanded_ids = {command.deployment_id for command in await self.harness.emitted(AgentCommandIssued)}
        self.deleted_ids = (published_ids | commanded_ids) - history.deployments.keys()
        assert await self.list_references() == references

    def get_holder(self, state: DeploymentChanged, application_id: str) -> Owner:
        if state.status == model.QUEUED and not model.is_repair(state):
            return deploy.build_deployment_owner(state.deployment_id)
        return Owner(owners.APPLICATION, application_id)

    async def check(self) -> set[tuple[Owner, str]]:
        """Collects garbage, and compares the store with the references. Returns these."""
        objects = content_store.get_store(self.process.data_dir)
        before = {(claim.owner, claim.digest) for claim in objects.list_claims()}
        planned = await garbage_collection.collect(self.process, CAPABILITIES, dry_run=True)
        assert {(claim.owner, claim.digest) for claim in objects.list_claims()} == before
        assert await garbage_collection.collect(self.process, CAPABILITIES) == planned
        await self.note_deleted_statuses()
        # A deployment that was rejected, or stopped in the queue, names a digest that its application never had.
        history = await deploy.read_history(self.process)
        unprepared = {
            state.artifact for state in history.deployments.values() if not state.targets and state.error_code
        }
        references = {
            (owner, digest)
            for owner, digest in await self.list_references()
            if digest and (digest not in unprepared or owner.kind != owners.APPLICATION or (owner, digest) in before)
        }
        for owner, digest in references:
            assert await objects.is_intact(owner, digest), (owner, digest)
        if all(state.status in model.ENDED for state in history.deployments.values()):
            assert {(claim.owner, claim.digest) for claim in objects.list_claims()} == references
        assert {path.name for path in objects.directory.glob("?" * 64)} == {digest for _, digest in references}
        return references


@contextlib.asynccontextmanager
async def open_scenario(directory: Path, seed: int) -> AsyncIterator[Scenario]:
    async with World.open(directory, *FUNCTIONS, handlers.start, handlers.step, handlers.task) as world:
        instance = Instance(name="i-1", arn="arn:i-1", register_time=0, fleet="production")
        await catalog.write(world.harness.process, catalog.INSTANCES.put("i-1", instance))
        write_files(world.directory / "out", hooks(AfterInstall="true"))
        yield Scenario(world, seed)


@pytest.mark.parametrize(
    "seed",
    [
        *seeds(4, quick_count=1),
        pytest.param(1036855839, marks=pytest.mark.slow),
        pytest.param(108245044, marks=pytest.mark.slow),
    ],
)
@pytest.mark.integrity
async def test_what_is_referenced_stays_with_its_owners_and_all_else_is_deleted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    monkeypatch.setattr(retention, "REVISIONS_MAX", REVISIONS_MAX)
    monkeypatch.setattr(retention, "HISTORY_MAX", HISTORY_MAX)
    async with open_scenario(tmp_path, seed) as scenario:
        weights = {
            scenario.push: 5,
            scenario.run_agent: 4,
            scenario.deploy_directory: 3,
            scenario.deploy_digest: 3,
            scenario.roll_back: 3,
            scenario.upload: 3,
            scenario.set_retention: 2,
            scenario.rename_or_delete_repository: 2,
            scenario.delete_pipeline: 1,
            scenario.delete_application: 1,
        }
        for step in scenario.rng.choices(list(weights), list(weights.values()), k=40):
            await step()
            await scenario.harness.until_idle()
            if scenario.rng.random() < 0.6:
                await scenario.check()
        await scenario.run_agent()
        await scenario.check()
        assert len((await deploy.read_history(scenario.process)).deployments) <= HISTORY_MAX + 2 * (REVISIONS_MAX + 2)


async def test_repeated_deployments_of_a_revision_leave_the_previous_one_for_a_rollback(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(retention, "REVISIONS_MAX", REVISIONS_MAX)
    async with open_scenario(tmp_path, 0) as scenario:
        scenario.failure_rate = 0
        objects = content_store.get_store(scenario.process.data_dir)
        archive = tmp_path / "tgz"
        digests = []
        for version in (1, 2, 3, 3, 3):
            bundle.pack(write_files(tmp_path / "revision", hooks(AfterInstall=f"echo {version}")), archive)
            deployment_id = scenario.create_id()
            digests.append(await objects.put(deploy.build_deployment_owner(deployment_id), archive))
            await scenario.harness.publish(build_request(deployment_id, digests[-1]))
            await scenario.harness.until_idle()
            await scenario.run_agent()
        await garbage_collection.collect(scenario.process, CAPABILITIES)
        assert {claim.digest for claim in objects.list_claims()} == set(digests[1:])


async def test_nothing_is_deleted_while_it_may_be_needed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(garbage_collection, "LOCK_TIMEOUT_S", 0.0)
    async with open_scenario(tmp_path, 0) as scenario:
        process = scenario.process
        objects = content_store.get_store(scenario.process.data_dir)
        await scenario.push()
        await scenario.upload()
        [name] = scenario.lfs
        await scenario.repositories.delete(name)
        claims = await asyncio.to_thread(objects.list_claims)
        [garbage] = [claim for claim in claims if claim.is_owner_deleted]

        async with objects.pause_deletion():  # as a backup does
            with pytest.raises(garbage_collection.PostponedError):
                await garbage_collection.collect(process, CAPABILITIES)
        for topic in ("pipeline.status", "deploy.status", "deploy.catalog"):
            await scenario.harness.stop()
            await process.require_bus().publish([NewRecord(topic, b"damaged", b"key")])
            with pytest.raises(IncompleteViewError, match=topic):
                await garbage_collection.collect(process, CAPABILITIES)
            await process.require_bus().publish([NewRecord(topic, None, b"key")])
        await objects.share(garbage.owner, garbage.digest, garbage.owner)  # as an upload after the claims were listed
        assert objects.release([garbage]) == {}
        assert await objects.is_intact(garbage.owner, garbage.digest)

        # An upload whose deployment is not requested yet looks old, as after a step of the clock.
        waiting = deploy.build_deployment_owner("later")
        digest = await objects.put(waiting, b"revision")
        os.utime(objects.directory / "owners" / waiting.kind / waiting.id / digest, (0, 0))
        assert list((await garbage_collection.collect(process, CAPABILITIES)).objects) == [garbage.digest]
        process.clock_guard.confirm()
        assert list((await garbage_collection.collect(process, CAPABILITIES)).objects) == [digest]


async def test_the_gateway_collects_garbage_periodically(tmp_path: Path) -> None:
    async with open_scenario(tmp_path, 0) as scenario:
        clock = ManualClock()
        process = dataclasses.replace(scenario.process, clock=clock)
        await scenario.upload()
        [(name, [digest])] = scenario.lfs.items()
        await scenario.repositories.delete(name)
        app = create_app(process, CAPABILITIES, "http://127.0.0.1:6480")
        assert isinstance(app, Starlette)

        async def is_collected() -> bool:
            clock.advance(garbage_collection.INTERVAL_S)
            claims = await asyncio.to_thread(content_store.get_store(process.data_dir).list_claims)
            return digest not in {claim.digest for claim in claims}

        assert not await is_collected()
        async with app.router.lifespan_context(app):
            await eventually(is_collected, "the LFS object of the deleted repository is gone")
        await process.resources.close()
        assert "gc" not in {task.get_name() for task in asyncio.all_tasks()}
