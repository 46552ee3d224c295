"""Decides which execution another one must wait for: in front of a stage, or before a deployment. Does no I/O.

Branches and tags share the stages, which keeps their deployments in order. Each pull request has its own stages, so
its deployments are ordered by their deployment group instead.
"""

from __future__ import annotations

from collections.abc import Iterable

from sixfold_functions.pipeline import model
from sixfold_functions.pipeline.advance import work
from sixfold_functions.pipeline.model import IN_PROGRESS, Action, Execution, Phase


def find_stage_holder(execution: Execution, stage: str, active: Iterable[Execution]) -> Execution | None:
    """Returns the execution that is in `stage` and keeps `execution` out of it, or None."""
    holders = (other for other in active if other.phase is not Phase.WAITING and other.stage.name == stage)
    return next((other for other in holders if other.pull_request == execution.pull_request), None)


def find_earlier_deployer(execution: Execution, action: Action, active: Iterable[Execution]) -> Execution | None:
    """Returns an execution that must use the deployment group of `action` before `execution` does, or None.

    A pull request waits for the older executions that may still deploy to the group. A branch, a tag or a rollback
    waits only for a deployment that has started.
    """
    group = work.resolve_deployment_group(execution, action)
    if group is None or execution.declaration.execution_mode == "PARALLEL":
        return None
    waits_for_older = bool(execution.pull_request) and not execution.rollback_to
    for other in active:
        if other.pull_request == execution.pull_request:  # the stages keep these two in order
            continue
        if any(run.status == IN_PROGRESS and run.deployment_group == group for run in other.runs):
            return other
        if waits_for_older and other.number < execution.number and _may_deploy(other, group):
            return other
    return None


def _may_deploy(execution: Execution, group: str) -> bool:
    """Returns whether the current or a later stage of an execution deploys to `group`.

    A group whose name is not known yet counts for a branch, because a pull request must not overtake it.
    """
    stages = [execution.stage] if execution.rollback_to else execution.declaration.stages[execution.position :]
    actions = (action for stage in stages for action in stage.actions if action.provider in model.DEPLOY_PROVIDERS)
    groups = {work.resolve_deployment_group(execution, action) for action in actions}
    return group in groups or (None in groups and not execution.pull_request)


def explain_wait(execution: Execution, active: list[Execution]) -> str:
    """Returns a message that names the execution for which `execution` waits; empty if there is none."""
    if execution.phase is Phase.WAITING:
        holder = find_stage_holder(execution, execution.stage.name, active)
        return f"waits for the stage {execution.stage.name}, which {_describe(holder)} holds" if holder else ""
    if execution.phase is not Phase.RUNNING or any(run.status == IN_PROGRESS for run in execution.runs):
        return ""
    started = execution.get_current_runs(execution.stage.name)
    for action in execution.stage.actions:
        if action.name not in started and (deployer := find_earlier_deployer(execution, action, active)):
            group = work.resolve_deployment_group(execution, action)
            return f"waits for the deployment group {group}, which {_describe(deployer)} uses first"
    return ""


def _describe(execution: Execution) -> str:
    ref = execution.origin.ref if execution.origin else ""
    subject = f"pull request {execution.pull_request}" if execution.pull_request else ref.split("/", 2)[-1]
    return f"{execution.pipeline}/{execution.number}" + (f" ({subject})" if subject else "")
