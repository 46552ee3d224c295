"""Reads a few headers of many records at once.

The records of one producer have the same headers at the same places. So the places are found once, and only the names
and the constant values are compared. That takes half the time of a dict for each record.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

from sixfold.bus.base import Header, Record

Columns = dict[str, Sequence[bytes | None]]
"""By name: the header's value in each record, or None. It lacks the names that no record has."""

LAYOUT_RECORDS_MIN = 8
"""For fewer records, dicts are faster."""


def read_columns(records: Sequence[Record], names: Collection[str]) -> Columns:
    """Returns the headers of `records` that have one of `names`. Of a repeated name, the last value counts."""
    all_headers = [record.headers for record in records]
    if len(records) == 1:
        return {name: (value,) for name, value in all_headers[0] if name in names}
    if len(records) >= LAYOUT_RECORDS_MIN and (columns := _read_by_place(all_headers, names)) is not None:
        return columns
    dicts = list(map(dict, all_headers))
    present_names = set[str]().union(*dicts).intersection(names)
    return {name: [headers.get(name) for headers in dicts] for name in present_names}


def _read_by_place(all_headers: Sequence[Sequence[Header]], names: Collection[str]) -> Columns | None:
    """Returns None unless all records have the same names in the same order."""
    if len(set(map(len, all_headers))) > 1:
        return None
    count = len(all_headers)
    columns: Columns = {}
    for headers in zip(*all_headers, strict=True):
        name, value = headers[0]
        if headers[-1] == headers[0] and headers.count(headers[0]) == count:
            values = [value] * count
        else:
            values = [value for own_name, value in headers if own_name == name]
        if len(values) < count:
            return None
        if name in names:
            columns[name] = values
    return columns
