"""Returns the dead letters of a version that was rolled back to their functions."""

from __future__ import annotations

import collections
import contextlib
import sys

from msgspec.structs import replace

from sixfold import errors
from sixfold.bus.acls import AccessList
from sixfold.process import Process
from sixfold.worker.dead_letters import DeadLetters, create_placeholder
from sixfold_functions.serverless import changes
from sixfold_functions.serverless.catalog import Catalog
from sixfold_functions.serverless.model import LeftLetters, Version

RATE_PER_S = 1000.0


async def redrive(process: Process, version: Version) -> int:
    """Redrives the waiting dead letters that `version` has written. Call it when the version has no workers.

    Safe to repeat. Returns the number of its dead letters that no longer wait, including those of an interrupted call.
    Raises BusError, and PermanentError after all others were sent if the value of one is no longer available.
    """
    access = AccessList(version.acls)
    count = 0
    missing = []
    for declaration in version.declarations:
        function = create_placeholder(declaration.name, declaration.topics, declaration.dead_letter_topic or None)
        async with DeadLetters(process.require_bus(), function, clock=process.clock) as letters:
            marks = {
                listed.number: listed.mark
                async for listed in letters.iter_letters(handled=True)
                if listed.letter.version == version.id
                # A missing value is copied from the topic that the letter names, which the version can forge.
                and (not listed.letter.missing or access.is_allowed("Read", "topic", listed.letter.topic))
            }
            count += len(marks)
            if waiting := {number for number, mark in marks.items() if not letters.is_handled(mark)}:
                result = await letters.redrive(waiting, rate_per_s=RATE_PER_S, redrives_max=sys.maxsize)
                missing += [f"{number} of {declaration.name}" for number in result.missing]
    if missing:
        raise errors.PermanentError(f"the original records of {len(missing)} are deleted, for example {missing[0]}")
    return count


async def handle_left(
    process: Process, catalog: Catalog, application: str, number: int, *, should_redrive: bool
) -> tuple[int, LeftLetters | None]:
    """Returns how many dead letters of a replaced version it has redriven, and those that still wait. Raises BusError.

    A letter is not redriven if the live version lacks its function, or if its value is no longer available.
    """
    version = catalog.get_version(application, number)
    if version is None:
        raise errors.UsageError(f"version {number} of {application} was deleted; use `sixfold dlq redrive`")
    before = after = await _count_waiting(process, version)
    if should_redrive and before:
        owners = changes.map_functions(catalog)
        running = tuple(entry for entry in version.declarations if owners.get(entry.name) == application)
        with contextlib.suppress(errors.PermanentError):  # the result has them
            await redrive(process, replace(version, declarations=running))
        after = await _count_waiting(process, version)
    return sum(before.values()) - sum(after.values()), LeftLetters(number=number, counts=after) if after else None


async def _count_waiting(process: Process, version: Version) -> dict[str, int]:
    counts: collections.Counter[str] = collections.Counter()
    for declaration in version.declarations:
        function = create_placeholder(declaration.name, declaration.topics, declaration.dead_letter_topic or None)
        async with DeadLetters(process.require_bus(), function, clock=process.clock) as letters:
            async for listed in letters.iter_letters():
                if listed.letter.version == version.id:
                    counts[declaration.name] += 1
    return dict(counts)
