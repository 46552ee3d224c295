"""Delivers changes of refs to the triggers of their repository, with CodeCommit's payload.

The destination `arn:aws:sns:…:NAME` is the topic `sns.NAME`, so no trigger can write to a topic of the system. The
destination `arn:aws:lambda:…:function:NAME[:QUALIFIER]` is invoked asynchronously. Delivery is at least once; a repeated
record has the same `eventId`.

Source of the payload: AWS Lambda Developer Guide, "Using AWS Lambda with AWS CodeCommit".
"""

from __future__ import annotations

import datetime
import json
import re
import uuid
from collections.abc import Collection
from typing import NamedTuple

from sixfold.bus.base import Bus, NewRecord
from sixfold.gateway.aws.account import ACCOUNT
from sixfold_events.types.aws_lambda import FunctionInvocationRequested
from sixfold_events.types.git import NO_COMMIT, GitPushed
from sixfold_functions.aws_lambda.reference import parse_configured
from sixfold_functions.git.catalog import Trigger
from sixfold_functions.git.transport.pkt_line import classify_change
from sixfold_functions.iam import client as iam

_ARN = re.compile(rf"arn:aws[a-z-]*:(?P<service>sns|lambda):(?P<region>[a-z0-9-]{{1,32}}):{ACCOUNT}:(?P<resource>.+)")
_TOPIC = re.compile(r"[\w-]{1,200}", re.ASCII)


class Destination(NamedTuple):
    """The topic or function to which a repository's trigger sends changes of refs."""

    is_topic: bool
    region: str
    name: str
    qualifier: str = ""
    """A function's version or alias."""

    @property
    def topic(self) -> str:
        """Name of the Kafka topic for an SNS destination: `sns.NAME`."""
        return f"sns.{self.name}"


def parse_destination(arn: str) -> Destination | None:
    """Parses the ARN of a trigger's destination. Returns None unless it names a topic or a function of this account."""
    parts = _ARN.fullmatch(arn)
    if parts is None:
        return None
    region = parts["region"]
    resource = parts["resource"]
    if parts["service"] == "sns":
        return Destination(True, region, resource) if _TOPIC.fullmatch(resource) else None
    reference = parse_configured(resource) if resource.startswith("function:") else None
    return None if reference is None else Destination(False, region, reference.name, reference.qualifier)


def is_fired(trigger: Trigger, push: GitPushed) -> bool:
    """Returns whether a ref change fires a trigger. A trigger without branches watches all branches and tags."""
    kind = classify_change(push.old, push.new)
    refs = [f"refs/heads/{branch.removeprefix('refs/heads/')}" for branch in trigger.branches]
    is_watched = push.ref in refs if refs else push.ref.startswith(("refs/heads/", "refs/tags/"))
    return is_watched and not push.is_bulk and not {"all", f"{kind}Reference"}.isdisjoint(trigger.events)


async def deliver(
    bus: Bus,
    trigger: Trigger,
    push: GitPushed,
    *,
    cause: str,
    configuration_id: str,
    hosted_destinations: Collection[str],
    name: str = "ReferenceChanges",
    correlation_id: str = "",
) -> FunctionInvocationRequested | str:
    """Delivers a change of a ref to the destination of a trigger, which is a topic or a function.

    For a topic, publishes the record and returns an error message, or an empty string after success. For a function,
    returns the event that invokes it; the caller must publish that event. `cause` is the id of the event or API call
    that caused this delivery, and `correlation_id` is that of the event.
    """
    destination = parse_destination(trigger.destination_arn)
    assert destination is not None, "PutRepositoryTriggers has checked it"
    event_id = str(uuid.uuid5(uuid.NAMESPACE_URL, f"{cause}/{trigger.name}"))
    pushed_at = datetime.datetime.fromtimestamp(push.pushed_at_ms / 1000, datetime.UTC)
    kind = classify_change(push.old, push.new)
    marks = {} if kind == "update" else {f"{kind}d": True}
    reference = {"commit": push.old if push.new == NO_COMMIT else push.new, "ref": push.ref, **marks}
    record = {
        "awsRegion": destination.region,
        "codecommit": {"references": [reference]},
        **({"customData": trigger.custom_data} if trigger.custom_data else {}),
        "eventId": event_id,
        "eventName": name,
        "eventPartNumber": 1,
        "eventSource": "aws:codecommit",
        "eventSourceARN": f"arn:aws:codecommit:{destination.region}:{ACCOUNT}:{push.repository}",
        "eventTime": pushed_at.isoformat(timespec="milliseconds").replace("+00:00", "+0000"),
        "eventTotalParts": 1,
        "eventTriggerConfigId": configuration_id,
        "eventTriggerName": trigger.name,
        "eventVersion": "1.0",
        "userIdentityARN": iam.to_actor_arn(push.pusher),
    }
    payload = json.dumps({"Records": [record]})
    if not destination.is_topic:
        return FunctionInvocationRequested(
            request_id=event_id,
            function=destination.name,
            qualifier=destination.qualifier,
            is_hosted=trigger.destination_arn in hosted_destinations,
            payload=payload,
            invoked_at_ms=push.pushed_at_ms,
        )
    if destination.topic not in await bus.topics([destination.topic]):
        return f"the topic {destination.topic} does not exist; start a Lambda handler that reads it"
    headers = [("ce_correlationid", (correlation_id or cause).encode()), ("ce_causationid", cause.encode())]
    await bus.publish([NewRecord(destination.topic, payload.encode(), push.repository.encode(), headers)])
    return ""
