"""Returns the dead letters of a version that was rolled back to their functions."""

from __future__ import annotations

import sys

from sixfold import errors
from sixfold.bus.acls import AccessList
from sixfold.process import Process
from sixfold.worker.failures.dead_letters import DeadLetters, ListedDeadLetter, create_placeholder
from sixfold_functions.serverless import changes
from sixfold_functions.serverless.catalog import Catalog
from sixfold_functions.serverless.model import Declaration, LeftLetters, Version

RATE_PER_S = 1000.0
WAIT_S = 60.0
"""How long a rollback waits for a function to handle or skip its redriven records."""
_POLL_INTERVAL_S = 0.2


async def handle_left(
    process: Process, catalog: Catalog, application: str, number: int, *, should_redrive: bool
) -> tuple[int, LeftLetters | None]:
    """Returns how many dead letters of a replaced version it has redriven, and those that still wait. Raises BusError.

    A letter waits if the live version lacks its function, if its value is no longer available, if its key has a later
    event, or if the function has not reached it in time. Call it when the version has no workers. Safe to repeat.
    """
    version = catalog.get_version(application, number)
    if version is None:
        raise errors.UsageError(f"version {number} of {application} was deleted; use `sixfold dlq redrive`")
    owners = changes.map_functions(catalog)
    redriven = 0
    counts = {}
    for declaration in version.declarations:
        before = left = len(await _list_waiting(process, version, declaration))
        if before and should_redrive and owners.get(declaration.name) == application:
            await redrive(process, version, declaration)
            left = await _wait_for_redrives(process, declaration.name)
            left += len(await _list_waiting(process, version, declaration))
        redriven += max(0, before - left)
        if left:
            counts[declaration.name] = left
    return redriven, LeftLetters(number=number, counts=counts) if counts else None


async def redrive(process: Process, version: Version, declaration: Declaration) -> None:
    """Redrives the waiting dead letters that one function of `version` has written."""
    access = AccessList(version.acls)
    numbers = {
        listed.number
        for listed in await _list_waiting(process, version, declaration)
        # A missing value is copied from the topic that the letter names, which the version can forge.
        if not listed.letter.missing or access.is_allowed("Read", "topic", listed.letter.topic)
    }
    async with _open_letters(process, declaration) as letters:
        await letters.redrive(numbers, rate_per_s=RATE_PER_S, redrives_max=sys.maxsize)


async def _wait_for_redrives(process: Process, name: str) -> int:
    """Returns the lag of the function's retry topic, as soon as that is 0 or after `WAIT_S`."""
    deadline_s = process.clock.monotonic() + WAIT_S
    while True:
        lags = await process.require_bus().lag(name, [f"{name}.retry"])
        if not any(lags.values()) or process.clock.monotonic() >= deadline_s:
            return sum(lags.values())
        await process.clock.sleep(_POLL_INTERVAL_S)


def _open_letters(process: Process, declaration: Declaration) -> DeadLetters:
    function = create_placeholder(declaration.name, declaration.topics, declaration.dead_letter_topic or None)
    return DeadLetters(process.require_bus(), function, clock=process.clock)


async def _list_waiting(process: Process, version: Version, declaration: Declaration) -> list[ListedDeadLetter]:
    async with _open_letters(process, declaration) as letters:
        return [listed async for listed in letters.iter_letters() if listed.letter.version == version.id]
