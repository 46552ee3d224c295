"""Lets a volume's writer read, change and announce the membership: the list of the volume's storage nodes.

`protocol/membership.py` has the protocol, and `protocol/tracker.py` the decisions. This module sends the events and
answers the requests.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import structlog

from sixfold import clock as clocks
from sixfold import publisher
from sixfold.bus.base import BusError
from sixfold_events.types.volume import VolumeMembersAnnounced, VolumeNodeAcknowledged, VolumeReplaceRequested
from sixfold_functions.volume import discovery, node_client, topics
from sixfold_functions.volume.protocol import tracker
from sixfold_functions.volume.protocol.membership import Membership, MembershipError, event_of, of_event
from sixfold_functions.volume.protocol.recovery import State
from sixfold_functions.volume.writer.state import WriterState


class MembershipManager:
    """The part of the writer that replaces storage nodes and tells all nodes who the volume's members are."""

    def __init__(self, writer: WriterState, advance: Callable[[], None]) -> None:
        """Creates the manager of a writer's membership (its set of storage nodes).

        The callback `advance` is called if a change of the membership increases the durable LSN.
        """
        self._writer = writer
        self._advance = advance
        self._notifier = tracker.MembershipNotifier()
        self._roster = discovery.MembershipView(writer.registry, writer.volume)
        self._read_from = 0
        self._due = asyncio.Event()
        self._awaited: tuple[str, float] = "", 0.0
        """A new node that has not sent an acknowledgement yet, and the time since when the writer waits for it."""
        self._log = structlog.get_logger().bind(volume=writer.volume)

    @property
    def _now(self) -> Membership:
        return self._writer.recovery.membership

    async def load(self) -> None:
        """Loads the last announced membership, and the newest epoch in the nodes' acknowledgements."""
        writer = self._writer
        self._roster, self._read_from = await discovery.load(writer.bus, writer.registry, writer.volume)
        hint = self._roster.membership
        await discovery.grow(writer.bus, writer.volume, hint)
        writer.recovery.membership = hint
        self._use(hint)
        for record in await topics.last_records(writer.bus, writer.topics.acks, 2 * len(hint.places)):
            event = topics.decoded(writer.registry, record)
            if isinstance(event, VolumeNodeAcknowledged):
                writer.recovery.newest_seen = max(writer.recovery.newest_seen, event.epoch)

    def _use(self, membership: Membership) -> None:
        """Uses `membership` in all parts of the writer from now on."""
        writer = self._writer
        writer.recovery.membership = membership
        writer.tracker.use(membership)
        writer.sender.use(membership)
        writer.reader.use(membership)
        writer.repairer.plan.keep(membership.members)

    # -- takeover --------------------------------------------------------------------------------------------------

    async def learn(self) -> bool:
        """Fetches the membership (the list of the volume's nodes) from a node that has reported a newer version of it.

        Returns True if a newer list was fetched. In that case, the caller must also start this writer's epoch on the
        nodes in the new list.
        """
        writer = self._writer
        for copy in writer.recovery.newer():
            try:
                told = (await writer.reader.ask(copy)).membership
            except (node_client.NodeUnavailableError, node_client.CorruptLogError, BusError):
                told = None
            if told is None:
                writer.recovery.reports.pop(copy, None)  # it will report again, or other nodes are enough
                continue
            membership = of_event(told)
            await discovery.grow(writer.bus, writer.volume, membership)
            if writer.recovery.learn(membership, writer.clock.monotonic()):
                self._log.info(
                    "newer membership found on a copy",
                    action="volume.members.learnt",
                    copy=copy,
                    version=membership.version,
                    members=membership.members,
                )
                self._use(membership)
                return True
        return False

    def adopt(self) -> None:
        """Gives the list of storage nodes this writer's epoch. If the list has ever changed, sends it to all nodes."""
        self._use(self._now.of_epoch(self._writer.recovery.epoch))
        if self._now.version:
            self._tell(tracker.nodes_to_notify(self._now))

    # -- changes---------------------------------------------------------------------------------------------------

    def on_other(self, ack: VolumeNodeAcknowledged) -> None:
        """Stores the acknowledgement of a non-member node, so that the node can be told if it was removed."""
        self._notifier.on_other(ack)

    def check(self, now: float) -> None:
        """Sends the current membership to nodes that do not have it. Call it regularly."""
        self._tell(self._notifier.due(self._writer.tracker, now))

    def _tell(self, copies: list[str]) -> None:
        if copies:
            self._writer.outlet.send(event_of(self._now, self._writer.volume), *copies)

    async def run(self) -> None:
        """Adds and removes the volume's storage nodes on request, until this task is cancelled.

        Call it after this writer has become the volume's active writer.
        """
        while True:
            await self._serve()
            await self._advance_change()
            await self._undo_stalled()
            if self._now.settled and self._now.change is None:
                await self._due.wait()
            else:
                await self._writer.changed.next()
            self._due.clear()

    async def _advance_change(self) -> None:
        """Publishes the automatic steps of a storage node's replacement when they are due.

        Once a write quorum has stored the new list of member nodes, that list is marked as settled, and the previous
        list no longer counts. Once the new node has caught up, the old node is removed.
        """
        while (following := tracker.following(self._writer.tracker)) is not None:
            if following.settled:
                self._take(following)
                await self._announce(following)
            else:
                await self._propose(following)

    async def _undo_stalled(self) -> None:
        """Undoes the replacement of a storage node if the new node does not start in time.

        Other nodes can then be replaced again.
        """
        writer, change = self._writer, self._now.change
        if change is None or not self._now.settled or change[1] in writer.tracker.copies:
            self._awaited = "", 0.0
            return
        now = writer.clock.monotonic()
        if self._awaited[0] != change[1]:
            self._awaited = change[1], now
        elif now - self._awaited[1] >= writer.settings.replacement_wait_s:
            self._log.warning(
                "replacement undone because the new copy did not start",
                action="volume.members.given_up",
                copy=change[0],
                replacement=change[1],
            )
            await self._propose(self._now.undone())

    async def _propose(self, membership: Membership, request_id: str = "") -> None:
        """Publishes the new list of storage nodes `membership` on the bus, and only then starts to use it.

        Because of this order, a later writer can find every node that has received records.
        """
        before = self._now
        await discovery.grow(self._writer.bus, self._writer.volume, membership)
        await self._announce(membership, request_id)
        if self._now is before and self._writer.recovery.state is State.ESTABLISHED:
            self._take(membership)

    def _take(self, membership: Membership) -> None:
        told = list(dict.fromkeys((*self._now.members, *tracker.nodes_to_notify(membership))))
        for copy, ack in self._writer.tracker.copies.items():
            if copy not in membership.members:
                self._notifier.on_other(ack)
        self._use(membership)
        self._log.info(
            "membership changed" if not membership.settled else "membership change settled",
            action="volume.members.changed",
            version=membership.version,
            sets=membership.sets,
            settled=membership.settled,
        )
        self._tell(told)
        if self._writer.tracker.advance():
            self._advance()

    # -- requests and announcements --------------------------------------------------------------------------------

    async def follow(self) -> None:
        """Reads requests to replace nodes, until cancelled. Call it once the writer has taken over."""
        place = discovery.partition(self._writer.volume)
        async with self._writer.bus.assign([place]) as consumer:
            await consumer.seek(place, self._read_from)
            async for records in topics.follow(consumer, self._writer.clock):
                for record in records:
                    self._roster.hear(record)
                self._due.set()

    async def _serve(self) -> None:
        for request in list(self._roster.requests.values()):
            if request.expires_at_ms and clocks.now_ms(self._writer.clock) > request.expires_at_ms:
                self._roster.requests.pop(request.request_id, None)
                continue
            try:
                membership = self._requested(request)
            except MembershipError as error:
                await self._announce(self._now, request.request_id, refusal=str(error))
                continue
            if membership is self._now:
                await self._announce(membership, request.request_id)
            else:
                await self._propose(membership, request.request_id)

    def _requested(self, request: VolumeReplaceRequested) -> Membership:
        """The membership that `request` asks for; the current one if the request was already carried out."""
        now = self._now
        old = now.change[0] if now.change is not None else None
        if not request.undo:
            return now if old == request.copy else now.replacing(request.copy, self._roster.places)
        if old != request.copy:
            raise MembershipError(
                f"{request.copy} is not being replaced, so there is nothing to undo; see the current state "
                "with: sixfold volume status"
            )
        return now.undone()

    async def _announce(self, membership: Membership, request_id: str = "", *, refusal: str = "") -> None:
        writer = self._writer
        self._roster.requests.pop(request_id, None)
        event = VolumeMembersAnnounced(
            volume=writer.volume,
            membership=event_of(membership, writer.volume),
            request_id=request_id,
            refusal=refusal,
        )
        record = publisher.record_of(
            event, source=writer.source, clock=writer.clock, partition=0, topic=writer.topics.membership
        )
        while True:
            try:
                await writer.bus.publish([record])
                return
            except BusError as error:
                self._log.warning(
                    "cannot publish the membership; retrying", action="volume.members.unannounced", error=str(error)
                )
                await writer.clock.sleep(topics.BUS_RETRY_S)
