"""Repair of storage nodes: which records a node lacks, and who sends them when.

Batches may arrive out of order, so the writer sends missing records only if a gap lasts. Then it waits for them to
arrive. It sends more once the node has all of them, and sends them again if the node makes no progress. A node that
stopped sending acknowledgements is down or far behind. It gets periodic probes, and no data until it replies. A node
that lacks many records fetches them from its peers (`GossipPlan`). The writer sends them only if that makes no
progress.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple, Protocol

import msgspec

from sixfold_events.types.volume import (
    VolumeEpochStarted,
    VolumeLogTruncated,
    VolumeNodeAcknowledged,
    VolumeReadReplied,
    VolumeRedoBatch,
)
from sixfold_functions.volume.protocol.acceptor import Acceptor, Redo
from sixfold_functions.volume.protocol.log import End
from sixfold_functions.volume.protocol.tracker import NodeProgress, standing

MUCH_RECORDS = 10_000
"""A node that lacks more records than this fetches them from its peers. If the writer sent them, they would pass the
bus twice. The value is about half a second of a busy volume's records, so what a slow node lacks comes from the
writer's memory."""


class Fill(NamedTuple):
    """An instruction for the writer: which missing records or control events to send to one storage node."""

    copy: str
    first_lsn: int = 0
    """First of the missing records to send; 0 if none are to be sent."""
    last_lsn: int = 0
    truncation: bool = False
    """Whether to send the truncation that began the epoch first, because the node has not read it or has to reply to
    it."""
    admission: bool = False
    """Whether to tell the node the last LSN of the volume. The node had lost its log and has caught up, and counts
    again once it has all records up to there."""


class _Need(NamedTuple):
    """What a storage node is missing. If this value changes, the node's repair is making progress."""

    where: NodeProgress
    first_lsn: int = 0
    ack_sequence: int = 0
    """For a node in an older epoch: number of its last acknowledgement. While the node sends new ones, it still reads
    its partition."""


@dataclass
class _Gap:
    need: _Need
    since: float
    """Time of the last progress."""
    heard_at: float
    tried_at: float | None = None
    silent: int = 0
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
        patience_s: float = 0.2,
        retry_s: float = 2.0,
        behind_s: float = 2.0,
        silence_s_max: float = 60.0,
        much_records: int = MUCH_RECORDS,
        much_s: float = 3.0,
    ) -> None:
        self._patience_s = {NodeProgress.CURRENT: patience_s, NodeProgress.FILLING: 0.0, NodeProgress.BEHIND: behind_s}
        self._much_records, self._much_s = much_records, much_s
        """Limit for "many" missing records, and the time without progress after which the writer sends them itself."""
        self._retry_s = retry_s
        self._silence_s_max = silence_s_max
        self._gaps: dict[str, _Gap] = {}

    def on_ack(self, ack: VolumeNodeAcknowledged, epoch: int, now: float) -> None:
        """Notes which records of the writer's `epoch` a storage node still lacks, given its acknowledgement `ack`."""
        need = self._need(ack, epoch)
        if need is None:
            self._gaps.pop(ack.copy, None)
            return
        gap = self._gaps.get(ack.copy)
        if gap is None or gap.need.where is not need.where:
            self._gaps[ack.copy] = _Gap(need, now, now)
            return
        gap.heard_at, gap.silent = now, 0
        if gap.need != need:
            gap.need, gap.since = need, now
            level = need.where is NodeProgress.CURRENT and not need.first_lsn
            if level or need.first_lsn > gap.sent_lsn:
                gap.tried_at = None  # all records that were sent have arrived

    @staticmethod
    def _need(ack: VolumeNodeAcknowledged, epoch: int) -> _Need | None:
        where = standing(ack, epoch)
        lacking = ack.missing_first_lsn if ack.missing_last_lsn else 0
        match where:
            case NodeProgress.BEHIND:
                return _Need(where, ack_sequence=ack.sequence)
            case NodeProgress.FILLING:
                return _Need(where, lacking)
            case NodeProgress.CURRENT if lacking or ack.joining:
                return _Need(where, lacking)
        return None

    def due(self, acks: dict[str, VolumeNodeAcknowledged], now: float, busy: Collection[str] = ()) -> list[Fill]:
        """Returns what the writer must send now to each node that is missing something.

        Nodes in `busy` are skipped, because their repair is still running. A node is returned again after it has made
        progress, or after a delay.
        """
        fills = []
        for copy, gap in self._gaps.items():
            ack = acks[copy]
            if copy in busy or not self._is_due(gap, ack, now):
                continue
            if gap.tried_at is not None and gap.heard_at <= gap.tried_at:
                gap.silent += 1
                fills.append(Fill(copy, truncation=True))
            elif gap.need.first_lsn:
                fills.append(Fill(copy, ack.missing_first_lsn, ack.missing_last_lsn))
            elif gap.need.where is NodeProgress.CURRENT:
                fills.append(Fill(copy, admission=True))
            else:
                fills.append(Fill(copy, truncation=True))
            gap.tried_at, gap.sent_lsn = now, 0
        return fills

    def _is_due(self, gap: _Gap, ack: VolumeNodeAcknowledged, now: float) -> bool:
        if gap.tried_at is None:
            patience_s = self._patience_s[gap.need.where]
            if gap.need.first_lsn and ack.missing_last_lsn - ack.missing_first_lsn >= self._much_records:
                patience_s = max(patience_s, self._much_s)
            continues = gap.sent_lsn > 0
            return continues or now - gap.since >= patience_s
        wait_s: float = min(self._retry_s * 2 ** min(gap.silent, 30), self._silence_s_max)
        return now - max(gap.tried_at, gap.since) >= wait_s

    def sent(self, copy: str, last_lsn: int, now: float) -> None:
        """Notes that the node `copy` was sent its missing records up to `last_lsn`. It may still lack later ones."""
        if (gap := self._gaps.get(copy)) is not None:
            gap.tried_at, gap.sent_lsn = now, max(gap.sent_lsn, last_lsn)

    def keep(self, copies: Collection[str]) -> None:
        """Stops tracking the missing records of all storage nodes that are not in `copies`."""
        self._gaps = {copy: gap for copy, gap in self._gaps.items() if copy in copies}

    def copies(self) -> list[str]:
        """Names of the storage nodes that lack records, or that do not count for the quorum yet."""
        return sorted(self._gaps)


# Gossip: a node fetches missing records from its peers, without the writer.


@dataclass(frozen=True, kw_only=True)
class Timing:
    """When and how often a storage node asks other nodes for records that it lacks."""

    patience_s: float = 3.0
    """How long a gap must last before the node asks a peer, plus up to the same time at random. This is longer than a
    repair by the writer takes (0.2 s, again after 2 s). The random part prevents six nodes with the same gap from
    asking at once."""
    retry_s: float = 2.0
    """Delay before a node asks its peers again after none of them could help; doubled each time."""
    retry_s_max: float = 60.0
    much_records: int = MUCH_RECORDS
    """A node that lacks more records than this asks its peers at once, because the writer does not send them."""
    checks_max: int = 6
    """Maximum number of times that a node asks its peers after its start whether they have newer records. The first
    times may not be enough, because peers may be starting, too, or lack records."""


class Rng(Protocol):
    """A source of randomness, such as `random.Random`. It varies the delays and the order in which peers are asked."""

    def random(self) -> float: ...

    def shuffle(self, x: list[str]) -> None: ...


class Own(NamedTuple):
    """Summary of a storage node's own log, from which it decides whether to ask other nodes for records."""

    position: int
    """Offset up to which the node has read its partition."""
    epoch: int
    begun: bool
    """Whether it knows at which LSN `epoch` began."""
    reached_lsn: int
    """Last LSN that it has without a gap."""
    missing_last_lsn: int
    """Last LSN of its first gap; 0 if it knows of none."""

    @property
    def missing(self) -> int:
        """Number of records that are missing in the first gap of the node's log."""
        return max(self.missing_last_lsn - self.reached_lsn, 0)

    @property
    def lacks(self) -> bool:
        """Whether the node has a known gap in its log, or does not know at which LSN its epoch began."""
        return self.missing_last_lsn > 0 or not self.begun

    def progress(self) -> tuple[int, bool, int]:
        """Returns a value to compare with an earlier one: it changes when the node gets records or enters an epoch."""
        return self.epoch, self.begun, self.reached_lsn


class Ask(NamedTuple):
    """A request of one storage node to another one, for records or only for its status."""

    peer: str
    first_lsn: int = 1
    records: int = 0
    """How many records; 0 asks only for the peer's status."""


def own(node: Acceptor[Any], position: int) -> Own:
    """Summarizes the log of a storage node: its epoch, its end and its first gap.

    `position` is the offset up to which the node has read its partition of the bus.
    """
    return Own(position, node.epoch, node.begun, node.prefix.chained_lsn, node.missing()[1])


def beginning(answer: VolumeReadReplied) -> VolumeLogTruncated | None:
    """Builds the event that says at which LSN another storage node's epoch began. `answer` is a reply from that node.

    Returns None if the reply does not have this LSN.
    """
    if answer.began_lsn < 0:
        return None
    return VolumeLogTruncated(
        volume=answer.volume,
        epoch=answer.status.epoch,
        source_epoch=answer.began_source_epoch,
        durable_lsn=answer.began_lsn,
        upper_lsn=answer.began_upper_lsn,
    )


def leads(peer: VolumeNodeAcknowledged, mine: Own) -> bool:
    """Whether this storage node can trust the records of another node.

    `mine` is this node's state, and `peer` is an acknowledgement from the other node. The other node's epoch must not
    be older than this node's. The other node must also have all records up to the start of its own epoch.
    """
    return peer.log_epoch == peer.epoch >= mine.epoch


def taken(answer: VolumeReadReplied, batches: Iterable[VolumeRedoBatch], mine: Own) -> list[Redo]:
    """Converts another node's reply to events that this node can apply as if the writer had sent them.

    `mine` is this node's state. Returns no events if the other node is in an older epoch, or lacks records from before
    the start of its own epoch.
    """
    peer = answer.status
    if not leads(peer, mine):
        return []
    events: list[Redo] = []
    if peer.epoch > mine.epoch or not mine.begun:
        began = beginning(answer)
        if began is None:
            return []
        events += [VolumeEpochStarted(volume=answer.volume, epoch=peer.epoch, writer=peer.writer), began]
    events.extend(
        msgspec.structs.replace(batch, epoch=peer.epoch, durable_lsn=max(batch.durable_lsn, peer.commit_lsn))
        for batch in batches
    )
    return events


class GossipPlan:
    """Decides which peer to ask for which records, and when.

    The caller sends the request, applies the reply to the node, and then calls `answered`.

    The writer repairs gaps too (`RepairPlan`), and small ones sooner. So a node asks only if a gap is large, or has
    lasted for a while without progress. It sends one request at a time: first for a peer's status, then for its
    batches. (For a large gap, the caller requests batches from several peers at once.) It accepts batches only from a
    peer that has a prefix of its epoch's log, and applies them as if that epoch's writer had sent them. So gossip is
    just another way for records to arrive late or twice, and the node's usual rules apply.

    A node that has just started may have missed records without knowing it. Once no more records arrive, it asks each
    peer whether it is ahead. It asks twice, because the peer may still be reading its own partition. It asks a few more
    times if the peer does not reply or lacks records itself.
    """

    def __init__(self, peers: Sequence[str], *, rng: Rng, timing: Timing | None = None) -> None:
        self._peers = tuple(peers)
        self._rng = rng
        self._timing = timing or Timing()
        self._unheard = set(peers)
        """Peers of which this node does not know yet, since its start, whether they have newer records."""
        self._behind: dict[str, int] = {}
        """Last LSN of those peers that had no newer records when they were last asked."""
        self._checks_left = self._timing.checks_max
        self._last: Own | None = None
        self._since = 0.0
        self._wait_s = 0.0
        self._failed = 0
        self._round: list[str] | None = None
        """Peers still to be asked in this round; None between rounds."""
        self._heard: dict[str, VolumeNodeAcknowledged] = {}
        """Status of the peers that replied in this round."""
        self._outstanding: Ask | None = None

    def use(self, peers: Sequence[str]) -> None:
        """Sets which other storage nodes this node asks for missing records, after a membership change.

        The new list applies from the next round of requests on.
        """
        self._peers = tuple(peers)
        self._unheard.intersection_update(peers)

    def is_done(self, mine: Own) -> bool:
        """Whether this node (`mine`) has no gap, and has finished asking other nodes for newer records."""
        return not (mine.lacks or self._checks())

    def due(self, mine: Own, now: float) -> Ask | None:
        """Returns the next request that this storage node should send to another node; None if none is due.

        `mine` is a summary of this node's own log. Call this method regularly and after each reply.
        """
        if self._outstanding is not None:
            return None
        checking = self._checks()
        moved = self._moved(mine, checking=checking)
        self._last = mine
        if moved:
            self._rest(now, self._patience(mine))
        if not (mine.lacks or checking):
            self._round = None
            return None
        if self._round is None:
            if now - self._since < self._wait_s:
                return None
            self._round, self._heard = list(self._peers) if mine.lacks else sorted(self._unheard), {}
            self._rng.shuffle(self._round)
        self._outstanding = self._next(mine, now)
        return self._outstanding

    def _checks(self) -> bool:
        return bool(self._unheard) and self._checks_left > 0

    def _moved(self, mine: Own, *, checking: bool) -> bool:
        """Whether this node's log has changed since the last check. If so, its wait before asking peers starts again.

        `mine` is the current state of the log.
        """
        last = self._last
        if last is None or mine.progress() != last.progress() or (mine.lacks and not last.lacks):
            return True
        return checking and not mine.lacks and mine.position != last.position

    def _patience(self, mine: Own) -> float:
        self._failed = 0
        return 0.0 if self.exceeds_writer_repair(mine.missing) else self._timing.patience_s * (1 + self._rng.random())

    def exceeds_writer_repair(self, records: int) -> bool:
        """Whether a gap of `records` records is so large that the node should not wait for the writer to fill it.

        The node then requests the records at once, from several other nodes in parallel.
        """
        return records > self._timing.much_records

    def _rest(self, now: float, wait_s: float) -> None:
        self._round, self._since, self._wait_s = None, now, wait_s

    def _next(self, mine: Own, now: float) -> Ask | None:
        for peer, status in sorted(self._heard.items(), key=lambda each: -each[1].complete_lsn):
            if self.serves(status, mine):
                last_lsn = min(status.complete_lsn, mine.missing_last_lsn or status.complete_lsn)
                return Ask(peer, mine.reached_lsn + 1, last_lsn - mine.reached_lsn)
        assert self._round is not None
        if self._round:
            return Ask(self._round.pop())
        if not mine.lacks:
            self._checks_left -= 1
        self._rest(
            now, min(self._timing.retry_s * 2**self._failed, self._timing.retry_s_max) * (1 + self._rng.random())
        )
        self._failed = min(self._failed + 1, 16)
        return None

    def serves(self, peer: VolumeNodeAcknowledged, mine: Own) -> bool:
        """Whether `peer` has records that this node lacks, in the same epoch."""
        return leads(peer, mine) and peer.epoch == mine.epoch and mine.begun and peer.complete_lsn > mine.reached_lsn

    def answered(self, ask: Ask, status: VolumeNodeAcknowledged | None, mine: Own) -> None:
        """Handles a peer's reply to the request `ask`. `status` is the peer's status, or None after a timeout.

        `mine` is this storage node's state after the reply was applied.
        """
        self._outstanding = None
        before, self._last = self._last, mine
        progress = before is None or mine.progress() != before.progress()
        if status is None or (ask.records and not progress):
            self._heard.pop(ask.peer, None)
            return
        if progress:
            self._failed = 0
        self._heard[ask.peer] = status
        if leads(status, mine) and status.complete_lsn <= mine.reached_lsn and not status.missing_last_lsn:
            # Wait until the peer reports the same LSN twice, because it may still be reading its own partition. A peer
            # with a gap does not count: it may hold records after the gap that no other node has.
            if self._behind.get(ask.peer) == status.complete_lsn:
                self._unheard.discard(ask.peer)
            self._behind[ask.peer] = status.complete_lsn


# New start from a peer's position, if no node has the missing records any more.


def sources(mine: Own, answers: Iterable[VolumeReadReplied]) -> list[str]:
    """Returns the storage nodes from which this node can copy a whole new log. `mine` is this node's state.

    This is needed if the records that this node lacks were deleted everywhere. The list is empty if any node still has
    them. The new log starts at the source node's oldest record. The node that keeps the most records comes first.
    """
    able = [each for each in answers if leads(each.status, mine) or each.status.epoch <= mine.epoch]
    able = [each for each in able if each.status.commit_lsn > mine.reached_lsn]
    if any(each.compacted_lsn <= mine.reached_lsn for each in able):
        return []
    return [each.copy for each in sorted(able, key=_preference)]


def _preference(answer: VolumeReadReplied) -> tuple[int, int, str]:
    return answer.compacted_lsn, -answer.status.commit_lsn, answer.copy


def end_of(answer: VolumeReadReplied) -> End | None:
    """Returns the position just before the first record that a peer still has, as given in the peer's `answer`.

    Returns None if the answer does not contain this position.
    """
    if not answer.floor_epoch:
        return None
    return End(
        answer.compacted_lsn,
        answer.floor_epoch,
        answer.floor_consistent_lsn,
        answer.floor_consistent_epoch,
        answer.floor_append_offset,
    )


def leading(answer: VolumeReadReplied, mine: Own) -> list[Redo] | None:
    """Returns the events that move this node into the epoch of the other node, which sent `answer`.

    `mine` is this node's state. Apply the events before this node starts a new log at the other node's position.
    Otherwise this node could still receive a truncation of an older epoch, which would remove durable records.

    Returns an empty list if no events are needed, and None if they cannot be built from `answer`.
    """
    if answer.status.epoch < mine.epoch or (answer.status.epoch == mine.epoch and mine.begun):
        return []
    return taken(answer, [], mine) or None


def durable(volume: str, end: End, epoch: int) -> VolumeRedoBatch:
    """Creates an empty batch that tells a storage node that all records up to the log position `end` are durable.

    A node that has the record at that position needs no other repair, because its own log is correct up to there.
    """
    return VolumeRedoBatch(
        volume=volume,
        epoch=epoch,
        origin_epoch=end.origin_epoch,
        first_lsn=end.last_lsn + 1,
        backlink_lsn=end.last_lsn,
        backlink_epoch=end.origin_epoch,
        payloads=[],
        durable_lsn=end.last_lsn,
    )
