"""CloudWatch's four operations for alarms, with which a monitoring system stops deployments.

Sixfold has no CloudWatch metrics. An alarm's metric and threshold are stored and shown, but only SetAlarmState changes
its state. No call can set or see the Prometheus server of an alarm.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping

from sixfold.errors import UsageError
from sixfold.gateway.aws import account
from sixfold.gateway.aws.errors import AwsError
from sixfold_functions.aws.operation import Access, Operation, Result
from sixfold_functions.deploy import alarms
from sixfold_functions.deploy.api.request import Request, unsupported_error
from sixfold_functions.deploy.catalog import Document

PAGE_SIZE = 50
_PRESERVED_MEMBERS = ("StateValue", "StateReason", "StateReasonData", "StateUpdatedTimestamp", "prometheus")
"""Members of an alarm that PutMetricAlarm does not replace."""
_UNSUPPORTED = ("OKActions", "AlarmActions", "InsufficientDataActions", "ActionConfiguration", "Tags")


def _arn(name: str) -> str:
    return f"arn:aws:cloudwatch:{account.REGION}:{account.ACCOUNT}:alarm:{name}"


async def _authorize_alarm(request: Request, name: str) -> Document | None:
    await request.authorize(_arn(name))
    return request.catalog.all("alarm").get(name)


async def _put(request: Request) -> Result:
    name = request.parameters["AlarmName"]
    existing = await _authorize_alarm(request, name)
    for member in _UNSUPPORTED:
        if request.parameters.get(member):
            raise unsupported_error(f"{member} of alarms", "an alarm only stops deployments", "ValidationError")
    if existing is None and len(request.catalog.all("alarm")) >= alarms.ALARMS_MAX:
        raise AwsError("LimitExceeded", f"There are {alarms.ALARMS_MAX} alarms; delete one")
    try:
        existing = existing or alarms.new_alarm(name, request.now_s)
    except UsageError as error:
        raise AwsError("ValidationError", str(error)) from error
    preserved = {member: existing[member] for member in _PRESERVED_MEMBERS if member in existing}
    await request.commit(
        ("alarm", name, {**request.parameters, **preserved, "AlarmConfigurationUpdatedTimestamp": request.now_s})
    )
    return {}


async def _set_state(request: Request) -> Result:
    parameters = request.parameters
    alarm = await _authorize_alarm(request, parameters["AlarmName"])
    if alarm is None:
        raise AwsError(
            "ResourceNotFound", f"There is no alarm {parameters['AlarmName']}; create it with PutMetricAlarm"
        )
    changed = alarms.with_state(alarm, parameters["StateValue"], parameters["StateReason"], request.now_s)
    await request.commit(
        ("alarm", parameters["AlarmName"], {**changed, "StateReasonData": parameters.get("StateReasonData")})
    )
    return {}


async def _describe(request: Request) -> Result:
    """Lists alarms. The filter `StateValue` is applied after paging, so a page can be short although more follow."""
    parameters = request.parameters
    names, prefix = parameters.get("AlarmNames"), parameters.get("AlarmNamePrefix", "")
    for name in names or ("*",):
        await request.authorize(_arn(name))
    # Alarms have no actions and no composite alarms here, so these filters match none.
    unmatched_filters = parameters.keys() & {"ActionPrefix", "ChildrenOfAlarmName", "ParentsOfAlarmName"}
    stored_alarms = (
        {}
        if unmatched_filters or "MetricAlarm" not in parameters.get("AlarmTypes", ["MetricAlarm"])
        else request.catalog.all("alarm")
    )
    matching = (
        (name, alarm)
        for name, alarm in stored_alarms.items()
        if name.startswith(prefix) and (not names or name in names)
    )
    size = parameters.get("MaxRecords", PAGE_SIZE)
    page = request.page("MetricAlarms", matching, size=size, cursor="NextToken", code="InvalidNextToken")
    descriptions = await asyncio.gather(*(_describe_alarm(request, alarm) for alarm in page["MetricAlarms"]))
    filtered = [
        alarm for alarm in descriptions if alarm["StateValue"] == parameters.get("StateValue", alarm["StateValue"])
    ]
    return {**page, "MetricAlarms": filtered, "CompositeAlarms": []}


async def _describe_alarm(request: Request, alarm: Document) -> Result:
    state = await alarms.evaluate(request.process, alarm)
    reason = "Prometheus did not respond; see `sixfold deploy alarm list`" if state.failed else state.reason
    return {**alarm, "AlarmArn": _arn(alarm["AlarmName"]), "StateValue": state.value, "StateReason": reason}


async def _delete(request: Request) -> Result:
    names = [name for name in dict.fromkeys(request.parameters["AlarmNames"]) if await _authorize_alarm(request, name)]
    await request.commit(*(("alarm", name, None) for name in names))
    return {}


OPERATIONS: Mapping[str, Operation[Request]] = {
    "PutMetricAlarm": Operation(_put, Access.LOCKED_WRITE),
    "SetAlarmState": Operation(_set_state, Access.LOCKED_WRITE),
    "DescribeAlarms": Operation(_describe, Access.READ),
    "DeleteAlarms": Operation(_delete, Access.LOCKED_WRITE),
}
