"""Recent changes of keys by `kms.serve`. Decisions must include them before they are in the topic."""

from __future__ import annotations

from collections.abc import Sequence

from sixfold import Context
from sixfold_events.types.kms import (
    AliasChanged,
    GrantChanged,
    KeyChanged,
)
from sixfold_functions.kms.access.call import Change
from sixfold_functions.kms.keys.key_store import KeyStore

STATE = "state"
"""The only table of `kms.serve`: Kafka writes the rows of one table in one batch, but needs a transaction for two."""
KEEP_S = 10 * 60
"""How long recent changes are stored. After that, they are in the topic `kms.keys`, or the worker has stopped."""
_TYPES: tuple[type[Change], ...] = (KeyChanged, AliasChanged, GrantChanged)
_REPEATED = "repeated/"
"""Marks an entry with several unread changes. The last may undo the others, so an equal state does not prove that
it was read."""


async def list_changes(ctx: Context, store: KeyStore) -> list[Change]:
    """Returns the latest change of each key, alias and grant that `store` may lack. Forgets the other changes.

    `store` must have all committed changes.
    """
    changes: list[Change] = []
    for cls in _TYPES:
        table = ctx.table(STATE, cls)
        for row_key, change in await table.scan(f"{cls.__name__}/"):
            if store.has_result(change) and not await ctx.table(STATE, bool).get(_REPEATED + change.entry):
                table.delete(row_key)
            else:
                changes.append(change)
    return sorted(changes, key=lambda change: change.entry)


def add(changes: Sequence[Change], earlier: Sequence[Change], ctx: Context) -> None:
    """Stores `changes` for at most `KEEP_S` seconds. `earlier` is the result of `list_changes`."""
    pending_entries = {change.entry for change in earlier}
    for change in changes:
        cls = type(change)
        ctx.table(STATE, cls).put(f"{cls.__name__}/{change.entry}", change, ttl_s=KEEP_S)
        if change.entry in pending_entries:
            ctx.table(STATE, bool).put(_REPEATED + change.entry, True, ttl_s=KEEP_S)
