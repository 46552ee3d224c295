"""Decides which changes in a binlog are committed.

The binlog also has uncommitted rows: those of a prepared XA transaction, and those that were rolled back after a
transaction made a temporary table. So each transaction is held until its end.
"""

from __future__ import annotations

import functools
import tempfile
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import IO, NamedTuple

from sixfold_functions.mysql.keys import Keys
from sixfold_functions.mysql.replication import binlog, statements, tables
from sixfold_functions.mysql.replication.binlog import START, Gtid
from sixfold_functions.mysql.replication.statements import Statement, unquote
from sixfold_functions.mysql.replication.tables import Name

MEMORY_BYTES_MAX = 1 << 20
"""Memory for the events of one transaction. Further events are written to a file."""
_PURPOSE = "held transaction"


class Spool:
    """Buffers the binlog events of one transaction. A large transaction overflows to an encrypted file in `directory`."""

    def __init__(self, keys: Keys, directory: Path) -> None:
        self._keys = keys
        self._directory = directory
        self._file: IO[bytes] | None = None
        self._events = bytearray()
        self._count = 0
        self._savepoints: dict[str, int] = {}
        self._undone: list[range] = []

    def add(self, event: bytes) -> None:
        """Adds the next event. Raises OSError."""
        self._events += event
        self._count += 1
        if len(self._events) > MEMORY_BYTES_MAX:
            self._file = self._file or tempfile.TemporaryFile(dir=self._directory)  # noqa: SIM115 (see `close`)
            sealed = self._keys.seal(_PURPOSE, bytes(self._events))
            self._file.write(len(sealed).to_bytes(4) + sealed)
            self._events.clear()

    def save(self, savepoint: str) -> None:
        """Sets a savepoint."""
        self._savepoints[savepoint] = self._count

    def roll_back(self, savepoint: str) -> None:
        """Discards the events that were added after a savepoint."""
        start = self._savepoints.get(savepoint, 0)
        while self._undone and self._undone[-1].start >= start:
            self._undone.pop()
        self._undone.append(range(start, self._count))

    def events(self) -> Iterator[bytes]:
        """Yields the events that were not rolled back, and all DDL, which no rollback undoes. It can be called once."""
        undone = self._undone[::-1]
        for index, event in enumerate(self._read_all()):
            while undone and undone[-1].stop <= index:
                undone.pop()
            if not undone or index not in undone[-1] or _is_ddl(event):
                yield event

    def _read_all(self) -> Iterator[bytes]:
        if self._file is not None:
            self._file.seek(0)
            while size := int.from_bytes(self._file.read(4)):
                yield from binlog.pop_events(bytearray(self._keys.unseal(_PURPOSE, self._file.read(size))))
        yield from binlog.pop_events(self._events)

    def close(self) -> None:
        """Closes the temporary file with the transaction's events, if there is one. This deletes the file."""
        if self._file is not None:
            self._file.close()


def _is_ddl(event: bytes) -> bool:
    return event[4] in statements.EVENTS and not Statement(event).is_dml()


class Transaction(NamedTuple):
    """A complete transaction from the binlog: its GTID, its time and its committed events."""

    gtid: Gtid
    at_ms: int
    """The time of the transaction on the primary. Its resolution is one second."""
    events: Iterator[bytes] | None
    """The committed table maps, rows and statements. None for an XA COMMIT whose XA PREPARE was not seen."""


class TransactionAssembler:
    """Groups binlog events into transactions. Keeps only the row changes of the tables that it was given."""

    def __init__(self, names: Collection[Name], keys: Keys, directory: Path) -> None:
        self._names = names
        self._new_spool = functools.partial(Spool, keys, directory)
        self._spool = self._new_spool()
        self._prepared: dict[str, Spool] = {}
        self._gtid = START
        self._is_standalone = False
        self._xid = ""
        self._subscribed_table_ids: set[bytes] = set()
        """Ids of the tables whose rows are kept."""

    def add(self, event: bytes) -> Transaction | None:
        """Adds the next binlog event. Returns the transaction that this event completes, or None.

        The transaction is valid only until the next call.
        """
        kind = event[4]
        if kind == binlog.GTID:
            self._spool.close()
            self._spool = self._new_spool()
            self._subscribed_table_ids = set()
            self._gtid = binlog.parse_gtid_event(event)
            self._is_standalone = binlog.is_standalone(event)
            return None
        if kind == tables.TABLE_MAP and tables.parse_table_name(event) in self._names:
            self._subscribed_table_ids.add(event[tables.TABLE_ID])
            self._spool.add(event)
        elif kind in tables.ROW_EVENTS and event[tables.TABLE_ID] in self._subscribed_table_ids:
            self._spool.add(event)
        elif kind == binlog.XA_PREPARE:
            self._prepared[self._xid], self._spool = self._spool, self._new_spool()
        is_known = kind not in statements.EVENTS or self._add_statement(event)
        if not binlog.is_transaction_end(event, standalone=self._is_standalone):
            return None
        events = self._spool.events() if is_known else None
        return Transaction(self._gtid, 1000 * int.from_bytes(event[:4], "little"), events)

    def _add_statement(self, event: bytes) -> bool:
        """Handles a QUERY event. Returns False if it commits an unknown XA transaction."""
        match Statement(event).text.split(" ", 2):
            case ["XA", "END", xid]:
                self._xid = xid
            case ["XA", "COMMIT" | "ROLLBACK" as verb, xid]:
                if xid not in self._prepared:
                    return verb == "ROLLBACK"
                self._spool = self._prepared.pop(xid)
                if verb == "ROLLBACK":
                    self._spool.roll_back("")
            case ["SAVEPOINT", *name]:
                self._spool.save(unquote(" ".join(name)).lower())
            case ["ROLLBACK", "TO", name]:
                self._spool.roll_back(unquote(name).lower())
            case ["ROLLBACK"]:
                self._spool.roll_back("")
            case ["COMMIT"]:
                pass
            case _:
                self._spool.add(event)
        return True

    def close(self) -> None:
        """Deletes the files that hold the events of unfinished transactions."""
        for spool in (self._spool, *self._prepared.values()):
            spool.close()
