"""`sixfold deploy groups …`: creates, lists and deletes deployment groups."""

from __future__ import annotations

import re
from typing import Annotated, Any

import typer
from rich.table import Table
from rich.text import Text

from sixfold.cli import output
from sixfold.cli.command import Result, command, table
from sixfold.errors import UsageError
from sixfold.process import Process
from sixfold_functions.deploy import catalog, plan
from sixfold_functions.deploy.cli import instances, shared
from sixfold_functions.deploy.entries import Group

app = typer.Typer(
    no_args_is_help=True,
    help="Deployment groups: the instances of an application, and how releases reach them.",
    epilog="Example:  sixfold deploy groups list",
)
ApplicationArgument = Annotated[str, typer.Argument(help="Name of the application.")]
GroupArgument = Annotated[str, typer.Argument(help="Name of the deployment group.")]
NONE = "none"
"""The value of an option that removes a setting."""
_BLUE_GREEN = "Blue/green"


@command(app, events=shared.EVENTS)
async def create(
    process: Process,
    application: ApplicationArgument,
    group: GroupArgument,
    fleet: Annotated[str, typer.Option(help="The fleet with its instances. A new group has that of its name.")] = "",
    tag: Annotated[
        list[str] | None, typer.Option(help="KEY=VALUE. Selects the instances that have all these tags. Up to 3 times.")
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
    step_s: Annotated[
        float | None, typer.Option(help="Duration of a step (60).", min=0, max=86_400, rich_help_panel=_BLUE_GREEN)
    ] = None,
    manual_switch: Annotated[
        bool | None,
        typer.Option(help="Whether the traffic waits for `sixfold deploy resume`.", rich_help_panel=_BLUE_GREEN),
    ] = None,
    keep_old_minutes: Annotated[
        int | None,
        typer.Option(
            help="How long the old instances wait for a rollback (0).", min=0, max=2880, rich_help_panel=_BLUE_GREEN
        ),
    ] = None,
) -> Result:
    """Create a deployment group, or change it. Settings that are not named stay as they are.

    Example:  sixfold deploy groups create web production --balancer web --config HalfAtATime
    """
    from sixfold_functions.deploy.api.local import groups

    update = groups.GroupUpdate(
        fleet=fleet or None,
        tags=instances.parse_tags(tag or ()) or None,
        config=config or None,
        balancer="" if balancer == NONE else balancer or None,
        alarms=[name for name in alarm if name != NONE] if alarm else None,
        rollback=rollback,
        blue_green=blue_green,
        traffic_steps=_parse_steps(steps) if steps else None,
        step_s=step_s,
        manual_switch=manual_switch,
        keep_old_minutes=keep_old_minutes,
    )
    previous = (await catalog.read(process)).find_group(application, group)
    stored = await shared.call_local(process, groups.put, application=application, name=group, update=update)
    deploy_catalog = await catalog.read(process)
    if previous is not None:
        _warn_about_added_instances(deploy_catalog, previous, stored)
    row = _to_row(deploy_catalog, stored)
    return Result(row, _build_table([row]))


def _warn_about_added_instances(deploy_catalog: catalog.Catalog, previous: Group, current: Group) -> None:
    if added := deploy_catalog.list_added_instances(previous, current):
        warning = (
            f"warning: the group installs nothing on its new instances until the next deployment: {', '.join(added)}; "
            "start one with `sixfold deploy create`"
        )
        output.errors.print(Text(warning, "yellow"))


def _parse_steps(text: str) -> list[int]:
    if text == NONE:
        return []
    if not re.fullmatch(r"[0-9]{1,3}(,[0-9]{1,3})*", text):
        raise UsageError(f"--steps is {text[:80]!r}; expected rising percentages such as 10,50")
    return [int(part) for part in text.split(",")]


@command(app, "list", events=shared.EVENTS)
async def list_(process: Process) -> Result:
    """List the deployment groups of all applications.

    Example:  sixfold deploy groups list
    """
    deploy_catalog = await catalog.read(process)
    rows = [_to_row(deploy_catalog, group) for group in deploy_catalog.groups.values()]
    rows.sort(key=lambda row: (row["application"], row["group"]))
    return Result(rows, _build_table(rows))


def _to_row(deploy_catalog: catalog.Catalog, group: Group) -> dict[str, Any]:
    application = deploy_catalog.applications.get(group.application_id)
    return {
        "application": application.name if application else "",
        "group": group.name,
        "instances": [instance.name for instance in deploy_catalog.select_instances(group)],
        "style": "blue/green" if group.style.is_blue_green else "in place",
        "config": group.config_name.removeprefix(plan.PREFIX),
        "balancers": group.balancers.names,
        "alarms": group.alarms.active_names,
        "rollback": bool(group.rollback.enabled),
        "settings": group,
    }


def _build_table(rows: list[dict[str, Any]]) -> Table:
    view = table(
        rows,
        {
            "application": "application",
            "group": "group",
            "instances": lambda row: len(row["instances"]),
            "style": "style",
            "config": "config",
            "balancer": "balancers",
            "alarms": "alarms",
            "rollback": lambda row: "yes" if row["rollback"] else "no",
        },
    )
    return output.fit(view, "rollback")


@command(app, events=shared.EVENTS)
async def delete(process: Process, application: ApplicationArgument, group: GroupArgument) -> Result:
    """Delete a deployment group, and stop its deployments. Its instances keep what is installed.

    Example:  sixfold deploy groups delete web staging
    """
    if (await catalog.read(process)).find_group(application, group) is None:  # the operation ignores a misspelled name
        raise UsageError(f"{application!r} has no group {group!r}; list the groups with `sixfold deploy groups list`")
    await shared.call_api(process, "DeleteDeploymentGroup", applicationName=application, deploymentGroupName=group)
    summary = {"application": application, "group": group, "deleted": True}
    return Result(summary, f"Group {group} of {application} was deleted")
