"""Volumes that are broken on purpose: the checks are worth something as far as they find these out."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Sequence
from typing import Any
from unittest import mock

import msgspec
from tests.models.volume.backups import Backups
from tests.models.volume.gossip import Gossips
from tests.models.volume.lossy import LossyFile
from tests.models.volume.writer import Writer

from sixfold_events.types.volume import VolumeLogTruncated, VolumeNodeAcknowledged, VolumeRedoBatch
from sixfold_functions.volume.protocol import link, recovery
from sixfold_functions.volume.protocol.acceptor import Acceptor, Redo
from sixfold_functions.volume.protocol.gossip import GossipPlan
from sixfold_functions.volume.protocol.quorum import FOUR_OF_SIX, Quorum
from sixfold_functions.volume.protocol.replica import Replica
from sixfold_functions.volume.storage.node import StorageNode


@dataclasses.dataclass(frozen=True)
class Mutation:
    """What is different."""

    quorum: Quorum = FOUR_OF_SIX
    honest_disks: bool = True
    node: Callable[[StorageNode], None] = lambda node: None
    opening: Callable[[StorageNode], None] = lambda node: None
    writer: Callable[[Writer], None] = lambda writer: None
    gossips: Callable[[Gossips], None] = lambda gossips: None
    plan: Callable[[GossipPlan], None] = lambda plan: None
    replica: Callable[[Replica], None] = lambda replica: None
    backups: Callable[[Backups], None] = lambda backups: None


def _obeys_anyone(node: StorageNode) -> None:
    acceptor = node.acceptor
    apply = node.acceptor.apply

    def apply_in_any_epoch(event: Redo, location: Any) -> bool:
        return apply(msgspec.structs.replace(event, epoch=max(event.epoch, acceptor.epoch)), location)

    acceptor.apply = apply_in_any_epoch  # type: ignore[method-assign]


def _believes_anyone(writer: Writer) -> None:
    tracker = writer.tracker
    recovered = writer.recovery
    on_ack = tracker.on_ack
    recovery_on_ack = recovered.on_ack

    def as_ours(ack: VolumeNodeAcknowledged) -> VolumeNodeAcknowledged:
        if recovered.state is not recovery.RecoveryState.ESTABLISHED or ack.epoch < recovered.epoch:
            return ack
        return msgspec.structs.replace(ack, epoch=recovered.epoch, log_epoch=recovered.epoch)

    tracker.on_ack = lambda ack: on_ack(as_ours(ack))  # type: ignore[method-assign]
    recovered.on_ack = lambda ack, now: recovery_on_ack(as_ours(ack), now)  # type: ignore[method-assign]


def _fills_nothing(writer: Writer) -> None:
    writer.plan.poll_actions = lambda acks, now, busy=(): []  # type: ignore[method-assign]


def _takes_of_any_epoch(gossips: Gossips) -> None:
    gossips.to_events = lambda reply, batches, summary: [
        msgspec.structs.replace(batch, epoch=summary.epoch) for batch in batches
    ]


def _requests_of_any_epoch(plan: GossipPlan) -> None:
    plan.can_serve = lambda peer, summary: peer.complete_lsn > summary.reached_lsn  # type: ignore[method-assign]


def _believes_the_page_cache(node: StorageNode) -> None:
    node._log.rewrite_tail = lambda: None  # type: ignore[method-assign]


def _lets_go_of_what_is_read(node: StorageNode) -> None:
    needs = node.collector.retention_limits
    node.collector.retention_limits = lambda: needs()._replace(low_water_lsn=1 << 62, backup_lsn=1 << 62)


def _applies_before_durable(replica: Replica) -> None:
    on_redo = replica.on_redo

    def patched_on_redo(event: Redo) -> None:
        if isinstance(event, VolumeRedoBatch):
            event = msgspec.structs.replace(event, durable_lsn=event.first_lsn + len(event.payloads) - 1)
        on_redo(event)

    replica.on_redo = patched_on_redo  # type: ignore[method-assign]


def _believes_recoveries(replica: Replica) -> None:
    on_redo = replica.on_redo

    def patched_on_redo(event: Redo) -> None:
        on_redo(event)
        if isinstance(event, VolumeLogTruncated) and event.epoch == replica.epoch:
            replica.durable_lsn = max(replica.durable_lsn, event.durable_lsn)

    replica.on_redo = patched_on_redo  # type: ignore[method-assign]


def _takes_what_is_not_durable(backups: Backups) -> None:
    backups.up_to = lambda ack: ack.complete_lsn


def _jumps(writer: Writer) -> None:
    writer.planned = lambda membership: dataclasses.replace(membership, sets=membership.sets[-1:], previous=())


def _responds_before_the_sync(node: StorageNode) -> None:
    consume_frames = node.consume_frames

    def consume_without_sync(frames: Sequence[link.Frame]) -> bytes | None:
        with mock.patch.object(LossyFile, "fdatasync"):
            return consume_frames(frames)

    node.consume_frames = consume_without_sync  # type: ignore[method-assign, assignment]


def _responds_if(condition: Callable[[Acceptor[Any], VolumeRedoBatch], bool]) -> Callable[[StorageNode], None]:
    """A node also responds that it has a batch if `condition` holds."""

    def mutate(node: StorageNode) -> None:
        acceptor = node.acceptor
        consume_frames = node.consume_frames

        def consume_and_respond(frames: Sequence[link.Frame]) -> bytes | None:
            response = consume_frames(frames)
            batch = frames[-1].header
            if response is None and condition(acceptor, batch):
                consistent_lsn = max(batch.consistency_points, default=0)
                last_lsn = batch.backlink_lsn + len(batch.payloads)
                return link.encode_response(acceptor.incarnation, acceptor.epoch, last_lsn, consistent_lsn)
            return response

        node.consume_frames = consume_and_respond  # type: ignore[method-assign, assignment]

    return mutate


def _counts_responses_of_any_epoch(writer: Writer) -> None:
    tracker = writer.tracker
    on_response = writer.tracker.on_response

    def count(node: str, response: link.Response) -> bool:
        return on_response(node, msgspec.structs.replace(response, epoch=tracker.epoch))

    tracker.on_response = count  # type: ignore[method-assign]


def _counts_responses_of_joining_nodes(writer: Writer) -> None:
    tracker = writer.tracker
    on_response = writer.tracker.on_response
    router = writer.links.router

    def admit_by_response(node: str, response: link.Response) -> bool:
        if node in tracker.acks:
            tracker.acks[node] = msgspec.structs.replace(tracker.acks[node], joining=False)
        return on_response(node, response)

    tracker.on_response = admit_by_response  # type: ignore[method-assign]
    router.should_connect = lambda node: node in tracker.acks and node not in router.linked  # type: ignore[method-assign]


def _counts_responses_in_one_set(writer: Writer) -> None:
    tracker = writer.tracker
    on_response = writer.tracker.on_response

    def on_response_in_one_set(node: str, response: link.Response) -> bool:
        with mock.patch.object(tracker, "_sets", tracker.membership.quorum_sets[:1]):
            return on_response(node, response)

    tracker.on_response = on_response_in_one_set  # type: ignore[method-assign]


def _publishes_before_durable(writer: Writer) -> None:
    router = writer.links.router
    tick = writer.links.router.tick
    router.tick = lambda durable_lsn, durable_at_ms: tick(writer.sequencer.last_lsn, durable_at_ms)  # type: ignore[method-assign]


MUTATIONS = {
    "backup-before-durable": Mutation(backups=_takes_what_is_not_durable),
    "quorum-of-three": Mutation(quorum=Quorum(write=3)),
    "acknowledge-before-fsync": Mutation(honest_disks=False),
    "ignore-epochs": Mutation(node=_obeys_anyone, writer=_believes_anyone),
    "skip-gap-fill": Mutation(writer=_fills_nothing),
    "collect-above-low-water": Mutation(node=_lets_go_of_what_is_read),
    "believe-the-page-cache": Mutation(opening=_believes_the_page_cache),
    "gossip-ignores-epochs": Mutation(gossips=_takes_of_any_epoch, plan=_requests_of_any_epoch),
    "apply-beyond-durable": Mutation(replica=_applies_before_durable),
    "apply-what-a-recovery-keeps": Mutation(replica=_believes_recoveries),
    "replace-in-one-step": Mutation(writer=_jumps),
    "response-before-fsync": Mutation(node=_responds_before_the_sync),
    "response-beyond-a-gap": Mutation(node=_responds_if(lambda acceptor, batch: acceptor.epoch == batch.epoch)),
    "response-of-another-epoch": Mutation(
        node=_responds_if(lambda acceptor, batch: acceptor.epoch > batch.epoch), writer=_counts_responses_of_any_epoch
    ),
    "response-while-joining": Mutation(
        node=_responds_if(lambda acceptor, batch: acceptor.joining and acceptor.prefix.complete_lsn >= batch.first_lsn),
        writer=_counts_responses_of_joining_nodes,
    ),
    "response-ignores-joint-quorum": Mutation(writer=_counts_responses_in_one_set),
    "publish-before-durable": Mutation(writer=_publishes_before_durable),
}
