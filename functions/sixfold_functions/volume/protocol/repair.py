"""Repair of storage nodes: which records a node lacks, and who sends them when.

Batches may arrive out of order, so the writer sends missing records only if a gap lasts. Then it waits for them to
arrive. It sends more once the node has all of them, and sends them again if the node makes no progress. A node that
stopped sending acknowledgements is down or far behind. It gets periodic probes, and no data until it replies. A node
that lacks many records fetches them from its peers (`gossip.py`). The writer sends them only if that makes no
progress.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from typing import NamedTuple

from sixfold_events.types.volume import (
    VolumeNodeAcknowledged,
)
from sixfold_functions.volume.protocol.tracker import NodeProgress, classify_node_progress

LARGE_GAP_RECORDS = 10_000
"""A node that lacks more records than this fetches them from its peers. If the writer sent them, they would pass the
bus twice. The value is about half a second of a busy volume's records, so what a slow node lacks comes from the
writer's memory."""


class RepairAction(NamedTuple):
    """An instruction for the writer: which missing records or control events to send to one storage node."""

    node: str
    first_lsn: int = 0
    """First of the missing records to send; 0 if none are to be sent."""
    last_lsn: int = 0
    truncation: bool = False
    """Whether to send the truncation that started the epoch first, because the node has not read it or has to reply to
    it."""
    admission: bool = False
    """Whether to tell the node the last LSN of the volume. The node had lost its log and has caught up, and counts
    again once it has all records up to there."""


class _Need(NamedTuple):
    """What a storage node is missing. If this value changes, the node's repair is making progress."""

    progress: NodeProgress
    first_lsn: int = 0
    ack_sequence: int = 0
    """For a node in an older epoch: number of its last acknowledgement. While the node sends new ones, it still reads
    its partition."""


@dataclass
class _Gap:
    need: _Need
    since: float
    """Time of the last progress."""
    acked_at: float
    tried_at: float | None = None
    probe_count: int = 0
    """Number of probes that were sent to the node since its last acknowledgement."""
    sent_lsn: int = 0
    """Last LSN of the missing records that were sent."""


class RepairPlan:
    """Decides from acknowledgements and time which missing records to send to which node.

    The caller reads the records and sends them.
    """

    def __init__(
        self,
        *,
        delay_s: float = 0.2,
        retry_s: float = 2.0,
        behind_s: float = 2.0,
        silence_s_max: float = 60.0,
        large_gap_records: int = LARGE_GAP_RECORDS,
        large_gap_delay_s: float = 3.0,
    ) -> None:
        self._delay_s = {NodeProgress.CURRENT: delay_s, NodeProgress.FILLING: 0.0, NodeProgress.BEHIND: behind_s}
        self._large_gap_records = large_gap_records
        self._large_gap_delay_s = large_gap_delay_s
        """Limit for "many" missing records, and the time without progress after which the writer sends them itself."""
        self._retry_s = retry_s
        self._silence_s_max = silence_s_max
        self._gaps: dict[str, _Gap] = {}

    def on_ack(self, ack: VolumeNodeAcknowledged, epoch: int, now: float) -> None:
        """Notes which records of the writer's `epoch` a storage node still lacks, given its acknowledgement `ack`."""
        need = self._get_need(ack, epoch)
        if need is None:
            self._gaps.pop(ack.node, None)
            return
        gap = self._gaps.get(ack.node)
        if gap is None or gap.need.progress is not need.progress:
            self._gaps[ack.node] = _Gap(need, now, now)
            return
        gap.acked_at = now
        gap.probe_count = 0
        if gap.need != need:
            gap.need = need
            gap.since = now
            is_caught_up = need.progress is NodeProgress.CURRENT and not need.first_lsn
            if is_caught_up or need.first_lsn > gap.sent_lsn:
                gap.tried_at = None  # all records that were sent have arrived

    @staticmethod
    def _get_need(ack: VolumeNodeAcknowledged, epoch: int) -> _Need | None:
        progress = classify_node_progress(ack, epoch)
        first_missing_lsn = ack.missing_first_lsn if ack.missing_last_lsn else 0
        match progress:
            case NodeProgress.BEHIND:
                return _Need(progress, ack_sequence=ack.sequence)
            case NodeProgress.FILLING:
                return _Need(progress, first_missing_lsn)
            case NodeProgress.CURRENT if first_missing_lsn or ack.joining:
                return _Need(progress, first_missing_lsn)
        return None

    def poll_actions(
        self, acks: dict[str, VolumeNodeAcknowledged], now: float, busy: Collection[str] = ()
    ) -> list[RepairAction]:
        """Returns what the writer must send now to each node that is missing something.

        Nodes in `busy` are skipped, because their repair is still running. A node is returned again after it has made
        progress, or after a delay.
        """
        actions = []
        for node, gap in self._gaps.items():
            ack = acks[node]
            if node in busy or not self._is_due(gap, ack, now):
                continue
            if gap.tried_at is not None and gap.acked_at <= gap.tried_at:
                gap.probe_count += 1
                actions.append(RepairAction(node, truncation=True))
            elif gap.need.first_lsn:
                actions.append(RepairAction(node, ack.missing_first_lsn, ack.missing_last_lsn))
            elif gap.need.progress is NodeProgress.CURRENT:
                actions.append(RepairAction(node, admission=True))
            else:
                actions.append(RepairAction(node, truncation=True))
            gap.tried_at = now
            gap.sent_lsn = 0
        return actions

    def _is_due(self, gap: _Gap, ack: VolumeNodeAcknowledged, now: float) -> bool:
        if gap.tried_at is None:
            delay_s = self._delay_s[gap.need.progress]
            if gap.need.first_lsn and ack.missing_last_lsn - ack.missing_first_lsn >= self._large_gap_records:
                delay_s = max(delay_s, self._large_gap_delay_s)
            continues = gap.sent_lsn > 0
            return continues or now - gap.since >= delay_s
        wait_s: float = min(self._retry_s * 2 ** min(gap.probe_count, 30), self._silence_s_max)
        return now - max(gap.tried_at, gap.since) >= wait_s

    def on_sent(self, node: str, last_lsn: int, now: float) -> None:
        """Notes that `node` was sent its missing records up to `last_lsn`. It may still lack later ones."""
        if (gap := self._gaps.get(node)) is not None:
            gap.tried_at = now
            gap.sent_lsn = max(gap.sent_lsn, last_lsn)

    def retain_nodes(self, nodes: Collection[str]) -> None:
        """Stops tracking the missing records of all storage nodes that are not in `nodes`."""
        self._gaps = {node: gap for node, gap in self._gaps.items() if node in nodes}

    def list_nodes(self) -> list[str]:
        """Names of the storage nodes that lack records, or that do not count for the quorum yet."""
        return sorted(self._gaps)
