"""Lets a volume's writer read, change and announce the membership: the list of the volume's storage nodes.

`protocol/membership.py` has the protocol, and `protocol/reconfiguration.py` the decisions. This module sends the events
and replies to the requests.
"""

from __future__ import annotations

import asyncio

import structlog

from sixfold import publisher
from sixfold.bus import own_events
from sixfold.bus.base import Bus, BusError
from sixfold.machine import clock as clocks
from sixfold_events.records.type_registry import TypeRegistry
from sixfold_events.types.volume import VolumeMembersAnnounced, VolumeNodeAcknowledged, VolumeReplaceRequested
from sixfold_functions.volume import topics
from sixfold_functions.volume.nodes import discovery, node_client
from sixfold_functions.volume.protocol import placement, reconfiguration
from sixfold_functions.volume.protocol.membership import Membership, MembershipError, from_event, to_event
from sixfold_functions.volume.protocol.reconfiguration import MembershipNotifier
from sixfold_functions.volume.protocol.recovery import Recovery, RecoveryState
from sixfold_functions.volume.protocol.tracker import QuorumTracker
from sixfold_functions.volume.writer.appender import Appender
from sixfold_functions.volume.writer.change_signal import ChangeSignal
from sixfold_functions.volume.writer.redo_sender import RedoSender


class MembershipManager:
    """The part of the writer that replaces storage nodes and tells all nodes who the volume's members are."""

    def __init__(
        self,
        bus: Bus,
        *,
        registry: TypeRegistry,
        volume: str,
        source: str,
        clock: clocks.Clock,
        recovery: Recovery,
        tracker: QuorumTracker,
        redo: RedoSender,
        client: node_client.NodeClient,
        appender: Appender,
        notifier: MembershipNotifier,
        changed: ChangeSignal,
        replacement_wait_s: float,
    ) -> None:
        self._topics = placement.topics(volume)
        self._bus = bus
        self._registry = registry
        self._volume = volume
        self._source = source
        self._clock = clock
        self._recovery = recovery
        self._tracker = tracker
        self._redo = redo
        self._client = client
        self._changed = changed
        self._replacement_wait_s = replacement_wait_s
        self._appender = appender
        self._notifier = notifier
        self._view = discovery.MembershipView(self._registry, self._volume)
        self._read_from = 0
        self._due = asyncio.Event()
        self._awaited: tuple[str, float] = "", 0.0
        """A new node that has not sent an acknowledgement yet, and the time since when the writer waits for it."""
        self._log = structlog.get_logger().bind(volume=self._volume)

    @property
    def _current(self) -> Membership:
        return self._recovery.membership

    def _set_membership(self, membership: Membership) -> None:
        self._appender.set_membership(membership)
        self._client.set_membership(membership)

    async def load(self) -> None:
        """Loads the last announced membership, and the newest epoch in the nodes' acknowledgements."""
        self._view, self._read_from = await discovery.load(self._bus, self._registry, self._volume)
        hint = self._view.membership
        await discovery.add_partitions(self._bus, self._volume, hint)
        self._set_membership(hint)
        for record in await topics.read_last_records(self._bus, self._topics.acks, 2 * len(hint.placements)):
            event = own_events.try_decode(self._registry, record)
            if isinstance(event, VolumeNodeAcknowledged):
                self._recovery.newest_seen = max(self._recovery.newest_seen, event.epoch)

    # -- takeover --------------------------------------------------------------------------------------------------

    async def fetch_newer(self) -> bool:
        """Fetches the membership (the list of the volume's nodes) from a node that has reported a newer version of it.

        Returns True if a newer list was fetched. In that case, the caller must also start this writer's epoch on the
        nodes in the new list.
        """
        for node in self._recovery.list_nodes_with_newer_membership():
            try:
                event = (await self._client.request(node)).membership
            except node_client.NodeUnavailableError, node_client.CorruptLogError, BusError:
                event = None
            if event is None:
                self._recovery.reports.pop(node, None)  # it will report again, or other nodes are enough
                continue
            membership = from_event(event)
            await discovery.add_partitions(self._bus, self._volume, membership)
            if self._recovery.update_membership(membership, self._clock.monotonic()):
                self._log.info(
                    "newer membership found on a node",
                    action="volume.members.updated",
                    node=node,
                    version=membership.version,
                    members=membership.members,
                )
                self._set_membership(membership)
                return True
        return False

    def adopt(self) -> None:
        """Gives the list of storage nodes this writer's epoch. If the list has ever changed, sends it to all nodes."""
        self._set_membership(self._current.with_epoch(self._recovery.epoch))
        if self._current.version:
            self._notify(reconfiguration.list_nodes_to_notify(self._current))

    # -- changes---------------------------------------------------------------------------------------------------

    def check(self, now: float) -> None:
        """Sends the current membership to nodes that do not have it. Call it regularly."""
        self._notify(self._notifier.poll_due_nodes(self._tracker, now))

    def _notify(self, nodes: list[str]) -> None:
        if nodes:
            self._redo.send(to_event(self._current, self._volume), *nodes)

    async def run(self) -> None:
        """Adds and removes the volume's storage nodes on request, until this task is cancelled.

        Call it after this writer has become the volume's active writer.
        """
        while True:
            await self._serve()
            await self._advance_change()
            await self._undo_stalled()
            if self._current.is_committed and self._current.change is None:
                await self._due.wait()
            else:
                await self._changed.next()
            self._due.clear()

    async def _advance_change(self) -> None:
        """Publishes the automatic steps of a storage node's replacement when they are due.

        Once a write quorum has stored the new list of member nodes, that list is marked as committed, and the previous
        list no longer counts. Once the new node has caught up, the old node is removed.
        """
        while (successor := reconfiguration.plan_next_membership(self._tracker)) is not None:
            if successor.is_committed:
                self._activate(successor)
                await self._announce(successor)
            else:
                await self._propose(successor)

    async def _undo_stalled(self) -> None:
        """Undoes the replacement of a storage node if the new node does not start in time.

        Other nodes can then be replaced again.
        """
        change = self._current.change
        if change is None or not self._current.is_committed or change[1] in self._tracker.acks:
            self._awaited = "", 0.0
            return
        now = self._clock.monotonic()
        if self._awaited[0] != change[1]:
            self._awaited = change[1], now
        elif now - self._awaited[1] >= self._replacement_wait_s:
            self._log.warning(
                "replacement undone because the new node did not start",
                action="volume.members.aborted",
                node=change[0],
                replacement=change[1],
            )
            await self._propose(self._current.undo_replacement())

    async def _propose(self, membership: Membership, request_id: str = "") -> None:
        """Publishes the new list of storage nodes `membership` on the bus, and only then starts to use it.

        Because of this order, a later writer can find every node that has received records.
        """
        before = self._current
        await discovery.add_partitions(self._bus, self._volume, membership)
        await self._announce(membership, request_id)
        if self._current is before and self._recovery.state is RecoveryState.ESTABLISHED:
            self._activate(membership)

    def _activate(self, membership: Membership) -> None:
        recipients = list(dict.fromkeys((*self._current.members, *reconfiguration.list_nodes_to_notify(membership))))
        for node, ack in self._tracker.acks.items():
            if node not in membership.members:
                self._notifier.on_non_member_ack(ack)
        self._set_membership(membership)
        self._log.info(
            "membership changed" if not membership.is_committed else "membership change committed",
            action="volume.members.changed",
            version=membership.version,
            sets=membership.sets,
            committed=membership.is_committed,
        )
        self._notify(recipients)
        if self._tracker.advance():
            self._appender.complete_appends()

    # -- requests and announcements --------------------------------------------------------------------------------

    async def follow(self) -> None:
        """Reads requests to replace nodes, until cancelled. Call it once the writer has taken over."""
        topic_partition = discovery.get_partition(self._volume)
        async with self._bus.assign([topic_partition]) as consumer:
            await consumer.seek(topic_partition, self._read_from)
            async for records in topics.follow(consumer, self._clock):
                for record in records:
                    self._view.on_record(record)
                self._due.set()

    async def _serve(self) -> None:
        for request in list(self._view.requests.values()):
            if request.expires_at_ms and clocks.now_ms(self._clock) > request.expires_at_ms:
                self._view.requests.pop(request.request_id, None)
                continue
            try:
                membership = self._resolve_request(request)
            except MembershipError as error:
                await self._announce(self._current, request.request_id, rejection=str(error))
                continue
            if membership is self._current:
                await self._announce(membership, request.request_id)
            else:
                await self._propose(membership, request.request_id)

    def _resolve_request(self, request: VolumeReplaceRequested) -> Membership:
        """The membership that `request` asks for; the current one if the request was already carried out."""
        current = self._current
        old = current.change[0] if current.change is not None else None
        if not request.undo:
            return current if old == request.node else current.start_replacement(request.node, self._view.placements)
        if old != request.node:
            raise MembershipError(
                f"{request.node} is not being replaced, so there is nothing to undo; see the current state "
                "with: sixfold volume status"
            )
        return current.undo_replacement()

    async def _announce(self, membership: Membership, request_id: str = "", *, rejection: str = "") -> None:
        self._view.requests.pop(request_id, None)
        event = VolumeMembersAnnounced(
            volume=self._volume,
            membership=to_event(membership, self._volume),
            request_id=request_id,
            rejection=rejection,
        )
        record = publisher.create_record(
            event, source=self._source, clock=self._clock, partition=0, topic=self._topics.membership
        )
        while True:
            try:
                await self._bus.publish([record])
                return
            except BusError as error:
                self._log.warning(
                    "cannot publish the membership; retrying", action="volume.members.unannounced", error=str(error)
                )
                await self._clock.sleep(topics.BUS_RETRY_S)
