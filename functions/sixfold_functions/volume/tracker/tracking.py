"""Computes a volume's status from the nodes' acknowledgements, for the function `volume.tracker`."""

from __future__ import annotations

import msgspec

from sixfold_events.types.volume import (
    NodeStatus,
    VolumeMembersAnnounced,
    VolumeMembershipChanged,
    VolumeNodeAcknowledged,
    VolumeStatusChanged,
)
from sixfold_functions.volume.protocol.membership import INITIAL, from_event
from sixfold_functions.volume.protocol.tracker import QuorumTracker

EMIT_EVERY_MS = 100
"""Minimum interval of status events. After the last append, the acknowledgements of an idle writer's batch trigger one
more event, so the last state is published, too."""


class _AckRow(msgspec.Struct):
    """A storage node's newest acknowledgement, and when it arrived."""

    ack: VolumeNodeAcknowledged
    received_at_ms: int


class VolumeRow(msgspec.Struct):
    """What the tracker knows about a volume."""

    epoch: int = 0
    durable_lsn: int = 0
    nodes: dict[str, _AckRow] = {}
    emitted_at_ms: int = 0
    membership: VolumeMembershipChanged | None = None


def apply(
    stored: VolumeRow, event: VolumeNodeAcknowledged | VolumeMembersAnnounced, now_ms: int
) -> tuple[VolumeRow, VolumeStatusChanged | None]:
    """Applies `event` to a volume's stored row. Returns the new row, and the volume's status if one is due."""
    rows = dict(stored.nodes)
    membership_event = stored.membership
    emitted_at_ms = stored.emitted_at_ms
    membership = INITIAL if membership_event is None else from_event(membership_event)
    tracker = QuorumTracker(epoch=stored.epoch, membership=membership)
    tracker.restore([row.ack for row in rows.values()], stored.durable_lsn)
    status = None
    if isinstance(event, VolumeMembersAnnounced):
        membership = from_event(event.membership)
        if membership.key > tracker.membership.key:
            tracker.set_membership(membership)
            membership_event = event.membership
    else:
        _apply_ack(event, tracker, rows, now_ms)
        if now_ms - emitted_at_ms >= EMIT_EVERY_MS:
            status = _build_status(event.volume, tracker, rows)
            emitted_at_ms = now_ms
    new_row = VolumeRow(
        epoch=tracker.epoch,
        durable_lsn=tracker.durable_lsn,
        nodes={node: row for node, row in rows.items() if node in tracker.membership.members},
        emitted_at_ms=emitted_at_ms,
        membership=membership_event,
    )
    return new_row, status


def _apply_ack(ack: VolumeNodeAcknowledged, tracker: QuorumTracker, rows: dict[str, _AckRow], now_ms: int) -> None:
    """Passes a storage node's acknowledgement to `tracker`, and stores it in `rows` under the node's name."""
    if ack.node in tracker.membership.members and ack.epoch > tracker.epoch:
        tracker.start_epoch(ack.epoch)
    tracker.on_ack(ack)
    if tracker.acks.get(ack.node) is ack:
        rows[ack.node] = _AckRow(ack, now_ms)


def _build_status(volume: str, tracker: QuorumTracker, rows: dict[str, _AckRow]) -> VolumeStatusChanged:
    return VolumeStatusChanged(
        volume=volume,
        epoch=tracker.epoch,
        durable_lsn=tracker.durable_lsn,
        nodes=[
            NodeStatus(
                node=node,
                incarnation=row.ack.incarnation,
                epoch=row.ack.epoch,
                log_epoch=row.ack.log_epoch,
                complete_lsn=row.ack.complete_lsn,
                received_at_ms=row.received_at_ms,
            )
            for node, row in sorted(rows.items())
        ],
    )
