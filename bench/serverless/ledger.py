"""The application that `releases.py` releases again and again. It replaces the two constants for each version."""

import time

from sixfold import Context, Event, PermanentError, function

VERSION = 0
BROKEN = ""
"""The name of the function that fails for every second event."""


class Entry(Event, topic="ledger.entries", key="account"):
    account: str
    sequence: int
    """Rises over all accounts."""
    amount: int
    is_poison: bool
    published_s: float


class Posted(Event, topic="ledger.posted", key="account"):
    account: str
    function: str
    sequence: int
    total: int
    version: int
    handled_s: float


async def post(name: str, entry: Entry, ctx: Context) -> None:
    totals = ctx.table("totals")
    total = await totals.get(entry.account, 0) + entry.amount
    totals.put(entry.account, total)
    handled_s = time.time()
    ctx.emit(
        Posted(
            account=entry.account,
            function=name,
            sequence=entry.sequence,
            total=total,
            version=VERSION,
            handled_s=handled_s,
        )
    )
    if name == BROKEN and entry.sequence % 2:
        raise PermanentError("this version has a bug")


@function(on=Entry, emits=Posted, tables="totals", delivery="exactly-once")
async def clean(entry: Entry, ctx: Context) -> None:
    """Has no dead letters, so its canary stops at the first one."""
    await post("clean", entry, ctx)


@function(on=Entry, emits=Posted, tables="totals", delivery="exactly-once", workers=(2, 2))
async def strict(entry: Entry, ctx: Context) -> None:
    """Rejects poison events in each version, so its canary writes dead letters, and a rollback redrives them."""
    if entry.is_poison:
        raise PermanentError("a poison event")
    await post("strict", entry, ctx)
