"""Lets `NAME.key-by` continue in a topic where NAME has stopped reading it, so that no event is repeated or skipped."""

from __future__ import annotations

import asyncio
import dataclasses
from collections.abc import Sequence

from sixfold.bus import offset_metadata
from sixfold.bus.base import BusUnavailableError, TopicPartition
from sixfold.declaration import key_by
from sixfold.declaration.functions import AnyFunction
from sixfold.process import Process
from sixfold.state import stored_declarations
from sixfold.worker.ordering.origins import find_writers
from sixfold.worker.takeover import declaration_check, progress_conversion, takeover


class _MoveLock:
    """NAME and `NAME.key-by` start together, and only one of them moves the offsets."""

    def __init__(self, process: Process) -> None:
        self.lock = asyncio.Lock()


async def check_and_move(process: Process, function: AnyFunction) -> None:
    """Calls `declaration_check.check_key_by`, and moves the offsets of the topics that it returns.

    Raises its errors and BusError.
    """
    if not await declaration_check.check_key_by(process, function):
        return
    bus = process.require_bus()
    target = function.target if isinstance(function, key_by.KeyByFunction) else function
    async with (await process.resources.get(_MoveLock)).lock:
        if topics := await declaration_check.check_key_by(process, function):
            if members := await bus.list_members(target.name):
                raise _running_error(target, members)
            partitions = [
                partition for topic in topics for partition in await declaration_check.list_partitions(bus, topic)
            ]
            await move(
                process, target, partitions, len(await declaration_check.list_partitions(bus, target.by_key_topic))
            )


async def move(process: Process, target: AnyFunction, partitions: Sequence[TopicPartition], count: int) -> None:
    """Gives `NAME.key-by` the positions of the stopped function, whose state has `count` partitions, in one commit.

    It reads them as a new owner would, because after a crash the tables can be ahead of the offsets.
    """
    bus = process.require_bus()
    unordered = dataclasses.replace(target, ordering="partition")
    committed = await bus.committed(target.name)
    offsets = {}
    texts = {}
    async with bus.assign(partitions, group=target.name, start=target.start) as consumer:
        for partition in partitions:
            is_new = partition.partition >= count and partition not in committed
            offset = (await bus.offsets(partition)).start if is_new else consumer.position(partition)
            metadata = await consumer.metadata(partition)
            progress_conversion.check_parts(target, partition, metadata)
            metadata = await progress_conversion.convert(
                bus,
                unordered,
                partition,
                base=offset,
                metadata=metadata,
                checkpoint=await takeover.read_checkpoint(consumer, partition.partition),
                writers=find_writers(target, process, partition.topic),
            )
            finished = offset_metadata.encode(*offset_metadata.decode(offset, metadata))
            offsets[partition] = offset
            first_count = offset_metadata.encode_time(offset_metadata.PARTITIONS_PREFIX, count)
            keys = stored_declarations.encode_keys(target, partition.topic)
            texts[partition] = ";".join(filter(None, (finished, first_count, keys)))
    if members := await bus.list_members(target.name + key_by.SUFFIX):  # another process has moved them meanwhile
        raise _running_error(target, members)
    async with bus.assign(partitions, group=target.name + key_by.SUFFIX) as consumer:
        await consumer.commit(offsets=offsets, metadata=texts)


def _running_error(target: AnyFunction, members: Sequence[str]) -> BusUnavailableError:
    return BusUnavailableError(
        f"{target.name} continues with key_by= when its previous version has stopped; stop {', '.join(members)}"
    )
