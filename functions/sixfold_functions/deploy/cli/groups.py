"""`sixfold deploy group …`: sets, lists and deletes deployment groups."""

from __future__ import annotations

import copy
import re
import uuid
from typing import Annotated, Any

import typer
from rich.table import Table

from sixfold.cli import output
from sixfold.errors import UsageError
from sixfold.process import Process
from sixfold_functions.deploy import catalog, client, model, plan
from sixfold_functions.deploy.cli import instances, shared
from sixfold_functions.deploy.entries import (
    Group,
)

app = typer.Typer(
    no_args_is_help=True,
    help="Deployment groups: the instances of an application, and how releases reach them.",
    epilog="Example:  sixfold deploy group list",
)
ApplicationArgument = Annotated[str, typer.Argument(help="Name of the application.")]
GroupArgument = Annotated[str, typer.Argument(help="Name of the deployment group.")]
NONE = "none"
"""The value of an option that removes a setting."""
_BLUE_GREEN = "Blue/green"


@app.command("set")
def set_(
    ctx: typer.Context,
    application: ApplicationArgument,
    group: GroupArgument,
    fleet: Annotated[str, typer.Option(help="The fleet with its instances. A new group has that of its name.")] = "",
    tag: Annotated[
        list[str] | None, typer.Option(help="KEY=VALUE. Selects the instances that have all these tags. Repeatable.")
    ] = None,
    config: Annotated[str, typer.Option(help=f"How many instances at a time: {plan.CONFIGS}.")] = "",
    balancer: Annotated[str, typer.Option(help=f"The load balancer in front of the instances, or `{NONE}`.")] = "",
    alarm: Annotated[
        list[str] | None, typer.Option(help=f"An alarm that stops deployments, or `{NONE}`. Repeatable.")
    ] = None,
    rollback: Annotated[
        bool | None, typer.Option(help="Whether deployments that fail or are stopped are rolled back.")
    ] = None,
    blue_green: Annotated[
        bool | None, typer.Option("--blue-green/--in-place", help="Whether a release replaces the instances.")
    ] = None,
    steps: Annotated[
        str,
        typer.Option(
            help=f"Percentages of the traffic that the new instances get first, such as 10,50, or `{NONE}`.",
            rich_help_panel=_BLUE_GREEN,
        ),
    ] = "",
    step_seconds: Annotated[
        float | None, typer.Option(help="Duration of a step (60).", min=0, max=86_400, rich_help_panel=_BLUE_GREEN)
    ] = None,
    manual_switch: Annotated[
        bool | None,
        typer.Option(help="Whether the traffic waits for `sixfold deploy continue`.", rich_help_panel=_BLUE_GREEN),
    ] = None,
    keep_old_minutes: Annotated[
        int | None,
        typer.Option(
            help="How long the old instances wait for a rollback (0).", min=0, max=2880, rich_help_panel=_BLUE_GREEN
        ),
    ] = None,
    as_json: output.JsonOption = False,
) -> None:
    """Create a deployment group, or change it. Settings that are not named stay as they are.

    Example:  sixfold deploy group set web production --balancer web --config HalfAtATime
    """
    for label, name in (("application", application), ("group", group)):
        if not catalog.NAME.fullmatch(name):
            raise UsageError(f"{label} is {name[:120]!r}; expected {catalog.NAMES}")

    async def store_with_lock(process: Process) -> dict[str, Any]:
        async with catalog.lock(process) as deploy_catalog:
            return await store(process, deploy_catalog)

    async def store(process: Process, deploy_catalog: catalog.Catalog) -> dict[str, Any]:
        owner = deploy_catalog.application(application) or catalog.new_application(
            application, str(uuid.uuid4()), process.clock.now()
        )
        existing = deploy_catalog.group(application, group)
        changed = (
            copy.deepcopy(existing) if existing else catalog.new_group(owner["applicationId"], group, str(uuid.uuid4()))
        )
        _select(changed, fleet, instances.parse_tags(tag or ()))
        if config:
            changed["deploymentConfigName"] = await check_config(process, config)
        _set_safety(changed, deploy_catalog, alarm or [], rollback=rollback)
        _set_style(changed, deploy_catalog, balancer, blue_green=blue_green)
        _set_switch(changed, steps, step_seconds, keep_old_minutes, manual=manual_switch)
        changes: list[catalog.Change] = [("group", changed["deploymentGroupId"], changed)]
        if deploy_catalog.application(application) is None:
            changes.insert(0, ("application", owner["applicationId"], owner))
        await catalog.write(process, *changes)
        return _to_row(deploy_catalog, changed)

    row = shared.run(ctx, store_with_lock)
    output.show(row, as_json=as_json, render=lambda: _table([row]))


async def check_config(process: Process, name: str) -> str:
    """Returns the full name of a deployment configuration; empty for no name. Raises UsageError for an unknown one."""
    try:
        return name and str(plan.resolve_config(name, (await catalog.read(process)).configs)["deploymentConfigName"])
    except plan.PlanError as error:
        raise UsageError(f"--{error}") from None


def _select(group: Group, fleet: str, tags: dict[str, str]) -> None:
    if fleet or tags:
        for member in catalog.SELECTORS:
            group.pop(member, None)
    if fleet:
        group["autoScalingGroups"] = [{"name": fleet}]
    if tags:
        lists = [[{"Key": key, "Value": value, "Type": "KEY_AND_VALUE"}] for key, value in tags.items()]
        group["onPremisesTagSet"] = {"onPremisesTagSetList": lists}


def _set_safety(group: Group, deploy_catalog: catalog.Catalog, alarms: list[str], *, rollback: bool | None) -> None:
    if alarms:
        names = [_require_existing(deploy_catalog, "alarm", name) for name in alarms if name != NONE]
        group["alarmConfiguration"] = {"enabled": bool(names), "alarms": [{"name": name} for name in names]}
    if rollback is not None:
        group["autoRollbackConfiguration"] = {"enabled": rollback, "events": [*ROLLBACK_EVENTS]}


def _set_style(group: Group, deploy_catalog: catalog.Catalog, balancer: str, *, blue_green: bool | None) -> None:
    style = group.setdefault(
        "deploymentStyle", {"deploymentType": "IN_PLACE", "deploymentOption": "WITHOUT_TRAFFIC_CONTROL"}
    )
    if balancer == NONE:
        group.pop("loadBalancerInfo", None)
        style["deploymentOption"] = "WITHOUT_TRAFFIC_CONTROL"
    elif balancer:
        group["loadBalancerInfo"] = {
            "targetGroupInfoList": [{"name": _require_existing(deploy_catalog, "balancer", balancer)}]
        }
        style["deploymentOption"] = "WITH_TRAFFIC_CONTROL"
    if blue_green is not None:
        style["deploymentType"] = "BLUE_GREEN" if blue_green else "IN_PLACE"
    if style["deploymentType"] == "BLUE_GREEN" and style["deploymentOption"] != "WITH_TRAFFIC_CONTROL":
        raise UsageError("a blue/green group needs a load balancer; add --balancer NAME, or use --in-place")


def _set_switch(
    group: Group, steps: str, step_s: float | None, keep_minutes: int | None, *, manual: bool | None
) -> None:
    if group["deploymentStyle"]["deploymentType"] != "BLUE_GREEN":
        if steps or (step_s, keep_minutes, manual) != (None, None, None):
            raise UsageError(
                "steps, the manual switch and old instances exist only in blue/green groups; add --blue-green"
            )
        return
    extras, configuration = group.setdefault("sixfold", {}), group.setdefault("blueGreenDeploymentConfiguration", {})
    configuration.setdefault("greenFleetProvisioningOption", {"action": "COPY_AUTO_SCALING_GROUP"})
    termination = configuration.setdefault("terminateBlueInstancesOnDeploymentSuccess", {"action": "TERMINATE"})
    if keep_minutes is not None:
        termination.update(action="TERMINATE", terminationWaitTimeInMinutes=keep_minutes)
    if manual is not None:
        configuration["deploymentReadyOption"] = {
            "actionOnTimeout": "STOP_DEPLOYMENT" if manual else "CONTINUE_DEPLOYMENT"
        }
    if step_s is not None:
        extras["stepS"] = step_s
    if steps:
        extras["trafficSteps"] = [] if steps == NONE else _parse_percentages(steps)


def _parse_percentages(text: str) -> list[int]:
    percentages = [int(part) for part in text.split(",")] if re.fullmatch(r"[1-9][0-9]?(,[1-9][0-9]?)*", text) else []
    if not 0 < len(percentages) <= plan.STEPS_MAX or percentages != sorted(set(percentages)):
        raise UsageError(
            f"--steps is {text[:80]!r}; expected up to {plan.STEPS_MAX} rising percentages from 1 to 99, such as 10,50"
        )
    return percentages


def _require_existing(deploy_catalog: catalog.Catalog, kind: str, name: str) -> str:
    if name not in deploy_catalog.all(kind):
        raise UsageError(f"there is no {kind} {name[:120]!r}; create it with `sixfold deploy {kind} create`")
    return name


@app.command("list")
def list_(ctx: typer.Context, as_json: output.JsonOption = False) -> None:
    """List the deployment groups of all applications.

    Example:  sixfold deploy group list
    """
    deploy_catalog = shared.run(ctx, catalog.read)
    rows = [_to_row(deploy_catalog, group) for group in deploy_catalog.groups.values()]
    rows.sort(key=lambda row: (row["application"], row["group"]))
    output.show(rows, as_json=as_json, render=lambda: _table(rows))


def _to_row(deploy_catalog: catalog.Catalog, group: Group) -> dict[str, Any]:
    style, alarms = group.get("deploymentStyle", {}), group.get("alarmConfiguration", {})
    return {
        "application": deploy_catalog.applications.get(group.application_id, {}).get("applicationName", ""),
        "group": group.name,
        "instances": [instance.name for instance in deploy_catalog.select_instances(group)],
        "style": "blue/green" if style.get("deploymentType") == "BLUE_GREEN" else "in place",
        "config": group.config_name.removeprefix(plan.PREFIX),
        "balancers": plan.balancer_names(group),
        "alarms": [alarm.get("name", "") for alarm in alarms.get("alarms", ())] if alarms.get("enabled") else [],
        "rollback": bool(group.get("autoRollbackConfiguration", {}).get("enabled")),
        "settings": group,
    }


def _table(rows: list[dict[str, Any]]) -> Table:
    table = Table("application", "group", "instances", "style", "config", "balancer", "alarms", "rollback")
    for row in rows:
        names = (row["application"], row["group"], str(len(row["instances"])), row["style"], row["config"])
        lists = (", ".join(row["balancers"]), ", ".join(row["alarms"]))
        table.add_row(*map(output.escape_markup, (*names, *lists)), "yes" if row["rollback"] else "no")
    return output.fit(table, "rollback")


@app.command()
def delete(
    ctx: typer.Context, application: ApplicationArgument, group: GroupArgument, as_json: output.JsonOption = False
) -> None:
    """Delete a deployment group. Its instances keep what is installed.

    Example:  sixfold deploy group delete web staging
    """

    async def remove(process: Process) -> None:
        existing = (await catalog.read(process)).group(application, group)
        if existing is None:
            raise UsageError(
                f"{application!r} has no group {group!r}; list the groups with `sixfold deploy group list`"
            )
        for deployment in (await client.read_history(process)).newest_first(existing["deploymentGroupId"]):
            if deployment.status not in model.ENDED:
                raise UsageError(
                    f"a deployment is {deployment.status}; wait, or run `sixfold deploy stop {deployment.deployment_id}`"
                )
        await catalog.write(process, ("group", existing["deploymentGroupId"], None))

    shared.run(ctx, remove)
    message = output.escape_markup(f"Group {group} of {application} was deleted")
    output.show({"application": application, "group": group, "deleted": True}, as_json=as_json, render=lambda: message)
