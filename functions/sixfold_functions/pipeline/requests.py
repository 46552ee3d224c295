"""Applies requests and action reports to the state of a pipeline, or refuses them. Does no I/O.

Codes and texts of refusals are CodePipeline's. A refused request changes nothing.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

import msgspec

from sixfold_events.types.pipeline import (
    ActionReported,
    ActionRequested,
    Origin,
    PipelineDefined,
    PipelineSignalled,
    PipelineTriggered,
)
from sixfold_functions.pipeline import model, work
from sixfold_functions.pipeline.execution import (
    EXECUTION_BYTES_MAX,
    SUMMARY_CHARS_MAX,
    Cause,
    Machine,
    discard,
    size_of,
)
from sixfold_functions.pipeline.model import (
    ABANDONED,
    FAILED,
    IN_PROGRESS,
    SUCCEEDED,
    Declaration,
    Disabled,
    Execution,
    Job,
    Phase,
    Pipeline,
    Run,
)

Request = PipelineDefined | PipelineTriggered | PipelineSignalled | ActionReported
ACTIVE_MAX: Mapping[str, int] = {"QUEUED": 50, "PARALLEL": 50, "SUPERSEDED": 200}
"""Maximum number of active executions of a pipeline, by mode. 50 is CodePipeline's limit."""
CONTINUATION_MS = 5000
"""Time until a Lambda action that returned a continuation token is invoked again."""
LOG_TAIL_CHARS_MAX = 4096
_SHORT_CHARS = 100
_BY_HAND = ("StartPipelineExecution", "PutActionRevision")
"""Triggers whose sender waits for an answer. For others, an execution that cannot start is shown as failed."""


class RefusalError(Exception):
    """The request does not fit the pipeline's state."""

    def __init__(self, code: str, message: str) -> None:
        super().__init__(message)
        self.code = f"{code}Exception"


def needed(pipeline: Pipeline, request: Request) -> list[str]:
    """Returns the ids of the pipeline executions that must be loaded to handle `request`. Some may not exist."""
    named = [getattr(request, "execution", "")]
    if isinstance(request, PipelineSignalled):
        named += [pipeline.latest.get(request.stage, ""), request.option]
    return [each for each in dict.fromkeys([*named, *pipeline.active, *pipeline.succeeded.values()]) if each]


def handle(machine: Machine, request: Request) -> None:
    """Applies a request to the state machine of a pipeline, then makes all transitions that are due.

    Raises RefusalError if the request is refused. Do not use `machine` after that.
    """
    if isinstance(request, PipelineDefined):
        _define(machine, request)
    elif isinstance(request, PipelineTriggered):
        _trigger(machine, request)
    elif isinstance(request, PipelineSignalled):
        _declared(machine)
        if request.signal not in _SIGNALS:
            raise RefusalError("Validation", f"the signal is {request.signal[:50]!r}; expected {', '.join(_SIGNALS)}")
        _SIGNALS[request.signal](machine, request)
    else:
        _report(machine, request)
    machine.settle()


def _declared(machine: Machine) -> Declaration:
    if machine.declaration is None:
        raise RefusalError("PipelineNotFound", f"Pipeline '{machine.pipeline.name}' does not exist.")
    return machine.declaration


def _parsed(text: str) -> Declaration:
    try:
        return msgspec.json.decode(text, type=Declaration)
    except msgspec.DecodeError as error:
        raise RefusalError("InvalidStructure", f"The declaration is not valid: {error}") from None


def _replace_declaration(machine: Machine, new: Declaration, *, in_file: bool) -> None:
    pipeline, old = machine.pipeline, machine.declaration
    machine.declaration = msgspec.structs.replace(new, version=old.version + 1 if old else 1)
    pipeline.defined, pipeline.in_file = pipeline.sequence + 1, in_file
    pipeline.created_at_ms = pipeline.created_at_ms or machine.now_ms
    names = {each.name for each in new.stages}
    if not in_file:  # the file of another branch may have other stages
        pipeline.latest = {name: each for name, each in pipeline.latest.items() if name in names}
        pipeline.succeeded = {name: each for name, each in pipeline.succeeded.items() if name in names}
        pipeline.disabled = {key: each for key, each in pipeline.disabled.items() if key.partition("/")[2] in names}


def _define(machine: Machine, request: PipelineDefined) -> None:
    name = request.pipeline
    if request.change == "delete":
        for execution in machine.active():
            machine.abandon(execution, "the pipeline was deleted")
            if execution.phase is not Phase.STOPPING:
                execution.reason = "the pipeline was deleted"
                machine.move(execution, Cause.STOPPED)
        machine.settle()
        machine.pipeline, machine.declaration = Pipeline(name=name, sequence=machine.pipeline.sequence), None
        return
    if request.change == "create" and machine.declaration is not None:
        raise RefusalError("PipelineNameInUse", f"A pipeline with the name '{name}' already exists")
    if request.change != "create" and _declared(machine) and machine.pipeline.in_file:
        raise RefusalError(
            "InvalidStructure", f"Pipeline '{name}' comes from pipeline.yaml; push a change of that file"
        )
    _replace_declaration(machine, _parsed(request.declaration), in_file=False)


def _trigger(machine: Machine, request: PipelineTriggered) -> None:
    pipeline, origin = machine.pipeline, request.origin
    if request.execution in machine.executions:
        return
    in_file = bool(request.declaration or request.problem)
    if in_file and machine.declaration is not None and not pipeline.in_file:
        pipeline.ignored = f"pipeline.yaml is not used, because the API has created a pipeline {pipeline.name}"
        return
    if not in_file and pipeline.in_file:
        raise RefusalError("Validation", f"Pipeline '{pipeline.name}' comes from pipeline.yaml and needs a commit")
    declaration = _from_file(machine, request) if in_file else _declared(machine)
    pipeline.ignored = request.ignored
    if request.ignored:
        return
    execution = Execution(
        pipeline=pipeline.name,
        id=request.execution,
        number=pipeline.executions + 1,
        declaration=declaration,
        in_file=in_file,
        trigger=request.trigger,
        detail=request.detail,
        actor=request.actor,
        started_at_ms=machine.now_ms,
        changed_at_ms=machine.now_ms,
        origin=origin,
        lane=_lane(origin, by_ref=in_file or bool(declaration.triggers)),
        revisions=request.revisions,
        reason=request.problem[:SUMMARY_CHARS_MAX],
    )
    try:
        if not request.problem:
            execution.variables = _variables(declaration, request.variables)
            _check_room(machine, declaration)
    except RefusalError as refusal:
        if request.trigger in _BY_HAND:
            raise
        execution.reason = str(refusal)
    machine.add(execution)
    if execution.reason:
        machine.move(execution, Cause.REFUSED)


def _from_file(machine: Machine, request: PipelineTriggered) -> Declaration:
    """Returns the pipeline's declaration from the file `pipeline.yaml` of the commit in `request`.

    If a push starts an execution, this declaration also replaces the pipeline's current one.
    """
    old = machine.declaration
    new = Declaration(name=request.pipeline, stages=[]) if request.problem else _parsed(request.declaration)
    new = msgspec.structs.replace(new, version=old.version if old else 1)
    is_shown = not (request.problem or request.ignored or (request.origin and request.origin.pull_request))
    if old is None or (new != old and (is_shown or not old.stages)):
        _replace_declaration(machine, new, in_file=True)
        return _declared(machine)
    return new


def _lane(origin: Origin | None, *, by_ref: bool) -> str:
    if origin and origin.pull_request:
        return f"refs/pull/{origin.pull_request}/head"
    return origin.ref if origin and by_ref else ""


def _variables(declaration: Declaration, given: Mapping[str, str]) -> dict[str, str]:
    declared = {each.name: each.default_value for each in declaration.variables}
    if unknown := [name for name in given if name not in declared]:
        known = ", ".join(declared) or "none"
        raise RefusalError("Validation", f"The pipeline has no variable {unknown[0][:128]}; its variables are: {known}")
    values = {**declared, **given}
    if missing := [name for name, value in values.items() if value is None]:
        raise RefusalError("Validation", f"Values for required variables haven't been provided: [{', '.join(missing)}]")
    return {name: value or "" for name, value in values.items()}


def _check_room(machine: Machine, declaration: Declaration) -> None:
    if len(machine.pipeline.active) >= ACTIVE_MAX.get(declaration.execution_mode, 0):
        raise RefusalError(
            "ConcurrentPipelineExecutionsLimitExceeded",
            "The limit for concurrent pipeline executions has been exceeded. Please try again later.",
        )


# Signals.


def _stop(machine: Machine, request: PipelineSignalled) -> None:
    execution = machine.executions.get(request.execution)
    if execution is None or execution.phase not in model.ACTIVE:
        raise RefusalError(
            "PipelineExecutionNotStoppable",
            f"The pipeline execution with ID '{request.execution}' in '{request.pipeline}' can't be stopped now. Either "
            "it does not exist in the pipeline, or the pipeline execution has no action executions in progress.",
        )
    if execution.phase is Phase.STOPPING and request.signal == "stop":
        raise RefusalError("DuplicatedStopRequest", f"The pipeline execution '{execution.id}' is already stopping.")
    execution.reason = request.reason[:SUMMARY_CHARS_MAX] or f"stopped by {request.actor}"
    if request.signal == "abandon":
        machine.abandon(execution, execution.reason)
    if execution.phase is not Phase.STOPPING:
        machine.move(execution, Cause.STOPPED)


def _check_stage(request: PipelineSignalled, declaration: Declaration) -> None:
    if declaration.stage(request.stage) is None:
        message = f"Pipeline '{request.pipeline}' does not have a stage with name '{request.stage}'"
        raise RefusalError("StageNotFound", message)


def _in_stage(machine: Machine, request: PipelineSignalled) -> Execution | None:
    """Returns the pipeline execution that `request` names, if it is in the requested stage or has ended there.

    Otherwise returns None. Also returns None if the pipeline has changed or a newer execution has superseded this one.
    Raises RefusalError if the stage does not exist.
    """
    execution = machine.executions.get(request.execution)
    _check_stage(request, execution.declaration if execution else _declared(machine))
    if execution is None or not execution.declaration.stages or execution.stage.name != request.stage:
        return None
    latest = machine.executions.get(machine.pipeline.latest.get(request.stage, ""), execution)
    number = latest.number if latest.lane == execution.lane else machine.pipeline.entered.get(execution.place, 0)
    is_replaced = number > execution.number
    if machine.is_outdated(execution) or (is_replaced and execution.declaration.execution_mode != "PARALLEL"):
        return None
    return execution


def _retry(machine: Machine, request: PipelineSignalled) -> None:
    execution = _in_stage(machine, request)
    if execution is None or execution.phase not in (Phase.FAILED, Phase.STOPPED) or not execution.stages:
        raise RefusalError(
            "StageNotRetryable",
            f"The stage named {request.stage} in the {request.pipeline} pipeline can't be retried now. Either it "
            f"contains no failed actions, the execution '{request.execution}' is already superseded, or the pipeline "
            "definition has changed since the action(s) failed.",
        )
    if size_of(execution) > EXECUTION_BYTES_MAX:
        raise RefusalError("StageNotRetryable", "The execution was retried too often; start a new one.")
    _check_room(machine, execution.declaration)
    execution.stages.setdefault(request.stage, model.StageRun()).manual_retries += 1
    discard(execution, request.option)
    machine.move(execution, Cause.RETRIED)


def _override(machine: Machine, request: PipelineSignalled) -> None:
    execution, kind = _in_stage(machine, request), request.option
    states = execution.stages.get(request.stage, model.StageRun()).conditions if execution else {}
    phase = Phase.ENTERING if kind == model.BEFORE_ENTRY else Phase.VERIFYING
    allowed = {(phase, IN_PROGRESS), (Phase.FAILED, FAILED)}
    if execution is None or kind == model.ON_FAILURE or (execution.phase, states.get(kind)) not in allowed:
        raise RefusalError(
            "ConditionNotOverridable",
            f"The condition type {kind} in stage {request.stage} cannot be overridden now. Either it contains no "
            f"failed or in-progress rule, the execution '{request.pipeline}' is already superseded, or the pipeline "
            "definition has changed since the rules(s) failed.",
        )
    states[kind] = model.OVERRIDDEN
    machine.abandon(execution, f"overridden by {request.actor}")
    if execution.phase is Phase.FAILED:
        _check_room(machine, execution.declaration)
        machine.move(execution, Cause.OVERRIDDEN)


def _rollback(machine: Machine, request: PipelineSignalled) -> None:
    if request.option in machine.executions:
        return
    target, stage = machine.executions.get(request.execution), request.stage
    _check_stage(request, target.declaration if target else _declared(machine))
    if target is None:
        raise RefusalError(
            "PipelineExecutionNotFound",
            f"Pipeline Execution with id '{request.execution}' does not exist in pipeline with name '{request.pipeline}'",
        )
    if machine.is_outdated(target):
        raise RefusalError("PipelineExecutionOutdated", "The execution ran in an earlier version of the pipeline.")
    reasons = {
        "it is the source stage": stage == target.declaration.stages[0].name,
        "the pipeline runs in the mode PARALLEL": target.declaration.execution_mode == "PARALLEL",
        f"execution {target.number} did not succeed in it": target.stages.get(stage, model.StageRun()).status
        != SUCCEEDED,
        "an execution is in it": machine.is_held(stage),
    }
    if reason := next((text for text, applies in reasons.items() if applies), ""):
        raise RefusalError("UnableToRollbackStage", f"The stage {stage} cannot be rolled back: {reason}.")
    machine.add(machine.rollback(target, stage, request.option, "ManualRollback", request.actor))


def _switch(machine: Machine, request: PipelineSignalled) -> None:
    key = f"{request.option}/{request.stage}"
    if key not in machine.pipeline.disabled:
        _check_stage(request, _declared(machine))
    if request.signal == "enable":
        machine.pipeline.disabled.pop(key, None)
    else:
        machine.pipeline.disabled[key] = Disabled(
            actor=request.actor, reason=request.reason[:300], at_ms=machine.now_ms
        )


_SIGNALS: Mapping[str, Callable[[Machine, PipelineSignalled], None]] = {
    "stop": _stop,
    "abandon": _stop,
    "retry": _retry,
    "override": _override,
    "rollback": _rollback,
    "disable": _switch,
    "enable": _switch,
}


# Reports.


def _report(machine: Machine, report: ActionReported) -> None:
    execution = machine.executions.get(report.execution)
    run = execution.run(report.run) if execution else None
    if execution is None or run is None:
        return
    if report.status not in (IN_PROGRESS, SUCCEEDED, FAILED, ABANDONED):
        raise RefusalError("Validation", f"the status is {report.status[:50]!r}; expected Succeeded or Failed")
    if report.job:
        _check_job(execution, run, report)
    if run.status != IN_PROGRESS:
        if report.actor and not report.job:
            raise RefusalError(
                "ApprovalAlreadyCompleted",
                "The approval request that you responded to is already complete or has expired. Review the latest "
                "revisions in the pipeline, and then try again.",
            )
        return
    if size_of(execution) + size_of(report) > EXECUTION_BYTES_MAX:
        if report.status in (IN_PROGRESS, SUCCEEDED):
            machine.interrupt(execution, run, FAILED, f"the execution would exceed {EXECUTION_BYTES_MAX} bytes")
            return
        report = msgspec.structs.replace(report, summary=report.summary[:_SHORT_CHARS], log_tail="", external_id="")
    run.external_id, run.percent = report.external_id[:1500] or run.external_id, report.percent or run.percent
    run.starts, run.actor, run.error_code = max(run.starts, report.starts), report.actor, report.error_code[:100]
    run.summary, run.changed_at_ms = report.summary[:SUMMARY_CHARS_MAX] or run.summary, machine.now_ms
    if report.status == ABANDONED:
        machine.interrupt(execution, run, FAILED, report.summary)
    elif report.status == IN_PROGRESS:
        if run.job and report.nonce:
            run.job.nonce = report.nonce
    elif report.status == FAILED:
        run.log_tail = report.log_tail[-LOG_TAIL_CHARS_MAX:]
        machine.end(execution, run, FAILED, report.summary)
    elif run.job and report.continuation_token:
        _continue(machine, execution, run, report)
    else:
        run.variables, run.artifacts = report.variables, {**run.artifacts, **report.artifacts}
        machine.end(execution, run, SUCCEEDED, report.summary)
        # A role can trust a branch. If the caller chose a revision, only that source may set the origin. Otherwise the
        # chosen commit would get the trust of another source's branch.
        if report.origin and execution.origin is None and run.name in (execution.revisions or [run.name]):
            execution.origin = report.origin
            machine.post_status(execution)


def _check_job(execution: Execution, run: Run, report: ActionReported) -> None:
    job, name = run.job, f"Job with id {report.job}"
    has_ended = job is None or job.id != report.job or run.status != IN_PROGRESS
    if report.status == IN_PROGRESS:
        if job is None or has_ended:
            raise RefusalError("Validation", f"{name} has already been acknowledged")
        if job.nonce not in ("", report.nonce):
            raise RefusalError("InvalidNonce", f"Invalid nonce for job id {report.job}")
    elif job is None or job.id != report.job or (has_ended and run.status != report.status):
        raise RefusalError("InvalidJobState", f"{name} has already terminated")
    elif has_ended and (run.summary, run.variables) != (report.summary[:SUMMARY_CHARS_MAX], report.variables):
        raise RefusalError(
            "InvalidJobState",
            f"The status of job with id {report.job} is already set to the desired value. It cannot be updated with the "
            "same status, but different result or output variables.",
        )
    elif not job.nonce and not execution.action_of(run).provider:
        raise RefusalError("InvalidJobState", f"{name} has not been acknowledged")


def _continue(machine: Machine, execution: Execution, run: Run, report: ActionReported) -> None:
    run.job = Job(id=model.derived_id(report.job, "next"), continuation_token=report.continuation_token)
    run.artifacts = {**run.artifacts, **report.artifacts}
    if execution.action_of(run).provider:
        again = ActionRequested(run=run.id, work=msgspec.json.encode(work.of(execution, run)).decode())
        machine.timers[f"{run.id}.again"] = (machine.now_ms + CONTINUATION_MS, again)
