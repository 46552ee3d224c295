"""Transfers between accounts: what the clients saw, what the servers have in the end, and whether both agree."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

FAULTS = ("lost", "lost_updates", "wrong_sums", "wrong_reads", "unexplained_rows", "servers_differ")
"""Results that must be 0 on every machine."""
ACCOUNTS = 200
CENTS = 1000
"""Of each account at the start."""


class Account(NamedTuple):
    """A row of the table `accounts`."""

    id: int
    version: int
    """Number of the transfers that have changed it."""
    cents: int


class Transfer(NamedTuple):
    """A row of the table `transfers`, with the versions of both accounts that its client read."""

    id: int
    source: int
    source_version: int
    target: int
    target_version: int
    cents: int


class Tables(NamedTuple):
    """What one server has."""

    accounts: frozenset[Account]
    transfers: frozenset[Transfer]
    notes: frozenset[tuple[object, ...]] = frozenset()
    """The rows of the table that the DDL changes."""


@dataclass
class History:
    """What the clients did and saw."""

    sent: set[Transfer] = field(default_factory=set)
    """Transfers whose COMMIT was sent. Those without a response may or may not be stored."""
    acknowledged: set[Transfer] = field(default_factory=set)
    reads: set[Account] = field(default_factory=set)
    sums: list[int] = field(default_factory=list)
    """Of all accounts, read at the replicas' address during the run."""
    rolled_back: int = 0
    """Number of transfers that their client rolled back. They are not in `sent`, so no server may have them."""


def judge(history: History, servers: Sequence[Tables]) -> dict[str, float]:
    """Returns the number of each of `FAULTS`."""
    stored = frozenset[Transfer]().union(*(server.transfers for server in servers))
    changes = sorted(
        change
        for transfer in stored | history.acknowledged
        for change in (
            (transfer.source, transfer.source_version, -transfer.cents),
            (transfer.target, transfer.target_version, transfer.cents),
        )
    )
    last = {number: Account(number, 0, CENTS) for number in range(ACCOUNTS)}
    states = set(last.values())
    readers = Counter((number, version) for number, version, _ in changes)
    for number, _, cents in changes:
        last[number] = Account(number, last[number].version + 1, last[number].cents + cents)
        states.add(last[number])
    sums = [*history.sums, *(sum(account.cents for account in server.accounts) for server in servers)]
    return {
        "lost": sum(any(transfer not in server.transfers for server in servers) for transfer in history.acknowledged),
        "lost_updates": sum(count - 1 for count in readers.values())
        + sum(any(account not in server.accounts for server in servers) for account in last.values()),
        "wrong_sums": sum(total != ACCOUNTS * CENTS for total in sums),
        "wrong_reads": len(history.reads - states),
        "unexplained_rows": len(stored - history.sent),
        "servers_differ": len(set(servers)) - 1,
    }
