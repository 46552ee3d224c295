"""Recent changes of keys by `kms.serve`. Decisions must include them before they are in the topic."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from sixfold.state.table import Table
from sixfold_events.types.kms import (
    AliasChanged,
    GrantChanged,
    KeyChanged,
)
from sixfold_functions.kms.call import Change

KEEP_MS = 10 * 60 * 1000
"""How long recent changes are stored. After that, they are in the topic `kms.keys`, or the worker has stopped."""
_CHANGE_PREFIX = "recent/"
_TYPES: dict[str, type[Change]] = {cls.__name__: cls for cls in (KeyChanged, AliasChanged, GrantChanged)}


class UncommittedChanges:
    """Remembers the latest change that the requests of one partition made to each KMS key, alias and grant.

    These changes may not be in the topic `kms.keys` yet, but the next requests must already see them.
    """

    def __init__(self, table: Table) -> None:
        self._table = table

    async def list_changes(self) -> list[Change]:
        """Returns the recent changes of keys, aliases and grants, which may not be in the topic `kms.keys` yet."""
        rows = [row for name, row in await self._table.items() if name.startswith(_CHANGE_PREFIX)]
        return [msgspec.convert(data, _TYPES[kind]) for kind, _, data in rows]

    async def add(self, changes: Sequence[Change], now_ms: int) -> None:
        """Stores `changes` to KMS's state in the table, and deletes stored changes that are older than `KEEP_MS`."""
        for name, row in await self._table.items() if changes else ():
            if name.startswith(_CHANGE_PREFIX) and row[1] < now_ms - KEEP_MS:
                self._table.delete(name)
        for change in changes:
            self._table.put(_CHANGE_PREFIX + change.entry, (type(change).__name__, now_ms, msgspec.to_builtins(change)))
