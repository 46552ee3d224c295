"""Events of the Lambda API: asynchronous invocations and event source mappings."""

from __future__ import annotations

import msgspec

from sixfold_events.classes.event import Event


class FunctionInvocationRequested(Event, topic="lambda.invocations", key="request_id"):
    """A request to invoke a function asynchronously. The caller does not get the result."""

    request_id: str
    """Id of the invocation. The ids of the events that the function emits are derived from it."""
    function: str
    payload: str
    """Input of the function as JSON text."""
    invoked_at_ms: int
    client_context: str = ""
    """Client context as JSON text; empty if the caller gave none."""
    qualifier: str = ""
    """The version or alias that the caller has named."""
    is_hosted: bool = False
    """Whether the host of released functions runs the function. Otherwise the process of all functions does."""
    failed_attempts: int = 0
    """For a throttled invocation that was published again: the attempts that it had used up before."""


class EventSourceMappingChanged(Event, topic="lambda.mappings", key="uuid"):
    """The current state of an event source mapping, which passes records of a topic to a Lambda handler."""

    uuid: str
    function: str
    topic: str
    consumer_group: str
    starting_position: str
    """`TRIM_HORIZON`, `LATEST` or `AT_TIMESTAMP`."""
    modified_at_ms: int
    starting_timestamp_ms: int = 0
    """With `AT_TIMESTAMP`: the mapping starts at the first record with this or a later timestamp. With `LATEST`: the
    time of its creation, which applies in the same way to a partition without a committed offset."""
    enabled: bool = True
    deleted: bool = False
    """Whether the mapping was deleted. The event is kept, so that all processes learn of it."""
    batch_size: int = 100
    batching_window_s: int = -1
    """-1 is Lambda's default of half a second."""
    filters: list[str] = msgspec.field(default_factory=list)
    """Patterns as JSON text. A record must match at least one."""
    retry_attempts: int = -1
    """Retries after the first attempt. -1 means no limit, or ten attempts if `on_failure` is set."""
    record_age_s: int = -1
    """-1 means no limit."""
    bisect: bool = False
    report_failures: bool = False
    on_failure: str = ""
    """Topic for records that could not be handled."""
    qualifier: str = ""
    """The version or alias of the function; empty for `$LATEST`."""
    is_hosted: bool = False
    """Whether the host of released functions runs the mapping. Otherwise the process of all functions does."""
    bootstrap_servers: list[str] = msgspec.field(default_factory=list)
    """The addresses of the bus that the request has named; empty if it has named none."""
    tags: dict[str, str] = msgspec.field(default_factory=dict)
    event_source_arn: str = ""
    """The ARN of a cluster of Amazon MSK. If it is set, the handler gets MSK's form of the event."""

    @property
    def destination(self) -> str:
        """The topic for the records that the mapping could not handle."""
        return self.on_failure or f"lambda.{self.uuid}.dlq"
