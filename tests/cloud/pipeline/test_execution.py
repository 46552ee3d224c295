"""The rules by which executions move, without any I/O."""

from __future__ import annotations

import itertools
import pickle
from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.support.examples import examples
from tests.support.pages import ROOT

from sixfold_events import Event
from sixfold_events.types.deploy import DeploymentStopRequested, derive_deployment_id
from sixfold_events.types.git import CommitStatusPosted
from sixfold_events.types.pipeline import (
    ActionReported,
    ActionRequested,
    Artifact,
    BuildRequested,
    CancellationRequested,
    Origin,
    PipelineDefined,
    PipelineSignalled,
    PipelineStatusChanged,
    PipelineTriggered,
)
from sixfold_events.unique_ids import NO_REPOSITORY, PipelineId
from sixfold_functions.pipeline import client, model
from sixfold_functions.pipeline.advance import execution, locks, requests
from sixfold_functions.pipeline.advance.execution import PipelineStateMachine
from sixfold_functions.pipeline.build import buildspec
from sixfold_functions.pipeline.model import Execution, Pipeline, Run, Work
from sixfold_functions.pipeline.source import pipeline_yaml

MAKE = "{name: make, category: Build, commands: [make], artifact: {}}"
SHIP = "{name: ship, category: Deploy, application: web, group: production}"
RULE = "[{name: check, provider: CloudWatchAlarm, configuration: {AlarmName: errors}}]"


def yaml(top: str = "", build: str = MAKE, ship: str = "") -> str:
    return f"version: 1\n{top}\nstages:\n- {{name: build, actions: [{build}]}}\n- {{name: deploy, actions: [{SHIP}], {ship}}}"


WEB = PipelineId("web")


class PipelineDriver:
    """One pipeline. Executions are named by their number, and runs by the name of their action or rule."""

    def __init__(self, text: str) -> None:
        self.declaration = msgspec.json.encode(pipeline_yaml.parse(text.encode(), "web")).decode()
        self.machine = PipelineStateMachine(Pipeline(id=WEB, name="web"), None, {}, 0)
        self.ids = (f"id-{index}" for index in itertools.count())

    def send(self, request: requests.Request) -> str:
        """Returns the code of the rejection. The machine gets only the executions that `list_executions_to_load` names."""
        before = self.machine
        trial = pickle.loads(pickle.dumps(before))  # a deep copy, many times as fast as `deepcopy`
        needed = requests.list_executions_to_load(trial.pipeline, request)
        trial.executions = {name: trial.executions[name] for name in needed if name in trial.executions}
        try:
            requests.handle(trial, request)
        except requests.RejectionError as rejection:
            return rejection.code.removesuffix("Exception")
        trial.executions = {**before.executions, **trial.executions}
        self.machine = trial
        return ""

    def push(self, branch: str = "main", message: str = "", commit: str = "", **more: Any) -> str:
        name = next(self.ids)
        origin = Origin(repository="web", commit=commit or name, ref=f"refs/heads/{branch}", message=message)
        fields: dict[str, Any] = {"trigger": "WebhookV2", "declaration": self.declaration, "origin": origin, **more}
        return self.send(PipelineTriggered(pipeline=WEB, execution=name, actor="user:ann", **fields))

    def pull(self, pull_request: str) -> str:
        return self.push(origin=Origin(repository="web", commit=next(self.ids), pull_request=pull_request))

    def cancel(self, number: int) -> str:
        """Makes the executions of the same branch or pull request as `number` obsolete."""
        fields: dict[str, Any] = {"repository_id": NO_REPOSITORY, "ref": self[number].ref, "reason": "obsolete"}
        return self.send(CancellationRequested(pipeline=WEB, execution=next(self.ids), **fields))

    def __getitem__(self, number: int) -> Execution:
        return next(instance for instance in self.machine.executions.values() if instance.number == number)

    def run(self, number: int, name: str) -> Run:
        return [run for run in self[number].runs if run.name == name][-1]

    def report(self, number: int, name: str, status: str = "Succeeded", **more: Any) -> str:
        artifacts = {name: Artifact(format="tar.gz", digest=f"made-by-{number}")}
        ids: dict[str, Any] = {"pipeline": "web", "execution": self[number].id, "run": self.run(number, name).id}
        return self.send(ActionReported(**ids, status=status, artifacts=artifacts, **more))

    def signal(self, signal: str, number: int = 0, stage: str = "", option: str = "") -> str:
        fields = {"execution": self[number].id if number else "", "stage": stage, "option": option}
        return self.send(PipelineSignalled(pipeline=WEB, signal=signal, actor="user:ann", **fields))

    def do(self, script: str) -> None:
        """Runs steps such as `push dev; 1 make Failed; retry 1 build; !StageNotRetryable retry 1 build`."""
        for step in script.split(";"):
            args = step.split()
            expected_code = args.pop(0)[1:] if args[0].startswith("!") else ""
            if args[0] == "push":
                code = self.push(*args[1:])
            elif args[0] == "pull":
                code = self.pull(args[1])
            elif args[0] == "cancel":
                code = self.cancel(int(args[1]))
            elif args[0].isdigit():
                code = self.report(int(args[0]), *args[1:])
            else:
                code = self.signal(args[0], int(args[1]), *args[2:])
            assert code == expected_code, step

    def state(self) -> str:
        """For each execution: its phase, its stage, and what runs."""
        executions = sorted(self.machine.executions.values(), key=lambda instance: instance.number)
        running = [[run.name for run in instance.runs if run.status == "InProgress"] for instance in executions]
        return ", ".join(
            " ".join([instance.phase.value, instance.stage.name, *names])
            for instance, names in zip(executions, running, strict=True)
        )

    def emitted(self, *kinds: type[Event]) -> list[Any]:
        return [event for event in self.machine.events if isinstance(event, kinds)]

    def work(self) -> Work:
        return msgspec.json.decode(self.emitted(BuildRequested, ActionRequested)[-1].work, type=Work)


PLAIN = yaml()
DONE = "push; 1 make; 1 ship"
LINT, DOCS = (f"{{name: {name}, category: Test, commands: [x], run_order: 1}}" for name in ("lint", "docs"))
ORDERED = yaml(build=f"{{name: last, category: Test, commands: [x], run_order: 2}}, {LINT}, {DOCS}")
ENTRY, SKIP = (yaml(ship=f"before_entry: {{result: {outcome}, rules: {RULE}}}") for outcome in ("FAIL", "SKIP"))
VERIFY, UNDO = (yaml(ship=f"on_success: {{result: {outcome}, rules: {RULE}}}") for outcome in ("FAIL", "ROLLBACK"))
BACK, AGAIN = (yaml(ship=f"on_failure: {{result: {outcome}}}") for outcome in ("ROLLBACK", "RETRY"))
BACK_IF = yaml(ship=f"on_failure: {{result: ROLLBACK, rules: {RULE}}}")
CASES = [
    (PLAIN, DONE, "Succeeded deploy"),
    (PLAIN, "push; push; 1 make", "Running deploy ship, Running build make"),
    (PLAIN, "push; push; push", "Running build make, Superseded build, Waiting build"),
    (PLAIN, "push; push dev; push", "Running build make, Waiting build, Waiting build"),
    (PLAIN, "push; push; 1 make Failed", "Failed build, Running build make"),
    (yaml("mode: QUEUED"), "push; push; push; 1 make", "Running deploy ship, Running build make, Waiting build"),
    (yaml("mode: PARALLEL"), "push; push; 2 make", "Running build make, Running deploy ship"),
    (ORDERED, "push", "Running build lint docs"),
    (ORDERED, "push; 1 docs; 1 lint", "Running build last"),
    (ORDERED, "push; 1 docs Failed", "Running build lint"),
    (ORDERED, "push; 1 docs Failed; 1 lint; retry 1 build FAILED_ACTIONS", "Running build docs"),
    (ORDERED, "push; 1 docs Failed; 1 lint; retry 1 build ALL_ACTIONS", "Running build lint docs"),
    (PLAIN, "push; 1 make Abandoned; 1 make", "Failed build"),
    (PLAIN, "push; !StageNotRetryable retry 1 build; !StageNotFound retry 1 no", "Running build make"),
    (PLAIN, "push; 1 make Failed; push; !StageNotRetryable retry 1 build", "Failed build, Running build make"),
    (
        PLAIN,
        "push; 1 make Failed; push; 2 make; push dev; !StageNotRetryable retry 1 build",
        "Failed build, Running deploy ship, Running build make",
    ),
    (PLAIN, "push; 1 make Failed; push dev; retry 1 build", "Waiting build, Running build make"),
    (PLAIN, "push; stop 1; !DuplicatedStopRequest stop 1", "Stopping build make"),
    (PLAIN, "push; stop 1; 1 make; !PipelineExecutionNotStoppable stop 1", "Stopped build"),
    (PLAIN, "push; stop 1; 1 make; retry 1 build", "Running deploy ship"),
    (PLAIN, "push; push; stop 1; abandon 1", "Stopped build, Running build make"),
    (PLAIN, "push; push; stop 2", "Running build make, Stopped build"),
    (PLAIN, "push; push; stop 2; 1 make; retry 2 build", "Running deploy ship, Running build make"),
    (PLAIN, "push; disable 0 deploy Inbound; 1 make; push; 2 make", "Superseded deploy, Waiting deploy"),
    (PLAIN, "push; disable 0 build Outbound; 1 make; enable 0 deploy Inbound", "Waiting deploy"),
    (PLAIN, "push; disable 0 build Outbound; 1 make; enable 0 build Outbound", "Running deploy ship"),
    (ENTRY, "push; 1 make; 1 check", "Running deploy ship"),
    (ENTRY, "push; 1 make; 1 check Failed", "Failed deploy"),
    (ENTRY, "push; 1 make; 1 check Failed; retry 1 deploy", "Entering deploy check"),
    (ENTRY, "push; 1 make; 1 check Failed; override 1 deploy BEFORE_ENTRY", "Running deploy ship"),
    (ENTRY, "push; 1 make; override 1 deploy BEFORE_ENTRY", "Running deploy ship"),
    (ENTRY, "push; 1 make; !ConditionNotOverridable override 1 deploy ON_SUCCESS", "Entering deploy check"),
    (SKIP, "push; 1 make; 1 check Failed", "Succeeded deploy"),
    (VERIFY, DONE, "Verifying deploy check"),
    (VERIFY, f"{DONE}; 1 check Failed", "Failed deploy"),
    (VERIFY, f"{DONE}; 1 check Failed; override 1 deploy ON_SUCCESS", "Succeeded deploy"),
    (
        UNDO,
        f"{DONE}; 1 check; push; 2 make; 2 ship; 2 check Failed",
        "Succeeded deploy, Failed deploy, Running deploy ship",
    ),
    (BACK, "push; 1 make; 1 ship Failed", "Failed deploy"),
    (BACK, f"{DONE}; push; 2 make; 2 ship Failed; 3 ship Failed", "Succeeded deploy, Failed deploy, Failed deploy"),
    (
        BACK,
        f"{DONE}; push; 2 make; push; 3 make; 2 ship Failed",
        "Succeeded deploy, Failed deploy, Waiting deploy, Running deploy ship",
    ),
    (BACK, f"{DONE}; push dev; 2 make; 2 ship Failed", "Succeeded deploy, Failed deploy"),
    (BACK_IF, f"{DONE}; push; 2 make; 2 ship Failed; 2 check", "Succeeded deploy, Failed deploy"),
    (
        BACK_IF,
        f"{DONE}; push; 2 make; 2 ship Failed; 2 check Failed; 3 ship",
        "Succeeded deploy, Failed deploy, Succeeded deploy",
    ),
    (AGAIN, "push; 1 make; 1 ship Failed", "Running deploy ship"),
    (AGAIN, "push; 1 make; 1 ship Failed; 1 ship Failed", "Failed deploy"),
    (PLAIN, f"{DONE}; rollback 1 build new; 2 make", "Succeeded deploy, Succeeded build"),
    (PLAIN, f"{DONE}; !UnableToRollbackStage rollback 1 source new", "Succeeded deploy"),
    (PLAIN, "push; 1 make Failed; !UnableToRollbackStage rollback 1 build new", "Failed build"),
    (PLAIN, f"{DONE}; push; !UnableToRollbackStage rollback 1 build new", "Succeeded deploy, Running build make"),
]


@pytest.mark.parametrize(("text", "script", "state"), CASES, ids=[case[1] for case in CASES])
def test_executions_move_as_at_codepipeline(text: str, script: str, state: str) -> None:
    line = PipelineDriver(text)
    line.do(script)
    assert line.state() == state


PREVIEW = PLAIN.replace("production", "'preview-#{source.PullRequestId}'")
APPROVAL = "{name: ask, category: Approval}"
SMOKE = "{name: smoke, category: Test, commands: [x]}"
APPROVAL_BEFORE = PLAIN.replace(SHIP, f"{APPROVAL}, {SHIP}")
APPROVAL_AFTER = PLAIN.replace(SHIP, f"{SHIP}, {APPROVAL}")
TWO_GROUPS = PLAIN.replace(SHIP, f"{SHIP}, {{name: more, category: Deploy, application: web, group: more}}")
PULL_REQUEST_CASES = [
    (PLAIN, "pull a; pull b; push", "Running build make, Running build make, Running build make"),
    (PLAIN, "pull a; pull a", "Running build make, Waiting build"),
    (PREVIEW, "pull a; pull b; 2 make; 1 make", "Running deploy ship, Running deploy ship"),
    (PLAIN, "push; pull a; 2 make", "Running build make, Running deploy"),
    (PLAIN, "push; pull a; 2 make; 1 make; 1 ship", "Succeeded deploy, Running deploy ship"),
    (PLAIN, "pull a; push; 1 make; 2 make", "Running deploy ship, Running deploy"),
    (PLAIN, "pull a; push; 2 make; 2 ship; 1 make", "Failed deploy, Succeeded deploy"),
    (
        UNDO,
        "pull a; 1 make; 1 ship; 1 check; pull a; 2 make; 2 ship; push; 3 make; 3 ship; 2 check Failed",
        "Succeeded deploy, Failed deploy, Verifying deploy check",
    ),
    (
        PLAIN,
        "push; push dev; pull a; push; cancel 1",
        "Stopped build, Running build make, Running build make, Stopped build",
    ),
    (PLAIN, "push; stop 1; cancel 1", "Stopped build"),
    (PLAIN, "push; cancel 1; retry 1 build", "Running build make"),
    (APPROVAL_BEFORE, "pull a; 1 make; cancel 1", "Stopped deploy"),
    (PLAIN, "push; 1 make; cancel 1; 1 ship", "Succeeded deploy"),
    (APPROVAL_AFTER, "push; 1 make; cancel 1", "Running deploy ship"),
    (APPROVAL_AFTER, "push; 1 make; cancel 1; 1 ship", "Stopped deploy"),
    (PLAIN.replace(SHIP, f"{SHIP}, {SMOKE}"), "push; 1 make; 1 ship; cancel 1", "Stopped deploy"),
    (TWO_GROUPS, "push; 1 make; cancel 1; 1 ship", "Running deploy more"),
    (
        UNDO,
        f"{DONE}; 1 check; push; 2 make; cancel 2; 2 ship; 2 check Failed; cancel 2",
        "Succeeded deploy, Failed deploy, Running deploy ship",
    ),
]


@pytest.mark.parametrize(("text", "script", "state"), PULL_REQUEST_CASES, ids=[case[1] for case in PULL_REQUEST_CASES])
def test_pull_requests_wait_only_for_a_group_and_obsolete_executions_finish_only_deployments(
    text: str, script: str, state: str
) -> None:
    line = PipelineDriver(text)
    line.do(script)
    assert (line.state(), line.emitted(DeploymentStopRequested)) == (state, [])


def test_a_wait_names_the_other_execution_and_a_pull_request_does_not_hide_an_approval() -> None:
    line = PipelineDriver(APPROVAL_BEFORE)
    line.do("push; 1 make; push; 2 make; pull 7; 3 make; 3 ask")
    assert [locks.explain_wait(line[number], line.machine.list_active()) for number in (1, 2, 3)] == [
        "",
        "waits for the stage deploy, which web/1 (main) holds",
        "waits for the deployment group web/production, which web/1 (main) uses first",
    ]
    assert line.machine.pipeline.latest["deploy"] == line[1].id


def test_pull_requests_that_fill_their_queue_fail_with_the_reason_and_leave_room_for_a_branch(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(requests, "ACTIVE_MAX", {"SUPERSEDED": 1})
    line = PipelineDriver(PLAIN)
    line.do("pull a; pull b; push")
    assert line.state() == "Running build make, Failed source, Running build make"
    *_, status = (event for event in line.emitted(CommitStatusPosted) if event.ref == "refs/pull/b/head")
    assert (status.state, "limit for concurrent" in status.description) == ("failure", True)


@pytest.mark.slow
@pytest.mark.integrity
@examples(25)
@given(
    st.sampled_from([PLAIN, APPROVAL_BEFORE, UNDO, TWO_GROUPS]),
    st.lists(st.integers(0, 199), min_size=25, max_size=35),
)
def test_deployments_to_a_group_start_in_order_and_each_ref_ends_with_a_status(text: str, picks: list[int]) -> None:
    line = PipelineDriver(text)

    def list_runs() -> list[tuple[int, Run]]:
        active = line.machine.list_active()
        return [(instance.number, run) for instance in active for run in instance.runs if run.status == "InProgress"]

    for pick in picks:
        runs = list_runs()
        (index, kind) = divmod(pick, 10)
        if kind < 3 or not runs:
            line.do(["push", "push dev", "pull a", "pull b", "pull c"][index % 5])
        elif kind == 3:
            line.cancel(runs[index % len(runs)][0])
        else:
            number, run = runs[index % len(runs)]
            line.report(number, run.name, "Failed" if kind == 4 else "Succeeded")
        assert sum(run.name == "ship" for _, run in list_runs()) <= 1
    while runs := list_runs():
        line.report(runs[-1][0], runs[-1][1].name)
    assert (line.machine.pipeline.active, line.emitted(DeploymentStopRequested)) == ([], [])
    works = [msgspec.json.decode(event.work, type=Work) for event in line.emitted(ActionRequested)]
    numbers = [work.number for work in works if work.action.name == "ship" and not line[work.number].rollback_to]
    assert numbers == sorted(numbers)
    states = {(event.commit, event.ref): event.state for event in line.emitted(CommitStatusPosted)}
    assert "pending" not in states.values()


def test_an_execution_that_runs_during_a_rename_posts_its_result_with_the_new_name() -> None:
    line = PipelineDriver(PLAIN)
    line.do("pull a; 1 make")
    requests.rename(line.machine, "shop")
    line.do("1 ship")
    assert {event.context for event in line.emitted(CommitStatusPosted) if event.state == "success"} == {
        "pipeline/shop"
    }


def test_a_rollback_deploys_the_artifact_of_its_target_and_posts_no_status() -> None:
    line = PipelineDriver(PLAIN)
    line.do(f"{DONE}; push; 2 make; 2 ship")
    posted = len(line.emitted(CommitStatusPosted))
    line.do("rollback 1 deploy new; rollback 1 deploy new; 3 ship")
    assert line.work().inputs["make"].digest == "made-by-1"
    assert (len(line.machine.executions), len(line.emitted(CommitStatusPosted))) == (3, posted)


def test_a_failed_stage_goes_back_to_its_own_branch_although_another_has_passed_it_since() -> None:
    line = PipelineDriver(BACK)
    line.do(f"{DONE}; push dev; 2 make; 2 ship; push; 3 make; 3 ship Failed")
    assert line[4].rollback_to == line[1].id


@pytest.mark.parametrize(
    ("script", "last"),
    [
        ("1 make; 1 ship; 2 make Failed; retry 2 build; 2 make; 2 ship", "pending pending failure pending success"),
        ("2 make Failed; 1 make; 1 ship", "failure"),
        ("1 make; 2 make Failed; retry 2 build; 2 make; 2 ship; 1 ship", "success"),
        ("1 make; 2 make Failed; stop 1; 1 ship", "failure"),
    ],
)
def test_a_commit_is_pending_until_its_executions_have_ended_and_succeeds_if_all_do(script: str, last: str) -> None:
    line = PipelineDriver(yaml("mode: PARALLEL"))
    line.push("main", commit="c")
    line.push("dev", commit="c")
    line.do(script)
    posted = [event for event in line.emitted(CommitStatusPosted) if not event.ref]
    assert " ".join(event.state for event in posted).endswith(last)
    assert {(event.commit, event.context, event.creator) for event in posted} == {("c", "pipeline/web", "pipeline:web")}


def test_a_chosen_revision_does_not_run_as_the_branch_of_another_source() -> None:
    line = PipelineDriver(PLAIN)
    declared = msgspec.json.decode(line.declaration)
    declared["stages"][0]["actions"].append({**declared["stages"][0]["actions"][0], "name": "other"})
    line.send(PipelineDefined(pipeline=WEB, change="create", declaration=msgspec.json.encode(declared).decode()))
    line.push(declaration="", origin=None, revisions={"source": "c"})
    line.report(1, "other", origin=Origin(repository="tools", commit="d", ref="refs/heads/main"))
    line.report(1, "source", origin=(origin := Origin(repository="web", commit="c")))
    assert line.work().origin == origin


def test_each_run_has_a_timer_until_it_ends_and_a_deployment_whose_time_is_over_is_stopped() -> None:
    line = PipelineDriver(PLAIN)
    line.do("push; 1 make")
    [(at_ms, timeout_report)] = filter(None, line.machine.timers.values())
    assert isinstance(timeout_report, ActionReported)
    line.send(timeout_report)
    assert (at_ms, line.state(), any(line.machine.timers.values())) == (5 * 86_400_000, "Failed deploy", False)
    assert [event.deployment_id for event in line.emitted(DeploymentStopRequested)] == [
        derive_deployment_id(line.run(1, "ship").id)
    ]


def test_variables_reach_later_actions_and_commands_get_them_only_through_the_environment() -> None:
    last = """{name: last, category: Build, env: {TAG: "#{make.TAG}-#{variables.LEVEL}"},
        commands: ['echo "#{source.CommitMessage}" #{ruby.code}']}"""
    line = PipelineDriver(yaml("variables: {LEVEL: info}", f"{MAKE}, {last}"))
    line.push(message="$(date)", variables={"LEVEL": "debug"})
    line.report(1, "make", variables={"TAG": "v1"})
    action = line.work().action
    assert action.commands == ['echo "${SIXFOLD_VALUE_1}" #{ruby.code}']
    environment = {variable.name: variable.value for variable in action.environment_variables}
    assert environment == {"LEVEL": "debug", "TAG": "v1-debug", "SIXFOLD_VALUE_1": "$(date)"}
    line.do("1 last; push; 2 make")
    assert line[2].reason == "build/last: #{make.TAG} has no value; the variables in make are: none"


def test_a_commit_message_becomes_neither_a_command_of_an_inline_buildspec_nor_the_buildspec() -> None:
    def push_with_buildspec(text: str) -> PipelineDriver:
        rule = f"{{provider: CodeBuild, configuration: {{BuildspecOverride: '{text}'}}}}"
        (line := PipelineDriver(yaml(ship=f"before_entry: {{rules: [{rule}]}}"))).push(message="{$(date)}")
        line.do("1 make")
        return line

    reference = '"#{source.CommitMessage}"'
    text = f"{{version: 0.2, env: {{variables: {{A: {reference}}}}}, phases: {{build: {{commands: [{reference}]}}}}}}"
    spec = buildspec.load_for_action(push_with_buildspec(text).work().action, model.BuildOptions(), lambda _: b"")
    assert (spec.phases[0].commands, spec.variables["A"]) == (("${SIXFOLD_VALUE_2}",), "{$(date)}")
    assert "expected a path" in push_with_buildspec("#{source.CommitMessage}")[1].reason


def test_a_rollback_goes_back_from_the_last_execution_that_did_not_skip_the_stage() -> None:
    line = PipelineDriver(SKIP)
    history = client.History()
    line.do("push; 1 make; 1 check; 1 ship; push; 2 make; 2 check; 2 ship; push dev; 3 make; 3 check Failed")
    for entry, state in {"web": line.machine.pipeline, **{f"web/{line[n].id}": line[n] for n in (1, 2, 3)}}.items():
        history.apply(PipelineStatusChanged(entry=entry, document=msgspec.json.encode(state).decode()))
    assert list(filter(history.rollback_filter("web", "deploy"), history.executions("web"))) == [line[1]]


def test_the_history_decodes_only_the_executions_that_are_read() -> None:
    line = PipelineDriver(SKIP)
    history = client.History()
    line.do("push; push; push")
    history.apply(PipelineStatusChanged(entry="web", document=msgspec.json.encode(line.machine.pipeline).decode()))
    for number in (2, 4, 0, 3, 1):
        document = msgspec.json.encode(line[number] if 1 <= number <= 3 else {"number": number}).decode()
        history.apply(PipelineStatusChanged(entry=f"web/{number}", document=document))
    executions = history.iter_executions("web", is_skipped=lambda number: number > 3)
    assert [next(executions).number for _ in range(3)] == [3, 2, 1]


@pytest.mark.parametrize(
    ("variables", "message"),
    [({}, "required variables haven't been provided: [KEY]"), ({"X": "1"}, "has no variable X")],
)
def test_a_start_that_is_rejected_by_hand_is_shown_as_failed_after_a_push(
    variables: dict[str, str], message: str
) -> None:
    line = PipelineDriver(yaml("variables: {KEY: }"))
    assert line.push(variables=variables, trigger="StartPipelineExecution") == "Validation"
    line.push(variables=variables)
    assert line.state() == "Failed source"
    assert message in line[1].reason


def test_an_update_cancels_executions_at_their_next_stage_and_a_file_cannot_replace_the_apis_pipeline() -> None:
    line = PipelineDriver(PLAIN)
    change: dict[str, Any] = {"pipeline": WEB, "declaration": line.declaration}
    line.send(PipelineDefined(change="create", **change))
    line.push()
    assert "pipeline.yaml is not used" in line.machine.pipeline.ignored
    line.push(declaration="")
    line.send(PipelineDefined(change="update", **change))
    line.do("1 source")
    assert line.state() == "Cancelled build"


@pytest.mark.parametrize(
    "fields", [{"variables": {"QUOTES": '"' * 8000}}, {"status": "Failed", "log_tail": "\x1b" * 4096}]
)
def test_an_execution_fits_into_a_record_whatever_its_actions_report(fields: dict[str, Any]) -> None:
    line = PipelineDriver(yaml(build=f"{{name: a, category: Test, commands: [x], matrix: {{N: {list(range(50))}}}}}"))
    line.push()
    for index in range(50):
        line.report(1, f"a-{index}", **fields)
    assert len(msgspec.json.encode(msgspec.json.encode(line[1]).decode())) < 900_000


def test_actions_that_start_together_fail_before_their_work_is_too_large(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(execution, "WORK_BYTES_MAX", 15_000)
    line = PipelineDriver(yaml(f"variables: {{BIG: {'x' * 5000}}}", f"{LINT}, {DOCS}"))
    line.push()
    assert "together exceed" in line.run(1, "docs").summary


def test_a_pipeline_forgets_the_oldest_names_of_stages(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(execution, "TRACKED_STAGES_MAX", 2)
    line = PipelineDriver(PLAIN)
    line.do(DONE)
    assert list(line.machine.pipeline.latest) == list(line.machine.pipeline.succeeded) == ["build", "deploy"]


STEP = st.tuples(
    st.sampled_from(["push", "push", "Succeeded", "Succeeded", "Succeeded", "Failed", *requests._SIGNALS, "delete"]),
    st.integers(0, 50),
    st.sampled_from(["build", "deploy"]),
    st.sampled_from(["BEFORE_ENTRY", "ON_SUCCESS", "ALL_ACTIONS", "Inbound"]),
)


@pytest.mark.slow
@pytest.mark.integrity
@examples(60)
@given(st.sampled_from([PLAIN, ORDERED, ENTRY, SKIP, UNDO, BACK_IF, AGAIN]), st.lists(STEP, min_size=20, max_size=30))
def test_no_order_of_requests_puts_two_executions_into_a_stage_or_leaves_one_stuck(
    text: str, steps: list[tuple[str, int, str, str]]
) -> None:
    line = PipelineDriver(text)
    for operation, pick, stage, option in steps:
        executions = list(line.machine.executions.values())
        runs = [
            (instance, run)
            for instance in executions
            for run in instance.runs
            if run.status == "InProgress" or pick > 45
        ]
        if operation == "push" or not executions:
            line.push("main" if pick % 3 else "dev")
        elif operation == "delete" and pick > 40:
            line.send(PipelineDefined(pipeline=WEB, change="delete"))
            line.machine.executions.clear()
        elif operation in ("Succeeded", "Failed") and runs:
            instance, run = runs[pick % len(runs)]
            line.report(instance.number, run.name, operation)
        elif operation in requests._SIGNALS:
            line.signal(
                operation,
                executions[pick % len(executions)].number,
                stage,
                next(line.ids) if operation == "rollback" else option,
            )
        active = [instance for instance in line.machine.executions.values() if instance.phase in model.ACTIVE]
        assert sorted(instance.id for instance in active) == sorted(line.machine.pipeline.active)
        occupied_stages = [instance.stage.name for instance in active if instance.phase is not model.Phase.WAITING]
        assert len(occupied_stages) == len(set(occupied_stages))
        for instance in line.machine.executions.values():
            is_working = instance in active and instance.phase is not model.Phase.WAITING
            assert is_working == any(run.status == "InProgress" for run in instance.runs)
            if instance.phase is model.Phase.WAITING:
                assert instance.stage.name in occupied_stages or line.machine.pipeline.disabled


def test_the_documented_diagram_is_generated_from_the_table() -> None:
    arrows = [f"{old.value} --> {new.value}: {cause.value}" for (old, cause), new in execution.TRANSITIONS.items()]
    diagram = "\n    ".join(["stateDiagram-v2", "[*] --> Waiting", *arrows])
    assert diagram in (ROOT / "docs" / "internals" / "pipelines.md").read_text()
