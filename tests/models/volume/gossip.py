"""Nodes that ask each other in a simulated world: requests and replies may be lost, and replies come late."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from typing import NamedTuple

from tests.models.volume.outcomes import ViolationError
from tests.models.volume.world import World

from sixfold_events.types.volume import VolumeReadReplied, VolumeRedoBatch
from sixfold_functions.volume.nodes import disk
from sixfold_functions.volume.protocol import gossip
from sixfold_functions.volume.protocol.acceptor import Redo
from sixfold_functions.volume.protocol.gossip import GossipPlan, GossipTiming, LogSummary, PeerRequest
from sixfold_functions.volume.storage import state_sync
from sixfold_functions.volume.storage.node import StorageNode

LARGE_GAP_RECORDS = 8
"""Records that a node asks of several peers at once: of the 40 that a writer may be ahead."""
TIMING = GossipTiming(delay_s=0.3, retry_s=0.3, retry_s_max=2.0, large_gap_records=LARGE_GAP_RECORDS)
LEVEL_S = 60
"""Virtual seconds within which nodes that are not level without a writer must get further: one may have a single peer
that can help it, as the others know of a recovery."""
PARTS = 12
"""Of what is asked of several peers at once, at most."""
REQUESTS_MAX = 6
"""In one step."""
LATE = 0.3
"""Chance that a reply is still on its way when the step is over."""


class _GossipSession(NamedTuple):
    node: StorageNode
    """The process that asks: a later one of the same node knows nothing of it."""
    plan: GossipPlan
    late: list[tuple[PeerRequest | None, VolumeReadReplied]]
    """With the question that is open until then; None for one of several."""


class Gossips:
    """Each running node's questions."""

    def __init__(self, world: World, *, on_plan: Callable[[GossipPlan], None]) -> None:
        self._world = world
        self._on_plan = on_plan
        self.to_events: Callable[[VolumeReadReplied, Iterable[VolumeRedoBatch], LogSummary], list[Redo]] = (
            gossip.convert_reply_to_events
        )
        self._sessions: dict[str, _GossipSession] = {}

    def _get_session(self, name: str) -> _GossipSession:
        node = self._world.nodes[name]
        session = self._sessions.get(name)
        if session is None or session.node is not node:
            peers = [member for member in node.acceptor.membership.members if member != name]
            session = self._sessions[name] = _GossipSession(
                node, GossipPlan(peers, rng=self._world.rng, timing=TIMING), []
            )
            self._on_plan(session.plan)
        return session

    def step(self, name: str, reachable: Collection[str]) -> bool:
        """The node asks whom it wants to; False if nobody."""
        session = self._get_session(name)
        session.plan.set_peers([member for member in session.node.acceptor.membership.members if member != name])
        late = list(session.late)
        session.late.clear()
        for request, reply in late:
            if self._world.nodes.get(name) is session.node:
                self._on_reply(session, request, reply)
        request_count = 0
        while request_count < REQUESTS_MAX and name in self._world.nodes and self._world.nodes[name] is session.node:
            due_request = session.plan.poll_request(self._summarize(session.node), self._world.clock.seconds)
            if due_request is None:
                break
            request_count += 1
            self._world.hits["request to another node"] += 1
            if session.plan.exceeds_writer_repair(due_request.records):
                self._fetch_parallel(session, due_request, reachable)
                continue
            response = self._send(due_request, reachable)
            if response is not None and self._world.rng.random() < LATE and self._world.unreliable:
                session.late.append((due_request, response))
                break
            self._on_reply(session, due_request, response)
        if name in self._world.nodes:
            sync_state(self._world, name, reachable)
        return request_count > 0

    def _fetch_parallel(self, session: _GossipSession, request: PeerRequest, reachable: Collection[str]) -> None:
        """Parts of it of any peers, whose replies come in any order, and some of them late."""
        rng = self._world.rng
        status = None
        peers = [member for member in session.node.acceptor.membership.members if member != session.node.acceptor.node]
        least = request.records // PARTS  # each reply costs much, however many records are in it
        parts = list(range(request.first_lsn, request.first_lsn + request.records, rng.randint(3, 8) + least))
        rng.shuffle(parts)
        for first_lsn in parts:
            response = self._send(PeerRequest(rng.choice(peers), first_lsn, rng.randint(3, 8) + least), reachable)
            if response is None or session.node is not self._world.nodes.get(session.node.acceptor.node):
                continue
            if rng.random() < LATE and self._world.unreliable:
                session.late.append((None, response))
                continue
            self._world.hits["much asked of several nodes"] += 1
            self._apply_reply(session, response)
            status = response.status
            request = request._replace(peer=response.node)
        session.plan.on_reply(request, status, self._summarize(session.node))

    @staticmethod
    def _summarize(node: StorageNode) -> LogSummary:
        return gossip.summarize(node.acceptor, node.position)

    def _send(self, request: PeerRequest, reachable: Collection[str]) -> VolumeReadReplied | None:
        world = self._world
        if (
            request.peer not in world.nodes
            or request.peer not in reachable
            or world.rng.random() < 2 * world.unreliable
        ):
            return None
        return world.request_retained(request.peer, request.first_lsn, request.records)

    def _on_reply(self, session: _GossipSession, request: PeerRequest | None, reply: VolumeReadReplied | None) -> None:
        if reply is not None and not self._apply_reply(session, reply):
            return
        if request is not None:
            session.plan.on_reply(request, reply.status if reply is not None else None, self._summarize(session.node))

    def _apply_reply(self, session: _GossipSession, reply: VolumeReadReplied) -> bool:
        """Let the node take a reply. False where its disk fails."""
        world = self._world
        node = session.node
        try:
            ack = node.apply_from_peer(self.to_events(reply, node.decode_batches(reply), self._summarize(node)))
        except disk.LogError as error:
            world.broken(node.acceptor.node, error)
            return False
        if ack is not None:
            world.hits["filled by another node"] += 1
            world.on_stored(node)
            world.acks.append(ack)
        return True

    def converge(self) -> None:
        """Nodes that restart get level by themselves, unless a recovery is under way: then nothing may be filled.

        Raises ViolationError.
        """
        world = self._world
        for node in sorted(world.nodes):
            world.kill(node)
        for node_disk in world.disks.values():
            node_disk.heal()
        ends: set[tuple[int, int]] = set()
        reached = 0
        until = world.clock.seconds + LEVEL_S
        while world.clock.seconds < until:
            world.start_all()
            world.deliver_all()
            for node in world.names:
                if node in world.nodes:
                    self.step(node, world.names)
            world.clock.seconds += 1.0
            members = self._members()
            if any(node not in world.nodes for node in members):
                continue  # damage was found
            acceptors = [world.nodes[node].acceptor for node in members]
            newest = max(acceptor.epoch for acceptor in acceptors)
            if all(acceptor.log_epoch < newest for acceptor in acceptors):
                return
            if (together := sum(acceptor.prefix.complete_lsn for acceptor in acceptors)) > reached:
                reached = together
                until = world.clock.seconds + LEVEL_S
            ends = {(acceptor.log_epoch, acceptor.prefix.complete_lsn) for acceptor in acceptors}
            if len(ends) == 1:
                world.hits["level without a writer"] += 1
                return
        raise ViolationError("I8", f"the nodes end at {sorted(ends)}")

    def _members(self) -> list[str]:
        """Nodes of the newest membership that a node has stored, but those that know an older one: they ask the wrong ones.

        One that was replaced may be the only one yet that was told that this is committed. It has ended by then.
        """
        world = self._world
        newest = max((node.acceptor.membership for node in world.nodes.values()), key=lambda membership: membership.key)
        away = {node for node in newest.members if node not in world.nodes and node in world.burnt | world.removed}
        outdated = {name for name, node in world.nodes.items() if node.acceptor.membership.members != newest.members}
        return [node for node in newest.members if node not in away | outdated]


def sync_state(world: World, name: str, reachable: Collection[str]) -> None:
    """The node looks whether it must reset its log, and does so: what the service does."""
    node = world.nodes[name]
    summary = gossip.summarize(node.acceptor, node.position)
    if not (summary.has_gap or node.acceptor.joining):
        return
    peers = [
        peer for peer in node.acceptor.membership.members if peer != name and peer in reachable and peer in world.nodes
    ]
    for peer in gossip.find_reset_sources(summary, [world.request(peer) for peer in peers]):
        if world.rng.random() < 2 * world.unreliable:
            continue
        try:
            ack = state_sync.skip_to_peer_start(node, world.request(peer, summary.reached_lsn + 1, 1))
        except disk.LogError as error:
            world.broken(name, error)
            return
        if ack is not None:
            world.hits[
                "log started where others do" if node.compacted_lsn > summary.reached_lsn else "own log went on"
            ] += 1
            world.on_stored(node)
            world.acks.append(ack)
            return


def sync_all(world: World) -> None:
    """Each node that runs, and reaches all others."""
    for name in sorted(world.nodes):
        if name in world.nodes:
            sync_state(world, name, world.names)
