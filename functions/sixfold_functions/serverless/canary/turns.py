"""Tests the functions of an application one at a time, if there is no room for the canaries of all."""

from __future__ import annotations

from msgspec.structs import replace

from sixfold.process import Process
from sixfold_functions.serverless.catalog import ALIASES, FUNCTIONS, STATUS, STORE, format_key
from sixfold_functions.serverless.model import LIVE, SUCCESSES_MIN, Canary, Declaration


async def plan_next_turn(process: Process, application: str) -> Canary | None:
    """Returns the canary of the alias `live` for the next function; None if all have passed. Raises BusError.

    A function with a backlog comes first: during an outage, those that read its outputs have no events yet.
    """
    catalog = await STORE.read(process)
    alias = catalog[ALIASES][format_key(application, LIVE)]
    canary = alias.canary
    live = catalog.get_version(application, alias.number)
    candidate = catalog.get_version(application, canary.number) if canary else None
    if canary is None or live is None or candidate is None:
        return None
    passed = (*canary.passed, canary.function) if canary.function else ()
    names = {declaration.name for declaration in candidate.declarations}.difference(passed)
    ranks = {item.name: await _rank(process, item, canary) for item in live.declarations if item.name in names}
    return replace(canary, function=max(ranks, key=ranks.__getitem__), passed=passed) if ranks else None


async def _rank(process: Process, declaration: Declaration, canary: Canary) -> tuple[bool, bool]:
    """Returns whether the function has a backlog in the canary's partitions, and whether its canary has room already."""
    bus = process.require_bus()
    lags = await bus.lag(declaration.name, list(await bus.count_partitions(declaration.topics)))
    backlog = sum(lag for partition, lag in lags.items() if partition.partition in canary.partitions)
    status = (await STATUS.read(process))[FUNCTIONS].get(declaration.name)
    workers = status.workers if status else ()
    return backlog >= SUCCESSES_MIN, any(worker.is_canary and not worker.lacks_room for worker in workers)
