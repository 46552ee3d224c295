"""`sixfold deploy alarm …`: creates, sets, lists and deletes the alarms that stop deployments."""

from __future__ import annotations

import asyncio
from typing import Annotated

import typer
from rich.table import Table

from sixfold.cli import output
from sixfold.errors import UsageError
from sixfold.process import Process
from sixfold_functions.deploy import alarms, catalog
from sixfold_functions.deploy.cli import shared
from sixfold_functions.deploy.entries import (
    Alarm,
)

app = typer.Typer(
    no_args_is_help=True,
    help="Alarms. While one is on, the deployments of the groups that name it are stopped.",
    epilog="Example:  sixfold deploy alarm list",
)
NameArgument = Annotated[str, typer.Argument(help="Name of the alarm.")]
_STATES = {"on": alarms.ALARM, "off": alarms.OK}
_REASON_CHARS_MAX = 1023


@app.command()
def create(
    ctx: typer.Context,
    name: NameArgument,
    prometheus: Annotated[str, typer.Option(metavar="URL", help="The Prometheus server that answers --query.")] = "",
    query: Annotated[str, typer.Option(help="PromQL. The alarm is on while the result is not empty.")] = "",
    as_json: output.JsonOption = False,
) -> None:
    """Create an alarm, or replace its query. An alarm without a query is on only if it is set.

    Example:  sixfold deploy alarm create web-down --prometheus http://127.0.0.1:9090 --query 'up == 0'
    """
    if bool(prometheus) != bool(query):
        raise UsageError("found only one of --prometheus and --query; give both, or neither")

    async def store(process: Process) -> dict[str, str]:
        stored_alarms = (await catalog.read(process)).alarms
        if name not in stored_alarms and len(stored_alarms) >= alarms.ALARMS_MAX:
            raise UsageError(f"there are {alarms.ALARMS_MAX} alarms; remove one with `sixfold deploy alarm delete`")
        alarm = dict(stored_alarms.get(name) or alarms.new_alarm(name, process.clock.now()))
        alarm.pop("prometheus", None)
        return await _store(process, alarms.with_query(alarm, prometheus, query) if query else alarm)

    row = shared.run(ctx, store)
    output.show(row, as_json=as_json, render=lambda: _table([row]))


@app.command("set")
def set_(
    ctx: typer.Context,
    name: NameArgument,
    state: Annotated[str, typer.Argument(help="`on` or `off`. An alarm that is off still follows its query.")],
    reason: Annotated[str, typer.Option(help="Why; stopped deployments show it.")] = "set by an operator",
    as_json: output.JsonOption = False,
) -> None:
    """Turn an alarm on or off. It stays so until it is set again.

    Example:  sixfold deploy alarm set freeze on --reason 'no releases during the sale'
    """
    if state not in _STATES:
        raise UsageError(f"the state is {state[:80]!r}; expected on or off")
    if len(reason) > _REASON_CHARS_MAX:
        raise UsageError(f"--reason has {len(reason)} characters; expected at most {_REASON_CHARS_MAX}")

    async def store(process: Process) -> dict[str, str]:
        alarm = await _get_existing(process, name)
        return await _store(process, alarms.with_state(alarm, _STATES[state], reason, process.clock.now()))

    row = shared.run(ctx, store)
    output.show(row, as_json=as_json, render=lambda: _table([row]))


@app.command("list")
def list_(ctx: typer.Context, as_json: output.JsonOption = False) -> None:
    """List the alarms with their state now. Sends their queries to Prometheus.

    Example:  sixfold deploy alarm list --json
    """

    async def collect(process: Process) -> list[dict[str, str]]:
        stored_alarms = (await catalog.read(process)).alarms
        return await asyncio.gather(*(_to_row(process, stored_alarms[name]) for name in sorted(stored_alarms)))

    rows = shared.run(ctx, collect)
    output.show(rows, as_json=as_json, render=lambda: _table(rows))


@app.command()
def delete(ctx: typer.Context, name: NameArgument, as_json: output.JsonOption = False) -> None:
    """Delete an alarm. It no longer stops the deployments of groups that name it.

    Example:  sixfold deploy alarm delete freeze
    """

    async def remove(process: Process) -> None:
        await _get_existing(process, name)
        await catalog.write(process, catalog.ALARMS.delete(name))

    shared.run(ctx, remove)
    output.show({"deleted": name}, as_json=as_json, render=lambda: output.escape_markup(f"deleted alarm {name}"))


async def _get_existing(process: Process, name: str) -> catalog.Document:
    alarm = (await catalog.read(process)).alarms.get(name)
    if alarm is None:
        raise UsageError(f"there is no alarm {name[:80]!r}; create it with `sixfold deploy alarm create`")
    return alarm


async def _store(process: Process, alarm: Alarm) -> dict[str, str]:
    await catalog.write(process, ("alarm", alarm["AlarmName"], alarm))
    return await _to_row(process, alarm)


async def _to_row(process: Process, alarm: Alarm) -> dict[str, str]:
    state, source = await alarms.evaluate(process, alarm), alarm.get("prometheus", {})
    return {
        "alarm": alarm["AlarmName"],
        "state": "unreadable" if state.failed else "on" if state.value == alarms.ALARM else "off",
        "reason": state.reason,
        "prometheus": source.get("url", ""),
        "query": source.get("query", ""),
    }


def _table(rows: list[dict[str, str]]) -> Table:
    columns = ("alarm", "state", "reason", "prometheus")
    table = Table(*columns)
    for row in rows:
        table.add_row(*(output.escape_markup(row[column]) for column in columns))
    return output.fit(table, "prometheus")
