"""Helpers of `sixfold volume append` and `read --follow`.

A long append is sent in several requests. After an error, a report says which records are durable.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple, Protocol

import msgspec
import typer

from sixfold.cli import base, output
from sixfold.concurrency.tasks import race
from sixfold.concurrency.waits import Wait
from sixfold.errors import SixfoldError
from sixfold_functions.volume import client, errors
from sixfold_functions.volume.cli import status
from sixfold_functions.volume.encryption.settings import read_settings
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
_NOTHING_WRITTEN = (
    errors.RequestRejectedError,
    errors.VolumeLimitError,
    errors.KeyAccessDeniedError,
    errors.KeyServiceUnavailableError,
)


class Appender(Protocol):
    """The one method of `VolumeClient` that `sixfold volume append` needs, so that tests can pass a fake client."""

    async def append(self, records: Sequence[bytes], *, timeout_s: float = 10.0) -> client.AppendResult:
        """Appends `records` as one unit through the volume's writer."""


class InputSlice(NamedTuple):
    """A slice of the command's input records that is sent in one append request."""

    first: int
    """Number of its first record in the input, starting with 1."""
    records: list[bytes]

    @property
    def last(self) -> int:
        return self.first + len(self.records) - 1


class DurableRange(msgspec.Struct, frozen=True, kw_only=True):
    """Consecutive input records that were appended successfully, with the consecutive LSNs that they got."""

    first_record: int
    """Its number in the input, starting with 1."""
    last_record: int
    first_lsn: int
    last_lsn: int


class UnknownRange(msgspec.Struct, frozen=True, kw_only=True):
    """Records that were not acknowledged but may still become durable."""

    first_record: int
    last_record: int


class AppendReport(msgspec.Struct, frozen=True, kw_only=True):
    """The result of `sixfold volume append`: which input records are durable, and which have an unknown outcome."""

    records: int
    """Number of acknowledged records."""
    first_lsn: int
    """Lowest and highest LSN of the acknowledged records; 0 if there are none."""
    last_lsn: int
    acknowledged: list[DurableRange]
    unknown: list[UnknownRange]
    skip: int
    """All records of the input up to this number are durable. Another run can continue after them."""
    error: str = ""
    """Why the append stopped before the last record; empty if it did not."""


def validate_sizes(records: Iterable[bytes], unit: str) -> list[bytes]:
    """Checks the size of each record, and returns `records` as a list.

    Raises VolumeLimitError for the first record that is too large. The error message names it by the noun `unit` and
    its number.
    """
    limits = sequencer.WriterLimits()
    validated = list(records)
    for number, record in enumerate(validated, 1):
        if len(record) > limits.record_bytes_max:
            raise errors.VolumeLimitError(
                f"{unit} {number} has {len(record)} bytes; the maximum is {limits.record_bytes_max}. Nothing "
                "was appended"
            )
    return validated


def split_into_parts(records: Sequence[bytes], *, skip: int = 0) -> list[InputSlice]:
    """Splits `records` into slices that each fit into one append request. Leaves out the first `skip` records."""
    slices: list[InputSlice] = []
    size = 0
    for number in range(skip, len(records)):
        record = records[number]
        full = slices and (len(slices[-1].records) == PART_RECORDS_MAX or size + len(record) > PART_BYTES_MAX)
        if full or not slices:
            slices.append(InputSlice(number + 1, []))
            size = 0
        slices[-1].records.append(record)
        size += len(record)
    return slices


async def append(
    volume: Appender,
    parts: Sequence[InputSlice],
    *,
    timeout_s: float,
    progress: Callable[[int], None] = lambda count: None,
    stopping: asyncio.Event | None = None,
) -> AppendReport:
    """Appends `parts` in order, until one fails or `stopping` is set. Then waits for the requests in flight.

    A failure is in the result and is never raised.
    """
    outcomes: dict[int, client.AppendResult | SixfoldError] = {}
    failed: list[SixfoldError] = []
    slots = asyncio.Semaphore(REQUESTS_MAX)

    async def append_part(number: int) -> None:
        part = parts[number]
        try:
            outcomes[number] = await volume.append(part.records, timeout_s=timeout_s)
            progress(len(part.records))
        except SixfoldError as error:
            outcomes[number] = error
            failed.append(error)
        finally:
            slots.release()

    async with asyncio.TaskGroup() as group:
        for number in range(len(parts)):
            await slots.acquire()
            if stopping is not None and stopping.is_set():
                failed.append(errors.PartlyAppendedError(INTERRUPTED))
            if failed:
                break
            group.create_task(append_part(number))
    return _build_report(parts, outcomes, failed)


def _build_report(
    parts: Sequence[InputSlice],
    outcomes: dict[int, client.AppendResult | SixfoldError],
    failed: list[SixfoldError],
) -> AppendReport:
    durable: list[DurableRange] = []
    unknown: list[UnknownRange] = []
    skip = parts[0].first - 1
    for number, outcome in sorted(outcomes.items()):
        part = parts[number]
        if isinstance(outcome, client.AppendResult):
            durable.append(
                DurableRange(
                    first_record=part.first,
                    last_record=part.last,
                    first_lsn=outcome.first_lsn,
                    last_lsn=outcome.last_lsn,
                )
            )
            skip = part.last if skip == part.first - 1 else skip
        elif not isinstance(outcome, _NOTHING_WRITTEN):
            unknown.append(UnknownRange(first_record=part.first, last_record=part.last))
    return AppendReport(
        records=sum(record_range.last_record - record_range.first_record + 1 for record_range in durable),
        first_lsn=min((record_range.first_lsn for record_range in durable), default=0),
        last_lsn=max((record_range.last_lsn for record_range in durable), default=0),
        acknowledged=_merge_ranges(durable),
        unknown=unknown,
        skip=skip,
        error=str(failed[0]) if failed else "",
    )


def _merge_ranges(ranges: list[DurableRange]) -> list[DurableRange]:
    merged: list[DurableRange] = []
    for record_range in ranges:
        before = merged[-1] if merged else None
        if before and (before.last_record + 1, before.last_lsn + 1) == (
            record_range.first_record,
            record_range.first_lsn,
        ):
            merged[-1] = msgspec.structs.replace(
                before, last_record=record_range.last_record, last_lsn=record_range.last_lsn
            )
        else:
            merged.append(record_range)
    return merged


def interrupted_error(
    report: AppendReport, total: int, unit: str, volume: str = placement.DEFAULT_VOLUME
) -> errors.PartlyAppendedError:
    """Creates the error for an append that stopped early. `report` is its result, and `total` its number of records.

    `unit` is the word that the error message uses for a record: "line" or "record".
    """
    if not report.acknowledged and len(report.unknown) <= 1:
        return errors.PartlyAppendedError(report.error)  # it was the first part, so its error is sufficient
    ranges = "; ".join(
        f"{unit}s {record_range.first_record} to {record_range.last_record} at LSN {record_range.first_lsn} to {record_range.last_lsn}"
        for record_range in report.acknowledged
    )
    text = (
        f"{report.records} of {total} records were acknowledged{f': {ranges}' if ranges else ''}. Then: {report.error}"
    )
    if report.unknown:
        unknown = ", ".join(
            f"{record_range.first_record} to {record_range.last_record}" for record_range in report.unknown
        )
        text += (
            f"\nNot acknowledged, but perhaps durable: {unit}s {unknown}. Before you append them again, check the "
            "newest records: "
        )
        volume_option = "" if volume == placement.DEFAULT_VOLUME else f" --volume {volume}"
        if report.last_lsn:
            text += f"sixfold volume read --from {report.last_lsn + 1}{volume_option}"
        else:
            text += f"sixfold volume status{volume_option} shows the last LSN"
    return errors.PartlyAppendedError(
        f"{text}\nTo continue after {unit} {report.skip}, run the same command with --skip {report.skip}"
    )


# `sixfold volume read --follow`: prints records as they become visible.


async def follow(ctx: typer.Context, volume: str, start: int | None, count: int | None, *, as_json: bool) -> None:
    """Runs a read replica, and prints `count` records from the LSN `start`. None means all, and only new ones."""
    enough = asyncio.Event()
    remaining = count

    def show(point: ConsistencyPoint) -> None:
        nonlocal remaining
        for lsn, record in enumerate(point.records, point.first_lsn):
            if remaining == 0:
                break
            remaining = None if remaining is None else remaining - 1
            if as_json:
                output.print_json({"lsn": lsn, "data": record})
            else:
                output.console.out(status.format_line(lsn, record), highlight=False)
        if remaining == 0:
            enough.set()

    async with base.process(ctx) as process:
        replica = VolumeReplica(
            process.require_bus(),
            registry=process.registry,
            clock=process.clock,
            apply=show,
            volume=volume,
            start_lsn=None if start is None else start - 1,
            key_settings=read_settings({}, os.environ, process.data_dir),
        )
        async with replica:
            if not replica.responding_nodes:
                output.errors.print(
                    "none of the six nodes responds, so nothing is shown until they do; start them: "
                    f"{placement.start_command(volume)} (or the system: sixfold up)"
                )
            with Wait("waiting for new records; stop with Ctrl-C", is_endless=True):
                await race(replica.wait_closed(), enough.wait())
