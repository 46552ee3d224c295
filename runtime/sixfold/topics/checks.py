"""Finds topics that lose records which a function needs. Functions and `sixfold doctor` use the same checks."""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Iterable, Iterator, Mapping

import msgspec

from sixfold import topics
from sixfold.bus import changelog_topics, has_changelogs
from sixfold.bus.base import Bus, BusUnavailableError, Cleanup, TopicDescription, TopicPartition, TopicSpec
from sixfold.capability import Problem
from sixfold.declaration import key_by
from sixfold.declaration.functions import AnyFunction
from sixfold.declaration.topology import Topology
from sixfold.errors import DeclarationError

NAMES_SHOWN_MAX = 5
_OWN_ROLES = ("by-key", "retry", "redrive", "dead-letter")


class UnsafeTopicError(DeclarationError):
    """A topic loses records that a function or a service needs, or has lost them. A restart does not help."""


def filter_guarded(uses: Iterable[topics.Use]) -> list[topics.Use]:
    """Returns the uses of topics whose settings can make the function's results wrong."""
    return [use for use in uses if use.is_state or use.role in _OWN_ROLES]


def loses_records(required: TopicSpec, current: TopicSpec) -> bool:
    """Whether a topic with the settings `current` lacks the cleanup policy of `required`, or deletes what must stay."""
    return current.cleanup is not required.cleanup or (current.has_retention and not required.has_retention)


def describe_loss(required: TopicSpec, current: TopicSpec, *, command: str = "sixfold topics apply") -> str:
    """Returns the error message for a topic that `loses_records`. `command` is the command that repairs it."""
    if current.cleanup is required.cleanup:
        problem = "expected no retention limit, found one"
    else:
        problem = f"expected cleanup.policy={required.cleanup.value}, found {current.cleanup.value}"
    fix = f"run `{command}` as an administrator, then restart"
    if current.cleanup is Cleanup.DELETE and not current.has_retention:  # also the result without access to settings
        return f"topic {current.name}: {problem}; {fix}. If it has that policy, this user lacks DescribeConfigs on it"
    return f"topic {current.name} loses records that must stay: {problem}; {fix}"


def check_settings(
    function: AnyFunction, topology: Topology, settings: Mapping[str, TopicSpec], existing: Mapping[str, TopicSpec]
) -> None:
    """Raises UnsafeTopicError if a topic in `existing` loses records that `function` needs.

    `settings` are the declarations of the capabilities.
    """
    required = topics.collect_required_topics([function], settings, existing)
    for use in filter_guarded(topics.list_uses(function, topology)):
        spec = required.get(use.name) or use.spec
        current = existing.get(use.name)
        if spec is not None and current is not None and loses_records(spec, current):
            command = "sixfold topics apply --all" if use.name in settings else "sixfold --app APP topics apply"
            raise UnsafeTopicError(f"{function.name}: {describe_loss(spec, current, command=command)}")


async def check_new_changelogs(bus: Bus, functions: Collection[AnyFunction], existing: Mapping[str, TopicSpec]) -> None:
    """Raises TopicRejectedError if the cluster would reject a changelog that `functions` create at its first use.

    All changelogs have the same settings, so only the largest is checked.
    """
    if not has_changelogs(bus.url):
        return
    changelogs = topics.collect_changelogs(functions, Topology(functions), existing)
    if missing := [spec for name, spec in changelogs.items() if name not in existing]:
        with contextlib.suppress(BusUnavailableError):  # functions can work without the cluster's controller
            await bus.validate_topic(max(missing, key=lambda spec: spec.partitions))


async def find_truncated(
    bus: Bus, function: AnyFunction, topology: Topology, existing: Mapping[str, TopicSpec]
) -> list[Problem]:
    """Finds the compacted topics with state of `function` whose first records were deleted. Raises BusError.

    On Kafka, compaction removes records but leaves the start offset of a partition at 0. Only retention and
    DeleteRecords move it, so the topic once had the policy `delete`. The embedded bus is not checked, because its
    compaction moves the start. A loss that the operator has accepted is a warning.
    """
    uses = {
        use.name: use
        for use in topics.list_uses(function, topology)
        if use.is_state and use.name in existing and existing[use.name].cleanup is Cleanup.COMPACT
    }
    if not uses or not has_changelogs(bus.url):
        return []
    partitions = [TopicPartition(name, number) for name in uses for number in range(existing[name].partitions)]
    problems = {}
    for (name, number), offsets in (await bus.written_offsets(partitions)).items():
        if offsets.start and name not in problems:
            description = (
                f"topic {name} has lost records that must stay: partition {number} starts at offset {offsets.start}, "
                "expected 0"
            )
            is_accepted = changelog_topics.is_truncation_accepted(name)
            problems[name] = Problem(description, _describe_recovery(function, uses[name]), is_warning=is_accepted)
    return list(problems.values())


def _describe_recovery(function: AnyFunction, use: topics.Use) -> str:
    fix = (
        f"set {changelog_topics.ACCEPT_TRUNCATED}={use.name} to continue with the records that are left; "
        f"or restore a backup; or give up its content with `sixfold topics delete {use.name} --force --yes` and "
        "`sixfold topics apply`"
    )
    if use.table not in function.tables:
        return fix
    return (
        f"{fix}; `sixfold rewind {function.name} --to earliest --tables empty` then rebuilds the tables from the "
        "input, if that still has all events"
    )


def find_replica_problems(
    descriptions: Mapping[str, TopicDescription], declared: Mapping[str, TopicSpec]
) -> Iterator[Problem]:
    """Finds topics with too few replicas, and replicas that are not in sync.

    Kafka lowers `min.insync.replicas` to the number of replicas, so it accepts writes to a topic with a single one
    although that setting is 2. A topic that is declared with one replica is no problem, unless it has more.
    """
    too_few = []
    single = []
    surplus = []
    blocked = []
    zonal = []
    behind = []
    for name, (_, partitions, settings, brokers) in sorted(descriptions.items()):
        in_sync_min = int(settings.get("min.insync.replicas") or 1)
        replicas = min(len(partition.replicas) for partition in partitions)
        is_intended = name in declared and declared[name].replication == 1
        if replicas < in_sync_min:
            too_few.append(f"{name} ({replicas} of {in_sync_min})")
        elif replicas == 1 and brokers > 1 and not is_intended:
            single.append(name)
        elif replicas > 1 and is_intended:
            surplus.append(f"{name} ({replicas})")
        offline = [
            p for p in partitions if p.leader is None or len(p.in_sync_replicas) < min(in_sync_min, len(p.replicas))
        ]
        if is_intended and declared[name].replica_zones and 0 < len(offline) < len(partitions):
            zonal.append(name)
        elif offline:
            blocked.append(name)
        elif any(len(partition.in_sync_replicas) < len(partition.replicas) for partition in partitions):
            behind.append(name)
    add_replicas = "an administrator must add replicas, with kafka-reassign-partitions.sh"
    check_brokers = "check the brokers; `sixfold topics show TOPIC` shows which are not in sync"
    accept_cost = "no data is at risk; to save space and traffic, use a cluster that allows topics with one replica"
    for names, text, fix, is_warning in (
        (too_few, "fewer replicas than min.insync.replicas, which Kafka does not enforce then", add_replicas, False),
        (single, "one replica, so the loss of one broker loses records", add_replicas, True),
        (surplus, "several replicas of each storage node's records, and leaders in any zone", accept_cost, True),
        (blocked, "too few in-sync replicas, so Kafka rejects writes", check_brokers, False),
        (zonal, "partitions that wait for the broker of their zone, while the others work", check_brokers, True),
        (behind, "replicas that are not in sync", check_brokers, True),
    ):
        if names:
            yield Problem(f"topics with {text}: {_format_names(names)}", fix, is_warning=is_warning)


def _format_names(names: Collection[str]) -> str:
    shown = ", ".join(list(names)[:NAMES_SHOWN_MAX])
    return shown if len(names) <= NAMES_SHOWN_MAX else f"{shown} and {len(names) - NAMES_SHOWN_MAX} more"


async def add_changelogs(
    bus: Bus,
    functions: Collection[AnyFunction],
    topology: Topology,
    declared: Mapping[str, TopicSpec],
    existing: Mapping[str, TopicSpec],
    *,
    allow_partitions: bool = False,
) -> tuple[dict[str, TopicSpec], dict[str, TopicSpec]]:
    """Returns `declared` and `existing`, each with the changelogs of `functions` if `bus` has changelogs.

    A changelog follows the partitions that its inputs will have. `allow_partitions` says whether those can grow.
    """
    if not has_changelogs(bus.url):
        return dict(declared), dict(existing)
    uses = [use for function in key_by.expand(functions) for use in topics.list_uses(function, topology)]
    existing = {**existing, **await bus.topics([use.name for use in uses if use.role == "changelog"])}
    planned = {**declared, **existing}
    for name, spec in declared.items() if allow_partitions else ():
        planned[name] = msgspec.structs.replace(spec, partitions=max(spec.partitions, planned[name].partitions))
    return {**declared, **topics.collect_changelogs(functions, topology, planned)}, existing
