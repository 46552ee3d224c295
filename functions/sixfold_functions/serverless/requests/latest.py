"""Makes `start="latest"` mean the moment of the user's command, although the checks show only later which topics count.

So the command stores the ends of all topics. The declarations of the version keep those that they need.
"""

from __future__ import annotations

import asyncio

import msgspec
from msgspec.structs import replace

from sixfold.bus.base import BusError
from sixfold.declaration import topic_patterns
from sixfold.process import Process
from sixfold.worker.control import start_offsets
from sixfold.worker.control.start_offsets import StartOffsets
from sixfold_functions.serverless.build.objects import read_object, store_object
from sixfold_functions.serverless.model import Declaration, Version
from sixfold_functions.shared.stores.content_store import ObjectTooLargeError

_READ_TIMEOUT_S = 5.0


async def store_ends(process: Process, version: Version) -> str:
    """Stores the ends of all topics for a day, and returns their digest. Empty if that is impossible."""
    try:
        async with asyncio.timeout(_READ_TIMEOUT_S):
            ends = await start_offsets.read_ends(process.require_bus(), ["*"])
    except BusError, TimeoutError:  # another team's topic must not prevent a release
        return ""
    try:
        return await store_object(process, version, msgspec.msgpack.encode(ends))
    except ObjectTooLargeError:
        return ""


async def add_start_offsets(process: Process, version: Version, live: Version | None, ends_digest: str) -> Version:
    """Returns `version` with `Declaration.start_offsets`. Topics that `live` reads keep theirs. Raises BusError."""
    patterns = {pattern for declaration in version.declarations for pattern in declaration.latest_topics}
    if not patterns:
        return version
    if ends_digest:
        data = await read_object(process, version, ends_digest)
        ends: StartOffsets = msgspec.msgpack.decode(data, type=StartOffsets)
    else:
        ends = await _find_ends_by_time(process, patterns, version.created_at_ms)
    previous = {declaration.name: declaration for declaration in (live.declarations if live else ())}
    declarations = [_select(declaration, previous.get(declaration.name), ends) for declaration in version.declarations]
    return replace(version, declarations=tuple(declarations))


async def _find_ends_by_time(process: Process, patterns: set[str], time_ms: int) -> StartOffsets:
    bus = process.require_bus()
    ends = await start_offsets.read_ends(bus, patterns)
    return tuple([(partition, await bus.offset_at(partition, time_ms)) for partition, _ in ends])


def _select(declaration: Declaration, previous: Declaration | None, ends: StartOffsets) -> Declaration:
    if not declaration.latest_topics:
        return declaration
    earlier_patterns, earlier_offsets = (previous.latest_topics, previous.start_offsets or ()) if previous else ((), ())
    new_offsets = [
        (partition, end) for partition, end in ends if not topic_patterns.is_match(partition.topic, *earlier_patterns)
    ]
    offsets = [
        (partition, offset)
        for partition, offset in (*earlier_offsets, *new_offsets)
        if offset and topic_patterns.is_match(partition.topic, *declaration.latest_topics)
    ]
    return replace(declaration, start_offsets=tuple(offsets))
