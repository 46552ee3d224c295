"""Each button acts on what its dialog shows and on nothing else, and reports the outcome.

Each test has two candidates for the object, and changes the system while a dialog is open. The tests share one system
and one Chromium. **Roll back** of a release is in test_releases.py, and **Promote** in tests/cloud/mysql.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from tests.cloud.deploy.cloud import Json, unique
from tests.cloud.deploy.conftest import needs_haproxy  # noqa: F401
from tests.cloud.deploy.local_system import hooks
from tests.cloud.deploy.test_balancer import ADDRESSES, running_site
from tests.cloud.git.cloud import running_cloud
from tests.cloud.pipeline.cloud import Cloud, action, stage
from tests.framework.cli.commands import Sixfold
from tests.framework.dashboard import depot
from tests.framework.dashboard.person import NOTHING_DONE, Person, sign_in
from tests.support.records import read_all
from tests.support.waiting import eventually_sync

from sixfold.bus import Cleanup, Record, TopicSpec
from sixfold.capability import Capability
from sixfold.dashboard import panel
from sixfold.publisher import Publisher
from sixfold.worker.failures.dead_letters import DeadLetters
from sixfold.workflows import client as workflows
from sixfold_events import Event
from sixfold_events.types.git import GitPushed
from sixfold_functions.deploy import client as deployments
from sixfold_functions.deploy import settings
from sixfold_functions.kms.capability import capability as kms
from sixfold_functions.pipeline import client as pipeline_client
from sixfold_functions.pipeline.capability import capability as pipelines
from sixfold_functions.pipeline.source import triggers

pytestmark = [pytest.mark.slow, pytest.mark.timeout(200)]


@pytest.fixture(scope="module")
def cloud(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cloud]:
    own = Capability(name="depot", summary="", handlers=depot.__name__)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv(settings.AGENT_TIMEOUT_VARIABLE, "3600")  # a deployment to a silent instance stays in progress
        patch.setattr(panel, "OUTCOME_WAIT_S", 100.0)  # no outcome depends on the machine's speed
        with running_cloud(Cloud, tmp_path_factory.mktemp("cloud") / "data", pipelines, kms, own) as running:
            plain = [TopicSpec(name="notes"), TopicSpec(name="prices", cleanup=Cleanup.COMPACT), TopicSpec(name="old")]
            running.loop.call(running.system.process.require_bus().create_topics, plain)
            yield running


@pytest.fixture(scope="module")
def person(cloud: Cloud, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Person]:
    link = Sixfold(cloud.system.data_dir).json("dashboard", "--operator")["url"]
    with sign_in(link, tmp_path_factory.mktemp("browser")) as signed_in:
        yield signed_in


def publish(cloud: Cloud, *events: Event) -> None:
    cloud.loop.call(Publisher(cloud.system.process.require_bus(), source="/test").publish, *events)


def read_records(cloud: Cloud, topic: str) -> list[Record]:
    return cloud.loop.call(read_all, cloud.system.process.require_bus(), topic)


LETTERS = "functions?name=track&tab=dead-letters"


def list_letters(cloud: Cloud) -> dict[str, int]:
    """The numbers of the waiting letters, by parcel."""

    async def read() -> dict[str, int]:
        async with DeadLetters(cloud.system.process.require_bus(), depot.track) as letters:
            return {(listed.letter.key or b"").decode(): listed.number async for listed in letters.iter_letters()}

    return cloud.loop.call(read)


def fail(cloud: Cloud, *parcels: str) -> None:
    depot.BROKEN.update(parcels)
    publish(cloud, *(depot.Scanned(parcel=parcel) for parcel in parcels))
    eventually_sync(lambda: list_letters(cloud).keys() >= set(parcels), "they are dead letters")


def discard(cloud: Cloud, *numbers: int) -> None:
    async def drop() -> None:
        async with DeadLetters(cloud.system.process.require_bus(), depot.track) as letters:
            await letters.drop(numbers or None)

    cloud.loop.call(drop)


@pytest.mark.parametrize("verb", ["Discard", "Redrive"])
def test_a_tables_button_takes_the_letters_that_the_filter_left_when_it_was_clicked(
    cloud: Cloud, person: Person, verb: str
) -> None:
    discard(cloud)
    red = [f"{verb}-red-{number}" for number in range(4)]
    blue = [f"{verb}-blue-{number}" for number in range(8)]
    fail(cloud, *red, *blue)
    person.open(LETTERS, f"{verb} listed (12)")
    person.filter("-red-")
    dialog = person.click(f"{verb} listed (4)")
    assert [parcel for parcel in (*red, *blue) if parcel in dialog] == red
    fail(cloud, late := f"{verb}-red-late")
    discard(cloud, list_letters(cloud)[red[0]])
    person.see(late)
    depot.BROKEN.clear()
    depot.HANDLED.clear()
    outcome = person.confirm()
    assert list_letters(cloud).keys() == {*blue, late}
    assert sorted(parcel for parcel, _ in depot.HANDLED) == (red[1:] if verb == "Redrive" else [])
    assert outcome.tone == "good"
    assert ("has handled 3 of 3" if verb == "Redrive" else "Discarded 3") in outcome.text
    assert "1 had already left" in outcome.text


def test_a_letters_buttons_take_that_letter_and_say_whether_it_returned(cloud: Cloud, person: Person) -> None:
    discard(cloud)
    fail(cloud, "first", "second", "third")
    person.open(LETTERS)
    assert person.run("document.querySelector('td[data-label=Key]')?.textContent") in list_letters(cloud)
    dialog = person.click("Redrive", "second is")
    assert ("second is unreadable" in dialog, "key second" in dialog) == (True, True)
    discard(cloud, list_letters(cloud)["second"])
    assert NOTHING_DONE in person.confirm().text
    person.click("Discard", "third is")
    fail(cloud, "fourth")
    assert person.confirm().text == "Discarded 1."
    assert list_letters(cloud).keys() == {"first", "fourth"}

    person.click("Redrive", "first is")
    outcome = person.confirm()
    assert (outcome.tone, "1 returned" in outcome.text, "first is unreadable" in outcome.text) == ("bad", True, True)

    depot.BROKEN.clear()
    depot.HANDLED.clear()
    publish(cloud, depot.Scanned(parcel="first", gate=2), depot.Scanned(parcel="fourth", gate=2))
    eventually_sync(lambda: len(depot.HANDLED) == 2, "the later events are handled")
    person.open(LETTERS)
    assert not person.run("document.querySelector('#toast').textContent"), "an outcome stays on its page"
    person.click("Redrive listed (2)")
    outcome = person.confirm()
    assert (outcome.tone, "its key has the later event" in outcome.text) == ("bad", True)
    assert "later event" in person.click("Redrive out of order", "first is")
    fail(cloud, "fifth")
    assert person.confirm() == ("good", "track has handled 1 of 1.")
    assert (depot.HANDLED[2:], list_letters(cloud).keys()) == ([("first", 0)], {"fourth", "fifth"})
    assert "fifth" not in person.click("Redrive listed out of order (1)")
    fail(cloud, "sixth")
    assert person.confirm().tone == "good"
    assert (depot.HANDLED[3:], list_letters(cloud).keys()) == ([("fourth", 0)], {"fifth", "sixth"})
    person.open("dead-letters?function=track&number=999")
    person.reload("has no dead letter 999", "Sign out", "Topics")


def test_publish_takes_the_type_that_it_names(cloud: Cloud, person: Person) -> None:
    person.open("topics?name=depot.desk", "Publish depot.found")
    dialog = person.click("Publish depot.lost")
    assert ("depot.desk" in dialog, "depot.lost" in dialog, "depot.found" in dialog) == (True, True, False)
    publish(cloud, depot.Found(parcel="other"))
    person.see("other")
    assert "Published to depot.desk" in person.confirm('{"parcel": "typed"}').text
    records = read_records(cloud, "depot.desk")
    assert {record.key: dict(record.headers)["ce_type"] for record in records} == {
        b"other": b"depot.found",
        b"typed": b"depot.lost",
    }


def test_a_plain_record_is_published_as_typed_to_the_topic_of_its_page(cloud: Cloud, person: Person) -> None:
    def read(topic: str) -> list[tuple[bytes | None, bytes | None]]:
        return [(record.key, record.value) for record in read_records(cloud, topic)]

    person.open("topics?name=old")
    person.click("Publish a record")
    cloud.loop.call(cloud.system.process.require_bus().delete_topic, "old")
    assert person.confirm("late").tone == "bad"

    person.open("topics?name=prices")
    assert "prices" in person.click("Publish a record")
    assert "has no key" in person.confirm_invalid('{"cents": 5}')
    assert "expected a value" in person.confirm_invalid("", key="tea")
    assert "begins like JSON" in person.confirm_invalid('{"cents": 5')
    assert "Published to prices" in person.confirm('{"cents": 5}').text
    assert (read("prices"), read("notes")) == ([(b"tea", b'{"cents": 5}')], [])
    person.see("plain")

    person.open("topics?name=notes")
    person.click("Publish a record")
    assert person.confirm("[ä] a line").tone == "good"
    assert read("notes") == [(None, "[ä] a line".encode())]
    person.open("topics?name=track.dlq", "Last events")
    assert "Publish a record" not in person.run("document.body.innerText")


def read_statuses(cloud: Cloud, *run_ids: str) -> list[str]:
    async def read() -> list[str]:
        reader = (await workflows.open_workflow(cloud.system.process, "deliver")).reader
        return [info.status if (info := await reader.read_info(run_id)) else "" for run_id in run_ids]

    return cloud.loop.call(read)


def start_runs(cloud: Cloud, status: str, *run_ids: str) -> None:
    if status != "running":
        depot.BROKEN.update(run_ids)
    publish(cloud, *(depot.Sent(parcel=run_id) for run_id in run_ids))
    eventually_sync(lambda: set(read_statuses(cloud, *run_ids)) == {status}, f"the runs are {status}")


@pytest.mark.parametrize(
    ("label", "before", "after"),
    [
        ("Cancel run", "running", "cancelled"),
        ("Terminate", "running", "cancelled"),
        ("Terminate", "failed", "cancelled"),
        ("Resume", "failed", "running"),
        ("Resume", "stuck", "running"),
    ],
)
def test_a_runs_buttons_take_that_run_in_that_state(
    cloud: Cloud, person: Person, label: str, before: str, after: str
) -> None:
    chosen, changed, other = (unique(before) for _ in range(3))
    start_runs(cloud, before, chosen, changed, other)
    person.open(f"workflows?name=deliver&run={changed}")
    assert changed in person.click(label)
    workflow = cloud.loop.call(workflows.open_workflow, cloud.system.process, "deliver")
    cloud.loop.call(workflows.RunControl(workflow, changed).terminate)
    eventually_sync(lambda: read_statuses(cloud, changed) == ["cancelled"], "it has ended")
    assert NOTHING_DONE in person.confirm().text
    person.open(f"workflows?name=deliver&run={chosen}")
    person.click(label)
    depot.BROKEN.discard(chosen)
    assert f"{chosen} is now {after}" in person.confirm().text
    assert read_statuses(cloud, chosen, other) == [after, before]


def test_a_signal_reaches_only_the_run_and_the_wait_that_were_shown(cloud: Cloud, person: Person) -> None:
    start_runs(cloud, "running", "valuable-1", "valuable-2")  # each needs two signatures
    person.open("workflows?name=deliver&run=valuable-1")
    assert "valuable-1" in person.click("Send depot.signed")
    publish(cloud, depot.Signed(parcel="valuable-1"))
    person.see("received")
    assert NOTHING_DONE in person.confirm().text
    person.open("workflows?name=deliver&run=valuable-1")
    person.click("Send depot.signed")
    sample = person.run("document.querySelector('dialog textarea').value")
    assert "expected 'valuable-1'" in person.confirm_invalid('{"parcel": "valuable-2"}')
    assert "parcel" in person.confirm_invalid("{}")
    assert person.confirm(sample) == ("good", "The run valuable-1 is now completed.")
    assert read_statuses(cloud, "valuable-1", "valuable-2") == ["completed", "running"]
    assert [record.key for record in read_records(cloud, "depot.signed")].count(b"valuable-1") == 1

    person.open("workflows?name=deliver&run=valuable-2")
    person.loop.call(person.browser.click, "Topic depot.signed")
    person.see("Publish depot.signed")


def test_without_the_code_of_a_workflow_its_signal_is_published_with_the_id_of_the_run(
    cloud: Cloud, person: Person, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sixfold.dashboard.workflows.WorkflowFunction", type(None))  # as for a released workflow
    start_runs(cloud, "running", "released-1", "released-2")
    person.open("workflows?name=deliver&run=released-2")
    person.click("Publish depot.signed")
    start_runs(cloud, "running", "released-3")
    assert "Published to depot.signed" in person.confirm().text
    eventually_sync(lambda: read_statuses(cloud, "released-2") == ["completed"], "it has its signal")
    assert read_statuses(cloud, "released-1", "released-3") == ["running", "running"]


def test_resume_takes_the_failed_runs_that_were_listed(cloud: Cloud, person: Person) -> None:
    start_runs(cloud, "failed", "north-1", "north-2", "south-1")
    person.open("workflows?name=deliver&status=failed&prefix=north")
    assert "north-2" in person.click("Resume listed (2)")
    start_runs(cloud, "failed", "north-3")
    depot.BROKEN.clear()
    assert "2 of 2" in person.confirm().text
    assert read_statuses(cloud, "north-1", "north-2", "north-3", "south-1") == ["running"] * 2 + ["failed"] * 2


class Pipeline:
    """A pipeline with a source and an approval."""

    def __init__(self, cloud: Cloud, **fields: str) -> None:
        self.cloud = cloud
        self.repository = unique("repository")
        self.first = cloud.commit(self.repository, {"version": "1"})[:12]
        eventually_sync(self._is_first_push_handled, "the first commit cannot start a second execution")
        source = action(
            "source", "Source/CodeCommit", outputs="code", RepositoryName=self.repository, BranchName="main"
        )
        self.name = cloud.create_pipeline(stage(source), stage(action("gate")), pipelineType="V2", **fields)
        self.page = f"pipelines?name={self.name}"

    def _is_first_push_handled(self) -> bool:
        bus = self.cloud.system.process.require_bus()
        lags = self.cloud.loop.call(bus.lag, "pipeline.source", [GitPushed.__event__.topic])
        return not any(lags.values())

    def push(self) -> str:
        """Returns a new commit, once its execution has it."""
        commit = self.cloud.commit(self.repository, {"version": unique("v")})[:12]
        eventually_sync(lambda: self.list_executions()[-1][0] == commit, "it has its source")
        return commit

    def decide(self, status: str) -> None:
        def find_token() -> Any:
            gate = self.cloud.pipelines.get_pipeline_state(name=self.name)["stageStates"][1]["actionStates"][0]
            return gate.get("latestExecution", {}).get("token")

        names = {"pipelineName": self.name, "stageName": "gate", "actionName": "gate"}
        token = eventually_sync(find_token, "an approval is open")
        self.cloud.pipelines.put_approval_result(**names, token=token, result={"status": status, "summary": ""})

    def list_executions(self) -> list[tuple[str, str]]:
        """The commit and the status of each, oldest first."""
        return [
            (
                "".join(source.get("revisionId", "")[:12] for source in summary.get("sourceRevisions", ())),
                summary["status"],
            )
            for summary in reversed(self.cloud.executions(self.name))
        ]

    def wait_for(self, *statuses: str) -> None:
        eventually_sync(lambda: tuple(status for _, status in self.list_executions()) == statuses, str(statuses))


@pytest.mark.parametrize(
    ("label", "status"), [("Approve", "Succeeded"), pytest.param("Reject", "Failed", marks=pytest.mark.long)]
)
def test_an_approval_names_its_commit_and_the_one_behind_it(
    cloud: Cloud, person: Person, label: str, status: str
) -> None:
    pipeline = Pipeline(cloud)
    older = pipeline.first
    person.open(pipeline.page, "Waits for approval")
    newer = pipeline.push()
    person.see(f"{pipeline.name}/2 waits to enter gate")
    assert newer not in person.run("document.querySelector('.stage.warning').innerText")
    for page, within in ((pipeline.page, "gate"), ("overview", pipeline.name)):
        person.open(page, "1 more waiting behind it", older)
        dialog = person.click(label, within)
        assert (older in dialog, newer in dialog) == (True, False)
    pipeline.decide("Approved")
    assert NOTHING_DONE in person.confirm().text
    pipeline.wait_for("Succeeded", "InProgress")

    person.open(pipeline.page)
    assert newer in person.click(label)
    pipeline.push()
    assert newer in person.confirm().text
    pipeline.wait_for("Succeeded", status, "InProgress")


def test_the_page_of_an_execution_decides_on_that_execution(cloud: Cloud, person: Person) -> None:
    pipeline = Pipeline(cloud, executionMode="PARALLEL")
    eventually_sync(lambda: pipeline.list_executions() == [(pipeline.first, "InProgress")], "it has its source")
    commits = [pipeline.first, pipeline.push(), pipeline.push()]
    ids = [summary["pipelineExecutionId"] for summary in reversed(cloud.executions(pipeline.name))]

    def click(label: str, index: int) -> None:
        person.open(f"{pipeline.page}&execution={ids[index]}", commits[index])
        dialog = person.click(label)
        assert [commit for commit in commits if commit in dialog] == [commits[index]]

    click("Reject", 0)
    Sixfold(cloud.system.data_dir).run_ok("pipeline", "approve", f"{pipeline.name}/1")
    assert NOTHING_DONE in person.confirm().text
    click("Approve", 1)
    pipeline.push()
    assert "was approved" in person.confirm().text
    pipeline.wait_for("Succeeded", "Succeeded", "InProgress", "InProgress")
    click("Reject", 2)
    assert "was rejected" in person.confirm().text
    pipeline.wait_for("Succeeded", "Succeeded", "Failed", "InProgress")


@pytest.mark.parametrize("is_from_file", [False, True])
def test_run_takes_the_commit_and_the_branch_that_it_named_even_if_a_push_overtakes_its_request(
    cloud: Cloud, person: Person, monkeypatch: pytest.MonkeyPatch, is_from_file: bool
) -> None:
    if is_from_file:
        name = repository = unique("repository")
        gate = "version: 1\nstages: [{name: release, actions: [{name: gate, category: Approval}]}]"
        shown = cloud.commit(repository, {"pipeline.yaml": gate})[:12]
    else:
        pipeline = Pipeline(cloud)
        name = pipeline.name
        repository = pipeline.repository
        shown = pipeline.first

    def read_origins() -> list[tuple[str, str, str]]:
        executions = cloud.loop.call(pipeline_client.read_history, cloud.system.process).executions(name)
        return [(run.trigger, run.origin.commit[:12], run.origin.ref) for run in executions if run.origin]

    start = triggers.start

    async def start_after_push(*arguments: Any, **options: Any) -> Any:
        await asyncio.to_thread(cloud.commit, repository, {"version": "2"})
        return await start(*arguments, **options)

    eventually_sync(read_origins, "the pipeline has run")
    monkeypatch.setattr(triggers, "start", start_after_push)
    person.open(f"pipelines?name={name}")
    assert shown in person.click("Run")
    assert person.confirm().tone == "busy"
    manual = eventually_sync(
        lambda: [origin for trigger, *origin in read_origins() if trigger == "StartPipelineExecution"],
        "it has a source",
    )
    assert manual == [[shown, "refs/heads/main"]]


@pytest.mark.long
def test_run_stop_retry_and_roll_back_of_a_pipeline_name_their_commits(cloud: Cloud, person: Person) -> None:
    pipeline = Pipeline(cloud)
    first = pipeline.first
    pipeline.decide("Approved")
    person.open(pipeline.page)
    assert first in person.click("Run")
    second = pipeline.push()
    assert NOTHING_DONE in person.confirm().text
    pipeline.decide("Approved")
    assert pipeline.list_executions() == [(first, "Succeeded"), (second, "Succeeded")]

    person.open(pipeline.page)
    assert first in person.click("Roll back").partition("Returns to")[2]
    third = pipeline.push()
    pipeline.decide("Rejected")
    assert NOTHING_DONE in person.confirm().text
    person.open(pipeline.page)
    assert third in person.click("Retry")
    fourth = pipeline.push()
    pipeline.decide("Rejected")
    assert NOTHING_DONE in person.confirm().text
    person.open(pipeline.page)
    assert fourth in person.click("Retry")
    person.confirm()
    pipeline.wait_for("Succeeded", "Succeeded", "Failed", "InProgress")

    person.open(pipeline.page)
    assert fourth in person.click("Stop", fourth)
    fifth = pipeline.push()
    assert "Stopped" in person.confirm().text
    pipeline.wait_for("Succeeded", "Succeeded", "Failed", "Stopped", "InProgress")
    pipeline.decide("Approved")
    person.open(pipeline.page)
    assert second in person.click("Roll back").partition("Returns to")[2]
    assert second in person.confirm().text
    assert fifth in person.click("Run")
    assert person.confirm().tone == "busy"
    expected = [(second, "InProgress"), (fifth, "InProgress")]
    eventually_sync(lambda: pipeline.list_executions()[5:] == expected, "both have their commits")


@pytest.mark.long
def test_the_buttons_of_a_pull_request_take_the_commit_that_was_shown(cloud: Cloud, person: Person) -> None:
    repository = unique("repository")
    base = cloud.commit(repository, {"shared": "base"})
    author = cloud.caller({"Action": "*", "Resource": "*"}, service="codecommit")
    numbers = {}
    for branch, path in (("merged", "shared"), ("squashed", "own"), ("conflicting", "shared")):
        cloud.git.create_branch(repositoryName=repository, branchName=branch, commitId=base)
        cloud.commit(repository, {path: branch}, branch)
        targets = [{"repositoryName": repository, "sourceReference": branch}]
        numbers[branch] = author.create_pull_request(title=branch, targets=targets)["pullRequest"]["pullRequestId"]

    def read(branch: str) -> Json:
        pull = cloud.git.get_pull_request(pullRequestId=numbers[branch])["pullRequest"]
        names = {"pullRequestId": numbers[branch]}
        approvals = cloud.git.get_pull_request_approval_states(**names, revisionId=pull["revisionId"])["approvals"]
        comments = cloud.git.get_comments_for_pull_request(**names)["commentsForPullRequestData"]
        [target] = pull["pullRequestTargets"]
        return {
            "commit": target["sourceCommit"],
            "state": "merged" if target["mergeMetadata"]["isMerged"] else pull["pullRequestStatus"],
            "approvals": len(approvals),
            "comments": len(comments),
        }

    for branch, label, effect in (
        ("merged", "Comment", {"comments": 1}),
        ("merged", "Approve", {"approvals": 1}),
        ("merged", "Revoke approval", {"approvals": 0}),
        ("merged", "Merge", {"state": "merged"}),
        ("squashed", "Squash and merge", {"state": "merged"}),
        ("conflicting", "Close", {"state": "CLOSED"}),
    ):
        page = f"pull-requests?id={numbers[branch]}"
        person.open(page)
        assert read(branch)["commit"] in person.click(label)
        pushed = cloud.commit(repository, {unique("file"): "more"}, branch)
        eventually_sync(lambda: read(branch)["commit"] == pushed, "it has the push")  # noqa: B023
        expected = {name: read(name) for name in numbers}
        assert NOTHING_DONE in person.confirm("Why?").text
        assert read(branch) == expected[branch]
        if label == "Revoke approval":  # the push has removed it
            person.open(page)
            person.click("Approve")
            person.confirm()
        person.open(page)
        if branch == "conflicting":
            person.see("These files have conflicts", "shared")
            assert "Squash and merge" not in person.run("document.body.innerText")
        assert pushed in person.click(label)
        assert person.confirm("Why?").tone == "good"
        expected[branch] |= effect
        assert {name: read(name) for name in numbers} == expected


def read_deployment(cloud: Cloud, deployment_id: str) -> Json:
    return dict(cloud.api.get_deployment(deploymentId=deployment_id)["deploymentInfo"])


@pytest.mark.parametrize("label", ["Stop", "Stop and roll back"])
def test_stop_takes_the_deployment_of_its_row(cloud: Cloud, person: Person, label: str) -> None:
    groups = [cloud.group(silent=True) for _ in range(2)]
    ended, other = (cloud.create(names, hooks(AfterInstall="true")) for names in groups)
    person.open("deployments")
    assert ended in person.click(label, ended)
    cloud.api.stop_deployment(deploymentId=ended)
    cloud.wait_for_status(ended, "Stopped")
    successor = cloud.create(groups[0], hooks(AfterInstall="true"))
    assert NOTHING_DONE in person.confirm().text
    person.click(label, successor)
    outcome = person.confirm()
    assert (outcome.tone, "Stopped" in outcome.text) == ("good", True)
    assert [read_deployment(cloud, name)["status"] for name in (successor, other)] == ["Stopped", "InProgress"]


@pytest.mark.long
def test_stop_and_roll_back_returns_to_the_revision_that_it_names(cloud: Cloud, person: Person, tmp_path: Path) -> None:
    names = cloud.group(agents=1)
    served = tmp_path / "served"
    served.touch()

    def start(version: str) -> str:
        """The deployment goes on when a file with the name `version` exists."""
        script = f"echo {version} > {served}; until [ -e {tmp_path}/{version} ]; do sleep 0.05; done"
        deployment_id = cloud.create(names, hooks(AfterInstall=script))
        eventually_sync(lambda: served.read_text() == f"{version}\n", "it is installed")
        return deployment_id

    def finish(version: str, deployment_id: str) -> None:
        (tmp_path / version).touch()
        cloud.wait_for_status(deployment_id, "Succeeded")

    def click(deployment_id: str, good_id: str) -> None:
        good = cloud.loop.call(deployments.read_history, cloud.system.process).get(good_id)
        person.open("deployments")
        assert good.revision in person.click("Stop and roll back", deployment_id).partition("Last good revision")[2]

    first = start("first")
    finish("first", first)
    second = start("second")
    click(second, first)
    finish("second", second)
    third = start("third")
    assert NOTHING_DONE in person.confirm().text
    click(third, second)
    outcome = person.confirm()
    assert (outcome.tone, "Its rollback" in outcome.text, served.read_text()) == ("good", True, "second\n")
    assert [read_deployment(cloud, name)["status"] for name in (second, third)] == ["Succeeded", "Stopped"]


@pytest.mark.long
def test_roll_back_deploys_the_revision_that_it_names_and_reports_its_failure(
    cloud: Cloud, person: Person, tmp_path: Path
) -> None:
    names = cloud.group(agents=1)
    served = tmp_path / "served"

    def deploy(version: str) -> str:
        script = f"[ ! -e {tmp_path}/broken ] && echo {version} > {served}"
        return str(cloud.deploy(names, hooks(AfterInstall=script))["deploymentId"])

    first, second = deploy("first"), deploy("second")
    person.open("deployments")
    assert first in person.click("Roll back", second).partition("Returns to")[2]
    third = deploy("third")
    assert NOTHING_DONE in person.confirm().text
    assert second in person.click("Roll back", third).partition("Returns to")[2]
    assert (person.confirm().tone, served.read_text()) == ("good", "second\n")
    (tmp_path / "broken").touch()
    person.open("deployments")
    person.click("Roll back", names["deploymentGroupName"])
    outcome = person.confirm()
    assert (outcome.tone, "Failed" in outcome.text) == ("bad", True)


@pytest.mark.long
@pytest.mark.usefixtures("needs_haproxy")
def test_the_buttons_of_blue_green_end_only_the_wait_that_was_shown(
    cloud: Cloud, person: Person, tmp_path: Path
) -> None:
    def start(stack: contextlib.ExitStack) -> str:
        directory = tmp_path / unique("site")
        directory.mkdir()
        site = stack.enter_context(cloud.loop.wrap_async_context_manager(running_site(cloud.system, directory)))
        names = cloud.group(
            agents=1,
            deploymentStyle={"deploymentType": "BLUE_GREEN", "deploymentOption": "WITH_TRAFFIC_CONTROL"},
            loadBalancerInfo={"targetGroupInfoList": [{"name": site.balancer.name}]},
            blueGreenDeploymentConfiguration={
                "deploymentReadyOption": {"actionOnTimeout": "STOP_DEPLOYMENT", "waitTimeInMinutes": 60},
                "terminateBlueInstancesOnDeploymentSuccess": {
                    "action": "TERMINATE",
                    "terminationWaitTimeInMinutes": 60,
                },
            },
        )
        green = unique("green")
        cloud.loop.call(cloud.system.start_agent, green, green)
        for name, address in ((f"{names['deploymentGroupName']}-0", ADDRESSES["b"]), (green, ADDRESSES["c"])):
            cloud.api.add_tags_to_on_premises_instances(
                instanceNames=[name], tags=[{"Key": "Address", "Value": address}]
            )
        deployment_id = cloud.create(names, hooks(AfterInstall="true"), targetInstances={"autoScalingGroups": [green]})
        cloud.wait_for_status(deployment_id, "Ready")
        return deployment_id

    def read_both() -> list[str]:
        return [read_deployment(cloud, name)["status"] for name in (kept, undone)]

    with contextlib.ExitStack() as stack:
        kept, undone = start(stack), start(stack)
        person.open("deployments")
        assert undone in person.click("Switch traffic", undone)
        cloud.api.continue_deployment(deploymentId=undone)
        cloud.wait_for_status(undone, "Baking")
        assert NOTHING_DONE in person.confirm().text
        assert read_both() == ["Ready", "Baking"]
        person.click("Switch traffic", kept)
        assert (person.confirm().tone, read_both()) == ("good", ["Baking", "Baking"])

        finished = start(stack)
        assert finished in person.click("Stop and roll back", finished)
        for wait, status in (("READY_WAIT", "Baking"), ("TERMINATION_WAIT", "Succeeded")):
            cloud.api.continue_deployment(deploymentId=finished, deploymentWaitType=wait)
            cloud.wait_for_status(finished, status)
        assert (NOTHING_DONE in person.confirm().text, read_both()) == (True, ["Baking", "Baking"])
        assert undone in person.click("Stop and roll back", undone)
        cloud.deploy(cloud.group(agents=1), hooks(AfterInstall="true"))  # moves the row
        outcome = person.confirm()
        assert (outcome.tone, "Its rollback" in outcome.text, read_both()) == ("good", True, ["Baking", "Stopped"])
        assert kept in person.click("Finish", kept)
        cloud.deploy(cloud.group(agents=1), hooks(AfterInstall="true"))  # moves the row
        assert (person.confirm().tone, read_both()) == ("good", ["Succeeded", "Stopped"])
