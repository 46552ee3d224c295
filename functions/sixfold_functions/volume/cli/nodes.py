"""`sixfold volume replace` and `scrub`: replaces storage nodes, and checks and repairs their logs."""

from __future__ import annotations

import asyncio
import uuid
from collections.abc import AsyncIterator, Callable, Sequence
from typing import Annotated

import msgspec
import typer
from rich.table import Table

from sixfold import clock as clocks
from sixfold import errors, publisher
from sixfold.bus.base import LATEST, Record, TopicPartition
from sixfold.cli import base as base_module
from sixfold.cli import output
from sixfold.process import Process
from sixfold.waits import Wait
from sixfold_events.types.volume import VolumeScrubReported, VolumeScrubRequested
from sixfold_functions.volume import discovery, topics
from sixfold_functions.volume.client import VolumeClient
from sixfold_functions.volume.errors import QuorumLostError, VolumeError
from sixfold_functions.volume.protocol import placement
from sixfold_functions.volume.protocol.membership import Membership
from sixfold_functions.volume.status import VolumeState

# Replacement of a node: checks before it starts, its progress and its result.

LOOK_S = 0.5


class NotReplacedError(VolumeError):
    """The replacement of a storage node did not complete: it was undone, or a new writer did not know of it."""


class Replaced(msgspec.Struct, frozen=True, kw_only=True):
    """The state of a storage node's replacement, as `sixfold volume replace` prints it."""

    volume: str
    copy: str
    replacement: str
    undone: bool
    complete: bool
    version: int
    members: list[str]


async def begin(volume: VolumeClient, copy: str, *, undo: bool, timeout_s: float) -> Replaced:
    """Asks the volume's writer to replace the node `copy` or, with `undo`, to cancel its replacement.

    Raises UsageError for an unknown node, QuorumLostError if the volume accepts no writes, and the errors of
    `VolumeClient.replace`.
    """
    members = volume.membership
    if copy not in members.members:
        raise errors.UsageError(f"{copy!r} is not a copy of volume {volume.volume}; expected one of {_names(members)}")
    status = await volume.status()
    if not status.writable:
        raise QuorumLostError(
            f"copy {copy} cannot be replaced",
            [each.copy for each in status.copies if each.state != "down"],
            volume=volume.volume,
            membership=members,
            joining=[each.copy for each in status.copies if each.state == "joining"],
            outcome="Nothing was changed.",
        )
    replacement = members.change[1] if members.change is not None else ""
    begun = await volume.replace(copy, undo=undo, timeout_s=timeout_s)
    if begun.change is not None:
        replacement = begun.change[1]
    return _of(volume.volume, copy, replacement, begun, undo=undo, complete=False)


async def watch(
    volume: VolumeClient,
    begun: Replaced,
    *,
    clock: clocks.Clock,
    progress: Callable[[VolumeState], None] = lambda state: None,
) -> Replaced:
    """Waits, without a timeout, until a storage node has been replaced. The argument `begun` describes the replacement.

    Raises NotReplacedError if the replacement was cancelled.
    """
    gone, stays = (begun.replacement, begun.copy) if begun.undone else (begun.copy, begun.replacement)
    while True:
        members = volume.membership
        if members.settled and members.change is None and members.version >= begun.version:
            if gone not in members.members and stays in members.members:
                return _of(begun.volume, begun.copy, begun.replacement, members, undo=begun.undone, complete=True)
            raise NotReplacedError(
                f"volume {begun.volume}: the replacement was cancelled, because a new writer did not know it "
                f"or another request undid it. The copies are {_names(members)}; start the replacement again "
                "if you still need it"
            )
        progress(await volume.status())
        await clock.sleep(LOOK_S)


def _of(volume: str, copy: str, replacement: str, members: Membership, *, undo: bool, complete: bool) -> Replaced:
    return Replaced(
        volume=volume,
        copy=copy,
        replacement=replacement,
        undone=undo,
        complete=complete,
        version=members.version,
        members=list(members.members),
    )


def _names(members: Membership) -> str:
    return ", ".join(members.members)


SILENCE_S = 10.0
"""Time without a report after which a node counts as not running."""


class Result(msgspec.Struct, frozen=True, kw_only=True):
    """The result of checking one storage node's log for damage, as `sixfold volume scrub` prints it."""

    copy: str
    state: str
    """`whole`, `mended`, `damaged` or `no answer`."""
    read_bytes: int = 0
    damaged: int = 0
    """Number of damaged places."""
    mended: int = 0
    error: str = ""


class NotWholeError(errors.SixfoldError):
    """A storage node has damage that could not be repaired, or did not reply."""


def result_of(copy: str, report: VolumeScrubReported | None, volume: str = placement.DEFAULT_VOLUME) -> Result:
    """Builds the result of checking the storage node `copy` for damaged data.

    `report` is the node's last report, or None if the node has sent none.
    """
    if report is None or not report.done:
        start = placement.starting(volume, copy)
        return Result(copy=copy, state="no answer", error=f"no report for {SILENCE_S:g} s: {start}")
    state = "damaged" if report.mended < report.damaged or report.error else "mended" if report.mended else "whole"
    return Result(
        copy=copy,
        state=state,
        read_bytes=report.read_bytes,
        damaged=report.damaged,
        mended=report.mended,
        error=report.error,
    )


def scrub(
    ctx: typer.Context,
    names: Annotated[
        list[str] | None,
        typer.Argument(help="Zones (a, b, c) or copies, for example a1; by default all.", metavar="[COPY…]"),
    ] = None,
    volume: Annotated[str, typer.Option("--volume", help="Name of the volume.")] = placement.DEFAULT_VOLUME,
    as_json: output.JsonOption = False,
) -> None:
    """Check the complete logs of copies now, and repair damage from the other copies.

    Exit code 1 if some damage could not be repaired or a copy does not respond.

    Example:  sixfold volume scrub a1
    """
    results = base_module.run(_scrub(ctx, volume, names or ["all"]))
    output.show(results, as_json=as_json, render=lambda: _table(results))
    bad = [result for result in results if result.state in ("damaged", "no answer")]
    if bad:
        output.fail(NotWholeError("; ".join(f"copy {result.copy}: {result.error or result.state}" for result in bad)))


def _table(results: list[Result]) -> Table:
    table = Table(box=None)
    for name in ("Copy", "State", "Read", "Damaged", "Mended"):
        table.add_column(name)
    for result in results:
        size = f"{result.read_bytes / 1_000_000:,.1f} MB"
        table.add_row(result.copy, result.state, size, str(result.damaged), str(result.mended))
    return table


async def _scrub(ctx: typer.Context, volume: str, names: list[str]) -> list[Result]:
    async with base_module.process(ctx) as process:
        members = await _members(process, volume)
        copies = discovery.named(names, members.member_places)
        with Wait(f"scrubbing {', '.join(copies)}", "no node has replied yet") as wait:

            def moved(report: VolumeScrubReported) -> None:
                wait.count(report.read_bytes, report.total_bytes, f"bytes of {report.copy}")

            said = await ask(process, copies, moved, volume=volume)
    return [result_of(copy, said.get(copy), volume) for copy in copies]


async def _members(process: Process, volume: str) -> Membership:
    bus = process.require_bus()
    await bus.create_topics(topics.specs(volume))
    return (await discovery.load(bus, process.registry, volume))[0].membership


async def ask(
    process: Process,
    copies: list[str],
    moved: Callable[[VolumeScrubReported], None],
    *,
    volume: str = placement.DEFAULT_VOLUME,
    silence_s: float = SILENCE_S,
) -> dict[str, VolumeScrubReported]:
    """Asks the storage nodes named in `copies` to check their logs for damage, and waits until they finish.

    Returns the last report of each node. The callback `moved` gets every report. Stops waiting if no node sends a
    report for `silence_s` seconds.
    """
    bus, names = process.require_bus(), placement.topics(volume)
    results = TopicPartition(names.node_replies, 0)
    partitions = {place.copy: place.partition for place in (await _members(process, volume)).places}
    requests = {copy: VolumeScrubRequested(volume=volume, copy=copy, request_id=uuid.uuid4().hex) for copy in copies}
    waiting = {request.request_id for request in requests.values()}
    said: dict[str, VolumeScrubReported] = {}
    async with bus.assign([results], start=LATEST) as consumer:
        await consumer.seek(results, (await bus.offsets(results)).end)
        for copy, request in requests.items():
            record = publisher.record_of(
                request,
                source="/volumes/scrub",
                clock=process.clock,
                partition=partitions[copy],
                topic=names.node_requests,
            )
            await bus.publish([record])
        heard = topics.follow(consumer, process.clock)
        try:
            while waiting:
                async with asyncio.timeout(silence_s):
                    for report in await _reports(process, heard, waiting):
                        said[report.copy] = report
                        moved(report)
                        if report.done:
                            waiting.discard(report.request_id)
        except TimeoutError:
            pass
    return said


async def _reports(
    process: Process, heard: AsyncIterator[Sequence[Record]], waiting: set[str]
) -> list[VolumeScrubReported]:
    """Waits for the next progress reports from storage nodes that are checking their logs, and returns them.

    Reads records from `heard`, and keeps only the reports whose request id is in `waiting`.
    """
    while True:
        found = []
        for record in await anext(heard):
            try:
                event = process.registry.decode(record.value, record.headers)
            except ValueError:
                continue
            if isinstance(event, VolumeScrubReported) and event.request_id in waiting:
                found.append(event)
        if found:
            return found
