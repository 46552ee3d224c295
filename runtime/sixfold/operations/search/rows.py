"""Searches the rows of a table by prefix and text, one page at a time."""

from __future__ import annotations

import itertools
from typing import Any, NamedTuple

import msgspec

from sixfold.operations.search.scan import Budget
from sixfold.state import queries

_ROWS_PER_READ = 2_000
"""More than a table has partitions, so that each read has all copies of at least one key."""


class RowPage(NamedTuple):
    """Matching rows, sorted by key. Their values have JSON's types."""

    rows: list[queries.Row]
    next_after: str | None
    """The key after which the search continues; None if it has reached the end of the table."""


async def search_rows(
    table: queries.ReadOnlyTable[Any], budget: Budget, *, prefix: str, text: str, after: str | None, limit: int
) -> RowPage:
    """Returns the rows after the key `after` that begin with `prefix`, and have `text` in key or value, in any case.

    It stops after `limit` rows, or when `budget` is spent. The rows of one key in several partitions stay on one page.
    """
    matches: list[queries.Row] = []
    text = text.casefold()
    while True:
        rows = await table.list_rows(prefix, after=after, limit=_ROWS_PER_READ)
        budget.records_read += len(rows)
        groups = [list(copies) for _, copies in itertools.groupby(rows, lambda row: row.key)]
        is_last = len(rows) < _ROWS_PER_READ
        for copies in groups if is_last else groups[:-1]:  # the last key may have more copies
            if len(matches) >= limit:
                return RowPage(matches, after)
            for row in copies:
                value = queries.to_json_value(row.value)
                if not text or text in f"{row.key}\n{msgspec.json.encode(value).decode()}".casefold():
                    matches.append(row._replace(value=value))
            after = copies[0].key
        if is_last or budget.is_spent():
            return RowPage(matches, None if is_last else after)
