"""State of a volume for users: its storage nodes, durable LSN, replicas and backups."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

import msgspec

from sixfold.bus import own_events
from sixfold.bus.base import Bus
from sixfold_events.records.type_registry import TypeRegistry
from sixfold_events.types.volume import (
    VolumeBackupAdvanced,
    VolumeDurableAdvanced,
    VolumeNodeLocated,
    VolumeReadPointReported,
    VolumeReadReplied,
    VolumeStatusChanged,
)
from sixfold_functions.volume import errors, topics
from sixfold_functions.volume.nodes import locations
from sixfold_functions.volume.protocol import placement, quorum
from sixfold_functions.volume.protocol.epoch import format_epoch
from sixfold_functions.volume.protocol.membership import INITIAL, Membership, from_event
from sixfold_functions.volume.protocol.tracker import NodeProgress, QuorumTracker, classify_node_progress

Tracked = VolumeStatusChanged
WRITER_SILENT_S = 15.0
"""If the last batch of a writer is older than this, the writer counts as missing. It is five times the interval of an
idle writer's batches, because the clocks of two machines may differ by some seconds."""


class NodeState(msgspec.Struct, frozen=True, kw_only=True):
    """One storage node as `sixfold volume status` shows it: its health, its last LSN and its disk space."""

    node: str
    zone: str
    """The zone in which the quorum counts it. `location` says where it really is."""
    state: str
    """`up`, `damaged` (running, but its log is being repaired), `catching up`, `full` (it accepts no new records),
    `older epoch`, `joining` (it lost its log and does not count until it has caught up), `down` (its process has ended,
    or never ran) or `unknown` (it has not replied in time)."""
    complete_lsn: int
    """LSN up to which the node has all records (SCL). For a node that is down, the last known one."""
    lag: int
    """Records by which it is behind the most advanced node."""
    epoch: str
    incarnation: int
    damaged: int = 0
    """Number of damaged places in its log that are not repaired yet."""
    first_lsn: int | None = None
    """First LSN that the node keeps or will keep. None if it is down."""
    log_bytes: int | None = None
    """Size of its log on disk. None if it is down."""
    free_bytes: int | None = None
    """Free disk space for new records. None if it is down."""
    machine: str = ""
    """The host on which it ran last; empty if it has not reported that."""
    machine_zone: str = ""
    """The zone of that host; empty if it has none."""

    @property
    def is_responding(self) -> bool:
        """Whether it has replied."""
        return self.state not in ("down", "unknown")

    @property
    def location(self) -> str:
        """Where its copy is, for people."""
        if not self.machine:
            return "location unknown"
        return f"zone {self.machine_zone} on {self.machine}" if self.machine_zone else f"machine {self.machine}"


class ReplicaState(msgspec.Struct, frozen=True, kw_only=True):
    """State of one read replica, from its last report."""

    replica: str
    zone: str
    node: str
    """The storage node whose redo partition the replica reads."""
    applied_lsn: int
    read_lsn: int
    """Lowest LSN at which one of its readers reads."""
    lag: int
    """Durable records that it has not applied yet."""
    lag_ms: float | None
    """Time from commit to visibility; None before the first measurement."""


class BackupState(msgspec.Struct, frozen=True, kw_only=True):
    """State of one backup, from its last report."""

    url: str
    last_lsn: int
    """The backup has all records up to this LSN."""
    silent_s: float
    """Time since its last report. A running backup reports every 30 s."""


class VolumeState(msgspec.Struct, frozen=True, kw_only=True):
    """A volume as `sixfold volume status` shows it: its durable LSN, storage nodes, read replicas and backups."""

    volume: str
    epoch: str
    durable_lsn: int
    writable: bool
    """Whether four nodes that count respond and have free disk space. A writer is needed too; see `writer_silent_s`."""
    is_quorum_unknown: bool = False
    """Whether it is not `writable` only because nodes are `unknown`. Writes may succeed then."""
    is_lost: bool = False
    """Whether so many nodes lost their logs that the others may not have all records. The nodes cannot repair that."""
    responding_nodes: int
    nodes: list[NodeState]
    replicas: list[ReplicaState] = []
    """Replicas that reported in the last seconds."""
    version: int = 0
    """Version of the membership."""
    is_membership_committed: bool = True
    """Whether a write quorum has stored this version of the membership."""
    replaced: str = ""
    """The node that is being replaced; empty if there is none."""
    replacement: str = ""
    """The new node that replaces `replaced`."""
    writer_silent_s: float | None = None
    """Time since the last batch of a writer that the nodes stored. A writer sends one every three seconds, or every
    ten while the volume has no records. None if there never was a writer."""
    backups: list[BackupState] = []
    """Backups, from their last reports."""
    encrypted: bool | None = None
    """None if that is not decided yet, or if a database encrypts the records itself."""

    @property
    def has_no_writer(self) -> bool:
        """Whether no writer seems to be running, because the last batch is older than `WRITER_SILENT_S` seconds."""
        return self.writer_silent_s is not None and self.writer_silent_s > WRITER_SILENT_S

    def group_by_location(self) -> dict[str, list[NodeState]]:
        """Returns the nodes by their `location`."""
        groups: dict[str, list[NodeState]] = {}
        for node in self.nodes:
            groups.setdefault(node.location, []).append(node)
        return groups

    def describe_unknown_quorum(self) -> str:
        """Says why `is_quorum_unknown` is true."""
        unknown = ", ".join(node.node for node in self.nodes if node.state == "unknown")
        return f"{unknown} did not reply in time, and a write needs {quorum.FOUR_OF_SIX.write} nodes"

    def describe_remedy(self) -> str:
        """Says what to do if the volume is not `writable`, or a node is down."""
        states = {node.state for node in self.nodes}
        if self.is_lost:
            return errors.describe_loss_remedy(self.volume)
        if "full" in states:
            return "Free some space on the disks of the full nodes"
        if "down" in states:
            start = placement.start_command(self.volume)
            return f"Start the nodes that are down: `{start}`. If they crash, their logs say what to do"
        if "unknown" in states:
            return "Check the machines and brokers of the nodes that do not respond: `sixfold doctor`"
        return "Wait until the nodes have caught up, which needs a running writer"


class StatusReports(NamedTuple):
    """The last status events that were published about a volume: of its storage nodes, read replicas and backups."""

    tracked: Tracked | None
    """Last status event of the function `volume.tracker`. It is used for nodes that do not respond."""
    read_points: Sequence[VolumeReadPointReported]
    """Read points that replicas reported in the last seconds, oldest first."""
    backups: list[BackupState]
    locations: Mapping[str, VolumeNodeLocated]


def find_newest_membership(replies: Iterable[VolumeReadReplied], announced: Membership) -> Membership:
    """Returns the newest membership (set of storage nodes): `announced`, or one in the nodes' `replies`."""
    stored = [from_event(reply.membership) for reply in replies if reply.membership is not None]
    return max([announced, *stored], key=lambda membership: membership.key)


def read_point(
    replies: Iterable[VolumeReadReplied],
    announced: VolumeDurableAdvanced | None,
    members: Membership = INITIAL,
) -> tuple[int, int]:
    """Returns `(epoch, lsn)`: the highest LSN that is known to be durable, and the epoch in which that is known.

    They come from the nodes' replies and from the writer's last announcement of the durable LSN.
    """
    replies = list(replies)
    tracker = QuorumTracker(
        epoch=max((reply.status.epoch for reply in replies), default=0),
        membership=find_newest_membership(replies, members),
    )
    for reply in replies:
        tracker.on_ack(reply.status)
    points = [(tracker.durable_lsn, tracker.epoch)]
    points += [(reply.status.commit_lsn, reply.status.log_epoch) for reply in replies]
    if announced is not None:
        points.append((announced.durable_lsn, announced.epoch))
    # Records that are durable in one epoch stay durable in later ones. So the highest LSN is valid with its own epoch.
    durable_lsn, epoch = max(points)
    return epoch, durable_lsn


def compute_readable_lsn(reply: VolumeReadReplied, epoch: int, durable_lsn: int) -> int:
    """Highest LSN that the node that sent `reply` can return to a reader.

    The reader knows that all records up to `durable_lsn` are durable in `epoch`.
    """
    status = reply.status
    matching_lsn = min(status.complete_lsn, durable_lsn) if status.log_epoch >= epoch else 0
    return max(matching_lsn, status.commit_lsn)


def build_state(
    volume: str,
    replies: Mapping[str, VolumeReadReplied],
    reports: StatusReports,
    announced: VolumeDurableAdvanced | None,
    members: Membership = INITIAL,
    *,
    now_ms: int = 0,
) -> VolumeState:
    """Computes the volume's state at `now_ms` from the nodes' replies and from earlier reports."""
    members = find_newest_membership(replies.values(), members)
    replies = {node: reply for node, reply in replies.items() if node in members.members}
    replaced, replacement = members.change or ("", "")
    epoch, durable_lsn = read_point(replies.values(), announced, members)
    newest = max([epoch, *(reply.status.epoch for reply in replies.values())])
    tracked_nodes = {node.node: node for node in reports.tracked.nodes} if reports.tracked is not None else {}
    highest = max([durable_lsn, *(reply.status.complete_lsn for reply in replies.values())])
    nodes = []
    for node_placement in sorted(
        members.member_placements, key=lambda node_placement: (node_placement.zone, node_placement.partition)
    ):
        reply = replies.get(node_placement.node)
        last = tracked_nodes.get(node_placement.node)
        location = reports.locations.get(node_placement.node)
        if reply is not None:
            ack = reply.status
            complete = ack.complete_lsn
            node_epoch = ack.epoch
            incarnation = ack.incarnation
            behind = bool(ack.missing_last_lsn) or complete < durable_lsn
            state = "joining" if ack.joining else _describe_progress(classify_node_progress(ack, newest), behind=behind)
            state = "damaged" if state == "up" and reply.damaged else state
            state = "full" if state in ("up", "catching up") and reply.free_bytes == 0 else state
        else:
            complete = last.complete_lsn if last is not None else 0
            node_epoch = last.epoch if last is not None else 0
            incarnation = last.incarnation if last is not None else 0
            state = "down" if location is None or locations.has_ended(location) else "unknown"
        nodes.append(
            NodeState(
                node=node_placement.node,
                zone=node_placement.zone,
                state=state,
                complete_lsn=complete,
                lag=max(highest - complete, 0),
                epoch=format_epoch(node_epoch),
                incarnation=incarnation,
                damaged=reply.damaged if reply is not None else 0,
                first_lsn=reply.compacted_lsn + 1 if reply is not None else None,
                log_bytes=reply.log_bytes if reply is not None else None,
                free_bytes=reply.free_bytes if reply is not None and reply.free_bytes >= 0 else None,
                machine=location.machine if location else "",
                machine_zone=location.zone if location else "",
            )
        )
    stamped_ms = max((reply.status.clock_ms for reply in replies.values()), default=0)
    voting = [node for node, reply in replies.items() if not reply.status.joining and reply.free_bytes != 0]
    with_logs = [node.node for node in nodes if node.state != "joining"]
    unknown = [node.node for node in nodes if node.state == "unknown"]
    writable = quorum.FOUR_OF_SIX.is_write_quorum(voting, members.quorum_sets)
    return VolumeState(
        volume=volume,
        epoch=format_epoch(newest),
        durable_lsn=durable_lsn,
        writable=writable,
        is_quorum_unknown=not writable and quorum.FOUR_OF_SIX.is_write_quorum(voting + unknown, members.quorum_sets),
        is_lost=not quorum.FOUR_OF_SIX.is_read_quorum(with_logs, members.quorum_sets),
        responding_nodes=len(replies),
        nodes=nodes,
        version=members.version,
        is_membership_committed=members.is_committed,
        replaced=replaced,
        replacement=replacement,
        replicas=build_replica_states(reports.read_points, volume),
        writer_silent_s=max(now_ms - stamped_ms, 0) / 1000 if stamped_ms else None,
        backups=reports.backups,
    )


def build_replica_states(reports: Iterable[VolumeReadPointReported], volume: str) -> list[ReplicaState]:
    """Returns the state of each running read replica, from the replicas' reports in `reports` (oldest first)."""
    newest = {event.reader: event for event in reports if event.volume == volume}
    return [
        ReplicaState(
            replica=event.reader,
            zone=event.zone,
            node=event.node,
            applied_lsn=event.applied_lsn,
            read_lsn=event.lsn,
            lag=max(event.durable_lsn - event.applied_lsn, 0),
            lag_ms=event.lag_ms if event.lag_ms >= 0 else None,
        )
        for _, event in sorted(newest.items())
        if not event.released
        and event.reader != f"node {event.node}"  # a storage node that fetches its log from others
    ]


def _describe_progress(progress: NodeProgress, *, behind: bool) -> str:
    if progress is NodeProgress.BEHIND:
        return "older epoch"
    return "catching up" if progress is NodeProgress.FILLING or behind else "up"


# Last reports about a volume: from readers and backups, and from the tracker.

REPLICA_TIMEOUT_S = 5.0
"""Time after which a silent replica is no longer shown. Replicas report once a second."""
REPLICA_REPORTS_MAX = 100
"""Number of replica reports to read: five from each of fifteen replicas (Aurora's maximum), and some from earlier
ones."""
BACKUP_REPORTS_MAX = 1000
"""Number of backup reports to read. A busy backup reports every 5 s, so a backup that has stopped is still shown for
more than an hour."""


async def read_status_events(bus: Bus, registry: TypeRegistry, volume: str, now_ms: int) -> StatusReports:
    """Reads the last status events about the volume's storage nodes, read replicas and backups from the bus."""
    tracked, read_points, backups, volume_locations = await asyncio.gather(
        read_tracker_status(bus, registry, volume),
        read_replica_reports(bus, registry, volume, now_ms),
        read_backup_states(bus, registry, volume, now_ms),
        locations.load(bus, registry, volume),
    )
    return StatusReports(tracked, read_points, backups, volume_locations.nodes)


async def read_replica_reports(
    bus: Bus, registry: TypeRegistry, volume: str, now_ms: int
) -> list[VolumeReadPointReported]:
    """Returns the recent reports of the volume's read replicas. A report says at which LSN a replica reads.

    Reports that are older than `REPLICA_TIMEOUT_S` seconds are left out.
    """
    since_ms = now_ms - int(REPLICA_TIMEOUT_S * 1000)
    events = [
        own_events.try_decode(registry, record)
        for record in await topics.read_last_records(bus, placement.topics(volume).read_points, REPLICA_REPORTS_MAX)
        if record.timestamp_ms >= since_ms
    ]
    return [event for event in events if isinstance(event, VolumeReadPointReported)]


async def read_backup_states(bus: Bus, registry: TypeRegistry, volume: str, now_ms: int) -> list[BackupState]:
    """The last reported progress of each of the volume's backups, without the locations that it has left."""
    states: dict[str, BackupState] = {}
    for record in await topics.read_last_records(bus, placement.topics(volume).retention, BACKUP_REPORTS_MAX):
        event = own_events.try_decode(registry, record)
        if isinstance(event, VolumeBackupAdvanced) and event.volume == volume:
            silent_s = max(now_ms - record.timestamp_ms, 0) / 1000
            states[event.backup] = BackupState(url=event.backup, last_lsn=event.last_lsn, silent_s=silent_s)
    return [states[url] for url in sorted(states) if states[url].last_lsn != topics.ABANDONED_LSN]


async def read_announced_lsn(bus: Bus, registry: TypeRegistry, volume: str) -> int:
    """The durable LSN that the volume's writer has announced last; 0 if the bus has no announcement."""
    records = await topics.read_last_records(bus, placement.topics(volume).durable, 1)
    event = own_events.try_decode(registry, records[0]) if records else None
    return event.durable_lsn if isinstance(event, VolumeDurableAdvanced) else 0


async def read_tracker_status(bus: Bus, registry: TypeRegistry, volume: str) -> Tracked | None:
    """The last status event of the function `volume.tracker`; None if there is none."""
    for record in await topics.read_last_records(bus, placement.topics(volume).status, 1):
        event = own_events.try_decode(registry, record)
        if isinstance(event, Tracked):
            return event
    return None
