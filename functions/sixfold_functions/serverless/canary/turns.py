"""Tests the functions of an application one at a time, if there is no room for the canaries of all."""

from __future__ import annotations

from msgspec.structs import replace

from sixfold.process import Process
from sixfold_functions.serverless.canary import traffic
from sixfold_functions.serverless.canary.verdict import HANGING_S
from sixfold_functions.serverless.catalog import ALIASES, FUNCTIONS, STATUS, STORE, format_key
from sixfold_functions.serverless.model import LIVE, SUCCESSES_MIN, Canary, Comparison, Declaration, Release


async def plan_next_turn(process: Process, release: Release, *, skips_idle: bool) -> Canary | None:
    """Returns the canary of the alias `live` for the next function; None if all have passed. Raises BusError.

    A function with a backlog comes first: during an outage, those that read its outputs have no events yet. For the
    same reason, a function that has passed does not return to a broken version.
    """
    application = release.application
    catalog = await STORE.read(process)
    alias = catalog[ALIASES][format_key(application, LIVE)]
    canary = alias.canary
    live = catalog.get_version(application, alias.number)
    candidate = catalog.get_version(application, canary.number) if canary else None
    if canary is None or live is None or candidate is None:
        return None
    excluded = (*canary.excluded, canary.function) if canary.function else canary.excluded
    names = {declaration.name for declaration in candidate.declarations}.difference(excluded)
    remaining = [item for item in live.declarations if item.name in names]
    if skips_idle:
        activities = await traffic.measure_activity(process, remaining)
        remaining = [item for item in remaining if not activities[item.name].is_idle]
    ranks = {item.name: await _rank(process, item, canary) for item in remaining}
    if not ranks:
        return None
    if any(item.function == canary.function and _has_fixed_outage(item) for item in release.comparisons):
        canary = replace(canary, promoted=(*canary.promoted, canary.function))
    return replace(canary, function=max(ranks, key=ranks.__getitem__), excluded=excluded)


def _has_fixed_outage(comparison: Comparison) -> bool:
    stable = comparison.stable
    is_stalled = not stable.successes and stable.delay_s >= HANGING_S
    return bool(comparison.canary.successes) and (is_stalled or stable.failures + stable.crashes > stable.successes)


async def _rank(process: Process, declaration: Declaration, canary: Canary) -> tuple[bool, bool]:
    """Returns whether the function has a backlog in the canary's partitions, and whether its canary has room already."""
    lags = await traffic.read_backlog(process.require_bus(), declaration)
    backlog = sum(lag for partition, lag in lags.items() if partition.partition in canary.partitions)
    status = (await STATUS.read(process))[FUNCTIONS].get(declaration.name)
    workers = status.workers if status else ()
    return backlog >= SUCCESSES_MIN, any(worker.is_canary and not worker.lacks_room for worker in workers)
