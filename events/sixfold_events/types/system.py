"""Events of the framework: metrics of processes, schedule events, failed requests, announced schemas."""

from __future__ import annotations

import msgspec

from sixfold_events.classes.event import Event


class Blocker(msgspec.Struct, frozen=True, kw_only=True, order=True):
    """A key that events wait behind, or a step that runs wait behind. The greater of two is more urgent."""

    is_near_deletion: bool = False
    """Whether the key's first unfinished record has used half of its topic's retention."""
    holds_all_keys: bool = False
    """Whether it is a whole partition, in which more keys are behind than can be parked."""
    is_parked: bool = False
    age_s: int
    name: str
    description: str


class FailingRecord(msgspec.Struct, frozen=True, kw_only=True):
    """A record whose last attempt has failed, and that gets another one. Times are Unix milliseconds."""

    key: str | None
    topic: str
    """With `partition` and `offset` its original position, also if it waits in the retry topic."""
    partition: int
    offset: int
    error: str
    """The class and the message of its newest error, in one line and without secrets."""
    location: str = ""
    """`FILE:LINE` of the user's code that raised the error."""
    attempts: int
    """The failed attempts that count toward `attempts_max`."""
    excused: int = 0
    """The further failed attempts, which an outage has caused."""
    attempts_max: int
    since_ms: int
    """Its first failure. It is an estimate if that was with an earlier owner of the partition."""
    next_at_ms: int
    gives_up_at_ms: int | None = None
    """An estimate of its last attempt; None while it uses no attempts: in an outage, or if it cannot be read yet."""
    stops_function: bool = False
    """Whether the function then stops. Otherwise the record becomes a dead letter."""
    holds_partition: bool = False
    """Whether all later records of its partition wait for it."""
    skip_command: str = ""
    """The `sixfold rewind` that skips only this record, and repeats none; empty if that is not certain."""


class FunctionReport(msgspec.Struct, frozen=True, kw_only=True):
    """Counters of one function in one process, since the process started."""

    function: str
    """Name of the function, for example `pipeline.start`."""
    records: int = 0
    """Records handled, skipped or sent to the dead-letter topic."""
    skipped: int = 0
    """Skipped records. The process's `counts` have them by reason."""
    attempts: int = 0
    """Calls of the handler."""
    failures: int = 0
    """Attempts that failed or exceeded the time limit."""
    dead_letters: int = 0
    """Records sent to its dead-letter topic."""
    emitted: int = 0
    """Emitted events."""
    fenced: int = 0
    """Commits rejected because of a rebalance. A small number is expected."""
    restarts: int = 0
    """Restarts of its worker after a crash."""
    running: int = 0
    """Handlers that are currently running."""
    retrying: int = 0
    """Records that currently wait for their next attempt."""
    duration_sum_s: float = 0.0
    """Total duration of all attempts in seconds."""
    duration_counts: list[int] = msgspec.field(default_factory=list)
    """Attempts by duration: a count for each of the report's `duration_bounds_s`, and one for longer ones."""
    halted: str = ""
    """Why its worker stopped for good (its code contradicts its declaration); empty while it runs."""
    topics: list[str] = msgspec.field(default_factory=list)
    """Topics that it consumes."""
    start: str = "earliest"
    """Where it starts in a partition without a committed offset."""
    timeout_s: float = 0.0
    """Time limit of an attempt."""
    breaker: str = ""
    """State of its circuit breaker: `closed`, `open` or `half-open`; empty if there is none."""
    breaker_openings: int = 0
    """How often its circuit breaker opened."""
    batch_records: int = 0
    """Total records in its batches; 0 if it does not use batches."""
    batch_counts: list[int] = msgspec.field(default_factory=list)
    """Batches by size: a count for each of the report's `batch_bounds`, and one for larger ones."""
    standby_lag: int | None = None
    """Upper bound of the state rows that its standby replicas lacked at the last check; None if it has none."""
    emits: list[str] = msgspec.field(default_factory=list)
    """Topics of the events that it may emit."""
    tables: list[str] = msgspec.field(default_factory=list)
    dead_letter_topic: str = ""
    waiting_for: str = ""
    """What its event time waits for, such as an upstream function and a partition; empty while time advances."""
    stragglers: int = 0
    """Events that it handled out of order, because they reached the log too late."""
    shared_tables: list[str] = msgspec.field(default_factory=list)
    """Those of `tables` of which each partition has its own copy."""
    windows: list[str] = msgspec.field(default_factory=list)
    """Those of `tables` that store windows."""
    throttled_s: float = 0.0
    """Seconds during which a quota of Kafka delayed its process."""
    is_transferring: bool = False
    """Whether a commit, a fetch or a restore is running and advances, however slowly."""
    rate_limited: int = 0
    """Calls that currently wait for a permit of its rate limit."""
    first_failures: int = 0
    """Those of `failures` that were first attempts. So a record, a batch or a step counts once."""
    is_sleeping: bool = False
    """Whether this process only waits for its events, and then starts a worker."""
    problem: str = ""
    """Only for an event source mapping: why its last batch has failed, or why a batch waits."""
    is_waiting: bool = False
    """Whether its worker waits as declared: for a handler, a retry, a permit, a batch or the time of an event."""
    blockers: list[Blocker] = msgspec.field(default_factory=list)
    parked_keys: int = 0
    parked_age_s: int = 0
    """Age of the oldest record of a parked key."""
    failing: list[FailingRecord] = msgspec.field(default_factory=list)
    """Some of its failing records: the oldest one of each kind of error, and then the others by age."""
    failing_count: int = 0
    """Number of all its failing records."""


class CountReport(msgspec.Struct, frozen=True, kw_only=True):
    """A counter of the process itself, since it started."""

    metric: str
    """Name of the metric, for example `sixfold_gateway_requests_total`."""
    labels: dict[str, str]
    count: int


class SampleReport(msgspec.Struct, frozen=True, kw_only=True):
    """One value of a metric that a handler keeps with `prometheus_client`."""

    metric: str
    kind: str
    """Its type in that library, for example `counter`."""
    help: str
    suffix: str
    """What follows `metric` in the name of the series, for example `_bucket`."""
    labels: dict[str, str]
    value: float


class ProcessMetricsReported(Event, topic="system.processes", key="process", version=2):
    """Metrics of a process that runs functions or the gateway.

    Sent after changes, at most every few seconds, and at least every 20 seconds. A process without reports for a longer
    time is considered gone.
    """

    process: str
    """Name of the process, for example `functions`."""
    pid: int
    started_at_ms: int
    """Start time in Unix milliseconds. Counters start at zero then."""
    reported_at_ms: int
    stopped: bool = False
    """True in the last report of an orderly shutdown."""
    duration_bounds_s: list[float] = msgspec.field(default_factory=list)
    """Upper bounds of the duration histogram, in seconds."""
    batch_bounds: list[int] = msgspec.field(default_factory=list)
    """Upper bounds of the batch size histogram, in records."""
    functions: list[FunctionReport] = msgspec.field(default_factory=list)
    counts: list[CountReport] = msgspec.field(default_factory=list)
    pid_namespace: str = ""
    """Identifies the machine and the container in which `pid` is valid; empty if unknown."""
    released_version: str = ""
    """The id of the released version that the process runs; empty if it was not released."""
    priority: int = 0
    """The priority of its workers in their consumer groups. It rises with each step of a release."""
    samples: list[SampleReport] = msgspec.field(default_factory=list)
    """The metrics of its handlers. A gateway has the counts of replaced processes here, for the next gateway."""


class ScheduleFired(Event, topic="system.schedule", key="function"):
    """A scheduled call of a function is due. Each function handles only its own schedule."""

    function: str
    at_ms: int
    """The scheduled time in Unix milliseconds. The event may be handled later."""


class RequestFailed(Event, topic="system.replies", key="request"):
    """The reply to a request that a function could not handle.

    The request is in the function's dead-letter topic.
    """

    request: str
    """Id of the request event."""
    function: str
    error_type: str
    message: str


class SchemaAnnounced(Event, topic="system.schemas", key="guid"):
    """A schema that a process uses for its events, for readers without a registry server.

    The fields of this event never change, because a second version of it could not be announced.
    """

    guid: str
    """Digest of the schema's text. Events contain it in a header, or `schema_id` before their body."""
    schema_id: int
    event_type: str
    schema: str
    """Avro schema as canonical JSON."""
