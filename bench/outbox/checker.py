"""Compares what has reached the second database with what the first one has committed."""

from __future__ import annotations

import collections
from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

VIOLATIONS = (
    "lost",
    "twice",
    "from_rollback",
    "out_of_order",
    "wrong_balances",
    "money_difference",
    "wrong_values",
    "dead_letters",
)


class Transfer(NamedTuple):
    """Moves `amount` from `payer` in the first database to `payee` in the second."""

    id: int
    payer: int
    payee: int
    amount: int
    sequence: int
    """Its position among the payer's transfers."""


class History(NamedTuple):
    """The result of a run. All accounts start at 0."""

    acknowledged: Collection[int]
    """The transfers whose requests have succeeded."""
    committed: Sequence[Transfer]
    journal: Sequence[int]
    """The transfer of each row that the function has written, oldest first."""
    credits: Sequence[int]
    """The same for the workflow's step."""
    payer_balances: Mapping[int, int]
    payee_balances: Mapping[int, int]
    sent_references: Mapping[int, int]
    """The new field of each transfer whose event has version 2."""
    received_references: Mapping[int, int]
    """The same for each transfer, as a function with version 2 got it. Empty in a run without that version."""
    dead_letters: int = 0


def count_violations(history: History) -> dict[str, int]:
    """Returns a number for each of `VIOLATIONS`. The first four count transfers."""
    committed = {transfer.id: transfer for transfer in history.committed}
    lost = set(history.acknowledged) - committed.keys()
    twice: set[int] = set()
    from_rollback: set[int] = set()
    for rows in (history.journal, history.credits):
        counts = collections.Counter(rows)
        lost |= committed.keys() - counts.keys()
        twice |= {transfer_id for transfer_id, count in counts.items() if count > 1}
        from_rollback |= counts.keys() - committed.keys()

    handled = [committed[transfer_id] for transfer_id in dict.fromkeys(history.journal) if transfer_id in committed]
    return {
        "lost": len(lost),
        "twice": len(twice),
        "from_rollback": len(from_rollback),
        "out_of_order": _count_overtaken(handled),
        "wrong_balances": _count_wrong_balances(history),
        "money_difference": abs(sum(history.payer_balances.values()) + sum(history.payee_balances.values())),
        "wrong_values": _count_wrong_values(history),
        "dead_letters": history.dead_letters,
    }


def _count_wrong_values(history: History) -> int:
    if not history.sent_references:
        return 0
    expected = {transfer.id: history.sent_references.get(transfer.id, 0) for transfer in history.committed}
    return len(expected.items() - history.received_references.items())


def _count_overtaken(transfers: Sequence[Transfer]) -> int:
    sequences_max: dict[int, int] = collections.defaultdict(int)
    overtaken = 0
    for transfer in transfers:
        overtaken += transfer.sequence < sequences_max[transfer.payer]
        sequences_max[transfer.payer] = max(transfer.sequence, sequences_max[transfer.payer])
    return overtaken


def _count_wrong_balances(history: History) -> int:
    payer_differences = collections.Counter(history.payer_balances)
    payee_differences = collections.Counter(history.payee_balances)
    for transfer in history.committed:
        payer_differences[transfer.payer] += transfer.amount
        payee_differences[transfer.payee] -= transfer.amount
    return sum(difference != 0 for difference in (*payer_differences.values(), *payee_differences.values()))
