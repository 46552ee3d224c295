"""Short ways to make the volume's events in tests."""

from __future__ import annotations

from sixfold_events.types.volume import (
    VolumeEpochStarted,
    VolumeLogTruncated,
    VolumeMembershipChanged,
    VolumeNodeAcknowledged,
    VolumeNodeAdmitted,
    VolumeRedoBatch,
)
from sixfold_functions.volume.protocol import epoch as epochs
from sixfold_functions.volume.protocol.membership import Membership, to_event

E1, E2, E3 = (epochs.make_epoch(counter, 7) for counter in (1, 2, 3))


def batch(first: int, last: int, *, epoch: int = E1, origin: int = 0, back: int | None = None, vdl: int = 0,
          points: list[int] | None = None, low: int = 0) -> VolumeRedoBatch:  # fmt: skip
    """Records `first` to `last`; their payloads say LSN and origin."""
    origin = origin or epoch
    if back is None:
        back = origin if first > 1 else 0
    return VolumeRedoBatch(
        volume="default",
        epoch=epoch,
        origin_epoch=origin,
        first_lsn=first,
        backlink_lsn=first - 1,
        backlink_epoch=back,
        payloads=[f"{lsn}@{epochs.get_counter(origin)}".encode() for lsn in range(first, last + 1)],
        consistency_points=[last] if points is None else points,
        durable_lsn=vdl,
        low_water_lsn=low,
    )


def bump(epoch: int) -> VolumeEpochStarted:
    """`writer-N` takes over."""
    return VolumeEpochStarted(volume="default", epoch=epoch, writer=f"writer-{epochs.get_counter(epoch)}")


def truncation(epoch: int, durable_lsn: int, *, source: int) -> VolumeLogTruncated:
    """The volume of `epoch` starts at `durable_lsn`, as a node with log epoch `source` had it."""
    return VolumeLogTruncated(
        volume="default", epoch=epoch, source_epoch=source, durable_lsn=durable_lsn, upper_lsn=durable_lsn + 100
    )


def admission(last_lsn: int, *, epoch: int = E1, incarnation: int = 1, node: str = "a1") -> VolumeNodeAdmitted:
    return VolumeNodeAdmitted(volume="default", epoch=epoch, node=node, incarnation=incarnation, last_lsn=last_lsn)


def membership(members: Membership) -> VolumeMembershipChanged:
    """A writer's event with the nodes of the volume."""
    return to_event(members, "default")


def ack(node: str, lsn: int, *, epoch: int = E1, log_epoch: int | None = None, sequence: int = 1, cpl: int | None = None,
        incarnation: int = 1, missing: tuple[int, int] = (0, 0), joining: bool = False) -> VolumeNodeAcknowledged:  # fmt: skip
    """`node` holds all up to `lsn`."""
    return VolumeNodeAcknowledged(
        volume="default",
        node=node,
        incarnation=incarnation,
        sequence=sequence,
        epoch=epoch,
        writer=f"writer-{epochs.get_counter(epoch)}",
        log_epoch=epoch if log_epoch is None else log_epoch,
        complete_lsn=lsn,
        consistent_lsn=lsn if cpl is None else cpl,
        consistent_epoch=epoch,
        commit_lsn=0,
        missing_first_lsn=missing[0],
        missing_last_lsn=missing[1],
        joining=joining,
    )
