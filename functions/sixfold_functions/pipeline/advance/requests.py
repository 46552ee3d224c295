"""Applies requests and action reports to the state of a pipeline, or rejects them. Does no I/O.

Codes and texts of rejections are CodePipeline's. A rejected request changes nothing.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

import msgspec

from sixfold_events.types.pipeline import (
    ActionReported,
    ActionRequested,
    CancellationRequested,
    Origin,
    PipelineDefined,
    PipelineSignalled,
    PipelineTriggered,
)
from sixfold_functions.pipeline import model
from sixfold_functions.pipeline.advance import locks, work
from sixfold_functions.pipeline.advance.execution import (
    EXECUTION_BYTES_MAX,
    SUMMARY_CHARS_MAX,
    Cause,
    PipelineStateMachine,
    discard,
    measure_size,
)
from sixfold_functions.pipeline.model import (
    ABANDONED,
    FAILED,
    IN_PROGRESS,
    SUCCEEDED,
    Declaration,
    DisabledTransition,
    Execution,
    Job,
    Phase,
    Pipeline,
    Run,
)

Request = PipelineDefined | PipelineTriggered | PipelineSignalled | CancellationRequested | ActionReported
ACTIVE_MAX: Mapping[str, int] = {"QUEUED": 50, "PARALLEL": 50, "SUPERSEDED": 200}
"""Maximum number of active executions of a pipeline, by mode. 50 is CodePipeline's limit.

Those of pull requests are counted separately, so that they cannot keep a branch from starting.
"""
CONTINUATION_MS = 5000
"""Time until a Lambda action that returned a continuation token is invoked again."""
LOG_TAIL_CHARS_MAX = 4096
REPLACEMENTS_MAX = 20
"""Maximum length of `Pipeline.replacements`. The request to start one directly follows its cancellation."""
_SHORT_CHARS = 100
_MANUAL_TRIGGERS = ("StartPipelineExecution", "PutActionRevision")
"""Triggers whose sender waits for a reply. For others, an execution that cannot start is shown as failed."""


class RejectionError(Exception):
    """The request does not fit the pipeline's state."""

    def __init__(self, code: str, message: str) -> None:
        super().__init__(message)
        self.code = f"{code}Exception"


def list_executions_to_load(pipeline: Pipeline, request: Request) -> list[str]:
    """Returns the ids of the pipeline executions that must be loaded to handle `request`. Some may not exist."""
    referenced_ids = [getattr(request, "execution", "")]
    if isinstance(request, PipelineSignalled):
        referenced_ids += [pipeline.latest.get(request.stage, ""), request.option]
    return [
        execution_id
        for execution_id in dict.fromkeys([*referenced_ids, *pipeline.active, *pipeline.succeeded.values()])
        if execution_id
    ]


def handle(machine: PipelineStateMachine, request: Request) -> None:
    """Applies a request to the state machine of a pipeline, then makes all transitions that are due.

    Raises RejectionError if the request is rejected. Do not use `machine` after that.
    """
    if isinstance(request, PipelineDefined):
        _define(machine, request)
    elif isinstance(request, PipelineTriggered):
        _trigger(machine, request)
    elif isinstance(request, PipelineSignalled):
        _require_declaration(machine)
        if request.signal not in _SIGNALS:
            raise RejectionError("Validation", f"the signal is {request.signal[:50]!r}; expected {', '.join(_SIGNALS)}")
        _SIGNALS[request.signal](machine, request)
    elif isinstance(request, CancellationRequested):
        _cancel(machine, request)
    else:
        _report(machine, request)
    machine.advance()


def rename(machine: PipelineStateMachine, name: str) -> None:
    """Gives the pipeline of a repository the repository's current name."""
    if name == machine.pipeline.name:
        return
    machine.pipeline.name = name
    if machine.declaration is not None:
        machine.declaration = msgspec.structs.replace(machine.declaration, name=name)
        machine.pipeline.defined = machine.pipeline.sequence + 1


def _require_declaration(machine: PipelineStateMachine) -> Declaration:
    if machine.declaration is None:
        raise RejectionError("PipelineNotFound", f"Pipeline '{machine.pipeline.name}' does not exist.")
    return machine.declaration


def _parse_declaration(text: str) -> Declaration:
    try:
        return msgspec.json.decode(text, type=Declaration)
    except msgspec.DecodeError as error:
        raise RejectionError("InvalidStructure", f"The declaration is not valid: {error}") from None


def _replace_declaration(machine: PipelineStateMachine, new: Declaration, *, in_file: bool) -> None:
    pipeline = machine.pipeline
    old = machine.declaration
    machine.declaration = msgspec.structs.replace(new, version=old.version + 1 if old else 1)
    pipeline.defined = pipeline.sequence + 1
    pipeline.in_file = in_file
    pipeline.incarnation = pipeline.incarnation or pipeline.defined
    pipeline.created_at_ms = pipeline.created_at_ms or machine.now_ms
    names = {stage.name for stage in new.stages}
    if not in_file:  # the file of another branch may have other stages
        pipeline.latest = {name: execution_id for name, execution_id in pipeline.latest.items() if name in names}
        pipeline.succeeded = {name: execution_id for name, execution_id in pipeline.succeeded.items() if name in names}
        pipeline.disabled = {
            key: transition for key, transition in pipeline.disabled.items() if key.partition("/")[2] in names
        }


def _define(machine: PipelineStateMachine, request: PipelineDefined) -> None:
    name = machine.pipeline.name
    if request.change == "rename":
        return
    if request.change == "delete":
        for execution in machine.list_active():
            machine.abandon(execution, "the pipeline was deleted")
            if execution.phase is not Phase.STOPPING:
                execution.reason = "the pipeline was deleted"
                machine.move(execution, Cause.STOPPED)
        machine.advance()
        machine.pipeline = Pipeline(id=request.pipeline, name=name, sequence=machine.pipeline.sequence)
        machine.declaration = None
        return
    if request.change == "create" and machine.declaration is not None:
        raise RejectionError("PipelineNameInUse", f"A pipeline with the name '{name}' already exists")
    if request.change != "create" and _require_declaration(machine) and machine.pipeline.in_file:
        raise RejectionError(
            "InvalidStructure", f"Pipeline '{name}' comes from pipeline.yaml; push a change of that file"
        )
    _replace_declaration(machine, _parse_declaration(request.declaration), in_file=False)


def _trigger(machine: PipelineStateMachine, request: PipelineTriggered) -> None:
    pipeline = machine.pipeline
    origin = request.origin
    if request.execution in machine.executions:
        return
    in_file = bool(request.declaration or request.problem)
    if in_file and machine.declaration is not None and not pipeline.in_file:
        pipeline.ignored = f"pipeline.yaml is not used, because the API has created a pipeline {pipeline.name}"
        return
    if not in_file and pipeline.in_file:
        raise RejectionError("Validation", f"Pipeline '{pipeline.name}' comes from pipeline.yaml and needs a commit")
    if request.may_replace and request.execution in pipeline.replacements:
        request = msgspec.structs.replace(request, ignored="")
    declaration = _load_from_file(machine, request) if in_file else _require_declaration(machine)
    pipeline.ignored = request.ignored
    if request.ignored:
        return
    execution = Execution(
        pipeline=pipeline.name,
        pipeline_id=pipeline.id,
        incarnation=pipeline.incarnation,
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
        concurrency_group=_get_concurrency_group(origin, by_ref=in_file or bool(declaration.triggers)),
        revisions=request.revisions,
        reason=request.problem[:SUMMARY_CHARS_MAX],
    )
    try:
        if not request.problem:
            execution.variables = _resolve_variables(declaration, request.variables)
            _check_concurrency_limit(machine, execution)
    except RejectionError as rejection:
        if request.trigger in _MANUAL_TRIGGERS:
            raise
        execution.reason = str(rejection)
    machine.add(execution)
    if execution.reason:
        machine.move(execution, Cause.REJECTED)


def _load_from_file(machine: PipelineStateMachine, request: PipelineTriggered) -> Declaration:
    """Returns the pipeline's declaration from the file `pipeline.yaml` of the commit in `request`.

    If a push starts an execution, this declaration also replaces the pipeline's current one.
    """
    old = machine.declaration
    new = Declaration(name="", stages=[]) if request.problem else _parse_declaration(request.declaration)
    new = msgspec.structs.replace(new, name=machine.pipeline.name, version=old.version if old else 1)
    is_shown = not (request.problem or request.ignored or (request.origin and request.origin.pull_request))
    if old is None or (new != old and (is_shown or not old.stages)):
        _replace_declaration(machine, new, in_file=True)
        return _require_declaration(machine)
    return new


def _get_concurrency_group(origin: Origin | None, *, by_ref: bool) -> str:
    if origin and origin.pull_request:
        return f"refs/pull/{origin.pull_request}/head"
    return origin.ref if origin and by_ref else ""


def _resolve_variables(declaration: Declaration, overrides: Mapping[str, str]) -> dict[str, str]:
    declared = {variable.name: variable.default_value for variable in declaration.variables}
    if unknown := [name for name in overrides if name not in declared]:
        declared_names = ", ".join(declared) or "none"
        raise RejectionError(
            "Validation", f"The pipeline has no variable {unknown[0][:128]}; its variables are: {declared_names}"
        )
    values = {**declared, **overrides}
    if missing := [name for name, value in values.items() if value is None]:
        raise RejectionError(
            "Validation", f"Values for required variables haven't been provided: [{', '.join(missing)}]"
        )
    return {name: value or "" for name, value in values.items()}


def _check_concurrency_limit(machine: PipelineStateMachine, execution: Execution) -> None:
    count = sum(bool(other.pull_request) == bool(execution.pull_request) for other in machine.list_active())
    if count >= ACTIVE_MAX.get(execution.declaration.execution_mode, 0):
        raise RejectionError(
            "ConcurrentPipelineExecutionsLimitExceeded",
            "The limit for concurrent pipeline executions has been exceeded. Please try again later.",
        )


def _cancel(machine: PipelineStateMachine, request: CancellationRequested) -> None:
    if request.execution in machine.executions:
        return
    pipeline = machine.pipeline
    for execution in machine.list_active():
        origin = execution.origin
        if origin is None or execution.rollback_to:
            continue
        is_of_ref = (origin.repository_id, execution.ref) == (request.repository_id, request.ref)
        if is_of_ref and (request.commits is None or origin.commit in request.commits):
            execution.cancellation = request.reason[:SUMMARY_CHARS_MAX]
            if execution.phase is not Phase.STOPPING and request.execution not in pipeline.replacements:
                pipeline.replacements = [*pipeline.replacements, request.execution][-REPLACEMENTS_MAX:]


# Signals.


def _stop(machine: PipelineStateMachine, request: PipelineSignalled) -> None:
    execution = machine.executions.get(request.execution)
    if execution is None or execution.phase not in model.ACTIVE:
        raise RejectionError(
            "PipelineExecutionNotStoppable",
            f"The pipeline execution with ID '{request.execution}' in '{machine.pipeline.name}' can't be stopped now. Either "
            "it does not exist in the pipeline, or the pipeline execution has no action executions in progress.",
        )
    if execution.phase is Phase.STOPPING and request.signal == "stop":
        raise RejectionError("DuplicatedStopRequest", f"The pipeline execution '{execution.id}' is already stopping.")
    execution.reason = request.reason[:SUMMARY_CHARS_MAX] or f"stopped by {request.actor}"
    if request.signal == "abandon":
        machine.abandon(execution, execution.reason)
    if execution.phase is not Phase.STOPPING:
        machine.move(execution, Cause.STOPPED)


def _check_stage(machine: PipelineStateMachine, request: PipelineSignalled, declaration: Declaration) -> None:
    if declaration.stage(request.stage) is None:
        message = f"Pipeline '{machine.pipeline.name}' does not have a stage with name '{request.stage}'"
        raise RejectionError("StageNotFound", message)


def _find_in_stage(machine: PipelineStateMachine, request: PipelineSignalled) -> Execution | None:
    """Returns the pipeline execution that `request` names, if it is in the requested stage or has ended there.

    Otherwise returns None. Also returns None if the pipeline has changed or a newer execution has superseded this one.
    Raises RejectionError if the stage does not exist.
    """
    execution = machine.executions.get(request.execution)
    _check_stage(machine, request, execution.declaration if execution else _require_declaration(machine))
    if execution is None or not execution.declaration.stages or execution.stage.name != request.stage:
        return None
    latest = machine.executions.get(machine.pipeline.latest.get(request.stage, ""), execution)
    number = (
        latest.number
        if latest.concurrency_group == execution.concurrency_group
        else machine.pipeline.entered.get(execution.stage_lock_id, 0)
    )
    is_replaced = number > execution.number
    if machine.is_outdated(execution) or (is_replaced and execution.declaration.execution_mode != "PARALLEL"):
        return None
    return execution


def _retry(machine: PipelineStateMachine, request: PipelineSignalled) -> None:
    execution = _find_in_stage(machine, request)
    if execution is None or execution.phase not in (Phase.FAILED, Phase.STOPPED) or not execution.stages:
        raise RejectionError(
            "StageNotRetryable",
            f"The stage named {request.stage} in the {machine.pipeline.name} pipeline can't be retried now. Either it "
            f"contains no failed actions, the execution '{request.execution}' is already superseded, or the pipeline "
            "definition has changed since the action(s) failed.",
        )
    if measure_size(execution) > EXECUTION_BYTES_MAX:
        raise RejectionError("StageNotRetryable", "The execution was retried too often; start a new one.")
    _check_concurrency_limit(machine, execution)
    execution.stages.setdefault(request.stage, model.StageRun()).manual_retries += 1
    discard(execution, request.option)
    machine.move(execution, Cause.RETRIED)


def _override(machine: PipelineStateMachine, request: PipelineSignalled) -> None:
    execution = _find_in_stage(machine, request)
    kind = request.option
    states = execution.stages.get(request.stage, model.StageRun()).conditions if execution else {}
    phase = Phase.ENTERING if kind == model.BEFORE_ENTRY else Phase.VERIFYING
    allowed = {(phase, IN_PROGRESS), (Phase.FAILED, FAILED)}
    if execution is None or kind == model.ON_FAILURE or (execution.phase, states.get(kind)) not in allowed:
        raise RejectionError(
            "ConditionNotOverridable",
            f"The condition type {kind} in stage {request.stage} cannot be overridden now. Either it contains no "
            f"failed or in-progress rule, the execution '{machine.pipeline.name}' is already superseded, or the pipeline "
            "definition has changed since the rules(s) failed.",
        )
    states[kind] = model.OVERRIDDEN
    machine.abandon(execution, f"overridden by {request.actor}")
    if execution.phase is Phase.FAILED:
        _check_concurrency_limit(machine, execution)
        machine.move(execution, Cause.OVERRIDDEN)


def _rollback(machine: PipelineStateMachine, request: PipelineSignalled) -> None:
    if request.option in machine.executions:
        return
    target = machine.executions.get(request.execution)
    stage = request.stage
    _check_stage(machine, request, target.declaration if target else _require_declaration(machine))
    if target is None:
        raise RejectionError(
            "PipelineExecutionNotFound",
            f"Pipeline Execution with id '{request.execution}' does not exist in pipeline with name '{machine.pipeline.name}'",
        )
    if machine.is_outdated(target):
        raise RejectionError("PipelineExecutionOutdated", "The execution ran in an earlier version of the pipeline.")
    holder = locks.find_stage_holder(target, stage, machine.list_active())
    reasons = {
        "it is the source stage": stage == target.declaration.stages[0].name,
        "the pipeline runs in the mode PARALLEL": target.declaration.execution_mode == "PARALLEL",
        f"execution {target.number} did not succeed in it": target.stages.get(stage, model.StageRun()).status
        != SUCCEEDED,
        f"execution {holder and holder.number} is in it": holder is not None,
    }
    if reason := next((text for text, applies in reasons.items() if applies), ""):
        raise RejectionError("UnableToRollbackStage", f"The stage {stage} cannot be rolled back: {reason}.")
    machine.add(machine.rollback(target, stage, request.option, "ManualRollback", request.actor))


def _set_transition(machine: PipelineStateMachine, request: PipelineSignalled) -> None:
    key = f"{request.option}/{request.stage}"
    if key not in machine.pipeline.disabled:
        _check_stage(machine, request, _require_declaration(machine))
    if request.signal == "enable":
        machine.pipeline.disabled.pop(key, None)
    else:
        machine.pipeline.disabled[key] = DisabledTransition(
            actor=request.actor, reason=request.reason[:300], at_ms=machine.now_ms
        )


def _set_retention(machine: PipelineStateMachine, request: PipelineSignalled) -> None:
    text = request.option
    if not (text.isdecimal() and len(text) < 10 and 1 <= int(text) <= model.RETENTION_MAX):
        raise RejectionError(
            "Validation", f"the retention is {text[:50]!r}; expected 1 to {model.RETENTION_MAX} executions"
        )
    machine.pipeline.retention = int(text)


_SIGNALS: Mapping[str, Callable[[PipelineStateMachine, PipelineSignalled], None]] = {
    "stop": _stop,
    "abandon": _stop,
    "retry": _retry,
    "override": _override,
    "rollback": _rollback,
    "disable": _set_transition,
    "enable": _set_transition,
    "retain": _set_retention,
}


# Reports.


def _report(machine: PipelineStateMachine, report: ActionReported) -> None:
    execution = machine.executions.get(report.execution)
    if execution is None:
        return
    run = execution.run(report.run) or execution.find_deployment_run(report.run)
    if run is None:
        return
    if report.status not in (IN_PROGRESS, SUCCEEDED, FAILED, ABANDONED):
        raise RejectionError("Validation", f"the status is {report.status[:50]!r}; expected Succeeded or Failed")
    if report.job:
        _check_job(execution, run, report)
    if run.status != IN_PROGRESS:
        if report.actor and not report.job:
            raise RejectionError(
                "ApprovalAlreadyCompleted",
                "The approval request that you responded to is already complete or has expired. Review the latest "
                "revisions in the pipeline, and then try again.",
            )
        return
    if measure_size(execution) + measure_size(report) > EXECUTION_BYTES_MAX:
        if report.status in (IN_PROGRESS, SUCCEEDED):
            machine.interrupt(execution, run, FAILED, f"the execution would exceed {EXECUTION_BYTES_MAX} bytes")
            return
        report = msgspec.structs.replace(report, summary=report.summary[:_SHORT_CHARS], log_tail="", external_id="")
    run.external_id = report.external_id[:1500] or run.external_id
    run.percent = report.percent or run.percent
    run.starts = max(run.starts, report.starts)
    run.actor = report.actor
    run.error_code = report.error_code[:100]
    run.summary = report.summary[:SUMMARY_CHARS_MAX] or run.summary
    run.changed_at_ms = machine.now_ms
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
        run.variables = report.variables
        run.artifacts = {**run.artifacts, **report.artifacts}
        machine.end(execution, run, SUCCEEDED, report.summary)
        # A role can trust a branch. If the caller chose a revision, only that source may set the origin. Otherwise the
        # chosen commit would get the trust of another source's branch.
        if report.origin and execution.origin is None and run.name in (execution.revisions or [run.name]):
            execution.origin = report.origin
            machine.post_status(execution)


def _check_job(execution: Execution, run: Run, report: ActionReported) -> None:
    job = run.job
    name = f"Job with id {report.job}"
    has_ended = job is None or job.id != report.job or run.status != IN_PROGRESS
    if report.status == IN_PROGRESS:
        if job is None or has_ended:
            raise RejectionError("Validation", f"{name} has already been acknowledged")
        if job.nonce not in ("", report.nonce):
            raise RejectionError("InvalidNonce", f"Invalid nonce for job id {report.job}")
    elif job is None or job.id != report.job or (has_ended and run.status != report.status):
        raise RejectionError("InvalidJobState", f"{name} has already terminated")
    elif has_ended and (run.summary, run.variables) != (report.summary[:SUMMARY_CHARS_MAX], report.variables):
        raise RejectionError(
            "InvalidJobState",
            f"The status of job with id {report.job} is already set to the desired value. It cannot be updated with the "
            "same status, but different result or output variables.",
        )
    elif not job.nonce and not execution.get_action(run).provider:
        raise RejectionError("InvalidJobState", f"{name} has not been acknowledged")


def _continue(machine: PipelineStateMachine, execution: Execution, run: Run, report: ActionReported) -> None:
    run.job = Job(id=model.derive_id(report.job, "next"), continuation_token=report.continuation_token)
    run.artifacts = {**run.artifacts, **report.artifacts}
    if execution.get_action(run).provider:
        next_request = ActionRequested(run=run.id, work=msgspec.json.encode(work.build_work(execution, run)).decode())
        machine.timers[f"{run.id}.again"] = (machine.now_ms + CONTINUATION_MS, next_request)
