"""Decides which member of a consumer group gets which partitions. Both back ends use this rule. Free of I/O.

A function's tables and timers belong to a partition number and have a single writer. So a number goes to one member,
which gets that partition of each topic that it reads. The same partition of other topics stays unassigned meanwhile.

The candidates for a number are the members that accept it (`Placement`) and read a topic that has it. Of these, only
those with the highest priority remain, and then those that read the most such topics. Among the candidates, the
assignment is sticky and balanced: members keep their numbers, and free numbers go to the least loaded member. Then
numbers move until no candidate has two fewer than the owner.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Mapping, Sequence
from typing import NamedTuple

from sixfold.bus.base import ANY_PARTITION, Placement


class Subscription(NamedTuple):
    """What a member asks of its group."""

    topics: frozenset[str]
    placement: Placement = ANY_PARTITION


def select_inputs(group: str, topics: Iterable[str]) -> set[str]:
    """Returns `topics` without those that are named after the group. Another function of that name has them too."""
    return set(topics) - {f"{group}.retry", f"{group}.by-key"}


def assign_numbers[M: Hashable](
    members: Mapping[M, Subscription], partition_counts: Mapping[str, int], owners: Mapping[int, M]
) -> dict[int, M]:
    """Returns the member for each partition number. Omits numbers without a candidate.

    `owners` has the present member of each number. In a tie, the order of `members` decides.
    """
    candidates = {
        number: eligible
        for number in range(max(partition_counts.values(), default=0))
        if (eligible := _list_candidates(members, partition_counts, number))
    }
    numbers: dict[M, set[int]] = {member: set() for member in members}
    retained = {number for number, owner in owners.items() if owner in candidates.get(number, ())}
    for number in retained:
        numbers[owners[number]].add(number)
    for number, eligible in candidates.items():
        if number not in retained:
            numbers[min(eligible, key=lambda member: len(numbers[member]))].add(number)
    while _move_one(numbers, candidates):
        pass
    return {number: member for member, owned in numbers.items() for number in owned}


def _list_candidates[M: Hashable](
    members: Mapping[M, Subscription], partition_counts: Mapping[str, int], number: int
) -> list[M]:
    topics = {topic for topic, count in partition_counts.items() if number < count}
    ranks = {
        member: (subscription.placement.priority, len(subscription.topics & topics))
        for member, subscription in members.items()
        if subscription.placement.accepts(number) and subscription.topics & topics
    }
    best = max(ranks.values(), default=None)
    return [member for member, rank in ranks.items() if rank == best]


def _move_one[M: Hashable](numbers: Mapping[M, set[int]], candidates: Mapping[int, Sequence[M]]) -> bool:
    """Moves one number to a candidate that has at least two fewer than its owner. Returns whether there was one."""
    by_load = sorted(numbers, key=lambda member: len(numbers[member]))
    for source in reversed(by_load):
        for target in by_load:
            if len(numbers[source]) - len(numbers[target]) < 2:
                break
            if movable := [number for number in numbers[source] if target in candidates[number]]:
                numbers[source].remove(max(movable))
                numbers[target].add(max(movable))
                return True
    return False
