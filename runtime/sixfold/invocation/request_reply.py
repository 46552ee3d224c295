"""Request and reply over the bus: publishes an event and waits for a function's reply.

A client reads one partition of the reply topic, starting at its end. A request names this partition in a header. A
function that declares `replies=` sends its reply there, in the same commit as its other outputs and its offset. If the
request goes to the dead-letter topic, the reply says that it failed. If several functions reply, the first reply
counts. Replies to a client that no longer runs are never read.
"""

from __future__ import annotations

from sixfold import errors, publisher, topics
from sixfold.bus.base import (
    NewRecord,
    Record,
)
from sixfold.machine import clock as clocks
from sixfold_events.records import cloudevents
from sixfold_events.types.system import RequestFailed

HEADER = "sixfold_replyto"
"""Header of a request: the partition of `topics.REPLIES` that its client reads."""


def get_reply_partition(record: Record) -> int | None:
    """The partition in which the sender of `record` reads replies; None if the record is not a request."""
    for name, value in record.headers:
        if name == HEADER and value and len(value) < 10 and value.isdigit() and int(value) < topics.REPLIES.partitions:
            return int(value)
    return None


def build_failure_reply(record: Record, function: str, error: BaseException, clock: clocks.Clock) -> NewRecord | None:
    """Returns the reply to a request that `function` could not handle; None if `record` is not a request."""
    partition = get_reply_partition(record)
    if partition is None:
        return None
    request = cloudevents.parse_attributes(record.headers, value=record.value)
    request_id = request.id or f"{record.topic}-{record.partition}-{record.offset}"  # as in a successful reply
    message = errors.get_message(error)[:2000].encode(errors="replace").decode()  # it may have lone surrogates
    event = RequestFailed(request=request_id, function=function, error_type=type(error).__name__, message=message)
    cause = cloudevents.build_source_key(
        record.topic, record.partition, record.offset, request, timestamp_ms=record.timestamp_ms
    )
    attributes = cloudevents.Attributes(
        id=cloudevents.derive_event_id(function, cause, -2_000_000),
        type=event.__event__.type,
        source=f"/functions/{function}",
        time_ms=clocks.now_ms(clock),
        correlation_id=request.correlation_id or request_id,
        causation_id=request_id,
        traceparent=request.traceparent,
        tracestate=request.tracestate,
    )
    return publisher.to_record(event, attributes, partition=partition)
