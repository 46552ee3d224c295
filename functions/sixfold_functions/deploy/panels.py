"""The dashboard's panel for deployments. It shows their progress, and has buttons to stop them and roll them back."""

from __future__ import annotations

import functools
import itertools
from collections.abc import Sequence
from typing import Any

from sixfold.capability import Problem
from sixfold.dashboard import blocks
from sixfold.dashboard.blocks import (
    Action,
    Block,
    Cell,
    Code,
    DescriptionList,
    Link,
    Note,
    Page,
    Stage,
    Status,
    Step,
    Table,
    Time,
    link,
)
from sixfold.dashboard.panel import Panel, View
from sixfold_events.types.deploy import DeploymentChanged
from sixfold_functions.deploy import catalog, checks, client, model
from sixfold_functions.deploy.api import deployments, revisions
from sixfold_functions.deploy.api.request import build_arn

DEPLOYMENTS_MAX = 50
_SCANNED_MAX = 1000
"""The panel checks at most this many of the newest deployments to find those that the caller may read."""
_WAITS = {
    model.READY: ("Switch traffic", "Give the traffic to the new instances?", "READY_WAIT"),
    model.BAKING: (
        "Finish",
        "Finish? The traffic can then no longer move back to the old instances.",
        "TERMINATION_WAIT",
    ),
}
"""By status: the button that ends the wait, its question, and the wait's name in the API."""


async def _read_names(view: View, deployment: DeploymentChanged) -> tuple[str, str, dict[str, str]]:
    """Returns the current names of a deployment's application and group, and the group's tags."""
    deploy_catalog = await catalog.read(view.process, age_s_max=1.0)
    application, name = deploy_catalog.get_current_names(deployment)
    # If the group was deleted and a new one has the same names, its tags apply, as in the API.
    group = deploy_catalog.find_group(application, name)
    return application, name, group.tags if group else {}


async def _is_allowed(view: View, operation: str, deployment: DeploymentChanged) -> bool:
    application, group, tags = await _read_names(view, deployment)
    return await view.is_allowed(
        f"codedeploy:{operation}", build_arn("deploymentgroup", f"{application}/{group}"), tags
    )


async def _filter_visible(view: View, newest_first: Sequence[DeploymentChanged]) -> Sequence[DeploymentChanged]:
    visible = []
    for deployment in newest_first[:_SCANNED_MAX]:
        if await _is_allowed(view, "ListDeployments", deployment) and await _is_allowed(
            view, "GetDeployment", deployment
        ):
            visible.append(deployment)
        if len(visible) > DEPLOYMENTS_MAX:
            break
    else:
        if len(newest_first) > _SCANNED_MAX:
            view.omissions.add(
                f"Only the newest {_SCANNED_MAX:,} deployments were searched for those that you may see."
            )
    return view.limit(visible, DEPLOYMENTS_MAX, "deployments")


def _link_deployment(deployment_id: str, text: str = "") -> Link:
    return link(text or deployment_id[:13], "deployments", id=deployment_id)


def _format_progress(deployment: DeploymentChanged) -> list[Cell]:
    counted = ((blocks.status(state), count) for state, count in deployment.targets.items() if count)
    return [Status(f"{count} {state.text.lower()}", state.tone) for state, count in counted]


async def _describe(view: View, deployment: DeploymentChanged) -> dict[str, Cell]:
    """Returns the facts by which a dialog names a deployment."""
    application, group, _ = await _read_names(view, deployment)
    return {
        "Deployment": Code(deployment.deployment_id),
        "Group": f"{application}/{group}",
        "Revision": Code(deployment.revision),
    }


async def _report_outcome(view: View, deployment_id: str, *wanted: str) -> Note:
    """Waits until a deployment has a status in `wanted`, or has ended. Then it waits for its rollback, if it has one."""
    outcome = await client.wait_for_outcome(
        view.process, deployment_id, lambda state: state.status in wanted, view.outcome_wait_s
    )
    if outcome is None:
        return Note(["The request is stored, and has not ended yet.", _link_deployment(deployment_id)], "warning")
    deployment = outcome.deployment
    cells: list[Cell] = [_link_deployment(deployment_id), blocks.status(deployment.status), deployment.reason]
    if deployment.rollback_id:
        cells += [_link_deployment(deployment.rollback_id, "Its rollback"), blocks.status(outcome.rollback_status)]
    if outcome.has_failed:
        return Note(cells, "bad")
    return Note(cells, "warning" if outcome.is_rolling_back else "good")


async def _build_actions(view: View, history: client.History, deployment: DeploymentChanged) -> list[Action]:
    if deployment.status in model.ENDED:
        return await _build_rollback_actions(view, history, deployment)
    if deployment.blue_green and deployment.creator.startswith(model.ROLLBACK):
        return []  # it moves the traffic back, and ignores all signals
    deployment_id = deployment.deployment_id
    about = await _describe(view, deployment)
    call = functools.partial(view.call, "codedeploy", deploymentId=deployment_id)

    async def end_wait(wait: str, _text: str) -> Note:
        await call("ContinueDeployment", deploymentWaitType=wait)
        return await _report_outcome(view, deployment_id, *{model.BAKING, model.SUCCEEDED} - {deployment.status})

    async def stop(_text: str, *, roll_back: bool = False) -> Note:
        await call("StopDeployment", autoRollbackEnabled=roll_back)
        return await _report_outcome(view, deployment_id, model.STOPPED)

    actions = []
    if deployment.status in _WAITS and await _is_allowed(view, "ContinueDeployment", deployment):
        label, question, wait = _WAITS[deployment.status]
        run = functools.partial(end_wait, wait)
        actions.append(view.action(label, run, about=about, confirm=question, tone="good"))
    if not await _is_allowed(view, "StopDeployment", deployment):
        return actions
    if not deployment.blue_green:  # a blue/green deployment that is stopped always gives its traffic back
        question = "Stop this deployment? Instances that have the new revision keep it."
        actions.append(view.action("Stop", stop, about=about, confirm=question, tone="bad"))
    if deployment.blue_green or not model.is_repair(deployment):  # it cannot be rolled back
        changes = history.iter_changes(deployment.group_id)
        good = (other.revision for other in changes if other.status == model.SUCCEEDED)
        last_good = next(good, "")
        about = {**about, "Last good revision": Code(last_good)}
        if deployment.blue_green:
            question = "Stop this deployment? The old instances get all traffic again."
        elif last_good:
            question = "Stop this deployment? The last good revision serves again."
        else:
            question = "Stop this deployment? No revision has succeeded in this group, so none can be restored."
        stop_and_roll_back = functools.partial(stop, roll_back=True)
        actions.append(view.action("Stop and roll back", stop_and_roll_back, about=about, confirm=question, tone="bad"))
    return actions


async def _build_rollback_actions(view: View, history: client.History, deployment: DeploymentChanged) -> list[Action]:
    """Returns the button that deploys the previous revision again, if `deployment` is the newest of its group."""
    deployment_id = deployment.deployment_id
    newest = next(history.iter_changes(deployment.group_id), deployment)
    if model.is_repair(deployment) or newest.deployment_id != deployment_id:
        return []
    last_good = history.find_rollback_target(deployment)
    # The call names the group. If it was deleted, another group may have its name.
    has_group = deployment.group_id in (await catalog.read(view.process)).groups
    if last_good is None or not has_group or not await _is_allowed(view, "CreateDeployment", deployment):
        return []
    application, group, _ = await _read_names(view, deployment)

    async def roll_back(_text: str) -> Note:
        response = await view.call(
            "codedeploy",
            "CreateDeployment",
            applicationName=application,
            deploymentGroupName=group,
            revision=revisions.build_artifact_location(last_good),
            description=f"Rolls back {deployment_id}",
            ignoreApplicationStopFailures=True,
        )
        return await _report_outcome(view, response["deploymentId"], model.SUCCEEDED)

    about = await _describe(view, deployment)
    about["Returns to"] = [Code(last_good.revision), f"of {last_good.deployment_id}"]
    return [view.action("Roll back", roll_back, about=about, confirm="Deploy the earlier revision again?")]


async def _show(view: View) -> Page:
    history = await client.read_history(view.process)
    if deployment_id := view.query.get("id"):
        return await _show_deployment(view, history, deployment_id)
    newest = list(itertools.islice(history.iter_newest_first(), _SCANNED_MAX + 1))
    rows: list[Sequence[Cell]] = [
        (
            _link_deployment(deployment.deployment_id),
            blocks.status(deployment.status),
            "/".join((await _read_names(view, deployment))[:2]),
            Code(deployment.revision[:12]),
            _format_progress(deployment),
            Time(deployment.created_at_ms),
            [*await _build_actions(view, history, deployment)],
        )
        for deployment in await _filter_visible(view, newest)
    ]
    columns = ("Deployment", "Status", "Group", "Revision", "Instances", "Created", "Actions")
    return Page("Deployments", [Table("", columns, rows, "No deployments. A pipeline or `sixfold deploy` starts one.")])


async def _show_deployment(view: View, history: client.History, deployment_id: str) -> Page:
    call = functools.partial(view.call, "codedeploy", deploymentId=deployment_id)
    info = (await call("GetDeployment"))["deploymentInfo"]
    deployment = history.get(deployment_id)
    related = info.get("rollbackInfo", {})
    facts: dict[str, Cell] = {
        "Id": Code(deployment_id),
        "Group": f"{info['applicationName']}/{info['deploymentGroupName']}",
        "Revision": Code(deployment.revision),
        "Configuration": info.get("deploymentConfigName"),
        "Created": blocks.time(info["createTime"]),
        "Ended": blocks.time(info.get("completeTime")),
        "Instances": _format_progress(deployment),
        "Message": "; ".join(info["deploymentStatusMessages"]),
        "Rolled back by": (rollback_id := related.get("rollbackDeploymentId")) and _link_deployment(rollback_id),
        "Rolls back": (trigger_id := related.get("rollbackTriggeringDeploymentId")) and _link_deployment(trigger_id),
    }
    page_blocks: list[Block] = [DescriptionList("", facts)]
    readable = [
        await _is_allowed(view, operation, deployment)
        for operation in ("ListDeploymentTargets", "BatchGetDeploymentTargets")
    ]
    if deployment.targets and all(readable):
        failed = (await call("ListDeploymentTargets", targetFilters={"TargetStatus": [model.FAILED]}))["targetIds"]
        ids = list(dict.fromkeys([*failed, *(await call("ListDeploymentTargets"))["targetIds"]]))
        batch = await call("BatchGetDeploymentTargets", targetIds=ids[: deployments.TARGETS_MAX]) if ids else {}
        page_blocks += _build_target_blocks(
            [target["instanceTarget"] for target in batch.get("deploymentTargets", ())], deployment
        )
    trail = [link("Deployments", "deployments")]
    actions = await _build_actions(view, history, deployment)
    refresh_s = 5.0 if deployment.status in model.ENDED else 1.0
    return Page(
        f"Deployment {deployment_id[:13]}",
        page_blocks,
        blocks.status(info["status"]),
        trail,
        actions=actions,
        refresh_s=refresh_s,
    )


def _build_target_blocks(targets: Sequence[Any], deployment: DeploymentChanged) -> list[Block]:
    stages = []
    logs = list[Block]()
    for target in targets:
        steps = []
        for event in target["lifecycleEvents"]:
            name = event["lifecycleEventName"]
            diagnostics = event.get("diagnostics", {})
            has_failed = event["status"] == model.FAILED
            steps.append(Step(name, blocks.status(event["status"]), diagnostics.get("message") if has_failed else None))
            if has_failed and diagnostics.get("logTail"):
                logs.append(blocks.text(f"Log of {name} on {target['targetId']}", diagnostics["logTail"], "log"))
        title = f"{target['targetId']} {target.get('instanceLabel', '')}".strip()
        stages.append(Stage(title, blocks.status(target["status"]), steps))
    count = sum(deployment.targets.values())
    return [*logs, blocks.Stages(f"{len(stages)} of {count} instances" if count > len(stages) else "Instances", stages)]


async def _list_notices(view: View) -> list[Sequence[Cell]]:
    history = await client.read_history(view.process)
    return [
        (
            blocks.status(deployment.status),
            _link_deployment(deployment.deployment_id, f"Deployment to {deployment.application}/{deployment.group}"),
            _format_progress(deployment),
            [*await _build_actions(view, history, deployment)],
        )
        for deployment in await _filter_visible(view, list(history.active.values()))
        if not checks.is_waiting(deployment)
    ]


async def _build_problem_actions(view: View, problem: Problem) -> list[Action] | None:
    history = await client.read_history(view.process)
    deployment = history.active.get(problem.query["id"])
    if deployment is None or not await _filter_visible(view, [deployment]):
        return None
    return await _build_actions(view, history, deployment)


panel = Panel(
    name="deployments",
    title="Deployments",
    group="Delivery",
    order=2,
    show=_show,
    permission="codedeploy:ListDeployments",
    resource=build_arn("deploymentgroup", "*"),
    notices=_list_notices,
    problem_actions=_build_problem_actions,
)
