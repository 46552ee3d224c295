"""`sixfold volume replace` and `scrub`: replaces storage nodes, and checks and repairs their logs."""

from __future__ import annotations

import asyncio
import contextlib
import uuid
from collections.abc import Callable
from typing import Annotated

import msgspec
import typer
from rich.table import Table

from sixfold import errors, publisher
from sixfold.bus import own_events
from sixfold.bus.base import Record, TopicPartition
from sixfold.cli.command import Result, command
from sixfold.concurrency.waits import Wait
from sixfold.machine import clock as clocks
from sixfold.process import Process
from sixfold_events.types.volume import VolumeScrubReported, VolumeScrubRequested
from sixfold_functions.volume import topics
from sixfold_functions.volume.client import VolumeClient
from sixfold_functions.volume.errors import QuorumLostError, VolumeError
from sixfold_functions.volume.nodes import discovery, node_client
from sixfold_functions.volume.protocol import placement
from sixfold_functions.volume.protocol.membership import Membership
from sixfold_functions.volume.tracker.status import VolumeState

# Replacement of a node: checks before it starts, its progress and its result.

POLL_INTERVAL_S = 0.5


class NotReplacedError(VolumeError):
    """The replacement of a storage node did not complete: it was undone, or a new writer did not know of it."""


class Replacement(msgspec.Struct, frozen=True, kw_only=True):
    """The state of a storage node's replacement, as `sixfold volume replace` prints it."""

    volume: str
    node: str
    replacement: str
    undone: bool
    complete: bool
    version: int
    members: list[str]


async def start_replacement(volume: VolumeClient, node: str, *, undo: bool, timeout_s: float) -> Replacement:
    """Asks the volume's writer to replace `node` or, with `undo`, to cancel its replacement.

    Raises UsageError for an unknown node, QuorumLostError if the volume accepts no writes, and the errors of
    `VolumeClient.replace`.
    """
    members = volume.membership
    if node not in members.members:
        raise errors.UsageError(
            f"{node!r} is not a node of volume {volume.volume}; expected one of {', '.join(members.members)}"
        )
    status = await node_client.poll(volume.status, lambda state: state.writable)
    if not status.writable:
        raise QuorumLostError(
            f"node {node} cannot be replaced",
            [node_state.node for node_state in status.nodes if node_state.is_responding],
            volume=volume.volume,
            membership=members,
            joining=[node_state.node for node_state in status.nodes if node_state.state == "joining"],
            unknown=[node_state.node for node_state in status.nodes if node_state.state == "unknown"],
            outcome="Nothing was changed.",
        )
    replacement = members.change[1] if members.change is not None else ""
    membership = await volume.replace(node, undo=undo, timeout_s=timeout_s)
    if membership.change is not None:
        replacement = membership.change[1]
    return _build_replacement(volume.volume, node, replacement, membership, undo=undo, complete=False)


async def watch(
    volume: VolumeClient,
    pending: Replacement,
    *,
    clock: clocks.Clock,
    progress: Callable[[VolumeState], None] = lambda state: None,
) -> Replacement:
    """Waits, without a timeout, until a storage node has been replaced. The argument `pending` describes the replacement.

    Raises NotReplacedError if the replacement was cancelled.
    """
    removed, retained = (pending.replacement, pending.node) if pending.undone else (pending.node, pending.replacement)
    while True:
        members = volume.membership
        if members.is_committed and members.change is None and members.version >= pending.version:
            if removed not in members.members and retained in members.members:
                return _build_replacement(
                    pending.volume, pending.node, pending.replacement, members, undo=pending.undone, complete=True
                )
            raise NotReplacedError(
                f"volume {pending.volume}: the replacement was cancelled, because a new writer did not know it "
                f"or another request undid it. The nodes are {', '.join(members.members)}; start the replacement again "
                "if you still need it"
            )
        progress(await volume.status())
        await clock.sleep(POLL_INTERVAL_S)


def _build_replacement(
    volume: str, node: str, replacement: str, members: Membership, *, undo: bool, complete: bool
) -> Replacement:
    return Replacement(
        volume=volume,
        node=node,
        replacement=replacement,
        undone=undo,
        complete=complete,
        version=members.version,
        members=list(members.members),
    )


SILENCE_S = 10.0
"""Time without a report after which a node counts as not running."""


class ScrubResult(msgspec.Struct, frozen=True, kw_only=True):
    """The result of checking one storage node's log for damage, as `sixfold volume scrub` prints it."""

    node: str
    state: str
    """`ok`, `repaired`, `damaged` or `no response`."""
    read_bytes: int = 0
    damaged: int = 0
    """Number of damaged places."""
    repaired: int = 0
    error: str = ""


class ScrubFailedError(errors.SixfoldError):
    """A storage node has damage that could not be repaired, or did not reply."""


def build_scrub_result(
    node: str, report: VolumeScrubReported | None, volume: str = placement.DEFAULT_VOLUME
) -> ScrubResult:
    """Builds the result of checking the storage node `node` for damaged data.

    `report` is the node's last report, or None if the node has sent none.
    """
    if report is None or not report.done:
        start = placement.start_command(volume, node)
        return ScrubResult(node=node, state="no response", error=f"no report for {SILENCE_S:g} s: {start}")
    if report.repaired < report.damaged or report.error:
        state = "damaged"
    elif report.repaired:
        state = "repaired"
    else:
        state = "ok"
    return ScrubResult(
        node=node,
        state=state,
        read_bytes=report.read_bytes,
        damaged=report.damaged,
        repaired=report.repaired,
        error=report.error,
    )


@command()
async def scrub(
    process: Process,
    names: Annotated[
        list[str] | None,
        typer.Argument(help="Zones (a, b, c) or nodes, for example a1; by default all.", metavar="[NODE…]"),
    ] = None,
    volume: Annotated[str, typer.Option("--volume", help="Name of the volume.")] = placement.DEFAULT_VOLUME,
) -> Result:
    """Check the complete logs of nodes now, and repair damage from the other nodes.

    Exit code 1 if some damage could not be repaired or a node does not respond.

    Example:  sixfold volume scrub a1
    """
    members = await _load_membership(process, volume)
    nodes = discovery.select_nodes(names or ["all"], members.member_placements)
    with Wait(f"scrubbing {', '.join(nodes)}", "no node has replied yet") as wait:

        def on_report(report: VolumeScrubReported) -> None:
            wait.count(report.read_bytes, report.total_bytes, f"bytes of {report.node}")

        reports = await request_scrub(process, nodes, on_report, volume=volume)
    results = [build_scrub_result(node, reports.get(node), volume) for node in nodes]
    failures = [result for result in results if result.state in ("damaged", "no response")]
    message = "; ".join(f"node {result.node}: {result.error or result.state}" for result in failures)
    return Result(results, _build_table(results), error=ScrubFailedError(message) if failures else None)


def _build_table(results: list[ScrubResult]) -> Table:
    table = Table("Node", "State", "Read", "Damaged", "Repaired", box=None)
    for result in results:
        size = f"{result.read_bytes / 1_000_000:,.1f} MB"
        table.add_row(result.node, result.state, size, str(result.damaged), str(result.repaired))
    return table


async def _load_membership(process: Process, volume: str) -> Membership:
    bus = process.require_bus()
    await bus.create_topics(topics.build_specs(volume))
    return (await discovery.load(bus, process.registry, volume))[0].membership


async def request_scrub(
    process: Process,
    nodes: list[str],
    on_report: Callable[[VolumeScrubReported], None],
    *,
    volume: str = placement.DEFAULT_VOLUME,
    silence_s: float = SILENCE_S,
) -> dict[str, VolumeScrubReported]:
    """Asks the storage nodes named in `nodes` to check their logs for damage, and waits until they finish.

    Returns the last report of each node. The callback `on_report` gets every report. Stops waiting if no node sends a
    report for `silence_s` seconds.
    """
    bus = process.require_bus()
    names = placement.topics(volume)
    results = TopicPartition(names.node_replies, 0)
    partitions = {
        node_placement.node: node_placement.partition
        for node_placement in (await _load_membership(process, volume)).placements
    }
    requests = {node: VolumeScrubRequested(volume=volume, node=node, request_id=uuid.uuid4().hex) for node in nodes}
    waiting = {request.request_id for request in requests.values()}
    reports: dict[str, VolumeScrubReported] = {}
    received = asyncio.Queue[VolumeScrubReported]()

    def on_record(record: Record) -> None:
        event = own_events.try_decode(process.registry, record)
        if isinstance(event, VolumeScrubReported) and event.request_id in waiting:
            received.put_nowait(event)

    async with topics.listen(bus, {results: (await bus.offsets(results)).end}, process.clock, on_record):
        for node, request in requests.items():
            record = publisher.create_record(
                request,
                source="/volumes/scrub",
                clock=process.clock,
                partition=partitions[node],
                topic=names.node_requests,
            )
            await bus.publish([record])
        with contextlib.suppress(TimeoutError):
            while waiting:
                report = await asyncio.wait_for(received.get(), silence_s)
                reports[report.node] = report
                on_report(report)
                if report.done:
                    waiting.discard(report.request_id)
    return reports
