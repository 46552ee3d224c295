"""Metrics of volumes on the gateway's `/metrics`: the state that `sixfold volume status` shows."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence

from sixfold.process import Process
from sixfold.telemetry.metrics import Metric, Sample
from sixfold_functions.volume.client import VolumeClient
from sixfold_functions.volume.protocol import placement
from sixfold_functions.volume.tracker.status import VolumeState

WRITABLE = Metric(
    "sixfold_volume_writable",
    "gauge",
    "1 if a write quorum of nodes responds and a writer is running; NaN if that depends on nodes that are unknown.",
)
DURABLE = Metric(
    "sixfold_volume_durable_lsn", "gauge", "Highest LSN up to which a write quorum has stored all records."
)
NODE_UP = Metric(
    "sixfold_volume_node_up",
    "gauge",
    "1 if the node responds, counts for the quorum, is undamaged and accepts records.",
)
NODE_LAG = Metric("sixfold_volume_node_lag_records", "gauge", "Records that the node is behind the most advanced one.")
NODE_LOG = Metric("sixfold_volume_node_log_bytes", "gauge", "Size of the node's log on its disk.")
NODE_FREE = Metric(
    "sixfold_volume_node_free_bytes", "gauge", "Free space for new records on the node's disk; at 0 it accepts none."
)
BACKUP_SILENT = Metric(
    "sixfold_volume_backup_silent_seconds",
    "gauge",
    "Time since the last report of the backup, which sends one every 30 s.",
)
METRICS = (WRITABLE, DURABLE, NODE_UP, NODE_LAG, NODE_LOG, NODE_FREE, BACKUP_SILENT)


async def collect_samples(process: Process) -> Sequence[Sample]:
    """Asks the storage nodes of the default volume for their state, and returns it as metrics."""
    async with VolumeClient(
        process.require_bus(), registry=process.registry, clock=process.clock, volume=placement.DEFAULT_VOLUME
    ) as client:
        return list(to_samples(await client.status()))


def to_samples(state: VolumeState) -> Iterator[Sample]:
    """Converts the state of a volume to metrics. Yields none if the volume was never used."""
    if all(node.state == "down" and not node.complete_lsn for node in state.nodes):
        return
    volume = {"volume": state.volume}
    is_writable = state.writable and state.writer_silent_s is not None and not state.has_no_writer
    yield Sample(WRITABLE.name, volume, math.nan if state.is_quorum_unknown else is_writable)
    yield Sample(DURABLE.name, volume, state.durable_lsn)
    for node in state.nodes:
        labels = {**volume, "node": node.node, "zone": node.zone}
        yield Sample(NODE_UP.name, labels, node.state in ("up", "catching up"))
        yield Sample(NODE_LAG.name, labels, node.lag)
        if node.log_bytes is not None:
            yield Sample(NODE_LOG.name, labels, node.log_bytes)
        if node.free_bytes is not None:
            yield Sample(NODE_FREE.name, labels, node.free_bytes)
    for backup in state.backups:
        yield Sample(BACKUP_SILENT.name, {**volume, "backup": backup.url}, round(backup.silent_s, 1))
