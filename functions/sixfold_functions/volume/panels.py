"""The dashboard's panel for volumes: the six copies in their zones, and the durable LSN."""

from __future__ import annotations

from sixfold.dashboard import blocks
from sixfold.dashboard.blocks import Block, Note, Page, QuorumNode, Status, Table, Tile, Tiles, link
from sixfold.dashboard.panel import Panel, View
from sixfold.errors import unknown_name_error
from sixfold_functions.volume.client import VolumeClient
from sixfold_functions.volume.protocol import placement, quorum
from sixfold_functions.volume.tracker.status import VolumeState

_PREFIX = f"{placement.topics(placement.DEFAULT_VOLUME).durable}."


def _to_megabytes(size_bytes: int | None) -> float | None:
    return None if size_bytes is None else round(size_bytes / 1e6, 1)


def _summarize_health(state: VolumeState) -> tuple[Status, str]:
    if state.is_quorum_unknown:
        return Status("quorum unknown", "warning"), f"{state.describe_unknown_quorum()}. {state.describe_remedy()}"
    if not state.writable:
        needs = f"{state.responding_nodes} of {len(state.nodes)} nodes respond, and a write needs {quorum.FOUR_OF_SIX.write}"
        return Status("no writes", "bad"), f"{needs} with a log and free disk space. {state.describe_remedy()}"
    if state.has_no_writer:
        return Status("no writer", "bad"), "No writer is running. Reads still work."
    if unhealthy := [f"{node.node} is {node.state}" for node in state.nodes if node.state not in ("up", "catching up")]:
        return Status("degraded", "warning"), f"Writes continue, but {', '.join(unhealthy)}."
    return Status("writes and reads", "good"), ""


async def _show(view: View) -> Page:
    process = view.process
    default = placement.DEFAULT_VOLUME
    others = sorted(
        topic.removeprefix(_PREFIX)
        for topic in await process.require_bus().count_partitions()
        if topic.startswith(_PREFIX)
    )
    name = view.query.get("name", default)
    if name not in (default, *others):  # a client would create its topics
        raise unknown_name_error("volume", name[:200], (default, *others), "the panel Volumes lists all")
    async with VolumeClient(
        process.require_bus(), registry=process.registry, clock=process.clock, volume=name
    ) as client:
        state = await client.status()
    status, problem = _summarize_health(state)
    page_blocks: list[Block] = [Note(blocks.sentence(problem), status.tone)] if problem else []
    if state.replaced:
        page_blocks.append(Note(f"{state.replacement} is replacing {state.replaced}.", "busy"))
    responding = Tile("Nodes that respond", f"{state.responding_nodes} of {len(state.nodes)}")
    page_blocks.append(Tiles([Tile("Durable LSN", state.durable_lsn), responding, Tile("Epoch", state.epoch)]))
    nodes = [QuorumNode(node.node, node.location, blocks.status(node.state), node.complete_lsn) for node in state.nodes]
    caption = f"{quorum.FOUR_OF_SIX.write} nodes have all records up to LSN {state.durable_lsn:,}"
    page_blocks.append(blocks.Quorum("Nodes", nodes, state.durable_lsn, caption))
    disks = [
        (
            node.node,
            node.lag,
            node.first_lsn,
            node.damaged,
            _to_megabytes(node.log_bytes),
            _to_megabytes(node.free_bytes),
        )
        for node in state.nodes
    ]
    page_blocks.append(
        Table("Disks", ("Node", "Records behind", "First LSN", "Damaged places", "Log, MB", "Free, MB"), disks)
    )
    if replicas := [
        (replica.replica, replica.zone, replica.applied_lsn, replica.lag, replica.lag_ms) for replica in state.replicas
    ]:
        page_blocks.append(Table("Replicas", ("Replica", "Zone", "Applied LSN", "Records behind", "Lag, ms"), replicas))
    backups = [(backup.url, backup.last_lsn, blocks.duration(backup.silent_s)) for backup in state.backups]
    page_blocks.append(
        Table("Backups", ("Place", "Last LSN", "Time since its report"), backups, "No backup has reported.")
    )
    tabs = [link(default, "volumes"), *(link(other, "volumes", name=other) for other in others)]
    return Page(f"Volume {name}", page_blocks, status, tabs=tabs if others else ())


panel = Panel(name="volumes", title="Volumes", group="Storage", show=_show)
