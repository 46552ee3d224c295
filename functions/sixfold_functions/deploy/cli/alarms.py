"""`sixfold deploy alarms …`: creates, sets, lists and deletes the alarms that stop deployments."""

from __future__ import annotations

import asyncio
from typing import Annotated

import typer
from rich.table import Table

from sixfold.cli import output
from sixfold.cli.command import Result, command, table
from sixfold.errors import UsageError
from sixfold.process import Process
from sixfold_functions.deploy import catalog
from sixfold_functions.deploy.cli import shared
from sixfold_functions.deploy.entries import Alarm
from sixfold_functions.deploy.task import alarms

app = typer.Typer(
    no_args_is_help=True,
    help="Alarms. While one is on, the deployments of the groups that name it are stopped.",
    epilog="Example:  sixfold deploy alarms list",
)
NameArgument = Annotated[str, typer.Argument(help="Name of the alarm.")]
_STATES = {"on": alarms.ALARM, "off": alarms.OK}


@command(app, events=shared.EVENTS)
async def create(
    process: Process,
    name: NameArgument,
    prometheus: Annotated[str, typer.Option(metavar="URL", help="The Prometheus server that evaluates --query.")] = "",
    query: Annotated[str, typer.Option(help="PromQL. The alarm is on while the result is not empty.")] = "",
) -> Result:
    """Create an alarm, or replace its query. An alarm without a query is on only if it is set.

    Example:  sixfold deploy alarms create web-down --prometheus http://127.0.0.1:9090 --query 'up == 0'
    """
    from sixfold_functions.deploy.api import cloudwatch

    if bool(prometheus) != bool(query):
        raise UsageError("found only one of --prometheus and --query; give both, or neither")
    alarm = await shared.call_local(process, cloudwatch.put_query, name=name, url=prometheus, query=query)
    row = await _to_row(process, alarm)
    return Result(row, _build_table([row]))


@command(app, "set", events=shared.EVENTS)
async def set_(
    process: Process,
    name: NameArgument,
    state: Annotated[str, typer.Argument(help="`on` or `off`. An alarm that is off still follows its query.")],
    reason: Annotated[str, typer.Option(help="Why; stopped deployments show it.")] = "set by an operator",
) -> Result:
    """Turn an alarm on or off. It stays so until it is set again.

    Example:  sixfold deploy alarms set freeze on --reason 'no releases during the sale'
    """
    if state not in _STATES:
        raise UsageError(f"the state is {state[:80]!r}; expected on or off")
    await _get_existing(process, name)
    await shared.call_api(process, "SetAlarmState", AlarmName=name, StateValue=_STATES[state], StateReason=reason)
    row = await _to_row(process, await _get_existing(process, name))
    return Result(row, _build_table([row]))


@command(app, "list", events=shared.EVENTS)
async def list_(process: Process) -> Result:
    """List the alarms with their state now. Sends their queries to Prometheus.

    Example:  sixfold deploy alarms list --json
    """
    stored_alarms = (await catalog.read(process)).alarms
    rows = await asyncio.gather(*(_to_row(process, stored_alarms[name]) for name in sorted(stored_alarms)))
    return Result(rows, _build_table(rows))


@command(app, events=shared.EVENTS)
async def delete(process: Process, name: NameArgument) -> Result:
    """Delete an alarm. It no longer stops the deployments of groups that name it.

    Example:  sixfold deploy alarms delete freeze
    """
    await _get_existing(process, name)  # DeleteAlarms ignores a misspelled name
    await shared.call_api(process, "DeleteAlarms", AlarmNames=[name])
    return Result({"deleted": name}, f"deleted alarm {name}")


async def _get_existing(process: Process, name: str) -> Alarm:
    alarm = (await catalog.read(process)).alarms.get(name)
    if alarm is None:
        raise UsageError(f"there is no alarm {name[:80]!r}; list the alarms with `sixfold deploy alarms list`")
    return alarm


async def _to_row(process: Process, alarm: Alarm) -> dict[str, str]:
    state = await alarms.evaluate(process, alarm)
    if state.failed:
        label = "unreadable"
    elif state.value == alarms.ALARM:
        label = "on"
    else:
        label = "off"
    return {
        "alarm": alarm.name,
        "state": label,
        "reason": state.reason,
        "prometheus": alarm.prometheus.url if alarm.prometheus else "",
        "query": alarm.prometheus.query if alarm.prometheus else "",
    }


def _build_table(rows: list[dict[str, str]]) -> Table:
    return output.fit(table(rows, ("alarm", "state", "reason", "prometheus")), "prometheus")
