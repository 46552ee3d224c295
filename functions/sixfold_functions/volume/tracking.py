"""Computes a volume's status from the nodes' acknowledgements, for the function `volume.tracker`."""

from __future__ import annotations

from typing import Any

import msgspec

from sixfold_events.types.volume import (
    NodeStatus,
    VolumeMembersAnnounced,
    VolumeMembershipChanged,
    VolumeNodeAcknowledged,
    VolumeStatusChanged,
)
from sixfold_functions.volume.protocol.membership import INITIAL, Membership, from_event
from sixfold_functions.volume.protocol.tracker import QuorumTracker

EMIT_EVERY_MS = 100
"""Minimum interval of status events. After the last append, the acknowledgements of an idle writer's batch trigger one
more event, so the last state is published, too."""


class _AckRow(msgspec.Struct):
    """A storage node's newest acknowledgement, and when it arrived."""

    ack: VolumeNodeAcknowledged
    received_at_ms: int


def apply(
    stored: dict[str, Any], event: VolumeNodeAcknowledged | VolumeMembersAnnounced, now_ms: int
) -> tuple[dict[str, Any], VolumeStatusChanged | None]:
    """Applies `event` to a volume's stored row. Returns the new row, and the volume's status if one is due."""
    rows = {node: msgspec.convert(row, _AckRow) for node, row in stored.get("nodes", {}).items()}
    tracker = QuorumTracker(epoch=stored.get("epoch", 0), membership=_load_membership(stored))
    tracker.restore([row.ack for row in rows.values()], stored.get("durable_lsn", 0))
    emitted_at_ms = stored.get("emitted_at_ms", 0)
    status = None
    if isinstance(event, VolumeMembersAnnounced):
        membership = from_event(event.membership)
        if membership.key > tracker.membership.key:
            tracker.set_membership(membership)
            stored["membership"] = msgspec.to_builtins(event.membership)
    else:
        _apply_ack(event, tracker, rows, now_ms)
        if now_ms - emitted_at_ms >= EMIT_EVERY_MS:
            status, emitted_at_ms = _build_status(event.volume, tracker, rows), now_ms
    new_row = {
        "epoch": tracker.epoch,
        "durable_lsn": tracker.durable_lsn,
        "nodes": {node: msgspec.to_builtins(rows[node]) for node in rows if node in tracker.membership.members},
        "emitted_at_ms": emitted_at_ms,
        "membership": stored.get("membership"),
    }
    return new_row, status


def _load_membership(stored: dict[str, Any]) -> Membership:
    stored_event = stored.get("membership")
    return INITIAL if stored_event is None else from_event(msgspec.convert(stored_event, VolumeMembershipChanged))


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
