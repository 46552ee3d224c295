"""What a push of several refs starts, and in which order."""

from __future__ import annotations

import json
import random
from unittest.mock import Mock

import msgspec
import pytest
from tests.cloud.pipeline.cloud import action, stage
from tests.cloud.pipeline.local_system import World

from sixfold.machine.clock import SystemClock
from sixfold_events.types.git import GitPushed
from sixfold_events.types.pipeline import PipelineDefined, PipelineTriggered
from sixfold_events.unique_ids import PipelineId
from sixfold_functions.git import triggers
from sixfold_functions.git.catalog import Trigger
from sixfold_functions.git.client import GitRepositories
from sixfold_functions.git.pushes import bulk_push
from sixfold_functions.git.pushes.push_events import PushEventPublisher
from sixfold_functions.git.storage import repositories
from sixfold_functions.git.storage.object_database import ObjectDatabase
from sixfold_functions.git.storage.reflog import NO_COMMIT, RefUpdate
from sixfold_functions.pipeline import client

PIPELINE = """
version: 1
on: {branches: ['**'], tags: ['*']}
stages: [{name: gate, actions: [{name: gate, category: Approval}]}]
"""


async def push(world: World, *arguments: str) -> list[str]:
    """Pushes, and returns the branches and tags of all executions, oldest first."""
    await world.git("push", "--quiet", "origin", *arguments, cwd=world.directory)
    await PushEventPublisher(GitRepositories(world.harness.data_dir), world.harness.bus, SystemClock()).sweep()
    await world.harness.until_idle()
    return [execution.detail.split("/", 2)[2] for execution in reversed(await world.executions())]


async def test_a_moved_repository_starts_only_its_default_branch(world: World) -> None:
    await world.git.commit(world.directory, "pipeline.yaml", PIPELINE)
    names = [f"HEAD:refs/{kind}/{kind}-{number}" for kind in ("heads", "tags") for number in range(4)]
    assert await push(world, "HEAD:refs/heads/master", *names) == ["master"]
    trigger = Trigger(name="all", destination_arn="", events=("all",))
    pushes = await world.harness.emitted(GitPushed)
    assert [event.ref for event in pushes if triggers.is_fired(trigger, event)] == ["refs/heads/master"]
    assert len(pushes) == 9


async def test_many_refs_are_read_only_if_there_can_be_a_pipeline(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    reads = Mock(wraps=ObjectDatabase)
    monkeypatch.setattr(repositories, "ObjectDatabase", reads)
    names = [f"HEAD:refs/heads/topic-{number}" for number in range(5)]
    await push(world, "main")
    reads.reset_mock()
    for text in ("new", "moved"):
        await world.git.commit(world.directory, "file", text)
        assert (await push(world, *names), reads.call_count) == ([], 0)


async def test_a_moved_ref_is_read_if_its_pipeline_may_be_on_the_way(world: World) -> None:
    """The bulk push is handled first, as if the catalog did not have the pipeline of an earlier push yet."""
    await push(world, "main")
    [pushed] = await world.harness.emitted(GitPushed)
    commit = await world.git.commit(world.directory, "pipeline.yaml", PIPELINE)
    await world.git("push", "--quiet", "origin", "main", cwd=world.directory)
    moved = msgspec.structs.replace(pushed, old=pushed.new, new=commit, is_bulk=True)
    await world.harness.publish(moved)
    await world.harness.until_idle()
    assert [request.may_replace for request in await world.harness.emitted(PipelineTriggered)] == [True]


async def test_a_pipeline_of_the_api_starts_for_a_few_tags_but_not_for_many(world: World) -> None:
    source = action("Fetch", "Source/CodeCommit", RepositoryName="web", BranchName="main")
    filters = {"sourceActionName": "Fetch", "push": [{"tags": {"includes": ["v*"]}}]}
    declaration = {
        "name": "web",
        "stages": [stage(source)],
        "triggers": [{"providerType": "CodeStarSourceConnection", "gitConfiguration": filters}],
    }
    defined = PipelineDefined(pipeline=PipelineId("web"), change="create", declaration=json.dumps(declaration))
    await client.send(world.harness.process, defined)
    assert await push(world, *(f"HEAD:refs/tags/v1.{number}" for number in range(4))) == []
    assert await push(world, "HEAD:refs/tags/v1.10", "HEAD:refs/tags/v1.9") == ["v1.9", "v1.10"]


async def test_a_few_refs_start_in_the_order_of_their_history_and_versions(world: World) -> None:
    base = await world.git.commit(world.directory, "pipeline.yaml", PIPELINE)
    release = await world.git.commit(world.directory, "file", "release")
    await world.git("tag", "--message=Release", "v1.10", cwd=world.directory)
    await world.git.commit(world.directory, "file", "newest")
    fix = (await world.git("commit-tree", "-p", base, "-m", "Fix", f"{release}^{{tree}}", cwd=world.directory)).strip()
    started = await push(world, "main", "v1.10", f"{fix}:refs/tags/v1.9", f"{base}:refs/tags/zero")
    assert started == ["zero", "v1.9", "v1.10", "main"]


def test_versions_are_sorted_by_their_numbers_and_after_their_prereleases() -> None:
    names = ["v1.9", "v1.10a1", "v1.10-beta.2", "v1.10-rc2", "v1.10-rc10", "v1.10", "v1.10-1", "v1.10.1", "v2"]
    assert sorted(random.Random(1).sample(names, len(names)), key=bulk_push.to_version_key) == names


def test_separate_pushes_that_are_published_together_are_counted_separately() -> None:
    updates = [
        RefUpdate(f"refs/tags/v{second}", NO_COMMIT, "1" * 40, "user:ann", second * 1000, 0) for second in range(5)
    ]
    assert bulk_push.find_bulk_updates(updates, "refs/heads/main") == set()
