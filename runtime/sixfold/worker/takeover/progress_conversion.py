"""Converts the progress beyond a committed offset, so that each ordering skips what another has handled.

Time order stores a frontier: a record is handled if its origin is not after it. All other orderings store a list of the
finished offsets, and all orderings read that list. A frontier means something else to another ordering, and also to time
order if other functions write the topic now. So the next owner reads those records once, and lists the handled ones.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable

import msgspec

from sixfold import errors
from sixfold.bus import binding, offset_metadata, origin, reader
from sixfold.bus.base import Bus, Record, TopicPartition
from sixfold.bus.offset_metadata import Range
from sixfold.declaration.functions import AnyFunction
from sixfold.worker.event_time.partition import PartitionCheckpoint, build_sort_key
from sixfold.worker.event_time.sequencer import Checkpoint
from sixfold.worker.ordering.origins import Writers
from sixfold.worker.takeover.declaration_check import IncompatibleChangeError

LIST_CHARS_MAX = 600
"""Limit of a converted list. The new owner needs the rest of the metadata for its own gaps (`row_locks.py`)."""


def check_parts(function: AnyFunction, partition: TopicPartition, metadata: str) -> None:
    """Raises DeclarationError if the metadata of an offset has a part that this version does not know or cannot finish."""
    if batch := offset_metadata.get_part(offset_metadata.BATCH_PREFIX, metadata):
        is_read = partition.topic in function.resolve_sources([partition.topic])
        if not (function.has_repeatable_batches and is_read and offset_metadata.decode_batch(metadata)):
            raise errors.DeclarationError(
                f"{function.name}: {partition.topic}:{partition.partition} has the unfinished repeatable batch "
                f"{batch.rpartition('.')[2]}, which this version cannot repeat. Run the version that began it until it is "
                "finished, and stop that one. Otherwise, delete what it has written under this id, and run "
                f"{offset_metadata.format_batch_rewind(function.name, partition)}"
            )
    if part := offset_metadata.find_unknown_part(metadata):
        name = function.name
        tables = " --tables keep" if function.tables else ""
        raise errors.DeclarationError(
            f"{name}: the offset of {partition.topic}:{partition.partition} has the unknown part {part!r}, so it is "
            "unknown which events are handled. If a newer version of Sixfold has committed it, run that version. "
            f"To continue at the offset: `sixfold rewind {name} --to committed{tables}`"
        )


async def convert(
    bus: Bus,
    function: AnyFunction,
    partition: TopicPartition,
    *,
    base: int,
    metadata: str,
    checkpoint: Checkpoint | None,
    writers: Writers,
) -> str:
    """Returns the `metadata` of the offset `base` in a form that `function` reads.

    `checkpoint` is what time order has stored for the partition's number, and `writers` write its topic now. Raises
    IncompatibleChangeError if the list would be too long for a function that must not repeat events.
    """
    end = offset_metadata.decode_read(base, metadata)
    stored = None if checkpoint is None else checkpoint.partitions.get(partition.topic)
    if checkpoint is None or stored is None or end == base or base < stored.offset:
        return metadata
    old_writers = stored.writers or writers
    if function.ordering == "time" and old_writers == writers and not stored.frontier:
        return metadata
    if old_writers.is_empty:
        handled = [(base, min(stored.outside_end, end))]
    else:
        frontier = stored.frontier or checkpoint.frontier
        handled = await _list_handled(
            bus, partition, (base, end), lambda record: is_handled(record, stored, old_writers, frontier)
        )
    finished = offset_metadata.encode(base, _merge([*handled, *offset_metadata.decode(base, metadata).ranges]))
    may_repeat = function.delivery == "at-least-once" and not function.tables
    if len(finished) > LIST_CHARS_MAX and not may_repeat:
        change = "other functions now write it" if function.ordering == "time" else 'it had ordering="time"'
        raise IncompatibleChangeError(
            f"{function.name}: cannot list which events of {partition.topic}:{partition.partition} are handled, because "
            f"{change} and is far behind; run the previous version until it has caught up, and make the change then"
        )
    return offset_metadata.replace_parts(metadata, (offset_metadata.PREFIX, offset_metadata.READ_PREFIX), finished)


async def _list_handled(
    bus: Bus, partition: TopicPartition, span: Range, predicate: Callable[[Record], bool]
) -> list[Range]:
    """Reads the records in `span`, and returns the ranges of the handled ones. Offsets without a record split none."""
    first, end = span
    readable = await bus.offsets(partition)
    ends: dict[int, int] = {}
    start: int | None = None
    async with bus.assign([partition]) as consumer:
        await consumer.seek(partition, max(first, readable.start))
        async for records in reader.read_to_end(consumer, {partition: min(end, readable.end)}):
            for record in itertools.takewhile(lambda record: record.offset < end, records):
                if not predicate(record):
                    start = None
                    continue
                if start is None:
                    start = record.offset
                ends[start] = record.offset + 1
    return list(ends.items())


def is_handled(record: Record, stored: PartitionCheckpoint, writers: Writers, frontier: bytes) -> bool:
    """The rule of `TimeOrderedPartition.track`, for the writers that the checkpoint had."""
    inherited = dict(binding.verify(record).headers).get(origin.HEADER)
    if inherited is None or not writers.accepts(inherited, record):
        return record.offset < stored.outside_end
    sort_key = build_sort_key(msgspec.structs.replace(record, origin=inherited))
    return record.offset < stored.read and sort_key <= frontier


def _merge(ranges: Iterable[Range]) -> list[Range]:
    """Returns the union of `ranges`, in ascending order."""
    merged: list[Range] = []
    for first, end in sorted(span for span in ranges if span[0] < span[1]):
        if merged and first <= merged[-1][1]:
            merged_first, merged_end = merged.pop()
            merged.append((merged_first, max(end, merged_end)))
        else:
            merged.append((first, end))
    return merged
