"""The plan that changes the topics of a bus to match their declarations.

A plan is data. It is decided first and applied second, so a dry run prints the same plan. `plan` is free of I/O.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Literal

import msgspec

from sixfold.bus import changelog_topics, validation
from sixfold.bus.base import Bus, Cleanup, TopicRejectedError, TopicSpec
from sixfold.declaration.functions import AnyFunction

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


class Totals(msgspec.Struct, frozen=True, kw_only=True):
    """The size of the declared topics after a plan is applied, without replicas. Providers limit these numbers."""

    topics: int
    partitions: int
    compacted_partitions: int


class TopicPlan(msgspec.Struct, frozen=True, kw_only=True):
    """All changes that make a bus match its declared topics."""

    steps: tuple[TopicStep, ...]
    """Steps in the order of execution. A topic may have several."""
    unknown: tuple[str, ...]
    """Existing topics that are not declared. They are not changed."""
    unchanged: int
    """Number of topics that already match."""
    totals: Totals

    @property
    def conflicts(self) -> tuple[TopicStep, ...]:
        """The steps for topics whose current settings differ from the declared ones and cannot be changed to match."""
        return tuple(step for step in self.steps if step.action == "conflict")

    @property
    def todo(self) -> tuple[TopicStep, ...]:
        """The steps that create or change a topic: all steps except conflicts."""
        return tuple(step for step in self.steps if step.action != "conflict")


async def adapt_to_cluster(
    bus: Bus, declared: Iterable[TopicSpec], existing: Mapping[str, TopicSpec]
) -> list[TopicSpec]:
    """Returns `declared` with the settings that the cluster allows for `existing` topics, as the input of `plan`.

    A preference that the cluster rejects is then no difference. A requirement stays one, and `apply` fails for it.
    """
    specs = {spec.name: spec for spec in declared}
    for name, spec in specs.items():
        if name in existing and _compare_settings(spec, existing[name]):
            with contextlib.suppress(TopicRejectedError):
                specs[name] = await bus.validate_topic(spec)
    return list(specs.values())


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
        totals=_compute_totals(specs, existing, steps_by_action["grow"]),
    )


def _compute_totals(
    specs: Mapping[str, TopicSpec], existing: Mapping[str, TopicSpec], growths: Iterable[TopicStep]
) -> Totals:
    counts = {name: existing.get(name, spec).partitions for name, spec in specs.items()}
    counts |= {step.topic: step.spec.partitions for step in growths}
    compacted = sum(count for name, count in counts.items() if specs[name].cleanup.is_compacted)
    return Totals(topics=len(counts), partitions=sum(counts.values()), compacted_partitions=compacted)


def _plan_topic(
    spec: TopicSpec, current: TopicSpec | None, readers: Sequence[AnyFunction], *, allow_partitions: bool
) -> list[TopicStep]:
    if current is None:
        return [TopicStep(action="create", spec=spec)]
    steps = []
    changes = _compare_settings(spec, current)
    changed = msgspec.structs.replace(spec, partitions=current.partitions)
    if changes:
        steps.append(TopicStep(action="change", spec=changed, changes=changes))
    if not validation.is_partition_count_valid(spec, current.partitions):
        partitions = {"partitions": (current.partitions, spec.partitions)}
        # A changelog's partitions are selected by number, so no key moves.
        is_changelog = spec.name.endswith(changelog_topics.SUFFIX)
        if spec.partitions > current.partitions and (allow_partitions or is_changelog):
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
    if spec.replication and current.replication and current.replication < spec.replication:
        reason = "an administrator must change the replication factor, with kafka-reassign-partitions.sh"
        replication = {"replication": (current.replication, spec.replication)}
        steps.append(TopicStep(action="conflict", spec=spec, changes=replication, reason=reason))
    return steps


def _compare_settings(spec: TopicSpec, current: TopicSpec) -> dict[str, tuple[Any, Any]]:
    return {
        name: (_to_json_value(getattr(current, name)), _to_json_value(getattr(spec, name)))
        for name in _SETTINGS
        if getattr(current, name) != getattr(spec, name)
    }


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
