"""The checks of pull requests and the end of obsolete executions, with real git, the real functions and real builds."""

from __future__ import annotations

import json
from typing import Any

import msgspec
import pytest
from tests.cloud.pipeline.local_system import World, role
from tests.support.timeouts import HANG_TIMEOUT_S
from tests.support.waiting import eventually

from sixfold.machine.clock import SystemClock
from sixfold_events.types.git import NO_COMMIT, GitPushed, PullRequestChanged
from sixfold_events.types.pipeline import PipelineDefined
from sixfold_events.unique_ids import PipelineId
from sixfold_functions.git.client import GitRepositories
from sixfold_functions.git.model import statuses
from sixfold_functions.git.pushes.push_events import PushEventPublisher
from sixfold_functions.pipeline import client, handlers
from sixfold_functions.pipeline.build import processes
from sixfold_functions.pipeline.source import pipeline_yaml

pytestmark = pytest.mark.slow

GATE = "stages: [{name: gate, actions: [{name: gate, category: Approval}]}]\nversion: 1\n"
PULLS = f"on: {{pull_requests: {{branches: [main, lax]}}, paths: ['src*']}}\n{GATE}"
PUSHES = f"on: {{branches: ['topic*'], paths: ['src*']}}\n{GATE}"


async def push(world: World, *arguments: str) -> None:
    await world.git(
        "push", "--quiet", "origin", *arguments, cwd=world.directory, env={"GIT_COMMITTER_NAME": "operator:bootstrap"}
    )
    await PushEventPublisher(GitRepositories(world.harness.data_dir), world.harness.bus, SystemClock()).sweep()


def build_push(world: World, **fields: Any) -> GitPushed:
    repository_id = GitRepositories(world.harness.data_dir).get_id("web")
    return GitPushed(repository="web", repository_id=repository_id, pusher="", pushed_at_ms=1, **fields)


async def create_branch(world: World, name: str, option: str) -> None:
    """Pushes the working copy's commit with a push option, which a push to a directory cannot carry."""
    ref = f"refs/heads/{name}"
    commit = await world.git.head(world.directory)
    await world.git("push", "--quiet", "--force", "origin", f"HEAD:{ref}", cwd=world.directory)
    await world.harness.publish(build_push(world, ref=ref, old=NO_COMMIT, new=commit, options=[option]))
    await world.harness.until_idle()


async def change_pull(world: World, number: int, base: str, change: str = "OPEN", into: str = "main") -> None:
    """Publishes a change of a pull request from `topic<number>`, whose commit is that of the working copy."""
    await world.harness.publish(
        PullRequestChanged(
            repository="web",
            repository_id=GitRepositories(world.harness.data_dir).get_id("web"),
            pull_request_id=str(number),
            change=change,
            source_ref=f"refs/heads/topic{number}",
            destination_ref=f"refs/heads/{into}",
            source_commit=await world.git.head(world.directory),
            merge_base=base,
            merged_commit="",
            actor="user:ann",
            at_ms=1,
        )
    )


async def read_check(world: World, number: int, pipeline: str = "web") -> str:
    await world.harness.until_idle()
    view = await world.harness.process.view(statuses.TOPIC.name, statuses.Statuses)
    repository_id = GitRepositories(world.harness.data_dir).get_id("web")
    commit = await world.git.head(world.directory)
    checks = view.get_for_pull_request(repository_id, commit, str(number), f"refs/heads/topic{number}")
    status = checks.get(f"pipeline/{pipeline}")
    return f"{status.state}: {status.description}" if status else "missing"


async def test_each_pull_request_gets_a_reason_and_only_the_destination_can_exempt_it(world: World) -> None:
    cases = [
        # The destination's file; the file that the pull request changes, and its text; a push option; the check.
        (PULLS, "docs", "", "", "success: pull request 0 into main changed none of the paths"),
        (PULLS, "src", "", "ci.skip", "pending: Execution 1"),
        (PULLS, "pipeline.yaml", PULLS.replace("src*", "none"), "", "pending: Execution 2"),
        (PULLS, "pipeline.yaml", GATE, "", "failure: pipeline.yaml of main requires an execution, but: pull request"),
        (PULLS, "pipeline.yaml", "version: 2", "ci.skip", "failure: pipeline.yaml of main requires"),
        (PULLS, "pipeline.yaml", None, "", "but: the commit has no pipeline.yaml"),
        (PUSHES, "src", "", "", "pending: Execution 3"),
        (PUSHES, "src", "", "ci.skip", "pending: the push had the option ci.skip"),
        (PUSHES, "docs", "", "ci.skip", "success: pull request 8 into main changed none"),
        (PUSHES, "pipeline.yaml", f"{PUSHES}\n", "ci.skip", "pending: the push had the option ci.skip"),
        (GATE, "docs", "", "", "pending: the push to topic10 started nothing; the pipeline starts with pushes to main"),
    ]
    bases: dict[str, str] = {}
    for number, (destination, path, text, option, expected) in enumerate(cases):
        if destination not in bases:
            bases[destination] = await world.git.commit(world.directory, "pipeline.yaml", destination)
            await create_branch(world, "main", "ci.skip")
        await world.git("reset", "--quiet", "--hard", bases[destination], cwd=world.directory)
        if text is None:
            (world.directory / path).unlink()
            await world.git("commit", "--all", "--message=Remove", cwd=world.directory)
        else:
            await world.git.commit(world.directory, path, text or str(number))
        await create_branch(world, f"topic{number}", option)
        await change_pull(world, number, bases[destination])
        assert expected in await read_check(world, number)


async def test_a_success_of_the_same_commit_elsewhere_does_not_count_also_for_a_pipeline_of_the_api(
    world: World,
) -> None:
    declaration = json.loads(msgspec.json.encode(pipeline_yaml.parse(PULLS.encode(), "web"))) | {"name": "api"}
    await world.harness.publish(
        PipelineDefined(pipeline=PipelineId("api"), change="create", declaration=json.dumps(declaration))
    )
    base = await world.run(PULLS)
    hidden = await world.run(PULLS, branch="refs/heads/lax", src="changed")
    await world.run(PULLS, branch="refs/heads/topic1", docs="changed")
    await change_pull(world, 1, base)
    await change_pull(world, 1, base, "CLOSED")
    await change_pull(world, 2, hidden, into="lax")
    assert await read_check(world, 1) == "error: Execution 1: pull request 1 was closed"
    for pipeline in ("web", "api"):
        states = [(await read_check(world, number, pipeline)).partition(":")[0] for number in (1, 2, 3)]
        assert [state == "success" for state in states] == [False, True, False]


async def test_a_deleted_ref_or_a_forced_push_stops_the_executions_of_the_removed_commits(world: World) -> None:
    text = f"mode: PARALLEL\non: {{branches: ['**'], tags: ['v*'], pull_requests: }}\n{GATE}"
    first = await world.run(text)
    await world.run(text, note="removed")
    await push(world, "HEAD:refs/heads/topic1", "HEAD:refs/tags/v1")
    await world.harness.until_idle()
    await change_pull(world, 1, first)
    await change_pull(world, 1, first, "UPDATED")
    await world.harness.until_idle()
    await push(world, "--force", f"{first}:main", ":topic1", ":v1")
    await world.harness.until_idle()
    executions = sorted(await world.executions(), key=lambda execution: (execution.ref, execution.number))
    assert [(execution.status, execution.reason, execution.runs[-1].status) for execution in executions] == [
        ("InProgress", "", "InProgress"),
        ("Stopped", "a forced push removed the commit from main", "Abandoned"),
        ("InProgress", "", "InProgress"),
        ("Stopped", "topic1 was deleted", "Abandoned"),
        ("Stopped", "pull request 1 was updated", "Abandoned"),
        ("InProgress", "", "InProgress"),
        ("Stopped", "v1 was deleted", "Abandoned"),
    ]


async def list_running(world: World, pipeline: str = "web") -> list[tuple[str, str]]:
    """Returns the ref and the commit of each execution that has not ended."""
    await world.harness.until_idle()
    executions = (await client.read_history(world.harness.process)).executions(pipeline)
    running = [execution for execution in executions if execution.status == "InProgress"]
    return sorted((execution.ref, execution.origin.commit) for execution in running if execution.origin)


async def amend(world: World, message: str) -> str:
    await world.git("commit", "--amend", f"--message={message}", cwd=world.directory)
    return await world.git.head(world.directory)


async def test_a_forced_push_that_stops_an_execution_starts_its_replacement_whatever_the_paths(world: World) -> None:
    text = f"mode: PARALLEL\n{PUSHES}"
    topic = "refs/heads/topic"
    declaration = json.loads(msgspec.json.encode(pipeline_yaml.parse(text.encode(), "web"))) | {"name": "api"}
    declaration["roleArn"] = "arn:aws:iam::000000000000:role/api"
    await world.harness.publish(role("api", {"Action": "*", "Resource": "*"}, pipeline="api"))
    await world.harness.publish(
        PipelineDefined(pipeline=PipelineId("api"), change="create", declaration=json.dumps(declaration))
    )
    await world.harness.until_idle()

    async def push_and_expect(*commits: str) -> None:
        await push(world, "--force", f"HEAD:{topic}")
        for pipeline in ("web", "api"):
            assert await list_running(world, pipeline) == sorted((topic, commit) for commit in commits)

    (world.directory / "src").write_text("1")
    await world.git.commit(world.directory, "pipeline.yaml", text)
    await push_and_expect(await world.git.commit(world.directory, "docs", "1"))
    # Only the commit before the amended one has changed `src`.
    replacement = await amend(world, "The docs")
    await push_and_expect(replacement)
    await world.git.commit(world.directory, "docs", "2")
    await push_and_expect(replacement)
    await amend(world, "Stops nothing, and changes no path")
    await push_and_expect(replacement)
    await world.git.commit(world.directory, "src", "2")
    await world.git("push", "--quiet", "origin", f"HEAD:{topic}", cwd=world.directory)
    skipped = await world.git.head(world.directory)
    amended = await amend(world, "Changes src since the merge base")
    await world.git("push", "--quiet", "--force", "origin", f"HEAD:{topic}", cwd=world.directory)
    await world.harness.publish(build_push(world, ref=topic, old=skipped, new=amended))
    assert await list_running(world) == sorted([(topic, replacement), (topic, amended)])


async def test_moved_tags_and_updated_pull_requests_replace_the_executions_that_they_stop(world: World) -> None:
    old = await world.run(f"mode: PARALLEL\non: {{tags: ['v*'], pull_requests: {{events: [OPEN]}}}}\n{GATE}")
    await push(world, "HEAD:refs/tags/v1")
    await change_pull(world, 1, old)
    await world.harness.until_idle()
    new = await amend(world, "Amended")
    await push(world, "HEAD:refs/heads/topic1")
    for number in (1, 2):
        await change_pull(world, number, old, "UPDATED")
        await world.harness.publish(build_push(world, ref=f"refs/tags/v{number}", old=old, new=new, is_bulk=True))
    assert await list_running(world) == [("refs/pull/1/head", new), ("refs/tags/v1", new)]


@pytest.mark.needs("bwrap")
async def test_a_branch_is_built_while_pull_requests_fill_their_slots_and_closing_kills_their_builds(
    world: World,
) -> None:
    command = 'test -z "$SIXFOLD_PULL_REQUEST" || exec sleep 600'
    action = {"name": "test", "category": "Test", "commands": [command]}
    text = json.dumps(
        {
            "version": 1,
            "on": {"branches": ["main"], "pull_requests": {}},
            "stages": [{"name": "test", "actions": [action]}],
        }
    )
    base = await world.git.commit(world.directory, "pipeline.yaml", text)
    await push(world, "HEAD:refs/heads/topic")
    numbers = range(handlers.build.concurrency)
    for number in numbers:
        await change_pull(world, number, base)

    async def list_sleeping_runs() -> list[str]:
        runs = [execution.runs[-1].id for execution in await world.executions() if execution.pull_request]
        return [run for run in runs if processes.find_marked(run)]

    async def are_slots_full() -> bool:
        return len(await list_sleeping_runs()) == handlers.build_pull_request.concurrency

    async def has_branch_succeeded() -> bool:
        return (await world.executions())[0].status == "Succeeded"

    await eventually(are_slots_full, "the builds of pull requests run", 60)
    await push(world, "HEAD:main")
    await eventually(has_branch_succeeded, "main is built", 60)
    for number in numbers:
        await change_pull(world, number, base, "CLOSED")
    await world.harness.until_idle(HANG_TIMEOUT_S)
    assert [execution.status for execution in await world.executions()] == ["Succeeded", *["Stopped"] * len(numbers)]
    assert await list_sleeping_runs() == []
