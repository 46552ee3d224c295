"""The services and the function of a volume: one writer, six storage nodes, the quorum tracker and the backup.

The topics are those of the default volume. The topics of another volume end in its name.
"""

from __future__ import annotations

from sixfold import Context, function, service
from sixfold.process import Process
from sixfold_events.types.volume import VolumeMembersAnnounced, VolumeNodeAcknowledged, VolumeStatusChanged
from sixfold_functions.volume.nodes import locations
from sixfold_functions.volume.protocol import placement
from sixfold_functions.volume.tracker import tracking

TOPICS = placement.topics(placement.DEFAULT_VOLUME)


@service(
    name="volume.writer",
    reads=(
        TOPICS.append,
        TOPICS.acks,
        TOPICS.durable,
        TOPICS.membership,
        TOPICS.node_replies,
        TOPICS.read_points,
        TOPICS.retention,
        TOPICS.keys,
        "kms.replies",
    ),
    writes=(
        TOPICS.redo,
        TOPICS.log,
        TOPICS.durable,
        TOPICS.membership,
        TOPICS.node_requests,
        TOPICS.retention,
        TOPICS.keys,
        "kms.requests",
    ),
    options="volume",
    settings=("kms-key", "kms-role", "kms-token-file", "gateway-url"),
    preload="sixfold_functions.volume.services.writer",
)
async def write(process: Process) -> None:
    """Publishes each batch of appends to six partitions of the redo topic, one for each storage node. Announces it as
    durable when four nodes have acknowledged it.

    The implementation is `run_writer` in `services/writer.py`.
    """
    from sixfold_functions.volume.services.writer import run_writer

    await run_writer(process)


@service(
    name="volume.storage",
    reads=(TOPICS.redo, TOPICS.node_requests, TOPICS.node_replies, TOPICS.membership, TOPICS.locations),
    writes=(
        TOPICS.acks,
        TOPICS.node_replies,
        TOPICS.node_requests,
        TOPICS.membership,
        TOPICS.read_points,
        TOPICS.locations,
    ),
    options=("volume", "node"),
    settings="scrub-mb-per-s",
    instances=[{"node": node} for node in placement.NODES],  # a1, a2, b1, b2, c1, c2: two in each zone
    current=locations.list_processes,
    preload="sixfold_functions.volume.services.storage",
    stops_after=("volume.writer", "volume.backup"),
)
async def store(process: Process) -> None:
    """Consumes one node's partition of the redo topic, syncs the records to that node's disk, and acknowledges them.

    The implementation is `run_storage` in `services/storage.py`.
    """
    from sixfold_functions.volume.services.storage import run_storage

    await run_storage(process)


@function(
    name="volume.tracker",
    on=[VolumeNodeAcknowledged, VolumeMembersAnnounced],
    emits=VolumeStatusChanged,
    tables={"volumes": tracking.VolumeRow},
)
async def track(event: VolumeNodeAcknowledged | VolumeMembersAnnounced, ctx: Context) -> None:
    """Counts the quorum for `sixfold volume status`. Appends do not wait for it, because the writer counts, too."""
    volumes = ctx.table("volumes", tracking.VolumeRow)
    row, status = tracking.apply(await volumes.get(event.volume, tracking.VolumeRow()), event, ctx.record.timestamp_ms)
    volumes.put(event.volume, row)
    if status is not None:
        ctx.emit(status)


@service(
    name="volume.backup",
    reads=(TOPICS.node_replies, TOPICS.membership, TOPICS.keys, TOPICS.durable),
    writes=(TOPICS.node_requests, TOPICS.retention, TOPICS.keys, "system.zones"),
    options=("volume", "to", "retention-days"),
    preload="sixfold_functions.volume.services.backup",
    stops_after="volume.writer",
)
async def back_up(process: Process) -> None:
    """Continuously copies the durable records from the storage nodes to a directory or an object store."""
    from sixfold_functions.volume.services.backup import run_backup

    await run_backup(process)


async def sync_zone(process: Process) -> None:
    """Places the nodes of the default volume, and makes this zone use the home zone's store."""
    from sixfold_functions.volume.backup import shared_store

    await locations.assign_zones(process, placement.DEFAULT_VOLUME)
    await shared_store.sync(process)
