"""CloudWatch's four operations for alarms, with which a monitoring system stops deployments.

Sixfold has no CloudWatch metrics. An alarm's metric and threshold are stored and shown, but only SetAlarmState changes
its state. No call through the gateway can set or see the Prometheus server of an alarm.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping

from msgspec.structs import replace

from sixfold.errors import UsageError
from sixfold.gateway.aws import account
from sixfold.gateway.aws.errors import AwsError
from sixfold_functions.aws.operation import Access, Operation, Result, local_operation
from sixfold_functions.deploy import alarms, catalog
from sixfold_functions.deploy.api.request import Request, unsupported_error
from sixfold_functions.deploy.entries import Alarm

PAGE_SIZE = 50
_UNSUPPORTED = ("OKActions", "AlarmActions", "InsufficientDataActions", "ActionConfiguration", "Tags")


def _format_arn(name: str) -> str:
    return f"arn:aws:cloudwatch:{account.REGION}:{account.ACCOUNT}:alarm:{name}"


async def _authorize_alarm(request: Request, name: str) -> Alarm | None:
    await request.authorize(_format_arn(name))
    return request.catalog.alarms.get(name)


async def _put(request: Request) -> Result:
    name = request.parameters["AlarmName"]
    await _authorize_alarm(request, name)
    for member in _UNSUPPORTED:
        if request.parameters.get(member):
            raise unsupported_error(f"{member} of alarms", "an alarm only stops deployments", "ValidationError")
    metric = {**request.parameters, "AlarmConfigurationUpdatedTimestamp": request.now_s}
    alarm = replace(_get_or_new_alarm(request, name), metric=metric)
    await request.commit(catalog.ALARMS.put(name, alarm))
    return {}


def _get_or_new_alarm(request: Request, name: str) -> Alarm:
    """Returns the stored alarm `name`, or else a new one that is not stored yet. Raises AwsError."""
    if name in request.catalog.alarms:
        return request.catalog.alarms[name]
    if len(request.catalog.alarms) >= alarms.ALARMS_MAX:
        raise AwsError("LimitExceeded", f"There are {alarms.ALARMS_MAX} alarms; delete one")
    try:
        return alarms.new_alarm(name, request.now_s)
    except UsageError as error:
        raise AwsError("ValidationError", str(error)) from error


async def _set_state(request: Request) -> Result:
    parameters = request.parameters
    alarm = await _authorize_alarm(request, parameters["AlarmName"])
    if alarm is None:
        raise AwsError(
            "ResourceNotFound", f"There is no alarm {parameters['AlarmName']}; create it with PutMetricAlarm"
        )
    changed = replace(
        alarm,
        state=parameters["StateValue"],
        reason=parameters["StateReason"],
        reason_data=parameters.get("StateReasonData"),
        state_time=request.now_s,
    )
    await request.commit(catalog.ALARMS.put(alarm.name, changed))
    return {}


async def _describe(request: Request) -> Result:
    """Lists alarms. The filter `StateValue` is applied after paging, so a page can be short although more follow."""
    parameters = request.parameters
    names, prefix = parameters.get("AlarmNames"), parameters.get("AlarmNamePrefix", "")
    for name in names or ("*",):
        await request.authorize(_format_arn(name))
    # Alarms have no actions and no composite alarms here, so these filters match none.
    unmatched_filters = parameters.keys() & {"ActionPrefix", "ChildrenOfAlarmName", "ParentsOfAlarmName"}
    stored_alarms = (
        {}
        if unmatched_filters or "MetricAlarm" not in parameters.get("AlarmTypes", ["MetricAlarm"])
        else request.catalog.alarms
    )
    matching = (
        (name, alarm)
        for name, alarm in stored_alarms.items()
        if name.startswith(prefix) and (not names or name in names)
    )
    size = parameters.get("MaxRecords", PAGE_SIZE)
    page = request.build_page("MetricAlarms", matching, size=size, cursor="NextToken", code="InvalidNextToken")
    descriptions = await asyncio.gather(*(_describe_alarm(request, alarm) for alarm in page["MetricAlarms"]))
    filtered = [
        alarm for alarm in descriptions if alarm["StateValue"] == parameters.get("StateValue", alarm["StateValue"])
    ]
    return {**page, "MetricAlarms": filtered, "CompositeAlarms": []}


async def _describe_alarm(request: Request, alarm: Alarm) -> Result:
    state = await alarms.evaluate(request.process, alarm)
    reason = "Prometheus did not respond; see `sixfold deploy alarm list`" if state.failed else state.reason
    return {
        **alarm.metric,
        "AlarmName": alarm.name,
        "AlarmArn": _format_arn(alarm.name),
        "StateValue": state.value,
        "StateReason": reason,
        "StateReasonData": alarm.reason_data,
        "StateUpdatedTimestamp": alarm.state_time,
    }


async def _delete(request: Request) -> Result:
    if not request.parameters["AlarmNames"]:
        await request.authorize(_format_arn("*"))
    names = [name for name in dict.fromkeys(request.parameters["AlarmNames"]) if await _authorize_alarm(request, name)]
    await request.commit(*(catalog.ALARMS.delete(name) for name in names))
    return {}


@local_operation("PutAlarmQuery", Access.LOCKED_WRITE, secrets=("url",))  # a rejected URL may have a password
async def put_query(request: Request, *, name: str, url: str, query: str) -> Alarm:
    """Creates an alarm, or replaces its Prometheus query. An empty `url` and `query` remove the query."""
    alarm = replace(_get_or_new_alarm(request, name), prometheus=None)
    if url or query:
        alarm = alarms.with_query(alarm, url, query)
    await request.commit(catalog.ALARMS.put(name, alarm), url=url)
    return alarm


OPERATIONS: Mapping[str, Operation[Request]] = {
    "PutMetricAlarm": Operation(_put, Access.LOCKED_WRITE),
    "SetAlarmState": Operation(_set_state, Access.LOCKED_WRITE),
    "DescribeAlarms": Operation(_describe, Access.READ),
    "DeleteAlarms": Operation(_delete, Access.LOCKED_WRITE),
}
