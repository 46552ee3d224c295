"""Moves executions through their stages, by the table `TRANSITIONS`. Does no I/O.

A stage holds one execution at a time, except in the mode PARALLEL. Others wait in front of it. Each pull request has
its own stages (see `locks.py`). In the mode SUPERSEDED, a newer execution replaces a waiting one of the same ref.

Source: AWS CodePipeline User Guide, "How pipeline executions work" and "How do stage conditions work?".
"""

from __future__ import annotations

import enum
from collections.abc import Mapping

import msgspec

from sixfold_events import Event
from sixfold_events.types.deploy import DeploymentStopRequested, derive_deployment_id
from sixfold_events.types.git import CommitStatusPosted
from sixfold_events.types.pipeline import (
    ActionReported,
    ActionRequested,
    BuildRequested,
    PipelineProgressed,
    PullRequestBuildRequested,
)
from sixfold_functions.pipeline import model
from sixfold_functions.pipeline.advance import locks, work
from sixfold_functions.pipeline.model import (
    ABANDONED,
    ACTION,
    BEFORE_ENTRY,
    FAILED,
    IN_PROGRESS,
    ON_FAILURE,
    ON_SUCCESS,
    SUCCEEDED,
    Action,
    Declaration,
    Execution,
    Job,
    Phase,
    Pipeline,
    Run,
    StageRun,
)


class Cause(enum.Enum):
    """Why an execution changes its phase. The values are the labels of the arrows in the state diagram."""

    ADMITTED = "the stage is free"
    REPLACED = "a newer one waits"
    OUTDATED = "the pipeline changed"
    REJECTED = "it cannot start"
    FINISHED = "the last stage is done"
    PASSED = "the rules pass"
    NOT_PASSED = "a rule fails"
    SKIPPED = "a rule skips the stage"
    ACTIONS_SUCCEEDED = "all actions succeed"
    ACTION_FAILED = "an action fails"
    GIVEN_UP = "no retry is left"
    RETRIED = "retry"
    OVERRIDDEN = "override"
    STOPPED = "stop"
    DRAINED = "no action runs"


TRANSITIONS: Mapping[tuple[Phase, Cause], Phase] = {
    (Phase.WAITING, Cause.ADMITTED): Phase.ENTERING,
    (Phase.WAITING, Cause.REPLACED): Phase.SUPERSEDED,
    (Phase.WAITING, Cause.OUTDATED): Phase.CANCELLED,
    (Phase.WAITING, Cause.REJECTED): Phase.FAILED,
    (Phase.WAITING, Cause.STOPPED): Phase.STOPPED,
    (Phase.ENTERING, Cause.PASSED): Phase.RUNNING,
    (Phase.ENTERING, Cause.SKIPPED): Phase.WAITING,
    (Phase.ENTERING, Cause.FINISHED): Phase.SUCCEEDED,
    (Phase.ENTERING, Cause.NOT_PASSED): Phase.FAILED,
    (Phase.RUNNING, Cause.ACTIONS_SUCCEEDED): Phase.VERIFYING,
    (Phase.RUNNING, Cause.ACTION_FAILED): Phase.RECOVERING,
    (Phase.VERIFYING, Cause.PASSED): Phase.WAITING,
    (Phase.VERIFYING, Cause.FINISHED): Phase.SUCCEEDED,
    (Phase.VERIFYING, Cause.NOT_PASSED): Phase.FAILED,
    (Phase.RECOVERING, Cause.RETRIED): Phase.RUNNING,
    (Phase.RECOVERING, Cause.GIVEN_UP): Phase.FAILED,
    **{(phase, Cause.STOPPED): Phase.STOPPING for phase in model.WORKING},
    (Phase.STOPPING, Cause.DRAINED): Phase.STOPPED,
    (Phase.FAILED, Cause.RETRIED): Phase.WAITING,
    (Phase.FAILED, Cause.OVERRIDDEN): Phase.WAITING,
    (Phase.STOPPED, Cause.RETRIED): Phase.WAITING,
}
"""All changes of phase. An execution starts as `WAITING`, and is `WAITING` again in front of each stage."""

EXECUTION_BYTES_MAX = 650_000
"""Size above which an execution takes no more variables, long texts or retries. It must fit into one record."""
WORK_BYTES_MAX = 16 << 20
"""Maximum size of all work that one event starts. A function's outputs are stored together, and have a limit."""
TRACKED_STAGES_MAX = 300
"""Maximum entries in each of `Pipeline.latest`, `entered`, `succeeded` and `deployed`. Each commit can add new names."""
SUMMARY_CHARS_MAX = 2048
_COMMIT_STATES = {IN_PROGRESS: "pending", "Stopping": "pending", SUCCEEDED: "success", FAILED: "failure"}
_STAGE_STATUS = {Phase.FAILED: FAILED, Phase.STOPPING: "Stopping", Phase.STOPPED: "Stopped"}


class PipelineStateMachine:
    """The state machine of one pipeline. A new machine is created for each event.

    The machine changes the pipeline's state in place and collects the events to publish. Its argument `executions` has
    the active executions, and any others that the event may need (see the function `requests.list_executions_to_load`).
    """

    def __init__(
        self, pipeline: Pipeline, declaration: Declaration | None, executions: dict[str, Execution], now_ms: int
    ) -> None:
        self.pipeline = pipeline
        self.declaration = declaration
        """The current declaration; None if the pipeline does not exist."""
        self.executions = executions
        self.now_ms = now_ms
        self.events: list[Event] = []
        self.timers: dict[str, tuple[int, Event] | None] = {}
        """Timers by name: the time in milliseconds and the event to publish. None cancels a timer."""
        self._work_bytes = 0

    def advance(self) -> None:
        """Advances all active executions as far as possible, and starts the actions and rules that are then due."""
        steps = {
            Phase.WAITING: self._wait,
            Phase.ENTERING: self._enter,
            Phase.RUNNING: self._run,
            Phase.VERIFYING: self._verify,
            Phase.RECOVERING: self._recover,
            Phase.STOPPING: self._drain,
        }
        moved = True
        while moved:
            moved = False
            for execution in self.list_active():
                if execution.phase not in model.ACTIVE:
                    continue
                # A step can start an approval, for which an obsolete execution does not wait.
                if cause := self._cancel(execution) or steps[execution.phase](execution) or self._cancel(execution):
                    self.move(execution, cause)
                    moved = True
        self._show_stage_holders()

    def _show_stage_holders(self) -> None:
        """Keeps a pull request that passes a stage from hiding the execution that is in it, with its approval."""
        holders = [
            execution
            for execution in self.list_active()
            if execution.phase is not Phase.WAITING and execution.declaration.execution_mode != "PARALLEL"
        ]
        for execution in sorted(holders, key=lambda holder: (not holder.pull_request, holder.number)):
            _remember(self.pipeline.latest, execution.stage.name, execution.id)

    def list_active(self) -> list[Execution]:
        """Returns the executions that have not ended, in queue order."""
        return [self.executions[execution_id] for execution_id in self.pipeline.active]

    def add(self, execution: Execution) -> None:
        """Adds a new execution to the queue. A rollback goes to the front."""
        self.pipeline.executions = execution.number
        self.executions[execution.id] = execution
        self.pipeline.active.insert(0 if execution.rollback_to else len(self.pipeline.active), execution.id)
        self._announce(execution)

    def move(self, execution: Execution, cause: Cause) -> None:
        """Moves `execution` to the phase that the table `TRANSITIONS` gives for its current phase and `cause`."""
        old = execution.phase
        status = execution.status
        execution.phase = new = TRANSITIONS[old, cause]
        execution.changed_at_ms = self.now_ms
        if cause is Cause.ADMITTED:
            _remember(self.pipeline.latest, execution.stage.name, execution.id)
            _remember(self.pipeline.entered, execution.stage_lock_id, execution.number)
            execution.stages.setdefault(execution.stage.name, StageRun())
            self._set_stage(execution, IN_PROGRESS)
        elif new in (Phase.WAITING, Phase.SUCCEEDED) and old in model.WORKING:
            if old is Phase.VERIFYING:
                _remember(self.pipeline.succeeded, execution.stage.name, execution.id)
                if execution.in_file and execution.stage.can_roll_back:
                    _remember(self.pipeline.succeeded, f"{execution.stage.name}/{execution.series}", execution.id)
            self._set_stage(execution, SUCCEEDED if old is Phase.VERIFYING else model.SKIPPED)
            execution.position += new is Phase.WAITING
        elif new is Phase.WAITING:
            execution.reason = ""
            execution.cancellation = ""
            execution.failed_others = []
            self.pipeline.active.insert(0, execution.id)
        elif new in _STAGE_STATUS and old is not Phase.WAITING:
            self._set_stage(execution, _STAGE_STATUS[new])
        if new not in model.ACTIVE:
            self.pipeline.active.remove(execution.id)
        if execution.status != status:
            self._announce(execution)

    def is_outdated(self, execution: Execution) -> bool:
        """Returns whether the pipeline was deleted or updated since the execution started.

        An execution from a `pipeline.yaml` uses its own commit's file, so an update does not affect it.
        """
        return self.declaration is None or (
            not execution.in_file and execution.declaration.version != self.declaration.version
        )

    def _cancel(self, execution: Execution) -> Cause | None:
        """Stops an obsolete execution, unless it must finish a deployment first."""
        if not execution.cancellation or _must_finish_stage(execution):
            return None
        execution.reason = execution.cancellation
        self.abandon(execution, execution.cancellation)
        return None if execution.phase is Phase.STOPPING else Cause.STOPPED

    # One method for each phase. Each returns the cause of the next transition, or None to wait.

    def _wait(self, execution: Execution) -> Cause | None:
        declaration = execution.declaration
        position = execution.position
        if self.is_outdated(execution):
            execution.reason = "the pipeline was updated"
            return Cause.OUTDATED
        name = execution.stage.name
        gates = [
            f"Inbound/{name}",
            *(f"Outbound/{declared_stage.name}" for declared_stage in declaration.stages[:position][-1:]),
        ]
        is_open = bool(execution.rollback_to) or not any(gate in self.pipeline.disabled for gate in gates)
        if declaration.execution_mode == "PARALLEL":
            return Cause.ADMITTED if is_open else None
        rivals = [other for other in self.list_active() if other.pull_request == execution.pull_request]
        waiting = [other for other in rivals if other.phase is Phase.WAITING and other.stage.name == name]
        if declaration.execution_mode == "SUPERSEDED" and not execution.rollback_to:
            for other in waiting:
                if (
                    other.number > execution.number
                    and other.concurrency_group == execution.concurrency_group
                    and not other.rollback_to
                ):
                    execution.reason = f"execution {other.number} replaced it"
                    return Cause.REPLACED
        is_next = waiting[0] is execution and not locks.find_stage_holder(execution, name, rivals)
        return Cause.ADMITTED if is_open and is_next else None

    def _enter(self, execution: Execution) -> Cause | None:
        result = self._check(execution, BEFORE_ENTRY)
        if result == "SKIP":
            execution.reason = ""
            return _get_exit_cause(execution, Cause.SKIPPED)
        if result is None:
            return None
        return Cause.NOT_PASSED if result else Cause.PASSED

    def _run(self, execution: Execution) -> Cause | None:
        stage = execution.stage
        for order in sorted({action.run_order for action in stage.actions}):
            actions = [action for action in stage.actions if action.run_order == order]
            started = execution.get_current_runs(stage.name)
            due = (action for action in actions if action.name not in started)
            if any(locks.find_earlier_deployer(execution, action, self.list_active()) for action in due):
                return None
            runs = self._get_or_start_runs(execution, ACTION, actions)
            if any(run.status == IN_PROGRESS for run in runs):
                return None
            if failed := next((run for run in runs if run.status != SUCCEEDED), None):
                execution.reason = f"{stage.name}/{failed.name}: {failed.summary}"
                return Cause.ACTION_FAILED
        return Cause.ACTIONS_SUCCEEDED

    def _verify(self, execution: Execution) -> Cause | None:
        result = self._check(execution, ON_SUCCESS)
        if result == "ROLLBACK":
            self._roll_back(execution)
        if result is None:
            return None
        return Cause.NOT_PASSED if result else _get_exit_cause(execution, Cause.PASSED)

    def _recover(self, execution: Execution) -> Cause | None:
        declared = execution.stage.get_conditions(ON_FAILURE)
        state = execution.stages[execution.stage.name]
        result = declared.result or self._check(execution, ON_FAILURE)
        if result is None:
            return None
        rejected = any(
            run.actor for run in execution.get_current_runs(execution.stage.name).values() if run.status == FAILED
        )
        if result == "RETRY" and not state.automatic_retries and not rejected:  # once, as at AWS
            state.automatic_retries += 1
            discard(execution, declared.retry_configuration.get("retryMode", "FAILED_ACTIONS"))
            execution.reason = ""
            return Cause.RETRIED
        if result == "ROLLBACK":
            self._roll_back(execution)
        return Cause.GIVEN_UP

    def _drain(self, execution: Execution) -> Cause | None:
        return None if any(run.status == IN_PROGRESS for run in execution.runs) else Cause.DRAINED

    def _check(self, execution: Execution, kind: str) -> str | None:
        """Checks the conditions of the execution's current stage. `kind` is: before entry, on success or on failure.

        Returns None while the conditions' rules still run, and "" if all rules pass. If a rule fails, returns what its
        condition says to do, for example `FAIL` or `SKIP`.
        """
        stage = execution.stage
        states = execution.stages[stage.name].conditions
        conditions = stage.get_conditions(kind).conditions
        if not conditions or execution.rollback_to or states.get(kind) == model.OVERRIDDEN:
            return ""
        states[kind] = IN_PROGRESS
        runs = self._get_or_start_runs(execution, kind, stage.list_steps(kind))
        if failed := next((run for run in runs if run.status in (FAILED, ABANDONED)), None):
            states[kind] = FAILED
            execution.reason = execution.reason or f"{stage.name}: rule {failed.name}: {failed.summary}"
            self.abandon(execution, f"rule {failed.name} failed")
            return next(
                condition.result
                for condition in conditions
                if any(rule.name == failed.name for rule in condition.rules)
            )
        if any(run.status == IN_PROGRESS for run in runs):
            return None
        states[kind] = SUCCEEDED
        return ""

    def _roll_back(self, failed: Execution) -> None:
        if failed.rollback_to:
            return
        if conflict := next(filter(None, (self._explain_overtaking(failed, run) for run in failed.runs)), ""):
            failed.reason += f"; no rollback, because {conflict}"
            return
        keys = (failed.stage.name, f"{failed.stage.name}/{failed.series}")
        candidates = (self.executions.get(self.pipeline.succeeded.get(key, "")) for key in keys)
        target = next((other for other in candidates if other and other.series == failed.series), None)
        if target is None or self.is_outdated(target):
            kind = failed.series or "this version of the pipeline"
            failed.reason += f"; no earlier execution of {kind} is there to roll back to"
            return
        new_id = model.derive_id(failed.id, "rollback", len(failed.runs))
        self.add(self.rollback(target, failed.stage.name, new_id, "AutomatedRollback", failed.id))

    def _explain_overtaking(self, execution: Execution, run: Run) -> str:
        """Returns why a pull request may no longer deploy to the group of `run`; empty if it may."""
        number = self.pipeline.deployed.get(run.deployment_group, 0)
        if not execution.pull_request or execution.declaration.execution_mode == "PARALLEL":
            return ""
        return f"the newer execution {number} has deployed to {run.deployment_group}" * (number > execution.number)

    def rollback(self, target: Execution, stage: str, new_id: str, trigger: str, detail: str) -> Execution:
        """Returns a new execution that runs `stage` again, with the artifacts and variables of an earlier execution.

        `target` is that earlier execution.
        """
        names = [declared_stage.name for declared_stage in target.declaration.stages]
        earlier = names[: names.index(stage)]
        return msgspec.structs.replace(
            target,
            id=new_id,
            pipeline=self.pipeline.name,
            number=self.pipeline.executions + 1,
            trigger=trigger,
            detail=detail,
            started_at_ms=self.now_ms,
            changed_at_ms=self.now_ms,
            phase=Phase.WAITING,
            position=len(earlier),
            reason="",
            cancellation="",
            stages={},
            runs=[],
            rollback_to=target.id,
            inherited=[run for run in work.list_succeeded_runs(target) if run.stage in earlier],
        )

    # Runs.

    def _get_or_start_runs(self, execution: Execution, kind: str, actions: list[Action]) -> list[Run]:
        """Returns the current run of each action or rule in `actions`. Starts a run for each that has none yet."""
        current_runs = execution.get_current_runs(execution.stage.name, kind)
        return [current_runs.get(action.name) or self._start(execution, kind, action) for action in actions]

    def _start(self, execution: Execution, kind: str, action: Action) -> Run:
        run = Run(
            id=model.derive_id(execution.id, len(execution.runs)),
            stage=execution.stage.name,
            name=action.name,
            kind=kind,
            started_at_ms=self.now_ms,
            changed_at_ms=self.now_ms,
        )
        execution.runs.append(run)
        self._announce(execution, run.stage, run)
        if not action.provider or action.provider in model.LAMBDA_PROVIDERS:
            run.job = Job(id=model.derive_id(run.id, "job"))
        try:
            action_work = work.build_work(execution, run)
            size = measure_size(action_work.action)
            if measure_size(execution) + size > EXECUTION_BYTES_MAX:
                raise work.UnresolvedError(
                    f"the execution would exceed {EXECUTION_BYTES_MAX} bytes; use fewer variables"
                )
            if self._work_bytes + size > WORK_BYTES_MAX:
                raise work.UnresolvedError(f"the actions together exceed {WORK_BYTES_MAX} bytes; use fewer variables")
        except work.UnresolvedError as error:
            run.error_code = "ConfigurationError"
            self.end(execution, run, FAILED, str(error))
            return run
        self._work_bytes += size
        run.configuration = action_work.action.configuration
        run.inputs = action_work.inputs
        if execution.in_file and execution.origin and action.action_type_id.category == "Source":
            run.variables, run.artifacts = work.build_source_outputs(action, execution.origin)
            run.external_id = execution.origin.commit
            self.end(execution, run, SUCCEEDED, work.get_subject(execution.origin))
            return run
        if action.provider in model.DEPLOY_PROVIDERS:
            if conflict := self._explain_overtaking(execution, run):
                self.end(execution, run, FAILED, f"{conflict}; push a new commit to deploy again")
                return run
            number = max(execution.number, self.pipeline.deployed.get(run.deployment_group, 0))
            _remember(self.pipeline.deployed, run.deployment_group, number)
        limit_s = work.get_time_limit_s(action)
        timeout_report = ActionReported(
            pipeline=execution.pipeline_id,
            execution=execution.id,
            run=run.id,
            status=ABANDONED,
            error_code="Timeout",
            summary=f"there was no result within {limit_s // 60} minutes",
        )
        self.timers[run.id] = (self.now_ms + limit_s * 1000, timeout_report)
        if action.provider not in ("", "Manual"):  # job workers and reviewers look at the state
            build_request = PullRequestBuildRequested if execution.pull_request else BuildRequested
            request = build_request if action.provider in model.BUILD_PROVIDERS else ActionRequested
            self.events.append(request(run=run.id, work=msgspec.json.encode(action_work).decode()))
        return run

    def end(self, execution: Execution, run: Run, status: str, summary: str) -> None:
        """Ends the run of an action or rule with `status` and `summary`, cancels its timer, and announces the end."""
        run.status = status
        run.summary = summary[:SUMMARY_CHARS_MAX]
        run.changed_at_ms = execution.changed_at_ms = self.now_ms
        self.timers[run.id] = None
        self._announce(execution, run.stage, run)

    def interrupt(self, execution: Execution, run: Run, status: str, reason: str) -> None:
        """Ends `run`, a pipeline action or rule that may still be working, and sets its status to `status`.

        If `run` is a deployment, it is asked to stop. A build or a release stops when it sees the status.
        """
        self.end(execution, run, status, reason)
        if execution.get_action(run).provider == model.DEPLOY_PROVIDER:
            application, group = (run.configuration.get(key, "") for key in ("ApplicationName", "DeploymentGroupName"))
            stop_reason = f"pipeline {execution.pipeline}: {reason}"
            self.events.append(
                DeploymentStopRequested(
                    application=application, group=group, deployment_id=derive_deployment_id(run.id), reason=stop_reason
                )
            )

    def abandon(self, execution: Execution, reason: str) -> None:
        """Interrupts all actions and rules of a pipeline execution that are still in progress."""
        for run in execution.runs:
            if run.status == IN_PROGRESS:
                self.interrupt(execution, run, ABANDONED, reason)

    # Progress events and commit statuses.

    def _set_stage(self, execution: Execution, status: str) -> None:
        execution.stages[execution.stage.name].status = status
        self._announce(execution, execution.stage.name)

    def _announce(self, execution: Execution, stage: str = "", run: Run | None = None) -> None:
        if run:
            status = run.status
        elif stage:
            status = execution.stages[stage].status
        else:
            status = execution.status
        self.events.append(
            PipelineProgressed(
                pipeline=execution.pipeline,
                execution=execution.id,
                stage=stage,
                action=run.name if run else "",
                run=run.id if run else "",
                status=status,
                reason=run.summary if run else execution.reason,
                origin=execution.origin,
                at_ms=self.now_ms,
            )
        )
        if not stage:
            self.post_status(execution)

    def post_status(self, execution: Execution) -> None:
        """Publishes the execution's status as the commit status of the git commit that started it.

        It is posted for the commit itself, and for the execution's branch or pull request, whose checks count only
        that one. While another execution runs for the same commit or ref, only `pending` and `failure` are posted for it.
        """
        origin = execution.origin
        if origin is None or execution.rollback_to:
            return
        state = _COMMIT_STATES.get(execution.status, "error")
        others = [
            other
            for other in self.list_active()
            if other is not execution
            and not other.rollback_to
            and other.origin
            and other.origin.commit == origin.commit
        ]
        for other in others if state in ("failure", "success") else ():
            rest = [number for number in other.failed_others if number != execution.number]
            other.failed_others = [*rest, execution.number] if state == "failure" else rest
        description = f"Execution {execution.number}: {execution.reason or execution.status}"
        status = CommitStatusPosted(
            repository=origin.repository,
            repository_id=origin.repository_id,
            commit=origin.commit,
            context=f"pipeline/{self.pipeline.name}",
            state=state,
            description=description[:140],
            url="",
            creator=f"pipeline:{self.pipeline.name}",
            at_ms=self.now_ms,
        )
        must_be_last = state in ("success", "error")
        is_ref_busy = any(other.ref == execution.ref for other in others)
        if execution.ref.startswith(("refs/heads/", "refs/pull/")) and not (must_be_last and is_ref_busy):
            self.events.append(
                msgspec.structs.replace(status, ref=execution.ref, destination_ref=origin.destination_ref)
            )
        if must_be_last and others:
            return
        if must_be_last and execution.failed_others:
            description = f"Execution {execution.failed_others[-1]}: {FAILED}"
            status = msgspec.structs.replace(status, state="failure", description=description)
        self.events.append(status)


def _must_finish_stage(execution: Execution) -> bool:
    """Returns whether a stop would leave the deployments of the current stage half done, or without their rollback."""
    if execution.phase is Phase.WAITING:
        return False
    stage = execution.stage
    runs = execution.get_current_runs(execution.stage.name)
    deployments = {action.name for action in stage.actions if action.action_type_id.category == "Deploy"}
    running = {name for name, run in runs.items() if run.status == IN_PROGRESS}
    if running & deployments:
        return True
    approvals = {action.name for action in stage.actions if action.provider == "Manual"}
    if running & approvals or not deployments & runs.keys():
        return False
    succeeded = {name for name, run in runs.items() if run.status == SUCCEEDED}
    remaining = {action.name for action in stage.actions} - succeeded
    return not remaining or bool(remaining & deployments) or stage.can_roll_back


def discard(execution: Execution, mode: str) -> None:
    """Discards the results of the actions and rules in the current stage, so that a retry runs them again.

    The mode `ALL_ACTIONS` discards all results. Other modes keep the successful ones, except those of on-failure rules.
    """
    name = execution.stage.name
    for run in execution.runs:
        if run.stage == name and (mode == "ALL_ACTIONS" or run.status != SUCCEEDED or run.kind == ON_FAILURE):
            run.replaced = True
    states = execution.stages[name].conditions
    for kind in [kind for kind, status in states.items() if status != model.OVERRIDDEN or kind != BEFORE_ENTRY]:
        del states[kind]


def measure_size(value: object) -> int:
    """Returns how many bytes `value` takes in an event, where it is stored as JSON text with escaped quotes."""
    return len(msgspec.json.encode(msgspec.json.encode(value).decode()))


def _remember[T](cache: dict[str, T], key: str, value: T) -> None:
    cache.pop(key, None)
    cache[key] = value
    if len(cache) > TRACKED_STAGES_MAX:
        del cache[next(iter(cache))]


def _get_exit_cause(execution: Execution, cause: Cause) -> Cause:
    is_last = execution.rollback_to or execution.position + 1 == len(execution.declaration.stages)
    return Cause.FINISHED if is_last else cause
