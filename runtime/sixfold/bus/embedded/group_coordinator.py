"""Consumer groups of the embedded bus: assigns partitions to members and rebalances.

This code runs in the one process that owns the embedded log.
"""

from __future__ import annotations

import asyncio
import enum
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import NamedTuple

import apsw

from sixfold.bus import validation
from sixfold.bus.assignment import Subscription, assign_numbers, select_inputs
from sixfold.bus.base import EARLIEST, LATEST, GroupConflictError
from sixfold.bus.embedded import protocol
from sixfold.bus.embedded.metadata import GroupOffsets, TopicCatalog
from sixfold.bus.embedded.protocol import Session
from sixfold.bus.embedded.storage import Store

# Ownership of a group's partitions, and how they move between members. Free of I/O.
# Each partition has these states. The methods return the actions to send to members.
#     FREE     --granted-->   OWNED      the new owner is told, and reads from the committed offset
#     OWNED    --moved-->     REVOKING   the owner is asked to finish; it still owns the partition
#     REVOKING --released-->  FREE       the listener returned
#     REVOKING --expired-->   FREE       the deadline passed; the owner is told that it lost the partition
#     OWNED    --left-->      FREE       the member closed or died (also from REVOKING)


class ActionKind(enum.Enum):
    """The kind of instruction that a group member gets: take partitions, release them, or treat them as lost."""

    GRANT = "grant"
    REVOKE = "revoke"
    LOSE = "lose"


class RebalanceAction(NamedTuple):
    """An instruction for a group member: it gets `partitions`, must release them, or has lost them."""

    kind: ActionKind
    member: int
    partitions: tuple[int, ...]
    serial: int = 0
    """Number of a REVOKE. It is passed to `expire`, so that an old deadline does not end a later revocation."""


class Group:
    """The members of one consumer group, and which member owns which partition. Member numbers are never reused."""

    def __init__(self) -> None:
        self.members: dict[int, Subscription] = {}
        self._owner: dict[int, int] = {}
        self._revoking: dict[int, int] = {}
        self._serial = 0

    def owns(self, member: int, partition: int) -> bool:
        """Whether `member` owns the partition. During a revocation, it still does."""
        return self._owner.get(partition) == member

    def get_owned_partitions(self, member: int) -> list[int]:
        """Returns the ids of the partitions that the group member `member` owns."""
        return [partition for partition, owner in self._owner.items() if owner == member]

    def join(self, member: int, subscription: Subscription, claims: Iterable[int] = ()) -> list[int]:
        """Adds a member to the consumer group. Returns the partitions of `claims` that it may keep.

        `claims` are the partitions that the member had before another process became the broker. It keeps those that no
        other member owns.
        """
        self.members[member] = subscription
        retained = [partition for partition in claims if partition not in self._owner]
        self._owner.update(dict.fromkeys(retained, member))
        return retained

    def replace(self, old: int, new: int, subscription: Subscription) -> list[int]:
        """Replaces the group member `old` with `new`: the same consumer, which has reconnected under its fixed name.

        Returns the partitions that `old` had. They are free now, and the caller assigns them to `new`.
        """
        inherited = self.get_owned_partitions(old)
        self.leave(old)
        self.members[new] = subscription
        return inherited

    def leave(self, member: int) -> None:
        """Removes a member that closed or died. Its partitions become free at once."""
        self.members.pop(member, None)
        self.release(member, self.get_owned_partitions(member))

    def release(self, member: int, partitions: Iterable[int]) -> list[int]:
        """Releases partitions of a member. Returns those that it really owned."""
        released = [partition for partition in partitions if self.owns(member, partition)]
        for partition in released:
            del self._owner[partition]
            self._revoking.pop(partition, None)
        return released

    def expire(self, revoke: RebalanceAction) -> list[RebalanceAction]:
        """Takes partitions away from a group member that has not released them in time.

        `revoke` is the earlier request to release them, whose deadline has passed.
        """
        revoking = [partition for partition in revoke.partitions if self._revoking.get(partition) == revoke.serial]
        expired = self.release(revoke.member, revoking)  # a group that was empty meanwhile uses its serials again
        return [RebalanceAction(ActionKind.LOSE, revoke.member, tuple(expired))] if expired else []

    def rebalance(
        self,
        partitions: Mapping[str, Sequence[int]],
        prefer: Mapping[int, int] | None = None,
        *,
        can_assign: bool = True,
    ) -> list[RebalanceAction]:
        """Takes one step toward a balanced assignment of partitions. Returns the instructions to send to members.

        `partitions` has the partition ids by topic. `prefer` has the preferred member of free partitions. With
        `can_assign=False`, nothing is assigned or moved; members only lose the partitions that no longer exist.
        """
        existing = {partition for ids in partitions.values() for partition in ids}
        lost: dict[int, list[int]] = {}
        for partition, owner in list(self._owner.items()):
            if partition not in existing:
                lost.setdefault(owner, []).append(partition)
                self.release(owner, [partition])
        actions = [RebalanceAction(ActionKind.LOSE, member, tuple(ids)) for member, ids in lost.items()]
        if not can_assign:
            return actions
        numbers = {partition: number for ids in partitions.values() for number, partition in enumerate(ids)}
        target = self._assign(partitions, numbers, {**(prefer or {}), **self._owner})
        self._serial += 1
        revokes: dict[int, list[int]] = {}
        blocked = set()  # a number has one owner, so it moves only after all its partitions were released
        for partition, owner in self._owner.items():
            if target.get(partition) != owner:
                blocked.add(numbers[partition])
                if partition not in self._revoking:
                    self._revoking[partition] = self._serial
                    revokes.setdefault(owner, []).append(partition)
        grants: dict[int, list[int]] = {}
        for partition, member in target.items():
            if partition not in self._owner and numbers[partition] not in blocked:
                self._owner[partition] = member
                grants.setdefault(member, []).append(partition)
        actions += [
            RebalanceAction(ActionKind.REVOKE, member, tuple(sorted(ids)), self._serial)
            for member, ids in revokes.items()
        ]
        actions += [RebalanceAction(ActionKind.GRANT, member, tuple(sorted(ids))) for member, ids in grants.items()]
        return actions

    def _assign(
        self, partitions: Mapping[str, Sequence[int]], numbers: Mapping[int, int], owners: Mapping[int, int]
    ) -> dict[int, int]:
        """Returns the member that should own each partition. `numbers` and `owners` are by partition id, too."""
        members = assign_numbers(
            self.members,
            {topic: len(ids) for topic, ids in partitions.items()},
            {numbers[partition]: owner for partition, owner in owners.items() if partition in numbers},
        )
        return {
            partition: members[number]
            for topic, ids in partitions.items()
            for number, partition in enumerate(ids)
            if number in members and topic in self.members[members[number]].topics
        }


STATIC_SESSION_TIMEOUT_S = 10.0
"""How long a static member keeps its partitions after its process died: Kafka's old default session timeout."""


class _Member(NamedTuple):
    session: Session
    join: protocol.Join
    number: int
    rejected: set[int]
    """Claims that the member could not keep, until it confirms this. It may get the same partitions again at once, and
    commits that are still on their way must not count for the new assignment."""


class Coordinator:
    """Manages all consumer groups of the embedded bus: tracks their members and assigns partitions to them.

    Only the broker thread uses it.
    """

    def __init__(
        self,
        store: Store,
        group_offsets: GroupOffsets,
        catalog: TopicCatalog,
        loop: asyncio.AbstractEventLoop,
        *,
        grace_s: float,
        flush_writes: Callable[[], None],
        on_disk_error: Callable[[Exception], None],
    ) -> None:
        """Creates the coordinator, which assigns no new partitions during the first `grace_s` seconds.

        In this time, members can reconnect after the previous broker process died, and keep the partitions that they
        had. `flush_writes` must store the waiting writes; it is called before a deadline takes partitions away.
        `on_disk_error` is called if scheduled work failed.
        """
        self._store = store
        self._group_offsets = group_offsets
        self._catalog = catalog
        self._loop = loop
        self._flush_writes = flush_writes
        self._on_disk_error = on_disk_error
        self._groups: dict[str, Group] = {}
        self._members: dict[int, _Member] = {}
        self._by_consumer: dict[tuple[int, int], _Member] = {}
        self._disconnected: set[int] = set()
        """Static members whose connection closed. Their partitions are reserved for them."""
        self._next_number = 1
        self._in_grace_period = grace_s > 0
        if self._in_grace_period:
            loop.call_later(grace_s, self._end_grace)

    @property
    def has_members(self) -> bool:
        """Whether any group has members."""
        return bool(self._members)

    def list_members(self, group: str) -> list[str] | None:
        """Describes the members of `group`. Returns None while those of the previous broker may still reconnect."""
        if self._in_grace_period:
            return None
        return [
            f"{member.join.member or 'a worker'} in process {member.session.process}"
            for member in self._members.values()
            if member.join.group == group
        ]

    def _end_grace(self) -> None:
        self._in_grace_period = False
        self._rebalance_due(list(self._groups))

    def _rebalance_due(self, groups: Iterable[str]) -> None:
        try:
            self.rebalance(groups)
        except apsw.Error as error:
            self._on_disk_error(error)

    def owns(self, session: Session, consumer: int, partition: int) -> bool:
        """Whether the consumer is a member that owns the partition."""
        member = self._by_consumer.get((session.number, consumer))
        if member is None or partition in member.rejected:
            return False
        return self._groups[member.join.group].owns(member.number, partition)

    def join(self, session: Session, join: protocol.Join) -> None:
        """Adds a consumer to its group, and rebalances the group. Raises UnknownTopicError and GroupConflictError.

        Consumers also join again in this way after another process has become the broker.
        """
        missing = [topic for topic in join.topics if topic not in self._catalog.topics]
        if missing and not join.claims:
            raise validation.unknown_topic_error(missing[0])
        if not join.claims and (error := self._find_conflict(join)):
            raise error
        group = self._groups.setdefault(join.group, Group())
        member = _Member(session, join, self._next_number, set(join.claims))
        self._next_number += 1
        subscription = Subscription(frozenset(join.topics), join.placement)
        prefer: dict[int, int] = {}
        previous_member = self._find_static_member(join)
        if previous_member is not None:
            prefer = dict.fromkeys(group.replace(previous_member.number, member.number, subscription), member.number)
            self._forget(previous_member)
            if previous_member.number not in self._disconnected:
                previous_member.session.push(
                    protocol.Lost(consumer=previous_member.join.consumer, partitions=list(prefer))
                )
            self._disconnected.discard(previous_member.number)
        claims = [partition for partition in join.claims if self._is_current(join, partition)]
        retained = group.join(member.number, subscription, claims)
        member.rejected.difference_update(retained)
        self._members[member.number] = self._by_consumer[session.number, join.consumer] = member
        session.push(protocol.Joined(consumer=join.consumer, assigned=retained))
        self.rebalance([join.group], prefer)

    def _find_conflict(self, join: protocol.Join) -> GroupConflictError | None:
        """Returns an error if the group has a member without a common input topic. Both would get too few partitions."""
        topics = select_inputs(join.group, join.topics)
        predecessor = self._find_static_member(join)
        for member in self._members.values():
            other = member.join
            is_release = 0 < other.placement.priority != join.placement.priority > 0
            if other.group != join.group or member is predecessor or member.number in self._disconnected or is_release:
                continue
            other_topics = select_inputs(join.group, other.topics)
            if topics and other_topics and topics.isdisjoint(other_topics):
                return GroupConflictError(
                    f"expected the members of the group {join.group!r} to read {', '.join(sorted(topics))}, found one "
                    f"that reads {', '.join(sorted(other_topics))}. Give one of the two functions another name=. If "
                    "that is an older version of this function, stop it first"
                )
        return None

    def _is_current(self, join: protocol.Join, partition: int) -> bool:
        """Whether nobody else has committed for a claimed partition since the member got it."""
        last = self._group_offsets.get_last_commit(join.group, partition)
        return last == join.claims[partition] or (last is not None and last[1] == join.producer)

    def _find_static_member(self, join: protocol.Join) -> _Member | None:
        if join.member is None:
            return None
        matches = (
            member
            for member in self._members.values()
            if (member.join.group, member.join.member) == (join.group, join.member)
        )
        return next(matches, None)

    def leave(self, session: Session, consumer: int) -> None:
        """Removes a consumer that closed."""
        member = self._by_consumer.get((session.number, consumer))
        if member is not None:
            self._remove([member])

    def drop(self, session: Session) -> None:
        """Removes the group members of a closed connection.

        A member with a stable name keeps its partitions for `STATIC_SESSION_TIMEOUT_S` seconds, so that it can
        reconnect.
        """
        members = [member for member in self._members.values() if member.session is session]
        for member in members:
            if member.join.member is not None and member.number not in self._disconnected:
                self._disconnected.add(member.number)
                self._loop.call_later(STATIC_SESSION_TIMEOUT_S, self._expire_static_member, member.number)
        self._remove([member for member in members if member.join.member is None])

    def _expire_static_member(self, member_number: int) -> None:
        """Removes the disconnected member `member_number` from its consumer group, unless it has reconnected in time.

        Until now, its partitions were reserved for it.
        """
        if member_number not in self._disconnected:
            return
        self._disconnected.discard(member_number)
        member = self._members.get(member_number)
        if member is not None:
            self._groups[member.join.group].leave(member_number)
            self._forget(member)
            self._rebalance_due([member.join.group])

    def _remove(self, members: Sequence[_Member]) -> None:
        for member in members:
            self._groups[member.join.group].leave(member.number)
            self._forget(member)
        self.rebalance({member.join.group for member in members})

    def _forget(self, member: _Member) -> None:
        del self._members[member.number]
        self._by_consumer.pop((member.session.number, member.join.consumer), None)

    def on_revoked(self, session: Session, message: protocol.Revoked) -> None:
        """Frees the revoked partitions that a member has finished with, and assigns them to other members."""
        member = self._by_consumer.get((session.number, message.consumer))
        if member is not None:
            self._groups[member.join.group].release(member.number, set(message.partitions) - member.rejected)
            member.rejected.difference_update(message.partitions)
            self.rebalance([member.join.group])

    def rebalance(self, groups: Iterable[str] | None = None, prefer: Mapping[int, int] | None = None) -> None:
        """Rebalances `groups`, by default all of them, for example after topics were created or deleted."""
        for name in list(self._groups) if groups is None else groups:
            group = self._groups[name]
            if not group.members:
                del self._groups[name]
                continue
            subscribed_topics = {topic for subscription in group.members.values() for topic in subscription.topics}
            topics = self._catalog.topics
            partitions = {topic: topics[topic].partitions for topic in sorted(subscribed_topics) if topic in topics}
            for action in group.rebalance(partitions, prefer, can_assign=not self._in_grace_period):
                self._apply_action(name, action)

    def _apply_action(self, name: str, action: RebalanceAction) -> None:
        member = self._members[action.member]
        consumer = member.join.consumer
        partitions = list(action.partitions)
        if action.member in self._disconnected:  # not connected: the partition is freed at the deadline
            if action.kind is ActionKind.REVOKE:
                self._loop.call_later(member.join.revoke_timeout_s, self._expire, name, action)
            return
        if action.kind is ActionKind.GRANT:
            grants = [self._build_grant(member.join, partition) for partition in partitions]
            member.session.push(protocol.Assigned(consumer=consumer, grants=grants))
        elif action.kind is ActionKind.REVOKE:
            member.session.push(protocol.Revoke(consumer=consumer, partitions=partitions))
            self._loop.call_later(member.join.revoke_timeout_s, self._expire, name, action)
        else:
            member.session.push(protocol.Lost(consumer=consumer, partitions=partitions))

    def _expire(self, name: str, revoke: RebalanceAction) -> None:
        self._flush_writes()  # the next owner must start after the commits that were accepted
        group = self._groups.get(name)
        actions = group.expire(revoke) if group is not None else []
        for action in actions:
            self._apply_action(name, action)
        if actions:
            self._rebalance_due([name])

    def _build_grant(self, join: protocol.Join, partition: int) -> protocol.Grant:
        log = self._store.logs[partition]
        committed = self._group_offsets.get_last_commit(join.group, partition)
        if committed is not None:
            offset = committed[0] if committed[0] <= log.end else log.start
        elif join.start == EARLIEST.at or log.topic in join.from_beginning:
            offset = log.start
        elif join.start == LATEST.at:
            offset = log.end
        else:
            offset = self._store.offset_at(partition, join.start_timestamp_ms)
        return protocol.Grant(partition, log.topic, log.number, offset, committed)
