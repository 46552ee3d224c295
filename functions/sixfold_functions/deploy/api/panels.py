"""The dashboard's panel for deployments. It shows their progress, and has buttons to stop them and roll them back."""

from __future__ import annotations

import functools
from collections.abc import Sequence
from typing import Any

from sixfold.dashboard import blocks
from sixfold.dashboard.blocks import (
    Action,
    Block,
    Cell,
    Code,
    Facts,
    Link,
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
from sixfold_functions.deploy import catalog, client, model
from sixfold_functions.deploy.api import deployments, revisions
from sixfold_functions.deploy.api.request import arn_of

DEPLOYMENTS_MAX = 50
_LOOKED_AT_MAX = 1000
"""The panel checks at most this many of the newest deployments to find those that the caller may read."""
_WAITS = {
    model.READY: ("Switch traffic", "The new instances get the traffic.", "READY_WAIT"),
    model.BAKING: ("Finish", "The traffic can then no longer move back to the old instances.", "TERMINATION_WAIT"),
}
"""By status: the button that ends the wait, its effect, and the wait's name in the API."""


async def _names(view: View, deployment: DeploymentChanged) -> tuple[str, str, Any]:
    """Returns the current names of a deployment's application and group, and the group's tags."""
    known = await catalog.read(view.process, age_s_max=1.0)
    group = known.all("group").get(deployment.group_id)
    application = group and known.all("application").get(group["applicationId"])
    if group and application:
        return application["applicationName"], group["deploymentGroupName"], group.get("tags", ())
    # The group was deleted. If a new group has the same names, its tags apply, as in the API.
    return (
        deployment.application,
        deployment.group,
        (known.group(deployment.application, deployment.group) or {}).get("tags", ()),
    )


async def _may(view: View, operation: str, deployment: DeploymentChanged) -> bool:
    application, group, tags = await _names(view, deployment)
    return await view.may(f"codedeploy:{operation}", arn_of("deploymentgroup", f"{application}/{group}"), tags)


async def _visible(view: View, newest_first: Sequence[DeploymentChanged]) -> list[DeploymentChanged]:
    found = []
    for each in newest_first[:_LOOKED_AT_MAX]:
        if await _may(view, "ListDeployments", each) and await _may(view, "GetDeployment", each):
            found.append(each)
        if len(found) == DEPLOYMENTS_MAX:
            break
    return found


def _deployment(deployment_id: str, text: str = "") -> Link:
    return link(text or deployment_id[:13], "deployments", id=deployment_id)


def _progress(deployment: DeploymentChanged) -> list[Cell]:
    counted = ((blocks.status(state), count) for state, count in deployment.targets.items() if count)
    return [Status(f"{count} {state.text.lower()}", state.tone) for state, count in counted]


async def _actions(view: View, history: client.History, deployment: DeploymentChanged) -> list[Action]:
    if deployment.status in model.ENDED:
        return await _rollback(view, history, deployment)
    if deployment.blue_green and deployment.creator.startswith(model.ROLLBACK):
        return []  # it moves the traffic back, and ignores all signals
    own, (application, group, _) = deployment.deployment_id, await _names(view, deployment)

    def offer(label: str, effect: str, tone: blocks.Tone, operation: str, **given: Any) -> Action:
        call = functools.partial(view.call, "codedeploy", operation, deploymentId=own, **given)
        question = f"{label}: {own[:13]} of {application}/{group}? {effect}"
        return view.action(label, lambda _: call(), about=own, confirm=question, tone=tone)

    actions = []
    if deployment.status in _WAITS and await _may(view, "ContinueDeployment", deployment):
        label, effect, wait = _WAITS[deployment.status]
        actions.append(offer(label, effect, "good", "ContinueDeployment", deploymentWaitType=wait))
    if await _may(view, "StopDeployment", deployment):
        if not deployment.blue_green:  # a blue/green deployment that is stopped always gives its traffic back
            effect = "Instances that have the new revision keep it."
            actions.append(offer("Stop", effect, "bad", "StopDeployment", autoRollbackEnabled=False))
        if deployment.blue_green or not revisions.is_repair(deployment):  # it cannot be rolled back
            effect = "The last revision that succeeded serves again."
            actions.append(offer("Stop and roll back", effect, "bad", "StopDeployment", autoRollbackEnabled=True))
    return actions


async def _rollback(view: View, history: client.History, deployment: DeploymentChanged) -> list[Action]:
    """Returns the button that deploys the previous revision again, if `deployment` is the newest of its group."""
    # A deployment for instances that joined does not change the group's revision.
    newest_first = [each for each in history.newest_first(deployment.group_id) if each.creator != model.JOIN]
    own = deployment.deployment_id
    if revisions.is_repair(deployment) or newest_first[0].deployment_id != own:
        return []
    good = next((x for x in newest_first if x.status == model.SUCCEEDED and x.artifact != deployment.artifact), None)
    # The call names the group. If it was deleted, another group may have its name.
    has_group = deployment.group_id in (await catalog.read(view.process)).all("group")
    if good is None or not has_group or not await _may(view, "CreateDeployment", deployment):
        return []
    application, group, _ = await _names(view, deployment)
    back = functools.partial(
        view.call,
        "codedeploy",
        "CreateDeployment",
        applicationName=application,
        deploymentGroupName=group,
        revision=revisions.artifact_location_of(good),
        description=f"Rolls back {own}",
        ignoreApplicationStopFailures=True,
    )
    question = f"Deploy revision {good.revision[:12]} to {application}/{group} again?"
    return [view.action("Roll back", lambda _: back(), about=f"{own} {good.deployment_id}", confirm=question)]


async def _show(view: View) -> Page:
    history = await client.history(view.process)
    if wanted := view.query.get("id"):
        return await _one(view, history, wanted)
    rows: list[Sequence[Cell]] = [
        (
            _deployment(each.deployment_id),
            blocks.status(each.status),
            "/".join((await _names(view, each))[:2]),
            Code(each.revision[:12]),
            _progress(each),
            Time(each.created_at_ms),
            [*await _actions(view, history, each)],
        )
        for each in await _visible(view, history.newest_first())
    ]
    columns = ("Deployment", "Status", "Group", "Revision", "Instances", "Created", "Actions")
    return Page("Deployments", [Table("", columns, rows, "No deployments. A pipeline or `sixfold deploy` starts one.")])


async def _one(view: View, history: client.History, wanted: str) -> Page:
    call = functools.partial(view.call, "codedeploy", deploymentId=wanted)
    info, deployment = (await call("GetDeployment"))["deploymentInfo"], history.get(wanted)
    related = info.get("rollbackInfo", {})
    facts: dict[str, Cell] = {
        "Id": Code(wanted),
        "Group": f"{info['applicationName']}/{info['deploymentGroupName']}",
        "Revision": Code(deployment.revision),
        "Configuration": info.get("deploymentConfigName"),
        "Created": blocks.time(info["createTime"]),
        "Ended": blocks.time(info.get("completeTime")),
        "Instances": _progress(deployment),
        "Message": "; ".join(info["deploymentStatusMessages"]),
        "Rolled back by": (undo := related.get("rollbackDeploymentId")) and _deployment(undo),
        "Rolls back": (undone := related.get("rollbackTriggeringDeploymentId")) and _deployment(undone),
    }
    shown: list[Block] = [Facts("", facts)]
    readable = [await _may(view, each, deployment) for each in ("ListDeploymentTargets", "BatchGetDeploymentTargets")]
    if deployment.targets and all(readable):
        failed = (await call("ListDeploymentTargets", targetFilters={"TargetStatus": [model.FAILED]}))["targetIds"]
        ids = list(dict.fromkeys([*failed, *(await call("ListDeploymentTargets"))["targetIds"]]))
        batch = await call("BatchGetDeploymentTargets", targetIds=ids[: deployments.TARGETS_MAX]) if ids else {}
        shown += _targets([each["instanceTarget"] for each in batch.get("deploymentTargets", ())], deployment)
    trail, actions = [link("Deployments", "deployments")], await _actions(view, history, deployment)
    refresh_s = 5.0 if deployment.status in model.ENDED else 1.0
    return Page(
        f"Deployment {wanted[:13]}", shown, blocks.status(info["status"]), trail, actions=actions, refresh_s=refresh_s
    )


def _targets(targets: Sequence[Any], deployment: DeploymentChanged) -> list[Block]:
    stages, logs = [], list[Block]()
    for target in targets:
        steps = []
        for event in target["lifecycleEvents"]:
            name, diagnostics = event["lifecycleEventName"], event.get("diagnostics", {})
            has_failed = event["status"] == model.FAILED
            steps.append(Step(name, blocks.status(event["status"]), diagnostics.get("message") if has_failed else None))
            if has_failed and diagnostics.get("logTail"):
                logs.append(blocks.text(f"Log of {name} on {target['targetId']}", diagnostics["logTail"], "log"))
        title = f"{target['targetId']} {target.get('instanceLabel', '')}".strip()
        stages.append(Stage(title, blocks.status(target["status"]), steps))
    count = sum(deployment.targets.values())
    return [*logs, blocks.Stages(f"{len(stages)} of {count} instances" if count > len(stages) else "Instances", stages)]


async def _notices(view: View) -> list[Sequence[Cell]]:
    history = await client.history(view.process)
    return [
        (
            blocks.status(each.status),
            _deployment(each.deployment_id, f"Deployment to {each.application}/{each.group}"),
            _progress(each),
            [*await _actions(view, history, each)],
        )
        for each in await _visible(view, [x for x in history.deployments.values() if x.status not in model.ENDED])
    ]


panel = Panel(
    name="deployments",
    title="Deployments",
    group="Delivery",
    order=2,
    show=_show,
    permission="codedeploy:ListDeployments",
    resource=arn_of("deploymentgroup", "*"),
    notices=_notices,
)
