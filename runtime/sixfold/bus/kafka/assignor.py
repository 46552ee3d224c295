"""Assigns partitions in a consumer group on Kafka, by the rule of `bus/assignment.py`."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

import msgspec
from aiokafka.coordinator.protocol import ConsumerProtocolMemberAssignment, ConsumerProtocolMemberMetadata

from sixfold.bus.assignment import Subscription, assign_numbers
from sixfold.bus.base import ANY_PARTITION, Placement
from sixfold.bus.kafka import group_check


class _MemberData(msgspec.Struct, frozen=True):
    """The user data of a member's metadata."""

    placement: Placement = ANY_PARTITION
    rejections: int = 0
    """How many assignments the member has rejected. The brokers start a rebalance only if its metadata changes."""


class Assignor:
    """The partition assignor of one member, for aiokafka.

    Each assignment has the subscription for which it was computed as its user data, followed by the partition counts
    of its topics. With user data, the brokers also do not convert the group when a KIP-848 consumer tries to join it.
    """

    name = group_check.PROTOCOL
    version = 0

    def __init__(self, subscription: Subscription) -> None:
        self._subscription = subscription
        self._rejections = 0
        self._assigned_counts: Mapping[str, int] = {}
        self._rejected_counts: Mapping[str, int] = {}

    def metadata(self, topics: Iterable[str]) -> Any:
        """The data that this member sends to the group's leader."""
        data = _encode(_MemberData(self._subscription.placement, self._rejections))
        return ConsumerProtocolMemberMetadata(self.version, sorted(topics), data)

    def assign(self, cluster: Any, members: Mapping[str, Any]) -> dict[str, Any]:
        """Returns the partitions of each group member. aiokafka calls this in the member that leads the group.

        The members are sorted by name, so that static members get the same partitions each time.
        """
        member_data = {member: _parse_member_data(members[member]) for member in sorted(members)}
        subscriptions = {
            member: Subscription(frozenset(members[member].subscription), data.placement)
            for member, data in member_data.items()
        }
        topics = {topic for subscription in subscriptions.values() for topic in subscription.topics}
        counts = {topic: len(cluster.partitions_for_topic(topic) or ()) for topic in topics}
        owners = assign_numbers(subscriptions, counts, {})
        assignments = {}
        for member, subscription in subscriptions.items():
            numbers = sorted(number for number, owner in owners.items() if owner == member)
            partitions = [
                (topic, existing)
                for topic in sorted(subscription.topics)
                if (existing := [number for number in numbers if number < counts[topic]])
            ]
            own_counts = {topic: counts[topic] for topic in subscription.topics}
            user_data = _encode(subscription) + _encode(own_counts)
            assignments[member] = ConsumerProtocolMemberAssignment(self.version, partitions, user_data)
        return assignments

    def check_assignment(self, encoded: bytes) -> bool:
        """Returns whether an assignment was computed for this member's subscription. If not, join again.

        A static member gets the assignment of its predecessor without a rebalance, whatever it has asked for (Kafka
        4.3.1; findings/kafka-static-member-does-not-get-an-added-topic.sh).
        """
        user_data: bytes = ConsumerProtocolMemberAssignment.decode(encoded).user_data or b""
        is_current = user_data.startswith(_encode(self._subscription))
        self._rejections += not is_current
        return is_current

    def check_partition_counts(self, counts: Mapping[str, int]) -> bool:
        """Returns False, once for the same `counts`, if the assignment was computed for fewer partitions. Then join again.

        aiokafka leaves this to the group's leader, but a static member that replaces the leader is not told that it
        leads (KIP-814).
        """
        has_grown = any(count > self._assigned_counts.get(topic, 0) for topic, count in counts.items())
        if not has_grown or counts == self._rejected_counts:
            return True
        self._rejected_counts = counts
        self._rejections += 1
        return False

    def on_assignment(self, assignment: Any) -> None:
        """aiokafka calls this right after an assignment."""
        _, _, encoded_counts = (assignment.user_data or b"").partition(_encode(self._subscription))
        self._assigned_counts = msgspec.msgpack.decode(encoded_counts, type=dict[str, int]) if encoded_counts else {}


def _encode(value: object) -> bytes:
    return msgspec.msgpack.encode(value, order="deterministic")


def _parse_member_data(metadata: Any) -> _MemberData:
    return msgspec.msgpack.decode(metadata.user_data, type=_MemberData) if metadata.user_data else _MemberData()
