"""Says which outputs are missing, surplus or changed.

A changed output has the cause, topic, type and key of a sent one. An output that the bug has sent for another cause, such as
a reward that came one purchase late, is neither missing nor surplus: its consumers have it.
"""

from __future__ import annotations

import collections
import itertools
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import apsw
import msgspec

from sixfold.bus import binding, origin
from sixfold.bus.base import Header, NewRecord
from sixfold.concurrency.waits import Wait
from sixfold.operations.repair import output_files
from sixfold.operations.repair.output_files import OutputDifference
from sixfold.operations.repair.outputs import ID_SEPARATOR, REPAIR_HEADER, Comparison, Output, get_id
from sixfold_events.classes import models
from sixfold_events.classes.event import get_encrypted_fields
from sixfold_events.records import cloudevents
from sixfold_events.records.type_registry import TypeRegistry

_SCHEMA = """
CREATE TABLE differences (
    cause, topic, type, is_reproducible, sent, corrected, sent_record, corrected_record, unused_id, position,
    kind AS (CASE WHEN NOT is_reproducible THEN 'unreproducible' WHEN sent IS NULL THEN 'missing'
        WHEN corrected IS NULL THEN 'surplus' ELSE 'changed' END)
);
CREATE INDEX differences_by_sent ON differences (sent, corrected);
CREATE INDEX differences_by_corrected ON differences (corrected, sent)
"""


class OutputCount(msgspec.Struct, frozen=True):
    """How many outputs of one type differ. A plain record has no type."""

    topic: str
    type: str
    missing: int
    surplus: int
    changed: int
    unreproducible: int

    @property
    def name(self) -> str:
        return self.type or self.topic


class _Address(msgspec.Struct, frozen=True):
    topic: str
    type: str
    partitionkey: str | None = None


class Differences:
    """Call `add` for each cause, and then `cancel_moved`."""

    def __init__(self, database: apsw.Connection, registry: TypeRegistry, exported_ms: int) -> None:
        self._header = REPAIR_HEADER, b"%d" % (exported_ms + 1)
        self._execute = database.execute
        self._registry = registry
        self._execute(_SCHEMA)

    def clear(self) -> None:
        self._execute("DELETE FROM differences")

    def add(self, comparison: Comparison) -> None:
        first = collections.Counter(_parse_address(output.content) for output in comparison.first)
        second = collections.Counter(map(_parse_address, comparison.second))
        unstable_types = {(address.topic, address.type) for address, _ in first.items() ^ second.items()}
        sent_ids = {output.event_id for output in comparison.sent}
        sent = _group(comparison.list_only_sent())
        corrected = _group(comparison.list_only_corrected())
        for address in dict.fromkeys([*corrected, *sent]):
            # If nothing was sent, a value such as the current time does not hide that an output is missing.
            has_unstable_data = any(output.content not in comparison.second for output in corrected[address])
            is_unstable = (address.topic, address.type) in unstable_types or (has_unstable_data and sent[address])
            for old, new in itertools.zip_longest(sent[address], corrected[address], fillvalue=Output()):
                self._execute(
                    "INSERT INTO differences VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?)",
                    (
                        *(comparison.cause, address.topic, address.type, not is_unstable),
                        *(old.content or None, new.content or None, old.record, new.record),
                        *(_find_unused_id(new.event_id, sent_ids), new.position),
                    ),
                )

    def cancel_moved(self) -> int:
        """Cancels each missing or surplus output against an equal one of another cause. Returns their number.

        If reward 1 is missing, and was then sent in place of reward 2, only reward 2 is missing.
        """
        count = 0
        for kind, side, other_side in (("missing", "corrected", "sent"), ("surplus", "sent", "corrected")):
            query = (
                f"SELECT rowid FROM differences WHERE {other_side} = (SELECT {side} FROM differences WHERE rowid = ?)"  # noqa: S608
                f" AND is_reproducible ORDER BY {side} NULLS FIRST LIMIT 1"
            )
            pending = [row for (row,) in self._execute("SELECT rowid FROM differences WHERE kind = ?", (kind,))]
            while pending:
                row = pending.pop()
                if other_row := self._execute(query, (row,)).get:
                    self._execute("DELETE FROM differences WHERE rowid = ?", (row,))
                    self._execute(f"UPDATE differences SET {other_side} = NULL WHERE rowid = ?", (other_row,))  # noqa: S608
                    pending.append(other_row)
                    count += 1
            self._execute("DELETE FROM differences WHERE sent IS NULL AND corrected IS NULL")
        return count

    def count(self) -> list[OutputCount]:
        rows = self._execute(
            "SELECT topic, type, sum(kind = 'missing'), sum(kind = 'surplus'), sum(kind = 'changed'),"
            " sum(kind = 'unreproducible') FROM differences GROUP BY topic, type ORDER BY topic, type"
        )
        return list(itertools.starmap(OutputCount, rows))

    def iterate(self, kind: str | None = None) -> Iterator[OutputDifference]:
        """The corrected outputs of a partition are in the order in which the function would have sent them."""
        for own_kind, cause, sent, sent_record, corrected, corrected_record, unused_id in self._execute(
            "SELECT kind, cause, sent, sent_record, corrected, corrected_record, unused_id FROM differences"
            " WHERE ?1 IS NULL OR kind = ?1 ORDER BY position",
            (kind,),
        ):
            old = msgspec.msgpack.decode(sent_record, type=NewRecord) if sent else None
            new = msgspec.msgpack.decode(corrected_record, type=NewRecord) if corrected else None
            record = _prepare_for_publishing(new, unused_id, self._header) if new and own_kind == "missing" else None
            yield OutputDifference(
                kind=own_kind,
                cause=cause,
                sent=self._describe(sent, old),
                corrected=self._describe(corrected, record or new),
                record=record if kind else None,
            )

    def write_files(self, export: Path) -> None:
        """Raises UsageError."""
        for kind in output_files.KINDS:
            with Wait(f"listing the {kind} outputs"):
                output_files.write(output_files.get_path(export, kind), self.iterate(kind))

    def _describe(self, content: bytes, record: NewRecord | None) -> dict[str, Any] | None:
        """`content` has the encrypted fields without their ciphertext."""
        if record is None:
            return None
        fields = {"id": get_id(record), **msgspec.json.decode(content)}
        cls = self._registry.get_class(fields["type"], record.topic)
        if cls is not None and "data" in fields and get_encrypted_fields(cls):
            fields["data"] = models.to_json_data(self._registry.decode(record.value, record.headers, record.topic))
        return fields


def _parse_address(content: bytes) -> _Address:
    return msgspec.json.decode(content, type=_Address)


def _group(outputs: Iterable[Output]) -> dict[_Address, list[Output]]:
    groups = collections.defaultdict(list)
    for output in outputs:
        groups[_parse_address(output.content)].append(output)
    return groups


def _find_unused_id(event_id: str, sent_ids: set[str]) -> str:
    """Ids count a handler's emits, so the next output has taken the id of a missing one. It would seem to be a duplicate."""
    while event_id in sent_ids:
        event_id += f"{ID_SEPARATOR}2"
    return event_id


def _prepare_for_publishing(record: NewRecord, event_id: str, header: Header) -> NewRecord:
    """The record loses its origin and its timestamp, because time-ordered consumers have passed them."""
    value = record.value
    if value and cloudevents.is_structured(value, record.headers):
        value = value.replace(get_id(record).encode(), event_id.encode(), 1)
    headers = [
        (name, event_id.encode() if name == "ce_id" else data) for name, data in record.headers if name != origin.HEADER
    ]
    return binding.rebind(NewRecord(record.topic, value, record.key, [*headers, header], record.partition))
