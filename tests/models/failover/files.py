"""The data of a simulated MariaDB: a list of transactions, each with the result that it had on this copy."""

from __future__ import annotations

import dataclasses
import struct
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from sixfold_functions.mysql.comparison.verdict import Verification
from sixfold_functions.mysql.election import DIFFERENT, PENDING, VERIFIED
from sixfold_functions.mysql.replication import binlog
from sixfold_functions.mysql.replication.binlog import START, Gtid

ROWS = "rows"
DDL = "ddl"
"""Kinds of transactions. DDL is visible before it is durable, and crash recovery does not remove it."""
REJECTED = "rejected ddl"
FATAL = "fatal ddl"
DIFFERING = "differing ddl"
"""DDL that a replica rejects, that crashes it, and that has another result there."""
DEPENDENT = "dependent rows"
"""A replica rejects them if its data differs from the primary's. The content is the primary's checksum."""
COMPARISON = "comparison"
"""The content is the primary's checksum, and the last transaction before the DDL that it covers."""
RESET = "reset"
"""A server that is not verified makes its data the truth."""
PROMOTION = "promotion"
"""The content is the server's name."""
DDL_KINDS = (DDL, REJECTED, FATAL, DIFFERING)
SYSTEM_SCHEMA = "system schema"
_STANDALONE = 1
_IS_DDL = 32


class Transaction(NamedTuple):
    gtid: Gtid
    kind: str
    content: str
    difference: int = 0
    """Not 0 if the result on this copy is not the one that the client saw. It is not in the log."""

    def encode(self, position: int) -> list[bytes]:
        """Returns its binlog events. The last one ends at `position`."""
        is_ddl = self.kind in DDL_KINDS
        body = struct.pack("<QIB", self.gtid.sequence, self.gtid.domain, _STANDALONE | _IS_DDL if is_ddl else 0)
        events = [(binlog.GTID, body, 0), (binlog.QUERY, bytes(14) + f"{self.kind}:{self.content}".encode(), position)]
        if not is_ddl:
            events.append((binlog.XID, b"", position))
        return [
            binlog.HEADER.pack(0, kind, self.gtid.server, binlog.HEADER.size + len(body) + 4, end, 0) + body + bytes(4)
            for kind, body, end in events
        ]


def decode(events: Sequence[bytes]) -> Iterator[Transaction]:
    """Yields the transactions in `events`."""
    gtid = START
    for event in events:
        if event[4] == binlog.GTID:
            gtid = binlog.parse_gtid_event(event)
        elif event[4] == binlog.QUERY:
            kind, content = binlog.parse_statement(event).decode().split(":")
            yield Transaction(gtid, kind, content)


def find_promotion(transactions: Sequence[Transaction]) -> Transaction | None:
    """Returns the last promotion in `transactions`."""
    return next((transaction for transaction in reversed(transactions) if transaction.kind == PROMOTION), None)


@dataclasses.dataclass
class Files:
    """A data directory."""

    transactions: list[Transaction] = dataclasses.field(default_factory=list, repr=False)
    committed: int = 0
    """Number of the transactions that are visible. The others wait for the recorder."""
    synced: int = 0
    """Number of the transactions that survive a crash of the machine."""
    boot: int | None = None
    """The boot of the machine in which the files were changed; None after a sync."""
    is_corrupt: bool = False
    """MariaDB does not start with them."""
    was_primary: bool = False
    copied: int = 0
    """Number of the transactions that were copied with the primary's files. They need no comparison."""

    @property
    def gtid(self) -> Gtid:
        return self.transactions[self.committed - 1].gtid if self.committed else START

    @property
    def checksum(self) -> int:
        return sum(transaction.difference for transaction in self.transactions if transaction.kind == DIFFERING)

    def find_uncompared(self) -> int:
        """Returns the sequence number of the first DDL after the last comparison; 0 if there is none."""
        sequence = 0
        for transaction in reversed(self.transactions):
            if transaction.kind == COMPARISON:
                return sequence
            if transaction.kind in (*DDL_KINDS, RESET):
                sequence = transaction.gtid.sequence
        return 0  # no primary has allowed writes yet

    def read_verification(self) -> Verification:
        verification = Verification(VERIFIED)
        for gtid, kind, content, difference in self.transactions[: self.committed]:
            if kind == RESET:
                verification = Verification(PENDING if gtid.sequence > self.copied else VERIFIED, 1)
            elif verification.verdict == DIFFERENT:
                continue
            elif kind == COMPARISON:
                verification = Verification(DIFFERENT if difference else VERIFIED, 1, int(content.split()[1]))
            elif kind in DDL_KINDS and gtid.sequence > self.copied and verification.compared_ms:
                verification = Verification(PENDING, 1)
        return verification

    def can_apply(self, transaction: Transaction) -> bool:
        if transaction.kind == DEPENDENT:
            return int(transaction.content) == self.checksum
        return transaction.kind not in (REJECTED, FATAL)

    def apply(self, transaction: Transaction, difference: int) -> None:
        """Adds a transaction of the log. `difference` is what this copy makes of DDL that differs."""
        if transaction.kind == COMPARISON:
            transaction = transaction._replace(difference=self.checksum - int(transaction.content.split()[0]))
        elif transaction.kind == DIFFERING:
            transaction = transaction._replace(difference=difference)
        self.transactions.append(transaction)
        self.committed += 1

    def recover(self) -> None:
        """Removes the uncommitted transactions after the last DDL."""
        while len(self.transactions) > self.committed and self.transactions[-1].kind not in DDL_KINDS:
            self.transactions.pop()
        self.committed = len(self.transactions)

    def list_synced(self) -> list[Transaction]:
        """Returns what is left after a crash of the machine in the worst case. DDL syncs all changes."""
        ddl = [transaction.gtid.sequence for transaction in self.transactions if transaction.kind in DDL_KINDS]
        return self.transactions[: max([self.synced, *ddl])]
