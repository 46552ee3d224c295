"""Events of the quorum volume: redo, acknowledgements, appends, reads, membership, maintenance.

A volume has one writer at a time. Each new writer starts a new `epoch` with a higher number: a counter in the upper 32
bits, and the writer's random tag in the lower 32. So two writers that start at the same time never have the same epoch
(`sixfold_functions/volume/protocol/epoch.py`).

Related lists are parallel fields instead of a list of records, because these events are encoded in the append path.
"""

from __future__ import annotations

import msgspec

from sixfold_events.classes.event import Event

# Membership: the storage nodes of a volume, and requests to replace one.

MEMBERS_TOPIC = "volume.membership"


class NodePlacement(msgspec.Struct, frozen=True, kw_only=True):
    """Location of a storage node. Its name and partition are never reused."""

    node: str
    zone: str
    partition: int
    """Partition of `volume.redo` and `volume.node.requests`."""


class VolumeMembershipChanged(Event, topic="volume.redo", key="volume"):
    """The storage nodes of the volume, as decided by its writer.

    A node keeps the newest version that it read.
    """

    volume: str
    epoch: int
    """Epoch of the writer. A later epoch has priority, regardless of the version."""
    version: int
    """Ascends with each change; 0 is the initial set of six nodes."""
    placements: list[NodePlacement]
    """All storage nodes that the volume has or had, and those of cancelled replacements."""
    sets: list[list[str]]
    """One set of six nodes, or two sets that differ in one node during a replacement. Each set must reach its
    quorum."""
    previous: list[list[str]] = msgspec.field(default_factory=list)
    """Sets of the previous version, which must also reach their quorum until the change is complete; then empty."""


class VolumeReplaceRequested(Event, topic=MEMBERS_TOPIC, key="volume"):
    """A request to replace a storage node, or to cancel a running replacement."""

    volume: str
    request_id: str
    node: str
    """The node to replace."""
    undo: bool = False
    """Whether to cancel the incomplete replacement of `node`."""
    expires_at_ms: int = 0
    """A writer ignores the request after this time; 0 for no limit."""


class VolumeMembersAnnounced(Event, topic=MEMBERS_TOPIC, key="volume"):
    """The storage nodes of a volume, for readers, supervisors and the next writer.

    Only a hint: the membership stored by the nodes is authoritative. Published before a change and after its
    completion.
    """

    volume: str
    membership: VolumeMembershipChanged
    request_id: str = ""
    """The request that this event replies to."""
    rejection: str = ""
    """Why the request was rejected. Nothing was changed then."""


class VolumeKeyAdded(Event, topic="volume.keys", key="key_id"):
    """A wrapped data key for a volume's records. If the topic's first event has none, the volume is not encrypted."""

    key_id: str
    """The start of the wrapped key's SHA-256, as 16 hexadecimal digits. Each encrypted record contains it."""
    volume: str
    """The volume for which the key was made, and its KMS encryption context. A restore or clone inherits the key."""
    kms_key: str
    """ARN of the KMS key that wraps it."""
    wrapped_key: bytes
    created_at_ms: int
    """New records use the key with the latest time."""


# State of a storage node, included in most replies.


class VolumeNodeAcknowledged(Event, topic="volume.acks", key="volume"):
    """The records that a storage node has fsynced. Published for each batch of records from its partition."""

    volume: str
    node: str
    incarnation: int
    """Identifies the start of the node's process. Ascends; approximately Unix milliseconds."""
    sequence: int
    """Ascends within an incarnation, so that the newest acknowledgement can be identified."""
    epoch: int
    """Newest epoch that the node knows."""
    writer: str
    """Name of the writer that started this epoch."""
    log_epoch: int
    """Up to `complete_lsn`, the node has the same records as the volume had in this epoch."""
    complete_lsn: int
    """Segment complete LSN (SCL): all records up to here are on the node's disk."""
    consistent_lsn: int
    """Highest consistency point at or below `complete_lsn`."""
    consistent_epoch: int
    """Origin epoch of the record at `consistent_lsn`."""
    commit_lsn: int
    """All its records up to here are known to be durable, so no recovery changes them."""
    missing_first_lsn: int = 0
    """First LSN of a gap in the node's log: the node has later records, or knows that they exist; 0 if there is no
    gap."""
    missing_last_lsn: int = 0
    append_offset: int = 0
    """Offset in `volume.append` after the last append request whose records the node has."""
    joining: bool = False
    """Whether the node is being filled and does not count for a quorum, because it is new or has lost its log."""
    clock_ms: int = 0
    """Highest `committed_at_ms` that it has stored. The next writer uses higher ones."""
    last_batch_ms: int = 0
    """Highest `committed_at_ms` that it has stored from the writer of `epoch`; 0 if there is none."""
    membership_version: int = 0
    """Version of the stored membership."""
    membership_epoch: int = 0
    """Epoch of the writer that decided this membership; 0 for the initial one."""
    membership_committed: bool = True
    """Whether the node knows that the change to this version is complete."""


# Retention. The topic is compacted, so the last event of each kind is kept.

RETENTION_TOPIC = "volume.retention"


class VolumeTrimRequested(Event, topic=RETENTION_TOPIC, key="volume"):
    """A user's request to delete all records up to an LSN. A later request with a lower LSN has no effect."""

    volume: str
    lsn: int


RULE = "the rule of the volume"
"""Record key of all retention rules. It contains spaces, so it cannot equal the name of a volume, which is the key of
other events in this topic."""


class VolumeRetentionSet(Event, topic=RETENTION_TOPIC, key="rule"):
    """The retention rule of a volume: how long, or up to which size, writers keep its records."""

    volume: str
    age_ms: int = 0
    """Records that were committed longer ago may be deleted; 0 for no limit."""
    bytes: int = 0
    """The oldest records may be deleted if a node's log exceeds this size; 0 for no limit."""
    rule: str = RULE
    """Constant key of these events."""


# Backups and restored volumes.


class VolumeBackupAdvanced(Event, topic=RETENTION_TOPIC, key="backup"):
    """Progress of a backup. Storage nodes keep all records that it does not contain yet."""

    volume: str
    backup: str
    """URL of the object store, unique for each backup of the volume."""
    last_lsn: int
    """Everything up to here is durable in the object store."""


class VolumeRestored(Event, topic="volume.redo", key="volume"):
    """The volume starts with a history of another volume or its own, from a backup. First record of each partition.

    A storage node without a log restores it from the backup, up to exactly `last_lsn`, before it sends
    acknowledgements.
    """

    volume: str
    epoch: int
    """Higher than all epochs in the history. Only nodes restored from the same history to the same LSN have it."""
    url: str
    """URL of the object store, without credentials."""
    source: str
    """The volume in the backup."""
    last_lsn: int
    """The consistency point at which the new volume starts."""
    last_epoch: int
    """Origin epoch of the record at `last_lsn`."""
    at_ms: int
    """The volume contains exactly what was committed up to this time."""
    shared: bool = False
    """Whether this is a clone: nodes do not store the history, but read it from the backup when needed."""
    timeline: int = 0
    """Which history of the source it is. Each return of a lost volume under its own name starts a timeline."""
    first_lsn: int = 1
    """The volume's log starts here. A snapshot stands for the records before."""
    first_backlink_epoch: int = 0
    """Origin epoch of the record before `first_lsn`."""


REDO_TOPIC = "volume.redo"


class VolumeRedoBatch(Event, topic=REDO_TOPIC, key="volume"):
    """A batch of records for a storage node. It is stored atomically."""

    volume: str
    epoch: int
    """Epoch of the sending writer. A node rejects it if it knows a newer one."""
    origin_epoch: int
    """Epoch in which the records were first written. Older than `epoch` only for records resent by a recovery."""
    first_lsn: int
    """LSN of the first payload; the others follow without gaps. Without payloads, the next LSN."""
    backlink_lsn: int
    """LSN of the record before the first one."""
    backlink_epoch: int
    """Origin epoch of the record before the first one; 0 if there is none."""
    payloads: list[bytes]
    consistency_points: list[int] = msgspec.field(default_factory=list)
    """LSNs after which the volume is consistent. Includes the last record, unless its append continues in the next
    batch."""
    durable_lsn: int = 0
    """The writer's durable LSN (VDL) when it sent the batch."""
    request_ids: list[str] = msgspec.field(default_factory=list)
    """Append requests whose last record is in this batch."""
    request_last_lsns: list[int] = msgspec.field(default_factory=list)
    """For each of `request_ids`, the LSN of its last record."""
    request_sizes: list[int] = msgspec.field(default_factory=list)
    """For each of `request_ids`, its number of records."""
    request_offsets: list[int] = msgspec.field(default_factory=list)
    """For each of `request_ids`, its offset in `volume.append`."""
    committed_at_ms: int = 0
    """Time at which the writer created the batch, in Unix milliseconds. It never decreases with the LSN, also across
    writers. Without payloads: all future records of the volume get a higher time."""
    durable_at_ms: int = 0
    """When `durable_lsn` became durable, in Unix milliseconds of the writer's clock; 0 if unknown."""
    low_water_lsn: int = 0
    """Lowest LSN at which the volume is read. Older states are no longer needed."""
    backup_lsn: int = 0
    """All backups contain the records up to here; equals `low_water_lsn` if there are none."""
    trimmed_lsn: int = 0
    """A user requested the deletion of all records up to here."""


class VolumeEpochStarted(Event, topic=REDO_TOPIC, key="volume"):
    """A new writer takes over. A storage node that reads this ignores later records of older epochs."""

    volume: str
    epoch: int
    writer: str
    """Name of the new writer, for people."""


class VolumeLogTruncated(Event, topic=REDO_TOPIC, key="volume"):
    """After a recovery, the volume keeps only the records up to `durable_lsn`.

    `epoch` is that of the writer that recovered it.
    """

    volume: str
    epoch: int
    source_epoch: int
    """Log epoch of the storage node from which the recovery took the records."""
    durable_lsn: int
    """Last LSN that is kept."""
    upper_lsn: int
    """Older writers never allocated an LSN above this one."""


class VolumeNodeAdmitted(Event, topic=REDO_TOPIC, key="volume"):
    """A storage node that lost its log may count toward a quorum again, once it has all records up to `last_lsn`."""

    volume: str
    epoch: int
    node: str
    incarnation: int
    """The node's incarnation that is admitted. If the node loses its log again, it needs another admission."""
    last_lsn: int
    """Highest allocated LSN. The node cannot have acknowledged later records before the loss."""


class VolumeAppendRequested(Event, topic="volume.append", key="volume"):
    """A client's request to append records atomically."""

    volume: str
    request_id: str
    records: list[bytes]
    expires_at_ms: int = 0
    """A writer ignores the request after this time; 0 for no limit."""


class VolumeDurableAdvanced(Event, topic="volume.durable", key="volume"):
    """The writer's new durable LSN, and the append requests that became durable with it."""

    volume: str
    epoch: int
    durable_lsn: int
    append_offset: int
    """All requests below this offset of `volume.append` were answered, in this event or earlier."""
    request_ids: list[str] = msgspec.field(default_factory=list)
    first_lsns: list[int] = msgspec.field(default_factory=list)
    last_lsns: list[int] = msgspec.field(default_factory=list)
    errors: list[str] = msgspec.field(default_factory=list)
    """For each of `request_ids`, why it was rejected; empty if it is durable."""
    durable_at_ms: int = 0
    """When `durable_lsn` became durable, in Unix milliseconds of the writer's clock; 0 if unknown."""


class VolumeReadRequested(Event, topic="volume.node.requests", key="volume"):
    """A request to one storage node for records or, with `count` 0, only for its state."""

    volume: str
    node: str
    request_id: str
    from_lsn: int
    count: int
    epoch: int = 0
    """Epoch to which `durable_lsn` refers."""
    durable_lsn: int = 0
    """Read point: the reader knows that all records up to here are durable."""
    raw_batches: bool = False
    """For recovery and repair: return stored batches unchanged, durable or not, up to the node's SCL."""
    reply_partition: int = -1
    """Partition of `volume.node.requests` for a reply to another node; -1 for `volume.node.replies`, which all clients
    read."""


class VolumeReadReplied(Event, topic="volume.node.replies", key="volume"):
    """A storage node's reply: its state, and as many of the records as fit."""

    volume: str
    node: str
    request_id: str
    status: VolumeNodeAcknowledged
    first_lsn: int = 0
    payloads: list[bytes] = msgspec.field(default_factory=list)
    batches: list[bytes] = msgspec.field(default_factory=list)
    """Encoded VolumeRedoBatch values, if raw batches were requested."""
    error: str = ""
    epoch_start_lsn: int = -1
    """LSN after which the node's epoch started, from its VolumeLogTruncated; -1 if unknown."""
    epoch_start_source: int = 0
    epoch_start_upper_lsn: int = 0
    damaged: int = 0
    """Number of damaged places in its log that are not repaired yet."""
    membership: VolumeMembershipChanged | None = None
    """The newest stored membership; None for the initial one."""
    compacted_lsn: int = 0
    """Records up to here were deleted."""
    floor_epoch: int = 0
    """Origin epoch of the record at `compacted_lsn`. This and the next three fields are set only if raw batches were
    requested that the node has already deleted. A storage node that requested them then starts its log there."""
    floor_consistent_lsn: int = 0
    """Highest consistency point at or below `compacted_lsn`."""
    floor_consistent_epoch: int = 0
    """Origin epoch of the record at `floor_consistent_lsn`."""
    floor_append_offset: int = 0
    """Offset in `volume.append` after the requests up to `compacted_lsn`."""
    log_bytes: int = 0
    """Size of its segments on disk."""
    behind_bytes: int = 0
    """Size of the segments from the first batch in the reply on; 0 if no batch was requested."""
    free_bytes: int = -1
    """Space for new records on the node's disk; 0 if it accepts none, -1 if unknown."""


class VolumeScrubRequested(Event, topic="volume.node.requests", key="volume"):
    """A request to one storage node to verify its whole log now, and to repair damage."""

    volume: str
    node: str
    request_id: str


class VolumeScrubReported(Event, topic="volume.node.replies", key="volume"):
    """Progress of a verification. Several per request; the last one has `done` set."""

    volume: str
    node: str
    request_id: str
    done: bool
    read_bytes: int
    """Number of bytes verified so far."""
    total_bytes: int
    """Total number of bytes at the start."""
    damaged: int = 0
    """Number of damaged places found."""
    repaired: int = 0
    """Number of repaired places."""
    error: str = ""
    """Why the other damaged places are not repaired yet."""


class NodeStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The state of a storage node, according to its last acknowledgement."""

    node: str
    incarnation: int
    epoch: int
    log_epoch: int
    complete_lsn: int
    received_at_ms: int


class VolumeStatusChanged(Event, topic="volume.status", key="volume"):
    """The state of a volume: its durable LSN and its storage nodes, as derived from the nodes' acknowledgements."""

    volume: str
    epoch: int
    durable_lsn: int
    nodes: list[NodeStatus]


class VolumeReadPointReported(Event, topic="volume.read.points", key="volume"):
    """A reader's read point and progress. Writers ignore a reader that does not publish this every few seconds."""

    volume: str
    reader: str
    """Name of the reader, unique within the volume."""
    zone: str
    """Zone of the reader; empty if unknown."""
    node: str
    """The storage node whose partition it reads."""
    lsn: int
    """Oldest LSN at which it reads. Records of this state are still needed."""
    applied_lsn: int
    """It has applied all records up to here. Equals `lsn` if no older state is in use."""
    durable_lsn: int
    """Durable LSN known to the reader."""
    lag_ms: float
    """Delay from commit to visibility: age of the oldest record that is durable but not applied, or the delay of the
    last one; negative if unknown. Clocks of the machines may differ."""
    released: bool = False
    """Whether the reader stops and no longer needs any LSN."""


# Locations. The topic is compacted. Constant keys have a space, unlike the name of a node.

LOCATIONS_TOPIC = "volume.locations"


class VolumeNodeLocated(Event, topic=LOCATIONS_TOPIC, key="node"):
    """Where a storage node has its log. The node reports it when it starts and stops."""

    node: str
    zone: str
    """`SIXFOLD_ZONE` of its process; empty if that is not set."""
    machine: str
    """The host name."""
    data_dir: str
    pid: int
    pid_namespace: str
    """Identifies the machine and the container in which `pid` is valid; empty if unknown."""
    state: str
    """`running` (also after a crash), `stopped` or `deleted`."""


class VolumeZonesAssigned(Event, topic=LOCATIONS_TOPIC, key="subject"):
    """Says which storage nodes are supervised by their own zones. The home zone keeps the others."""

    first_partition: int
    """The nodes with this or a higher partition run in their own zones. It is 0 for a volume that began in zones."""
    subject: str = "the zones"


class VolumeStoreLocated(Event, topic=LOCATIONS_TOPIC, key="subject"):
    """The store to which the home zone backs up all volumes. Only the default volume's topic has it."""

    url: str
    store_id: str
    """The content of an object in that store."""
    subject: str = "the store"
