"""What starts a pipeline, and what its sources, rules and deployments then do, with real git and the real functions."""

from __future__ import annotations

import datetime
import io
import re
import tarfile
from typing import Any

import pytest
from msgspec.structs import replace
from tests.cloud.pipeline.local_system import World

from sixfold.bus import NewRecord
from sixfold.errors import TemporaryError, UsageError
from sixfold.testing import Harness
from sixfold_events.types.deploy import DeploymentFinished, DeploymentRequested
from sixfold_events.types.git import NO_COMMIT, GitPushed, PullRequestChanged
from sixfold_events.types.pipeline import ActionReported, PipelineDefined, PipelineSignalled
from sixfold_events.unique_ids import PipelineId
from sixfold_functions.deploy import catalog as deploy_catalog
from sixfold_functions.deploy.client import build_deployment_owner
from sixfold_functions.deploy.entries import Alarm
from sixfold_functions.deploy.task.alarms import new_alarm
from sixfold_functions.git import catalog as git_catalog
from sixfold_functions.git.client import GitRepositories
from sixfold_functions.pipeline import client, handlers
from sixfold_functions.pipeline.source import triggers
from sixfold_functions.pipeline.task import tasks
from sixfold_functions.shared.stores import content_store

GATE = "stages: [{name: gate, actions: [{name: gate, category: Approval}]}]\nversion: 1\n"
SHIP = (
    "stages: [{name: deploy, actions: [{name: ship, category: Deploy, application: web, group: live}]}]\nversion: 1\n"
)
BRANCHES = "{branches: [main, 'release/*', '!release/old']}"
FILTERS = [
    # What `on` says; the ref of the push, or the change and destination of the pull request; why nothing starts.
    ("{}", "heads/main", ""),
    ("{}", "heads/master", "the push to master started nothing; the pipeline starts with pushes to main"),
    ("{}", "tags/main", "the push of the tag main started nothing"),
    ("{}", "OPEN main", "pull request 7 into main started nothing"),
    (BRANCHES, "heads/release/1", ""),
    (BRANCHES, "heads/release/1/fix", "starts with pushes to main, release/* except release/old"),
    (BRANCHES, "heads/release/old", "started nothing"),
    ("{tags: ['v*']}", "tags/v1", ""),
    ("{tags: ['v*']}", "heads/main", "starts with tags v*"),
    ("{tags: ['v*'], paths: [src]}", "tags/v1", ""),
    ("{paths: ['docs/**']}", "heads/main", ""),
    ("{paths: ['!docs/**']}", "heads/main", "changed none of the paths"),
    ("{pull_requests: }", "UPDATED dev", ""),
    ("{pull_requests: }", "CLOSED dev", "started nothing"),
    ("{pull_requests: {branches: [main], events: [CLOSED]}}", "CLOSED main", ""),
    ("{pull_requests: {branches: [main]}}", "OPEN dev", "starts with pull requests into main"),
    ("{pull_requests: , paths: ['src/**']}", "OPEN main", "changed none of the paths"),
]


def build_change(world: World, description: str, old: str, new: str, options: tuple[str, ...] = ()) -> triggers.Change:
    repository_id = GitRepositories(world.harness.data_dir).get_id("web")
    if "/" in description:
        fields: dict[str, Any] = {"repository": "web", "ref": f"refs/{description}", "pusher": "operator:bootstrap"}
        return GitPushed(**fields, repository_id=repository_id, old=old, new=new, pushed_at_ms=1, options=list(options))
    change, destination = description.split()
    return PullRequestChanged(
        repository="web",
        repository_id=repository_id,
        pull_request_id="7",
        change=change,
        source_ref="refs/heads/topic",
        destination_ref=f"refs/heads/{destination}",
        source_commit=new,
        merge_base=old,
        merged_commit="",
        actor="operator:bootstrap",
        at_ms=1,
    )


@pytest.mark.slow
async def test_filters_decide_what_starts_a_pipeline_and_say_why_not(harness: Harness, world: World) -> None:
    await harness.stop()
    commits = {}
    without_pipeline = await world.git.head(world.directory)
    for on in dict.fromkeys(case[0] for case in FILTERS):
        old = await world.git.commit(world.directory, "pipeline.yaml", f"on: {on}\n{GATE}")
        commits[on] = old, await world.git.commit(world.directory, "docs/a.md", on)
    await world.git("push", "--quiet", "origin", "HEAD:main", cwd=world.directory)
    for on, description, reason in FILTERS:
        [request] = await triggers.match_triggers(harness.process, build_change(world, description, *commits[on]), "id")
        assert (bool(request.ignored), reason in request.ignored) == (bool(reason), True), (
            on,
            description,
            request.ignored,
        )
    [skipped] = await triggers.match_triggers(
        harness.process, build_change(world, "heads/main", *commits["{}"], ("ci.skip",)), "id"
    )
    [with_variable] = await triggers.match_triggers(
        harness.process, build_change(world, "heads/main", *commits["{}"], ("ci.variable=A=b=c",)), "id"
    )
    assert ("ci.skip" in skipped.ignored, with_variable.variables) == (True, {"A": "b=c"})
    assert (
        await triggers.match_triggers(
            harness.process, build_change(world, "heads/main", commits["{}"][0], NO_COMMIT), "id"
        )
        == []
    )
    assert (
        await triggers.match_triggers(
            harness.process, build_change(world, "heads/main", NO_COMMIT, without_pipeline), "id"
        )
        == []
    )


@pytest.mark.slow
@pytest.mark.integrity
async def test_the_default_branch_is_deployed_as_it_is_and_only_once(harness: Harness, world: World) -> None:
    await world.git("push", "--quiet", "origin", "HEAD:master", cwd=world.directory)
    await GitRepositories(harness.data_dir).set_default_branch("web", "master")
    commit = await world.run(SHIP, branch="master", page="hello")
    *_, pushed = await harness.records("git.pushed")
    await harness.publish_records(NewRecord(pushed.topic, pushed.value, pushed.key, pushed.headers))
    await harness.until_idle()
    [request] = await harness.emitted(DeploymentRequested)
    with tarfile.open(
        fileobj=io.BytesIO(
            await content_store.get_store(harness.process.data_dir).get(
                build_deployment_owner(request.deployment_id), request.artifact
            )
        )
    ) as packed:
        assert (request.revision, sorted(packed.getnames())) == (commit, ["README.md", "page", "pipeline.yaml"])
    assert re.fullmatch("d-[A-Z0-9]{9}", request.deployment_id), "hooks and the API expect the form of AWS"
    fields = {name: getattr(request, name) for name in ("deployment_id", "application", "group", "revision", "creator")}
    rollback = fields | {"creator": f"rollback:{request.deployment_id}", "deployment_id": "r"}
    await harness.publish(DeploymentFinished(**rollback, status="Failed", reason="not of this execution"))
    await harness.publish(DeploymentFinished(**fields, status="Failed", reason="i-1 failed"))
    await harness.until_idle()
    [execution] = await world.executions()
    assert execution.reason == f"deploy/ship: deployment {request.deployment_id} to live failed: i-1 failed"


@pytest.mark.slow
async def test_a_branch_with_the_name_of_a_commit_or_a_ref_does_not_stand_in_for_it(
    harness: Harness, world: World
) -> None:
    commit = await world.run(GATE)
    for name in (commit, "refs/heads/main"):
        await world.run(SHIP, branch=f"refs/heads/{name}", note=name)
    for ref in ("", commit, "refs/heads/main"):
        request = await triggers.start(harness.process, "web", execution="id", actor="user:ann", ref=ref)
        assert request.origin is not None
        assert (request.origin.commit, "Manual" in request.declaration) == (commit, True)
    request = await triggers.start(harness.process, "web", execution="id", actor="user:ann", ref=commit[:12])
    assert request.origin is not None
    assert (request.origin.commit, request.origin.ref) == (commit, "")
    await world.run(SHIP, branch=f"refs/heads/{commit[:12]}", note="short")
    with pytest.raises(UsageError, match="is ambiguous"):
        await triggers.start(harness.process, "web", execution="id", actor="user:ann", ref=commit[:12])


@pytest.mark.slow
async def test_an_operators_pull_request_does_not_get_the_operators_permissions(harness: Harness, world: World) -> None:
    commit = await world.run(f"on: {{pull_requests: }}\n{SHIP}")
    await harness.publish(build_change(world, "OPEN main", commit, commit))
    await harness.until_idle()
    [execution] = await world.executions()
    assert "a pull request is not an operator" in execution.reason


@pytest.mark.slow
async def test_rules_pass_or_fail_with_their_reason(harness: Harness, world: World) -> None:
    rules = {
        "VariableCheck, configuration: {Variable: '#{source.BranchName}', Operator: MATCHES, Value: 'ma.n'}": "is true",
        "VariableCheck, configuration: {Variable: a, Operator: NE, Value: a}": "'a' NE 'a' is false",
        "VariableCheck, configuration: {Variable: abc, Operator: CONTAINS, Value: b}": "is true",
        "VariableCheck, configuration: {Variable: a, Operator: MATCHES, Value: '('}": "not a usable regular",
        "VariableCheck, configuration: {Variable: a, Operator: MATCHES, Value: 'a{100}'}": "repeats too much",
        "DeploymentWindow, configuration: {Cron: '* * * * * ? *'}": "the window is open",
        "DeploymentWindow, configuration: {Cron: '* * * * * ? 2014'}": "does not open",
        "CloudWatchAlarm, configuration: {AlarmName: calm}": "alarm calm is OK",
        "CloudWatchAlarm, configuration: {AlarmName: errors, WaitTime: 5}": "alarm errors is ALARM: reason",
        "CloudWatchAlarm, configuration: {AlarmName: nothing}": "there is no alarm nothing",
        "CloudWatchAlarm, configuration: {AlarmName: errors, AlarmStates: Alarm}": "AlarmStates is 'Alarm'",
        "CloudWatchAlarm, configuration: {AlarmName: unset}": "does not evaluate",
        "Commands, commands: ['test -f pipeline.yaml', 'exit 3']": "exit code 3",
    }
    for name, state in (("calm", "OK"), ("errors", "ALARM")):
        alarm = Alarm(name=name, state=state, reason="reason", state_time=0)
        await harness.publish(deploy_catalog.STORE.to_event(deploy_catalog.ALARMS.put(name, alarm)))
    unset = replace(new_alarm("unset", 0), metric={"Threshold": 1})
    await harness.publish(deploy_catalog.STORE.to_event(deploy_catalog.ALARMS.put(unset.name, unset)))
    check = "{name: check, category: Approval}"
    stages = [
        f"- {{name: s{number}, actions: [{check}], before_entry: {{result: SKIP, rules: [{{provider: {rule}}}]}}}}"
        for number, rule in enumerate(rules)
    ]
    await world.run("\n".join(["version: 1", "stages:", *stages]))
    while (execution := (await world.executions())[0]).status == "InProgress":
        approval = ActionReported(
            pipeline=execution.pipeline_id, execution=execution.id, run=execution.runs[-1].id, status="Succeeded"
        )
        await client.send(harness.process, approval)
        await harness.until_idle()
    rule_runs = [rule_run for rule_run in execution.runs if rule_run.kind == "BEFORE_ENTRY"]
    for run, expected_text in zip(rule_runs, rules.values(), strict=True):
        assert expected_text in run.summary
        assert (run.status == "Succeeded") == expected_text.endswith(("true", "is open", "OK", "evaluate"))


def test_a_window_opens_at_the_first_minute_that_matches_in_its_time_zone() -> None:
    friday = datetime.datetime(2014, 11, 14, 16, 59, 30, tzinfo=datetime.UTC)
    opens = [tasks.find_window_start("* * 9-16 ? * MON-FRI *", zone, friday) for zone in ("UTC", "Europe/Berlin")]
    assert [f"{opens_at:%d %H:%M}" for opens_at in opens] == ["14 16:59", "17 08:00"]
    assert f"{tasks.find_window_start('0 30 3 ? * 1', 'UTC', friday):%A %H:%M}" == "Sunday 03:30"


@pytest.mark.slow
async def test_old_executions_are_dropped_and_a_deleted_pipeline_leaves_only_its_sequence(
    harness: Harness, world: World
) -> None:
    for note in "12345":
        await world.run(GATE, note=note)
    pipeline_id = (await client.read_history(harness.process)).pipeline("web").id
    await client.send(harness.process, PipelineSignalled(pipeline=pipeline_id, signal="retain", actor="x", option="2"))
    retained = [(execution.number, execution.phase.value) for execution in await world.executions()]
    assert retained == [(5, "Waiting"), (4, "Superseded"), (1, "Running")]
    oldest = (await world.executions())[-1].id
    web = (await world.executions())[-1].pipeline_id
    await client.send(harness.process, PipelineSignalled(pipeline=web, signal="abandon", actor="x", execution=oldest))
    await harness.until_idle()
    assert [execution.number for execution in await world.executions()] == [5, 4]
    await client.send(harness.process, PipelineDefined(pipeline=web, change="delete"))
    await harness.until_idle()
    assert (await world.executions(), list(await harness.table(handlers.advance, "state"))) == ([], [web])


@pytest.mark.slow
async def test_no_name_of_a_pipeline_reaches_the_rows_of_another(harness: Harness, world: World) -> None:
    await world.run(GATE)
    before = await harness.table(handlers.advance, "state")
    web = (await world.executions())[0].pipeline_id
    names = [key for key in before if key != web]
    await harness.publish(*(PipelineDefined(pipeline=PipelineId(name), change="delete") for name in (*names, "", "/")))
    await harness.publish(PipelineSignalled(pipeline=web, signal="abandon", actor="x", execution="../declaration"))
    await harness.until_idle()
    assert await harness.table(handlers.advance, "state") == before


@pytest.mark.slow
async def test_a_lost_commit_or_repository_is_not_taken_for_a_deleted_one(harness: Harness, world: World) -> None:
    await world.git("tag", "tree", "HEAD^{tree}", cwd=world.directory)
    await world.git("push", "--quiet", "origin", "tree", cwd=world.directory)
    commit = await world.run(GATE)
    lost = build_change(world, "heads/main", commit, "1" * 40)
    await harness.publish(lost)
    await harness.until_idle()
    [letter] = await harness.dead_letters(handlers.source)
    assert f"has lost the commit {'1' * 40}" in str(letter)

    await GitRepositories(harness.data_dir).delete("web")
    with pytest.raises(TemporaryError, match="repository 'web' is missing"):
        await triggers.match_triggers(harness.process, lost, "id")
    await git_catalog.STORE.write(harness.process, git_catalog.REPOSITORIES.delete(lost.repository_id))
    assert await triggers.match_triggers(harness.process, lost, "id") == []
