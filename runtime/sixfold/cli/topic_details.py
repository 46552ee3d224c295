"""`sixfold topics show` shows one topic and who uses it. `sixfold topics delete` reads the same before it deletes."""

from __future__ import annotations

import asyncio
import fnmatch
import itertools
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Annotated

import msgspec
import typer

from sixfold import topics, user_code
from sixfold.bus import changelog_topics
from sixfold.bus.base import Bus, BusRejectedError, TopicPartition, TopicSpec
from sixfold.catalog import Catalog
from sixfold.cli import base, completion, functions
from sixfold.cli.command import Result, table
from sixfold.concurrency.waits import Wait
from sixfold.declaration.functions import INTERNAL_TOPIC_SUFFIXES, PAUSE_SUFFIX
from sixfold.errors import UsageError, unknown_name_error
from sixfold.operations import storage_usage
from sixfold.process import Process
from sixfold_events.types.system import FunctionReport

CONCURRENT_GROUPS_MAX = 32
_SHOWN_SETTINGS = ("min.insync.replicas", "unclean.leader.election.enable", "delete.retention.ms")

TopicArgument = Annotated[str, typer.Argument(metavar="TOPIC", autocompletion=completion.complete_topic)]


class PartitionDetails(msgspec.Struct, frozen=True, kw_only=True):
    """The offsets and brokers of a partition. Without a leader, its offsets are not known."""

    partition: int
    start_offset: int | None
    end_offset: int | None
    leader: int | None
    replicas: tuple[int, ...]
    in_sync_replicas: tuple[int, ...]


class TopicUser(msgspec.Struct, frozen=True, kw_only=True):
    """A function or service that uses a topic."""

    name: str
    reasons: list[str]
    is_running: bool
    """Whether a process has recently reported that it runs the function. Services do not report."""


class GroupLag(msgspec.Struct, frozen=True, kw_only=True):
    """The progress of a consumer group in a topic."""

    group: str
    lag: int
    """Offsets that it has not committed, in the partitions that have a leader."""
    offsets: dict[int, int]
    """Committed offsets by partition."""


class TopicDetails(msgspec.Struct, frozen=True, kw_only=True):
    """The output of `sixfold topics show`."""

    spec: TopicSpec
    settings: Mapping[str, str]
    """All of Kafka's settings; empty on the embedded bus."""
    records: int
    """An upper bound: compaction and transactions leave offsets without a record."""
    partitions: list[PartitionDetails]
    users: list[TopicUser]
    groups: list[GroupLag]


async def show(ctx: typer.Context, process: Process, name: TopicArgument) -> Result:
    """Show a topic's settings, its partitions with their offsets and replicas, who uses it, and the lag of its groups.

    The users are the running functions, those of --app, and Sixfold's services.

    Example:  sixfold topics show order.placed
    """
    details = await _fetch_details(ctx, process, name)
    spec = details.spec
    lines = [
        f"{name}: {spec.partitions} partitions, up to {details.records:,} records",
        f"cleanup: {spec.cleanup.value}; keeps: {storage_usage.describe_retention(spec)}",
        f"largest record: {spec.record_bytes_max:,} bytes",
        *(f"{key}: {details.settings[key]}" for key in _SHOWN_SETTINGS if key in details.settings),
    ]
    partition_columns: dict[str, str | Callable[[PartitionDetails], object]] = {
        "Partition": "partition",
        "Start": "start_offset",
        "End": "end_offset",
        "Leader": lambda partition: "none" if partition.leader is None else partition.leader,
        "Replicas": "replicas",
        "In sync": "in_sync_replicas",
    }
    user_columns: dict[str, str | Callable[[TopicUser], object]] = {
        "Used by": "name",
        "For": "reasons",
        "Running": lambda user: "yes" if user.is_running else "",
    }
    return Result(
        details,
        [
            *lines,
            table(details.partitions, partition_columns),
            table(details.users, user_columns) if details.users else "no known function or service uses it",
            table(details.groups, {"Group": "group", "Lag": "lag"}) if details.groups else "no group has offsets in it",
        ],
    )


async def delete(
    ctx: typer.Context,
    process: Process,
    name: TopicArgument,
    yes: Annotated[bool, typer.Option("--yes", help="Confirm. Without it, nothing is changed.")] = False,
    force: Annotated[bool, typer.Option("--force", help="Also if it is in use, or belongs to Sixfold.")] = False,
) -> Result:
    """Delete a topic with its records and the offsets of its groups. Without --yes, say what would be lost.

    A topic that a function, a service or a consumer group uses also needs --force.

    Example:  sixfold topics delete old.orders --yes
    """
    if name.startswith("__"):
        raise UsageError(f"{name} belongs to Kafka itself, and cannot be deleted with Sixfold")
    details = await _fetch_details(ctx, process, name)
    loss = _describe_loss(details)
    guards = []
    if _is_service_topic(base.get_catalog(ctx), name):
        if base.find_running_system(ctx) is not None:
            raise UsageError(f"{name} belongs to Sixfold's services, which are running; first run `sixfold down`")
        guards.append("belongs to Sixfold's services")
    elif name.endswith(INTERNAL_TOPIC_SUFFIXES):
        guards.append("belongs to a function")
    users = [f"{user.name} (running)" if user.is_running else user.name for user in details.users]
    users += [
        f"the group {group.group}" for group in details.groups if all(group.group != u.name for u in details.users)
    ]
    if users:
        guards.append(f"is used by {', '.join(users)}")
    if guards and not force:
        raise UsageError(f"{name} {' and '.join(guards)}. Deleting it loses {loss}; to do so, add --force --yes")
    if not yes:
        raise UsageError(f"deleting {name} loses {loss}; this cannot be undone. To confirm, add --yes")
    await process.require_bus().delete_topic(name)
    return Result(details, f"deleted {name}, with {loss}")


def _describe_loss(details: TopicDetails) -> str:
    losses = [f"up to {details.records:,} records in {details.spec.partitions} partitions"]
    if any(partition.leader is None for partition in details.partitions):
        losses.append("all records of the partitions without a leader")
    losses += [f"the offsets of {group.group} (lag {group.lag:,})" for group in details.groups]
    if details.spec.name.endswith(changelog_topics.SUFFIX):
        losses.append("the rows of the table that it stores")
    if details.spec.name.endswith(PAUSE_SUFFIX):
        losses.append("the pause, so a paused function resumes")
    return ", and ".join(losses)


def _is_service_topic(catalog: Catalog, name: str) -> bool:
    installed = Catalog(catalog.capabilities)
    return (
        any(spec.name == name for spec in installed.topics)
        or any(_is_own_topic(function, name) for function in installed.functions)
        or any(_matches(name, service.writes) for service in installed.services.values())
    )


def _is_own_topic(function: str, name: str) -> bool:
    """Whether `name` is a changelog or another internal topic of the function named `function`."""
    is_changelog = changelog_topics.parse_table_name(function, name) is not None
    return is_changelog or (name.startswith(function) and name.removeprefix(function) in INTERNAL_TOPIC_SUFFIXES)


def _matches(name: str, patterns: Sequence[str]) -> bool:
    """The pattern of all topics does not count: the backup would be a user of each."""
    return any(fnmatch.fnmatchcase(name, pattern) for pattern in patterns if pattern != "*")


async def _fetch_details(ctx: typer.Context, process: Process, name: str) -> TopicDetails:
    """Raises UnknownNameError and BusError."""
    bus = process.require_bus()
    description = (await bus.describe_topics([name])).get(name)
    if description is None:
        raise unknown_name_error("topic", name, await bus.count_partitions(), "`sixfold topics list` lists all")
    available = [
        TopicPartition(name, number)
        for number, partition in enumerate(description.partitions)
        if partition.leader is not None
    ]
    ranges = {partition.partition: offsets for partition, offsets in (await bus.written_offsets(available)).items()}
    partitions = [
        PartitionDetails(
            partition=number,
            start_offset=ranges[number].start if number in ranges else None,
            end_offset=ranges[number].end if number in ranges else None,
            leader=partition.leader,
            replicas=partition.replicas,
            in_sync_replicas=partition.in_sync_replicas,
        )
        for number, partition in enumerate(description.partitions)
    ]
    groups = [
        GroupLag(
            group=group,
            lag=sum(max(0, end - max(start, offsets.get(number, 0))) for number, (start, end) in ranges.items()),
            offsets=offsets,
        )
        for group, offsets in (await _fetch_group_offsets(bus, name)).items()
    ]
    return TopicDetails(
        spec=description.spec,
        settings=description.settings,
        records=sum(end - start for start, end in ranges.values()),
        partitions=partitions,
        users=_list_users(ctx, name, await functions.read_latest_reports(process)),
        groups=groups,
    )


async def _fetch_group_offsets(bus: Bus, topic: str) -> dict[str, dict[int, int]]:
    """Returns the committed offsets in `topic` by group and partition. Kafka has no index by topic, so it asks all."""

    async def fetch(group: str) -> dict[int, int]:
        try:
            committed = await bus.committed(group)
        except BusRejectedError:  # a user can be allowed to list a group, but not to describe it
            return {}
        return {number: offset for (name, number), offset in sorted(committed.items()) if name == topic}

    groups = await bus.groups()
    offsets: dict[str, dict[int, int]] = {}
    with Wait(f"reading the offsets of {len(groups):,} consumer groups"):
        for batch in itertools.batched(groups, CONCURRENT_GROUPS_MAX, strict=False):
            offsets |= dict(zip(batch, await asyncio.gather(*map(fetch, batch)), strict=True))
    return {group: group_offsets for group, group_offsets in offsets.items() if group_offsets}


def _list_users(ctx: typer.Context, name: str, reports: Mapping[str, Sequence[FunctionReport]]) -> list[TopicUser]:
    catalog = base.get_catalog(ctx)
    topology = user_code.load_catalog_topology(catalog, base.get_settings(ctx).apps)
    reasons: dict[str, list[str]] = {}
    for function in catalog.functions.values():
        reasons[function.name] = [
            use.reason
            for use in topics.list_uses(function, topology)
            if use.resource == "topic" and use.name == name and use.role != "pattern"
        ]
        if not reasons[function.name] and name in function.resolve_sources([name]):
            reasons[function.name] = ["consumes"]
    for service in catalog.services.values():
        patterns_by_reason = {"reads": service.reads, "writes": service.writes}
        reasons[service.name] = [reason for reason, patterns in patterns_by_reason.items() if _matches(name, patterns)]
    for function_name, function_reports in reports.items():
        reasons[function_name] = reasons.get(function_name) or list(_list_reported_uses(function_reports[-1], name))
    running = {user for user, user_reports in reports.items() if any(not report.halted for report in user_reports)}
    return [
        TopicUser(name=user, reasons=list(dict.fromkeys(user_reasons)), is_running=user in running)
        for user, user_reasons in sorted(reasons.items())
        if user_reasons
    ]


def _list_reported_uses(report: FunctionReport, name: str) -> Iterator[str]:
    """Yields how a running function whose code is not loaded uses the topic `name`."""
    if name in report.topics:
        yield "consumes"
    if name in report.emits:
        yield "emits"
    if name == report.dead_letter_topic:
        yield "dead letters"
    if table_name := changelog_topics.parse_table_name(report.function, name):
        yield f"table {table_name}"
