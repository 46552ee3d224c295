"""Protection against replayed requests.

Ids are stored as long as the signatures are valid; older requests are rejected as expired.
"""

from __future__ import annotations

from sixfold.state.table import Table

SWEEP_MS = 60_000
_REQUEST_PREFIX = "request/"
_SWEPT = "swept"


class ReplayCache:
    """Remembers the ids of the handled KMS requests of one partition, so that a replayed request is rejected."""

    def __init__(self, table: Table) -> None:
        self._table = table

    async def has(self, request_id: str) -> bool:
        """Returns whether the request was already handled."""
        return await self._table.get(_build_row_key(request_id)) is not None

    async def add(self, request_id: str, now_ms: int, *, keep_ms: int) -> None:
        """Stores the id of a request. Once a minute, deletes ids that are older than `keep_ms`."""
        self._table.put(_build_row_key(request_id), now_ms)
        if now_ms - await self._table.get(_SWEPT, 0) < SWEEP_MS:
            return
        self._table.put(_SWEPT, now_ms)
        for key, handled_ms in await self._table.items():
            if key.startswith(_REQUEST_PREFIX) and handled_ms < now_ms - keep_ms:
                self._table.delete(key)


def _build_row_key(request_id: str) -> str:
    return _REQUEST_PREFIX + request_id
