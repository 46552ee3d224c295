"""Helpers of `sixfold volume append`, and the command `sixfold volume follow`.

A long append is sent in several requests. After an error, a report says which records are durable.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sequence
from typing import Annotated, NamedTuple, Protocol

import msgspec
import typer

from sixfold.cli import base, output
from sixfold.errors import SixfoldError
from sixfold.waits import Wait
from sixfold_functions.volume import client, errors
from sixfold_functions.volume.cli import status
from sixfold_functions.volume.protocol import placement, sequencer
from sixfold_functions.volume.protocol.replica import ConsistencyPoint
from sixfold_functions.volume.replica.replica import VolumeReplica

PART_RECORDS_MAX = 200
"""Maximum number of records per request of a long append. Small requests show the progress and can overlap."""
PART_BYTES_MAX = 262_144
REQUESTS_MAX = 4
"""Maximum number of requests in flight. They are still appended in order."""

INTERRUPTED = "interrupted"
"""Error text of an append that the user has interrupted."""


class Takes(Protocol):
    """The one method of `VolumeClient` that `sixfold volume append` needs, so that tests can pass a fake client."""

    async def append(self, records: Sequence[bytes], *, timeout_s: float = 10.0) -> client.AppendResult:
        """Appends `records` as one unit through the volume's writer."""


class Part(NamedTuple):
    """A slice of the command's input records that is sent in one append request."""

    first: int
    """Number of its first record in the input, starting with 1."""
    records: list[bytes]

    @property
    def last(self) -> int:
        return self.first + len(self.records) - 1


class Durable(msgspec.Struct, frozen=True, kw_only=True):
    """Consecutive input records that were appended successfully, with the consecutive LSNs that they got."""

    first_record: int
    """Its number in the input, starting with 1."""
    last_record: int
    first_lsn: int
    last_lsn: int


class Unknown(msgspec.Struct, frozen=True, kw_only=True):
    """Records that were not acknowledged but may still become durable."""

    first_record: int
    last_record: int


class Appended(msgspec.Struct, frozen=True, kw_only=True):
    """The result of `sixfold volume append`: which input records are durable, and which have an unknown outcome."""

    records: int
    """Number of acknowledged records."""
    first_lsn: int
    """Lowest and highest LSN of the acknowledged records; 0 if there are none."""
    last_lsn: int
    acknowledged: list[Durable]
    unknown: list[Unknown]
    skip: int
    """All records of the input up to this number are durable. Another run can continue after them."""
    error: str = ""
    """Why the append stopped before the last record; empty if it did not."""


def checked(records: Iterable[bytes], what: str, limits: sequencer.Limits | None = None) -> list[bytes]:
    """Checks the size of each record, and returns `records` as a list.

    Raises VolumeLimitError for the first record that is too large. The error message names it by the noun `what` and
    its number.
    """
    limits = limits or sequencer.Limits()
    found = list(records)
    for number, record in enumerate(found, 1):
        if len(record) > limits.record_bytes_max:
            raise errors.VolumeLimitError(
                f"{what} {number} has {len(record)} bytes; the maximum is {limits.record_bytes_max}. Nothing "
                "was appended"
            )
    return found


def parts(records: Sequence[bytes], *, skip: int = 0) -> list[Part]:
    """Splits `records` into slices that each fit into one append request. Leaves out the first `skip` records."""
    found: list[Part] = []
    size = 0
    for number in range(skip, len(records)):
        record = records[number]
        full = found and (len(found[-1].records) == PART_RECORDS_MAX or size + len(record) > PART_BYTES_MAX)
        if full or not found:
            found.append(Part(number + 1, []))
            size = 0
        found[-1].records.append(record)
        size += len(record)
    return found


async def append(
    volume: Takes,
    parts: Sequence[Part],
    *,
    timeout_s: float,
    progress: Callable[[int], None] = lambda count: None,
    stopping: asyncio.Event | None = None,
) -> Appended:
    """Appends `parts` in order, until one fails or `stopping` is set. Then waits for the requests in flight.

    A failure is in the result and is never raised.
    """
    outcomes: dict[int, client.AppendResult | SixfoldError] = {}
    failed: list[SixfoldError] = []
    places = asyncio.Semaphore(REQUESTS_MAX)

    async def one(number: int) -> None:
        part = parts[number]
        try:
            outcomes[number] = await volume.append(part.records, timeout_s=timeout_s)
            progress(len(part.records))
        except SixfoldError as error:
            outcomes[number] = error
            failed.append(error)
        finally:
            places.release()

    async with asyncio.TaskGroup() as group:
        for number in range(len(parts)):
            await places.acquire()
            if stopping is not None and stopping.is_set():
                failed.append(errors.PartlyAppendedError(INTERRUPTED))
            if failed:
                break
            group.create_task(one(number))
    return _report(parts, outcomes, failed)


def _report(
    parts: Sequence[Part],
    outcomes: dict[int, client.AppendResult | SixfoldError],
    failed: list[SixfoldError],
) -> Appended:
    durable: list[Durable] = []
    unknown: list[Unknown] = []
    skip = parts[0].first - 1
    for number, outcome in sorted(outcomes.items()):
        part = parts[number]
        if isinstance(outcome, client.AppendResult):
            durable.append(
                Durable(
                    first_record=part.first,
                    last_record=part.last,
                    first_lsn=outcome.first_lsn,
                    last_lsn=outcome.last_lsn,
                )
            )
            skip = part.last if skip == part.first - 1 else skip
        elif not isinstance(outcome, errors.RequestRefusedError | errors.VolumeLimitError):
            unknown.append(Unknown(first_record=part.first, last_record=part.last))
    return Appended(
        records=sum(each.last_record - each.first_record + 1 for each in durable),
        first_lsn=min((each.first_lsn for each in durable), default=0),
        last_lsn=max((each.last_lsn for each in durable), default=0),
        acknowledged=_merged(durable),
        unknown=unknown,
        skip=skip,
        error=str(failed[0]) if failed else "",
    )


def _merged(ranges: list[Durable]) -> list[Durable]:
    merged: list[Durable] = []
    for each in ranges:
        before = merged[-1] if merged else None
        if before and (before.last_record + 1, before.last_lsn + 1) == (each.first_record, each.first_lsn):
            merged[-1] = msgspec.structs.replace(before, last_record=each.last_record, last_lsn=each.last_lsn)
        else:
            merged.append(each)
    return merged


def ended(done: Appended, total: int, what: str, volume: str = placement.DEFAULT_VOLUME) -> errors.PartlyAppendedError:
    """Creates the error for an append that stopped early. `done` is its result, and `total` its number of records.

    `what` is the word that the error message uses for a record: "line" or "record".
    """
    if not done.acknowledged and len(done.unknown) <= 1:
        return errors.PartlyAppendedError(done.error)  # it was the first part, so its error is sufficient
    ranges = "; ".join(
        f"{what}s {each.first_record} to {each.last_record} at LSN {each.first_lsn} to {each.last_lsn}"
        for each in done.acknowledged
    )
    text = f"{done.records} of {total} records were acknowledged{f': {ranges}' if ranges else ''}. Then: {done.error}"
    if done.unknown:
        unknown = ", ".join(f"{each.first_record} to {each.last_record}" for each in done.unknown)
        text += (
            f"\nNot acknowledged, but perhaps durable: {what}s {unknown}. Before you append them again, check the "
            "newest records: "
        )
        which = "" if volume == placement.DEFAULT_VOLUME else f" --volume {volume}"
        if done.last_lsn:
            text += f"sixfold volume read --from {done.last_lsn + 1}{which}"
        else:
            text += f"sixfold volume status{which} shows the last LSN"
    return errors.PartlyAppendedError(
        f"{text}\nTo continue after {what} {done.skip}, run the same command with --skip {done.skip}"
    )


# `sixfold volume follow`: prints records as they become visible.


def follow(
    ctx: typer.Context,
    start: Annotated[
        int | None, typer.Option("--from", min=1, help="LSN of the first record; by default only new records.")
    ] = None,
    count: Annotated[int | None, typer.Option("--count", min=1, help="Stop after this many records.")] = None,
    volume: Annotated[str, typer.Option("--volume", help="Name of the volume.")] = placement.DEFAULT_VOLUME,
    as_json: output.JsonOption = False,
) -> None:
    """Print records as they become visible on a read replica, until Ctrl-C. The command is that replica.

    With --json, each record is one object per line, with its bytes in base64.

    Example:  sixfold volume follow --from 1 --count 3
    """
    base.run(_follow(ctx, volume, start, count, as_json=as_json))


async def _follow(ctx: typer.Context, volume: str, start: int | None, count: int | None, *, as_json: bool) -> None:
    enough = asyncio.Event()
    left = count

    def show(point: ConsistencyPoint) -> None:
        nonlocal left
        for lsn, record in enumerate(point.records, point.first_lsn):
            if left == 0:
                break
            left = None if left is None else left - 1
            if as_json:
                output.line({"lsn": lsn, "data": record})
            else:
                output.console.out(status.line(lsn, record), highlight=False)
        if left == 0:
            enough.set()

    async with base.process(ctx) as process:
        replica = VolumeReplica(
            process.require_bus(),
            registry=process.registry,
            clock=process.clock,
            apply=show,
            volume=volume,
            start_lsn=None if start is None else start - 1,
        )
        async with replica:
            if not replica.answering:
                output.errors.print(
                    "none of the six copies responds, so nothing is shown until they do; start them: "
                    f"{placement.starting(volume)} (or the system: sixfold up)"
                )
            with Wait("waiting for new records; stop with Ctrl-C", is_endless=True):
                await _until(replica, enough)


async def _until(replica: VolumeReplica, stopping: asyncio.Event) -> None:
    """Waits until `stopping` is set. If `replica` fails first, raises its error."""
    ended, stopped = asyncio.create_task(replica.ended()), asyncio.create_task(stopping.wait())
    try:
        await asyncio.wait([ended, stopped], return_when=asyncio.FIRST_COMPLETED)
        if ended.done():
            ended.result()
    finally:
        for task in (ended, stopped):
            task.cancel()
        await asyncio.gather(ended, stopped, return_exceptions=True)
