"""Recent changes of keys by `kms.serve`. Decisions must include them before they are in the topic."""

from __future__ import annotations

from collections.abc import Sequence

from sixfold import Context
from sixfold_events.types.kms import (
    AliasChanged,
    GrantChanged,
    KeyChanged,
)
from sixfold_functions.kms.call import Change

STATE = "state"
"""The only table of `kms.serve`: Kafka writes the rows of one table in one batch, but needs a transaction for two."""
KEEP_S = 10 * 60
"""How long recent changes are stored. After that, they are in the topic `kms.keys`, or the worker has stopped."""
_TYPES: tuple[type[Change], ...] = (KeyChanged, AliasChanged, GrantChanged)


async def list_changes(ctx: Context) -> list[Change]:
    """Returns the latest change that the requests of this partition recently made to each key, alias and grant."""
    changes: list[Change] = []
    for cls in _TYPES:
        rows = await ctx.table(STATE, cls).scan(f"{cls.__name__}/")
        changes += [change for _, change in rows]
    return sorted(changes, key=lambda change: change.entry)


def add(changes: Sequence[Change], ctx: Context) -> None:
    """Stores `changes` for `KEEP_S` seconds."""
    for change in changes:
        cls = type(change)
        ctx.table(STATE, cls).put(f"{cls.__name__}/{change.entry}", change, ttl_s=KEEP_S)
