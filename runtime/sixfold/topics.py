"""Which topics functions need, with which settings, and the plan that changes a bus to match.

A plan is data. It is decided first and applied second, so a dry run prints the same plan. Only `apply` does I/O.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Literal

import msgspec

from sixfold import key_by
from sixfold.bus import validation
from sixfold.bus.base import Bus, Cleanup, TopicSpec
from sixfold.functions import INTERNAL_TOPIC_SUFFIXES, AnyFunction
from sixfold_events import Event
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
FAILURE_BYTES = 64 * 1024
"""How much larger a record may be in retry and dead-letter topics than in their source topics. It covers the added
headers with the error message, and Kafka's tolerance above `record_bytes_max` for producers that count differently."""

Action = Literal["create", "change", "grow", "conflict"]
_SETTINGS = ("cleanup", "retention_ms", "retention_bytes", "record_bytes_max")


class TopicStep(msgspec.Struct, frozen=True, kw_only=True):
    """One step of a `TopicPlan`: a change to a topic, or a conflict that cannot be resolved automatically."""

    action: Action
    """`create` the topic, `change` its settings, or `grow` its partition count. A `conflict` is not changed."""
    spec: TopicSpec
    """The topic's settings after the step; for a conflict, the declared settings."""
    changes: dict[str, tuple[Any, Any]] = {}
    """Changed settings by name: (old value, new value)."""
    reason: str = ""
    """For a conflict: its reason and the fix. For additional partitions: the functions that they would stop."""

    @property
    def topic(self) -> str:
        return self.spec.name


class TopicPlan(msgspec.Struct, frozen=True, kw_only=True):
    """All changes that make a bus match its declared topics."""

    steps: tuple[TopicStep, ...]
    """Steps in the order of execution. A topic may have several."""
    unknown: tuple[str, ...]
    """Existing topics that are not declared. They are not changed."""
    unchanged: int
    """Number of topics that already match."""

    @property
    def conflicts(self) -> tuple[TopicStep, ...]:
        """The steps for topics whose current settings differ from the declared ones and cannot be changed to match."""
        return tuple(step for step in self.steps if step.action == "conflict")

    @property
    def todo(self) -> tuple[TopicStep, ...]:
        """The steps that create or change a topic: all steps except conflicts."""
        return tuple(step for step in self.steps if step.action != "conflict")


def collect_required_topics(
    functions: Iterable[AnyFunction],
    settings: Mapping[str, TopicSpec],
    existing: Mapping[str, TopicSpec],
    events: Iterable[type[Event]] = (),
) -> dict[str, TopicSpec]:
    """Returns the topics that `functions`, the event types `events` and the framework need, by name.

    A topic gets its declared settings from `settings`. A topic that is not declared keeps its settings from `existing`,
    the topics on the bus, or gets the defaults if it is new. Retry and dead-letter topics accept the largest record of
    their source topics.
    """
    functions, settings = key_by.expand(functions), resolve_declared_settings(settings, existing)
    specs = {spec.name: settings.get(spec.name, spec) for spec in (REPORTS, TICKS, REPLIES, SCHEMAS)}
    names = [cls.__event__.topic for cls in events]
    for function in functions:
        names += [*function.topics, *function.output_topics]
    topic_specs = {**existing, **settings}
    for spec in (_build_by_key_spec(function, topic_specs) for function in functions if function.key_by):
        specs[spec.name] = settings.get(spec.name) or _merge_with_existing(spec, existing.get(spec.name))
        topic_specs[spec.name] = specs[spec.name]
    specs |= {name: topic_specs.get(name, TopicSpec(name=name)) for name in names if name not in specs}
    # A new dead-letter topic gets its own settings also if a function reads it. If it is shared, the largest size wins.
    sources = {**specs, **topic_specs}
    dead_letter_specs = sorted(
        (build_dead_letter_spec(function, sources) for function in functions), key=lambda spec: spec.record_bytes_max
    )
    specs |= {spec.name: spec for spec in dead_letter_specs if spec.name not in topic_specs}
    sources = {**specs, **topic_specs}
    for function in functions:
        derived = [retry_topic(function, sources)] if function.uses_retry_topic else []
        for spec in (*derived, build_dead_letter_spec(function, sources)):
            specs.setdefault(spec.name, settings.get(spec.name) or _merge_with_existing(spec, existing.get(spec.name)))
    return specs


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
    its settings, but its maximum record size is raised to that of `spec`. A topic that the user named in `on_failure`
    may belong to others, so it is not changed unless it has a suffix such as `.dlq`.
    """
    if current is None or not spec.name.endswith(INTERNAL_TOPIC_SUFFIXES):
        return current or spec  # the topic in `on_failure` may belong to others
    return msgspec.structs.replace(current, record_bytes_max=max(current.record_bytes_max, spec.record_bytes_max))


def _build_by_key_spec(function: AnyFunction, topic_specs: Mapping[str, TopicSpec]) -> TopicSpec:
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


def plan(
    declared: Iterable[TopicSpec],
    existing: Mapping[str, TopicSpec],
    *,
    allow_partitions: bool = False,
    functions: Iterable[AnyFunction] = (),
) -> TopicPlan:
    """Compares the `declared` topics with the `existing` ones and returns the changes.

    Adding partitions moves keys to other partitions, so it is planned only with `allow_partitions`. The plan names the
    `functions` that would then lose access to their state.
    """
    keyed = [function for function in functions if function.has_keyed_state]
    specs = {spec.name: spec for spec in declared}
    steps_by_action: dict[str, list[TopicStep]] = {"create": [], "change": [], "grow": [], "conflict": []}
    unchanged = 0
    for name in sorted(specs):
        readers = [function for function in keyed if name in function.resolve_sources(existing)]
        steps = _plan_topic(specs[name], existing.get(name), readers, allow_partitions=allow_partitions)
        unchanged += not steps
        for step in steps:
            steps_by_action[step.action].append(step)
    return TopicPlan(
        steps=tuple(step for steps in steps_by_action.values() for step in steps),
        unknown=tuple(sorted(set(existing) - set(specs))),
        unchanged=unchanged,
    )


def _plan_topic(
    spec: TopicSpec, current: TopicSpec | None, readers: Sequence[AnyFunction], *, allow_partitions: bool
) -> list[TopicStep]:
    if current is None:
        return [TopicStep(action="create", spec=spec)]
    steps = []
    changes = {
        name: (_to_json_value(getattr(current, name)), _to_json_value(getattr(spec, name)))
        for name in _SETTINGS
        if getattr(current, name) != getattr(spec, name)
    }
    changed = msgspec.structs.replace(spec, partitions=current.partitions)
    if changes:
        steps.append(TopicStep(action="change", spec=changed, changes=changes))
    if not validation.is_partition_count_valid(spec, current.partitions):
        partitions = {"partitions": (current.partitions, spec.partitions)}
        if spec.partitions > current.partitions and allow_partitions:
            steps.append(TopicStep(action="grow", spec=spec, changes=partitions, reason=_describe_stopped(readers)))
        else:
            steps.append(
                TopicStep(
                    action="conflict",
                    spec=spec,
                    changes=partitions,
                    reason=_describe_partition_conflict(spec, current, readers),
                )
            )
    if None not in (spec.replication, current.replication) and spec.replication != current.replication:
        reason = "an administrator must change the replication factor, with kafka-reassign-partitions.sh"
        replication = {"replication": (current.replication, spec.replication)}
        steps.append(TopicStep(action="conflict", spec=spec, changes=replication, reason=reason))
    return steps


def _describe_stopped(readers: Sequence[AnyFunction]) -> str:
    """Returns a warning that adding partitions to a topic stops the stateful functions that read it.

    `readers` lists these functions. If the list is empty, the result is an empty string.
    """
    names = [f"{function.name} ({', '.join(function.tables) or 'ids of handled events'})" for function in readers]
    return (
        f"keys move to other partitions, which stops functions with state by key: {', '.join(names)}" if names else ""
    )


def _describe_partition_conflict(spec: TopicSpec, current: TopicSpec, readers: Sequence[AnyFunction]) -> str:
    if spec.partitions < current.partitions:
        return f"partitions cannot be removed: declare {current.partitions}, or use another topic"
    return (
        "more partitions move keys: existing records stay where they are, new records of the same key may go "
        "to another partition. To add them anyway, use "
        f"--allow-partitions{'; ' * bool(readers)}{_describe_stopped(readers)}"
    )


def _to_json_value(value: Any) -> Any:
    return value.value if isinstance(value, Cleanup) else value


async def apply(bus: Bus, steps: Sequence[TopicStep]) -> None:
    """Creates and changes topics as `steps` say. Skips the steps that report a conflict. Idempotent."""
    new = [step.spec for step in steps if step.action == "create"]
    if new:
        await bus.create_topics(new)
    for step in steps:
        if step.action in ("change", "grow"):
            await bus.alter_topic(step.spec)
