"""Plans a canary: its partitions, and the functions that stop at their first dead letter."""

from __future__ import annotations

import statistics
from collections.abc import Collection, Mapping, Sequence

from msgspec.structs import replace

from sixfold import errors
from sixfold.bus import reader
from sixfold.bus.base import Bus, Start, TopicPartition
from sixfold.machine import clock as clocks
from sixfold.process import Process
from sixfold.worker.failures.dead_letters import parse_dead_letter
from sixfold_functions.serverless import changes
from sixfold_functions.serverless.canary.traffic import Traffic, measure_traffic, read_backlog
from sixfold_functions.serverless.catalog import STORE
from sixfold_functions.serverless.model import LIVE, Canary, Declaration, Version
from sixfold_functions.serverless.pauses import list_paused

TRAFFIC_MS = 10 * 60_000
"""Events of this period, or older ones that still wait, count as a partition's traffic."""
DEAD_LETTERS_MS = 24 * 3600_000
"""A function without a dead letter in this period normally has none."""


class CanaryError(errors.UsageError):
    """The two versions cannot be compared side by side."""

    def __init__(self, reason: str, advice: str = "release with --no-canary") -> None:
        super().__init__(f"{reason}; {advice}")


async def plan_canary(process: Process, stable: Version, candidate: Version, partition_count: int) -> Canary:
    """Returns a canary of `candidate` with `partition_count` partition numbers, preferably some with traffic.

    Only functions that both versions have take part. Raises CanaryError and BusError.
    """
    bus = process.require_bus()
    now_ms = clocks.now_ms(process.clock)
    declarations = _list_common_functions(stable, candidate)
    if paused := await list_paused(process, [item.name for item in declarations]):
        raise CanaryError(
            f"a canary cannot test the paused {', '.join(paused)}",
            f"run `sixfold resume {paused[0]}` first, or release with --no-canary",
        )
    counts = await bus.count_partitions(sorted({topic for item in declarations for topic in item.topics}))
    available = max(counts.values(), default=1)
    if not 1 <= partition_count <= max(1, available - 1):
        raise CanaryError(
            f"expected a canary with 1 to {max(1, available - 1)} of the {available} partitions, found {partition_count}",
            "change --canary-partitions",
        )
    partitions = [TopicPartition(topic, number) for topic, count in counts.items() for number in range(count)]
    traffic = await measure_traffic(bus, partitions, now_ms - TRAFFIC_MS)
    for item in declarations:
        for partition, lag in (await read_backlog(bus, item)).items():
            if partition in traffic and lag > traffic[partition].recent:
                traffic[partition] = traffic[partition]._replace(recent=lag)
    numbers = rank_numbers([item.topics for item in declarations], traffic)[:partition_count] or [0]
    failed_ids = await _list_failed_versions(process, stable)
    stopping = [
        item.name
        for item in declarations
        if not await _has_dead_letters(bus, item, now_ms - DEAD_LETTERS_MS, ignored_ids=failed_ids)
    ]
    return Canary(
        number=candidate.number,
        weight=partition_count / available,
        partitions=tuple(sorted(numbers)),
        stops_at_dead_letter=tuple(stopping),
    )


async def find_obstacles(process: Process, stable: Version, candidate: Version) -> dict[str, str]:
    """Returns why functions that both versions have cannot have a canary, by function. Raises BusError."""
    new = {item.name: item for item in candidate.declarations}
    common = [item for item in stable.declarations if item.name in new]
    paused = await list_paused(process, [item.name for item in common])
    obstacles = {name: f"a canary cannot test the paused {name}" for name in paused}
    for item in common:
        if reason := _compare_topics(item, new[item.name]):
            # Its router or its `key_by=` must agree with it on the topics.
            obstacles |= {other.name: reason for other in common if _are_related(item.name, other.name)}
    return obstacles


def _are_related(first: str, second: str) -> bool:
    return first in (second, second.rpartition(".")[0]) or second == first.rpartition(".")[0]


def _compare_topics(stable: Declaration, candidate: Declaration) -> str:
    changed = ", ".join(sorted(set(stable.topics).symmetric_difference(candidate.topics)))
    return changed and f"only one of the two versions of {stable.name} reads {changed}"


async def widen(bus: Bus, canary: Canary, declarations: Sequence[Declaration]) -> Canary:
    """Returns `canary` with all partition numbers of these functions. Raises BusError."""
    counts = await bus.count_partitions(sorted({topic for item in declarations for topic in item.topics}))
    numbers = sorted({*canary.partitions, *range(max(counts.values(), default=1))})
    weight = min(1.0, canary.weight * len(numbers) / len(canary.partitions))
    return replace(canary, weight=weight, partitions=tuple(numbers))


def rank_numbers(functions: Sequence[Collection[str]], traffic: Mapping[TopicPartition, Traffic]) -> list[int]:
    """Returns the partition numbers, the best for a canary first. `functions` has the topics of each function.

    A good number has events for many functions, and is neither the busiest nor the quietest one.
    """
    totals: dict[int, int] = {}
    for partition, counts in traffic.items():
        totals[partition.partition] = totals.get(partition.partition, 0) + counts.recent
    typical = statistics.median_low([total for total in totals.values() if total] or [0])

    def rank(number: int) -> tuple[int, ...]:
        inputs = [
            [counts for topic in topics if (counts := traffic.get(TopicPartition(topic, number))) is not None]
            for topics in functions
        ]
        active_count = sum(any(counts.recent for counts in partitions) for partitions in inputs)
        used_count = sum(any(counts.stored for counts in partitions) for partitions in inputs)
        return -active_count, -used_count, -sum(map(bool, inputs)), abs(totals[number] - typical), number

    return sorted(totals, key=rank)


def _list_common_functions(stable: Version, candidate: Version) -> list[Declaration]:
    new = {item.name: item for item in candidate.declarations}
    common = [item for item in stable.declarations if item.name in new]
    if not common:
        raise CanaryError(f"version {stable.number} has none of the new version's functions")
    for item in common:
        if reason := _compare_topics(item, new[item.name]):
            raise CanaryError(f"{reason}, so some of these events would wait until the canary ends")
    return common


async def _list_failed_versions(process: Process, stable: Version) -> set[str]:
    """Returns the ids of the application's versions that are no predecessors of `stable`, such as earlier canaries."""
    catalog = await STORE.read(process)
    alias = catalog.get_alias(stable.application, LIVE)
    numbers = {stable.number, *(alias.previous_numbers if alias else ())}
    return {
        version.id for version in changes.list_versions(catalog, stable.application) if version.number not in numbers
    }


async def _has_dead_letters(bus: Bus, declaration: Declaration, since_ms: int, *, ignored_ids: Collection[str]) -> bool:
    """Returns whether the function has written a dead letter since `since_ms`, except by the versions `ignored_ids`."""
    partition = TopicPartition(declaration.dead_letter_topic, 0)
    if not partition.topic or not await bus.count_partitions([partition.topic]):
        return False
    ends = await reader.written_end_offsets(bus, [partition])
    async with bus.assign([partition], start=Start("timestamp", since_ms)) as consumer:
        async for records in reader.read_to_end(consumer, ends, stalled_s=reader.TRANSACTION_WAIT_S):
            letters = map(parse_dead_letter, records)
            if any(letter.function == declaration.name and letter.version not in ignored_ids for letter in letters):
                return True
    return False
