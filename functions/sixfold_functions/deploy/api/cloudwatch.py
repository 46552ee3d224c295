"""CloudWatch's operations for alarms, with which a monitoring system stops deployments.

Sixfold has no CloudWatch metrics. An alarm's metric and threshold are stored and shown, but only SetAlarmState changes
its state. No call through the gateway can set or see the Prometheus server of an alarm.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Mapping

from msgspec.structs import replace

from sixfold.errors import UsageError
from sixfold.gateway.aws import account
from sixfold.gateway.aws.errors import AwsError
from sixfold_functions.deploy import catalog
from sixfold_functions.deploy.api.request import Request, unsupported_error
from sixfold_functions.deploy.api.tags import to_list
from sixfold_functions.deploy.entries import Alarm
from sixfold_functions.deploy.task import alarms
from sixfold_functions.shared.aws.operation import Access, Operation, Result, local_operation
from sixfold_functions.shared.aws.tags import ErrorTemplate, TagRules

PAGE_SIZE = 50
_UNSUPPORTED = ("OKActions", "AlarmActions", "InsufficientDataActions", "ActionConfiguration")
_ARN = re.compile(rf"arn:aws:cloudwatch:[^:]+:{account.ACCOUNT}:alarm:(.+)")
_TAG_RULES = TagRules(
    reserved_key=ErrorTemplate("InvalidParameterValue", "The tag key {key} has the reserved prefix aws:"),
    too_many=ErrorTemplate("InvalidParameterValue", "There would be {count} tags; the limit is {limit}"),
)


def _format_arn(name: str) -> str:
    return f"arn:aws:cloudwatch:{account.REGION}:{account.ACCOUNT}:alarm:{name}"


async def _authorize_alarm(request: Request, name: str) -> Alarm | None:
    alarm = request.catalog.alarms.get(name)
    await request.authorize(_format_arn(name), tags=alarm.tags if alarm else {})
    return alarm


async def _put(request: Request) -> Result:
    name = request.parameters["AlarmName"]
    is_new = await _authorize_alarm(request, name) is None
    for member in _UNSUPPORTED:
        if request.parameters.get(member):
            raise unsupported_error(f"{member} of alarms", "an alarm only stops deployments", "ValidationError")
    metric = {**request.parameters, "AlarmConfigurationUpdatedTimestamp": request.now_s}
    alarm = replace(_get_or_new_alarm(request, name), metric=metric)
    if metric.pop("Tags", None) and is_new:  # as at AWS, an update ignores tags
        await request.authorize(_format_arn(name), action="cloudwatch:TagResource")
        alarm = _add_tags(request, alarm)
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
    names = parameters.get("AlarmNames")
    prefix = parameters.get("AlarmNamePrefix", "")
    for name in names or ("*",):
        await _authorize_alarm(request, name)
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
    reason = "Prometheus did not respond; see `sixfold deploy alarms list`" if state.failed else state.reason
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


def _add_tags(request: Request, alarm: Alarm) -> Alarm:
    added = _TAG_RULES.parse((tag["Key"], tag["Value"]) for tag in request.parameters["Tags"])
    return replace(alarm, tags=_TAG_RULES.merge(alarm.tags, added))


async def _get_by_arn(request: Request) -> Alarm:
    """Checks the caller's permission, and returns the alarm in `ResourceARN`. Raises AwsError."""
    match = _ARN.fullmatch(request.parameters["ResourceARN"])
    if match is None:
        raise AwsError("InvalidParameterValue", f"Expected the ARN of an alarm, such as {_format_arn('freeze')}")
    alarm = await _authorize_alarm(request, match[1])
    if alarm is None:
        raise AwsError("ResourceNotFoundException", f"There is no alarm {match[1]}; create it with PutMetricAlarm")
    return alarm


async def _tag(request: Request) -> Result:
    alarm = _add_tags(request, await _get_by_arn(request))
    await request.commit(catalog.ALARMS.put(alarm.name, alarm))
    return {}


async def _untag(request: Request) -> Result:
    alarm = await _get_by_arn(request)
    tags = _TAG_RULES.remove(alarm.tags, request.parameters["TagKeys"])
    await request.commit(catalog.ALARMS.put(alarm.name, replace(alarm, tags=tags)))
    return {}


async def _list_tags(request: Request) -> Result:
    return {"Tags": to_list((await _get_by_arn(request)).tags)}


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
    "TagResource": Operation(_tag, Access.LOCKED_WRITE),
    "UntagResource": Operation(_untag, Access.LOCKED_WRITE),
    "ListTagsForResource": Operation(_list_tags, Access.READ),
}
