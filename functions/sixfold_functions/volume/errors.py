"""The errors that the clients of a volume can get."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from sixfold import errors
from sixfold_events.types.volume import VolumeNodeAcknowledged
from sixfold_functions.volume.protocol import placement, quorum
from sixfold_functions.volume.protocol.epoch import format_epoch
from sixfold_functions.volume.protocol.membership import INITIAL, Membership


class VolumeError(errors.SixfoldError):
    """Base class of the volume's errors."""


class QuorumLostError(VolumeError):
    """Too few storage nodes are available. The message names the available ones and says what to do."""

    def __init__(
        self,
        problem: str,
        responding: Collection[str],
        *,
        volume: str,
        outcome: str,
        membership: Membership = INITIAL,
        joining: Collection[str] = (),
        unknown: Collection[str] = (),
        cause: str = "",
    ) -> None:
        placements = membership.member_placements
        sets = membership.quorum_sets
        self.responding_nodes = tuple(sorted(responding))
        self.missing = tuple(node for node in membership.members if node not in responding)
        self.joining = tuple(sorted(set(joining) & set(responding)))
        """Available nodes that do not count for the quorum yet, because they are new or lost their logs."""
        voting = [node for node in self.responding_nodes if node not in joining]
        availability = f"{len(self.responding_nodes)} of {len(placements)} nodes respond ({placement.describe(self.responding_nodes, placements)})"
        if self.joining:
            availability += (
                f", of which {', '.join(self.joining)} lost their logs and do not count until they have caught up"
            )
        if not unknown:
            availability += f", so the volume allows {quorum.FOUR_OF_SIX.compute_availability(voting, sets).value}"
        need = f"a write needs {quorum.FOUR_OF_SIX.write}{' of each of two sets' if len(sets) > 1 else ''}"
        if quorum.FOUR_OF_SIX.is_write_quorum(voting, sets):
            description = (
                f"{len(self.responding_nodes)} nodes respond ({placement.describe(self.responding_nodes, placements)})"
            )
            availability = description
            need = "it took too long"
        down = [node for node in self.missing if node not in unknown]
        names = " ".join(_abbreviate_nodes(down, placements))
        remedy = f" Start the others: {placement.start_command(volume, names)}." if down else ""
        if unknown:
            remedy += f" No reply from {', '.join(unknown)}, which may be slow or cut off; see: sixfold doctor."
        if not quorum.FOUR_OF_SIX.is_read_quorum(set(membership.members) - set(self.joining), sets):
            remedy += f" Too many nodes lost their logs. {describe_loss_remedy(volume)}."
        super().__init__(
            f"volume {volume}: {problem}: {availability}; {need}.{remedy} "
            f"{outcome}{f' Error of the bus: {cause}' if cause else ''}"
        )


def describe_loss_remedy(volume: str) -> str:
    """Says what to do after too many nodes of `volume` lost their logs."""
    return f"Bring their directories back if those are intact, or {placement.restore_advice(volume)}"


def _abbreviate_nodes(nodes: Sequence[str], placements: placement.Placements) -> list[str]:
    """Shortens a list of node names: a whole zone becomes the zone's name, and all nodes become `all`."""
    if len(nodes) == len(placements):
        return ["all"]
    names: list[str] = []
    for zone, members in placement.group_by_zone(nodes, placements).items():
        names.extend([zone] if len(members) == len(placement.expand(zone, placements)) else members)
    return names


class StaleWriterError(VolumeError):
    """Another writer took over the volume, so the writer that raises this error can no longer write."""

    def __init__(self, volume: str, writer: str, epoch: int, ack: VolumeNodeAcknowledged) -> None:
        super().__init__(
            f"volume {volume}: writer {writer} (epoch {format_epoch(epoch)}) was replaced by "
            f"{ack.writer or 'another writer'} (epoch {format_epoch(ack.epoch)}), which node {ack.node} follows now. "
            "Appends that were not acknowledged may or may not be durable: read the volume before you append "
            "them again"
        )


class VolumeLimitError(VolumeError, errors.UsageError):
    """An append exceeds a limit of the volume. Nothing was written."""


class RequestRejectedError(VolumeError):
    """The volume's writer rejected an append or a replacement. Nothing was changed."""


class NoWriterError(VolumeError):
    """No writer replied to a request in time. A writer may still carry it out."""


class PartlyAppendedError(VolumeError):
    """A long append stopped before its last record. The message says what is durable and how to continue."""


class KeyServiceUnavailableError(errors.SixfoldError):
    """KMS, or the gateway that issues sessions for it, does not respond."""


class KmsTimeoutError(KeyServiceUnavailableError):
    """A client did not get the volume's data key in time. Nothing was written."""

    def __init__(self, volume: str, timeout_s: float) -> None:
        super().__init__(
            f"volume {volume}: KMS did not send the data key within {timeout_s:g} s; nothing was written. Check that "
            "it and the gateway are running (sixfold status), and that it is unsealed (sixfold kms status)"
        )


class KeyAccessDeniedError(errors.SixfoldError):
    """KMS denies access to a data key."""


class DecryptionError(VolumeError):
    """A record or snapshot of an encrypted volume was changed, or was not made with one of its data keys."""


class KeysLostError(VolumeError):
    """A data key that the volume's records need is missing."""

    def __init__(self, volume: str, problem: str) -> None:
        super().__init__(
            f"volume {volume}: {problem}. If the topic {placement.topics(volume).keys} was lost, run the volume's "
            "backup service, which publishes the keys of its backup again"
        )
