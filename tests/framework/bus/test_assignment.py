"""The rule that assigns partition numbers to the members of a group, and how the embedded log moves them."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from sixfold.bus.assignment import Subscription, assign_numbers
from sixfold.bus.base import Placement
from sixfold.bus.embedded.group_coordinator import ActionKind, Group

PARTITIONS = {"a": [0, 1, 2, 3, 4], "b": [10, 11, 12], "c": [20, 21]}
"""Partition ids by topic. The last digit is the number."""
COUNTS = {topic: len(ids) for topic, ids in PARTITIONS.items()}
NUMBERS = st.frozensets(st.integers(0, 5), max_size=3)
SUBSCRIPTIONS = st.builds(
    Subscription,
    st.frozensets(st.sampled_from("abc"), min_size=1),
    st.builds(Placement, st.integers(0, 1), st.none() | NUMBERS, NUMBERS),
)


@given(count=st.integers(1, 6), owners=st.lists(st.integers(1, 9), min_size=1, max_size=12))
def test_equal_members_get_even_shares_and_no_more_numbers_move_than_necessary(count: int, owners: list[int]) -> None:
    """Owners above `count` have left the group."""
    members = dict.fromkeys(range(1, count + 1), Subscription(frozenset("t")))
    before = dict(enumerate(owners))
    after = assign_numbers(members, {"t": len(owners)}, before)
    share, extra = divmod(len(owners), count)
    fair = [share + 1] * extra + [share] * (count - extra)
    assert sorted((list(after.values()).count(member) for member in members), reverse=True) == fair
    counts_before = sorted((owners.count(member) for member in members), reverse=True)
    assert sum(after[number] == owner for number, owner in before.items()) == sum(map(min, counts_before, fair))


@given(
    members=st.dictionaries(st.integers(1, 6), SUBSCRIPTIONS),
    before=st.dictionaries(st.integers(0, 6), st.integers(1, 7)),
)
def test_a_number_goes_to_a_member_with_the_highest_priority_that_accepts_it_and_stays_there(
    members: dict[int, Subscription], before: dict[int, int]
) -> None:
    after = assign_numbers(members, COUNTS, before)
    for number in range(7):
        priorities = {
            member: placement.priority
            for member, (topics, placement) in members.items()
            if any(number < COUNTS[topic] for topic in topics)
            and number in (range(7) if placement.partitions is None else placement.partitions)
            and number not in placement.excluded
        }
        assert (number in after) == bool(priorities)
        assert not priorities or priorities[after[number]] == max(priorities.values())
    assert assign_numbers(members, COUNTS, after) == after


@given(steps=st.lists(st.tuples(st.integers(1, 5), st.none() | SUBSCRIPTIONS), max_size=30))
def test_a_number_never_has_two_owners_in_any_order_of_joins_leaves_and_releases(
    steps: list[tuple[int, Subscription | None]],
) -> None:
    """With a subscription, the member joins or leaves. Without one, it releases what was revoked."""
    group = Group()
    owned: dict[int, set[int]] = {}
    revoked: dict[int, set[int]] = {}
    for member, subscription in steps + [(member, None) for member in range(1, 6)] * 5:
        if subscription is None and member in owned:
            group.release(member, revoked[member])
            owned[member], revoked[member] = owned[member] - revoked[member], set()
        elif member in owned:
            del owned[member], revoked[member]
            group.leave(member)
        elif subscription is not None:
            owned[member] = set()
            revoked[member] = set()
            group.join(member, subscription)
        for kind, target, partitions, _ in group.rebalance(PARTITIONS):
            (revoked if kind is ActionKind.REVOKE else owned)[target].update(partitions)
        numbers = [number for ids in owned.values() for number in {partition % 10 for partition in ids}]
        assert len(numbers) == len(set(numbers))
    owners = {partition % 10: member for member, ids in owned.items() for partition in ids}
    assert assign_numbers(group.members, COUNTS, owners) == owners
    for member, ids in owned.items():
        readable = [partition for topic in group.members[member].topics for partition in PARTITIONS[topic]]
        assert ids == {partition for partition in readable if owners.get(partition % 10) == member}
