"""Quarantine of a damaged log, so that a storage node can start with an empty one."""

from __future__ import annotations

import asyncio
from pathlib import Path

import structlog

from sixfold import errors
from sixfold.bus.base import BusError
from sixfold.machine import clock as clocks
from sixfold.process import Process
from sixfold_functions.volume.nodes import node_client
from sixfold_functions.volume.nodes.disk import Disk
from sixfold_functions.volume.protocol import placement, quorum

ROUNDS = 5
"""How many times `quarantine` asks the other nodes for their status, because they may be starting, too."""
REPLY_TIMEOUT_S = 2.0
_QUARANTINE_INFIX = ".damaged-"


class QuarantineError(errors.SixfoldError):
    """A storage node's log cannot be opened, and the node cannot move it away and start with an empty log.

    The message says why.
    """


async def quarantine(
    process: Process, disk: Disk, directory: Path, damage: errors.SixfoldError, *, volume: str, node: str
) -> Path:
    """Moves the directory of `node` aside, because its log cannot be opened. Returns the new path.

    `damage` is the error that opening the log raised. The directory is never deleted. The node then starts with an
    empty log and gets all records from the other nodes. It may have acknowledged records that it no longer has, so it
    does not count for the quorum until it has caught up. A node that does not start would not count either, so the
    volume loses nothing.

    In two cases an operator must decide, because the volume may be close to losing data. If fewer than four of the
    other nodes count, this directory may be needed. If the node's directory was moved aside before, its disk should be
    checked. Then QuarantineError is raised and nothing is changed.
    """
    if earlier := [
        name for name in disk.names(directory.parent) if name.startswith(directory.name + _QUARANTINE_INFIX)
    ]:
        raise QuarantineError(
            f"{damage}. The node does not start with an empty log automatically, because it did so before and "
            f"{directory.parent / earlier[-1]} still exists: check the disk, and delete that directory once the "
            "volume has caught up"
        ) from damage
    voting = await _find_voting_nodes(process, volume, node)
    if len(voting) < quorum.FOUR_OF_SIX.write:
        raise QuarantineError(
            f"{damage}. The node does not start with an empty log automatically, because this directory may be "
            f"needed: {len(voting)} of the other nodes respond and count ({placement.describe(voting)}), "
            f"but {quorum.FOUR_OF_SIX.write} must. If others are stopped, start them: {placement.start_command(volume)}"
        ) from damage
    quarantine_path = directory.with_name(f"{directory.name}{_QUARANTINE_INFIX}{clocks.now_ms(process.clock)}")
    try:
        disk.rename(directory, quarantine_path)
        disk.sync_directory(directory.parent)
    except OSError as error:
        raise QuarantineError(f"{damage}. Cannot set the directory aside: {error.strerror}") from damage
    structlog.get_logger().error(
        "the node's log is damaged; its directory was set aside, and the node starts with an empty log",
        action="volume.node.set_aside",
        volume=volume,
        node=node,
        error=str(damage),
        directory=str(quarantine_path),
    )
    return quarantine_path


async def _find_voting_nodes(process: Process, volume: str, node: str) -> list[str]:
    """Returns the names of the storage nodes that reply and count for a quorum, without the node named `node`.

    While a node is being replaced, the volume has an old and a new set of nodes. Only the set with fewer such nodes is
    used for the result.
    """
    voting: list[str] = []
    try:
        async with node_client.open_client(process, volume) as client:
            members = client.membership
            others = [name for name in members.members if name != node]
            for _ in range(ROUNDS):
                replies = await client.request_all(others, timeout_s=REPLY_TIMEOUT_S)
                responding = [name for name, reply in replies.items() if not reply.status.joining]
                voting = min(
                    ([name for name in responding if name in node_set] for node_set in members.quorum_sets), key=len
                )
                if len(voting) >= quorum.FOUR_OF_SIX.write or process.stopping.is_set():
                    break
                await asyncio.sleep(0)
    except BusError as error:
        structlog.get_logger().warning("the bus is unavailable; retrying", action="volume.bus.failed", error=str(error))
    return voting
