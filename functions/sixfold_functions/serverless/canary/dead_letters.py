"""Returns the dead letters of a version that was rolled back to their functions."""

from __future__ import annotations

import sys

from sixfold import errors
from sixfold.bus.acls import AccessList
from sixfold.process import Process
from sixfold.worker.dead_letters import DeadLetters, create_placeholder
from sixfold_functions.serverless.model import Version

RATE_PER_S = 1000.0


async def redrive(process: Process, version: Version) -> int:
    """Redrives the waiting dead letters that `version` has written. Call it when the version has no workers.

    Safe to repeat. Returns the number of its dead letters that no longer wait, including those of an interrupted call.
    Raises BusError, and PermanentError after all others were sent if the value of one is no longer available.
    """
    access = AccessList(version.acls)
    count, missing = 0, []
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
