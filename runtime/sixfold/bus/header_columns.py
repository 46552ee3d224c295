"""Reads a few headers of many records at once.

The records of one producer have the same headers at the same places. So the places are found once, and only the names
and the constant values are compared. That takes half the time of a dict for each record.
"""

from __future__ import annotations

import itertools
from collections.abc import Collection, Iterable, Sequence

from sixfold.bus.base import Header, Record
from sixfold_events.records import cloudevents

LAYOUT_RECORDS_MIN = 8
"""For fewer records, dicts are faster."""
_NO_VALUES = itertools.repeat(None)

_Columns = dict[str, Sequence[bytes | None]]


class HeaderColumns:
    """The headers of `records` that have one of `names`. Of a repeated name, the last value counts."""

    def __init__(self, records: Sequence[Record], names: Collection[str]) -> None:
        self.records = records
        self.columns = _read_columns([record.headers for record in records], names)
        """By name: the header's value in each record, or None. It lacks the names that no record has."""
        self.has_ids = all(self.columns.get("ce_id", [None]))
        """Whether each record has the id of a CloudEvent."""
        values = [] if self.has_ids else [record.value or b"" for record in records]
        self.may_be_structured = b"".join(values).find(cloudevents.STRUCTURED_MARK) >= 0
        """Whether a record may have its attributes in its value instead."""

    def get(self, name: str) -> Iterable[bytes | None]:
        """Returns the header's value in each record. The result may be endless."""
        return self.columns.get(name, _NO_VALUES)


def _read_columns(all_headers: Sequence[Sequence[Header]], names: Collection[str]) -> _Columns:
    if len(all_headers) == 1:
        return {name: (value,) for name, value in all_headers[0] if name in names}
    if len(all_headers) >= LAYOUT_RECORDS_MIN and (columns := _read_by_place(all_headers, names)) is not None:
        return columns
    dicts = list(map(dict, all_headers))
    present_names = set[str]().union(*dicts).intersection(names)
    return {name: [headers.get(name) for headers in dicts] for name in present_names}


def _read_by_place(all_headers: Sequence[Sequence[Header]], names: Collection[str]) -> _Columns | None:
    """Returns None unless all records have the same names in the same order."""
    if len(set(map(len, all_headers))) > 1:
        return None
    count = len(all_headers)
    columns: _Columns = {}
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
