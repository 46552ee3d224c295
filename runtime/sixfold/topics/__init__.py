"""The one list of what a function uses on the bus, and the settings that its topics need. Free of I/O.

`list_uses` is the list. The ACLs, `sixfold topics apply --dry-run`, `sixfold doctor` and the checks of a running function are all
derived from it.
"""

from __future__ import annotations

import datetime
from collections.abc import Iterable, Iterator, Mapping
from typing import Literal, NamedTuple

import msgspec

from sixfold.bus import changelog_topics, own_events
from sixfold.bus.base import FAILURE_BYTES, Cleanup, TopicSpec
from sixfold.declaration import key_by
from sixfold.declaration.functions import (
    GROUPS_TABLE,
    HANDLED_SUFFIX,
    INTERNAL_TOPIC_SUFFIXES,
    NAMED_TIMERS_TABLE,
    PARTITIONERS_SUFFIX,
    PAUSE_SUFFIX,
    PROGRESS_TABLE,
    RATE_SUFFIX,
    SEEN_TABLE,
    TIMERS_TABLE,
    AnyFunction,
)
from sixfold.declaration.topic_patterns import has_wildcard
from sixfold.declaration.topology import Topology
from sixfold.errors import DeclarationError
from sixfold_events import Event
from sixfold_events.classes.event import TopicOptions, get_encrypted_fields
from sixfold_events.records import plain
from sixfold_events.types.system import ProcessMetricsReported, RequestFailed, ScheduleFired, SchemaAnnounced

REPORTS = TopicSpec(
    name=ProcessMetricsReported.__event__.topic, partitions=1, cleanup=Cleanup.COMPACT, retention_ms=None
)
"""Metrics of all processes."""
TICKS = TopicSpec(name=ScheduleFired.__event__.topic, partitions=1, retention_ms=24 * 3600 * 1000)
"""Schedule events of all functions."""
REPLIES = TopicSpec(name=RequestFailed.__event__.topic, partitions=6, retention_ms=3600 * 1000)
"""Replies of all functions to all clients."""
SCHEMAS = TopicSpec(name=SchemaAnnounced.__event__.topic, partitions=1, cleanup=Cleanup.COMPACT, retention_ms=None)
"""Schemas of the events that users' code publishes."""

_FRAMEWORK_TOPICS = {spec.name: spec for spec in (REPORTS, TICKS, REPLIES, SCHEMAS)}

READ = ("Read", "Describe", "DescribeConfigs")
WRITE = ("Write", "Describe", "DescribeConfigs")
DESCRIBE = ("Describe", "DescribeConfigs")

Resource = Literal["topic", "group", "transactional-id"]
Role = Literal["declared", "external", "pattern", "by-key", "retry", "redrive", "dead-letter", "changelog", "operator"]
"""Where the settings of a topic come from, and whether the function's topics include it.

- `declared`: from `Use.spec` or a declaration, else the defaults.
- `external`: it belongs to others, and is created only if it is declared.
- `pattern`: the name has wildcards. Nothing is created.
- `by-key`, `retry`, `dead-letter`, `changelog`: from the function's input topics.
- `redrive`: as `retry`, but the first redrive creates it.
- `operator`: from `Use.spec`. Only commands write it, and create it. On Kafka, `topics apply` creates it too.
"""


class Use(NamedTuple):
    """One way in which a function uses a topic, a consumer group or transactional ids."""

    name: str
    """For transactional ids, their prefix."""
    operations: tuple[str, ...]
    """Operations with the names of Kafka's ACLs. Empty if only commands use it."""
    reason: str
    resource: Resource = "topic"
    role: Role = "declared"
    spec: TopicSpec | None = None
    """The settings that the framework needs. For a changelog, all but the number of partitions."""
    is_state: bool = False
    """Whether the function takes the topic's content as complete. It then refuses a topic that deletes records,
    unless the topic is declared to do so."""
    table: str = ""
    """For a changelog: its table."""
    is_optional: bool = False
    """For a changelog: the function uses it if it exists, and nothing creates it."""


def list_uses(
    function: AnyFunction, topology: Topology | None = None, *, key_topics: tuple[str, str] | None = None
) -> list[Use]:
    """Returns all that `function` uses, without what its `NAME.key-by` uses. A name can occur several times.

    `topology` has the function's application; by default, it has no other function. `key_topics` are the request topic
    and the reply topic for encryption keys. Changelogs are topics only on Kafka.
    """
    topology = topology or Topology([function])
    uses = [*_list_event_uses(function, topology), *_list_framework_uses(function)]
    tables = _list_tables(function, topology)
    for table in tables:
        name = changelog_topics.format_topic_name(function.name, table)
        spec = changelog_topics.build_topic_spec(name, 1)
        use = Use(name, (*READ, "Write"), f"table {table}", "topic", "changelog", spec, is_state=True, table=table)
        if _is_optional(function, table):
            use = use._replace(reason=f"table {table}, if it exists", is_optional=True)
        uses.append(use)
    if tables or function.delivery == "exactly-once":
        uses.append(Use(f"sixfold:{function.name}:", ("Write", "Describe"), "transactions", "transactional-id"))
    is_encrypted = any(map(get_encrypted_fields, _list_event_types(function)))
    if key_topics is not None and is_encrypted and not isinstance(function, key_by.KeyByFunction):  # which only copies
        requests, replies = key_topics
        uses.append(Use(requests, WRITE, "requests keys for encrypted fields", role="external"))
        uses.append(Use(replies, READ, "receives keys for encrypted fields", role="external"))
    return uses


def list_server_uses(function: AnyFunction) -> list[Use]:
    """Returns what `sixfold run --port` reads for `function`, in addition to `list_uses`."""
    shown = (*function.output_topics, function.dead_letter_topic, build_handled_spec(function.name).name)
    return [
        Use(REPORTS.name, READ, "probes and metrics"),
        *(Use(name, READ, "dashboard") for name in shown),
        *(Use(pattern, READ, "dashboard", role="pattern") for pattern in function.output_patterns),
    ]


def _list_event_uses(function: AnyFunction, topology: Topology) -> Iterator[Use]:
    """Yields the uses that follow from the event types and topics in the function's declaration."""
    for topic in function.topics:
        yield Use(topic, READ, "consumes", role="by-key" if topic == function.by_key_topic else "declared")
    for pattern in function.topic_patterns:
        yield Use(pattern, READ, "consumes", role=_get_pattern_role(pattern))
    for upstream in (*topology.get_upstream(function.name), *function.awaits):
        reason = f"awaits {upstream.name}"
        yield Use(upstream.name, ("Describe",), reason, "group")
        for name in (upstream.retry_topic, *upstream.topics, *upstream.topic_patterns):
            yield Use(name, DESCRIBE, reason, role=_get_pattern_role(name))
    for cls in function.reads:
        yield Use(cls.__event__.topic, READ, "reads", role="external", is_state=True)
    for topic in (cls.__event__.topic for cls in function.deletes):
        yield Use(topic, ("Delete", *DESCRIBE), "deletes records", role="external")
        for consumer in topology.list_consumers(topic):
            yield Use(consumer, ("Describe",), f"awaits {consumer}", "group")
    for topic in function.output_topics:
        yield Use(topic, WRITE, "emits")
    for pattern in function.output_patterns:
        yield Use(pattern, (*WRITE, "Create"), "emits, and creates missing topics", role="pattern")


def _get_pattern_role(pattern: str) -> Role:
    return "pattern" if has_wildcard(pattern) else "external"


def _list_framework_uses(function: AnyFunction) -> Iterator[Use]:
    """Yields what the framework uses to run the function, except for its tables."""
    yield Use(function.name, ("Read", "Describe"), "its consumer group", "group")
    if function.uses_retry_topic:
        yield Use(function.retry_topic, (*READ, "Write"), "retries", role="retry")
    else:
        yield Use(function.retry_topic, READ, "redriven dead letters", role="redrive")
    letter_access = READ if function.checks_redrives else ()
    yield Use(function.dead_letter_topic, (*WRITE, *letter_access), "dead letters", role="dead-letter")
    pause = build_pause_spec(function.name)
    handled = build_handled_spec(function.name)
    yield Use(pause.name, READ, "learns of a pause", role="operator", spec=pause, is_state=True)
    yield Use(handled.name, letter_access, "handled dead letters", role="operator", spec=handled)
    if filter_user_types((*function.on, *function.reads)) or any(map(plain.has_schemas, function.plain_inputs)):
        yield Use(SCHEMAS.name, READ, "reads schemas of consumed events", spec=SCHEMAS, is_state=True)
    if filter_user_types((*function.emits, *function.replies)):
        yield Use(SCHEMAS.name, WRITE, "announces schemas of emitted events", spec=SCHEMAS, is_state=True)
    yield Use(REPORTS.name, WRITE, "publishes metrics", spec=REPORTS)
    yield Use(REPLIES.name, WRITE, "replies to requests", spec=REPLIES)
    if function.every is not None:
        yield Use(TICKS.name, (*READ, "Write"), "schedule events", spec=TICKS)
    if function.rate is not None:
        claims = build_rate_spec(function.name)
        yield Use(claims.name, (*READ, "Write"), "permits of its rate limit", spec=claims)
    target = function.target if isinstance(function, key_by.KeyByFunction) else function
    if has_partitioners_topic(target):
        spec = build_partitioners_spec(target.name)
        yield Use(spec.name, (*READ, "Write"), "partitioners of its keys", spec=spec, is_state=True)


def _list_tables(function: AnyFunction, topology: Topology) -> list[str]:
    """Returns all tables that the function may write, including internal ones."""
    tables = list(function.tables)
    if function.emits or function.every is not None or function.uses_retry_topic:
        tables.append(TIMERS_TABLE)
    if function.emits:
        tables.append(NAMED_TIMERS_TABLE)
    if function.skips_duplicates:
        tables.append(SEEN_TABLE)
    if isinstance(function, key_by.KeyByFunction) and function.row_classes:
        tables.append(GROUPS_TABLE)
    if function.ordering == "time" or (function.tables and topology.forwards_origin(function.name)):
        tables.append(PROGRESS_TABLE)
    return tables


def _is_optional(function: AnyFunction, table: str) -> bool:
    """Whether only an earlier version of the function can have created `table`, before `timers=True` was removed.

    The ACLs still cover it. Without access, Kafka does not say whether a topic exists, so its timers would never fire.
    """
    if table == TIMERS_TABLE:
        return not (function.timers or function.every is not None or function.uses_retry_topic)
    return table == NAMED_TIMERS_TABLE and not function.timers


def _list_event_types(function: AnyFunction) -> tuple[type[Event], ...]:
    return (*function.on, *function.emits, *function.replies, *function.reads, *function.deletes)


def list_topic_names(uses: Iterable[Use]) -> list[str]:
    """Returns the names of the topics in `uses`, that a function may see, without patterns and duplicates."""
    visible = (use for use in uses if use.resource == "topic" and use.operations)
    return list(dict.fromkeys(use.name for use in visible if use.role != "pattern"))


def filter_user_types(classes: Iterable[type[Event]]) -> list[type[Event]]:
    """Those of `classes` that are written as Avro and do not belong to Sixfold, without duplicates."""
    return [
        cls
        for cls in dict.fromkeys(classes)
        if cls.__event__.format == "avro" and cls.__module__.partition(".")[0] != "sixfold_events"
    ]


def collect_required_topics(
    functions: Iterable[AnyFunction],
    settings: Mapping[str, TopicSpec],
    existing: Mapping[str, TopicSpec],
    events: Iterable[type[Event]] = (),
) -> dict[str, TopicSpec]:
    """Returns the topics that `functions` and the event types `events` need, by name, except for changelogs.

    A topic gets its declared settings from `settings` and from its event types. A topic that is not declared keeps its
    settings from `existing`, the topics on the bus, or gets the defaults if it is new. Retry and dead-letter topics
    accept the largest record of their source topics. Raises DeclarationError if declarations contradict each other.
    """
    functions = key_by.expand(functions)
    events = list(events)
    uses = [(function, use) for function in functions for use in list_uses(function) if use.resource == "topic"]
    fixed = {use.name: use.spec for _, use in uses if use.spec is not None and use.role != "changelog"}
    settings = resolve_declared_settings({**_FRAMEWORK_TOPICS, **fixed, **settings}, existing)
    settings |= resolve_event_settings(
        [*events, *(cls for function in functions for cls in _list_event_types(function))], settings, existing
    )
    topic_specs = {**existing, **settings}
    specs: dict[str, TopicSpec] = {}
    for spec in (build_by_key_spec(function, topic_specs) for function, use in uses if use.role == "by-key"):
        specs[spec.name] = settings.get(spec.name) or _merge_with_existing(spec, existing.get(spec.name))
        topic_specs[spec.name] = specs[spec.name]
    names = [cls.__event__.topic for cls in events]
    names += [
        use.name for _, use in uses if use.role == "declared" or (use.role == "external" and use.name in settings)
    ]
    names += [use.name for _, use in uses if use.role == "operator" and use.name in existing]
    specs |= {name: topic_specs.get(name, TopicSpec(name=name)) for name in names if name not in specs}
    # A new dead-letter topic gets its own settings also if a function reads it. If it is shared, the largest size wins.
    sources = {**specs, **topic_specs}
    dead_letter_specs = sorted(
        (build_dead_letter_spec(function, sources) for function in functions), key=lambda spec: spec.record_bytes_max
    )
    specs |= {spec.name: spec for spec in dead_letter_specs if spec.name not in topic_specs}
    sources = {**specs, **topic_specs}
    for function, use in uses:
        if use.role in ("retry", "dead-letter") or (use.role == "redrive" and use.name in existing):
            spec = (build_dead_letter_spec if use.role == "dead-letter" else retry_topic)(function, sources)
            current = specs.get(spec.name) or existing.get(spec.name)
            specs[spec.name] = settings.get(spec.name) or _merge_with_existing(spec, current)
    return specs


def collect_operator_topics(functions: Iterable[AnyFunction]) -> dict[str, TopicSpec]:
    """Returns the topics of `functions` that only commands write, by name."""
    uses = (use for function in key_by.expand(functions) for use in list_uses(function))
    return {use.name: use.spec for use in uses if use.role == "operator" and use.spec is not None}


def build_pause_spec(name: str) -> TopicSpec:
    """Returns the settings of the topic that pauses the function `name`; see `pause.py`."""
    return _build_compacted_spec(name, PAUSE_SUFFIX)


def build_handled_spec(name: str) -> TopicSpec:
    """Returns the settings of the topic with the marks of the handled dead letters of the function `name`."""
    return _build_compacted_spec(name, HANDLED_SUFFIX)


def build_rate_spec(name: str) -> TopicSpec:
    """Returns the settings of the topic through which the workers of the function `name` share its `rate`."""
    return TopicSpec(name=name + RATE_SUFFIX, partitions=1, retention_bytes=10_000_000)


def has_partitioners_topic(function: AnyFunction) -> bool:
    """Whether `function` can have state by key, and an input that other clients may write. Sixfold's own use murmur2."""
    has_state = function.has_keyed_state or function.timers or bool(function.key_by)
    has_user_types = any(not own_events.list_topics([cls]) for cls in function.on)
    return has_state and (has_user_types or bool(function.raw_topics))


def build_partitioners_spec(name: str) -> TopicSpec:
    """Returns the settings of the topic with the partitioners of the function `name`; see `state/partitioners.py`."""
    return _build_compacted_spec(name, PARTITIONERS_SUFFIX)


def _build_compacted_spec(name: str, suffix: str) -> TopicSpec:
    # The name of an event source mapping may be invalid in the name of a topic.
    prefix = changelog_topics.format_group_prefix(name)
    return TopicSpec(name=prefix.removesuffix(".") + suffix, partitions=1, cleanup=Cleanup.COMPACT, retention_ms=None)


def collect_changelogs(
    functions: Iterable[AnyFunction], topology: Topology, topic_specs: Mapping[str, TopicSpec]
) -> dict[str, TopicSpec]:
    """Returns the changelogs that `functions` need on Kafka, by name.

    `topic_specs` has the functions' other topics and the changelogs that exist. A function whose patterns match no
    topic yet has no changelogs, because their number of partitions is not known.
    """
    specs = {}
    for function in key_by.expand(functions):
        sources = [topic_specs[name] for name in function.resolve_sources(topic_specs) if name in topic_specs]
        inputs = [spec for spec in sources if spec.name not in (function.retry_topic, TICKS.name)]
        if not inputs and function.topic_patterns:
            continue
        for use in list_uses(function, topology):
            if use.role != "changelog" or (use.is_optional and use.name not in topic_specs):
                continue
            # Such a table keeps the number of partitions with which it was created: see `state/copartitioning.py`.
            is_keyed = use.table in (*function.tables, NAMED_TIMERS_TABLE)
            partitions = max((spec.partitions for spec in (inputs if is_keyed else sources)), default=1)
            spec = changelog_topics.build_topic_spec(use.name, partitions)
            if (current := topic_specs.get(use.name)) is not None:
                spec = msgspec.structs.replace(
                    current if current.cleanup is Cleanup.COMPACT else spec,
                    partitions=current.partitions if is_keyed else max(current.partitions, partitions),
                    record_bytes_max=max(current.record_bytes_max, spec.record_bytes_max),
                )
            specs[use.name] = spec
    return specs


def resolve_event_settings(
    classes: Iterable[type[Event]], settings: Mapping[str, TopicSpec], existing: Mapping[str, TopicSpec]
) -> dict[str, TopicSpec]:
    """Returns the topics for which an event class has options, except those that `settings` declares.

    An option that no class has keeps its value from `existing`. Raises DeclarationError if two classes disagree.
    """
    declared: dict[tuple[str, str], tuple[object, type[Event]]] = {}
    combined: dict[str, TopicOptions] = {}
    for cls in dict.fromkeys(classes):
        topic = cls.__event__.topic
        options = cls.__event__.topic_options
        for option, value in options._asdict().items():
            if value is None or topic in settings:
                continue
            other_value, other = declared.setdefault((topic, option), (value, cls))
            if other_value != value:
                raise DeclarationError(
                    f"{other.__name__} and {cls.__name__} share the topic {topic}, but declare {option}={other_value} "
                    f"and {option}={value}; declare it in one of them"
                )
            combined[topic] = combined.get(topic, TopicOptions())._replace(**{option: value})
    return {
        topic: _apply_options(existing.get(topic) or TopicSpec(name=topic), options)
        for topic, options in combined.items()
    }


def _apply_options(spec: TopicSpec, options: TopicOptions) -> TopicSpec:
    """Returns `spec` with the settings that `options` declares. Compaction with a retention is `compact,delete`."""
    replace = msgspec.structs.replace
    if options.partitions is not None:
        spec = replace(spec, partitions=options.partitions)
    if options.compact:
        if not isinstance(options.retention, datetime.timedelta):
            return replace(spec, cleanup=Cleanup.COMPACT, retention_ms=None, retention_bytes=None)
        spec = replace(spec, cleanup=Cleanup.COMPACT_DELETE)
    elif options.compact is not None:
        spec = replace(spec, cleanup=Cleanup.DELETE)
    if isinstance(options.retention, datetime.timedelta):
        cleanup = Cleanup.COMPACT_DELETE if spec.cleanup.is_compacted else Cleanup.DELETE
        retention_ms = options.retention // datetime.timedelta(milliseconds=1)
        return replace(spec, cleanup=cleanup, retention_ms=retention_ms, is_retention_declared=True)
    return spec if options.retention is None else replace(spec, retention_ms=None, retention_bytes=None)


def resolve_declared_settings(
    settings: Mapping[str, TopicSpec], existing: Mapping[str, TopicSpec]
) -> dict[str, TopicSpec]:
    """Returns the settings that each declared topic should have, by topic name.

    `settings` are the declarations, and `existing` are the topics on the bus. A declaration that has only default
    values does not change an existing topic: the topic's current settings are returned instead.
    """
    return {name: existing.get(name, spec) if spec == TopicSpec(name=name) else spec for name, spec in settings.items()}


def _merge_with_existing(spec: TopicSpec, current: TopicSpec | None) -> TopicSpec:
    """Returns the settings that a retry, dead-letter or `key_by` topic should have.

    `current` is the topic's current settings, or None for a new topic. A new topic gets `spec`. An existing topic keeps
    its settings, but it is not compacted, and its maximum record size is raised to that of `spec`. A topic that the user named in `on_failure`
    may belong to others, so it is not changed unless it has a suffix such as `.dlq`.
    """
    if current is None or not spec.name.endswith(INTERNAL_TOPIC_SUFFIXES):
        return current or spec  # the topic in `on_failure` may belong to others
    if current.cleanup.is_compacted:
        current = msgspec.structs.replace(current, cleanup=Cleanup.DELETE, retention_ms=spec.retention_ms)
    return msgspec.structs.replace(current, record_bytes_max=max(current.record_bytes_max, spec.record_bytes_max))


def build_by_key_spec(function: AnyFunction, topic_specs: Mapping[str, TopicSpec]) -> TopicSpec:
    """Returns the settings of the topic from which the function reads the types in its `key_by`.

    It has as many partitions as the function's other topics, or else as the largest topic that is copied. It keeps
    records as long as the copied topics do, and its size limit has room for another key and more headers.
    """
    copied = [topic_specs.get(cls.__event__.topic, TopicSpec(name=cls.__event__.topic)) for cls in function.key_by]
    sources = _list_source_specs(function, topic_specs)
    others = [spec for spec in sources if spec.name not in (function.by_key_topic, TICKS.name)]
    retentions_ms = [spec.retention_ms for spec in copied if spec.retention_ms is not None]
    return TopicSpec(
        name=function.by_key_topic,
        partitions=max(spec.partitions for spec in others or copied),
        retention_ms=max(retentions_ms) if len(retentions_ms) == len(copied) else None,
        record_bytes_max=_compute_record_bytes_max(copied) + FAILURE_BYTES,
    )


def retry_topic(function: AnyFunction, topic_specs: Mapping[str, TopicSpec]) -> TopicSpec:
    """Returns the settings of the function's retry topic.

    The topic's size limit fits every record of the function's input topics. It has as many partitions as the input
    topic with the most partitions.
    """
    sources = _list_source_specs(function, topic_specs)
    return TopicSpec(
        name=function.retry_topic,
        partitions=max((spec.partitions for spec in sources), default=1),
        record_bytes_max=_compute_record_bytes_max(sources) + FAILURE_BYTES,
    )


def build_dead_letter_spec(function: AnyFunction, topic_specs: Mapping[str, TopicSpec]) -> TopicSpec:
    """Returns the settings of the function's dead-letter topic.

    The topic's size limit fits every record of the function's input topics. It keeps records until they are deleted
    explicitly.
    """
    return TopicSpec(
        name=function.dead_letter_topic,
        partitions=1,
        retention_ms=None,
        record_bytes_max=_compute_record_bytes_max(_list_source_specs(function, topic_specs)) + FAILURE_BYTES,
    )


def _list_source_specs(function: AnyFunction, topic_specs: Mapping[str, TopicSpec]) -> list[TopicSpec]:
    names = function.resolve_sources(topic_specs)
    return [topic_specs.get(name, TopicSpec(name=name)) for name in names if name != function.retry_topic]


def _compute_record_bytes_max(sources: Iterable[TopicSpec]) -> int:
    return max((spec.record_bytes_max for spec in sources), default=TopicSpec(name="").record_bytes_max)
